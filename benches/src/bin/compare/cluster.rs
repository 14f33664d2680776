//! Rounds with clusters: puts and linearizable reads at all members, or with one client at the leader.

use std::path::Path;

use trilith_benches::target::{MANY_CLIENTS, ONE_CLIENT, Target, cluster_server, prepare_cluster};
use trilith_system::Result;
use trilith_system::load::{Concurrency, Dataset, RequestKind, fill};

use crate::args::Args;
use crate::measure::measure;
use crate::table::Round;

const LOADS: [(&str, RequestKind, Concurrency); 4] = [
    ("put, 1 client at the leader", RequestKind::Put, ONE_CLIENT),
    ("put, 1000 in flight on 100 at all members", RequestKind::Put, MANY_CLIENTS),
    ("linearizable range, 1 client at the leader", RequestKind::Range, ONE_CLIENT),
    ("linearizable range, 1000 in flight on 100 at all members", RequestKind::Range, MANY_CLIENTS),
];

/// Starts a cluster, measures it and ends it.
pub(crate) async fn one_round(args: &Args, target: &Target, dir: &Path, round: &mut Round) -> Result<()> {
    let mut cluster = prepare_cluster(target, dir, args.members)?;
    cluster.ready().await?;
    let leader = cluster.leader().await?;
    let mut server = cluster_server(&cluster, &Vec::from_iter(0..args.members));
    // A load with a single connection uses the first address.
    server.addresses.swap(0, leader);
    fill(server.clone(), Dataset::small(args.keys)).await?;
    measure(args, server, "", &LOADS, &mut round.cells).await?;
    if cluster.leader().await? != leader {
        println!("  {}: the leader changed during the round", target.name);
    }
    for number in 0..args.members {
        cluster.kill(number)?;
    }
    Ok(())
}
