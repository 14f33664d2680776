//! After a defragmentation, the file has no byte of a removed key or value, raw or compressed.

use std::sync::Arc;

use trilith_disk::sim::{SimDisk, Survivors};
use trilith_testkit::Rng;
use zstd::zstd_safe::{DCtx, find_frame_compressed_size};

use super::durable::{begin_any, checkpoint, shrink_a_little};
use super::image::chunks;
use super::model::{model_ops, seed, sim_options};
use super::repair::{assert_same, fetch, flip, install, open_uncached, scrub, settle};
use crate::file::dictionaries::DictionaryChange;
use crate::page::dictionary::Dictionary;
use crate::page::{Location, PAGE};
use crate::{DefragmentProgress, KeyRange, Maintenance, Store, StoreError, TreeId};

/// All removed keys and values have it, and no others.
const MARKER: &str = "GONE!";
const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];

fn text(rng: &mut Rng, len: usize) -> String {
    rng.bytes(len).iter().map(|byte| char::from(b'a' + byte % 16)).collect()
}

fn file(store: &Store) -> Vec<u8> {
    store.state.source.read(0, store.file_bytes() as usize).unwrap()
}

fn dictionaries(store: &Store) -> Vec<Vec<u8>> {
    store.state.dictionaries.0.iter().map(|stored| stored.dictionary.bytes.clone()).collect()
}

/// Counts the markers in these bytes, and those in all frames that decompress with any of the dictionaries or none.
fn markers(bytes: &[u8], dictionaries: &[Vec<u8>]) -> [usize; 2] {
    let count = |bytes: &[u8]| String::from_utf8_lossy(bytes).matches(MARKER).count();
    let (mut zstd, mut value, mut compressed) = (DCtx::create(), Vec::with_capacity(1 << 20), 0);
    for at in (0..bytes.len()).filter(|at| bytes[*at..].starts_with(&ZSTD_MAGIC)) {
        let Ok(len) = find_frame_compressed_size(&bytes[at..]) else { continue };
        for dictionary in dictionaries.iter().chain([&Vec::new()]) {
            if zstd.decompress_using_dict(&mut value, &bytes[at..at + len], dictionary).is_ok() {
                compressed += count(&value);
            }
        }
    }
    [count(bytes), compressed]
}

fn add_dictionary(store: &mut Store, content: &str) {
    let source = &store.state.source;
    let number = source.unused_dictionary_number().unwrap();
    let dictionary = Arc::new(Dictionary::new(number, format!("{MARKER}{content}").into(), 1000).unwrap());
    source.register_dictionary(&dictionary);
    store.shrinker.dictionaries.add(DictionaryChange::Add(dictionary));
}

fn put(store: &mut Store, key: &str, value: &str) {
    store.txn().put(key.as_bytes(), value.as_bytes(), 7).unwrap();
}

fn delete(store: &mut Store, key: &str) {
    store.txn().delete_range(KeyRange { start: key.as_bytes(), end: None }).unwrap();
}

/// Requests a compaction. It would keep a tombstone at its own revision.
fn compact(store: &mut Store) {
    put(store, "last", "");
    store.compact(store.view().revision()).unwrap();
}

/// Writes runs of keys of all sizes, and removes those with markers. The compaction is left unfinished.
fn plant(store: &mut Store, rng: &mut Rng, runs: usize) {
    let (template, mut entries) = (text(rng, 3000), Vec::new());
    for run in 0..runs {
        let in_key = if run % 2 == 0 { MARKER } else { "" };
        // Some large separators have successors that are long, but inline.
        let (before, after) =
            ("p".repeat([0, 0, 900][run / 4 % 3]), "s".repeat([0, 200, 1100][rng.below(3)]));
        entries.extend(
            (0..1 + rng.below(30)).map(|n| (rng.next(), format!("{before}{run:03}{in_key}{after}{n}"))),
        );
    }
    entries.sort();

    for (n, (order, key)) in entries.iter().enumerate() {
        let in_value = if order % 3 == 0 { MARKER } else { "" };
        let mut value = format!("{in_value}{}", &template[..[10, 400, 700, 3000][rng.below(4)]]).into_bytes();
        if rng.one_in(8) {
            value.splice(in_value.len().., rng.bytes(2000));
        }
        store.txn().put(key.as_bytes(), &value, 7).unwrap();
        store.insert(TreeId::AuthUsers, key.as_bytes(), &value).unwrap();
        if n == entries.len() / 2 {
            add_dictionary(store, &template);
        }
        if rng.one_in(100) {
            checkpoint(store);
        }
    }
    checkpoint(store);

    for (order, key) in &entries {
        if key.contains(MARKER) {
            delete(store, key);
            store.remove(TreeId::AuthUsers, key.as_bytes()).unwrap();
        } else if order % 3 == 0 {
            put(store, key, &template);
            store.insert(TreeId::AuthUsers, key.as_bytes(), b"").unwrap();
        }
    }
    compact(store);
    store.publish();
    let done = store.begin_light_checkpoint().unwrap().run().unwrap();
    store.finish_checkpoint(done).unwrap();
}

/// Runs a defragmentation until it ends, or waits for a reader or a sweep. `load` runs between and during all jobs.
fn drive(store: &mut Store, mut load: impl FnMut(&mut Store)) -> DefragmentProgress {
    let (mut rng, mut waits) = (Rng::new(1), 0);
    for _ in 0..10_000 {
        match store.poll_defragment().unwrap() {
            DefragmentProgress::Running => waits = 0,
            DefragmentProgress::AwaitsCompaction => _ = store.compact_step(500).unwrap(),
            DefragmentProgress::AwaitsReader if waits < 3 => waits += 1,
            other => return other,
        }

        store.publish();
        let job =
            (store.shrink_wants_checkpoint() || rng.one_in(10)).then(|| begin_any(&mut rng, store).unwrap());
        shrink_a_little(store, 16);
        load(store);
        store.publish();
        if let Some(job) = job {
            store.finish_checkpoint(job.run().unwrap()).unwrap();
        }
    }
    panic!("the defragmentation does not end");
}

fn defragment(store: &mut Store, load: impl FnMut(&mut Store)) {
    assert!(store.begin_defragment());
    let progress = drive(store, load);
    assert!(matches!(progress, DefragmentProgress::Done(Ok(()))), "{progress:?}");
}

fn planted(disk: &SimDisk, seed: u64, runs: usize) -> Store {
    let mut store = Store::open(sim_options(disk)).unwrap();
    plant(&mut store, &mut Rng::new(seed), runs);
    store
}

fn finish_compaction(store: &mut Store) {
    while !store.compact_step(1000).unwrap() {}
    checkpoint(store);
}

#[test]
fn random_markers_are_gone_from_the_file_and_its_image() {
    for seed in (seed(1)..).take(model_ops(4000) / 1000) {
        let disk = SimDisk::new();
        let (mut store, mut twin) = (planted(&disk, seed, 60), planted(&SimDisk::new(), seed, 60));
        let (mut known, mut rng) = (dictionaries(&store), Rng::new(seed));
        assert!(markers(&file(&store), &known).iter().all(|found| *found > 0));

        // With odd seeds, writes split and merge the pages that the defragmentation works on.
        defragment(&mut store, |store| {
            for _ in 0..seed % 2 * 4 {
                let (run, len) = (rng.below(60), rng.below(1500));
                let key = format!("{}{run:03}{}", "p".repeat([0, 0, 900][run / 4 % 3]), rng.below(30));
                let value = text(&mut rng, len);
                for store in [&mut *store, &mut twin] {
                    put(store, &key, &value);
                    if !store.remove(TreeId::AuthUsers, key.as_bytes()).unwrap() {
                        store.insert(TreeId::AuthUsers, key.as_bytes(), value.as_bytes()).unwrap();
                    }
                }
            }
        });

        known.extend(dictionaries(&store));
        let cut = Store::open(sim_options(&disk.crash(disk.op_count(), Survivors::None))).unwrap();
        for bytes in [file(&store), file(&cut), chunks(store.reader().root()).unwrap().concat()] {
            assert_eq!(markers(&bytes, &known), [0, 0], "seed {seed}");
        }
        finish_compaction(&mut twin);
        assert_same(&store, &twin);
        settle(&mut store, &disk);
    }
}

#[test]
fn power_cuts_lose_nothing_and_the_next_defragmentation_erases_the_rest() {
    let disk = SimDisk::new();
    let mut store = planted(&disk, 5, 6);
    let (known, first) = (dictionaries(&store), disk.op_count());
    defragment(&mut store, |_| {});

    for ops in (first..=disk.op_count()).step_by(3) {
        let mut cut = Store::open(sim_options(&disk.crash(ops, Survivors::Random(ops as u64)))).unwrap();
        cut.check().unwrap();
        defragment(&mut cut, |_| {});
        assert_eq!(markers(&file(&cut), &known), [0, 0], "cut at {ops}");
        assert_same(&cut, &store);
    }
}

#[test]
fn each_level_of_maintenance_does_its_work_in_one_call() {
    let disk = SimDisk::new();
    let mut store = planted(&disk, 6, 10);
    let after_power_cut = || Store::open(sim_options(&disk.crash(disk.op_count(), Survivors::None))).unwrap();
    let (known, old_root) = (dictionaries(&store), store.reader().root());

    store.maintain(Maintenance::Minimal).unwrap();
    assert_eq!(store.reader().root().view().finished_compaction().unwrap(), store.view().compact_revision());

    put(&mut store, "new", "value");
    store.shrink_now();
    store.maintain(Maintenance::Routine).unwrap();
    assert!(store.shrink_is_idle());
    assert_same(&after_power_cut(), &store);

    let error = store.maintain(Maintenance::Defragment).unwrap_err();
    assert!(error.to_string().contains("an old root"), "{error}");
    drop(old_root);
    store.maintain(Maintenance::Defragment).unwrap();
    assert_eq!(markers(&file(&after_power_cut()), &known), [0, 0]);
}

#[test]
fn a_reader_delays_the_erasure_of_its_pages() {
    let mut store = planted(&SimDisk::new(), 6, 10);
    let (known, root) = (dictionaries(&store), store.reader().root());
    let image = chunks(root.clone()).unwrap();
    store.begin_defragment();
    assert!(matches!(drive(&mut store, |_| {}), DefragmentProgress::AwaitsReader));

    assert!(chunks(root).unwrap() == image);
    assert!(matches!(drive(&mut store, |_| {}), DefragmentProgress::Done(Ok(()))));
    assert_eq!(markers(&file(&store), &known), [0, 0]);
}

#[test]
fn damage_is_an_error_and_the_pages_that_its_repair_leaks_are_erased() {
    let disk = SimDisk::new();
    let mut peer = planted(&disk, 7, 30);
    finish_compaction(&mut peer);
    let (tree, root) = peer.state.tree(TreeId::Key);
    let Location::Disk(leaf) = tree.top(root).unwrap().unwrap().page().child(0) else {
        panic!("a clean leaf")
    };
    let disk = disk.fork();
    flip(&disk, leaf.page * PAGE as u64);

    let mut store = open_uncached(&disk);
    store.begin_defragment();
    assert!(matches!(drive(&mut store, |_| {}), DefragmentProgress::Done(Err(StoreError::Corrupt { .. }))));
    assert!(store.has_stale_dictionary());

    let mut repair = fetch(&store, scrub(&store), &peer);
    install(&mut store, &mut repair);
    drop(repair);
    store.begin_defragment();
    assert!(matches!(drive(&mut store, |_| {}), DefragmentProgress::AwaitsSweep));
    settle(&mut store, &disk);
    assert!(matches!(drive(&mut store, |_| {}), DefragmentProgress::Done(Ok(()))));
    assert_eq!(markers(&file(&store), &dictionaries(&peer)), [0, 0]);
}

/// A search for a marker would miss the compressed remains of a leaf.
#[test]
fn every_byte_that_remains_belongs_to_a_link() {
    let stray_bytes = |store: &Store| {
        let mut bytes = file(store);
        for (.., range) in super::scrub::targets(&store.reader().root()) {
            bytes[range.start as usize..range.end as usize].fill(0);
        }
        let data = bytes.chunks(PAGE).skip(6).filter(|page| !page.starts_with(b"TRILITH"));
        data.flatten().filter(|byte| **byte != 0).count()
    };

    for removed in [0..1, 1500..1501, 2999..3000, 1..3000] {
        let mut store = open_uncached(&SimDisk::new());
        let mut rng = Rng::new(1);
        (0..3000u32).for_each(|n| store.insert(TreeId::Auth, &n.to_be_bytes(), &rng.bytes(20)).unwrap());
        checkpoint(&mut store);
        removed.for_each(|n: u32| assert!(store.remove(TreeId::Auth, &n.to_be_bytes()).unwrap()));
        checkpoint(&mut store);

        assert!(stray_bytes(&store) > 0);
        defragment(&mut store, |_| {});
        assert_eq!(stray_bytes(&store), 0);
    }
}

/// With three kinds, the history is too small for an ordinary training. With 15, no number is free.
#[test]
fn values_stay_as_well_compressed_and_a_clean_store_is_not_rewritten() {
    for kinds in [3, 15] {
        let (disk, mut rng) = (SimDisk::new(), Rng::new(8));
        let mut store = Store::open(sim_options(&disk)).unwrap();
        for kind in 0..kinds {
            let template = text(&mut rng, 10_000);
            add_dictionary(&mut store, &template);
            for n in 0..60 {
                put(&mut store, &format!("{kind}/{n}"), &format!("{template}{}", text(&mut rng, 1000)));
            }
            checkpoint(&mut store);
        }
        compact(&mut store);
        finish_compaction(&mut store);

        let (before, hash) = (store.content_bytes(), store.view().hash_kv(0).unwrap());
        defragment(&mut store, |store| {
            assert!(store.content_bytes() <= before, "it takes none of the quota")
        });
        let after = Store::open(sim_options(&disk.fork())).unwrap().content_bytes();
        assert!(after <= before * 11 / 10, "{kinds}: {before} to {after}");
        assert_eq!(markers(&file(&store), &[]), [0, 0]);
        assert_eq!(store.view().hash_kv(0).unwrap(), hash);
        settle(&mut store, &disk);

        let renewed = dictionaries(&store);
        defragment(&mut store, |_| {});
        assert!(dictionaries(&store) == renewed);
    }
}

#[test]
fn rewriting_every_extent_needs_little_space_and_ends_under_a_fast_writer() {
    let (disk, mut rng) = (SimDisk::new(), Rng::new(9));
    let mut store = Store::open(sim_options(&disk)).unwrap();
    let value = rng.bytes(4000);
    (0..2000).for_each(|n| store.txn().put(n.to_string().as_bytes(), &value, 0).unwrap());
    checkpoint(&mut store);
    (0..200).for_each(|n| delete(&mut store, &(n * 10).to_string()));
    compact(&mut store);
    finish_compaction(&mut store);

    let mut busy = Store::open(sim_options(&disk.fork())).unwrap();
    disk.set_limit(Some(disk.used() + (2 << 20)));
    defragment(&mut store, |_| {});
    defragment(&mut busy, |store| (0..20).for_each(|_| store.txn().put(b"busy", &value, 0).unwrap()));
}
