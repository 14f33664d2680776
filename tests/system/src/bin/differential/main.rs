//! Sends random requests to a real etcd and to Trilith, and compares answers, hashes and events.
//!
//! `differential --ops 100000` prints its seed; `--seed` repeats a run. At a difference, it prints the first differing
//! field and a short list of requests that reproduces it, and exits with status 1.

mod actor;
mod admin;
mod auth;
mod compare;
mod controller;
mod gateway;
mod generate;
mod json;
mod leases;
mod locks;
mod op;
mod run;
mod stream;
mod watch;
mod watchers;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Parser;
use trilith_system::member::trilith_binary;
use trilith_system::{Result, block_on};
use trilith_testkit::{IO_THREADS, Rng, TempDir, real_etcd, seed};

use generate::Generator;
use op::Op;
use run::{Mismatch, Pair, READS_MAX, Setup};

/// The number of times that hashes are compared.
const HASH_ROUNDS: usize = 100;
/// The number of watchers that read the history at the end.
const WATCHERS: usize = 40;
/// The number of programs with locks and elections, and the number of steps of each.
const LOCK_PROGRAMS: usize = 10;
const LOCK_PROGRAM_STEPS: usize = 30;
/// The number of steps with watchers on one stream.
const WATCH_STEPS: usize = 3000;
/// The number of ranges that are compared with their streamed form at the end.
const STREAMS: usize = 500;

#[derive(Debug, Parser)]
#[command(about = "Compares Trilith with a real etcd, request by request")]
struct Args {
    /// Number of requests.
    #[arg(long, default_value_t = 100_000)]
    ops: usize,
    /// Seed of the run. Default: 1, or as TRILITH_SEED says.
    #[arg(long)]
    seed: Option<u64>,
    /// Real etcd 3.7 binary. Default: the one in the directory that ETCD37 names.
    #[arg(long)]
    etcd: Option<PathBuf>,
    /// Trilith binary. Default: the one beside this program.
    #[arg(long)]
    ours: Option<PathBuf>,
    /// Additional flag for Trilith; can be repeated.
    #[arg(long, allow_hyphen_values = true)]
    ours_flag: Vec<String>,
    /// Values of --trilith-io-threads, separated by commas. Each restart of Trilith takes the next one.
    #[arg(long, value_delimiter = ',', default_values_t = IO_THREADS)]
    io_threads: Vec<usize>,
    /// Call Trilith through its gRPC proxy.
    #[arg(long)]
    proxy: bool,
    /// How many times Trilith is killed and started again during the run.
    #[arg(long, default_value_t = 5)]
    restarts: usize,
    /// Number of requests by several users about users, roles and keys.
    #[arg(long, default_value_t = 5000)]
    auth_ops: usize,
    /// Number of requests to the JSON gateway. With --ops 0, only these are compared.
    #[arg(long, default_value_t = 0)]
    json_ops: usize,
    /// Directory for the data.
    #[arg(long = "folder", default_value = "/dev/shm")]
    dir: PathBuf,
    /// Seconds to spend on reducing the list of requests after a difference.
    #[arg(long, default_value_t = 60)]
    shrink_seconds: u64,
}

fn main() -> Result<()> {
    let args = Args::parse();
    let seed = args.seed.unwrap_or_else(|| seed(1));
    println!("differential: {} requests, seed {seed}", args.ops);
    let mut temp_dir = TempDir::try_below(&args.dir, "differential")?;
    let outcome = block_on(differential(&args, seed, &temp_dir));
    if outcome.is_err() {
        temp_dir.keep();
        eprintln!(
            "seed {seed} failed with --io-threads {:?}; data and logs are in {}",
            args.io_threads,
            temp_dir.display()
        );
    }
    outcome
}

async fn differential(args: &Args, seed: u64, temp_dir: &Path) -> Result<()> {
    let setup = Setup {
        etcd: args.etcd.clone().map_or_else(|| real_etcd("etcd"), Ok)?,
        ours: args.ours.clone().unwrap_or_else(trilith_binary),
        ours_flags: args.ours_flag.clone(),
        io_threads: args.io_threads.clone(),
        proxy: args.proxy,
        dir: temp_dir.to_path_buf(),
    };
    if args.json_ops > 0 {
        match json::compare(&setup, seed, args.json_ops).await? {
            Ok(kinds) => println!("  {} requests to the JSON gateway match: {kinds}", args.json_ops),
            Err((sent, mismatch)) => return Err(report(args, &setup, sent, mismatch).await),
        }
    }
    if args.ops > 0 { over_grpc(args, seed, &setup).await } else { Ok(()) }
}

async fn over_grpc(args: &Args, seed: u64, setup: &Setup) -> Result<()> {
    let begin = Instant::now();
    // The short comparisons come first.
    admin::compare(setup).await?;
    leases::compare(setup).await?;
    let responses = watchers::compare(setup, Rng::new(seed), WATCH_STEPS).await?;
    println!("  {responses} watch responses match while keys change");
    let mut pair = Pair::start(setup, "run").await?;
    let mut generator = Generator::new(seed);
    // A restart ends the streams. So with restarts, events are compared only at the end.
    let live = match args.restarts {
        0 => {
            let etcd = watch::collect_live(&pair.etcd.client).await?;
            Some((etcd, watch::collect_live(&pair.ours.client).await?))
        }
        _ => None,
    };
    let mut sent: Vec<Op> = Vec::with_capacity(args.ops);
    let mut hashes = 0;
    let mut kinds: BTreeMap<String, usize> = BTreeMap::new();
    while sent.len() < args.ops {
        let batch = next_batch(args, &mut generator, sent.len(), &mut hashes);
        let base = sent.len();
        sent.extend(batch.iter().cloned());
        match pair.exchange(&batch, base).await? {
            Ok(answers) => {
                for (op, answer) in batch.iter().zip(&answers) {
                    generator.learn(op, answer);
                    *kinds.entry(answer.kind()).or_default() += 1;
                }
            }
            Err(mismatch) => {
                sent.truncate(mismatch.op + 1);
                drop(pair);
                return Err(report(args, setup, sent, mismatch).await);
            }
        }
    }
    watch::mark_end(&mut pair).await?;
    let compacted = generator.compacted;
    let mut events = 0;
    if let Some((etcd, ours)) = live {
        events += watch::compare_live(etcd, ours, compacted).await?;
    }
    let mut rng = Rng::new(seed);
    let lock_steps = locks::compare(&mut pair, &mut rng, LOCK_PROGRAMS, LOCK_PROGRAM_STEPS).await?;
    let last = watch::mark_end(&mut pair).await?;
    stream::compare(&mut pair.ours.client, &mut generator, STREAMS).await?;
    let answers = watch::compare_answers(&pair, &mut rng, compacted).await?;
    events += watch::compare_catch_up(&pair, &mut rng, WATCHERS, compacted, last).await?;
    drop(pair);
    let refused = auth::compare(setup, seed, args.auth_ops).await?;
    println!("  {} requests by several users match; {refused} of them were refused", args.auth_ops);
    for (kind, count) in &kinds {
        println!("  {count:>7} {kind}");
    }
    println!(
        "differential: {} requests, {hashes} hash rounds, {} restarts, {events} events, \
         {lock_steps} lock and election steps and {answers} watch responses match; revision {last}, \
         compacted {compacted}; seed {seed}; {:.1} s",
        sent.len(),
        kinds.get("restart").copied().unwrap_or(0),
        begin.elapsed().as_secs_f64()
    );
    Ok(())
}

/// The next requests that can be generated without new answers. Only the last one may be a write.
fn next_batch(args: &Args, generator: &mut Generator, sent: usize, hashes: &mut usize) -> Vec<Op> {
    if sent + 1 >= (*hashes + 1) * args.ops / HASH_ROUNDS {
        *hashes += 1;
        // A restart comes right before a hash, so that the replayed state is compared.
        let between = HASH_ROUNDS.div_ceil(args.restarts.max(1));
        let restart = args.restarts > 0 && (*hashes + between / 2).is_multiple_of(between);
        let mut batch = if restart { vec![Op::Restart] } else { Vec::new() };
        batch.extend(generator.hash(restart));
        return batch;
    }
    let mut batch = Vec::new();
    loop {
        let op = generator.next_op();
        let read = op.is_read();
        batch.push(op);
        if !read || batch.len() == READS_MAX {
            return batch;
        }
    }
}

async fn report(args: &Args, setup: &Setup, sent: Vec<Op>, mismatch: Mismatch) -> trilith_system::Error {
    eprintln!("request {} differs: {:?}\n{}", mismatch.op, sent[mismatch.op], mismatch.text);
    let count = sent.len();
    match run::shrink(setup, sent, Duration::from_secs(args.shrink_seconds)).await {
        Ok((ops, mismatch)) => {
            eprintln!(
                "reduced {count} requests to these {}; the responses to the last one differ:",
                ops.len()
            );
            for op in &ops {
                eprintln!("  {op:?}");
            }
            eprintln!("{}", mismatch.text);
        }
        Err(error) => eprintln!("cannot reduce the requests: {error}"),
    }
    format!("request {} differs", mismatch.op).into()
}
