//! Bulk removal against ordered maps: any set of keys, in steps of any size, mixed with other changes, checkpoints
//! and restarts.

use trilith_disk::sim::SimDisk;
use trilith_testkit::Rng;

use super::durable::checkpoint;
use super::model::*;
use crate::page::VALUE_INLINE_MAX;
use crate::tree::edit::bulk::{SortedKeys, preload, remove_all};
use crate::{Store, TreeId};

/// Truncates a third of the short values, as a compaction does with lists of versions.
fn kept_len(value: &[u8]) -> usize {
    if value.len() <= VALUE_INLINE_MAX && value.len().is_multiple_of(3) { value.len() / 2 } else { 0 }
}

/// Chooses keys of a tree, and some that it does not have: single ones, runs, or all of them.
fn choose(rng: &mut Rng, model: &Model, tree: TreeId, space: usize) -> Vec<(u8, ModelKey)> {
    let keys: Vec<_> = model.keys().filter(|(t, _)| *t == tree as u8).cloned().collect();
    let (gap, run) = match rng.below(5) {
        0 => (1, 40),
        1 => (100, 3),
        2 => (300, 300),
        3 => (1, usize::MAX),
        _ => (10, 10),
    };
    let mut chosen: Vec<_> =
        (0..rng.below(20)).map(|_| model_key(tree, &random_key(rng, tree, space))).collect();
    let mut at = rng.below(gap);
    while at < keys.len() {
        let end = at.saturating_add(1 + rng.below(run)).min(keys.len());
        chosen.extend_from_slice(&keys[at..end]);
        at = end + rng.below(gap);
    }
    chosen.sort();
    chosen.dedup();
    chosen
}

/// Removes the keys from the model, or truncates their values.
fn remove_from(model: &mut Model, chosen: &[(u8, ModelKey)]) {
    for key in chosen {
        if let Some(value) = model.remove(key).filter(|value| kept_len(value) > 0) {
            model.insert(key.clone(), value[..kept_len(&value)].to_vec());
        }
    }
}

fn remove_many(rng: &mut Rng, store: &mut Store, model: &mut Model, space: usize) {
    let tree = TREES[rng.below(TREES.len())];
    let chosen = choose(rng, model, tree, space);
    let mut list = SortedKeys::default();
    chosen.iter().for_each(|(_, key)| list.push(&[&key.0[..], &key.1[..]].concat()));
    let root = store.reader().root();
    let truncation = &mut |_: &[u8], value: &[u8]| Ok(kept_len(value));
    let (view, top) = root.0.tree(tree);
    assert_eq!(preload(&view, top, &list, truncation, 0, &mut usize::MAX.clone()).unwrap(), list.len());
    drop(root);
    let mut at = 0;
    while at < list.len() {
        let mut work = if rng.one_in(2) { rng.below(60) } else { 100_000 };
        let stopped = store.remove_sorted(tree, &list, truncation, at..list.len(), &mut work).unwrap();
        assert!(stopped > at, "each step makes progress");
        assert!(stopped == list.len() || work == 0, "it stops when the work is done");
        at = stopped;
        if rng.one_in(8) {
            store.publish();
        }
    }
    remove_from(model, &chosen);
}

#[test]
fn removing_many_equals_removing_one_by_one() {
    let mut rng = Rng::new(seed(21));
    let mut disk = SimDisk::new();
    let mut store = Store::open(sim_options(&disk)).unwrap();
    let mut model = Model::new();
    for round in 0..model_ops(60_000) / 500 {
        // Some pages are on disk, some only in memory, and a reader may hold an old root.
        for _ in 0..rng.below(1500) {
            change(&mut rng, &mut store, &mut model, 3000, true);
        }
        match rng.below(4) {
            0 => {
                checkpoint(&mut store);
            }
            1 => store.publish(),
            _ => {}
        }
        let before = rng.one_in(4).then(|| {
            store.publish();
            (store.reader().root(), model.clone())
        });
        let running = if rng.one_in(3) {
            store.publish();
            store.begin_checkpoint()
        } else {
            None
        };
        for _ in 0..1 + rng.below(3) {
            remove_many(&mut rng, &mut store, &mut model, 3000);
        }
        store.check().unwrap_or_else(|error| panic!("round {round}: {error}"));
        assert_equal(store.view(), &model);
        if let Some((root, model)) = before {
            assert_equal(root.view(), &model);
        }
        if let Some(job) = running {
            let done = job.run().unwrap();
            store.finish_checkpoint(done).unwrap();
            store.check().unwrap_or_else(|error| panic!("round {round}, after the checkpoint: {error}"));
        }
        if rng.one_in(5) {
            checkpoint(&mut store);
            drop(store);
            disk = disk.fork();
            store = Store::open(sim_options(&disk)).unwrap();
            store.check().unwrap();
            assert_equal(store.view(), &model);
        }
    }
}

#[test]
fn bulk_removal_merges_sparse_leaves() {
    let disk = SimDisk::new();
    let mut store = Store::open(sim_options(&disk)).unwrap();
    let key = |n: u64| [&n.to_be_bytes()[..], b"_\0\0\0\0\0\0\0\0"].concat();
    for n in 0..20_000u64 {
        store.insert(TreeId::Key, &key(n), &[7; 40]).unwrap();
    }
    checkpoint(&mut store);
    // Removes the first half, and three out of four entries of the second.
    let mut list = SortedKeys::default();
    (0..20_000).filter(|n| *n < 10_000 || n % 4 != 0).for_each(|n| list.push(&key(n)));
    let (mut at, mut steps) = (0, 0);
    while at < list.len() {
        let mut work = 1000;
        at = store.remove_sorted(TreeId::Key, &list, &mut remove_all, at..list.len(), &mut work).unwrap();
        store.publish();
        steps += 1;
    }
    assert!(steps > 10, "{steps}");
    store.check().unwrap();
    // 2500 entries are left: 15 in each of 170 leaves that can hold 59. Two such leaves are merged into one, which
    // then has room for the next insert. So the pages are half full on average.
    let pages = store.dirty_bytes() / 4096;
    assert!(pages < 2500 / 59 * 9 / 4, "{pages} pages");
}
