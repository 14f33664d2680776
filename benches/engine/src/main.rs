//! Compares Trilith's engine with LMDB and redb in CPU time, on the same entries in the same run.
//!
//! CPU time, unlike elapsed time, means something on a busy machine. It includes the time that the kernel spends for
//! this thread (Linux only). For elapsed time see `benches/engine.rs`. After a fixed number of puts, everything is
//! synced: by a checkpoint here, by a synced transaction in redb, and by a sync of the file in LMDB. The engines take
//! turns in each round, and the figures are medians.
//!
//! ```text
//! TMPDIR=/dev/shm cargo run --release --manifest-path benches/engine/Cargo.toml --target-dir target \
//!     -- [KEYS] [ROUNDS] [ENGINE]
//! ```
//!
//! `/dev/shm` is in memory, so that waiting for a disk is not measured.

use std::collections::BTreeMap;
use std::time::Duration;

use trilith_engine_bench::{BATCH, Engine, Lmdb, Ours, Outcome, Redb, SCANNED, SYNC_EVERY, VALUE_BYTES};
use trilith_testkit::{Rng, TempDir};

/// Measured nanoseconds per operation, by order in the report, operation and engine; one figure per round.
type Figures = BTreeMap<(usize, &'static str, &'static str), Vec<f64>>;

fn main() -> Outcome<()> {
    let mut words = std::env::args().skip(1);
    let keys = words.next().map_or(Ok(50_000), |word| word.parse())?;
    let rounds = words.next().map_or(Ok(3), |word| word.parse())?;
    let only = words.next();
    let mut figures = Figures::new();
    let done = all(keys, rounds, only.as_deref(), &mut figures);
    report(&figures);
    done?;
    Ok(())
}

fn all(keys: usize, rounds: usize, only: Option<&str>, figures: &mut Figures) -> Outcome<()> {
    for _ in 0..rounds {
        round::<Ours>(keys, only, figures)?;
        round::<Lmdb>(keys, only, figures)?;
        round::<Redb>(keys, only, figures)?;
    }
    Ok(())
}

fn round<E: Engine>(keys: usize, only: Option<&str>, figures: &mut Figures) -> Outcome<()> {
    if only.is_some_and(|name| name != E::NAME) {
        return Ok(());
    }
    let dir = TempDir::new(E::NAME);
    let mut work = Work { engine: E::create(&dir)?, keys, rng: Rng::new(1), figures };
    work.puts(["put, ascending keys", "sync after them, per put"], |i, _| (i as u64).to_be_bytes())?;
    work.puts(["put, random keys", "sync after them, per put "], |_, random| (random as u64).to_be_bytes())?;
    work.gets()?;
    work.scan()?;
    Ok(())
}

struct Work<'f, E> {
    engine: E,
    keys: usize,
    rng: Rng,
    figures: &'f mut Figures,
}

impl<E: Engine> Work<'_, E> {
    fn random(&mut self) -> usize {
        self.rng.below(self.keys)
    }

    fn record(&mut self, order: usize, what: &'static str, figure: f64) {
        self.figures.entry((order, what, E::NAME)).or_default().push(figure);
    }

    fn puts(
        &mut self,
        [put, sync]: [&'static str; 2],
        choose: impl Fn(usize, usize) -> [u8; 8],
    ) -> Outcome<()> {
        let value = [b'v'; VALUE_BYTES];
        let (mut putting, mut syncing) = (Duration::ZERO, Duration::ZERO);
        let mut at = 0;
        while at < self.keys {
            let end = self.keys.min(at + SYNC_EVERY);
            let chosen: Vec<[u8; 8]> = (at..end).map(|i| choose(i, self.random())).collect();
            let start = cpu_time();
            for batch in chosen.chunks(BATCH) {
                self.engine.put(batch, &value)?;
            }
            putting += cpu_time() - start;
            let start = cpu_time();
            self.engine.sync()?;
            syncing += cpu_time() - start;
            at = end;
        }
        let order = if put.contains("ascending") { 0 } else { 2 };
        self.record(order, put, putting.as_nanos() as f64 / self.keys as f64);
        self.record(order + 1, sync, syncing.as_nanos() as f64 / self.keys as f64);
        Ok(())
    }

    /// Copies every pair, as a response would.
    fn gets(&mut self) -> Outcome<()> {
        let chosen: Vec<[u8; 8]> = (0..self.keys).map(|_| (self.random() as u64).to_be_bytes()).collect();
        let (mut copy, mut bytes) = (Vec::new(), 0);
        let mut each = |pair: &[u8]| {
            copy.clear();
            copy.extend_from_slice(pair);
            bytes += std::hint::black_box(&copy).len();
        };
        self.engine.get(&chosen, &mut each)?;
        let start = cpu_time();
        self.engine.get(&chosen, &mut each)?;
        let took = cpu_time() - start;
        assert!(bytes >= 2 * chosen.len() * VALUE_BYTES, "every key is there");
        self.record(4, "get, random keys", took.as_nanos() as f64 / self.keys as f64);
        Ok(())
    }

    /// Reads every byte of every value, eight at a time.
    fn scan(&mut self) -> Outcome<()> {
        let mut best = f64::MAX;
        for _ in 0..5 {
            let (mut bytes, mut sum) = (0, 0u64);
            let start = cpu_time();
            self.engine.scan(SCANNED, &mut |pair| {
                bytes += pair.len();
                let (words, rest) = pair.as_chunks::<8>();
                sum = words.iter().fold(sum, |sum, word| sum.wrapping_add(u64::from_le_bytes(*word)));
                sum = sum.wrapping_add(rest.len() as u64);
            })?;
            let took = cpu_time() - start;
            std::hint::black_box(sum);
            assert!(bytes >= self.keys.min(SCANNED) * VALUE_BYTES, "every pair is there");
            best = best.min(took.as_nanos() as f64 / bytes as f64);
        }
        self.record(5, "scan, GB/s of pairs", 1.0 / best);
        Ok(())
    }
}

/// CPU time used by this thread.
fn cpu_time() -> Duration {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    Duration::from_nanos(text.split(' ').next().and_then(|word| word.parse().ok()).unwrap_or_default())
}

fn report(figures: &Figures) {
    println!("nanoseconds of CPU time per operation unless stated otherwise; median (minimum to maximum)");
    for ((_, what, name), found) in figures {
        let mut sorted = found.clone();
        sorted.sort_by(f64::total_cmp);
        let (first, middle, last) = (sorted[0], sorted[sorted.len() / 2], sorted[sorted.len() - 1]);
        let digits = if what.starts_with("scan") { 2 } else { 0 };
        println!("{what:<28} {name:<8} {middle:>8.digits$} ({first:.digits$} to {last:.digits$})");
    }
}
