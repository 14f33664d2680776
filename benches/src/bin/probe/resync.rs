//! Measures the replacement of a member that has lost its data in a cluster of three: the latency of puts at the
//! leader meanwhile, and the time until the new member has all keys. A control thread writes directly to the same
//! disk. The machine can be idle or busy, and the members can have a CPU quota.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::time::sleep;
use trilith_benches::target::{Target, cluster_server, start_cluster};
use trilith_proto::etcdserverpb::{PutRequest, RangeRequest, RangeResponse};
use trilith_system::Result;
use trilith_system::cgroup::Cgroup;
use trilith_system::client::{Client, path};
use trilith_system::load::{self, Dataset};

use crate::stall;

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
    /// Use values that compress, instead of random bytes.
    #[arg(long)]
    text: bool,
    /// Seconds to measure before the replacement.
    #[arg(long, default_value_t = 10)]
    quiet: u64,
    /// Suspend a follower while the keys are written, instead of replacing it. A new etcd member can add the 7 s
    /// after which it repeats its registration, so this is the stricter comparison.
    #[arg(long)]
    suspend: bool,
    /// Number of busy loops that run while the new member catches up.
    #[arg(long, default_value_t = 0)]
    busy: usize,
    /// Processors that each member may use meanwhile, such as 0.25. Needs a writable cpu cgroup.
    #[arg(long)]
    cpu_quota: Option<f64>,
    /// Send only a trickle of puts meanwhile, and measure no latencies.
    #[arg(long)]
    trickle: bool,
    /// Fail if Trilith takes more than this many times as long as etcd.
    #[arg(long)]
    max_ratio: Option<f64>,
}

pub(crate) async fn run(args: &Args, targets: &[Target], dir: &Path) -> Result<()> {
    let mut times = Vec::new();
    for target in targets {
        times.push(measure(args, target, dir).await?);
    }
    if let [etcd, ours] = times[..] {
        let ratio = ours.div_duration_f64(etcd);
        println!("\nours takes {ratio:.2} times as long as etcd");
        if args.max_ratio.is_some_and(|max| ratio > max) {
            return Err(format!("a factor of {ratio:.2} exceeds --max-ratio").into());
        }
    }
    Ok(())
}

/// Returns the time from the start or resumption of the member until it serves all keys.
async fn measure(args: &Args, target: &Target, dir: &Path) -> Result<Duration> {
    let keys = args.megabytes * 1_000_000 / (8 + args.value_bytes as u64);
    let data = Dataset { is_text: args.text, ..Dataset::random(keys, args.value_bytes) };
    // The cgroups must outlive the members.
    let quotas = (0..3).filter_map(|index| Some(Cgroup::cpu(&format!("m{index}"), args.cpu_quota?)));
    let quotas = quotas.collect::<Result<Vec<_>>>()?;
    let mut cluster = start_cluster(target, dir).await?;
    let leader = cluster.leader().await?;
    let address = cluster.launches[leader].client;
    let behind = (leader + 1) % cluster.members.len();
    if args.suspend {
        cluster.suspend(behind);
    }
    load::fill(cluster_server(&cluster, &[leader]), data).await?;
    println!("\n{}: {} keys on three members", target.name, data.keys);

    // Membership changes are refused until all connections are five seconds old.
    let time = Duration::from_secs(args.quiet.max(6));
    observe(args, "baseline", (address, data), dir, async move {
        sleep(time).await;
        Ok(())
    })
    .await?;
    if !args.suspend {
        cluster.replace(behind, leader).await?;
    }
    for (index, quota) in quotas.iter().enumerate() {
        match &cluster.members[index] {
            Some(member) => quota.add(member.pid())?,
            None => cluster.launches[index].command_prefix = quota.command_prefix(),
        }
    }
    let _busy = start_busy_loops(args.busy);

    let started = Instant::now();
    cluster.resume(behind);
    cluster.start(behind)?;
    let (new_member, mut took) = (cluster.launches[behind].client, Duration::ZERO);
    observe(args, "during", (address, data), dir, async {
        // The member refuses connections until it serves.
        while count(new_member).await.unwrap_or(0) < data.keys as i64 {
            if started.elapsed() > CATCH_UP_TIMEOUT {
                return Err("the new member did not catch up in time".into());
            }
            sleep(POLL_INTERVAL).await;
        }
        took = started.elapsed();
        Ok(())
    })
    .await?;
    println!("  back in sync after {:.2} s", took.as_secs_f64());
    if cluster.leader().await? != leader {
        println!("  the leader changed");
    }
    Ok(took)
}

/// Runs `work`, and prints the latencies of requests and of the disk meanwhile.
async fn observe(
    args: &Args,
    phase: &str,
    (address, data): (SocketAddr, Dataset),
    dir: &Path,
    work: impl Future<Output = Result<()>> + Send,
) -> Result<()> {
    if args.trickle {
        return tokio::select! {
            done = work => done,
            failed = trickle(address) => failed,
        };
    }
    stall::print(phase, stall::measure_during(address, data, dir, work)?);
    Ok(())
}

/// Writes until it fails. In an idle cluster, a new etcd member never gets ready after a snapshot: it counts the
/// snapshot's entries as unapplied until it applies another one, and refuses its own registration meanwhile.
async fn trickle(address: SocketAddr) -> Result<()> {
    let mut client = Client::connect(address).await?;
    let request = PutRequest { key: load::key(0), ..PutRequest::default() };
    loop {
        // A put may time out while the leader is starved.
        client.unary(path::PUT, &request).await?;
        sleep(POLL_INTERVAL).await;
    }
}

/// The loops end when the result is dropped.
fn start_busy_loops(count: usize) -> Arc<()> {
    let running = Arc::new(());
    for _ in 0..count {
        let running = Arc::downgrade(&running);
        std::thread::spawn(move || {
            while running.strong_count() > 0 {
                std::hint::spin_loop();
            }
        });
    }
    running
}

/// The number of keys in a member's local state.
async fn count(address: SocketAddr) -> Result<i64> {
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
