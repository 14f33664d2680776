//! Flips bits in the store and the log of one of three members under load. No answer may be wrong, and without any
//! help the files must end up intact, the hashes equal and the alarms cleared.
//!
//! *Other requests* are puts and gets of a key that is always in memory. Their latency is measured at each member,
//! before the flips and until the member reports that its store is intact.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use clap::ValueEnum;
use tokio::task::{spawn_blocking, spawn_local};
use tokio::time::{sleep, timeout};
use trilith_proto::etcdserverpb::*;
use trilith_proto::mvccpb::Event;
use trilith_system::agreement::RECOVERY_TIMEOUT;
use trilith_system::client::{Client, frame, path};
use trilith_system::cluster::{Cluster, Network};
use trilith_system::latency::Latencies;
use trilith_system::member::cleared_path;
use trilith_system::{Result, eventually, on_own_thread};
use trilith_testkit::Rng;

use crate::check::history;
use crate::etcdutl::etcdutl;
use crate::flips;
use crate::owners::Owners;

/// The number of the damaged member. Unless it leads, the next one does.
const VICTIM: usize = 0;
/// A watcher reads the history up to this revision from the damaged member.
const WATCHED_REVISION: i64 = 20;
const REQUEST_PAUSE: Duration = Duration::from_millis(5);
const POLL_PAUSE: Duration = Duration::from_millis(200);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The cases, separated by commas. Each has a new cluster.
    #[arg(long, value_delimiter = ',', default_value = "follower,leader,compacting,stopped,killed,unusable")]
    cases: Vec<Case>,
    /// Number of keys, with about 600 bytes each.
    #[arg(long, default_value_t = 100_000)]
    keys: usize,
    /// Number of flipped bits in the store.
    #[arg(long, default_value_t = 900)]
    store_bits: usize,
    /// Number of flipped bits in the log.
    #[arg(long, default_value_t = 100)]
    log_bits: usize,
    /// Seconds of measurement before the flips.
    #[arg(long, default_value_t = 10)]
    calm_seconds: u64,
    /// Fail if the p99 of other requests grows by a greater factor at any member.
    #[arg(long)]
    max_p99_ratio: Option<f64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Case {
    /// A running follower.
    Follower,
    /// The running leader.
    Leader,
    /// A running follower, while the history is compacted every few seconds.
    Compacting,
    /// A follower after a graceful shutdown.
    Stopped,
    /// The leader after SIGKILL.
    Killed,
    /// A stopped follower with all flips in the store's meta pages. It must fetch a whole store.
    Unusable,
}

pub(crate) async fn run(args: &Args, server: &Path, dir: &Path, seed: u64) -> Result<()> {
    let started = Instant::now();
    let mut ratio = 0.0_f64;
    // Only the scrub finds the flips that no request meets.
    let flags = ["--trilith-scrub-interval=30s"];
    for &case in &args.cases {
        println!("  {case:?}:");
        let mut cluster = Cluster::new(server, &cleared_path(dir, "cluster")?, 3, &flags, Network::Loopback)?
            .alternate_io_threads();
        let mut rng = Rng::new(seed.wrapping_add(case as u64));
        ratio = ratio.max(run_case(args, case, &mut cluster, &mut rng).await?);
    }
    println!(
        "killtest: {} flipped bits repaired in {} cases; p99 of other requests at most {ratio:.2} times as long; \
         seed {seed}; {:.1?}",
        args.store_bits + args.log_bits,
        args.cases.len(),
        started.elapsed()
    );
    if args.max_p99_ratio.is_some_and(|max| ratio > max) {
        return Err(format!("a factor of {ratio:.2} exceeds --max-p99-ratio").into());
    }
    Ok(())
}

/// Returns the greatest factor by which the p99 of other requests grew at a member.
async fn run_case(args: &Args, case: Case, cluster: &mut Cluster, rng: &mut Rng) -> Result<f64> {
    cluster.ready().await?;
    let owners = Owners::start(cluster, args.keys, case == Case::Compacting, rng).await?;
    // After a restart, the keys are in the file and not in the cache.
    cluster.stop(VICTIM).await?;
    cluster.ready().await?;
    move_leader(cluster, if matches!(case, Case::Leader | Case::Killed) { VICTIM } else { VICTIM + 1 })
        .await?;
    let mut serving: Vec<_> = cluster.addresses().into_iter().enumerate().collect();
    if matches!(case, Case::Stopped | Case::Killed | Case::Unusable) {
        serving.remove(VICTIM);
    }
    let calm = async {
        sleep(Duration::from_secs(args.calm_seconds)).await;
        Ok(())
    };
    let before = measure(&serving, calm).await?;

    damage(args, case, cluster, Rng::new(rng.next())).await?;
    let damaged_at = Instant::now();
    let during = measure(&serving, await_repair(args, case, cluster)).await?;
    println!("    the member serves an intact store after {:.1?}", damaged_at.elapsed());
    let mut worst = 0.0_f64;
    for (((index, _), mut before), mut during) in serving.into_iter().zip(before).zip(during) {
        let ratio = during.quantile_ms(0.99) / before.quantile_ms(0.99);
        println!("    m{index} before: {}", before.describe());
        println!("    m{index} during: {}; p99 x {ratio:.2}", during.describe());
        worst = worst.max(ratio);
    }

    eventually("the running member's files are intact", async || verify_copy(cluster).await.map(|()| true))
        .await?;
    println!("    all files are intact after {:.1?}", damaged_at.elapsed());
    report_method(case, cluster).await?;
    println!("    {}", owners.finish(cluster).await?);
    for index in 0..cluster.members.len() {
        eventually("no alarm is left", async || Ok(cluster.status(index).await?.errors.is_empty())).await?;
    }
    cluster.stop(VICTIM).await?;
    let launch = &cluster.launches[VICTIM];
    etcdutl(&launch.binary, &["verify"], &launch.data_dir()).await?;
    Ok(worst)
}

async fn move_leader(cluster: &Cluster, to: usize) -> Result<()> {
    let moved = async || {
        let mut client = Client::connect(cluster.launches[cluster.leader().await?].client).await?;
        let request = MoveLeaderRequest { target_id: cluster.ids[to] };
        client.call::<_, MoveLeaderResponse>(path::MOVE_LEADER, &request).await?;
        Ok(cluster.leader().await? == to)
    };
    eventually(&format!("m{to} leads"), moved).await
}

async fn damage(args: &Args, case: Case, cluster: &mut Cluster, mut rng: Rng) -> Result<()> {
    match case {
        // A flip reads a byte and writes it back. The member must not write in between.
        Case::Follower | Case::Leader | Case::Compacting => cluster.suspend(VICTIM),
        Case::Stopped | Case::Unusable => cluster.stop(VICTIM).await?,
        Case::Killed => {
            cluster.kill(VICTIM)?;
            // The election is no cost of the repair.
            move_leader(cluster, VICTIM + 1).await?;
        }
    }
    let (data_dir, store_bits, log_bits) =
        (cluster.launches[VICTIM].data_dir(), args.store_bits, args.log_bits);
    let flip = move || {
        let in_store = if case == Case::Unusable { flips::in_meta_pages } else { flips::in_store };
        in_store(&data_dir, store_bits, &mut rng)?;
        flips::in_log(&data_dir, log_bits, &mut rng)
    };
    spawn_blocking(flip).await??;
    cluster.resume(VICTIM);
    Ok(())
}

async fn await_repair(args: &Args, case: Case, cluster: &mut Cluster) -> Result<()> {
    // The metrics do not count repairs before the start.
    let counted = cluster.members[VICTIM].is_some() && args.store_bits > 0;
    cluster.ready().await?;
    if case != Case::Compacting
        && first_events(cluster, VICTIM).await? != first_events(cluster, VICTIM + 1).await?
    {
        return Err("a watcher of the damaged member got wrong events".into());
    }
    let repaired = async || {
        sleep(POLL_PAUSE).await;
        Ok(cluster.status(VICTIM).await?.errors.is_empty()
            && (!counted || repairs(cluster).await? != (0.0, 0.0)))
    };
    eventually("the store is repaired", repaired).await
}

/// Watches the start of the history. Retries, since a watch fails if it waits too long for a repair.
async fn first_events(cluster: &Cluster, index: usize) -> Result<Vec<Event>> {
    let mut events = Vec::new();
    let complete = async || {
        let mut client = Client::connect(cluster.launches[index].client).await?;
        let mut revisions = timeout(RECOVERY_TIMEOUT, history(&mut client, 2, WATCHED_REVISION)).await??;
        revisions.retain(|revision, _| *revision <= WATCHED_REVISION);
        events.extend(revisions.into_values().flatten());
        Ok(true)
    };
    eventually("a watcher has read the history", complete).await?;
    Ok(events)
}

/// The numbers of pages and of whole stores that the member has replaced.
async fn repairs(cluster: &Cluster) -> Result<(f64, f64)> {
    let pages = cluster.metric(VICTIM, "trilith_repaired_pages_total").await?;
    Ok((pages, cluster.metric(VICTIM, "trilith_repaired_stores_total").await?))
}

/// Prints how the member was repaired. A page of leases may need a whole store, but most pages must not.
async fn report_method(case: Case, cluster: &Cluster) -> Result<()> {
    let log = std::fs::read_to_string(cluster.launches[VICTIM].log_path())?;
    for line in log.lines().filter(|line| line.contains("repaired the data directory from a peer")) {
        let line: serde_json::Value = serde_json::from_str(line)?;
        println!("    at its start, the member fetched a peer's {}", line["source"]);
    }
    let (pages, stores) = repairs(cluster).await?;
    println!("    while it ran, the member replaced {pages} pages and {stores} whole stores");
    if stores > 0.0 && pages == 0.0 && matches!(case, Case::Follower | Case::Leader) {
        return Err("the member fetched a whole store instead of the damaged pages".into());
    }
    Ok(())
}

/// Verifies the files as a crash would leave them. A restart might repair what the running member has missed.
async fn verify_copy(cluster: &Cluster) -> Result<()> {
    sleep(Duration::from_secs(1)).await;
    let launch = &cluster.launches[VICTIM];
    let copy = cleared_path(&launch.dir, "copy")?;
    let mut command = Command::new("cp");
    command.args(["-r", "--sparse=always"]).arg(launch.data_dir()).arg(&copy);
    cluster.suspend(VICTIM);
    let status = spawn_blocking(move || command.status()).await;
    cluster.resume(VICTIM);
    if !status??.success() {
        return Err(format!("cannot copy the data directory to {}", copy.display()).into());
    }
    etcdutl(&launch.binary, &["verify"], &copy).await.map(drop)
}

/// The latencies of other requests at each of these members while `work` runs.
async fn measure(
    members: &[(usize, SocketAddr)],
    work: impl Future<Output = Result<()>>,
) -> Result<Vec<Latencies>> {
    let working = Arc::new(());
    let mut clients = Vec::new();
    for &(_, address) in members {
        let working = Arc::downgrade(&working);
        clients.push(spawn_local(on_own_thread(async move || other_requests(address, working).await)));
    }
    work.await?;
    drop(working);
    let mut latencies = Vec::new();
    for client in clients {
        latencies.push(client.await??);
    }
    Ok(latencies)
}

/// The latency of a request includes its retries.
async fn other_requests(address: SocketAddr, working: Weak<()>) -> Result<Latencies> {
    let mut client = Client::connect(address).await?;
    let put = frame(&PutRequest { key: "other".into(), ..Default::default() });
    let get = frame(&RangeRequest { key: "other".into(), ..Default::default() });
    let mut latencies = Latencies::default();
    loop {
        for (path, request) in [(path::PUT, &put), (path::RANGE, &get)] {
            let sent = Instant::now();
            while client.unary_frame(path, request.clone()).await?.code != 0 && working.strong_count() > 0 {
                sleep(REQUEST_PAUSE).await;
            }
            latencies.add(sent.elapsed());
            sleep(REQUEST_PAUSE).await;
        }
        if working.strong_count() == 0 {
            return Ok(latencies);
        }
    }
}
