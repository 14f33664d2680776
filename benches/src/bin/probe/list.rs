//! Measures the server's memory while several clients list all keys.

use std::path::Path;
use std::time::{Duration, Instant};

use trilith_benches::target::Target;
use trilith_proto::etcdserverpb::RangeRequest;
use trilith_system::client::path;
use trilith_system::load::{self, Dataset};
use trilith_system::{Result, host};

#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct Args {
    /// Number of keys.
    #[arg(long, default_value_t = 100_000)]
    keys: u64,
    /// Size of each value in bytes.
    #[arg(long, default_value_t = 2000)]
    value_bytes: usize,
    /// Number of concurrent lists.
    #[arg(long, default_value_t = 4)]
    lists: usize,
}

pub(crate) async fn run(args: &Args, targets: &[Target], dir: &Path) -> Result<()> {
    let data = Dataset::random(args.keys, args.value_bytes);
    for target in targets {
        let mut running = target.start(dir).await?;
        load::fill(running.server(), data).await?;
        // A restart frees the memory that loading has used.
        running.member.kill()?;
        running.member = running.launch.start().await?;
        let before = host::usage(running.member.pid())?.anonymous_bytes;
        let begin = Instant::now();
        let mut tasks = Vec::new();
        for _ in 0..args.lists {
            let mut client = running.client().await?;
            let list = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
            tasks.push(tokio::task::spawn_local(async move { client.drain(path::RANGE, &list).await }));
        }
        let mut peak = before;
        let mut bytes = 0;
        for mut task in tasks {
            loop {
                tokio::select! {
                    done = &mut task => {
                        bytes += done??;
                        break;
                    }
                    () = tokio::time::sleep(Duration::from_millis(5)) => {
                        peak = peak.max(host::usage(running.member.pid())?.anonymous_bytes);
                    }
                }
            }
        }
        println!(
            "{}: {} lists of {} MB at once in {:.2} s; anonymous memory {} MB before, {} MB peak: {:.1} MB per list",
            target.name,
            args.lists,
            bytes / args.lists as u64 / 1_000_000,
            begin.elapsed().as_secs_f64(),
            before / 1_000_000,
            peak / 1_000_000,
            peak.saturating_sub(before) as f64 / 1e6 / args.lists as f64
        );
        running.member.kill()?;
    }
    Ok(())
}
