//! Measures how the database file shrinks after most keys were deleted and compacted, without a defragmentation.

use std::path::Path;
use std::time::{Duration, Instant};

use trilith_benches::compaction::compact;
use trilith_benches::target::{ONE_CLIENT, Target, delete};
use trilith_system::Result;
use trilith_system::load::{self, Dataset, RequestKind};

#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct Args {
    /// Number of keys. Nine of ten are deleted.
    #[arg(long, default_value_t = 1_000_000)]
    keys: u64,
    /// Size of each value in bytes.
    #[arg(long, default_value_t = 1024)]
    value_bytes: usize,
    /// Seconds to watch the file.
    #[arg(long, default_value_t = 120)]
    seconds: u64,
    /// Delete runs of nine keys instead of random keys.
    #[arg(long)]
    in_a_row: bool,
}

pub(crate) async fn run(args: &Args, targets: &[Target], dir: &Path) -> Result<()> {
    let data = Dataset::random(args.keys, args.value_bytes);
    for target in targets {
        let running = target.start(dir).await?;
        load::fill(running.server(), data).await?;
        let before = running.status().await?.db_size;
        let chosen: fn(u64) -> bool = match args.in_a_row {
            true => |n| n % 10 != 0,
            // A multiplicative hash distributes the remaining keys evenly.
            false => |n| n.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32 & 0xffff >= 6554,
        };
        let live = (0..data.keys).filter(|n| !chosen(*n)).count() as u64 * (8 + args.value_bytes as u64);
        delete(&running, data, chosen).await?;
        compact(running.launch.client, true).await?;
        println!(
            "\n{}: dbSize {} MB; deleted and compacted, {} MB of keys and values are left",
            target.name,
            before / 1_000_000,
            live / 1_000_000
        );
        let begin = Instant::now();
        while begin.elapsed() < Duration::from_secs(args.seconds) {
            // A light load, since a real server is rarely idle.
            let (warm, time) = (Duration::ZERO, Duration::from_secs(5));
            let trickle =
                load::run(running.server(), RequestKind::Range, ONE_CLIENT, data, warm, time).await?;
            let status = running.status().await?;
            println!(
                "  {:3.0} s: dbSize {:4} MB ({:.2} of the data), in use {:4} MB; read p99 {:.0} us",
                begin.elapsed().as_secs_f64(),
                status.db_size / 1_000_000,
                status.db_size as f64 / live as f64,
                status.db_size_in_use / 1_000_000,
                trickle.p99_us,
            );
        }
        running.member.kill()?;
    }
    Ok(())
}
