//! Benchmarks the store alone, without log, raft and network. It prints one line per operation, in CPU time of the
//! writer's thread (Linux only), so that other processes matter little.
//!
//! `cargo run --release -p trilith-engine --example mvcc_bench -- [KEYS] [VALUE_BYTES]`

mod common;

use std::time::Duration;

use trilith_engine::{KeyRange, Store, StoreError};
use trilith_testkit::Rng;

use common::{BATCH, cpu_time, key, prepare};

/// The work in one slice of a compaction: what a server settles on with the machine of the published figures.
const SLICE: usize = 4096;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let (_dir, store, keys, value) = prepare("mvcc-bench", 200_000)?;
    Ok(Bench { store, keys, value, rng: Rng::new(1) }.run()?)
}

struct Bench {
    store: Store,
    keys: usize,
    value: Vec<u8>,
    rng: Rng,
}

impl Bench {
    fn run(mut self) -> Result<(), StoreError> {
        let keys = self.keys;
        self.puts("put, new keys", |i, _| i)?;
        self.puts("put, random keys", |_, random| random % keys)?;
        self.puts("put, one key", |_, _| 0)?;
        self.checkpoint()?;
        self.puts("put, random keys, after a checkpoint", |_, random| random % keys)?;
        self.reads("get, random keys")?;
        self.lists(100)?;
        self.compact()?;
        self.puts("put, one key", |_, _| 0)?;
        self.compact()?;
        let start = cpu_time();
        let (hash, ..) = self.store.view().hash_kv(0)?;
        report(&format!("hash_kv {hash:08x}, per key"), keys, cpu_time() - start);
        Ok(())
    }

    fn puts(&mut self, name: &str, choose: impl Fn(usize, usize) -> usize) -> Result<(), StoreError> {
        let start = cpu_time();
        for batch in 0..self.keys / BATCH {
            for i in 0..BATCH {
                let random = self.rng.next() as usize;
                let mut txn = self.store.txn();
                txn.put(&key(choose(batch * BATCH + i, random)), &self.value, 0)?;
                std::hint::black_box(txn.end());
            }
            self.store.publish();
        }
        report(name, self.keys, cpu_time() - start);
        Ok(())
    }

    fn reads(&mut self, name: &str) -> Result<(), StoreError> {
        let root = self.store.reader().root();
        let start = cpu_time();
        let mut bytes = 0;
        for _ in 0..self.keys {
            let key = key(self.rng.below(self.keys));
            let view = root.view();
            for found in view.keys(KeyRange { start: &key, end: None }, 0)? {
                bytes += view.kv(found?.modified)?.len();
            }
        }
        std::hint::black_box(bytes);
        report(name, self.keys, cpu_time() - start);
        Ok(())
    }

    fn lists(&mut self, limit: usize) -> Result<(), StoreError> {
        let root = self.store.reader().root();
        let start = cpu_time();
        let mut count = 0;
        for _ in 0..1000 {
            let start = key(self.rng.below(self.keys));
            for found in root.view().keys(KeyRange { start: &start, end: Some(b"") }, 0)?.take(limit) {
                found?;
                count += 1;
            }
        }
        report("list, per key", count, cpu_time() - start);
        let start = cpu_time();
        let all = root.view().keys(KeyRange { start: b"", end: Some(b"") }, 0)?.remaining()?;
        report("count all, per key", all as usize, cpu_time() - start);
        Ok(())
    }

    fn checkpoint(&mut self) -> Result<(), StoreError> {
        let start = cpu_time();
        self.store.checkpoint()?;
        report("checkpoint, per change", self.keys * 3, cpu_time() - start);
        Ok(())
    }

    /// Times the search for obsolete revisions, which a server runs on another thread, and their removal by the
    /// writer.
    fn compact(&mut self) -> Result<(), StoreError> {
        let revision = self.store.view().revision();
        self.store.compact(revision)?;
        self.store.publish();
        let (mut entries, mut searching, mut removing, mut longest) =
            (0, Duration::ZERO, Duration::ZERO, Duration::ZERO);
        loop {
            let start = cpu_time();
            let Some(job) = self.store.begin_compaction()? else { break };
            let mut obsolete = job.run()?;
            searching += cpu_time() - start;
            entries += obsolete.entries();
            while !obsolete.is_done() {
                let start = cpu_time();
                self.store.remove_obsolete(&mut obsolete, SLICE)?;
                self.store.publish();
                let took = cpu_time() - start;
                removing += took;
                longest = longest.max(took);
            }
        }
        report("compact, search, per removed revision", entries, searching);
        report("compact, writer, per removed revision", entries, removing);
        println!("{:<40} {:>8} us", "compact, longest slice", longest.as_micros());
        Ok(())
    }
}

fn report(name: &str, count: usize, time: Duration) {
    let each = time.as_nanos() as f64 / count.max(1) as f64;
    println!("{name:<40} {each:>8.0} ns each ({count})");
}
