//! Measures how long a cluster of three is unavailable for writes after its leader was killed.
//!
//! The time runs from the kill to the first answer to a put. A client alternately sends it to the two other members.

use std::path::Path;
use std::time::{Duration, Instant};

use tokio::time::{sleep, timeout};
use trilith_benches::target::{Target, start_cluster};
use trilith_proto::etcdserverpb::{PutRequest, PutResponse};
use trilith_system::Result;
use trilith_system::client::{Client, path};
use trilith_system::cluster::Cluster;

/// The timeout of an attempt. A member without a leader answers much later.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(100);
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct Args {
    /// Number of leaders to kill per server.
    #[arg(long, default_value_t = 11)]
    kills: usize,
}

pub(crate) async fn run(args: &Args, targets: &[Target], dir: &Path) -> Result<()> {
    for target in targets {
        let mut cluster = start_cluster(target, dir).await?;
        let mut gaps = Vec::new();
        for _ in 0..args.kills {
            gaps.push(measure_failover(&mut cluster).await?.as_millis());
        }
        gaps.sort_unstable();
        println!(
            "{}: no writes for {} ms (median of {}), {} to {} ms; the election timeout is 1000 ms",
            target.name,
            gaps[gaps.len() / 2],
            gaps.len(),
            gaps[0],
            gaps[gaps.len() - 1]
        );
    }
    Ok(())
}

async fn measure_failover(cluster: &mut Cluster) -> Result<Duration> {
    let leader = cluster.leader().await?;
    put(cluster, leader, FAILOVER_TIMEOUT).await?;
    cluster.kill(leader)?;
    let started = Instant::now();
    let mut index = leader;
    loop {
        index = (index + 1) % cluster.members.len();
        if index == leader {
            continue;
        }
        if put(cluster, index, ATTEMPT_TIMEOUT).await.is_ok() {
            break;
        }
        if started.elapsed() > FAILOVER_TIMEOUT {
            return Err("no member accepts puts after the leader was killed".into());
        }
        sleep(Duration::from_millis(1)).await;
    }
    let gap = started.elapsed();
    cluster.ready().await?;
    Ok(gap)
}

async fn put(cluster: &Cluster, index: usize, limit: Duration) -> Result<()> {
    let address = cluster.launches[index].client;
    let call = async {
        let request = PutRequest { key: "key".into(), value: "value".into(), ..PutRequest::default() };
        Client::connect(address).await?.call::<_, PutResponse>(path::PUT, &request).await
    };
    timeout(limit, call).await.map_err(|_| "the put timed out")??;
    Ok(())
}
