//! Measures a real etcd and Trilith during maintenance and other special conditions.
//!
//! `probe --help` lists the measurements. `--only etcd` or `--only ours` measures one of the two. Client and server
//! share the machine, so results are comparable only within one run.

mod backup;
mod cold;
mod compaction;
mod disk;
mod failover;
mod gateway;
mod idle;
mod lag;
mod large;
mod lease;
mod list;
mod overload;
mod pods;
mod proxy;
mod resync;
mod rounds;
mod scale;
mod size;
mod slow_disk;
mod snapshots;
mod space;
mod stall;
mod watch;
mod written;

use std::path::PathBuf;

use clap::{Parser, Subcommand};
use trilith_benches::target::Target;
use trilith_system::member::trilith_binary;
use trilith_system::{Result, block_on, host};
use trilith_testkit::{TempDir, real_etcd};

#[derive(Debug, Parser)]
#[command(about = "Measures the cost of maintenance in Trilith and a real etcd")]
struct Args {
    #[command(subcommand)]
    mode: Mode,
    /// Measure only this server: etcd or ours.
    #[arg(long, global = true)]
    only: Option<String>,
    /// Real etcd binary. Default: the one in the directory that ETCD37 names.
    #[arg(long, global = true)]
    etcd: Option<PathBuf>,
    /// Trilith binary. Default: the one beside this program.
    #[arg(long, global = true)]
    ours: Option<PathBuf>,
    /// Additional flag for Trilith; can be repeated.
    #[arg(long, global = true, allow_hyphen_values = true)]
    flag: Vec<String>,
    /// Directory for the data. It determines the disk that is measured.
    #[arg(long = "folder", default_value_os_t = std::env::temp_dir(), global = true)]
    dir: PathBuf,
}

#[derive(Debug, Subcommand)]
enum Mode {
    /// Longest latency of puts and reads while compaction, defragmentation, snapshot, list and hash run at once.
    Stall(stall::Args),
    /// Puts per second with and without regular compactions.
    Compaction(compaction::Args),
    /// Size of the database file after most of the data was deleted.
    Size(size::Args),
    /// Peak sizes under updates and compactions, and which server reaches a quota first.
    Space(space::Args),
    /// Bytes written to the disk per byte of data, and the time of a start after a kill.
    Written(written::Args),
    /// Memory for large concurrent range requests.
    List(list::Args),
    /// Time without writes after the leader of a cluster of three was killed.
    Failover(failover::Args),
    /// Time until a replaced member of three has the whole store, and the latency of requests meanwhile.
    Resync(resync::Args),
    /// Latency of events to thousands of watchers, and the cost of a watcher that reads a long history.
    Watch(watch::Args),
    /// Expiry of many leases at once, and renewals per second.
    Lease(lease::Args),
    /// CPU time of puts through the JSON gateway and over gRPC.
    Gateway(gateway::Args),
    /// Gets and puts with all data in memory, and with memory for a quarter of it. Needs a writable memory cgroup.
    Cold(cold::Args),
    /// Puts of one client while one of three members has a slow disk. Needs a server with failpoints.
    SlowDisk(slow_disk::Args),
    /// Time until a follower's serializable reads show an acknowledged put, under heavy load.
    Lag(lag::Args),
    /// Puts per second to random keys, with one million and with ten million keys.
    Scale(scale::Args),
    /// CPU time of Kubernetes' updates and lists, with 150,000 and with 1.5 million pods.
    Pods(pods::Args),
    /// Time, memory and latency of a member's maintenance with 3 and 30 GB of pods. Needs a writable memory cgroup.
    Large(large::Args),
    /// Save, status and restore of a snapshot in both formats, beside the time of its hash. Needs openssl.
    Snapshots(snapshots::Args),
    /// Events to thousands of watchers of one prefix, and puts per second, through the gRPC proxy.
    Proxy(proxy::Args),
    /// Puts with and without a continuous backup. Measures only Trilith.
    Backup(backup::Args),
    /// Latency of small puts beside a client that overloads the server, and the time until it is normal again.
    Overload(overload::Args),
    /// Memory per idle connection, over gRPC and to the JSON gateway.
    Idle(idle::Args),
}

fn main() -> Result<()> {
    let args = Args::parse();
    if cfg!(debug_assertions) {
        eprintln!("warning: this is a debug build; use --release for meaningful figures");
    }
    let temp_dir = TempDir::try_below(&args.dir, "probe")?;
    println!("{}", host::describe(&temp_dir));
    let targets = targets(&args)?;
    block_on(async {
        match &args.mode {
            Mode::Stall(mode) => stall::run(mode, &targets, &temp_dir).await,
            Mode::Compaction(mode) => compaction::run(mode, &targets, &temp_dir).await,
            Mode::Size(mode) => size::run(mode, &targets, &temp_dir).await,
            Mode::Space(mode) => space::run(mode, &targets, &temp_dir).await,
            Mode::Written(mode) => written::run(mode, &targets, &temp_dir).await,
            Mode::List(mode) => list::run(mode, &targets, &temp_dir).await,
            Mode::Failover(mode) => failover::run(mode, &targets, &temp_dir).await,
            Mode::Watch(mode) => watch::run(mode, &targets, &temp_dir).await,
            Mode::Lease(mode) => lease::run(mode, &targets, &temp_dir).await,
            Mode::Gateway(mode) => gateway::run(mode, &targets, &temp_dir).await,
            Mode::Cold(mode) => cold::run(mode, &targets, &temp_dir).await,
            Mode::SlowDisk(mode) => slow_disk::run(mode, &targets, &temp_dir).await,
            Mode::Lag(mode) => lag::run(mode, &targets, &temp_dir).await,
            Mode::Scale(mode) => scale::run(mode, &targets, &temp_dir).await,
            Mode::Pods(mode) => pods::run(mode, &targets, &temp_dir).await,
            Mode::Large(mode) => large::run(mode, &targets, &temp_dir).await,
            Mode::Snapshots(mode) => snapshots::run(mode, &targets, &temp_dir).await,
            Mode::Proxy(mode) => proxy::run(mode, &targets, &temp_dir).await,
            Mode::Backup(mode) => backup::run(mode, &targets[0], &temp_dir).await,
            Mode::Overload(mode) => overload::run(mode, &targets, &temp_dir).await,
            Mode::Idle(mode) => idle::run(mode, &targets, &temp_dir).await,
            Mode::Resync(mode) => resync::run(mode, &targets, &temp_dir).await,
        }
    })
}

fn targets(args: &Args) -> Result<Vec<Target>> {
    // These modes add gigabytes of history to gigabytes of data.
    let quota_gib: u64 =
        if matches!(args.mode, Mode::Cold(_) | Mode::Scale(_) | Mode::Pods(_) | Mode::Large(_)) {
            64
        } else {
            8
        };
    let quota = format!("--quota-backend-bytes={}", quota_gib << 30);
    let only = if matches!(args.mode, Mode::Backup(_)) { Some("ours") } else { args.only.as_deref() };
    let wanted = |name: &str| only.is_none_or(|only| only == name);
    let mut all = Vec::new();
    if wanted("etcd") {
        all.push(Target {
            name: "etcd".into(),
            binary: args.etcd.clone().map_or_else(|| real_etcd("etcd"), Ok)?,
            flags: vec![quota.clone(), "--log-level=error".into()],
        });
    }
    if wanted("ours") {
        all.push(Target {
            name: "ours".into(),
            binary: args.ours.clone().unwrap_or_else(trilith_binary),
            flags: std::iter::once(quota).chain(args.flag.iter().cloned()).collect(),
        });
    }
    if all.is_empty() {
        return Err(
            format!("--only={}: expected etcd or ours", args.only.as_deref().unwrap_or_default()).into()
        );
    }
    Ok(all)
}
