//! Stores whose index has no lengths: reads, writes, compactions, crashes, images and repairs during the migration.

use std::sync::atomic::Ordering;

use prost::Message;
use trilith_disk::sim::{SimDisk, Survivors};
use trilith_proto::mvccpb::KeyValue;
use trilith_testkit::Rng;

use super::durable::{begin_any, checkpoint, shrink_a_little};
use super::model::{seed, sim_options};
use super::repair::{assert_same, fetch, flip, install, open_uncached, scrub, settle};
use crate::page::PAGE;
use crate::tree::sums::{content, sizes_of};
use crate::{COUNTERS, KeyRange, Store, TreeId, Usage, View};

const ALL: KeyRange<'static> = KeyRange { start: b"", end: Some(b"") };

/// Long common prefixes make a small index deep. Some keys are large, and so are their separators.
fn key(rng: &mut Rng) -> Vec<u8> {
    let n = if rng.one_in(8) { 1 } else { rng.below(500) };
    format!("{}{n}", "k".repeat(if n % 50 == 0 { 1000 } else { [300, 20, 100][n % 3] })).into_bytes()
}

/// Applies the transaction that a seed stands for.
fn write(store: &mut Store, seed: u64) {
    let (mut rng, mut txn) = (Rng::new(seed), store.txn());
    for _ in 0..=rng.below(6) {
        let (key, len) = (key(&mut rng), rng.pick(&[0, 1, 127, 128, 255, 256, 600]));
        match rng.one_in(5) {
            true => _ = txn.delete_range(KeyRange { start: &key, end: None }).unwrap(),
            false => txn.put(&key, &vec![1; len], rng.between(0, 2)).unwrap(),
        }
    }
    store.publish();
}

fn new_store() -> Store {
    let mut store = Store::open(sim_options(&SimDisk::new())).unwrap();
    (0..400).for_each(|seed| write(&mut store, seed));
    store
}

/// Copies a store without the lengths. That also leaves out the sizes, so the pages are those of format 2.
fn old_copy(from: &Store, disk: &SimDisk) -> Store {
    let mut store = open_uncached(disk);
    for tree in TreeId::ALL {
        let mut cursor = from.view().seek(tree, b"").unwrap();
        while let (Some(key), Some(value)) = (cursor.key(), cursor.value().unwrap()) {
            store.insert(tree, key, content(tree, &value).0).unwrap();
            cursor.next().unwrap();
        }
    }
    (0..COUNTERS).for_each(|slot| store.set_counter(slot, from.view().counter(slot)));
    checkpoint(&mut store);
    store
}

fn step(store: &mut Store, entries: usize) {
    if let Some(scan) = store.begin_migration_scan() {
        store.finish_migration_scan(Ok(scan.run().unwrap()));
    }
    store.migrate_step(entries).unwrap();
}

fn is_migrated(view: View<'_>) -> bool {
    let (tree, root) = view.tree(TreeId::Index);
    tree.top(root).unwrap().is_none_or(|top| sizes_of(&top).is_known())
}

/// Compares the usage of a range with its pairs. No compaction may be running.
fn assert_usage(view: View<'_>, range: KeyRange<'_>) {
    let size = |pair: &[u8]| KeyValue::decode(pair).map(|kv| (kv.key.len() + kv.value.len()) as u64).unwrap();
    let (mut expected, mut pairs) = (Usage::default(), view.pairs());
    for meta in view.keys(range, 0).unwrap().map(Result::unwrap) {
        let pair = pairs.get(&meta).unwrap();
        assert_eq!(pairs.len_of(&meta).unwrap(), pair.len());
        expected.keys += 1;
        expected.live_bytes += size(&pair);
    }

    let changes = view.changes(0, i64::MAX).unwrap().map(Result::unwrap);
    let is_inside =
        |key: &[u8]| key >= range.start && range.end.is_some_and(|end| end.is_empty() || key < end);
    let total: u64 = changes.filter(|change| is_inside(&change.key)).map(|change| size(&change.kv)).sum();
    expected.history_bytes = total - expected.live_bytes;
    assert_eq!(view.usage(range).unwrap(), expected);
}

/// Finishes the migration, and asserts that the links have the right sizes.
pub(super) fn assert_migrates(store: &mut Store) {
    store.publish();
    for steps in 0.. {
        if store.migration_is_idle() {
            break;
        }
        assert!(steps < 1000, "the migration ends");
        step(store, 150);
    }
    assert!(is_migrated(store.view()));
    store.check().unwrap();
    assert_usage(store.view(), ALL);
}

#[test]
fn a_store_migrates_while_it_is_written_compacted_and_shrunk() {
    let (mut rng, disk, mut twin) = (Rng::new(seed(61)), SimDisk::new(), new_store());
    let mut store = old_copy(&twin, &disk);
    assert!(store.view().keys(ALL, 0).unwrap().all(|meta| meta.unwrap().value_len.is_none()));

    let (mut scan, mut job, mut rounds) = (None, None, 0);
    while !store.migration_is_idle() {
        rounds += 1;
        let (seed, revision) = (rng.next(), twin.view().revision() - 200);
        match rng.below(24) {
            0..4 => match scan.take() {
                None => scan = store.begin_migration_scan(),
                Some(scan) => store.finish_migration_scan(scan.run()),
            },
            4..14 => store.migrate_step(rng.below(60)).unwrap(),
            14 => match job.take() {
                None => job = begin_any(&mut rng, &mut store),
                Some(job) => _ = store.finish_checkpoint(job.run().unwrap()).unwrap(),
            },
            15 if rng.one_in(4) && revision > twin.view().compact_revision() => {
                for store in [&mut store, &mut twin] {
                    store.compact(revision).unwrap();
                    store.compact_step(100).unwrap();
                    store.compact_step(20).unwrap();
                }
            }
            16 => {
                store.shrink_now();
                shrink_a_little(&mut store, 64);
            }
            17 if rng.one_in(2) => {
                [&mut store, &mut twin]
                    .into_iter()
                    .for_each(|store| while !store.compact_step(500).unwrap() {});
                assert_usage(store.view(), KeyRange { start: &key(&mut rng), end: Some(&key(&mut rng)) });
                assert_eq!(store.view().usage(ALL).unwrap(), twin.view().usage(ALL).unwrap());
                store.check().unwrap();
            }
            _ => [&mut store, &mut twin].into_iter().for_each(|store| write(store, seed)),
        }
        store.publish();
        assert!(rounds < 20_000, "the migration ends, although a key is written all the time");
    }

    job.into_iter().for_each(|job| _ = store.finish_checkpoint(job.run().unwrap()).unwrap());
    [&mut store, &mut twin].into_iter().for_each(|store| while !store.compact_step(500).unwrap() {});
    assert_migrates(&mut store);
    assert_same(&store, &twin);
    assert_eq!(store.view().hash().unwrap(), twin.view().hash().unwrap());

    // Nothing brings back a link without sizes.
    (0..100).for_each(|seed| write(&mut store, seed));
    store.compact(store.view().revision()).unwrap();
    while !store.compact_step(500).unwrap() {}
    checkpoint(&mut store);
    drop(store);
    assert!(is_migrated(open_uncached(&disk).view()));
}

#[test]
fn a_power_cut_during_the_migration_loses_nothing() {
    let (mut rng, disk, twin) = (Rng::new(seed(62)), SimDisk::new(), new_store());
    let mut store = old_copy(&twin, &disk);
    let first = disk.op_count();
    while !store.migration_is_idle() {
        step(&mut store, 200);
        let job = begin_any(&mut rng, &mut store).unwrap();
        store.finish_checkpoint(job.run().unwrap()).unwrap();
    }

    let mut unfinished = 0;
    for _ in 0..12 {
        let op = first + rng.below(disk.op_count() - first);
        let mut store = Store::open(sim_options(&disk.crash(op, Survivors::Random(rng.next())))).unwrap();
        unfinished += usize::from(!is_migrated(store.view()));
        assert_same(&store, &twin);
        assert_usage(store.view(), ALL);
        assert_migrates(&mut store);
    }
    assert!(unfinished > 0);
}

#[test]
fn stores_at_any_stage_repair_each_other() {
    let original = new_store();
    let stages = [0, 4, 100].map(|steps| {
        let disk = SimDisk::new();
        let mut store = old_copy(&original, &disk);
        (0..steps).for_each(|_| step(&mut store, 200));
        checkpoint(&mut store);
        (disk, store)
    });
    assert_eq!(stages.each_ref().map(|(_, store)| is_migrated(store.view())), [false, false, true]);

    for (own, peer, level) in [(0, 2, 1), (0, 1, 0), (1, 0, 1), (1, 2, 0), (2, 0, 1), (2, 1, 0)] {
        let (tree, root) = stages[own].1.view().tree(TreeId::Index);
        let mut node = tree.top(root).unwrap().unwrap();
        while node.page().level() > level {
            node = tree.child(&node, 0).unwrap();
        }
        let disk = stages[own].0.fork();
        let mut store = open_uncached(&disk);
        flip(&disk, node.page().id() * PAGE as u64 + 100);

        // A migration that meets the damage continues after the repair.
        let scan = store.begin_migration_scan().unwrap();
        store.finish_migration_scan(scan.run());
        let mut repair = fetch(&store, scrub(&store), &stages[peer].1);
        assert_eq!(repair.unresolved(), []);
        install(&mut store, &mut repair);
        assert_usage(store.view(), ALL);
        settle(&mut store, &disk);
        assert_migrates(&mut store);
        assert_same(&store, &original);
    }
}

#[test]
fn usage_takes_two_descents_and_a_list_is_measured_without_the_history() {
    let (disk, mut rng) = (SimDisk::new(), Rng::new(seed(63)));
    let mut store = old_copy(&new_store(), &disk);
    assert_migrates(&mut store);
    checkpoint(&mut store);

    let (view, reads) = (store.view(), || store.state.source.pages_read.load(Ordering::Relaxed));
    let (tree, root) = view.tree(TreeId::Index);
    let height = tree.top(root).unwrap().unwrap().page().level() + 1;
    assert!(height >= 3);
    for _ in 0..20 {
        let (start, end, before) = (key(&mut rng), key(&mut rng), reads());
        view.usage(KeyRange { start: &start, end: Some(&end) }).unwrap();
        assert!(reads() - before <= (2 * height).into());
    }

    let keys: Vec<_> = view.keys(ALL, 0).unwrap().map(Result::unwrap).collect();
    let before = reads();
    keys.iter().for_each(|meta| _ = view.pairs().len_of(meta).unwrap());
    assert_eq!(reads(), before);
}
