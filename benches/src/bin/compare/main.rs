//! Measures a real etcd and Trilith in turn, on the same disk and under the same load, and prints a table with ratios.
//!
//! After `cargo build --release`, `target/release/compare` takes half an hour; `--only`, `--rounds`, `--seconds` and
//! `--memory-keys 0` shorten it. `--members 3` compares clusters.
//!
//! Client and server share the machine, so only the ratios are meaningful. Each is the median over all rounds, and
//! each round measures the servers one after the other. CPU per request varies least.

mod args;
mod cluster;
mod kubernetes;
mod measure;
mod snapshots;
mod table;

use std::path::Path;
use std::process::Command;

use clap::Parser;
use trilith_benches::target::{MANY_CLIENTS, ONE_CLIENT, Target};
use trilith_system::load::{self, Concurrency, Dataset, RequestKind};
use trilith_system::member::{Launch, trilith_binary};
use trilith_system::{Result, block_on, host};
use trilith_testkit::{TempDir, real_etcd};

use args::Args;
use measure::{MILLISECONDS_PER_SECOND, measure};
use table::{Memory, Results, Round};

/// The size of a put of 8 + 256 bytes in etcd's log, with its entry and padding.
const LOG_RECORD_BYTES: usize = 320;

/// A million keys with their history exceed the default quota of 2 GiB.
const QUOTA: &str = "--quota-backend-bytes=8589934592";

const ONE_CONNECTION: Concurrency = Concurrency { connections: 1, in_flight: 100 };
const PUTS: [(&str, RequestKind, Concurrency); 3] = [
    ("put, 1 client", RequestKind::Put, ONE_CLIENT),
    ("put, 100 in flight on 1 connection", RequestKind::Put, ONE_CONNECTION),
    ("put, 1000 in flight on 100", RequestKind::Put, MANY_CLIENTS),
];
const RANGES: [(&str, RequestKind, Concurrency); 4] = [
    ("linearizable range, 1 client", RequestKind::Range, ONE_CLIENT),
    ("linearizable range, 1000 in flight on 100", RequestKind::Range, MANY_CLIENTS),
    ("serializable range, 1 client", RequestKind::RangeSerializable, ONE_CLIENT),
    ("serializable range, 1000 in flight on 100", RequestKind::RangeSerializable, MANY_CLIENTS),
];
/// The prefix of results that are measured after 100,000 puts in a row.
const AFTER_BURST: &str = "after a burst, ";

fn main() -> Result<()> {
    let args = Args::parse();
    if cfg!(debug_assertions) {
        eprintln!("warning: this is a debug build; use --release for meaningful figures");
    }
    let temp_dir = TempDir::try_below(&args.dir, "compare")?;
    println!("{}", host::describe(&temp_dir));
    block_on(compare(&args, &temp_dir))
}

fn targets(args: &Args) -> Result<Vec<Target>> {
    let etcd = Target {
        name: "etcd".into(),
        binary: args.etcd.clone().map_or_else(|| real_etcd("etcd"), Ok)?,
        flags: vec![QUOTA.into(), "--log-level=error".into()],
    };
    let binaries = if args.ours.is_empty() { vec![trilith_binary()] } else { args.ours.clone() };
    let mut targets = vec![etcd];
    for binary in &binaries {
        let name = if binaries.len() == 1 { "ours".into() } else { binary.display().to_string() };
        let plain = Target { name, binary: binary.clone(), flags: vec![QUOTA.into()] };
        for io in args.wal_io.split(',') {
            let target = with_flag(&plain, "wal-io", io, io);
            let with_threads =
                |count| with_flag(&target, "io-threads", count, &format!("I/O threads: {count}"));
            targets.extend(args.io_threads.split(',').map(with_threads));
        }
    }
    Ok(targets)
}

/// Adds `--trilith-FLAG` and a label for it, unless the value is empty.
fn with_flag(target: &Target, flag: &str, value: &str, label: &str) -> Target {
    let mut target = target.clone();
    if !value.is_empty() {
        target.flags.push(format!("--trilith-{flag}={value}"));
        target.name += &format!(", {label}");
    }
    target
}

async fn compare(args: &Args, dir: &Path) -> Result<()> {
    let targets = targets(args)?;
    let mut results = Results::new(targets.iter().map(|c| c.name.clone()).collect());
    for round in 0..args.rounds {
        let fio = fio(dir)?;
        results.fio.push(fio);
        println!(
            "round {} of {}: fio {fio:.0} fdatasyncs/s of {LOG_RECORD_BYTES} bytes",
            round + 1,
            args.rounds
        );
        // Each round begins with another server, since the speed of the machine may change during a round.
        for turn in 0..targets.len() {
            let index = (turn + round) % targets.len();
            let (target, mut measured) = (&targets[index], Round::default());
            if args.members == 1 {
                one_round(args, target, dir, &mut measured).await?;
                kubernetes::one_round(args, target, dir, &mut measured).await?;
            } else {
                cluster::one_round(args, target, dir, &mut measured).await?;
            }
            results.add(index, measured);
        }
    }
    if args.memory_keys > 0 && args.members == 1 {
        for (index, target) in targets.iter().enumerate() {
            let memory = memory(args, target, dir).await?;
            results.memory.push((index, memory));
        }
    }
    print!("{}", results.render());
    Ok(())
}

async fn one_round(args: &Args, target: &Target, dir: &Path, round: &mut Round) -> Result<()> {
    let mut running = target.start(dir).await?;
    measure(args, running.server(), "", &PUTS, &mut round.cells).await?;
    if RANGES.iter().any(|(name, ..)| args.selects(&format!("{AFTER_BURST}{name}"))) {
        load::fill(running.server(), Dataset::small(args.keys)).await?;
        running.member.kill()?;
        running.member = running.launch.start().await?;
        measure(args, running.server(), "", &RANGES, &mut round.cells).await?;
        load::fill(running.server(), Dataset::small(args.keys)).await?;
        measure(args, running.server(), AFTER_BURST, &RANGES, &mut round.cells).await?;
    }
    let usage = host::usage(running.member.pid())?;
    running.member.kill()?;
    let path = wal_io_log_line(&running.launch);
    println!("  {}: {} MB resident at the end of the round{path}", target.name, usage.rss_bytes >> 20);
    Ok(())
}

/// The line of Trilith's log that names the I/O path of the write-ahead log.
fn wal_io_log_line(launch: &Launch) -> String {
    let text = std::fs::read_to_string(launch.log_path()).unwrap_or_default();
    let names_path =
        |line: &&str| line.contains("wal") && (line.contains("io_uring") || line.contains("\"sync\""));
    text.lines().rfind(names_path).map(|line| format!("; log: {line}")).unwrap_or_default()
}

async fn memory(args: &Args, target: &Target, dir: &Path) -> Result<Memory> {
    let running = target.start(dir).await?;
    let loaded = load::fill(running.server(), Dataset::small(args.memory_keys)).await?;
    let before = host::usage(running.member.pid())?;
    running.member.kill()?;
    let mut starts = Vec::new();
    let mut after = before;
    for _ in 0..3 {
        let mut member = running.launch.spawn()?;
        starts.push(member.ready().await?.as_secs_f64() * MILLISECONDS_PER_SECOND);
        after = host::usage(member.pid())?;
        member.kill()?;
    }
    let keys = args.memory_keys as f64;
    Ok(Memory {
        keys: args.memory_keys,
        load_rate: loaded.rate,
        written_per_put: loaded.written_per_1000 / 1000.0,
        rss_per_key: before.rss_bytes as f64 / keys,
        anonymous_per_key: before.anonymous_bytes as f64 / keys,
        anonymous_per_key_restarted: after.anonymous_bytes as f64 / keys,
        starts_ms: starts,
    })
}

/// The number of fdatasyncs per second that the disk currently does: one per record, on preallocated blocks.
fn fio(dir: &Path) -> Result<f64> {
    let output = Command::new("fio")
        .args([
            "--name=sync",
            "--rw=write",
            "--fdatasync=1",
            "--ioengine=psync",
            "--size=16m",
            "--overwrite=1",
        ])
        .args(["--time_based", "--runtime=2", "--output-format=terse", "--terse-version=3"])
        .arg(format!("--bs={LOG_RECORD_BYTES}"))
        .arg(format!("--directory={}", dir.display()))
        .output()
        .map_err(|e| format!("fio: {e}"))?;
    let text = String::from_utf8_lossy(&output.stdout);
    // In terse format version 3, field 49 is the number of writes per second.
    let iops = text.lines().find_map(|line| line.split(';').nth(48)?.parse().ok());
    iops.ok_or_else(|| {
        format!("fio exited with {}: {text}{}", output.status, String::from_utf8_lossy(&output.stderr)).into()
    })
}
