//! A disk that is full at times. Checkpoints without room are abandoned, but nothing is lost, and reads continue.
//! Once there is room, checkpoints succeed again without reopening the store.

use trilith_disk::sim::{SimDisk, Survivors};
use trilith_testkit::{Rng, length};

use super::crash::{Point, verify};
use super::durable::checkpoint;
use super::image::{chunks, install_on};
use super::model::*;
use crate::{
    CheckpointDone, CheckpointJob, Maintenance, Options, ReserveLevel, Root, Store, StoreError, TreeId,
};

/// Gives the disk a random amount of free space: often none, sometimes enough.
fn limit(rng: &mut Rng, disk: &SimDisk) {
    let more = [0, 4096 * rng.below(8), 4096 * rng.below(200), 1 << 20][rng.below(4)];
    disk.set_limit(Some(disk.used() + more as u64));
}

/// Options without compression, so that everything written needs room.
fn plain(disk: &SimDisk) -> Options {
    Options { compress: false, ..sim_options(disk) }
}

#[expect(clippy::large_enum_variant, reason = "a test has one value of it")]
enum Stage {
    Idle,
    Begun(CheckpointJob),
    Run(CheckpointDone),
}

#[test]
fn checkpoints_on_a_disk_that_is_full_at_times_equal_the_model() {
    let mut rng = Rng::new(seed(20));
    let disk = SimDisk::new();
    let mut store = Store::open(sim_options(&disk)).unwrap();
    let mut model = Model::new();
    let (mut published, mut frozen, mut durable) = (Model::new(), Model::new(), Model::new());
    let (mut stage, mut pinned) = (Stage::Idle, Vec::<(Root, Model)>::new());
    let (mut abandoned, mut written) = (0, 0);
    let ops = model_ops(length(15_000, 30_000));
    for op in 0..16 * ops {
        // Some seeds need longer to fill the disk often enough.
        if op >= ops && abandoned > 10 && written > 10 {
            break;
        }
        change(&mut rng, &mut store, &mut model, 1500, op / 4000 % 2 == 0);
        if rng.one_in(20) {
            store.publish();
            published = model.clone();
        }
        if rng.one_in(100) {
            stage = match stage {
                Stage::Idle => match store.begin_checkpoint() {
                    // A checkpoint was finished during this batch.
                    None => Stage::Idle,
                    Some(job) => {
                        frozen = published.clone();
                        Stage::Begun(job)
                    }
                },
                Stage::Begun(job) => {
                    limit(&mut rng, &disk);
                    let done = job.run().unwrap();
                    if done.durable.is_ok() {
                        durable = frozen.clone();
                    }
                    Stage::Run(done)
                }
                Stage::Run(done) => {
                    let finished = store.finish_checkpoint(done);
                    assert_eq!(store.no_space(), finished.is_err());
                    match finished {
                        Ok(_) => written += 1,
                        Err(error) => {
                            assert!(error.is_no_space(), "{error}");
                            abandoned += 1;
                            assert!(store.dirty_bytes() > 0, "what is not written stays dirty");
                        }
                    }
                    store.check().unwrap();
                    Stage::Idle
                }
            };
        }
        if rng.one_in(1000) {
            assert_equal(store.view(), &model);
            assert_equal(store.reader().root().view(), &published);
            pinned.push((store.reader().root(), published.clone()));
            if pinned.len() > 3 {
                let (root, model) = pinned.remove(rng.below(pinned.len()));
                assert_equal(root.view(), &model);
            }
        }
        if rng.one_in(5000) {
            pinned.clear();
            stage = Stage::Idle;
            drop(store);
            store = Store::open(sim_options(&disk)).unwrap();
            store.check().unwrap();
            assert_equal(store.view(), &durable);
            (model, published) = (durable.clone(), durable.clone());
        }
    }
    assert!(abandoned > 10 && written > 10, "{abandoned} abandoned, {written} written");
}

/// Records a run on a disk that is full at times. Returns its checkpoints.
fn record(disk: &SimDisk, rng: &mut Rng) -> Vec<Point> {
    let mut store = Store::open(plain(disk)).unwrap();
    let mut model = Model::new();
    let mut points = vec![Point { acknowledged_at: disk.op_count(), model: model.clone(), applied: 0 }];
    let mut abandoned = 0;
    for n in 1..=64 {
        // Some seeds need longer to get enough checkpoints of both kinds.
        if n > 16 && abandoned > 2 && points.len() > 4 {
            break;
        }

        // Enough changes to make the file grow each time.
        for _ in 0..rng.below(80) + 100 {
            change(rng, &mut store, &mut model, 3000, true);
        }
        store.set_applied(n, 1);
        store.publish();
        limit(rng, disk);
        let (frozen, job) = (model.clone(), store.begin_checkpoint().unwrap());
        for _ in 0..rng.below(20) {
            change(rng, &mut store, &mut model, 300, true);
        }
        let done = job.run().unwrap();
        let acknowledged_at = disk.op_count();
        match store.finish_checkpoint(done) {
            Ok(_) => points.push(Point { acknowledged_at, model: frozen, applied: n }),
            Err(error) => {
                assert!(error.is_no_space(), "{error}");
                abandoned += 1;
            }
        }
        disk.set_limit(None);
    }
    assert!(abandoned > 2 && points.len() > 4, "{abandoned} abandoned, {} written", points.len());
    points
}

#[test]
fn every_cut_of_a_run_with_a_full_disk_finds_a_checkpoint() {
    let disk = SimDisk::new();
    let points = record(&disk, &mut Rng::new(seed(21)));
    for ops in 0..=disk.op_count() {
        // The short form takes the three kinds in turn.
        let kinds = [Survivors::None, Survivors::All, Survivors::Random(ops as u64)];
        for survivors in kinds.into_iter().cycle().skip(ops % 3).take(length(1, 3)) {
            verify(&disk.crash(ops, survivors), &points, ops, ops as u64);
        }
    }
}

#[test]
fn checkpoints_resume_when_the_disk_has_space() {
    let mut rng = Rng::new(seed(22));
    let disk = SimDisk::new();
    let mut store = Store::open(plain(&disk)).unwrap();
    let mut model = Model::new();
    for _ in 0..2000 {
        change(&mut rng, &mut store, &mut model, 1500, true);
    }
    checkpoint(&mut store);
    let before = store.checkpoint_info();
    let space = (store.size_bytes(), store.size_in_use_bytes());
    for _ in 0..2000 {
        change(&mut rng, &mut store, &mut model, 1500, true);
    }
    store.set_applied(7, 1);
    store.publish();
    disk.set_limit(Some(0));
    let dirty = store.dirty_bytes();
    for _ in 0..5 {
        let done = store.begin_checkpoint().unwrap().run().unwrap();
        assert!(store.finish_checkpoint(done).unwrap_err().is_no_space());
        assert!(store.no_space());
        assert_eq!((store.checkpoint_info(), store.dirty_bytes()), (before, dirty));
        assert_eq!((store.size_bytes(), store.size_in_use_bytes()), space);
        assert_equal(store.view(), &model);
        store.check().unwrap();
    }
    let held = disk.used();
    disk.set_limit(None);
    assert_eq!(checkpoint(&mut store).applied_index, 7);
    assert!(!store.no_space() && disk.used() > held);
    store.check().unwrap();
    drop(store);
    let store = Store::open(sim_options(&disk)).unwrap();
    store.check().unwrap();
    assert_equal(store.view(), &model);
}

#[test]
fn other_errors_still_stop_the_store() {
    let disk = SimDisk::new();
    let mut store = Store::open(sim_options(&disk)).unwrap();
    store.insert(crate::TreeId::Meta, b"k", b"v").unwrap();
    store.publish();
    disk.set_limit(Some(0));
    disk.fail_after(disk.op_count());
    let job = store.begin_checkpoint().unwrap();
    assert!(!job.run().unwrap_err().is_no_space());
    disk.heal();
    disk.set_limit(None);
    assert!(matches!(store.insert(crate::TreeId::Meta, b"k", b"w"), Err(StoreError::Stopped { .. })));
    assert!(store.begin_checkpoint().is_none());
}

#[test]
fn a_copy_on_write_disk_without_space_stops_nothing() {
    let disk = SimDisk::new();
    let mut store = Store::open(plain(&disk)).unwrap();
    let put = |store: &mut Store, value: &[u8]| {
        store.insert(TreeId::Meta, b"k", value).unwrap();
        store.publish();
    };
    put(&mut store, b"old");
    checkpoint(&mut store);
    disk.set_copy_on_write(true);
    // With some of these limits, the checkpoint has space for its pages but not for its meta page.
    let (mut abandoned, mut value) = (0, 0u8);
    for blocks in 0.. {
        value += 1;
        put(&mut store, &[value]);
        disk.set_limit(Some(disk.used() + blocks * 4096));
        let done = store.begin_checkpoint().unwrap().run().unwrap();
        store.check().unwrap();
        if store.finish_checkpoint(done).is_ok() {
            break;
        }
        abandoned += 1;
        store.check().unwrap();
        let cut = disk.crash(disk.op_count(), Survivors::All);
        cut.set_copy_on_write(true);
        cut.set_limit(Some(0));
        let found = Store::open(plain(&cut)).unwrap();
        assert_eq!(
            &found.view().get(TreeId::Meta, b"k").unwrap().unwrap()[..],
            b"old",
            "it opens on the full disk"
        );
    }
    assert!(abandoned > 0);
    drop(store);
    let store = Store::open(plain(&disk)).unwrap();
    assert_eq!(store.view().get(TreeId::Meta, b"k").unwrap().unwrap()[..], [value]);
}

/// Writes a few megabytes.
fn fill(store: &mut Store, value: &[u8]) {
    for n in 0..8000u32 {
        store.insert(TreeId::Key, &n.to_be_bytes(), value).unwrap();
    }
    store.publish();
}

#[test]
fn a_sync_that_fails_on_a_full_disk_stops_the_store() {
    let disk = SimDisk::new();
    let mut store = Store::open(plain(&disk)).unwrap();
    fill(&mut store, &[1; 400]);
    checkpoint(&mut store);
    fill(&mut store, &[2; 400]);
    let job = store.begin_checkpoint().unwrap();
    let before = disk.op_count();
    disk.fail_syncs(std::io::ErrorKind::StorageFull);
    let error = job.run().unwrap_err();
    assert!(error.is_no_space(), "the error comes from the sync: {error}");
    let written = |op| !disk.is_sync(op);
    assert!((before..disk.op_count()).all(written), "nothing follows on the sync that failed");
    disk.heal();
    assert!(store.begin_checkpoint().is_none(), "the unsynced pages may be lost");
    let error = store.insert(TreeId::Key, b"k", b"v").unwrap_err();
    assert!(matches!(error, StoreError::Stopped { .. }), "{error}");
    drop(store);
    let store = Store::open(plain(&disk)).unwrap();
    assert_eq!(&store.view().get(TreeId::Key, &[0; 4]).unwrap().unwrap()[..], [1; 400]);
    store.check().unwrap();
}

#[test]
fn a_large_checkpoint_is_synced_in_parts() {
    let disk = SimDisk::new();
    let mut store = Store::open(plain(&disk)).unwrap();
    fill(&mut store, &[1; 400]);
    let (before, bytes) = (disk.op_count(), disk.bytes_written());
    checkpoint(&mut store);
    let syncs = (before..disk.op_count()).filter(|op| disk.is_sync(*op)).count() as u64;
    let bytes = disk.bytes_written() - bytes;
    // Up to one write may be added to the bytes before a sync. The meta page has its own sync.
    let longest = (crate::checkpoint::pages::SYNC_BYTES_MAX + crate::checkpoint::pages::WRITE_BYTES) as u64;
    assert!(syncs > bytes / longest, "{syncs} syncs of {bytes} bytes");
}

const BASE_BYTES: u64 = 256 << 10;
const DISK_BYTES: u64 = 16 << 20;

/// Puts the keys of each batch until the store has reached its reserve.
fn fill_to_reserve(disk: &SimDisk, mut batch: impl FnMut() -> Vec<Vec<u8>>) -> Store {
    disk.set_limit(Some(DISK_BYTES));
    let mut store = Store::open(sim_options(disk)).unwrap();
    while store.plan_reserve(BASE_BYTES) != ReserveLevel::Reached {
        store.reserve_job().run();
        let mut txn = store.txn();
        let directory = txn.revision().to_be_bytes();
        batch().iter().for_each(|key| txn.put(&[&directory, &key[..]].concat(), b"v", 0).unwrap());
        txn.end();
        store.publish();
        checkpoint(&mut store);
    }
    store
}

#[test]
fn a_store_of_keys_that_has_reached_its_reserve_can_delete_them_all() {
    for (key_bytes, used_percent) in [(60, 45), (1100, 58)] {
        let mut rng = Rng::new(seed(23));
        let batch = || (0..60_000 / key_bytes).map(|_| rng.bytes(key_bytes)).collect();
        let mut store = fill_to_reserve(&SimDisk::new(), batch);
        let used = store.size_in_use_bytes() * 100 / DISK_BYTES;
        assert!(used >= used_percent, "keys of {key_bytes} bytes fill {used} %");
        assert_eq!(store.plan_reserve_beside(BASE_BYTES, DISK_BYTES / 4), ReserveLevel::Ample);

        let mut txn = store.txn();
        txn.delete_range(crate::mvcc::KeyRange { start: b"", end: Some(b"") }).unwrap();
        txn.end();
        store.publish();
        checkpoint(&mut store);
    }
}

#[test]
fn a_store_of_leased_keys_that_has_reached_its_reserve_can_delete_any_share_of_them() {
    let disk = SimDisk::new();
    let mut rng = Rng::new(seed(24));
    disk.set_limit(Some(DISK_BYTES));
    let mut store = Store::open(sim_options(&disk)).unwrap();
    while store.plan_reserve(BASE_BYTES) != ReserveLevel::Reached {
        store.reserve_job().run();
        (0..500).for_each(|number| store.txn().put(&rng.bytes(100), b"v", 1 + number % 200).unwrap());
        store.maintain(Maintenance::Routine).unwrap();
    }

    // That is room for the index, the tombstones and the copies of maintenance, but not for the leases as well.
    let all = crate::mvcc::KeyRange { start: b"", end: Some(b"") };
    let usage = store.view().usage(all).unwrap();
    let reserve = DISK_BYTES - store.size_in_use_bytes() - BASE_BYTES / 2;
    assert!(reserve < usage.live_bytes * 3, "{reserve} bytes for keys of {}", usage.live_bytes);
    drop(store);

    for percent in [10, 50, 90, 100] {
        let disk = disk.fork();
        disk.set_limit(Some(0));
        let mut store = Store::open(sim_options(&disk)).unwrap();
        let mut keys = Vec::new();
        let mut cursor = store.view().seek(TreeId::LeaseKey, b"").unwrap();
        while let Some(entry) = cursor.key() {
            keys.push(entry[size_of::<i64>()..].to_vec());
            cursor.next().unwrap();
        }
        drop(cursor);

        let mut txn = store.txn();
        for key in keys.iter().filter(|_| rng.chance(percent)) {
            txn.delete_range(crate::mvcc::KeyRange { start: key, end: None }).unwrap();
        }
        txn.end();
        store.publish();
        checkpoint(&mut store);
        assert!(store.view().usage(all).unwrap().keys < usage.keys);
    }
}

#[test]
fn a_restart_keeps_the_reserve() {
    // Keys with the same id are neighbours only in the history, so the index takes most of the file.
    let mut rng = Rng::new(1);
    let with_prefixes = |id: Vec<u8>| [1, 2, 3, 4].map(|prefix| [&[prefix], &id[..]].concat());
    let disk = SimDisk::new();
    drop(fill_to_reserve(&disk, || (0..250).flat_map(|_| with_prefixes(rng.bytes(60))).collect()));
    let before = disk.used();

    let mut store = Store::open(sim_options(&disk)).unwrap();
    store.plan_reserve(BASE_BYTES);
    store.reserve_job().run();
    store.plan_reserve(BASE_BYTES);
    let done = store.begin_checkpoint().unwrap().run().unwrap();
    store.finish_checkpoint(done).unwrap();
    assert_eq!(disk.used(), before);
    store.plan_reserve(BASE_BYTES);
    store.reserve_job().run();
    assert_eq!(store.plan_reserve(BASE_BYTES), ReserveLevel::Reached);
}

#[test]
fn a_restart_takes_no_further_space_for_keys_that_compress() {
    let disk = SimDisk::new();
    disk.set_limit(Some(DISK_BYTES));
    let mut store = Store::open(sim_options(&disk)).unwrap();
    let mut rng = Rng::new(1);
    let mut txn = store.txn();
    for number in 0..20_000 {
        let key = format!("/{}/{number:08}", "a long prefix".repeat(10));
        txn.put(key.as_bytes(), &rng.bytes(150), 0).unwrap();
    }
    txn.end();
    store.publish();

    // The first job finds that space is scarce, and the second allocates the large reserve.
    let allocate_reserve = |store: &Store| {
        for _ in 0..2 {
            store.plan_reserve(BASE_BYTES);
            store.reserve_job().run();
        }
    };
    store.plan_reserve(BASE_BYTES);
    checkpoint(&mut store);
    allocate_reserve(&store);
    drop(store);
    let before = disk.used();

    allocate_reserve(&Store::open(sim_options(&disk)).unwrap());
    assert!(disk.used() <= before, "{} bytes after {before}", disk.used());
}

#[test]
fn a_restart_remembers_that_the_reserve_was_complete() {
    let mut rng = Rng::new(1);
    let disk = SimDisk::new();
    drop(fill_to_reserve(&disk, || (0..1000).map(|_| rng.bytes(60)).collect()));

    let store = Store::open(sim_options(&disk)).unwrap();
    assert!(store.state.source.allocation.had_large_reserve());
}

#[test]
fn the_receiver_of_an_image_takes_no_puts_for_its_full_peers() {
    let mut rng = Rng::new(1);
    let sender = fill_to_reserve(&SimDisk::new(), || (0..1000).map(|_| rng.bytes(60)).collect());
    let image = chunks(sender.reader().root()).unwrap().concat();

    let disk = SimDisk::new();
    let receiver = install_on(&disk, &image).unwrap();
    disk.set_limit(Some(DISK_BYTES * 3 / 4));
    // The first job finds that space is scarce, and the second that the large reserve does not fit.
    for _ in 0..2 {
        receiver.plan_reserve(BASE_BYTES);
        receiver.reserve_job().run();
    }

    assert_eq!(receiver.plan_reserve(BASE_BYTES), ReserveLevel::Reached);
    assert_eq!(receiver.plan_small_reserve(BASE_BYTES), ReserveLevel::Ample);
}

#[test]
fn replaced_leaves_that_shrinking_frees_stop_no_put() {
    let disk = SimDisk::new();
    disk.set_limit(Some(DISK_BYTES));
    let mut store = Store::open(sim_options(&disk)).unwrap();
    let mut rng = Rng::new(1);
    let keys: Vec<_> = (0..12_000).map(|_| rng.bytes(270)).collect();
    let mut write = |keys: &[Vec<u8>], step: usize| {
        keys.iter().step_by(step).for_each(|key| store.txn().put(key, b"v", 0).unwrap());
        checkpoint(&mut store);
        store.plan_reserve(BASE_BYTES);
        store.reserve_job().run();
        store.plan_reserve(BASE_BYTES)
    };

    write(&keys[..1], 1);
    assert_eq!(write(&keys, 1), ReserveLevel::Ample);
    for round in 0..8 {
        assert_ne!(write(&keys[round..], 80), ReserveLevel::Reached, "round {round}");
    }
}

#[test]
fn a_full_disk_gets_back_the_space_of_scattered_large_values() {
    let disk = SimDisk::new();
    disk.set_limit(Some(DISK_BYTES));
    let mut store = Store::open(sim_options(&disk)).unwrap();
    let mut rng = Rng::new(1);
    let mut used = Vec::new();
    for step in [1, 7] {
        for key in (0..3300u32).step_by(step) {
            store.txn().put(&key.to_be_bytes(), &rng.bytes(4000).repeat(2), 0).unwrap();
        }
        store.compact(store.view().revision()).unwrap();
        checkpoint(&mut store);
        store.plan_reserve(BASE_BYTES);
        store.reserve_job().run();
        store.plan_reserve(BASE_BYTES);
        store.reserve_job().run();
        store.maintain(crate::Maintenance::Routine).unwrap();
        used.push(store.size_in_use_bytes());
    }
    assert!(used[1] < used[0] + used[0] / 20, "{used:?}");
}

#[test]
fn a_step_of_shrinking_fits_into_a_full_disk() {
    let disk = SimDisk::new();
    disk.set_limit(Some(3 << 20));
    let mut store = Store::open(plain(&disk)).unwrap();
    // One leaf owns all extents, and a third of each is removed.
    (0..90).for_each(|key| store.insert(TreeId::Meta, &[key], &[key; 20_000]).unwrap());
    checkpoint(&mut store);
    (0..90).step_by(3).for_each(|key| _ = store.remove(TreeId::Meta, &[key]).unwrap());
    store.insert(TreeId::Lease, b"k", &[0; 400_000]).unwrap();
    checkpoint(&mut store);
    store.plan_reserve(crate::RESERVE_BASE_BYTES);
    store.reserve_job().run();

    let before = store.size_in_use_bytes();
    store.maintain(crate::Maintenance::Routine).unwrap();
    assert!(store.size_in_use_bytes() < before);
}

#[test]
fn a_gap_in_the_file_is_as_good_as_room_at_its_end() {
    let disk = SimDisk::new();
    let mut store = Store::open(plain(&disk)).unwrap();
    let mut rng = Rng::new(1);
    for _ in 0..2 {
        store.insert(TreeId::Meta, b"k", &rng.bytes(4 << 20)).unwrap();
        store.publish();
        checkpoint(&mut store);
    }
    disk.set_limit(Some(0));
    store.plan_reserve(1 << 20);
    store.reserve_job().run();
    assert_eq!(store.plan_reserve(1 << 20), ReserveLevel::Ample);
}

#[test]
fn a_store_has_room_after_the_disk_has_filled_at_once() {
    for key_count in [0, 40_000] {
        let disk = SimDisk::new();
        let mut store = Store::open(plain(&disk)).unwrap();
        let mut rng = Rng::new(1);
        (0..key_count).for_each(|_| store.txn().put(&rng.bytes(60), b"v", 0).unwrap());
        checkpoint(&mut store);

        for limit in [None, Some(0), Some(0)] {
            disk.set_limit(limit);
            store.plan_reserve(crate::RESERVE_BASE_BYTES);
            store.reserve_job().run();
        }
        assert_eq!(store.plan_reserve(crate::RESERVE_BASE_BYTES), ReserveLevel::Ample);

        drop(store);
        let store = Store::open(plain(&disk)).unwrap();
        store.plan_reserve(crate::RESERVE_BASE_BYTES);
        store.reserve_job().run();
        store.plan_reserve(crate::RESERVE_BASE_BYTES);
        store.reserve_job().run();
        assert_eq!(store.plan_reserve(crate::RESERVE_BASE_BYTES), ReserveLevel::Ample, "after a restart");
    }
}

#[test]
fn a_compaction_on_a_full_disk_waits_until_its_last_changes_are_durable() {
    let mut rng = Rng::new(1);
    let mut store = fill_to_reserve(&SimDisk::new(), || (0..1000).map(|_| rng.bytes(60)).collect());
    for directory in 0..store.view().revision() {
        let start = directory.to_be_bytes();
        let end = [&start[..], &[32]].concat();
        store.txn().delete_range(crate::mvcc::KeyRange { start: &start, end: Some(&end) }).unwrap();
    }
    store.compact(store.view().revision()).unwrap();
    checkpoint(&mut store);

    while !store.compaction_awaits_checkpoint() {
        assert!(!store.compact_step(100).unwrap());
    }
    store.publish();
    let job = store.begin_checkpoint().unwrap();
    assert!(store.compaction_awaits_checkpoint());
    store.finish_checkpoint(job.run().unwrap()).unwrap();
    assert!(!store.compaction_awaits_checkpoint());
}

#[test]
fn a_compaction_of_scattered_revisions_takes_no_more_pages_on_a_full_disk() {
    let disk = SimDisk::new();
    let mut store = Store::open(plain(&disk)).unwrap();
    let mut rng = Rng::new(1);
    for key in (0..20_000u32).chain((0..20_000).step_by(18)) {
        store.txn().put(&key.to_be_bytes(), &rng.bytes(400), 0).unwrap();
    }
    checkpoint(&mut store);
    for limit in [None, Some(0), Some(0)] {
        disk.set_limit(limit);
        store.plan_reserve(crate::RESERVE_BASE_BYTES);
        store.reserve_job().run();
    }

    let before = store.size_in_use_bytes();
    store.compact(store.view().revision()).unwrap();
    while !store.compact_step(100).unwrap() {
        if store.compaction_awaits_checkpoint() {
            store.checkpoint().unwrap();
        }
    }
    store.checkpoint().unwrap();
    assert!(store.size_in_use_bytes() < before, "{} of {before} bytes", store.size_in_use_bytes());
}

#[test]
fn large_puts_wait_while_their_checkpoint_still_fits() {
    let mut rng = Rng::new(1);
    let mut store = fill_to_reserve(&SimDisk::new(), || (0..1000).map(|_| rng.bytes(60)).collect());
    while !store.changes_await_checkpoint() {
        store.txn().put(b"k", &rng.bytes(50_000), 0).unwrap();
    }
    store.checkpoint().unwrap();
}

#[test]
fn a_burst_waits_for_a_checkpoint_before_any_preallocation_has_failed() {
    let disk = SimDisk::new();
    disk.set_limit(Some(DISK_BYTES));
    let mut store = Store::open(plain(&disk)).unwrap();
    store.plan_reserve(BASE_BYTES);
    store.reserve_job().run().unwrap();
    assert!(!store.lacks_room_for_put(1000) && store.lacks_room_for_put(DISK_BYTES));

    let mut rng = Rng::new(1);
    while !store.changes_await_checkpoint() {
        assert!((store.dirty_bytes() as u64) < DISK_BYTES, "no checkpoint can fit any more");
        store.txn().put(b"k", &rng.bytes(50_000), 0).unwrap();
    }
    store.checkpoint().unwrap();
}

#[test]
fn changes_wait_for_pinned_pages_during_a_few_checkpoints_only() {
    let disk = SimDisk::new();
    let mut store = Store::open(plain(&disk)).unwrap();
    let mut rng = Rng::new(1);
    let mut replace = |store: &mut Store| {
        store.insert(TreeId::Meta, b"k", &rng.bytes(4 << 20)).unwrap();
        store.publish();
    };
    replace(&mut store);
    checkpoint(&mut store);
    let old_root = store.reader().root();
    replace(&mut store);
    checkpoint(&mut store);

    disk.set_limit(Some(0));
    replace(&mut store);
    store.plan_reserve(BASE_BYTES);
    store.reserve_job().run();
    assert!(store.checkpoint().unwrap_err().is_no_space());
    assert!(store.changes_await_checkpoint() && store.lacks_room_for_put(0));

    (0..3).for_each(|_| assert!(store.checkpoint().is_err()));
    assert!(!store.changes_await_checkpoint() && !store.lacks_room_for_put(0));
    drop(old_root);
}

#[test]
fn a_root_pins_its_file_through_several_replacements() {
    let open = || Store::open(plain(&SimDisk::new())).unwrap();
    let mut store = open();
    let root = store.reader().root();
    for _ in 0..2 {
        let mut next = open();
        next.take_over_from(&store);
        std::mem::replace(&mut store, next).retire();
        assert!(store.is_replaced_file_pinned());
    }

    drop(root);
    assert!(!store.is_replaced_file_pinned());
}

#[test]
fn the_size_stays_provisional_if_a_restart_interrupts_a_compaction() {
    let disk = SimDisk::new();
    let mut store = Store::open(sim_options(&disk)).unwrap();
    (0..3).for_each(|_| store.txn().put(b"k", b"v", 0).unwrap());
    store.compact(4).unwrap();
    store.publish();
    checkpoint(&mut store);

    let mut store = Store::open(sim_options(&disk.fork())).unwrap();
    assert!(store.is_size_provisional());
    while !store.compact_step(1000).unwrap() {}
    store.publish();
    checkpoint(&mut store);
    assert!(!store.is_size_provisional());
}
