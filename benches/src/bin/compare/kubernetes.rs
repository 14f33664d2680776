//! A round of Kubernetes' load, which Trilith's `benchmark kubernetes` sends to each server.

use std::path::Path;

use trilith_benches::compaction::compact;
use trilith_benches::target::Target;
use trilith_system::{Result, host};

use crate::args::Args;
use crate::measure::cell_of;
use crate::snapshots;
use crate::table::{Cell, Figure, Round};

const UPDATE: &str = "Kubernetes: update";
const LIST: &str = "Kubernetes: page of a list";
const SNAPSHOTS: &str = "Kubernetes: snapshots";

pub(crate) async fn one_round(args: &Args, target: &Target, dir: &Path, round: &mut Round) -> Result<()> {
    if ![UPDATE, LIST, SNAPSHOTS].iter().any(|name| args.selects(name)) {
        return Ok(());
    }
    let running = target.start(dir).await?;
    let load = args.pod_load();
    let measure = |phase| {
        let (measured, events) = load.run(&running.server(), phase)?;
        Result::Ok((cell_of(&measured, host::usage(running.member.pid())?.rss_bytes), events))
    };

    load.report(&running.server(), "load")?;
    if args.selects(UPDATE) {
        let (cell, events) = measure("update")?;
        println!("  {}: {events}", target.name);
        round.cells.push((UPDATE.into(), cell));
    }

    // Otherwise the lists would pay for the updates' compactions.
    compact(running.launch.client, true).await?;
    running.defragment().await?;
    // Unlike the file's length, this omits the 16 MB that etcd allocates ahead.
    let status = running.status().await?;
    round.figures.push(Figure::megabytes("file after compaction and defragmentation", status.db_size as u64));
    if args.selects(LIST) {
        round.cells.push((LIST.into(), Cell { is_read: true, ..measure("list")?.0 }));
    }

    if args.selects(SNAPSHOTS) {
        return snapshots::measure(running, &mut round.figures).await;
    }
    running.member.kill()
}
