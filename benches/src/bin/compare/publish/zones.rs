//! Rounds with three members that use TLS and are some distance apart.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};
use trilith_benches::compaction::compact;
use trilith_benches::go_clients;
use trilith_benches::target::{Target, cluster_server};
use trilith_benches::zones::{Deployment, Zones};
use trilith_system::load::Server;
use trilith_system::member::cleared_path;
use trilith_system::{Result, host, run_tool};

use crate::args::Args;
use crate::measure::cell_of;
use crate::table::{Cell, Round};

/// The round trips between the zones of a region, and between regions.
const NEAR: Duration = Duration::from_millis(2);
const FAR: Duration = Duration::from_millis(30);
/// The offered loads, as multiples of the rate that etcd sustains.
const LOAD_FACTORS: [f64; 6] = [0.1, 0.4, 0.7, 1.0, 1.5, 2.0];

async fn start(target: &Target, dir: &Path, round_trip: Duration) -> Result<Deployment> {
    let flags = Vec::from_iter(target.flags.iter().map(String::as_str));
    let zones = Zones { members: 3, round_trip, client_tls: true, peer_tls: true };
    zones.start(&target.binary, &cleared_path(dir, "cluster")?, &flags).await
}

/// Ends the members. Fails if one has crashed, or if a client's member may have changed its role.
async fn stop(Deployment { mut cluster, .. }: Deployment, leader: usize) -> Result<()> {
    if cluster.leader().await? != leader {
        return Err("the leader changed during the round; repeat it on a quiet machine".into());
    }
    (0..cluster.members.len()).try_for_each(|index| cluster.kill(index))
}

/// Runs a phase of Kubernetes' load at a follower.
async fn pod_phase(args: &Args, deployment: &Deployment, phase: &str, flags: &[&str]) -> Result<Cell> {
    let Deployment { cluster, endpoints, certificate } = deployment;
    let server = Server { addresses: vec![endpoints[1]], ..cluster_server(cluster, &[]) };
    let trust = certificate.as_ref().map(|path| format!("--cacert={}", path.display()));
    let flags = Vec::from_iter(flags.iter().copied().chain(trust.as_deref()));
    let (measured, events) = args.pod_load().run_with(&server, phase, &flags)?;
    if !events.is_empty() {
        println!("    {events}");
    }
    let cell = cell_of(&measured, host::usage_of(&server.pids)?.rss_bytes);

    // The next phase must not pay for this one's history.
    compact(cluster.client(0), true).await?;
    Ok(Cell { is_read: phase == "list", ..cell })
}

pub(super) async fn pods(args: &Args, target: &Target, dir: &Path, round: &mut Round) -> Result<()> {
    let deployment = start(target, dir, NEAR).await?;
    let leader = deployment.cluster.leader().await?;
    pod_phase(args, &deployment, "load", &[]).await?;
    for (name, phase, clients) in [
        ("pod updates with watchers, 100 in flight", "update", "--clients=100"),
        ("pod updates with watchers, 1 client", "update", "--clients=1"),
        ("page of 500 pods", "list", "--clients=1"),
    ] {
        let cell = pod_phase(args, &deployment, phase, &[clients]).await?;
        round.cells.push((format!("3 members, TLS, {} ms: {name}", NEAR.as_millis()), cell));
    }
    stop(deployment, leader).await
}

/// Offers updates of pods at each of `rates`. The first round, which is etcd's, chooses them.
pub(super) async fn latency(
    args: &Args,
    target: &Target,
    dir: &Path,
    rates: &mut Vec<f64>,
    round: &mut Round,
) -> Result<()> {
    let deployment = start(target, dir, NEAR).await?;
    let leader = deployment.cluster.leader().await?;
    pod_phase(args, &deployment, "load", &[]).await?;
    let sustained = pod_phase(args, &deployment, "update", &[]).await?.rate;
    if rates.is_empty() {
        rates.extend(LOAD_FACTORS.map(|factor| (factor * sustained).ceil()));
        rates.dedup();
    }

    for rate in rates {
        let cell =
            pod_phase(args, &deployment, "update", &["--open-loop", &format!("--rate={rate}")]).await?;
        round.cells.push((format!("{} ms: {rate} pod updates a second", NEAR.as_millis()), cell));
    }
    stop(deployment, leader).await
}

/// Times requests whose latency is all round trips, with etcd's Go client.
pub(super) async fn distance(args: &Args, target: &Target, dir: &Path, round: &mut Round) -> Result<()> {
    let program = go_clients::build()?;
    let run = |input: &Value| run_tool(Command::new(&program).env_clear().arg(input.to_string()));
    let deployment = start(target, dir, FAR).await?;
    let leader = deployment.cluster.leader().await?;
    let mut input = go_clients::input(&deployment, &json!({"keys": 100, "valueBytes": 256, "versions": 1}));
    run(&input)?;

    input["durationMs"] = json!((args.seconds * 1e3) as u64);
    for (name, kind, follower, clients) in [
        ("put at the leader", "put", false, 1),
        ("put at a follower", "put", true, 1),
        ("linearizable get at a follower, 50 clients", "range", true, 50),
        ("lease renewal at a follower", "renew", true, 1),
        ("lease renewal at the leader", "renew", false, 1),
    ] {
        input["groups"] = json!([{
            "name": "A", "kind": kind, "follower": follower, "connections": clients, "callers": 1,
            "target": "the data set", "valueBytes": 256, "span": "one key", "leased": kind == "renew",
        }]);
        let report: Value = serde_json::from_str(&run(&input)?)?;
        let figure = |name: &str| {
            let mut figures = report["figures"].as_array().into_iter().flatten();
            let value =
                figures.find(|figure| figure["name"] == name).and_then(|figure| figure["value"].as_f64());
            value.ok_or_else(|| format!("the clients' report lacks {name:?}: {report}"))
        };
        if figure("A: errors")? + figure("A: calls without a response")? > 0.0 {
            return Err(format!("{name}: requests failed: {report}").into());
        }

        let (p50_us, p99_us) = (figure("A: median latency")? * 1e3, figure("A: p99 latency")? * 1e3);
        round
            .cells
            .push((format!("{} ms: {name}", FAR.as_millis()), Cell { p50_us, p99_us, ..Cell::default() }));
    }
    stop(deployment, leader).await
}
