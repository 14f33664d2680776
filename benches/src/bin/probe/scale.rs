//! Measures how the rate of puts to random keys falls as the number of keys grows.
//!
//! Checkpoints cause much of the cost of a large store. A round that sees too few syncs of the store's file to
//! include one is repeated with twice the time.
//!
//! The sizes take turns, because a machine's speed drifts. A server is suspended between its rounds, so that it cannot
//! finish a checkpoint at the expense of another.

use std::path::Path;
use std::time::Duration;

use rustix::process::Signal;
use trilith_benches::stats::median;
use trilith_benches::target::{MANY_CLIENTS, Running, Target};
use trilith_system::load::{self, Dataset, Measurement, RequestKind};
use trilith_system::{Result, host};

use crate::rounds::{Rounds, describe, medians};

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

/// A server with one of the numbers of keys.
struct Size {
    running: Running,
    data: Dataset,
    round_time: Duration,
    rounds: Vec<Measurement>,
}

pub(crate) async fn run(args: &Args, targets: &[Target], dir: &Path) -> Result<()> {
    for target in targets {
        println!("\n{}:", target.name);
        let mut sizes = Vec::new();
        for (index, &keys) in args.keys.iter().enumerate() {
            let dir = dir.join(format!("size-{index}"));
            sizes.push(Size::load(target.start(&dir).await?, keys, args.rounds.time).await?);
        }
        for number in args.rounds.numbers() {
            println!("  round {number}");
            for size in &mut sizes {
                size.measure(args.quick).await?;
            }
        }
        sizes.iter().try_for_each(|size| size.report(&sizes[0]))?;
        sizes.into_iter().try_for_each(|size| size.running.member.kill())?;
    }
    Ok(())
}

impl Size {
    async fn load(running: Running, keys: u64, round_time: Duration) -> Result<Size> {
        let size = Size { running, data: Dataset::small(keys), round_time, rounds: Vec::new() };
        println!("  loading {keys} keys: {}", describe(&load::fill(size.running.server(), size.data).await?));
        println!("    warm-up: {}", describe(&size.puts().await?));
        size.running.member.signal(Signal::STOP);
        Ok(size)
    }

    /// Has no warm-up of its own, which could hide a checkpoint.
    async fn puts(&self) -> Result<Measurement> {
        let server = self.running.server();
        load::run(server, RequestKind::Put, MANY_CLIENTS, self.data, Duration::ZERO, self.round_time).await
    }

    async fn measure(&mut self, quick: bool) -> Result<()> {
        self.running.member.signal(Signal::CONT);
        loop {
            let before = self.running.metric(SYNCS_METRIC).await? as u64;
            let round = self.puts().await?;
            let syncs = self.running.metric(SYNCS_METRIC).await? as u64 - before;
            let (keys, time) = (self.data.keys, self.round_time);
            println!("    {keys} keys: {}; {syncs} store syncs in {time:?}", describe(&round));
            if syncs >= MIN_SYNCS_PER_ROUND || quick || time >= LONG_ROUND {
                self.rounds.push(round);
                self.running.member.signal(Signal::STOP);
                return Ok(());
            }
            println!("    the round covered no checkpoint; repeating it with twice the time");
            self.round_time *= 2;
        }
    }

    fn report(&self, first: &Size) -> Result<()> {
        let (keys, base) = (self.data.keys, first.data.keys);
        println!("  random puts to {keys} keys: {}", describe(&medians(&self.rounds)));
        let usage = host::usage(self.running.member.pid())?;
        println!(
            "  resident set {} MB, {} MB of it anonymous; peak {} MB",
            usage.rss_bytes / 1_000_000,
            usage.anonymous_bytes / 1_000_000,
            usage.peak_rss_bytes / 1_000_000
        );
        if keys != base {
            let ratios = self.rounds.iter().zip(&first.rounds).map(|(own, first)| own.rate / first.rate);
            println!("  {keys} / {base} keys: rate {:.3}", median(ratios));
        }
        Ok(())
    }
}
