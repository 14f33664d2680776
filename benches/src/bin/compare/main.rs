//! Measures a real etcd and Trilith in turn, on the same disk and under the same load, and prints a table with ratios.
//!
//! After `cargo build --release`, `target/release/compare` takes half an hour; `--only`, `--rounds`, `--seconds` and
//! `--memory-keys 0` shorten it. `--members 3` compares clusters. benches/publish runs it with `--publish`.
//!
//! Client and server share the machine, so only the ratios are meaningful. Each is the median over all rounds, and
//! each round measures the servers one after the other. CPU per request varies least.

mod args;
mod cluster;
mod fio;
mod kubernetes;
mod measure;
mod publish;
mod requests;
mod snapshots;
mod table;

use std::path::Path;

use clap::Parser;
use trilith_benches::target::Target;
use trilith_system::load::{self, Dataset};
use trilith_system::{Result, block_on, host};
use trilith_testkit::TempDir;

use args::Args;
use measure::{MILLISECONDS_PER_SECOND, in_turns};
use table::Memory;

fn main() -> Result<()> {
    let args = Args::parse();
    if cfg!(debug_assertions) {
        eprintln!("warning: this is a debug build; use --release for meaningful figures");
    }
    let temp_dir = TempDir::try_below(&args.dir, "compare")?;
    println!("{}", host::describe(&temp_dir));
    match &args.publish {
        Some(root) => block_on(publish::publish(&args, root, &temp_dir)),
        None if !args.storage.is_empty() => block_on(publish::storage::print(&args, &temp_dir)),
        None => block_on(compare(&args, &temp_dir)),
    }
}

async fn compare(args: &Args, dir: &Path) -> Result<()> {
    let (targets, mut syncs) = (args.targets()?, Vec::new());
    let results = in_turns(args, &targets, async |number, target, round| {
        if syncs.len() == number {
            syncs.push(fio::syncs_per_second(dir, &[])?);
            println!("  fio {:.0} fdatasyncs/s of {} bytes", syncs[number], fio::LOG_RECORD_BYTES);
        }
        if args.members != 1 {
            return cluster::one_round(args, target, dir, round).await;
        }
        requests::one_round(args, target, dir, round).await?;
        kubernetes::one_round(args, target, dir, round).await
    });
    let mut results = results.await?;
    results.fio = syncs;

    if args.memory_keys > 0 && args.members == 1 {
        for (index, target) in targets.iter().enumerate() {
            let memory = memory(args, target, dir).await?;
            results.memory.push((index, memory));
        }
    }
    print!("{}", results.render());
    Ok(())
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
