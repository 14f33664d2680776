//! An independent reader of the file format: a Python program, written from `docs/format.md` alone, must find the
//! same content as the engine, and that the file follows every rule of that document. Needs Python; `tests/real` runs
//! it.

#![allow(clippy::unwrap_used)]

use std::path::Path;
use std::process::{Command, Output};
use std::sync::Arc;

use sha2::{Digest, Sha256};
use trilith_disk::RealDisk;
use trilith_engine::{KeyRange, Maintenance, Options, Store, TreeId};
use trilith_testkit::{Rng, TempDir};

/// Mostly short values; half of the long ones can be compressed.
fn random_value(rng: &mut Rng, long: usize) -> Vec<u8> {
    let len = if rng.below(4) == 0 { rng.below(long) } else { rng.below(80) };
    match rng.below(2) {
        0 => (0..len).map(|_| rng.next() as u8).collect(),
        _ => (0..len).map(|i| b"{\"kind\":\"Pod\"},"[i % 15]).collect(),
    }
}

fn checkpoint(store: &mut Store, light: bool) {
    store.publish();
    let job = if light { store.begin_light_checkpoint() } else { store.begin_checkpoint() };
    let done = job.unwrap().run().unwrap();
    store.finish_checkpoint(done).unwrap();
}

/// Writes similar values until the store trains a dictionary, and recompresses them.
fn train(store: &mut Store, rng: &mut Rng) {
    let template: Vec<u8> = rng.bytes(6000).iter().map(|byte| b'a' + byte % 16).collect();
    for n in 0..750 {
        store.txn().put(format!("/similar/{n}").as_bytes(), &template, 0).unwrap();
    }
    store.shrink_now();
    store.maintain(Maintenance::Routine).unwrap();
}

/// Makes a store with puts, deletes, a compaction, large keys and values, and several checkpoints.
fn fill(path: &Path, compress: bool) -> Store {
    let (path, disk) = (path.to_owned(), Arc::new(RealDisk));
    let mut store = Store::open(Options {
        path,
        disk,
        cache_bytes: 64 << 20,
        os_cache_bytes: u64::MAX,
        dirty_bytes_max: 1 << 30,
        compress,
    })
    .unwrap();
    let mut rng = Rng::new(if compress { 2 } else { 1 });
    for round in 0..6 {
        for _ in 0..250 {
            let n = if rng.one_in(4) { 1 } else { rng.below(300) };
            let mut key = format!("/registry/{n}").into_bytes();
            key.resize(key.len() + [0, 0, 0, 100, 900, 1500][n % 6], b'x');
            let mut txn = store.txn();
            match rng.below(if n == 1 { 50 } else { 5 }) {
                0 => drop(txn.delete_range(KeyRange { start: &key, end: None }).unwrap()),
                _ => txn.put(&key, &random_value(&mut rng, 9000), n as i64 % 3).unwrap(),
            }
            // A second change has a sub revision, and its long prefix makes the index deep.
            txn.put(format!("/deep{}{n}", "/".repeat(600)).as_bytes(), b"", 0).unwrap();

            let (tree, n) = (TreeId::ALL[3 + rng.below(9)], rng.below(40));
            let mut key = n.to_string().into_bytes();
            key.resize(key.len() + [0, 70, 1200][n % 3], b'y');
            store.insert(tree, &key, &random_value(&mut rng, 1500)).unwrap();
        }
        if round == 3 {
            let revision = store.view().revision() - 100;
            store.compact(revision).unwrap();
            while !store.compact_step(1000).unwrap() {}
        }
        store.set_applied(round * 250 + 7, round + 1);
        checkpoint(&mut store, false);
    }
    if compress {
        train(&mut store, &mut rng);
    }
    store.compact(store.view().revision() - 50).unwrap();
    (0..20).for_each(|_| assert!(!store.compact_step(40).unwrap()));
    store.insert(TreeId::Meta, b"large", &vec![5; 200_000]).unwrap();
    for tree in [TreeId::Alarm, TreeId::Cluster] {
        while let Some(key) = store.view().last(tree).unwrap().key().map(<[u8]>::to_vec) {
            store.remove(tree, &key).unwrap();
        }
    }
    checkpoint(&mut store, false);
    // The last checkpoints write an index delta in three runs, with new entries, and one entry that has another
    // value in the second run.
    let last = store.view().last(TreeId::Index).unwrap();
    let (entry, value) = (last.key().unwrap().to_vec(), last.value().unwrap().unwrap().to_vec());
    for (n, value) in [&value[..], b"\x01\0", &value].into_iter().enumerate() {
        let key = [&b"/registry/7"[..], &vec![b'x'; n * 600]].concat();
        store.txn().put(&key, b"", n as i64).unwrap();
        store.insert(TreeId::Index, &entry, value).unwrap();
        checkpoint(&mut store, true);
    }
    store.check().unwrap();
    store
}

/// The lines that the reader must print about the trees.
fn trees(store: &Store) -> Vec<String> {
    let all = KeyRange { start: b"", end: Some(b"") };
    let live = store.view().keys(all, 0).unwrap().count();
    let names = [
        "key",
        "index",
        "lease_keys",
        "meta",
        "lease",
        "alarm",
        "auth",
        "authUsers",
        "authRoles",
        "members",
        "members_removed",
        "cluster",
    ];
    let line = |(tree, name): (TreeId, &str)| {
        let (mut count, mut bytes, mut crc, mut digest) = (0, 0, 0, Sha256::new());
        let mut cursor = store.view().seek(tree, b"").unwrap();
        while let (Some(key), Some(value)) = (cursor.key(), cursor.value().unwrap()) {
            count += 1;
            bytes += key.len() + value.len();
            crc = crc32c::crc32c_append(crc32c::crc32c_append(crc, key), &value);
            digest.update((key.len() as u32).to_le_bytes());
            digest.update(key);
            digest.update((value.len() as u32).to_le_bytes());
            digest.update(crc32c::crc32c(&value).to_le_bytes());
            cursor.next().unwrap();
        }
        let live = if tree == TreeId::Index { live } else { 0 };
        let digest: String = digest.finalize().iter().map(|byte| format!("{byte:02x}")).collect();
        format!("tree {name} {count} {bytes} {crc} {live} {digest}")
    };
    TreeId::ALL.into_iter().zip(names).map(line).collect()
}

fn read(path: &Path) -> Output {
    let reader = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/reader/reader.py");
    Command::new("python3").arg(reader).arg(path).output().expect("python3 is there")
}

#[test]
#[ignore = "needs Python"]
fn another_reader_finds_the_same() {
    for compress in [false, true] {
        let dir = TempDir::new(if compress { "compressed" } else { "plain" });
        let path = dir.join("db");
        let store = fill(&path, compress);
        let output = read(&path);
        let text = String::from_utf8(output.stdout).unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let lines: Vec<&str> = text.lines().collect();
        let has = |line: String| assert!(lines.contains(&&line[..]), "no line {line:?} in\n{text}");
        has(format!("checkpoint {}", store.checkpoint_number()));
        has(format!("dictionaries {}", u8::from(compress)));
        has("applied 1257 6".to_owned());
        (0..16).for_each(|n| has(format!("counter {n} {}", store.view().counter(n))));
        trees(&store).into_iter().for_each(has);
        let changes = lines.iter().find_map(|line| line.strip_prefix("changes ")).unwrap();
        assert_ne!(changes, "0");
        let compressed = lines.iter().find_map(|line| line.strip_prefix("compressed ")).unwrap();
        assert_eq!(compressed != "0", compress, "{compressed} values");
    }
}

#[test]
#[ignore = "needs Python"]
fn another_reader_follows_page_lists() {
    let dir = TempDir::new("scattered");
    let path = dir.join("db");
    let mut store = fill(&path, false);
    let mut rng = Rng::new(4);

    // Shrinking moves the last values into the gaps, which are all too short. The longest has a list of two pages.
    let lengths = [vec![33_000; 500], vec![20_000; 9], vec![5 << 20]].concat();
    for (key, len) in lengths.into_iter().enumerate() {
        store.insert(TreeId::Lease, &key.to_be_bytes(), &rng.bytes(len)).unwrap();
    }
    checkpoint(&mut store, false);
    for key in (0..500usize).step_by(2) {
        store.remove(TreeId::Lease, &key.to_be_bytes()).unwrap();
    }
    store.maintain(Maintenance::Defragment).unwrap();

    let output = read(&path);
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let lines: Vec<&str> = text.lines().collect();
    assert!(trees(&store).iter().all(|tree| lines.contains(&&tree[..])), "{text}");
    assert!(lines.iter().any(|line| line.starts_with("scattered ") && *line != "scattered 0"), "{text}");
}

#[test]
#[ignore = "needs Python"]
fn another_reader_notices_a_flipped_bit() {
    let dir = TempDir::new("flipped");
    let path = dir.join("db");
    drop(fill(&path, false));
    let whole = std::fs::read(&path).unwrap();
    // Many pages of the file are free, and a flipped bit there is no damage.
    let (mut rng, mut noticed) = (Rng::new(3), 0);
    for _ in 0..12 {
        let mut damaged = whole.clone();
        let at = 6 * 4096 + rng.below(damaged.len() - 6 * 4096);
        damaged[at] ^= 1 << rng.below(8);
        std::fs::write(&path, damaged).unwrap();
        let output = read(&path);
        noticed += usize::from(output.status.code() == Some(1) && output.stdout.starts_with(b"checkpoint"));
    }
    assert!(noticed >= 3, "{noticed} of 12");
}
