//! Measures the server's memory per idle connection.

use std::path::Path;
use std::time::Duration;

use trilith_benches::target::{Running, Target};
use trilith_system::idle::{Connections, Protocol};
use trilith_system::{Result, host};

/// The time that a server gets to return free memory.
const SETTLE_TIME: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct Args {
    /// Number of connections. Each reads one key.
    #[arg(long, default_value_t = 3500)]
    connections: usize,
}

pub(crate) async fn run(args: &Args, targets: &[Target], dir: &Path) -> Result<()> {
    for protocol in Protocol::ALL {
        for target in targets {
            let running = target.start(dir).await?;
            // The first call initializes state that all connections share.
            let _first = Connections::open(protocol, running.launch.client, 1).await?;
            let before = settled_bytes(&running).await?;
            let _idle = Connections::open(protocol, running.launch.client, args.connections).await?;
            let grown = settled_bytes(&running).await?.saturating_sub(before);
            println!(
                "{}: {protocol:?}: {:.1} KiB of anonymous memory for each of {} idle connections",
                target.name,
                grown as f64 / 1024.0 / args.connections as f64,
                args.connections
            );
            running.member.kill()?;
        }
    }
    Ok(())
}

async fn settled_bytes(running: &Running) -> Result<u64> {
    tokio::time::sleep(SETTLE_TIME).await;
    Ok(host::usage(running.member.pid())?.anonymous_bytes)
}
