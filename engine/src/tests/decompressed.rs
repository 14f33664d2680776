//! Listed values that the cache keeps decompressed.

use trilith_disk::sim::SimDisk;

use super::durable::checkpoint;
use super::model::sim_options;
use crate::{KeyRange, Options, Store, Value};

const ALL: KeyRange<'_> = KeyRange { start: b"", end: Some(b"") };
const VALUE_BYTES: usize = 8000;
/// Its sixteenth holds 125 values.
const CACHE_BYTES: usize = 16 << 20;

fn options(disk: &SimDisk, cache_bytes: usize) -> Options {
    Options { cache_bytes, ..sim_options(disk) }
}

fn put_all(store: &mut Store, count: u32, fill: u8) {
    for n in 0..count {
        store.txn().put(&n.to_be_bytes(), &[fill; VALUE_BYTES], 0).unwrap();
    }
    checkpoint(store);
}

/// Lists all keys and checks their values. Returns the address of each value that is in the cache.
fn list(store: &Store, fill: u8) -> Vec<Option<*const u8>> {
    let view = store.view().scanning();
    let mut pairs = view.pairs();
    let addresses = view.keys(ALL, 0).unwrap().map(|key| {
        let pair = pairs.get(&key.unwrap()).unwrap();
        assert!(pair.ends_with(&[fill; VALUE_BYTES]));
        matches!(pair, Value::Shared(_)).then(|| pair.as_ptr())
    });
    addresses.collect()
}

#[test]
fn a_long_list_keeps_the_values_that_fit_and_finds_them_again() {
    let mut store = Store::open(options(&SimDisk::new(), CACHE_BYTES)).unwrap();
    put_all(&mut store, 300, 1);
    let first = list(&store, 1);
    assert_eq!(first.iter().position(Option::is_none), Some(125));
    assert_eq!(first.iter().flatten().count(), 125);

    let cached_bytes = store.cached_bytes();
    assert_eq!(list(&store, 1), first);
    assert_eq!(store.cached_bytes(), cached_bytes);
}

#[test]
fn compacted_values_make_room_for_their_successors() {
    let mut store = Store::open(options(&SimDisk::new(), CACHE_BYTES)).unwrap();
    for fill in 0..10 {
        put_all(&mut store, 100, fill);
        store.compact(store.view().revision()).unwrap();
        while !store.compact_step(1000).unwrap() {}
        for _ in 0..3 {
            checkpoint(&mut store);
        }
        assert_eq!(list(&store, fill).iter().flatten().count(), 100, "round {fill}");
    }
}

#[test]
fn decompressed_values_yield_to_a_smaller_budget() {
    let disk = SimDisk::new();
    let mut store = Store::open(options(&disk, CACHE_BYTES)).unwrap();
    put_all(&mut store, 100, 1);
    assert_eq!(list(&store, 1).iter().flatten().count(), 100);

    store.resize(&options(&disk, 256 << 10));
    assert!(store.cached_bytes() <= 256 << 10);
    assert!(list(&store, 1).iter().flatten().count() < (256 << 10) / VALUE_BYTES);
}

#[test]
fn a_single_key_is_not_kept() {
    let mut store = Store::open(options(&SimDisk::new(), CACHE_BYTES)).unwrap();
    put_all(&mut store, 1, 1);
    let view = store.view().scanning();
    let key = view.keys(KeyRange { start: &[0; 4], end: None }, 0).unwrap().next().unwrap().unwrap();
    assert!(matches!(view.pair(&key).unwrap(), Value::Owned(_)));
}
