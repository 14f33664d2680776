//! Measures the replacement of a member that has lost its data in a cluster of three: the latency of puts at the
//! leader meanwhile, and the time until the new member has all keys. A control thread writes directly to the same
//! disk.

use std::path::Path;
use std::time::{Duration, Instant};

use tokio::time::sleep;
use trilith_benches::Result;
use trilith_benches::client::{Client, path};
use trilith_benches::load::{self, Dataset, Server};
use trilith_benches::member::Member;
use trilith_proto::etcdserverpb::{RangeRequest, RangeResponse};

use crate::disk::Writer;
use crate::stall;
use crate::target::{Target, start_cluster};

const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(300);
/// How often the new member is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct Args {
    /// Amount of keys and values, in megabytes.
    #[arg(long, default_value_t = 1000)]
    megabytes: u64,
    /// Size of each value in bytes.
    #[arg(long, default_value_t = 1024)]
    value_bytes: usize,
    /// Seconds to measure before the replacement.
    #[arg(long, default_value_t = 10)]
    quiet: u64,
}

pub(crate) async fn run(args: &Args, targets: &[Target], dir: &Path) -> Result<()> {
    let data = Dataset::random(args.megabytes * 1_000_000 / (8 + args.value_bytes as u64), args.value_bytes);
    for target in targets {
        let mut cluster = start_cluster(target, dir).await?;
        let leader = cluster.leader().await?;
        let address = cluster.launches[leader].client;
        let pids = cluster.members.iter().flatten().map(Member::pid).collect();
        load::fill(Server { addresses: vec![address], pids, dir }, data).await?;
        println!("\n{}: {} keys on three members", target.name, data.keys);
        // Membership changes are refused until all connections are five seconds old.
        let time = Duration::from_secs(args.quiet.max(6));
        let control = Writer::start(dir)?;
        let quiet = stall::measure_during(address, data, move || async move {
            sleep(time).await;
            Ok(())
        })?;
        stall::print("baseline", quiet);
        stall::print_disk("baseline", control)?;
        let wiped = (leader + 1) % cluster.members.len();
        cluster.replace(wiped, leader).await?;
        let started = Instant::now();
        cluster.start(wiped)?;
        let new_member = cluster.launches[wiped].client;
        let control = Writer::start(dir)?;
        let during = stall::measure_during(address, data, move || async move {
            // The member refuses connections until it serves.
            while count(new_member).await.unwrap_or(0) < data.keys as i64 {
                if started.elapsed() > CATCH_UP_TIMEOUT {
                    return Err("the new member did not catch up in time".into());
                }
                sleep(POLL_INTERVAL).await;
            }
            Ok(())
        })?;
        println!("  back in sync after {:.1} s", started.elapsed().as_secs_f64());
        stall::print("during", during);
        stall::print_disk("during", control)?;
        if cluster.leader().await? != leader {
            println!("  the leader changed");
        }
    }
    Ok(())
}

/// The number of keys in a member's local state.
async fn count(address: std::net::SocketAddr) -> Result<i64> {
    let request = RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        count_only: true,
        serializable: true,
        ..RangeRequest::default()
    };
    let answer: RangeResponse = Client::connect(address).await?.call(path::RANGE, &request).await?;
    Ok(answer.count)
}
