//! Measures a store that is larger than memory: the same data without a limit, and then in a memory cgroup.
//!
//! Each phase does all its reads before its random puts, whose checkpoints would compete with the reads for the disk.

use std::fs::File;
use std::io::{self, BufReader};
use std::path::Path;
use std::time::Duration;

use rustix::fs::{Advice, fadvise};
use trilith_benches::stats::median;
use trilith_benches::target::{ONE_CLIENT, Running, Target};
use trilith_system::cgroup::Cgroup;
use trilith_system::load::{self, Concurrency, Dataset, Measurement, RequestKind, Server};
use trilith_system::member::Launch;
use trilith_system::{Result, host, on_own_thread};

use crate::rounds::{Rounds, describe, medians, parse_seconds};

const VALUE_BYTES: usize = 1024;
const RANDOM_CLIENTS: Concurrency = Concurrency { connections: 10, in_flight: 50 };
/// The hot keys are the first keys of the data.
const HOT_DATA: Dataset = Dataset::random(16, VALUE_BYTES);
/// The pause of a client of the hot keys after each answer.
const HOT_PAUSE: Duration = Duration::from_millis(1);

#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    rounds: Rounds,
    /// Number of keys, each with a value of 1 KiB.
    #[arg(long, default_value_t = 3_000_000)]
    #[arg(value_parser = clap::value_parser!(u64).range(HOT_DATA.keys..=100_000_000))]
    keys: u64,
    /// Memory limit in megabytes. Default: a quarter of the keys and values.
    #[arg(long)]
    limit_megabytes: Option<u32>,
    /// Load the keys under the memory limit too.
    #[arg(long)]
    load_limited: bool,
    /// Seconds of random gets that fill the caches before each phase. Default: twice --seconds.
    #[arg(long, value_parser = parse_seconds)]
    warm_up: Option<Duration>,
}

impl Args {
    fn data(&self) -> Dataset {
        Dataset::random(self.keys, VALUE_BYTES)
    }

    fn limit_bytes(&self) -> u64 {
        let quarter = self.keys * (8 + VALUE_BYTES as u64) / 4;
        self.limit_megabytes.map_or(quarter, |megabytes| u64::from(megabytes) * 1_000_000)
    }
}

/// The medians with or without the limit.
struct Phase {
    gets: Measurement,
    /// The hot keys while the random gets run.
    hot: HotP99,
    puts: Measurement,
}

struct HotP99 {
    get_ms: f64,
    put_ms: f64,
}

pub(crate) async fn run(args: &Args, targets: &[Target], dir: &Path) -> Result<()> {
    // Fails before the long load if memory cannot be limited.
    drop(Cgroup::memory("memory", args.limit_bytes())?);
    for target in targets {
        let Some(running) = load_keys(args, target, dir).await? else { continue };
        println!("{}: no limit", target.name);
        let warm = measure_phase(args, &running).await?;
        running.member.terminate().await?;
        for_each_file(&running.launch.dir, evict)?;
        println!("{}: restarting with the limit", target.name);
        let phase = async |running: &Running| measure_phase(args, running).await;
        let Some(cold) = with_limit(args, &running.launch, phase).await? else { continue };
        println!(
            "{}: limit / no limit: get rate {:.3}, put rate {:.3}; \
             beside random gets, p99 of hot gets {:.2}, of hot puts {:.2}",
            target.name,
            cold.gets.rate / warm.gets.rate,
            cold.puts.rate / warm.puts.rate,
            cold.hot.get_ms / warm.hot.get_ms,
            cold.hot.put_ms / warm.hot.put_ms,
        );
    }
    Ok(())
}

/// Returns a server without a limit that has all keys in memory, or None if loading under the limit failed.
async fn load_keys(args: &Args, target: &Target, dir: &Path) -> Result<Option<Running>> {
    let how = if args.load_limited { "with" } else { "without" };
    let megabytes = args.limit_bytes() / 1_000_000;
    println!("\n{}: loading {} keys {how} the limit of {megabytes} MB", target.name, args.keys);
    let fill = async |running: &Running| {
        println!("  load: {}", describe(&load::fill(running.server(), args.data()).await?));
        print_sizes(running).await
    };
    let launch = target.launch(dir)?;
    if args.load_limited {
        if with_limit(args, &launch, fill).await?.is_none() {
            return Ok(None);
        }
        // Cached pages stay charged to the cgroup that first used them.
        for_each_file(&launch.dir, evict)?;
        for_each_file(&launch.dir, preload)?;
    }
    let running = Running { member: launch.start().await?, launch };
    if !args.load_limited {
        fill(&running).await?;
    }
    Ok(Some(running))
}

/// Starts a server under the limit, runs `work` and kills the server. If the server runs out of memory or does not
/// serve, prints that as the result and returns None.
async fn with_limit<T>(
    args: &Args,
    launch: &Launch,
    work: impl AsyncFnOnce(&Running) -> Result<T>,
) -> Result<Option<T>> {
    // Declared before the server, so that it is dropped after it.
    let cgroup = Cgroup::memory("memory", args.limit_bytes())?;
    let launch = Launch { command_prefix: cgroup.command_prefix(), ..launch.clone() };
    let mut running = Running { member: launch.spawn()?, launch };
    let (stage, outcome) = match running.member.ready().await {
        Ok(time) => {
            println!("  ready after {time:.1?}");
            ("under load", work(&running).await)
        }
        Err(error) => ("at startup", Err(error)),
    };
    if cgroup.oom_killed()? {
        println!("  result: killed for lack of memory {stage}");
        return Ok(None);
    }
    // Any other exit is an error.
    running.member.kill()?;
    Ok(outcome.inspect_err(|error| println!("  result: does not serve {stage}: {error}")).ok())
}

async fn measure_phase(args: &Args, running: &Running) -> Result<Phase> {
    let time = args.warm_up.unwrap_or(args.rounds.time * 2);
    let warm_up =
        load::run(running.server(), RequestKind::Range, RANDOM_CLIENTS, args.data(), Duration::ZERO, time);
    println!("    warm-up: {}", describe(&warm_up.await?));
    let gets = measure_random(args, running, RequestKind::Range, "random gets").await?;
    let alone = measure_hot(args, running, false).await?;
    let hot = measure_hot(args, running, true).await?;
    let (get_ratio, put_ratio) = (hot.get_ms / alone.get_ms, hot.put_ms / alone.put_ms);
    println!("  hot keys, beside / alone: get p99 {get_ratio:.2}, put p99 {put_ratio:.2}");
    let puts = measure_random(args, running, RequestKind::Put, "random puts").await?;
    print_sizes(running).await?;
    Ok(Phase { gets, hot, puts })
}

async fn random_round(args: &Args, running: &Running, kind: RequestKind) -> Result<Measurement> {
    let rounds = args.rounds;
    load::run(running.server(), kind, RANDOM_CLIENTS, args.data(), rounds.warm_up(), rounds.time).await
}

async fn measure_random(
    args: &Args,
    running: &Running,
    kind: RequestKind,
    name: &str,
) -> Result<Measurement> {
    let mut rounds = Vec::new();
    for number in args.rounds.numbers() {
        let round = random_round(args, running, kind).await?;
        println!("    round {number}: {}", describe(&round));
        rounds.push(round);
    }
    let result = medians(&rounds);
    println!("  {name}: {}", describe(&result));
    Ok(result)
}

async fn hot_round(rounds: Rounds, running: &Running) -> Result<HotP99> {
    let (launch, pid) = (running.launch.clone(), running.member.pid());
    on_own_thread(async move || {
        let paced = |kind| {
            let server = Server::single(launch.client, pid, &launch.dir);
            load::run_paced(server, kind, ONE_CLIENT, HOT_DATA, rounds.warm_up(), rounds.time, HOT_PAUSE)
        };
        let (gets, puts) = tokio::try_join!(paced(RequestKind::Range), paced(RequestKind::Put))?;
        Ok(HotP99 { get_ms: gets.p99_us / 1000.0, put_ms: puts.p99_us / 1000.0 })
    })
    .await
}

async fn measure_hot(args: &Args, running: &Running, beside_gets: bool) -> Result<HotP99> {
    let mut rounds = Vec::new();
    for number in args.rounds.numbers() {
        let hot = hot_round(args.rounds, running);
        let round = match beside_gets {
            true => tokio::try_join!(hot, random_round(args, running, RequestKind::Range))?.0,
            false => hot.await?,
        };
        println!("    round {number}: get p99 {:.2} ms, put p99 {:.2} ms", round.get_ms, round.put_ms);
        rounds.push(round);
    }
    let get_ms = median(rounds.iter().map(|round| round.get_ms));
    let put_ms = median(rounds.iter().map(|round| round.put_ms));
    let name = if beside_gets { "beside random gets" } else { "alone" };
    println!("  hot keys {name}: get p99 {get_ms:.2} ms, put p99 {put_ms:.2} ms");
    Ok(HotP99 { get_ms, put_ms })
}

async fn print_sizes(running: &Running) -> Result<()> {
    let peak = host::usage(running.member.pid())?.peak_rss_bytes / 1_000_000;
    println!("  peak resident set {peak} MB, dbSize {} MB", running.status().await?.db_size / 1_000_000);
    Ok(())
}

fn for_each_file(dir: &Path, action: fn(File) -> io::Result<()>) -> Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            for_each_file(&path, action)?;
        } else {
            File::open(&path).and_then(action).map_err(|e| format!("{}: {e}", path.display()))?;
        }
    }
    Ok(())
}

/// Drops a file from the page cache. The kernel drops only clean pages, so the file is synced first.
fn evict(file: File) -> io::Result<()> {
    file.sync_all()?;
    Ok(fadvise(&file, 0, None, Advice::DontNeed)?)
}

/// Reads a file into the page cache.
fn preload(file: File) -> io::Result<()> {
    io::copy(&mut BufReader::with_capacity(1 << 20, file), &mut io::sink()).map(drop)
}
