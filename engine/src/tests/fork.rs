//! Forks: a transaction of any size takes bounded memory, and is all or nothing across errors and crashes.

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use trilith_disk::sim::{SimDisk, Survivors};
use trilith_disk::{File, Layer, Layered};
use trilith_testkit::Rng;

use super::durable::checkpoint;
use super::model::{seed, sim_options};
use crate::{KeyRange, Options, Revision, Store, StoreError, View};

const KEYS: usize = 6000;
const SPILL_BYTES: usize = 64 << 10;
const ALL: KeyRange<'static> = KeyRange { start: b"", end: Some(b"") };

fn key(n: usize) -> Vec<u8> {
    format!("key/{n:06}").into_bytes()
}

/// A store with clean pages, an index delta and dirty nodes. Leases scatter the keys over a third tree.
fn filled(disk: &SimDisk, seed: u64) -> Store {
    filled_with(sim_options(disk), seed)
}

fn filled_with(options: Options, seed: u64) -> Store {
    let mut store = Store::open(options).unwrap();
    let mut rng = Rng::new(seed);
    for n in 0..KEYS + 300 {
        let value = vec![n as u8; if rng.one_in(50) { 2000 } else { 10 }];
        let at = if n < KEYS { n } else { rng.below(KEYS) };
        store.txn().put(&key(at), &value, rng.below(40) as i64).unwrap();
        if n == KEYS {
            checkpoint(&mut store);
        } else if n == KEYS + 150 {
            store.publish();
            let job = store.begin_light_checkpoint().unwrap();
            store.finish_checkpoint(job.run().unwrap()).unwrap();
        }
    }
    store.publish();
    store
}

fn large_txn(store: &mut Store) -> Result<(), StoreError> {
    let mut txn = store.txn();
    txn.delete_attached(7)?;
    txn.put(b"new", &[1; 3000], 7)?;
    txn.delete_range(KeyRange { start: &key(100), end: Some(&key(KEYS - 100)) }).map(drop)
}

/// Revision, hash and number of live keys.
fn summary(view: View<'_>) -> (i64, u32, usize) {
    (view.revision(), view.hash_kv(0).unwrap().0, view.keys(ALL, 0).unwrap().map(Result::unwrap).count())
}

/// The summaries before and after the transaction, without a fork.
fn expected(seed: u64) -> [(i64, u32, usize); 2] {
    let mut store = filled(&SimDisk::new(), seed);
    let before = summary(store.view());
    large_txn(&mut store).unwrap();
    [before, summary(store.view())]
}

#[test]
fn a_fork_gives_the_same_store_in_bounded_memory() {
    let seed = seed(1);
    let [before, after] = expected(seed);
    for spill_bytes in [0, SPILL_BYTES, usize::MAX] {
        let disk = SimDisk::new();
        let mut store = filled(&disk, seed);
        let (old_root, memory) = (store.reader().root(), store.memory_bytes());
        let mut fork = store.fork(spill_bytes).unwrap();
        assert!(store.begin_checkpoint().is_none() && store.fork(0).is_none());
        large_txn(fork.store()).unwrap();
        assert!(spill_bytes == usize::MAX || store.memory_bytes() < memory + 2 * SPILL_BYTES);
        assert_eq!(summary(store.reader().root().view()), before);

        store.merge(fork);
        store.publish();
        store.check().unwrap();
        let merged_root = store.reader().root();
        assert!(
            merged_root.view().keys(KeyRange { start: &key(500), end: None }, 0).unwrap().next().is_none()
        );

        // Both roots outlast checkpoints that free and reuse pages. A light one must not skip the fork's index.
        for round in 0..4 {
            (0..KEYS).step_by(20).for_each(|n| store.txn().put(&key(n), b"later", 0).unwrap());
            store.publish();
            let job = store.begin_light_checkpoint().unwrap();
            store.finish_checkpoint(job.run().unwrap()).unwrap();
            store.check().unwrap();
            let reopened = Store::open(sim_options(&disk.fork())).unwrap();
            assert_eq!(summary(reopened.view()), summary(store.view()), "round {round}");
        }
        assert_eq!([summary(old_root.view()), summary(merged_root.view())], [before, after]);
    }
}

#[test]
fn a_crash_leaves_all_of_a_fork_or_nothing() {
    let (disk, seed) = (SimDisk::new(), seed(2));
    let states = expected(seed);
    let mut store = filled(&disk, seed);
    checkpoint(&mut store);
    let first_op = disk.op_count();
    let mut fork = store.fork(SPILL_BYTES).unwrap();
    large_txn(fork.store()).unwrap();
    store.merge(fork);
    assert!(store.checkpoint_due());
    checkpoint(&mut store);

    let (mut rng, mut seen) = (Rng::new(seed), [false; 2]);
    let ops = (first_op..disk.op_count() - 8).filter(|_| rng.one_in(8));
    for op in ops.chain(disk.op_count() - 8..=disk.op_count()) {
        let store = Store::open(sim_options(&disk.crash(op, Survivors::Random(op as u64)))).unwrap();
        store.check().unwrap();
        let found = summary(store.view());
        seen[states.iter().position(|state| *state == found).unwrap()] = true;
    }
    assert_eq!(seen, [true; 2]);
}

#[test]
fn a_fork_that_finds_the_disk_full_leaves_no_trace() {
    let (disk, seed) = (SimDisk::new(), seed(3));
    let [before, after] = expected(seed);
    // Compressed, the transaction would fit into the free pages.
    let mut store = filled_with(Options { compress: false, ..sim_options(&disk) }, seed);
    let mut failures = 0;
    for room in (0..).map(|step| step * (20 << 10)) {
        disk.set_limit(Some(disk.used() + room));
        let mut fork = store.fork(SPILL_BYTES).unwrap();
        let Err(error) = large_txn(fork.store()) else {
            store.merge(fork);
            break;
        };
        assert!(error.is_no_space(), "{error}");
        store.discard(fork).unwrap();
        store.check().unwrap();
        assert_eq!(summary(store.view()), before);
        failures += 1;
    }
    assert!(failures >= 2, "{failures}");

    disk.set_limit(None);
    checkpoint(&mut store);
    store.check().unwrap();
    assert_eq!(summary(Store::open(sim_options(&disk.fork())).unwrap().view()), after);
}

#[test]
fn a_fork_can_spill_after_an_abandoned_checkpoint() {
    let disk = SimDisk::new();
    let seed = seed(4);
    let [_, after] = expected(seed);
    let mut store = filled_with(Options { compress: false, ..sim_options(&disk) }, seed);
    disk.set_limit(Some(0));
    while !store.no_space() {
        let done = store.begin_checkpoint().unwrap().run().unwrap();
        assert!(store.finish_checkpoint(done).unwrap_err().is_no_space());
    }

    disk.set_limit(None);
    let mut fork = store.fork(SPILL_BYTES).unwrap();
    large_txn(fork.store()).unwrap();
    store.merge(fork);
    checkpoint(&mut store);
    store.check().unwrap();
    assert_eq!(summary(Store::open(sim_options(&disk.fork())).unwrap().view()), after);
}

#[test]
fn a_root_shows_each_state_within_a_transaction() {
    let mut store = Store::open(sim_options(&SimDisk::new())).unwrap();
    // With this many versions, a range seeks instead of stepping.
    (0..9).for_each(|_| store.txn().put(b"a", b"old", 0).unwrap());
    let mut txn = store.txn();
    txn.put(b"b", b"", 0).unwrap();
    txn.delete_range(ALL).unwrap();
    txn.put(b"a", b"new", 0).unwrap();
    store.publish();

    let states = [0, 1, 2, 3, 4].map(|sub| {
        let root = store.reader().root().before(Revision { main: 11, sub });
        let keys = |range| root.view().keys(range, 0).unwrap();
        let versions: Vec<_> = keys(ALL).map(|key| key.unwrap().version).collect();
        assert_eq!(keys(ALL).remaining().unwrap(), versions.len() as u64);
        (root.view().revision(), versions, keys(KeyRange { start: b"a", end: None }).count())
    });
    assert_eq!(
        states,
        [(10, vec![9], 1), (11, vec![9, 1], 1), (11, vec![1], 0), (11, vec![], 0), (11, vec![1], 1)]
    );
}

/// Records the value of a flag at each sync.
#[derive(Debug, Clone, Default)]
struct FlagRecorder {
    flag: Arc<Mutex<Option<Arc<AtomicBool>>>>,
    values: Arc<Mutex<Vec<bool>>>,
}

impl Layer for FlagRecorder {
    type FileState = FlagRecorder;

    fn opened(&self, _: &Path) -> FlagRecorder {
        self.clone()
    }

    fn sync_data(recorder: &FlagRecorder, file: &dyn File) -> io::Result<()> {
        if let Some(flag) = &*recorder.flag.lock().unwrap() {
            recorder.values.lock().unwrap().push(flag.load(Ordering::Relaxed));
        }
        file.sync_data()
    }
}

#[test]
fn a_fork_shows_that_it_spills_only_while_it_waits_for_the_disk() {
    let disk = SimDisk::new();
    let recorder = FlagRecorder::default();
    let recording_disk = Arc::new(Layered(Arc::new(disk.clone()), recorder.clone()));
    let mut store = filled_with(Options { disk: recording_disk, ..sim_options(&disk) }, seed(1));
    let mut fork = store.fork(SPILL_BYTES).unwrap();
    *recorder.flag.lock().unwrap() = Some(fork.spill_flag());

    large_txn(fork.store()).unwrap();
    let mut values_at_syncs = recorder.values.lock().unwrap().clone();
    values_at_syncs.dedup();
    assert_eq!(values_at_syncs, [true]);
    assert!(!fork.spill_flag().load(Ordering::Relaxed));
    store.merge(fork);
}
