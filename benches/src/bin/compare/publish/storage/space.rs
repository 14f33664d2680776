//! The file's size after a defragmentation and under steady updates, and the cost of the defragmentation.

use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};
use trilith_benches::compaction::compact;
use trilith_benches::target::Target;
use trilith_system::Result;
use trilith_testkit::{Rng, TempDir};

use super::shapes::Shape;
use super::store::Store;
use crate::args::Args;
use crate::measure::MILLISECONDS_PER_SECOND;
use crate::table::{Figure, Round};

/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;
/// The registry has this many times `--keys`, and the shape with large values this many times fewer.
const KEYS_FACTOR: u64 = 10;
const SMALL_RANDOM: Shape = Shape::Random { key_bytes: 50, value_bytes: 256 };
const LARGE_RANDOM: Shape = Shape::Random { key_bytes: 50, value_bytes: 4096 };
/// Before a defragmentation, one of this many keys is updated.
const UPDATE_STRIDE: usize = 5;
/// Trilith adjusts its reserve at least every 5 s.
const RESERVE_DELAY: Duration = Duration::from_secs(6);

const UPDATES_PER_KEY: u64 = 2;
/// The updates take longer than `--seconds` rather than exceed this rate.
const UPDATES_PER_SECOND_MAX: f64 = 10_000.0;
const COMPACTIONS: u32 = 8;
const BATCHES_PER_COMPACTION: u32 = 10;
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A shape with its size.
struct Case {
    name: String,
    shape: Shape,
    keys: u64,
}

/// The cases that `--only` selects.
fn cases(args: &Args, registry_keys: u64) -> impl Iterator<Item = Case> {
    let all = [
        (Shape::Registry, registry_keys),
        (Shape::ServiceDiscovery, args.keys),
        (Shape::Patroni, args.keys),
        (Shape::KubernetesLeases, args.keys),
        (SMALL_RANDOM, args.keys),
        (LARGE_RANDOM, args.keys.div_ceil(KEYS_FACTOR)),
    ];
    let all = all.map(|(shape, keys)| Case { name: format!("{}, {keys} keys", shape.name()), shape, keys });
    all.into_iter().filter(|case| args.selects(&case.name))
}

fn defragmentation_cases(args: &Args) -> impl Iterator<Item = Case> {
    cases(args, args.registry_keys.unwrap_or(KEYS_FACTOR * args.keys))
}

impl Case {
    async fn filled(&self, target: &Target, dir: &Path) -> Result<Store> {
        let mut store = Store::start(target, dir, self.shape, self.keys).await?;
        store.write(0..self.keys).await?;
        Ok(store)
    }

    async fn fragmented(&self, target: &Target, dir: &Path) -> Result<Store> {
        let mut store = self.filled(target, dir).await?;
        store.write((0..self.keys).step_by(UPDATE_STRIDE)).await?;
        compact(store.running.launch.client, true).await?;
        Ok(store)
    }
}

fn allocated_bytes(file: &Metadata) -> u64 {
    file.blocks() * BLOCK_BYTES
}

pub(super) async fn after_defragmentation(
    args: &Args,
    target: &Target,
    dir: &Path,
    round: &mut Round,
) -> Result<()> {
    // The servers stay up, so that they share one wait for the reserve.
    let mut stores = Vec::new();
    for case in defragmentation_cases(args).filter(|case| !matches!(case.shape, Shape::Random { .. })) {
        let dir = TempDir::try_below(dir, "space")?;
        let mut store = case.fragmented(target, &dir).await?;
        store.running.defragment().await?;
        // Space that a server allocates only for its next write counts too.
        store.write(0..1).await?;
        stores.push((case, store, dir));
    }
    sleep(RESERVE_DELAY).await;

    for (case, store, _dir) in stores {
        let bytes = allocated_bytes(&fs::metadata(store.running.store_file())?);
        let db_size = store.running.status().await?.db_size as u64;
        println!("  {}: {} bytes a key; in dbSize, {}", case.name, bytes / case.keys, db_size / case.keys);
        round.figures.push(Figure::megabytes(&format!("disk space: {}", case.name), bytes));
        store.running.member.kill()?;
    }
    Ok(())
}

pub(super) async fn defragmentation_cost(
    args: &Args,
    target: &Target,
    dir: &Path,
    round: &mut Round,
) -> Result<()> {
    for case in defragmentation_cases(args) {
        let store = case.fragmented(target, dir).await?;
        store.wait_until_idle().await?;

        let cpu_before = store.cpu_seconds()?;
        let started = Instant::now();
        store.running.defragment().await?;
        let seconds = started.elapsed().as_secs_f64();
        let cpu_seconds = store.cpu_seconds()? - cpu_before;

        for (quantity, seconds) in [("time", seconds), ("CPU", cpu_seconds)] {
            let name = format!("Defragment's {quantity}: {}", case.name);
            round.figures.push(Figure::new(&name, "ms", seconds * MILLISECONDS_PER_SECOND));
        }
        store.running.member.kill()?;
    }
    Ok(())
}

pub(super) async fn peak(args: &Args, target: &Target, dir: &Path, round: &mut Round) -> Result<()> {
    for case in cases(args, args.keys) {
        let mut store = case.filled(target, dir).await?;
        let file = store.running.store_file();
        let mut length = 0;
        let mut allocated = 0;

        let mut poll = async || -> Result<()> {
            loop {
                let metadata = fs::metadata(&file)?;
                length = metadata.len().max(length);
                allocated = allocated_bytes(&metadata).max(allocated);
                sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            result = poll() => result?,
            result = update_steadily(args, &case, &mut store) => result?,
        }

        round.figures.push(Figure::megabytes(&format!("peak length: {}", case.name), length));
        round.figures.push(Figure::megabytes(&format!("peak disk space: {}", case.name), allocated));
        store.running.member.kill()?;
    }
    Ok(())
}

/// Updates random keys on a fixed schedule. Compactions follow the count of updates and not the clock, so a server
/// that lags still holds the same history.
async fn update_steadily(args: &Args, case: &Case, store: &mut Store) -> Result<()> {
    let updates = UPDATES_PER_KEY * case.keys;
    let time = Duration::from_secs_f64(args.seconds.max(updates as f64 / UPDATES_PER_SECOND_MAX));
    let batches = COMPACTIONS * BATCHES_PER_COMPACTION;
    let batch_puts = updates.div_ceil(batches.into());
    let mut rng = Rng::new(case.keys);

    let started = Instant::now();
    for batch in 1..=batches {
        store.write((0..batch_puts).map(|_| rng.below_u64(case.keys))).await?;
        if batch.is_multiple_of(BATCHES_PER_COMPACTION) {
            compact(store.running.launch.client, false).await?;
        }
        sleep_until(started + time * batch / batches).await;
    }

    let elapsed = started.elapsed();
    if elapsed > time + time / COMPACTIONS {
        let problem =
            format!("{}: the updates took {elapsed:.1?}, so the rates differ; raise --seconds", case.name);
        if args.publish.is_some() {
            return Err(problem.into());
        }
        eprintln!("  warning: {problem}");
    }

    // Deferred writes can still grow the file.
    store.wait_until_idle().await
}
