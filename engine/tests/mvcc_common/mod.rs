//! Helpers shared by the MVCC tests.
#![allow(dead_code, reason = "each test binary uses a part")]

use std::path::Path;
use std::sync::Arc;

use trilith_disk::RealDisk;
use trilith_engine::{Change, KeyRange, Options, Store, StoreError, View};

pub(crate) fn open(dir: &Path, fits: bool) -> Store {
    let (cache_bytes, os_cache_bytes) = if fits { (1 << 30, u64::MAX) } else { (2 << 20, 0) };
    let path = dir.join("db");
    Store::open(Options {
        path,
        disk: Arc::new(RealDisk),
        cache_bytes,
        os_cache_bytes,
        dirty_bytes_max: 1 << 30,
        compress: true,
    })
    .unwrap()
}

/// Publishes, and writes a checkpoint.
pub(crate) fn checkpoint(store: &mut Store) {
    store.checkpoint().unwrap();
}

pub(crate) fn one(key: &[u8]) -> KeyRange<'_> {
    KeyRange { start: key, end: None }
}

pub(crate) const ALL: KeyRange<'static> = KeyRange { start: b"", end: Some(b"") };

pub(crate) fn put(store: &mut Store, key: &str, value: &str, lease: i64) -> Vec<Change> {
    let mut txn = store.txn();
    txn.put(key.as_bytes(), value.as_bytes(), lease).unwrap();
    txn.end()
}

pub(crate) fn delete(store: &mut Store, range: KeyRange<'_>) -> (i64, Vec<Change>) {
    let mut txn = store.txn();
    let deleted = txn.delete_range(range).unwrap();
    (deleted, txn.end())
}

/// Compacts, and removes all obsolete revisions in small steps.
pub(crate) fn compact(store: &mut Store, revision: i64) {
    store.compact(revision).unwrap();
    while !store.compact_step(3).unwrap() {}
}

/// Describes each live key as `key modified.sub create version lease`.
pub(crate) fn list(view: View<'_>, range: KeyRange<'_>, revision: i64) -> Result<Vec<String>, StoreError> {
    view.keys(range, revision)?
        .map(|key| {
            let key = key?;
            let (name, at) = (key.key.escape_ascii().to_string(), key.modified);
            Ok(format!("{name} {}.{} {} {} {}", at.main, at.sub, key.create_revision, key.version, key.lease))
        })
        .collect()
}
