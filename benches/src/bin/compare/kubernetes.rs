//! A round of Kubernetes' load, which Trilith's `benchmark kubernetes` sends to each server.

use std::path::Path;
use std::process::Command;

use trilith_benches::client::{Client, path};
use trilith_benches::compaction::compact;
use trilith_benches::member::{Launch, Member, trilith_binary};
use trilith_benches::{Result, host};
use trilith_proto::etcdserverpb::*;

use crate::args::Args;
use crate::measure::{MILLISECONDS_PER_SECOND, Target, launch, run};
use crate::snapshots;
use crate::table::{Cell, Figure, Round};

const UPDATE: &str = "Kubernetes: update";
const LIST: &str = "Kubernetes: page of a list";
const SNAPSHOTS: &str = "Kubernetes: snapshots";
const MICROSECONDS_PER_SECOND: f64 = 1e6;

pub(crate) async fn one_round(args: &Args, target: &Target, dir: &Path, round: &mut Round) -> Result<()> {
    if ![UPDATE, LIST, SNAPSHOTS].iter().any(|name| args.selects(name)) {
        return Ok(());
    }
    let launch = launch(target, dir)?;
    let member = launch.start().await?;
    benchmark(args, &launch, "load")?;
    if args.selects(UPDATE) {
        let (cell, report) = measure(args, &launch, &member, "update")?;
        let events = report.lines().find(|line| line.starts_with("Events received")).unwrap_or_default();
        println!("  {}: {events}", target.name);
        round.cells.push((UPDATE.into(), cell));
    }

    // Otherwise the lists would pay for the updates' compactions.
    compact(launch.client, true).await?;
    let mut client = Client::connect(launch.client).await?;
    client.call::<_, DefragmentResponse>(path::DEFRAGMENT, &DefragmentRequest {}).await?;
    // Unlike the file's length, this omits the 16 MB that etcd allocates ahead.
    let status: StatusResponse = client.call(path::STATUS, &StatusRequest {}).await?;
    round.figures.push(Figure::megabytes("file after compaction and defragmentation", status.db_size as u64));
    if args.selects(LIST) {
        round.cells.push((LIST.into(), measure(args, &launch, &member, "list")?.0));
    }

    if args.selects(SNAPSHOTS) {
        return snapshots::measure(target, &launch, member, &mut round.figures).await;
    }
    member.kill()
}

/// Runs a phase, and returns its report.
fn benchmark(args: &Args, launch: &Launch, phase: &str) -> Result<String> {
    let mut command = Command::new(trilith_binary().with_file_name("benchmark"));
    command.args(["kubernetes", "--precise", "--clients=100", "--conns=4", "--phases", phase]);
    command.arg(format!("--endpoints={}", launch.client)).arg(format!("--keys={}", args.pods));
    command.arg(format!("--seconds={}", args.seconds.ceil()));
    command.arg(format!("--compact-interval={}s", args.compact_seconds));
    if let Some(objects) = &args.objects {
        command.arg("--objects").arg(objects);
    }
    let report = run(&mut command)?;
    if report.contains("Error distribution") {
        return Err(format!("requests failed in the phase {phase}:\n{report}").into());
    }
    Ok(report)
}

fn measure(args: &Args, launch: &Launch, member: &Member, phase: &str) -> Result<(Cell, String)> {
    let usage = || Result::Ok((host::usage(member.pid())?, host::device_traffic(&launch.dir)?.written));
    let before = usage()?;
    let report = benchmark(args, launch, phase)?;
    let after = usage()?;

    let figure = |label: &str| {
        let word = report.split_once(label).and_then(|(_, rest)| rest.split_whitespace().next());
        word.and_then(|word| word.parse::<f64>().ok())
    };
    let missing = || format!("the report lacks a figure:\n{report}");
    let thousands = figure(" Ops:").ok_or_else(missing)? / 1000.0;
    let cell = Cell {
        rate: figure("Requests/sec:").ok_or_else(missing)?,
        p50_us: figure("50% in").ok_or_else(missing)? * MICROSECONDS_PER_SECOND,
        // Fewer than 100 requests have no 99th percentile.
        p99_us: figure("99% in").or(figure("Slowest:")).ok_or_else(missing)? * MICROSECONDS_PER_SECOND,
        cpu_ms_per_1000: (after.0.cpu_seconds - before.0.cpu_seconds) * MILLISECONDS_PER_SECOND / thousands,
        written_per_1000: after.1.saturating_sub(before.1) as f64 / thousands,
        rss_bytes: after.0.rss_bytes as f64,
        thread_cpu_us: Default::default(),
    };
    Ok((cell, report))
}
