//! Tests of imports: a snapshot of a real etcd, exports of our own stores, invalid entries, damage and power cuts.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use trilith_disk::sim::{SimDisk, Survivors};
use trilith_disk::{Disk, File, Layer, Layered, Open, RealDisk};
use trilith_testkit::{Rng, TempDir};

use super::tests::{SNAPSHOT, bytes_of, disk_with, facts, rounds, seed, store_on};
use super::*;
use crate::{KeyRange, Options, Store, TreeId, View};

fn options(disk: &SimDisk) -> Import {
    Import::new(Arc::new(disk.clone()), "d/db".into())
}

fn import_on(disk: &SimDisk, bump_revision: u64, memory: usize) -> Result<Imported, BoltError> {
    import_with(&Import { bump_revision, memory, ..options(disk) })
}

fn import_with(options: &Import) -> Result<Imported, BoltError> {
    let file = BoltFile::open(&*options.disk, Path::new("d/snapshot"))?;
    let mut last = 0;
    import(&file, options, &mut |done, total| {
        assert!(last <= done && done <= total, "progress goes forward");
        last = done;
    })
}

fn open_on(disk: &SimDisk) -> Store {
    let disk = Arc::new(disk.clone());
    Store::open(Options {
        path: "d/db".into(),
        disk,
        cache_bytes: 2 << 20,
        os_cache_bytes: u64::MAX,
        dirty_bytes_max: 1 << 20,
        compress: true,
    })
    .unwrap()
}

fn names(disk: &SimDisk) -> Vec<String> {
    let paths = disk.list(Path::new("d")).unwrap();
    paths.iter().map(|path| path.file_name().unwrap().to_string_lossy().into_owned()).collect()
}

fn tree(view: View<'_>, id: TreeId) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut all = Vec::new();
    let mut cursor = view.seek(id, b"").unwrap();
    while let Some(key) = cursor.key() {
        let value = cursor.value().unwrap().unwrap().to_vec();
        all.push((key.to_vec(), value));
        cursor.next().unwrap();
    }
    all
}

fn count(view: View<'_>, prefix: &str) -> usize {
    let mut end = prefix.as_bytes().to_vec();
    *end.last_mut().unwrap() += 1;
    view.keys(KeyRange { start: prefix.as_bytes(), end: Some(&end) }, 0).unwrap().count()
}

#[test]
fn an_imported_etcd_snapshot_keeps_its_hashes_and_keys() {
    let disk = disk_with(SNAPSHOT);
    let imported = import_on(&disk, 0, 0).unwrap();
    assert_eq!(names(&disk), ["db", "snapshot"]);
    let mut store = open_on(&disk);
    store.check().unwrap();
    let status = &facts("status")[0];
    assert_eq!(imported.revision.to_string(), status[1]);
    assert_eq!(imported.entries.to_string(), status[2]);
    assert!(
        imported.applied.0 > 300
            && imported.applied == store.applied()
            && imported.skipped_buckets.is_empty()
    );
    for fact in facts("hashkv") {
        let (hash, compacted, _) = store.view().hash_kv(fact[0].parse().unwrap()).unwrap();
        assert_eq!([hash.to_string(), compacted.to_string()], fact[1..], "HashKV at {}", fact[0]);
    }
    for fact in facts("count") {
        assert_eq!(count(store.view(), fact[0]).to_string(), fact[1], "keys below {}", fact[0]);
    }
    // Two leases are left. Every live key with a lease is attached to it.
    let all = KeyRange { start: b"\0", end: Some(b"") };
    for lease in [1000, 1001, 1002] {
        let view = store.view();
        let named = view.keys(all, 0).unwrap().map(Result::unwrap).filter(|key| key.lease == lease);
        let named: Vec<_> = named.map(|key| key.key.to_vec()).collect();
        assert_eq!(view.lease_keys(lease).unwrap(), named);
        assert_eq!(named.is_empty(), lease == 1002);
    }
    // The store accepts further changes.
    store.txn().delete_range(KeyRange { start: b"/registry/", end: Some(b"/registry0") }).unwrap();
    store.compact(imported.revision + 1).unwrap();
    while !store.compact_step(100).unwrap() {}
    assert_eq!(count(store.view(), "/registry/"), 0);
    store.check().unwrap();
}

/// Writes a history with puts, deletes, leases and compactions.
fn history(rng: &mut Rng, store: &mut Store, transactions: usize) {
    for _ in 0..transactions {
        let mut txn = store.txn();
        for _ in 0..=rng.below(3) {
            let key = format!("key/{}", rng.below(40));
            if rng.one_in(4) {
                let end = format!("key/{}", rng.below(40));
                let end = (rng.one_in(3) && key < end).then_some(end.as_bytes());
                txn.delete_range(KeyRange { start: key.as_bytes(), end }).unwrap();
            } else {
                let longest = if rng.one_in(10) { 9000 } else { 60 };
                let value = vec![rng.next() as u8; rng.below(longest)];
                txn.put(key.as_bytes(), &value, rng.below(4) as i64).unwrap();
            }
        }
        txn.end();
        if rng.one_in(60) {
            let (low, high) = (store.view().compact_revision().max(0), store.view().revision());
            let at = low + 1 + rng.below((high - low).max(1) as usize) as i64;
            if store.compact(at).is_ok() {
                // The compaction may stay unfinished.
                for _ in 0..rng.below(20) {
                    store.compact_step(1 + rng.below(20)).unwrap();
                }
            }
        }
    }
    store.insert(TreeId::Members, b"8e9e05c52164694d", b"{}").unwrap();
    store.set_applied(rng.next() >> 30, 1 + rng.next() % 9);
    store.publish();
}

#[test]
fn an_export_imported_is_the_same_store() {
    let mut rng = Rng::new(seed(31));
    for _ in 0..rounds(12) {
        let here = SimDisk::new();
        let mut store = store_on(&here);
        let transactions = rng.below(500);
        history(&mut rng, &mut store, transactions);
        let root = store.reader().root();
        let there = disk_with(&bytes_of(Export::new(root.clone()).unwrap()));
        let imported = import_on(&there, 0, 0).unwrap();
        let mut copy = open_on(&there);
        copy.check().unwrap();
        for id in TreeId::ALL.into_iter().filter(|id| *id != TreeId::Index) {
            assert!(tree(copy.view(), id) == tree(root.view(), id), "{id:?}");
        }
        assert_eq!(copy.applied(), root.applied());
        let (a, b) = (root.view(), copy.view());
        assert_eq!((a.revision(), a.compact_revision()), (b.revision(), b.compact_revision()));
        assert_eq!((a.revision(), a.compact_revision()), (imported.revision, imported.compact_revision));
        assert_eq!(a.hash_kv(0).unwrap(), b.hash_kv(0).unwrap());
        // During a compaction the index still has entries that the history has lost.
        for store in [&mut store, &mut copy] {
            while !store.compact_step(100).unwrap() {}
            store.publish();
        }
        for id in TreeId::ALL {
            assert!(tree(copy.view(), id) == tree(store.view(), id), "{id:?} after the compaction");
        }
    }
}

#[test]
fn a_file_has_the_hashes_of_its_import_with_any_memory() {
    let mut rng = Rng::new(seed(37));
    for _ in 0..rounds(40) {
        let mut store = store_on(&SimDisk::new());
        let transactions = rng.below(200);
        history(&mut rng, &mut store, transactions);
        // The keep set is empty after this, even if the transaction puts a key again.
        if rng.one_in(2) {
            let mut txn = store.txn();
            txn.delete_range(KeyRange { start: b"key/", end: Some(b"key0") }).unwrap();
            for _ in 0..rng.below(3) {
                txn.put(format!("key/{}", rng.below(40)).as_bytes(), b"again", 0).unwrap();
            }
            txn.end();
        }
        if rng.one_in(8) {
            store.bump_revision(10).unwrap();
        }
        store.publish();

        let disk = disk_with(&bytes_of(Export::new(store.reader().root()).unwrap()));
        import_on(&disk, 0, 0).unwrap();
        let copy = open_on(&disk);
        let file = BoltFile::open(&disk, Path::new("d/snapshot")).unwrap();
        let compacted = copy.view().compact_revision();
        let current = copy.view().revision();
        let any = rng.below(current as usize) as i64;
        for revision in
            [-1, 0, compacted - 1, compacted, compacted + 1, any, current - 1, current, current + 1]
        {
            let expected = copy.view().hash_kv(revision).map_err(|error| error.to_string());
            for memory in [500, 1 << 20] {
                let found = hash_kv(&file, revision, memory, &mut |_, _| {});
                assert_eq!(found.map_err(|error| error.to_string()), expected, "at {revision} of {current}");
            }
        }
    }
}

#[test]
fn bumping_the_revision_compacts_the_history() {
    let disk = disk_with(SNAPSHOT);
    let before = {
        let disk = disk_with(SNAPSHOT);
        import_on(&disk, 0, 0).unwrap()
    };
    let imported = import_on(&disk, 1_000_000, 0).unwrap();
    assert_eq!(imported.revision, before.revision + 1_000_000);
    assert_eq!(imported.compact_revision, imported.revision);
    let mut store = open_on(&disk);
    store.check().unwrap();
    let all = KeyRange { start: b"\0", end: Some(b"") };
    assert!(store.view().keys(all, before.revision).is_err(), "compacted");
    assert_eq!(count(store.view(), "/registry/").to_string(), facts("count")[0][1]);
    while !store.compact_step(100).unwrap() {}
    assert_eq!(count(store.view(), "/registry/").to_string(), facts("count")[0][1]);
    let mut txn = store.txn();
    txn.put(b"k", b"v", 0).unwrap();
    assert_eq!(txn.revision(), imported.revision + 1);
    txn.end();
    store.check().unwrap();
}

#[test]
fn an_index_larger_than_the_memory_is_sorted_in_files() {
    let here = SimDisk::new();
    let mut store = store_on(&here);
    let mut rng = Rng::new(seed(41));
    for _ in 0..300 {
        let mut txn = store.txn();
        for _ in 0..100 {
            let key = format!("/a/rather/long/key/as/kubernetes/has/them/{:020}", rng.next());
            txn.put(key.as_bytes(), b"", 1 + rng.below(5) as i64).unwrap();
        }
        txn.end();
    }
    store.publish();
    let root = store.reader().root();
    let there = disk_with(&bytes_of(Export::new(root.clone()).unwrap()));
    let before = there.op_count();
    import_on(&there, 0, 0).unwrap();
    assert!(there.op_count() > before);
    assert_eq!(names(&there), ["db", "snapshot"], "the sorted runs are gone");
    let copy = open_on(&there);
    copy.check().unwrap();
    for id in [TreeId::Key, TreeId::Index, TreeId::LeaseKey] {
        assert!(tree(copy.view(), id) == tree(root.view(), id), "{id:?}");
    }
}

#[test]
fn entries_that_etcd_would_not_write_are_refused_by_name() {
    for (tree, key, value, problem) in [
        (TreeId::Key, &b"short"[..], &b""[..], "bucket key: entry short: the key is not a revision"),
        (TreeId::Key, b"\0\0\0\0\0\0\0\x02-\0\0\0\0\0\0\0\0", b"", "the key is not a revision"),
        (TreeId::Key, b"\0\0\0\0\0\0\0\0_\0\0\0\0\0\0\0\0", b"", "the revision is out of range"),
        (TreeId::Key, b"\0\0\0\0\0\0\0\x02_\xff\0\0\0\0\0\0\0", b"", "the revision is out of range"),
        (TreeId::Key, b"\0\0\0\0\0\0\0\x02_\0\0\0\0\0\0\0\0", b"\x0a\x05abc", "not a key-value pair"),
        (TreeId::Key, b"\0\0\0\0\0\0\0\x02_\0\0\0\0\0\0\0\0", b"\x18\x02\x0a\x01k", "not a key-value pair"),
        (TreeId::Key, b"\0\0\0\0\0\0\0\x02_\0\0\0\0\0\0\0\0", b"\x0a\x01k\x18\x03", "a different revision"),
        (TreeId::Key, b"\0\0\0\0\0\0\0\x02_\0\0\0\0\0\0\0\0t", b"\x0a", "not a key-value pair"),
        (TreeId::Key, b"\x7f\0\0\0\0\0\0\0_\0\0\0\0\0\0\0\0", b"", "the revision is out of range"),
        (
            TreeId::Key,
            b"\0\0\0\0\0\0\0\x02_\0\0\0\0\0\0\0\0",
            b"\x0a\x01k\x10\x03\x18\x02",
            "numbers are out",
        ),
        (TreeId::Meta, b"scheduledCompactRev", b"soon", "malformed revision at scheduledCompactRev"),
    ] {
        let here = SimDisk::new();
        let mut store = store_on(&here);
        store.insert(tree, key, value).unwrap();
        store.publish();
        let there = disk_with(&bytes_of(Export::new(store.reader().root()).unwrap()));
        let error = import_on(&there, 0, 0).unwrap_err().to_string();
        assert!(error.contains(problem), "{problem:?} expected: {error}");
        assert_eq!(names(&there), ["snapshot"], "nothing is left of it");
    }
}

#[test]
fn damage_and_truncation_leave_no_store() {
    let mut rng = Rng::new(seed(43));
    for _ in 0..rounds(60) {
        let mut bytes = SNAPSHOT.to_vec();
        match rng.below(3) {
            0 => bytes.truncate(rng.below(SNAPSHOT.len())),
            _ => {
                let at = rng.below(bytes.len());
                bytes[at] ^= 1 << rng.below(8);
            }
        }
        let disk = disk_with(&bytes);
        let error = import_on(&disk, 0, 0).unwrap_err().to_string();
        assert!(error.contains("d/snapshot"), "{error}");
        assert_eq!(names(&disk), ["snapshot"]);

        // Now the store is built while the hash is unknown.
        assert_eq!(import_with(&Import { cores: 4, ..options(&disk) }).unwrap_err().to_string(), error);
        assert_eq!(names(&disk), ["snapshot"]);
    }
    let disk = disk_with(SNAPSHOT);
    import_on(&disk, 0, 0).unwrap();
    let again = import_on(&disk, 0, 0).unwrap_err().to_string();
    assert!(again.contains("d/db: create"), "a store that is there is never replaced: {again}");
}

#[test]
fn a_power_cut_leaves_no_store_or_the_whole_one() {
    let disk = disk_with(SNAPSHOT);
    let file = disk.open(Path::new("d/snapshot"), Open::Existing).unwrap();
    file.sync_data().unwrap();
    disk.sync_dir(Path::new("d")).unwrap();
    let first = disk.op_count();
    import_on(&disk, 0, 0).unwrap();
    let expected = tree(open_on(&disk).view(), TreeId::Index);
    let mut whole = 0;
    for op in first..=disk.op_count() {
        for survivors in [Survivors::None, Survivors::All] {
            let after = disk.crash(op, survivors);
            if after.exists(Path::new("d/db")) {
                let store = open_on(&after);
                store.check().unwrap();
                assert!(tree(store.view(), TreeId::Index) == expected, "cut at {op}");
                whole += 1;
            } else {
                // Leftovers do not prevent the next import.
                import_on(&after, 0, 0).unwrap();
            }
        }
    }
    assert!(whole > 0);
}

/// A store and its snapshot: 12 MB of values, of which half the bytes compress. An import needs several checkpoints.
fn large_snapshot() -> (Store, Vec<u8>) {
    let mut store = store_on(&SimDisk::new());
    let mut rng = Rng::new(seed(47));
    for _ in 0..1300 {
        let len = 2500 + rng.below(4500);
        let mut txn = store.txn();
        let value = [rng.bytes(len), vec![7; len]].concat();
        txn.put(format!("pod/{}", rng.below(900)).as_bytes(), &value, rng.below(3) as i64).unwrap();
        txn.end();
    }
    store.publish();
    let bytes = bytes_of(Export::new(store.reader().root()).unwrap());
    (store, bytes)
}

#[test]
fn an_import_is_complete_and_durable_on_any_number_of_cores() {
    let (store, bytes) = large_snapshot();
    for (cores, compress) in [(1, true), (2, false), (8, true)] {
        let disk = disk_with(&bytes);
        import_with(&Import { cores, compress, ..options(&disk) }).unwrap();
        let copy = open_on(&disk.crash(disk.op_count(), Survivors::None));
        copy.check().unwrap();
        assert!(copy.checkpoint_number() > 5);
        for id in TreeId::ALL {
            assert!(tree(copy.view(), id) == tree(store.view(), id), "{id:?} on {cores} cores");
        }
        assert_eq!(copy.size_in_use_bytes() < bytes.len() as u64 * 3 / 4, compress);
    }
}

#[test]
fn a_consumed_file_returns_its_space() {
    let dir = TempDir::new("consumed-bolt");
    let [from, to] = ["snapshot", "db"].map(|name| dir.join(name));
    let (store, bytes) = large_snapshot();
    std::fs::write(&from, bytes).unwrap();

    let options = Import { skip_hash_check: true, ..Import::new(Arc::new(RealDisk), to.clone()) };
    consume(&from, &options).unwrap();
    let left = RealDisk.open(&from, Open::ReadOnly).unwrap().usage().allocated;
    assert!(left < 2 << 20, "{left} bytes");

    let copy = Store::open(options.store_options(&to)).unwrap();
    for id in TreeId::ALL {
        assert!(tree(copy.view(), id) == tree(store.view(), id), "{id:?}");
    }
}

/// Fails the sync with this number, as if that data were lost. Later syncs succeed.
#[derive(Debug)]
struct FailingSync(Arc<AtomicI64>);

impl Layer for FailingSync {
    type FileState = Arc<AtomicI64>;

    fn opened(&self, _: &Path) -> Arc<AtomicI64> {
        self.0.clone()
    }

    fn sync_data(left: &Arc<AtomicI64>, file: &dyn File) -> std::io::Result<()> {
        match left.fetch_sub(1, Ordering::Relaxed) {
            0 => Err(std::io::Error::other("the device is gone")),
            _ => file.sync_data(),
        }
    }
}

#[test]
fn any_failed_sync_fails_the_import() {
    let (_, bytes) = large_snapshot();
    for failing in 0..3 {
        let disk = disk_with(&bytes);
        let layered = Arc::new(Layered(Arc::new(disk.clone()), FailingSync(Arc::new(failing.into()))));
        let error = import_with(&Import { disk: layered, cores: 2, compress: false, ..options(&disk) });
        let error = error.unwrap_err().to_string();
        assert!(error.contains("d/db.import") && error.contains("the device is gone"), "{error}");
        assert_eq!(names(&disk), ["snapshot"]);
    }
}

#[test]
fn an_import_with_a_lost_write_is_complete_or_does_not_open() {
    for write in 0.. {
        let disk = disk_with(SNAPSHOT);
        disk.spoil_write(write, trilith_disk::sim::WriteFault::Lost);
        let imported = import_on(&disk, 0, 0);
        if disk.will_spoil_write() {
            break;
        }
        if let (Ok(imported), Ok(store)) = (imported, Store::open(crate::tests::model_options(&disk))) {
            assert_eq!(store.view().revision(), imported.revision, "write {write}");
        }
    }
}

/// Loses every write to a meta page after this many.
#[derive(Debug)]
struct LostMetaPages(Arc<AtomicI64>);

impl Layer for LostMetaPages {
    type FileState = Arc<AtomicI64>;

    fn opened(&self, _: &Path) -> Arc<AtomicI64> {
        self.0.clone()
    }

    fn write_all_at(left: &Arc<AtomicI64>, file: &dyn File, buf: &[u8], offset: u64) -> std::io::Result<()> {
        let is_meta_page = offset < 2 * crate::page::PAGE as u64;
        let is_lost = is_meta_page && left.fetch_sub(1, Ordering::Relaxed) <= 0;
        if is_lost { Ok(()) } else { file.write_all_at(buf, offset) }
    }
}

#[test]
fn an_import_fails_if_the_disk_loses_its_last_meta_pages() {
    for kept in 0.. {
        let disk = disk_with(SNAPSHOT);
        let left = Arc::new(AtomicI64::new(kept));
        let losing = Arc::new(Layered(Arc::new(disk.clone()), LostMetaPages(Arc::clone(&left))));
        let imported = import_with(&Import { disk: losing, ..options(&disk) });
        let has_lost_none = left.load(Ordering::Relaxed) >= 0;
        assert_eq!(imported.is_ok(), has_lost_none, "after {kept} writes");
        if has_lost_none {
            break;
        }
    }
}

#[test]
fn an_export_that_another_overtakes_fails_and_leaves_the_later_file_alone() {
    let source = disk_with(SNAPSHOT);
    import_on(&source, 0, 0).unwrap();
    let export = Export::new(open_on(&source).reader().root()).unwrap();
    let dir = TempDir::new("overlapping-exports");
    let path = dir.join("exported");
    let part = dir.join("exported.part");

    // The later export has only begun when the earlier one ends. Its file is unreadable, like that of another user.
    let mut begin_later = |_| {
        std::fs::remove_file(&part).unwrap();
        std::fs::write(&part, "incomplete").unwrap();
        std::fs::set_permissions(&part, Permissions::from_mode(0o200)).unwrap();
    };
    let error = export.clone().save(&RealDisk, &path, &mut begin_later).unwrap_err().to_string();
    assert!(error.contains("another process has replaced"), "{error}");
    assert!(!path.exists());

    // The next export does not write to the file that its predecessor may still have open.
    let predecessor = dir.join("predecessor");
    std::fs::set_permissions(&part, Permissions::from_mode(0o600)).unwrap();
    std::fs::hard_link(&part, &predecessor).unwrap();
    export.save(&RealDisk, &path, &mut |_| {}).unwrap();
    assert_eq!(std::fs::read(predecessor).unwrap(), b"incomplete");
    assert!(path.exists() && !part.exists());
}

#[test]
fn an_export_with_a_lost_write_does_not_get_its_name() {
    let disk = disk_with(SNAPSHOT);
    import_on(&disk, 0, 0).unwrap();
    let export = Export::new(open_on(&disk).reader().root()).unwrap();
    let path = Path::new("d/exported");

    disk.spoil_write(0, trilith_disk::sim::WriteFault::Lost);
    let error = export.clone().save(&disk, path, &mut |_| {}).unwrap_err().to_string();
    assert!(error.contains("the disk may have lost a write"), "{error}");
    assert!(!disk.exists(path));
    export.save(&disk, path, &mut |_| {}).unwrap();
}
