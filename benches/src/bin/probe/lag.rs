//! Measures how far followers lag in a cluster of three under heavy load.
//!
//! A sample is the time from the leader's answer to a put until a follower answers a serializable read with that put
//! or a later one. It includes the latency of that read. Samples start at a fixed rate, so a stall counts in
//! proportion to its length.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use tokio::time::sleep;
use trilith_benches::stats::median;
use trilith_benches::target::{MANY_CLIENTS, Target, cluster_server, start_cluster};
use trilith_load::{Schedule, drive};
use trilith_proto::etcdserverpb::{PutRequest, PutResponse, RangeRequest, RangeResponse};
use trilith_system::client::{Client, path};
use trilith_system::latency::Latencies;
use trilith_system::load::{self, Concurrency, Dataset, RequestKind};
use trilith_system::{Result, on_own_thread};

use crate::rounds::Rounds;

const DATA: Dataset = Dataset::small(100_000);
const MARKER_KEY: &str = "marker";
const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);
const POLL_PAUSE: Duration = Duration::from_millis(1);
const LAG_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    rounds: Rounds,
}

pub(crate) async fn run(args: &Args, targets: &[Target], dir: &Path) -> Result<()> {
    let rounds = args.rounds;
    for target in targets {
        let cluster = start_cluster(target, dir).await?;
        println!("\n{}: {} puts in flight at all members", target.name, MANY_CLIENTS.in_flight);
        let mut results = Vec::new();
        for number in rounds.numbers() {
            let server = cluster_server(&cluster, &[0, 1, 2]);
            let mut followers = server.addresses.clone();
            let leader = followers.remove(cluster.leader().await?);
            let (puts, mut lags) = tokio::try_join!(
                load::run(server, RequestKind::Put, MANY_CLIENTS, DATA, rounds.warm_up(), rounds.time),
                on_own_thread(async move || sample_round(rounds, leader, &followers).await),
            )?;
            let (p50, p99, rate) = (lags.quantile_ms(0.5), lags.quantile_ms(0.99), puts.rate);
            println!("    round {number}: {rate:.0} puts/s; lag of {}", lags.describe());
            results.push([p50, p99, rate]);
        }
        let [p50, p99, rate] = [0, 1, 2].map(|at| median(results.iter().map(|round| round[at])));
        println!("{}: lag p50 {p50:.2} ms, p99 {p99:.2} ms at {rate:.0} puts/s", target.name);
    }
    Ok(())
}

async fn sample_round(rounds: Rounds, leader: SocketAddr, followers: &[SocketAddr]) -> Result<Latencies> {
    let writer = Client::connect(leader).await?;
    let count = rounds.time.div_duration_f64(SAMPLE_INTERVAL).ceil() as usize;
    let mut readers =
        Concurrency { connections: followers.len(), in_flight: count }.connect(followers).await?;
    sleep(rounds.warm_up()).await;

    let lags = RefCell::new(Latencies::default());
    let send = async |reader: &mut Client, _| {
        sample(writer.clone(), reader).await.map(|lag| lags.borrow_mut().add(lag))
    };
    drive(&mut readers, Schedule::Open(SAMPLE_INTERVAL), |_, number| number < count as u64, send).await?;
    Ok(lags.take())
}

async fn sample(mut leader: Client, follower: &mut Client) -> Result<Duration> {
    let put = PutRequest { key: MARKER_KEY.into(), ..Default::default() };
    let answer: PutResponse = leader.call(path::PUT, &put).await?;
    let acknowledged = Instant::now();
    let revision = answer.header.ok_or("the Put response has no header")?.revision;
    let get = RangeRequest { key: MARKER_KEY.into(), serializable: true, ..Default::default() };
    while acknowledged.elapsed() < LAG_TIMEOUT {
        let answer: RangeResponse = follower.call(path::RANGE, &get).await?;
        if answer.kvs.iter().any(|kv| kv.mod_revision >= revision) {
            return Ok(acknowledged.elapsed());
        }
        sleep(POLL_PAUSE).await;
    }
    Err(format!("a follower does not show revision {revision} after {LAG_TIMEOUT:?}").into())
}
