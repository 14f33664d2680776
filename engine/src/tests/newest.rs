//! The cache of newest revisions: reads return the same with it and without it.

use std::sync::Arc;

use trilith_disk::sim::SimDisk;
use trilith_testkit::Rng;

use super::durable::checkpoint;
use super::model::*;
use crate::root::State;
use crate::{KeyRange, Root, Store};

/// The same root without the cache.
fn by_index(root: &Root) -> Root {
    Root(Arc::new(State { newest: None, ..(*root.0).clone() }))
}

/// Reads a key from a root. Also returns whether the cache was used.
fn read(root: &Root, key: &[u8], revision: i64) -> (String, bool) {
    let view = root.view();
    let found = view.keys(KeyRange { start: key, end: None }, revision).unwrap().next();
    let Some(meta) = found.transpose().unwrap() else { return (String::new(), false) };
    let (pair, key) = (view.pair(&meta).unwrap(), meta.key.escape_ascii());
    assert_eq!(pair[..], view.kv(meta.modified).unwrap()[..]);
    assert_eq!(pair.len(), view.pairs().len_of(&meta).unwrap());
    let numbers = (meta.modified, meta.create_revision, meta.version, meta.lease);
    (format!("{key} {numbers:?} {}", pair.escape_ascii()), meta.pair.is_some())
}

/// A random key out of `keys`.
fn key(rng: &mut Rng, keys: u64) -> Vec<u8> {
    format!("/key/{}", rng.next() % keys).into_bytes()
}

/// Writes a transaction with some changes.
fn change(rng: &mut Rng, store: &mut Store, keys: u64) {
    let mut txn = store.txn();
    for _ in 0..=rng.next() % 3 {
        let key = key(rng, keys);
        if rng.one_in(6) {
            txn.delete_range(KeyRange { start: &key, end: None }).unwrap();
        } else {
            txn.put(&key, &random_value(rng), 0).unwrap();
        }
    }
    txn.end();
}

#[test]
fn reads_agree_with_and_without_the_cache() {
    let (mut rng, disk) = (Rng::new(seed(51)), SimDisk::new());
    let mut store = Store::open(sim_options(&disk)).unwrap();
    let (mut roots, mut hits, mut live): (Vec<Root>, _, _) = (Vec::new(), 0, 0);
    for i in 0..model_ops(20_000) {
        // The number of keys increases, so that the cache grows.
        let keys = 10 + i as u64 / 4;
        change(&mut rng, &mut store, keys);
        // The writer's own view does not use the cache, which is older.
        let own = Root(Arc::new(store.state.clone()));
        assert!(!read(&own, &key(&mut rng, keys), 0).1);
        if rng.one_in(8) {
            store.publish();
        }
        if rng.one_in(1000) {
            checkpoint(&mut store);
        }
        if rng.one_in(300) {
            roots.push(store.reader().root());
        }
        let root = store.reader().root();
        for root in [Some(&root), roots.last(), roots.first()].into_iter().flatten() {
            let key = key(&mut rng, keys);
            let revision =
                if rng.one_in(4) { 1 + (rng.next() % root.view().revision() as u64) as i64 } else { 0 };
            let (found, by_cache) = read(root, &key, revision);
            assert_eq!(
                found,
                read(&by_index(root), &key, revision).0,
                "{} at {revision}",
                key.escape_ascii()
            );
            // Counted only for the newest root: many keys of an old one have changed since.
            if revision == 0 && root.view().revision() == store.reader().root().view().revision() {
                (hits, live) = (hits + usize::from(by_cache), live + usize::from(!found.is_empty()));
            }
        }
    }
    assert!(hits * 10 > live * 6, "the cache had {hits} of {live}");
}

#[test]
fn concurrent_readers_see_their_own_roots() {
    let (mut rng, disk) = (Rng::new(seed(52)), SimDisk::new());
    let mut store = Store::open(sim_options(&disk)).unwrap();
    let (reader, keys) = (store.reader(), 300);
    let done = std::sync::atomic::AtomicBool::new(false);
    std::thread::scope(|scope| {
        for n in 0..2 {
            let (reader, done) = (reader.clone(), &done);
            scope.spawn(move || {
                let (mut rng, mut hits) = (Rng::new(n), 0);
                while !done.load(std::sync::atomic::Ordering::Relaxed) || hits == 0 {
                    let root = reader.root();
                    let plain = by_index(&root);
                    for _ in 0..20 {
                        let key = key(&mut rng, keys);
                        let (found, by_cache) = read(&root, &key, 0);
                        assert_eq!(found, read(&plain, &key, 0).0);
                        hits += usize::from(by_cache);
                    }
                }
            });
        }
        for _ in 0..model_ops(20_000) {
            change(&mut rng, &mut store, keys);
            if rng.one_in(3) {
                store.publish();
            }
        }
        store.publish();
        done.store(true, std::sync::atomic::Ordering::Relaxed);
    });
}
