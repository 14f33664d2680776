//! Compares Trilith's engine with LMDB and redb in elapsed time, with criterion: a put, a point read and a scan. For
//! CPU time see `main.rs`.
//!
//! `TMPDIR=/dev/shm cargo bench --manifest-path benches/engine/Cargo.toml --target-dir target`

use std::time::{Duration, Instant};

use criterion::{
    BenchmarkGroup, Criterion, Throughput, criterion_group, criterion_main, measurement::WallTime,
};
use trilith_engine_bench::{BATCH, Engine, Lmdb, Ours, Outcome, Redb, SYNC_EVERY, VALUE_BYTES};
use trilith_testkit::{Rng, TempDir};

/// An unoptimised build runs as a test, which only shows that the benchmarks work.
const KEYS: usize = if cfg!(debug_assertions) { 2_000 } else { 50_000 };
const SCANNED: usize = KEYS / 5;
const VALUE: [u8; VALUE_BYTES] = [b'v'; VALUE_BYTES];

/// A filled store in a temporary directory, which is removed with it.
struct Loaded<E> {
    engine: E,
    /// Declared after the engine, so that it is dropped last.
    _dir: TempDir,
    rng: Rng,
    puts: usize,
}

impl<E: Engine> Loaded<E> {
    /// Creates a store with all keys, and syncs it.
    fn new() -> Outcome<Loaded<E>> {
        let dir = TempDir::new(E::NAME);
        let mut engine = E::create(&dir)?;
        let keys: Vec<[u8; 8]> = (0..KEYS as u64).map(u64::to_be_bytes).collect();
        for batch in keys.chunks(BATCH) {
            engine.put(batch, &VALUE)?;
        }
        engine.sync()?;
        Ok(Loaded { engine, _dir: dir, rng: Rng::new(1), puts: 0 })
    }

    fn keys(&mut self) -> Vec<[u8; 8]> {
        (0..BATCH).map(|_| (self.rng.below(KEYS) as u64).to_be_bytes()).collect()
    }

    /// Times a number of transactions, without the syncs in between.
    fn puts(&mut self, transactions: u64) -> Outcome<Duration> {
        let mut took = Duration::ZERO;
        for _ in 0..transactions {
            let keys = self.keys();
            let start = Instant::now();
            self.engine.put(&keys, &VALUE)?;
            took += start.elapsed();
            self.puts += BATCH;
            if self.puts.is_multiple_of(SYNC_EVERY) {
                self.engine.sync()?;
            }
        }
        Ok(took)
    }
}

type Group<'g> = BenchmarkGroup<'g, WallTime>;

fn each(criterion: &mut Criterion, name: &str, elements: usize, benches: [fn(&mut Group<'_>); 3]) {
    let mut group = criterion.benchmark_group(name);
    group.throughput(Throughput::Elements(elements as u64)).sample_size(20);
    benches.into_iter().for_each(|bench| bench(&mut group));
    group.finish();
}

fn put<E: Engine>(group: &mut Group<'_>) {
    let mut loaded = Loaded::<E>::new().expect("an empty directory");
    group.bench_function(E::NAME, |bencher| {
        bencher.iter_custom(|transactions| loaded.puts(transactions).expect("room for the puts"));
    });
}

fn get<E: Engine>(group: &mut Group<'_>) {
    let mut loaded = Loaded::<E>::new().expect("an empty directory");
    group.bench_function(E::NAME, |bencher| {
        bencher.iter_custom(|rounds| {
            (0..rounds).fold(Duration::ZERO, |took, _| {
                let keys = loaded.keys();
                let start = Instant::now();
                let mut bytes = 0;
                let got =
                    loaded.engine.get(&keys, &mut |pair| bytes += std::hint::black_box(pair.to_vec()).len());
                let took = took + start.elapsed();
                got.expect("a store that was just written");
                assert!(bytes >= BATCH * VALUE_BYTES, "every key is there");
                took
            })
        });
    });
}

fn scan<E: Engine>(group: &mut Group<'_>) {
    let loaded = Loaded::<E>::new().expect("an empty directory");
    group.bench_function(E::NAME, |bencher| {
        bencher.iter(|| {
            let mut bytes = 0;
            let scanned = loaded.engine.scan(SCANNED, &mut |pair| bytes += std::hint::black_box(pair).len());
            scanned.expect("a store that was just written");
            assert!(bytes >= SCANNED * VALUE_BYTES, "every pair is there");
        });
    });
}

fn all(criterion: &mut Criterion) {
    each(criterion, "put, random keys", BATCH, [put::<Ours>, put::<Lmdb>, put::<Redb>]);
    each(criterion, "get, random keys", BATCH, [get::<Ours>, get::<Lmdb>, get::<Redb>]);
    each(criterion, "scan", SCANNED, [scan::<Ours>, scan::<Lmdb>, scan::<Redb>]);
}

criterion_group!(benches, all);
criterion_main!(benches);
