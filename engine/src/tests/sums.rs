//! Sums over ranges: compared with a scan, cached in memory, and computed from few pages.

use std::sync::atomic::Ordering;

use trilith_disk::sim::SimDisk;
use trilith_testkit::Rng;

use super::durable::checkpoint;
use super::model::{Model, TREES, change, model_ops, random_key, seed, sim_options};
use crate::page::Sums;
use crate::tree::versions;
use crate::{KeyRange, Store, TreeId, View};

/// Computes the sums from every entry.
fn scan(view: View<'_>, tree: TreeId, from: Option<&[u8]>, to: Option<&[u8]>, skipped: &[Vec<u8>]) -> Sums {
    let order = crate::page::order::Order::of(tree);
    let mut sums = Sums::default();
    let mut cursor = view.seek(tree, from.unwrap_or_default()).unwrap();
    while let Some(key) = cursor.key() {
        if to.is_some_and(|to| order.compare(key, to).is_ge()) {
            break;
        }
        if !skipped.iter().any(|skipped| skipped == key) {
            let value = cursor.value().unwrap().unwrap();
            sums.count += 1;
            sums.bytes += (key.len() + value.len()) as u64;
            sums.crc = crc32c::crc32c_append(crc32c::crc32c_append(sums.crc, key), &value);
            if let (TreeId::Index, Some((live, sizes))) = (tree, versions::sums(key, key.len(), &value)) {
                sums.live += live;
                sums.sizes = sums.sizes.plus(sizes);
            }
        }
        cursor.next().unwrap();
    }
    sums
}

fn check_interval(rng: &mut Rng, view: View<'_>) {
    let tree = TREES[rng.below(TREES.len())];
    let bound = |rng: &mut Rng| (!rng.one_in(5)).then(|| random_key(rng, tree, 900));
    let (from, to) = (bound(rng), bound(rng));
    let (from, to) = (from.as_deref(), to.as_deref());
    assert_eq!(view.sums(tree, from, to).unwrap(), scan(view, tree, from, to, &[]), "{tree:?}");
    let mut skipped = Vec::new();
    let mut cursor = view.seek(tree, from.unwrap_or_default()).unwrap();
    let one_in = 1 + rng.below(200);
    while let Some(key) = cursor.key() {
        if to.is_some_and(|to| crate::page::order::Order::of(tree).compare(key, to).is_ge()) {
            break;
        }
        if rng.one_in(one_in) {
            skipped.push(key.to_vec());
        }
        cursor.next().unwrap();
    }
    let found = view.sums_without(tree, from, to, &skipped).unwrap();
    assert_eq!(found, scan(view, tree, from, to, &skipped), "{tree:?} without {}", skipped.len());
}

#[test]
fn sums_equal_a_scan() {
    let mut rng = Rng::new(seed(11));
    let mut store = Store::open(sim_options(&SimDisk::new())).unwrap();
    let mut model = Model::new();
    let mut held = store.reader().root();
    for op in 0..model_ops(12_000) {
        change(&mut rng, &mut store, &mut model, 900, op / 3000 % 2 == 0);
        match rng.below(400) {
            0..8 => store.publish(),
            8 => _ = checkpoint(&mut store),
            9 => held = store.reader().root(),
            10..16 => check_interval(&mut rng, store.view()),
            16..19 => check_interval(&mut rng, store.reader().root().view()),
            19 => check_interval(&mut rng, held.view()),
            // Fills the cache of sums. The next change below must invalidate them, which `check` verifies.
            20 => {
                for tree in TreeId::ALL {
                    store.view().sums(tree, None, None).unwrap();
                }
            }
            21 => store.check().unwrap(),
            _ => {}
        }
    }
    store.check().unwrap();
}

#[test]
fn sums_survive_checkpoints_and_reopening() {
    let (mut rng, disk) = (Rng::new(seed(12)), SimDisk::new());
    let mut store = Store::open(sim_options(&disk)).unwrap();
    let mut model = Model::new();
    for _ in 0..3000 {
        change(&mut rng, &mut store, &mut model, 900, true);
    }
    let before = TREES.map(|tree| store.view().sums(tree, None, None).unwrap());
    checkpoint(&mut store);
    drop(store);
    let store = Store::open(sim_options(&disk)).unwrap();
    store.check().unwrap();
    assert_eq!(TREES.map(|tree| store.view().sums(tree, None, None).unwrap()), before);
    for _ in 0..20 {
        check_interval(&mut rng, store.view());
    }
}

fn pages_read<R>(store: &Store, read: impl FnOnce(View<'_>) -> R) -> (R, u64) {
    let root = store.reader().root();
    let counter = &root.0.source.pages_read;
    let before = counter.load(Ordering::Relaxed);
    let result = read(root.view());
    (result, counter.load(Ordering::Relaxed) - before)
}

fn one_put(store: &mut Store, key: u64) {
    let mut txn = store.txn();
    txn.put(&key.to_be_bytes(), &[7; 40], 0).unwrap();
}

/// A store with this many keys, half of them written twice.
fn filled(keys: u64) -> Store {
    let mut store = Store::open(sim_options(&SimDisk::new())).unwrap();
    for n in (0..keys).chain((0..keys).step_by(2)) {
        one_put(&mut store, n);
    }
    store
}

#[test]
fn counts_and_hashes_read_a_few_pages() {
    let keys = 40_000;
    let mut store = filled(keys);
    checkpoint(&mut store);
    let range = |start: &'static [u8]| crate::KeyRange { start, end: Some(b"") };
    let count = |view: View<'_>, start| view.keys(range(start), 0).unwrap().remaining().unwrap();
    // Index and history have three levels.
    let (all, pages) = pages_read(&store, |view| count(view, b""));
    assert_eq!(all, keys);
    assert!(pages <= 9, "{pages} pages");
    let (some, pages) = pages_read(&store, |view| count(view, &[0, 0, 0, 0, 0, 0, 0x30, 0x39]));
    assert_eq!(some, keys - 0x3039);
    assert!(pages <= 9, "{pages} pages");
    // Hashes of the whole history and of parts of it, before any compaction.
    for revision in [0, 2, 12_345, 59_999] {
        let (_, pages) = pages_read(&store, |view| view.hash_kv(revision).unwrap());
        assert!(pages <= 12, "{pages} pages at {revision}");
    }
    // The hash at the current revision after a finished compaction, and after a few more changes.
    let revision = store.view().revision();
    store.compact(revision).unwrap();
    while !store.compact_step(100_000).unwrap() {}
    checkpoint(&mut store);
    let (_, pages) = pages_read(&store, |view| view.hash_kv(0).unwrap());
    assert!(pages <= 28, "{pages} pages");
    let (_, pages) = pages_read(&store, |view| view.hash().unwrap());
    assert!(pages <= 4, "{pages} pages");
    for n in 0..5 {
        one_put(&mut store, n * 7919);
    }
    checkpoint(&mut store);
    let (_, pages) = pages_read(&store, |view| view.hash_kv(0).unwrap());
    assert!(pages <= 24 + 5 * 6, "{pages} pages");
}

#[test]
fn a_bounded_count_stops_and_resumes() {
    let keys = 3000;
    let mut store = filled(keys);
    store.publish();
    let root = store.reader().root();
    let all = crate::KeyRange { start: b"", end: Some(b"") };
    let count = |mut steps: usize| {
        let keys = root.view().keys(all, 0).unwrap();
        (keys.remaining_within(&mut steps).unwrap(), steps)
    };
    assert_eq!(count(50), (None, 50), "the root alone has more cells");
    // Each attempt caches the subtotals that it has found, so one of them succeeds.
    let mut attempts = 0;
    while count(300).0.is_none() {
        attempts += 1;
        assert!(attempts < 1000);
    }
    assert!(attempts > 3, "{attempts}");
    assert_eq!(count(300).0, Some(keys));
    let (found, left) = count(300);
    assert_eq!((found, left > 0), (Some(keys), true));
    // In the distant past, counting passes all entries, also those of later keys, but several in a step.
    let old = |mut steps: usize| root.view().keys(all, 100).unwrap().remaining_within(&mut steps).unwrap();
    assert_eq!((old(keys as usize / 4), old(keys as usize / 2)), (None, Some(99)));
}

#[test]
fn the_pages_of_a_list_at_an_old_revision_are_counted_without_a_scan() {
    let mut store = Store::open(sim_options(&SimDisk::new())).unwrap();
    let key = |n: u64| format!("pod/{n:04}").into_bytes();
    (0..500).for_each(|n| store.txn().put(&key(2 * n), b"", 0).unwrap());
    store.publish();

    let (revision, mut start) = (store.view().revision(), b"pod/".to_vec());
    for page in 1..10 {
        let root = store.reader().root();
        let range = KeyRange { start: &start, end: Some(b"pod0") };
        let mut keys = root.view().keys(range, revision).unwrap();
        let last = keys.nth(49).unwrap().unwrap().key.to_vec();
        let mut steps = if page == 1 { usize::MAX } else { 1 };
        assert_eq!(keys.remaining_within(&mut steps).unwrap(), Some(500 - 50 * page));
        if page > 1 {
            let count = |range, revision| root.view().keys(range, revision).unwrap().remaining_within(&mut 1);
            assert_eq!(count(range, revision).unwrap(), Some(550 - 50 * page));
            assert_eq!(count(range, revision - 1).unwrap(), None, "another revision");
            assert_eq!(
                count(KeyRange { end: Some(b"pod/09"), ..range }, revision).unwrap(),
                None,
                "another end"
            );
        }

        start = [&last[..], b"\0"].concat();
        store.txn().put(&key(999 - 2 * page), b"", 0).unwrap();
        store
            .txn()
            .delete_range(KeyRange { start: &key(100 * page), end: Some(&key(100 * page + 9)) })
            .unwrap();
        store.publish();
    }
}
