//! Measures the bytes written to the disk per byte of data under full load, and the time to start after a kill. One is
//! a trade-off against the other: a server that writes less must replay more.

use std::path::Path;
use std::time::Duration;

use trilith_benches::target::{MANY_CLIENTS, Target};
use trilith_system::Result;
use trilith_system::load::{self, Dataset, RequestKind};

#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct Args {
    /// Number of rounds. Each measures every server once.
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Measured seconds per round.
    #[arg(long, default_value_t = 20)]
    seconds: u64,
    /// Number of keys.
    #[arg(long, default_value_t = 100_000)]
    keys: u64,
    /// Size of each value in bytes.
    #[arg(long, default_value_t = 1024)]
    value_bytes: usize,
}

pub(crate) async fn run(args: &Args, targets: &[Target], dir: &Path) -> Result<()> {
    let data = Dataset::random(args.keys, args.value_bytes);
    for round in 0..args.rounds {
        for turn in 0..targets.len() {
            let target = &targets[(turn + round) % targets.len()];
            let running = target.start(dir).await?;
            let (warm, time) = (Duration::from_secs(5), Duration::from_secs(args.seconds));
            let measured =
                load::run(running.server(), RequestKind::Put, MANY_CLIENTS, data, warm, time).await?;
            let bytes_per_put = measured.written_per_1000 / 1000.0;
            println!(
                "{}: {:.0} puts/s, p99 {:.1} ms, {:.2} bytes written per byte",
                target.name,
                measured.rate,
                measured.p99_us / 1000.0,
                bytes_per_put / (8 + args.value_bytes) as f64
            );
            running.member.kill()?;
            let mut restarted = running.launch.spawn()?;
            println!(
                "{}: killed; first linearizable read after {:.0?}",
                target.name,
                restarted.ready().await?
            );
            restarted.kill()?;
        }
    }
    Ok(())
}
