//! Benchmarks counts and hashes against scans that compute the same. It prints the CPU time of the first call and of
//! each later one (Linux only).
//!
//! `cargo run --release -p trilith-engine --example sums_bench -- [KEYS] [VALUE_BYTES]`

mod common;

use std::time::Duration;

use trilith_engine::{KeyRange, Maintenance, Root, Store, StoreError, TreeId};

use common::{BATCH, key, prepare};

const ALL: KeyRange<'static> = KeyRange { start: b"", end: Some(b"") };

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let (_dir, store, keys, value) = prepare("sums-bench", 1_000_000)?;
    Ok(run(store, keys, &value)?)
}

fn run(mut store: Store, keys: usize, value: &[u8]) -> Result<(), StoreError> {
    puts(&mut store, 0..keys, value)?;
    let root = store.reader().root();
    println!("{keys} keys, nothing on disk yet");
    measure(&root, true)?;
    println!("after {BATCH} more puts");
    puts(&mut store, 0..BATCH, value)?;
    measure(&store.reader().root(), false)?;
    println!("after a checkpoint");
    store.checkpoint()?;
    measure(&store.reader().root(), false)?;
    println!("once a compaction has settled");
    store.compact(store.view().revision())?;
    store.maintain(Maintenance::Minimal)?;
    store.checkpoint()?;
    measure(&store.reader().root(), false)?;
    for changes in [1000, 10_000, 100_000] {
        println!("after {changes} more puts");
        puts(&mut store, 0..changes.min(keys), value)?;
        measure(&store.reader().root(), false)?;
    }
    Ok(())
}

fn puts(store: &mut Store, numbers: std::ops::Range<usize>, value: &[u8]) -> Result<(), StoreError> {
    for number in numbers {
        let mut txn = store.txn();
        txn.put(&key(number), value, 0)?;
        txn.end();
        if number % BATCH == BATCH - 1 {
            store.publish();
        }
    }
    Ok(())
}

fn measure(root: &Root, scans: bool) -> Result<(), StoreError> {
    let view = root.view();
    timed("count", || view.keys(ALL, 0)?.remaining())?;
    timed("count of the upper half", || {
        view.keys(KeyRange { start: b"\x80", end: Some(b"") }, 0)?.remaining()
    })?;
    timed("hash_kv", || view.hash_kv(0))?;
    timed("hash", || view.hash())?;
    if scans {
        timed("count by scanning every key", || Ok(view.keys(ALL, 0)?.count()))?;
        timed("checksum by scanning every entry of the history", || {
            let (mut crc, mut cursor) = (0, view.seek(TreeId::Key, b"")?);
            while let Some(key) = cursor.key() {
                crc = crc32c::crc32c_append(crc, key);
                crc =
                    crc32c::crc32c_append(crc, &cursor.value()?.unwrap_or(trilith_engine::Value::Page(b"")));
                cursor.next()?;
            }
            Ok(crc)
        })?;
    }
    Ok(())
}

/// Times the first call, and the average of some more: the first one may cache sums for the others.
fn timed<R: std::fmt::Debug>(name: &str, work: impl Fn() -> Result<R, StoreError>) -> Result<(), StoreError> {
    let start = cpu_time();
    let result = work()?;
    let first = cpu_time() - start;
    let (start, calls) = (cpu_time(), if first < Duration::from_millis(1) { 1000 } else { 5 });
    for _ in 0..calls {
        work()?;
    }
    let again = (cpu_time() - start) / calls;
    println!("  {name:<50} {first:>12.1?} {again:>12.1?}  {result:?}");
    Ok(())
}

/// CPU time used by this thread.
fn cpu_time() -> Duration {
    // The kernel updates the counter when the thread yields.
    std::thread::yield_now();
    common::cpu_time()
}
