//! The fast paths of a put, each compared with an ordered map: appending, inserting after another entry, searching by
//! key heads, and sharing the bytes of nodes. Counters show that the fast path was taken.

use std::sync::atomic::Ordering::Relaxed;

use trilith_disk::sim::SimDisk;
use trilith_testkit::Rng;

use super::durable::checkpoint;
use super::model::*;
use crate::page::order::Order;
use crate::page::*;
use crate::{Root, Store, StoreError, TreeId};

/// How many entries were appended, and how many updated, by the fast path.
fn fast_counts(store: &Store) -> [u64; 2] {
    [0, 1].map(|path: usize| store.state.source.fast_puts[path].load(Relaxed))
}

/// Sometimes publishes, writes a checkpoint or opens the store again.
fn between(
    rng: &mut Rng,
    disk: &SimDisk,
    store: Store,
    model: &Model,
    old: &mut Vec<(Root, Model)>,
) -> Store {
    let mut store = store;
    if rng.one_in(20) {
        store.publish();
    }
    if rng.one_in(700) {
        store.check().unwrap();
        checkpoint(&mut store);
        old.push((store.reader().root(), model.clone()));
    }
    if rng.one_in(2500) {
        old.drain(..).for_each(|(root, model)| assert_equal(root.view(), &model));
        checkpoint(&mut store);
        drop(store);
        store = Store::open(sim_options(disk)).unwrap();
    }
    store
}

fn ascending(n: u64, rng: &mut Rng) -> Vec<u8> {
    let mut key = n.to_be_bytes().to_vec();
    if rng.one_in(60) {
        key.resize(900 + rng.below(200), b'l');
    }
    key
}

#[test]
fn appended_entries_equal_an_ordered_map() {
    let (mut rng, disk) = (Rng::new(seed(41)), SimDisk::new());
    let mut store = Store::open(sim_options(&disk)).unwrap();
    let (mut model, mut old) = (Model::new(), Vec::new());
    let (mut next, mut count, mut fast) = (0, 0, 0);
    for _ in 0..model_ops(12_000) {
        let is_last = !rng.one_in(12);
        let n = if is_last { next + 1 + rng.next() % 3 } else { rng.next() % (next + 1) };
        let (key, value) = (ascending(n, &mut rng), random_value(&mut rng));
        let before = fast_counts(&store)[0];
        let greatest = model.last_key_value().is_none_or(|(last, _)| *last < model_key(TreeId::Meta, &key));
        store.append(TreeId::Meta, &key, &crate::Value::Page(&value)).unwrap();
        model.insert(model_key(TreeId::Meta, &key), value);
        let appended = fast_counts(&store)[0] - before;
        assert!(appended == 0 || greatest && appended == 1, "only what is greatest is appended");
        (next, count, fast) = (next.max(n), count + u64::from(greatest), fast + appended);
        assert_near(store.view(), &model, TreeId::Meta, &key);
        store = between(&mut rng, &disk, store, &model, &mut old);
    }
    store.check().unwrap();
    assert_equal(store.view(), &model);
    old.into_iter().for_each(|(root, model)| assert_equal(root.view(), &model));
    // The others began a new leaf, or the last leaf was not in memory.
    assert!(fast * 10 > count * 7, "{fast} of {count} were appended");
}

#[test]
fn updated_entries_equal_an_ordered_map() {
    let (mut rng, disk) = (Rng::new(seed(42)), SimDisk::new());
    let mut store = Store::open(sim_options(&disk)).unwrap();
    let (mut model, mut old, mut buffer) = (Model::new(), Vec::new(), Vec::new());
    let (mut fast, mut refused) = (0, 0);
    for op in 0..model_ops(12_000) {
        let key = random_key(&mut rng, TreeId::Index, 4000);
        let at = model_key(TreeId::Index, &key);
        let count = fast_counts(&store)[1];
        let new = (!rng.one_in(30)).then(|| random_value(&mut rng));
        let done = store.update(TreeId::Index, &key, &mut buffer, |old, buffer| {
            assert_eq!(old, model.get(&at).map_or(&[][..], Vec::as_slice), "operation {op}");
            *buffer = new.clone().ok_or(StoreError::Inconsistent("refused".into()))?;
            Ok(op)
        });
        assert_eq!(done.ok(), new.is_some().then_some(op));
        fast += (fast_counts(&store)[1] - count) as usize;
        refused += usize::from(new.is_none());
        model.extend(new.map(|new| (at, new)));
        assert_near(store.view(), &model, TreeId::Index, &key);
        if rng.one_in(4) {
            let key = random_key(&mut rng, TreeId::Index, 4000);
            let was_there = model.remove(&model_key(TreeId::Index, &key)).is_some();
            assert_eq!(store.remove(TreeId::Index, &key).unwrap(), was_there);
        }
        store = between(&mut rng, &disk, store, &model, &mut old);
    }
    store.check().unwrap();
    assert_equal(store.view(), &model);
    old.into_iter().for_each(|(root, model)| assert_equal(root.view(), &model));
    assert!(fast > model_ops(12_000) / 4 && refused > 20, "{fast} took the fast path, {refused} refused");
}

/// The puts of a transaction use both fast paths: they update an entry of the index, and append to the
/// history.
#[test]
fn puts_of_transactions_take_the_fast_paths() {
    let mut rng = Rng::new(seed(43));
    let mut store = Store::open(sim_options(&SimDisk::new())).unwrap();
    let put = |store: &mut Store, n: usize| {
        let mut txn = store.txn();
        txn.put(format!("key/{n:05}").as_bytes(), b"value", 0).unwrap();
        txn.end();
    };
    (0..3000).for_each(|n| put(&mut store, n));
    let before = fast_counts(&store);
    for _ in 0..5000 {
        put(&mut store, rng.below(3000));
        if rng.one_in(50) {
            store.publish();
        }
    }
    let now = fast_counts(&store);
    for path in [0, 1] {
        let fast = now[path] - before[path];
        assert!((4500..=5000).contains(&fast), "fast path {path}: {fast} of 5000");
    }
    store.check().unwrap();
}

/// Searches leaves and branches with every number of cells around the search's stride, and compares the result with
/// that of comparing each key.
#[test]
fn heads_narrow_to_what_comparing_every_key_finds() {
    let mut rng = Rng::new(seed(44));
    let (mut narrowed, mut probes) = (0, 0);
    for count in (1..40).chain([63, 64, 65, 80]) {
        for (level, order) in [(0, Order::Bytes), (0, Order::KeyThenRevision), (1, Order::Bytes)] {
            let mut keys: Vec<Vec<u8>> = Vec::new();
            while keys.len() < count {
                let mut key = b"same"[..rng.below(5)].to_vec();
                key.extend((0..rng.below(6)).map(|_| [0, 7, 255][rng.below(3)]));
                if order == Order::KeyThenRevision {
                    key.extend([rng.below(3) as u8; 12]);
                }
                if let Err(i) = keys.binary_search_by(|known| order.compare(known, &key)) {
                    keys.insert(i, key);
                }
            }
            let mut bytes = [0; PAGE];
            let mut page = PageMut(&mut bytes);
            page.init(0, level, order);
            for (i, key) in keys.iter().enumerate() {
                match level {
                    0 => page.insert_inline(i, key, b""),
                    _ => page.insert_child(
                        i,
                        if i == 0 { b"" } else { key },
                        None,
                        Location::Disk(Link::default()),
                    ),
                }
            }
            page.refresh_heads();
            let (page, first) = (page.view(), usize::from(level > 0));
            for probe in keys.iter().cloned().chain((0..40).map(|_| vec![rng.next() as u8; 14])) {
                let range = page.narrow(&probe);
                assert!(first <= range.start && range.start <= range.end && range.end <= count.max(first));
                assert!(keys[first..range.start].iter().all(|key| order.compare(key, &probe).is_lt()));
                assert!(keys[range.end..].iter().all(|key| order.compare(key, &probe).is_gt()));
                (narrowed, probes) = (narrowed + count - range.len(), probes + count);
            }
        }
    }
    assert!(narrowed * 10 > probes * 8, "heads leave few cells: {narrowed} of {probes} were passed by");
}

/// A branch and its copy share their bytes until one of its cells changes. An older root never sees the change.
#[test]
fn branches_share_their_bytes_until_a_cell_changes() {
    let mut store = Store::open(sim_options(&SimDisk::new())).unwrap();
    let key = |n: u64| n.to_be_bytes();
    for n in 0..2000 {
        store.insert(TreeId::Meta, &key(2 * n), &[7; 60]).unwrap();
    }
    store.publish();
    let top = |root: &Root| {
        let (tree, root) = root.0.tree(TreeId::Meta);
        tree.top(root).unwrap().unwrap().page().0.as_ptr()
    };
    let before = store.reader().root();
    store.insert(TreeId::Meta, &key(100), &[8; 60]).unwrap();
    store.publish();
    let overwritten = store.reader().root();
    assert_eq!(top(&before), top(&overwritten), "no cell of the branch has changed");
    for n in 0..60 {
        store.insert(TreeId::Meta, &[&key(100)[..], &[n]].concat(), &[9; 60]).unwrap();
    }
    store.publish();
    let split = store.reader().root();
    assert_ne!(top(&before), top(&split), "a leaf was split, so the branch has another cell");
    for (root, value, count) in [(&before, 7, 2000), (&overwritten, 8, 2000), (&split, 8, 2060)] {
        let view = root.view();
        assert_eq!(&view.get(TreeId::Meta, &key(100)).unwrap().unwrap()[..], [value; 60]);
        assert_eq!(view.sums(TreeId::Meta, None, None).unwrap().count, count);
    }
    store.check().unwrap();
}
