//! Kills a server under load, again and again, and checks that no acknowledged write is lost.
//!
//! `killtest --rounds 200` prints its seed. In each round, 64 clients read and write, SIGKILL comes at a random time,
//! the server starts again on the same directory (and is sometimes killed while starting), and all answers are
//! checked.
//!
//! `killtest --members 3` injects more kinds of faults into a cluster: see `cluster.rs`. With `--rolling`, it restarts
//! the members in turn instead. `killtest --million` measures the start with a million keys.
//!
//! `killtest backup` tests the continuous backup, `killtest repair` the repair of damaged files, and `killtest limits`
//! that no client can exhaust a member's memory.

mod backup;
mod check;
mod cluster;
mod etcdutl;
mod flips;
mod holders;
mod limits;
mod owners;
mod repair;
mod writes;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::rc::Rc;
use std::time::{Duration, Instant};

use clap::{Parser, Subcommand};
use trilith_proto::etcdserverpb::*;
use trilith_system::client::{Client, path};
use trilith_system::member::{Launch, Member, trilith_binary};
use trilith_system::{Result, block_on, host, load};
use trilith_testkit::{IO_THREADS, Rng, TempDir, seed};

use check::Model;
use writes::Round;

const MILLION: u64 = 1_000_000;
/// The TTL of leases, longer than a run.
const LEASE_SECONDS: i64 = 100_000;

#[derive(Debug, Parser)]
#[command(about = "Kills a server under load and checks that no acknowledged write is lost")]
#[command(args_conflicts_with_subcommands = true)]
struct Args {
    #[command(subcommand)]
    mode: Option<Mode>,
    /// Number of rounds.
    #[arg(long, default_value_t = 200)]
    rounds: usize,
    /// Seed of the run. Default: 1, or as TRILITH_SEED says. The exact times of the kills depend on the machine.
    #[arg(long, global = true)]
    seed: Option<u64>,
    /// Number of concurrent clients.
    #[arg(long, default_value_t = 64)]
    clients: usize,
    /// Server binary. Default: Trilith, beside this program.
    #[arg(long, global = true)]
    server: Option<PathBuf>,
    /// Values of --trilith-wal-io that take turns, separated by commas. Empty: omit the flag.
    #[arg(long, default_value = "uring,sync")]
    wal_io: String,
    /// Maximum time from the start of the load to the kill, in milliseconds.
    #[arg(long, default_value_t = 250)]
    load_ms_max: u64,
    /// Directory for the data.
    #[arg(long = "folder", default_value_os_t = std::env::temp_dir(), global = true)]
    dir: PathBuf,
    /// Number of members; 1 is a single server.
    #[arg(long, default_value_t = 1)]
    members: usize,
    /// Directory with a separate file system for each member of a cluster, at m0, m1, ...: this also tests full disks.
    #[arg(long)]
    disks: Option<PathBuf>,
    /// Give each member of a cluster its own network namespace. This program must be root and run in a network
    /// namespace of its own.
    #[arg(long)]
    namespaces: bool,
    /// Restart the members of a cluster in turn instead. No request may fail.
    #[arg(long)]
    rolling: bool,
    /// Let the clients of a cluster pause after each write, so that the data of many rounds fits on the disks.
    #[arg(long)]
    steady: bool,
    /// Load a million keys, kill the server, and measure its next starts.
    #[arg(long)]
    million: bool,
}

#[derive(Debug, Subcommand)]
enum Mode {
    /// Kills members and cuts off the backup's target, then restores random revisions.
    Backup(backup::Args),
    /// Flips bits in the files of one member, which must repair them.
    Repair(repair::Args),
    /// Sends large and many requests to three members with a memory limit. Needs a writable memory cgroup.
    Limits(limits::Args),
    /// Lets random clients hold memory of a member under a limit. It must count that memory, and serve a bystander.
    Holders(holders::Args),
}

impl Args {
    /// Starts the server with the next value of `--wal-io`. Does not wait for it.
    fn spawn(&self, launch: &mut Launch) -> Result<Member> {
        let choices: Vec<&str> = self.wal_io.split(',').filter(|choice| !choice.is_empty()).collect();
        launch.flags = match choices.len() {
            0 => Vec::new(),
            n => vec![format!("--trilith-wal-io={}", choices[launch.starts.get() % n])],
        };
        launch.spawn()
    }
}

fn main() -> Result<ExitCode> {
    let args = Args::parse();
    let seed = args.seed.unwrap_or_else(|| seed(1));
    let mut temp_dir = TempDir::try_below(&args.dir, "killtest")?;
    println!("killtest: seed {seed}; {}", host::describe(&temp_dir));
    let server = args.server.clone().unwrap_or_else(trilith_binary);
    let outcome = match &args.mode {
        Some(Mode::Backup(mode)) => block_on(backup::run(mode, &server, &temp_dir, seed)),
        Some(Mode::Repair(mode)) => block_on(repair::run(mode, &server, &temp_dir, seed)),
        Some(Mode::Holders(mode)) => holders::run(mode, &server, &temp_dir, seed),
        Some(Mode::Limits(mode)) => limits::run(mode, &server, &temp_dir),
        None if args.million => block_on(million(&args, &server, &temp_dir)),
        None if args.members > 1 => cluster::run(&cluster::Plan {
            server: &server,
            dir: args.disks.as_deref().unwrap_or(&temp_dir),
            may_fill: args.disks.is_some(),
            members: args.members,
            rounds: args.rounds,
            clients: args.clients,
            seed,
            namespaces: args.namespaces,
            rolling: args.rolling,
            steady: args.steady,
        }),
        None => block_on(rounds(&args, &server, seed, &temp_dir)),
    };
    let Err(error) = outcome else { return Ok(ExitCode::SUCCESS) };
    temp_dir.keep();
    eprintln!("{error}\nseed {seed} failed; data and log are in {}", temp_dir.display());
    Ok(ExitCode::FAILURE)
}

async fn rounds(args: &Args, server: &Path, seed: u64, temp_dir: &Path) -> Result<()> {
    let begin = Instant::now();
    let mut rng = Rng::new(seed);
    let mut launch = Launch::new(server, temp_dir.to_owned(), &[])?;
    // Each value lasts for two starts, so that it meets both ways to write the log.
    launch.io_threads = IO_THREADS.iter().flat_map(|&threads| [threads; 2]).collect();
    let mut model = Model::new();
    let (mut acknowledged, mut found, mut lost) = (0, 0, 0);
    let mut slowest = Duration::ZERO;
    let mut member = start(args, &mut launch).await?.0;
    for round in 1..=args.rounds {
        let loaded = launch.describe_io_threads();
        let outcome = async {
            let state = load_and_kill(args, member, &model, &mut rng, round).await?;
            if rng.chance(20) {
                // This kill hits the server while it starts.
                let starting = args.spawn(&mut launch)?;
                tokio::time::sleep(Duration::from_micros(rng.below_u64(80_000))).await;
                starting.kill()?;
            }
            let (next, time) = start(args, &mut launch).await?;
            let clients = load::connect(launch.client, 4).await?;
            let (writes, reads) = (state.writes.take(), state.reads.take());
            let tally = model.check(&clients, &writes, &reads, state.max_revision.get()).await?;
            check_lease(&mut clients[0].clone(), round).await?;
            Ok::<_, trilith_system::Error>((next, time, tally))
        };
        let (next, time, tally) = outcome.await.map_err(|e| {
            format!(
                "round {round}, loaded with {loaded}, restarted with {}: {e}",
                launch.describe_io_threads()
            )
        })?;
        member = next;
        slowest = slowest.max(time);
        acknowledged += tally.acknowledged;
        found += tally.unanswered_found;
        lost += tally.unanswered_lost;
        if round % 20 == 0 {
            println!("  round {round}: {acknowledged} acknowledged writes, revision {}", model.revision);
        }
    }
    member.kill()?;
    println!(
        "killtest: {} rounds, {} starts, {acknowledged} acknowledged writes verified; unanswered writes: \
         {found} applied, {lost} not applied; slowest start {:.0} ms; seed {seed}; {:.1} s",
        args.rounds,
        launch.starts.get(),
        slowest.as_secs_f64() * 1e3,
        begin.elapsed().as_secs_f64()
    );
    Ok(())
}

async fn start(args: &Args, launch: &mut Launch) -> Result<(Member, Duration)> {
    let mut member = args.spawn(launch)?;
    let time = member.ready().await?;
    Ok((member, time))
}

/// Puts load on the server for a random time, then kills it.
async fn load_and_kill(
    args: &Args,
    member: Member,
    model: &Model,
    rng: &mut Rng,
    number: usize,
) -> Result<Rc<Round>> {
    let round = Rc::new(Round::default());
    round.max_revision.set(model.revision);
    let clients = load::connect(member.address, args.clients).await?;
    grant_lease(&mut clients[0].clone(), number).await?;
    let compaction = rng.chance(30).then(|| (clients[0].clone(), model.revision));
    let load = tokio::task::spawn_local(writes::run(clients, round.clone(), Rng::new(rng.next()), number));
    let time = Duration::from_micros(rng.between(15_000, args.load_ms_max as i64 * 1000) as u64);
    tokio::time::sleep(time / 2).await;
    if let Some((mut client, revision)) = compaction {
        let request = CompactionRequest { revision, physical: false };
        // The server refuses a second compaction at the same revision. In any case, no write may be lost.
        client.unary(path::COMPACT, &request).await?;
    }
    tokio::time::sleep(time / 2).await;
    member.kill()?;
    load.await??;
    if let Some(violation) = round.violation.borrow().as_ref() {
        return Err(violation.clone().into());
    }
    Ok(round)
}

async fn grant_lease(client: &mut Client, id: usize) -> Result<()> {
    let request = LeaseGrantRequest { ttl: LEASE_SECONDS, id: id as i64 };
    let granted: LeaseGrantResponse = client.call(path::LEASE_GRANT, &request).await?;
    (granted.ttl == LEASE_SECONDS).then_some(()).ok_or_else(|| format!("granted {granted:?}").into())
}

/// Checks that all granted leases exist.
async fn check_lease(client: &mut Client, newest: usize) -> Result<()> {
    let leases: LeaseLeasesResponse = client.call(path::LEASE_LEASES, &LeaseLeasesRequest {}).await?;
    let mut ids: Vec<i64> = leases.leases.iter().map(|lease| lease.id).collect();
    ids.sort_unstable();
    let expected: Vec<i64> = (1..=newest as i64).collect();
    (ids == expected)
        .then_some(())
        .ok_or_else(|| format!("found leases {ids:?}, expected 1 to {newest}").into())
}

async fn million(args: &Args, server: &Path, temp_dir: &Path) -> Result<()> {
    let mut launch = Launch::new(server, temp_dir.to_owned(), &[])?;
    let (mut member, _) = start(args, &mut launch).await?;
    let server = load::Server::single(launch.client, member.pid(), &launch.dir);
    let loaded = load::fill(server, load::Dataset::small(MILLION)).await?;
    print_memory("loaded", member.pid())?;
    println!(
        "  loaded at {:.0} puts/s, {:.0} bytes written per put",
        loaded.rate,
        loaded.written_per_1000 / 1e3
    );
    for _ in 0..4 {
        member.kill()?;
        let (next, time) = start(args, &mut launch).await?;
        member = next;
        let flags = launch.flags.join(" ");
        println!(
            "  start after SIGKILL to the first linearizable read: {:.0} ms ({flags})",
            time.as_secs_f64() * 1e3
        );
        print_memory("restarted", member.pid())?;
        let mut client = Client::connect(launch.client).await?;
        let request = RangeRequest {
            key: vec![0].into(),
            range_end: vec![0].into(),
            count_only: true,
            ..Default::default()
        };
        let all: RangeResponse = client.call(path::RANGE, &request).await?;
        if all.count != MILLION as i64 {
            return Err(format!("found {} keys, expected {MILLION}", all.count).into());
        }
    }
    member.kill()
}

fn print_memory(when: &str, pid: u32) -> Result<()> {
    let usage = host::usage(pid)?;
    println!(
        "  {when}: {} MB resident, {:.0} bytes of anonymous memory per key",
        usage.rss_bytes >> 20,
        usage.anonymous_bytes as f64 / MILLION as f64
    );
    Ok(())
}
