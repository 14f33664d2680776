//! Measures the gRPC proxies: events to thousands of watchers of one prefix, and puts compared with direct puts.
//!
//! Both proxies take turns in front of one member: Trilith, or etcd with `--only etcd`. Each round has a new proxy.

use std::num::NonZeroU64;
use std::path::Path;
use std::time::{Duration, Instant};

use tokio::task::JoinSet;
use trilith_benches::stats::median;
use trilith_benches::target::{MANY_CLIENTS, ONE_CLIENT, Running, Target};
use trilith_proto::etcdserverpb::{PutRequest, PutResponse, WatchCreateRequest};
use trilith_system::client::{Client, path};
use trilith_system::load::{self, Concurrency, Dataset, RequestKind, Server};
use trilith_system::member::Member;
use trilith_system::{Result, host};

use crate::rounds::{Rounds, describe, medians};
use crate::watch::{Received, watch};

const DATA: Dataset = Dataset::small(100_000);
/// The shortest interval between watched puts. A put also waits until all watchers have the previous one, so that
/// latencies include no backlog.
const PUT_INTERVAL: Duration = Duration::from_millis(50);
/// The limit of that wait. New watchers of etcd's proxy can miss their first event.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct Args {
    /// Number of watchers of the prefix.
    #[arg(long, default_value = "10000")]
    watchers: NonZeroU64,
    /// Number of streams for the watchers, each on its own connection.
    #[arg(long, default_value = "100")]
    streams: NonZeroU64,
    #[command(flatten)]
    rounds: Rounds,
}

pub(crate) async fn run(args: &Args, targets: &[Target], dir: &Path) -> Result<()> {
    let member = targets.last().ok_or("there is no server to measure")?;
    let running = member.start(dir).await?;
    println!("member: {}", member.name);
    compare_deliveries(args, targets, &running).await?;
    for concurrency in [ONE_CLIENT, MANY_CLIENTS] {
        compare_puts(args.rounds, concurrency, targets, &running).await?;
    }
    running.member.kill()
}

/// The results of a round with watchers.
#[derive(Debug, Clone)]
struct Delivery {
    /// Includes the watcher with which etcd's proxy detects the loss of the leader.
    cluster_watchers: f64,
    p50_ms: f64,
    p99_ms: f64,
    /// The growth of the proxy's anonymous memory, including that for connections.
    bytes_per_watcher: f64,
    missing_events: u64,
}

async fn compare_deliveries(args: &Args, targets: &[Target], running: &Running) -> Result<()> {
    println!("{} watchers of one prefix on {} streams:", args.watchers, args.streams);
    let mut results = vec![Vec::new(); targets.len()];
    for _ in args.rounds.numbers() {
        for (target, results) in targets.iter().zip(&mut results) {
            let proxy = running.launch.start_proxy(&target.binary).await?;
            results.push(deliver(args, &proxy, running).await?);
            proxy.kill()?;
        }
    }
    for (target, results) in targets.iter().zip(&results) {
        let of = |figure: fn(&Delivery) -> f64| median(results.iter().map(figure));
        println!(
            "  {}: {} on the cluster; delivered after {:.1} ms (p50), {:.1} ms (p99); {:.0} B per watcher; \
             {} events missing in all rounds",
            target.name,
            of(|round| round.cluster_watchers),
            of(|round| round.p50_ms),
            of(|round| round.p99_ms),
            of(|round| round.bytes_per_watcher),
            results.iter().map(|round| round.missing_events).sum::<u64>(),
        );
    }
    Ok(())
}

/// Watches through the proxy, and puts directly.
async fn deliver(args: &Args, proxy: &Member, running: &Running) -> Result<Delivery> {
    let idle_bytes = host::usage(proxy.pid())?.anonymous_bytes;
    let received = Received::new()?;
    let prefix =
        WatchCreateRequest { key: "watched/".into(), range_end: "watched0".into(), ..Default::default() };
    let mut listeners = JoinSet::new();
    for first in 0..args.streams.get() {
        let numbers = (first..args.watchers.get()).step_by(args.streams.get() as usize);
        let mut client = Client::connect(proxy.address).await?;
        let stream = watch(&mut client, numbers.map(|_| prefix.clone()).collect()).await?;
        listeners.spawn_local(received.clone().listen(stream));
    }
    let mut writer = running.client().await?;
    let mut ticks = tokio::time::interval(PUT_INTERVAL);
    let (mut expected, mut missing_events) = (0, 0);
    for time in [args.rounds.warm_up(), args.rounds.time] {
        received.latency.borrow_mut().reset();
        let begin = Instant::now();
        while begin.elapsed() < time {
            ticks.tick().await;
            ticks.reset();
            let put =
                PutRequest { key: "watched/key".into(), value: received.timestamp(), ..Default::default() };
            writer.call::<_, PutResponse>(path::PUT, &put).await?;
            expected += args.watchers.get();
            let arrived = received.wait_for(expected - missing_events, DELIVERY_TIMEOUT).await;
            missing_events = expected.saturating_sub(arrived);
        }
    }
    let grown_bytes = host::usage(proxy.pid())?.anonymous_bytes.saturating_sub(idle_bytes);
    let quantile_ms = |q| received.latency.borrow().value_at_quantile(q) as f64 / 1000.0;
    Ok(Delivery {
        cluster_watchers: running.metric("etcd_debugging_mvcc_watcher_total").await?,
        p50_ms: quantile_ms(0.5),
        p99_ms: quantile_ms(0.99),
        bytes_per_watcher: grown_bytes as f64 / args.watchers.get() as f64,
        missing_events,
    })
}

async fn compare_puts(
    rounds: Rounds,
    concurrency: Concurrency,
    targets: &[Target],
    running: &Running,
) -> Result<()> {
    println!("puts, {} in flight; CPU of the process that the client calls:", concurrency.in_flight);
    let measure = async |process: &Member| {
        let server = Server::single(process.address, process.pid(), &running.launch.dir);
        load::run(server, RequestKind::Put, concurrency, DATA, rounds.warm_up(), rounds.time).await
    };
    let (mut direct, mut proxied) = (Vec::new(), vec![Vec::new(); targets.len()]);
    for _ in rounds.numbers() {
        direct.push(measure(&running.member).await?);
        for (target, results) in targets.iter().zip(&mut proxied) {
            let proxy = running.launch.start_proxy(&target.binary).await?;
            results.push(measure(&proxy).await?);
            proxy.kill()?;
        }
    }
    let direct = medians(&direct);
    println!("  direct: {}", describe(&direct));
    for (target, results) in targets.iter().zip(&proxied) {
        let proxied = medians(results);
        println!("  {}: {:.2} of direct; {}", target.name, proxied.rate / direct.rate, describe(&proxied));
    }
    Ok(())
}
