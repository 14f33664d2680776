//! Ranges among many deleted keys: compared with a model, and read from few pages.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use trilith_disk::sim::SimDisk;
use trilith_disk::slice;
use trilith_testkit::{Rng, TempDir};

use super::durable::{checkpoint, real_options};
use super::model::{seed, sim_options};
use crate::{KeyRange, Keys, Store, StoreError, View};

const ALL: KeyRange<'static> = KeyRange { start: b"", end: Some(b"") };

/// A long common prefix makes the tree high.
fn key(n: usize, len: usize) -> Vec<u8> {
    format!("{n:0len$}").into_bytes()
}

fn keys<'a>(view: View<'a>, range: KeyRange<'_>, revision: i64, descending: bool) -> Keys<'a> {
    if descending { view.keys_descending(range, revision) } else { view.keys(range, revision) }.unwrap()
}

/// Checks a random range against the live keys of a revision and their mod revisions.
fn check(rng: &mut Rng, view: View<'_>, revision: i64, live: &BTreeMap<usize, i64>, len: usize) {
    let (start, end, descending) = (rng.below(400), 300 + rng.below(1200), rng.one_in(2));
    let bounds = (key(start, len), if end > 1300 { Vec::new() } else { key(end, len) });
    let within = live.iter().filter(|(n, _)| (start..end).contains(n));
    let mut expected: Vec<_> = within.map(|(n, modified)| (key(*n, len), *modified)).collect();
    if descending {
        expected.reverse();
    }

    let mut found = keys(view, KeyRange { start: &bounds.0, end: Some(&bounds.1) }, revision, descending);
    let taken = rng.below(2 * expected.len() + 2);
    for i in 0..taken.min(expected.len() + 1) {
        // A walk goes on where its steps ran out.
        let next = loop {
            let mut steps = 1 + rng.below(300);
            match found.next_within(&mut steps).unwrap() {
                None if steps == 0 => {}
                next => break next.map(|meta| (meta.key.to_vec(), meta.modified.main)),
            }
        };
        assert_eq!(next.as_ref(), expected.get(i), "{start}..{end} at {revision}, descending: {descending}");
    }
    assert_eq!(found.remaining().unwrap(), expected.len().saturating_sub(taken) as u64);
}

#[test]
fn ranges_among_deleted_keys_equal_a_model() {
    let mut rng = Rng::new(seed(45));
    for len in [8, 300, 1000] {
        let mut store = Store::open(sim_options(&SimDisk::new())).unwrap();
        let (mut live, mut history) = (BTreeMap::new(), BTreeMap::new());
        for round in 0..200 {
            let (first, main) = (rng.below(1000), store.view().revision() + 1);
            let victim = live.range(first..).next().map_or(first, |(n, _)| *n);
            let (puts, deletes) = match rng.below(12) {
                0 => (Vec::from_iter(first..first + 300), first + rng.below(2)..first + 300),
                1 => (vec![first; rng.below(150)], 0..0),
                2..4 => (Vec::from_iter((0..rng.below(60)).map(|i| 500 + i % 4)), 500 + rng.below(9)..504),
                4..8 => (vec![first], 0..0),
                _ => (vec![], victim..victim + 1),
            };
            let mut txn = store.txn();
            puts.iter().for_each(|n| txn.put(&key(*n, len), b"", 0).unwrap());
            let (start, end) = (key(deletes.start, len), key(deletes.end, len));
            txn.delete_range(KeyRange { start: &start, end: Some(&end) }).unwrap();
            live.extend(puts.iter().map(|n| (*n, main)));
            live.retain(|n, _| !deletes.contains(n));
            history.insert(store.view().revision(), live.clone());

            if round == 150 {
                store.compact(main / 2).unwrap();
            }
            store.compact_step(30).unwrap();
            match rng.below(30) {
                0 => _ = checkpoint(&mut store),
                _ => store.publish(),
            }
            for age in [0, 0, 1, rng.below(5), rng.below(40)] {
                if let Some((revision, live)) = history.iter().nth_back(age) {
                    check(&mut rng, store.view(), *revision, live, len);
                }
            }
        }
    }
}

/// A store whose only live key lies in the middle of deleted ones.
fn queue(deleted: usize) -> Store {
    let mut store = Store::open(sim_options(&SimDisk::new())).unwrap();
    for n in 0..deleted {
        store.txn().put(&key(n, 9), b"", 0).unwrap();
        if n != deleted / 2 {
            store.txn().delete_range(KeyRange { start: &key(n, 9), end: None }).unwrap();
        }
    }
    store
}

#[test]
fn the_head_of_a_queue_costs_a_few_pages_however_many_keys_are_deleted() {
    let mut store = queue(30_000);
    // The first count sums the dirty nodes.
    assert_eq!(store.view().keys(ALL, 0).unwrap().remaining().unwrap(), 1);

    for _dirty_then_clean in 0..2 {
        let (view, pages) = (store.view(), &store.state.source.pages_read);
        for (age, descending) in [(0, false), (0, true), (2, false), (2, true)] {
            pages.store(0, Ordering::Relaxed);
            let open = || keys(view, ALL, view.revision() - age, descending);
            let (mut found, mut steps) = (open(), 1000);
            assert_eq!(*found.next_within(&mut steps).unwrap().unwrap().key, key(15_000, 9));
            assert!(found.next_within(&mut steps).unwrap().is_none());
            assert_eq!(open().remaining_within(&mut steps).unwrap(), Some(1));

            // The index has over 500 leaves.
            let pages = pages.load(Ordering::Relaxed);
            assert!(steps > 0 && pages < 150, "{pages} pages at age {age}, descending: {descending}");
        }
        checkpoint(&mut store);
    }
}

#[test]
fn a_key_costs_a_few_steps_and_pages_however_many_versions_it_has() {
    const KEYS: usize = 50;
    /// An old key may need one search.
    const OLD_STEPS_MAX: usize = (3 + 8) * KEYS;
    for versions in [30, 400] {
        let mut store = Store::open(sim_options(&SimDisk::new())).unwrap();
        for _ in 0..versions {
            let mut txn = store.txn();
            (0..KEYS).for_each(|n| txn.put(&key(n, 9), b"", 0).unwrap());
        }
        checkpoint(&mut store);

        let (view, pages) = (store.view(), &store.state.source.pages_read);
        for (age, descending) in [(0, false), (0, true), (versions / 2, false), (versions / 2, true)] {
            let revision = view.revision() - age;
            pages.store(0, Ordering::Relaxed);
            let allowed = if age == 0 { 3 * KEYS } else { OLD_STEPS_MAX };
            let mut steps = allowed;
            let mut found = keys(view, ALL, revision, descending);
            let found = std::iter::from_fn(|| found.next_within(&mut steps).unwrap());
            assert_eq!(Vec::from_iter(found.map(|meta| meta.modified.main)), [revision; KEYS]);
            assert!(age < 200 || allowed - steps > 8 * KEYS, "each search for a closed list is paid for");
            assert!(pages.load(Ordering::Relaxed) < 4 * KEYS as u64, "{pages:?} at age {age}");
        }

        pages.store(0, Ordering::Relaxed);
        let count = keys(view, ALL, versions / 2, false).remaining_within(&mut (3 * KEYS));
        assert_eq!(count.unwrap(), Some(KEYS as u64));
        assert!(pages.load(Ordering::Relaxed) < 3 * KEYS as u64, "{pages:?}");
    }
}

#[test]
fn a_scan_caches_the_large_keys_that_it_passes() {
    let dir = TempDir::new("large-keys");
    let mut store = Store::open(real_options(&dir, true)).unwrap();
    (0..100).for_each(|n| store.txn().put(&key(n, 2000), b"", 0).unwrap());
    checkpoint(&mut store);
    drop(store);

    let store = Store::open(real_options(&dir, true)).unwrap();
    let scan = || Vec::from_iter(keys(store.view().scanning(), ALL, 0, false).map(|meta| meta.unwrap().key));
    let (first, second) = (scan(), scan());
    assert_eq!(first.iter().zip(&second).filter(|(a, b)| a.as_ptr() == b.as_ptr()).count(), 100);
}

#[test]
fn a_canceled_read_ends_at_its_next_page_and_reports_no_damage() {
    let store = queue(1000);
    let count = || store.view().keys(ALL, 1003)?.remaining();
    let canceled = || {
        assert!(slice::spend(slice::SLICE_BYTES - 1));
        [count().err(), store.view().hash_kv(1003).err()]
    };
    for error in slice::run(|| false, canceled) {
        assert!(matches!(error, Some(StoreError::Io { .. })), "{error:?}");
    }
    assert_eq!(count().unwrap(), 2);
    assert!(store.state.source.damage_log().take().is_empty());
}
