//! Rounds with clusters: puts and linearizable reads at all members, or with one client at the leader.

use std::path::Path;

use trilith_benches::Result;
use trilith_benches::cluster::{Cluster, Network};
use trilith_benches::load::{Data, Server, Shape, Work, fill};
use trilith_benches::member::{Member, unused};

use crate::args::Args;
use crate::measure::{ALONE, CROWD, Contestant, measure};
use crate::table::Results;

const LINES: [(&str, Work, Shape); 4] = [
    ("put, 1 client at the leader", Work::Put, ALONE),
    ("put, 1000 in flight on 100 at all members", Work::Put, CROWD),
    ("linearizable range, 1 client at the leader", Work::Range, ALONE),
    ("linearizable range, 1000 in flight on 100 at all members", Work::Range, CROWD),
];

/// Starts a cluster, measures it and ends it.
pub(crate) async fn one_round(
    args: &Args,
    contestant: &Contestant,
    at: usize,
    folder: &Path,
    results: &mut Results,
) -> Result<()> {
    let folder = unused(folder, "cluster")?;
    let flags: Vec<&str> = contestant.flags.iter().map(String::as_str).collect();
    let mut cluster =
        Cluster::new(&contestant.binary, &folder, args.members, &flags, Network::Loopback).await?;
    cluster.ready().await?;
    let leader = cluster.leader().await?;
    let mut addresses: Vec<_> = cluster.launches.iter().map(|launch| launch.client).collect();
    // A load with a single connection uses the first address.
    addresses.swap(0, leader);
    let pids = cluster.members.iter().flatten().map(Member::pid).collect();
    let server = Server { addresses, pids, folder: &folder };
    fill(server.clone(), Data::small(args.keys)).await?;
    let mut measured = Vec::new();
    measure(args, server, "", &LINES, &mut measured).await?;
    if cluster.leader().await? != leader {
        println!("  {}: the leader changed during the round", contestant.name);
    }
    for number in 0..args.members {
        cluster.kill(number)?;
    }
    for (line, cell) in measured {
        results.add(at, line, cell);
    }
    Ok(())
}
