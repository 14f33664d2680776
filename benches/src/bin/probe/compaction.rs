//! Measures the cost of regular compactions: puts per second with them, compared with those before and after.

use std::path::Path;
use std::time::Duration;

use trilith_benches::compaction::{compact, compact_regularly};
use trilith_benches::target::{MANY_CLIENTS, Running, Target};
use trilith_system::Result;
use trilith_system::load::{self, Dataset, Measurement, RequestKind};

#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct Args {
    /// Number of rounds. Each measures without, with, and again without compactions.
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Seconds per measurement.
    #[arg(long, default_value_t = 20)]
    seconds: u64,
    /// Seconds between compactions.
    #[arg(long, default_value_t = 10)]
    every: u64,
    /// Number of keys.
    #[arg(long, default_value_t = 100_000)]
    keys: u64,
}

pub(crate) async fn run(args: &Args, targets: &[Target], dir: &Path) -> Result<()> {
    for target in targets {
        let running = target.start(dir).await?;
        let data = Dataset::small(args.keys);
        load::fill(running.server(), data).await?;
        let mut ratios = Vec::new();
        for _ in 0..args.rounds {
            // The store gets slower with age. So the baseline is measured both before and after.
            let before = measure(args, &running, data, false).await?;
            let compacting = measure(args, &running, data, true).await?;
            let after = measure(args, &running, data, false).await?;
            let ratio = compacting.rate / ((before.rate + after.rate) / 2.0);
            println!(
                "{}: {}; with a compaction every {} s {}; {}: {ratio:.3}",
                target.name,
                summary(&before),
                args.every,
                summary(&compacting),
                summary(&after)
            );
            ratios.push(ratio);
        }
        ratios.sort_by(f64::total_cmp);
        println!("{}: median of the ratios {:.3}", target.name, ratios[ratios.len() / 2]);
        running.member.kill()?;
    }
    Ok(())
}

/// Formats puts per second, and CPU time and written bytes per put.
fn summary(measured: &Measurement) -> String {
    let (cpu_us, written) = (measured.cpu_per_1000 * 1000.0, measured.written_per_1000 / 1000.0);
    format!("{:.0} puts/s ({cpu_us:.1} us, {written:.0} bytes written)", measured.rate)
}

async fn measure(args: &Args, running: &Running, data: Dataset, compacting: bool) -> Result<Measurement> {
    // Old revisions are removed before the measurement, and the warm-up lasts as long as the interval between
    // compactions. So each measured compaction has the usual amount of work.
    compact(running.launch.client, true).await?;
    let (warm, time) = (Duration::from_secs(args.every), Duration::from_secs(args.seconds));
    let load = load::run(running.server(), RequestKind::Put, MANY_CLIENTS, data, warm, time);
    if !compacting {
        return load.await;
    }
    tokio::select! {
        measured = load => measured,
        error = compact_regularly(running.launch.client, Duration::from_secs(args.every)) => Err(error),
    }
}
