//! Measures one client's puts to a cluster of three while the member that it talks to has a slow disk.
//!
//! A failpoint delays each sync of that member's log. The other two members form a majority with good disks.

use std::net::SocketAddr;
use std::path::Path;

use bytes::Bytes;
use http::{Method, Request};
use trilith_benches::target::{ONE_CLIENT, Target, cluster_server, prepare_cluster};
use trilith_system::Result;
use trilith_system::cluster::Cluster;
use trilith_system::http::Http;
use trilith_system::load::{self, Dataset, RequestKind};
use trilith_testkit::free_address;

use crate::rounds::{Rounds, describe, medians};

const FAILPOINT: &str = "/walBeforeSync";
const DATA: Dataset = Dataset::small(100_000);

#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    rounds: Rounds,
    /// Delay of each sync of the slow disk, in milliseconds.
    #[arg(long, default_value_t = 50)]
    sync_ms: u32,
}

pub(crate) async fn run(args: &Args, targets: &[Target], dir: &Path) -> Result<()> {
    for target in targets {
        let ours = target.name == "ours";
        let mut cluster = prepare_cluster(target, dir, 3)?;
        let controls: Vec<_> = cluster.launches.iter().map(|_| free_address()).collect();
        for (launch, control) in cluster.launches.iter_mut().zip(&controls) {
            launch.command_prefix = vec!["env".into(), format!("GOFAIL_HTTP={control}")];
            if ours {
                // With io_uring the failpoint would put the core to sleep, which a slow disk does not.
                launch.flags.insert(0, "--trilith-wal-io=sync".into());
            }
        }
        cluster.ready().await?;
        println!();
        let has_failpoints = send(controls[0], Method::GET, "/", "").await.is_ok();
        if !has_failpoints {
            println!(
                "{}: {} has no failpoints, so only good disks are measured; build it with {}",
                target.name,
                target.binary.display(),
                if ours { "--features failpoints" } else { "gofail enabled" }
            );
        }
        for (role, offset) in [("the leader", 0), ("a follower", 1)] {
            let member = (cluster.leader().await? + offset) % controls.len();
            println!("{}: one client at {role}", target.name);
            measure(args, &cluster, member, has_failpoints.then_some(controls[member])).await?;
        }
    }
    Ok(())
}

/// Alternates between a good and a slow disk at `member`, whose failpoints are set at `control`.
async fn measure(args: &Args, cluster: &Cluster, member: usize, control: Option<SocketAddr>) -> Result<()> {
    let term = cluster.status(member).await?.raft_term;
    let puts = async |number: usize, disk: &str| {
        let (server, rounds) = (cluster_server(cluster, &[member]), args.rounds);
        let round =
            load::run(server, RequestKind::Put, ONE_CLIENT, DATA, rounds.warm_up(), rounds.time).await;
        round.inspect(|round| println!("    round {number}, {disk}: {}", describe(round)))
    };
    let (mut good, mut slow) = (Vec::new(), Vec::new());
    for number in args.rounds.numbers() {
        good.push(puts(number, "good").await?);
        if let Some(control) = control {
            send(control, Method::PUT, FAILPOINT, &format!("sleep(\"{}ms\")", args.sync_ms)).await?;
            slow.push(puts(number, "slow").await?);
            send(control, Method::DELETE, FAILPOINT, "").await?;
        }
    }
    let good = medians(&good);
    println!("  good disks: {}", describe(&good));
    if !slow.is_empty() {
        let slow = medians(&slow);
        println!("  {} ms syncs: {}", args.sync_ms, describe(&slow));
        println!("  slow / good: rate {:.3}, p50 {:.2}", slow.rate / good.rate, slow.p50_us / good.p50_us);
    }
    if cluster.status(member).await?.raft_term != term {
        println!("  warning: there was an election, so the member may have changed its role");
    }
    Ok(())
}

async fn send(control: SocketAddr, method: Method, path: &str, body: &str) -> Result<()> {
    let request = Request::builder().method(method).uri(path).body(Bytes::from(body.to_owned()))?;
    let response = Http::new(control).send(request).await?;
    if !response.status().is_success() {
        let text = String::from_utf8_lossy(response.body());
        return Err(format!("failpoint request {path} failed with {}: {text}", response.status()).into());
    }
    Ok(())
}
