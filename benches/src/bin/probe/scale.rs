//! Measures how the rate of puts to random keys falls as the number of keys grows.
//!
//! Checkpoints cause much of the cost of a large store. A round that sees too few syncs of the store's file to
//! include one is repeated with twice the time.

use std::path::Path;
use std::time::Duration;

use trilith_benches::load::{self, Dataset, Measurement, RequestKind};
use trilith_benches::{Result, host};

use crate::rounds::{Rounds, describe, medians};
use crate::target::{MANY_CLIENTS, Running, Target};

const SYNCS_METRIC: &str = "etcd_disk_backend_commit_duration_seconds_count";
/// A checkpoint syncs its pages and then its meta page.
const MIN_SYNCS_PER_ROUND: u64 = 2;
/// Twice the interval of periodic checkpoints. A round of this length is never repeated.
const LONG_ROUND: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, clap::Args)]
#[command(mut_arg("time", |arg| arg.default_value("15")))]
pub(crate) struct Args {
    #[command(flatten)]
    rounds: Rounds,
    /// Numbers of keys, separated by commas. Each is compared with the first.
    #[arg(long, value_delimiter = ',', default_value = "1000000,10000000")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    keys: Vec<u64>,
    /// Accept rounds without a checkpoint instead of repeating them with more time.
    #[arg(long)]
    quick: bool,
}

pub(crate) async fn run(args: &Args, targets: &[Target], dir: &Path) -> Result<()> {
    for target in targets {
        let mut first = None;
        for &keys in &args.keys {
            println!("\n{}: {keys} keys", target.name);
            let (running, data) = (target.start(dir).await?, Dataset::small(keys));
            println!("  load: {}", describe(&load::fill(running.server(), data).await?));
            let puts = measure(args, &running, data).await?;
            println!("  random puts: {}", describe(&puts));
            let usage = host::usage(running.member.pid())?;
            println!(
                "  resident set {} MB, {} MB of it anonymous; peak {} MB",
                usage.rss_bytes / 1_000_000,
                usage.anonymous_bytes / 1_000_000,
                usage.peak_rss_bytes / 1_000_000
            );
            match first {
                Some((base, rate)) => println!("  {keys} / {base} keys: rate {:.3}", puts.rate / rate),
                None => first = Some((keys, puts.rate)),
            }
            running.member.kill()?;
        }
    }
    Ok(())
}

async fn measure(args: &Args, running: &Running, data: Dataset) -> Result<Measurement> {
    // Rounds follow each other without a warm-up of their own, which could hide a checkpoint.
    let puts = |time| load::run(running.server(), RequestKind::Put, MANY_CLIENTS, data, Duration::ZERO, time);
    let mut time = args.rounds.time;
    println!("    warm-up: {}", describe(&puts(time).await?));
    let mut rounds = Vec::new();
    for number in args.rounds.numbers() {
        loop {
            let before = running.metric(SYNCS_METRIC).await? as u64;
            let round = puts(time).await?;
            let syncs = running.metric(SYNCS_METRIC).await? as u64 - before;
            println!("    round {number}: {}; {syncs} store syncs in {time:?}", describe(&round));
            if syncs >= MIN_SYNCS_PER_ROUND || args.quick || time >= LONG_ROUND {
                rounds.push(round);
                break;
            }
            println!("    round {number} covered no checkpoint; repeating it with twice the time");
            time *= 2;
        }
    }
    Ok(medians(&rounds))
}
