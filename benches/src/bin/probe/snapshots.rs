//! Measures the snapshots of an idle member in both formats, beside the time of their hash alone.

use std::path::{Path, PathBuf};
use std::process::Command;

use bytes::Bytes;
use clap::ValueEnum;
use rustix::fs::sync;
use trilith_benches::kubernetes::PodLoad;
use trilith_benches::snapshots::{self, Cost, Snapshot};
use trilith_benches::target::{Running, Target};
use trilith_load::{Schedule, Turn, drive};
use trilith_proto::etcdserverpb::{PutRequest, RequestOp, TxnRequest, request_op};
use trilith_system::client::{Client, path};
use trilith_system::load::{self, Dataset};
use trilith_system::{Result, host};
use trilith_testkit::Rng;

const PUTS_PER_TXN: u64 = 100;
const TXNS_IN_FLIGHT: usize = 8;
const RANDOM_VALUE_BYTES: usize = 8 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Data {
    /// Kubernetes' pods.
    Pods,
    /// Keys of about 70 bytes in random order, with values of about 16.
    Small,
    /// Values of 8 KiB that do not compress.
    Random,
}

#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Args {
    /// The kinds of data, separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "pods,small,random")]
    data: Vec<Data>,
    /// Number of pods.
    #[arg(long, default_value_t = 400_000)]
    pods: u64,
    /// File with the pods' values, for `benchmark kubernetes --objects`. Default: generated ones.
    #[arg(long)]
    objects: Option<PathBuf>,
    /// Number of small keys.
    #[arg(long, default_value_t = 1_000_000)]
    small_keys: u64,
    /// Number of random values.
    #[arg(long, default_value_t = 100_000)]
    random_values: u64,
}

pub(crate) async fn run(args: &Args, targets: &[Target], dir: &Path) -> Result<()> {
    for &data in &args.data {
        println!("\n{data:?}; seconds, with the CPU time of tool and member in parentheses:\n");
        println!("| server | format | MB | openssl | save | status | restore | first start | tools' MB |");
        println!("| --- | --- | --- | --- | --- | --- | --- | --- | --- |");
        for target in targets {
            let running = target.start(dir).await?;
            fill(args, data, &running).await?;
            measure(target, &running, "etcd", &[]).await?;
            if target.name == "ours" {
                measure(target, &running, "trilith", &["--format=trilith"]).await?;
            }
            running.member.kill()?;
        }
    }
    Ok(())
}

async fn fill(args: &Args, data: Data, running: &Running) -> Result<()> {
    match data {
        Data::Pods => {
            let load = PodLoad {
                pods: args.pods,
                objects: args.objects.as_deref(),
                seconds: 1.0,
                compact_seconds: 0,
            };
            load.report(&running.server(), "load").map(drop)
        }
        Data::Small => fill_small(running, args.small_keys).await,
        Data::Random => load::fill(running.server(), Dataset::random(args.random_values, RANDOM_VALUE_BYTES))
            .await
            .map(drop),
    }
}

async fn fill_small(running: &Running, keys: u64) -> Result<()> {
    let put = |number: u64| {
        let id = Rng::new(number).next();
        let key = format!("/registry/services/service-{}/instances/{id:016x}-{number:016}", id % 5000);
        let value = format!("10.{}.{}.{}:8080", id as u8, (id >> 8) as u8, (id >> 16) as u8);
        let put = PutRequest { key: key.into(), value: Bytes::from(value), ..Default::default() };
        RequestOp { request: Some(request_op::Request::RequestPut(put)) }
    };
    let send = async |client: &mut Client, turn: Turn| {
        let first = turn.number * PUTS_PER_TXN;
        let success = (first..keys.min(first + PUTS_PER_TXN)).map(put).collect();
        client.drain(path::TXN, &TxnRequest { success, ..Default::default() }).await.map(drop)
    };
    let mut clients = load::connect(running.launch.client, TXNS_IN_FLIGHT).await?;
    drive(&mut clients, Schedule::Unlimited, |_, number| number * PUTS_PER_TXN < keys, send).await
}

async fn measure(target: &Target, running: &Running, format: &str, flags: &[&str]) -> Result<()> {
    // Earlier steps must not leave their writes to this one.
    sync();
    let before = host::usage(running.member.pid())?.cpu_seconds;
    let (snapshot, mut save) = Snapshot::save(&running.launch, flags).await?;
    save.cpu_seconds += host::usage(running.member.pid())?.cpu_seconds - before;

    // The first of two readers would pay for the pages that the save has not left in the cache.
    let mut openssl = Command::new("openssl");
    openssl.args(["dgst", "-sha256"]).arg(&snapshot.path);
    snapshots::run(&mut openssl, &running.launch.dir).await?;
    let hash = snapshots::run(&mut openssl, &running.launch.dir).await?;
    let status = snapshot.status().await?;
    let (restored, restore) = snapshot.restore().await?;

    let mut member = restored.spawn()?;
    let mut start = Cost { time: member.ready().await?, ..Cost::default() };
    start.sample(member.pid());
    member.kill()?;

    let times = [hash, save, status, restore, start]
        .map(|cost| format!("{:.2} ({:.1})", cost.time.as_secs_f64(), cost.cpu_seconds));
    let memory = [save, status, restore].map(|cost| (cost.memory_bytes / 1_000_000).to_string());
    let megabytes = snapshot.bytes()? / 1_000_000;
    println!("| {} | {format} | {megabytes} | {} | {} |", target.name, times.join(" | "), memory.join(", "));
    std::fs::remove_dir_all(restored.dir)?;
    Ok(std::fs::remove_file(snapshot.path)?)
}
