//! Measures the longest latency while all kinds of maintenance run at once.
//!
//! Four clients of each kind (put, linearizable get, serializable get) send one request after another, on their own
//! thread. The first measurement is a baseline without maintenance. Then another thread requests a physical
//! compaction, a defragmentation, a snapshot, a list of all keys and a hash, all at the same time. A control thread
//! writing directly to the same disk (`disk.rs`) shows which latency the disk itself causes.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use trilith_benches::target::{Target, delete};
use trilith_load::{Schedule, Turn, drive};
use trilith_proto::etcdserverpb::*;
use trilith_system::client::{Client, path};
use trilith_system::latency::Latencies;
use trilith_system::load::{self, Dataset, RequestKind};
use trilith_system::{Result, block_on};
use trilith_testkit::Rng;

use crate::disk;

/// The number of clients of each kind.
const CLIENTS_PER_KIND: usize = 4;
/// The pause of a client after each answer, for a moderate load.
const PAUSE: Duration = Duration::from_millis(1);

#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct Args {
    /// Amount of keys and values to load, in megabytes. Every second key is then deleted.
    #[arg(long, default_value_t = 1300)]
    megabytes: u64,
    /// Size of each value in bytes.
    #[arg(long, default_value_t = 1024)]
    value_bytes: usize,
    /// Seconds of the baseline.
    #[arg(long, default_value_t = 10)]
    quiet: u64,
    /// Number of maintenance rounds. The first has most to do.
    #[arg(long, default_value_t = 2)]
    storms: usize,
}

const KINDS: [(RequestKind, &str); 3] = [
    (RequestKind::Put, "put"),
    (RequestKind::Range, "linearizable get"),
    (RequestKind::RangeSerializable, "serializable get"),
];

pub(crate) async fn run(args: &Args, targets: &[Target], dir: &Path) -> Result<()> {
    let data = Dataset::random(args.megabytes * 1_000_000 / (8 + args.value_bytes as u64), args.value_bytes);
    for target in targets {
        let running = target.start(dir).await?;
        load::fill(running.server(), data).await?;
        delete(&running, data, |n| n % 2 == 1).await?;
        let status = running.status().await?;
        println!(
            "\n{}: {} keys loaded, half of them deleted; dbSize {} MB",
            target.name,
            data.keys,
            status.db_size / 1_000_000
        );
        let address = running.launch.client;
        let time = Duration::from_secs(args.quiet);
        let quiet = measure_during(address, data, dir, async move {
            tokio::time::sleep(time).await;
            Ok(())
        });
        print("baseline", quiet?);
        for n in 0..args.storms {
            let begin = Instant::now();
            let latencies = measure_during(address, data, dir, run_maintenance(address))?;
            println!("  maintenance {}, {:.1} s:", n + 1, begin.elapsed().as_secs_f64());
            print("during", latencies);
        }
        let status = running.status().await?;
        let (size, used) = (status.db_size / 1_000_000, status.db_size_in_use / 1_000_000);
        println!("  dbSize {size} MB, in use {used} MB");
        running.member.kill()?;
    }
    Ok(())
}

pub(crate) fn print(phase: &str, latencies: Vec<Latencies>) {
    let names = KINDS.iter().map(|(_, name)| *name).chain(["direct disk write"]);
    for (name, mut latencies) in names.zip(latencies) {
        println!("    {phase:9} {name:17} {}", latencies.describe());
    }
}

/// Runs clients until `work` is done on another thread. Returns the latencies of each kind of client, and then those
/// of direct writes in `dir`.
pub(crate) fn measure_during(
    address: SocketAddr,
    data: Dataset,
    dir: &Path,
    work: impl Future<Output = Result<()>> + Send,
) -> Result<Vec<Latencies>> {
    let (file, stop) = (disk::prepare(dir)?, AtomicBool::new(false));
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| disk::write(&file, &stop));
        let callers = scope.spawn(|| block_on(callers(address, data, &stop)));
        let done = scope.spawn(|| block_on(work)).join();
        stop.store(true, Ordering::Relaxed);

        done.map_err(|_| "the worker panicked")??;
        let mut latencies = callers.join().map_err(|_| "the callers panicked")??;
        latencies.push(writer.join().map_err(|_| "the writer panicked")??);
        Ok(latencies)
    })
}

async fn callers(address: SocketAddr, data: Dataset, stop: &AtomicBool) -> Result<Vec<Latencies>> {
    let latencies = RefCell::new(vec![Latencies::default(); KINDS.len()]);
    let value = Bytes::from(Rng::new(1).bytes(data.value_bytes));
    let call = async |client: &mut Client, turn: Turn| -> Result<()> {
        let (kind, key) = (turn.client % KINDS.len(), Rng::new(turn.number).below_u64(data.keys));
        let (path, request) = load::request(KINDS[kind].0, key, value.clone());
        let answer = client.unary_frame(path, request).await?;
        if answer.code != 0 {
            return Err(format!("{path}: {}", answer.message).into());
        }
        latencies.borrow_mut()[kind].add(turn.start.elapsed());
        Ok(())
    };

    let mut clients = load::connect(address, KINDS.len() * CLIENTS_PER_KIND).await?;
    drive(&mut clients, Schedule::Paused(PAUSE), |_, _| !stop.load(Ordering::Relaxed), call).await?;
    Ok(latencies.take())
}

/// Runs all kinds of maintenance at once, each over its own connection, and prints their durations.
async fn run_maintenance(address: SocketAddr) -> Result<()> {
    let mut client = Client::connect(address).await?;
    let status: StatusResponse = client.call(path::STATUS, &StatusRequest::default()).await?;
    let revision = status.header.map_or(0, |header| header.revision);
    let compaction = CompactionRequest { revision, physical: true };
    let list = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    let tasks = [
        ("compaction", spawn_call(address, path::COMPACT, compaction)),
        ("defragment", spawn_call(address, path::DEFRAGMENT, DefragmentRequest::default())),
        ("snapshot", spawn_call(address, path::SNAPSHOT, SnapshotRequest::default())),
        ("list", spawn_call(address, path::RANGE, list)),
        ("hash", spawn_call(address, path::HASH_KV, HashKvRequest::default())),
    ];
    for (name, task) in tasks {
        let (time, bytes) = task.await?.map_err(|e| format!("{name}: {e}"))?;
        println!("    {name}: {:.2} s, {} MB", time.as_secs_f64(), bytes / 1_000_000);
    }
    Ok(())
}

type TimedCall = tokio::task::JoinHandle<Result<(Duration, u64)>>;

fn spawn_call<M: prost::Message + 'static>(address: SocketAddr, path: &'static str, request: M) -> TimedCall {
    tokio::task::spawn_local(async move {
        let mut client = Client::connect(address).await?;
        let begin = Instant::now();
        let bytes = client.drain(path, &request).await?;
        Ok((begin.elapsed(), bytes))
    })
}
