//! Searches for loads that run worse on Trilith than on a real etcd. docs/benchmarks.md describes the method.
//!
//! The exit code is 1 if there is a loss, and 2 if nothing could be compared.
#![forbid(unsafe_code)]

mod figures;
mod run;
mod workload;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Instant;

use clap::Parser;
use trilith_system::member::trilith_binary;
use trilith_system::{Result, block_on, host};

use crate::figures::{Comparison, Figures, compare};
use crate::run::Runner;
use crate::workload::Workload;

#[derive(Debug, Parser)]
#[command(
    about = "Runs random workloads on etcd and Trilith, and prints where Trilith is over a quarter worse"
)]
struct Args {
    /// Seeds of the workloads. Default: consecutive ones from TRILITH_SEED, which is a number or `fresh`, or from 1.
    #[arg(long, alias = "seed", num_args = 1.., conflicts_with_all = ["count", "minutes"])]
    seeds: Vec<u64>,
    /// Number of workloads.
    #[arg(long, default_value_t = 10, conflicts_with = "minutes")]
    count: usize,
    /// Begin new workloads for this many minutes.
    #[arg(long)]
    minutes: Option<f64>,
    /// Number of rounds in which a loss must show.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// Compare only figures whose name contains this text. Can be repeated.
    #[arg(long, default_value = "")]
    only: Vec<String>,
    /// Ignore figures whose name contains this text, such as a known loss. Can be repeated.
    #[arg(long)]
    skip: Vec<String>,
    /// Also print the figures that are no loss.
    #[arg(long)]
    verbose: bool,
    /// Describe the workloads without running them.
    #[arg(long, conflicts_with = "minutes")]
    list: bool,
    /// Real etcd binary. Default: the one in the directory that ETCD37 names.
    #[arg(long)]
    etcd: Option<PathBuf>,
    /// Trilith binary.
    #[arg(long, default_value_os_t = trilith_binary())]
    ours: PathBuf,
    /// Directory for the data. It determines the disk that is measured.
    #[arg(long = "folder", default_value_os_t = std::env::temp_dir())]
    dir: PathBuf,
}

fn main() -> ExitCode {
    search(&Args::parse()).unwrap_or_else(|error| {
        eprintln!("search: {error}");
        ExitCode::from(2)
    })
}

fn seeds(args: &Args) -> Box<dyn Iterator<Item = u64> + '_> {
    if !args.seeds.is_empty() {
        return Box::new(args.seeds.iter().copied());
    }
    let (seeds, started) = (trilith_testkit::seed(1)..=u64::MAX, Instant::now());
    match args.minutes {
        Some(minutes) => {
            Box::new(seeds.take_while(move |_| started.elapsed().as_secs_f64() < 60.0 * minutes))
        }
        None => Box::new(seeds.take(args.count)),
    }
}

fn search(args: &Args) -> Result<ExitCode> {
    if args.list {
        seeds(args).for_each(|seed| println!("seed {seed}\n{}", Workload::draw(seed)));
        return Ok(ExitCode::SUCCESS);
    }
    let etcd = args.etcd.clone().map_or_else(|| trilith_testkit::real_etcd("etcd"), Ok)?;
    if let Some(missing) = [&etcd, &args.ours].into_iter().find(|binary| !binary.is_file()) {
        return Err(format!("{}: server binary not found; build it first", missing.display()).into());
    }
    let program = std::env::current_exe()?;
    let clients = trilith_benches::go_clients::build()?;
    println!("{}", host::describe(&args.dir));

    let (mut compared, mut losing) = (0, Vec::new());
    for seed in seeds(args) {
        let (workload, started) = (Workload::draw(seed), Instant::now());
        println!("seed {seed}\n{workload}");
        let runner = Runner { workload: &workload, clients: &clients, dir: &args.dir, rates: Vec::new() };
        let losses = match find_losses(args, &etcd, runner) {
            Ok(losses) => losses,
            Err(error) => {
                println!("  not compared: {error}");
                continue;
            }
        };
        compared += 1;
        losses.iter().for_each(|loss| println!("  LOSS {loss}"));
        println!("  {} loss(es) in {:.0?}", losses.len(), started.elapsed());
        if !losses.is_empty() {
            let [program, etcd, ours, dir] =
                [&program, &etcd, &args.ours, &args.dir].map(|path| path.display());
            println!("  replay: {program} --seeds {seed} --etcd {etcd} --ours {ours} --folder {dir}");
            losing.push(seed);
        }
    }

    if compared == 0 {
        return Err("no workload was compared".into());
    }
    println!("search: {} of {compared} workloads have a loss: {losing:?}", losing.len());
    Ok(ExitCode::from(u8::from(!losing.is_empty())))
}

/// Runs rounds until no loss is left, or the remaining ones have shown in all. Fails if the run on etcd fails.
fn find_losses(args: &Args, etcd: &Path, mut runner: Runner<'_>) -> Result<Vec<String>> {
    let (mut rounds, mut losses, mut last_step) = (Vec::new(), Vec::new(), usize::MAX);
    for round in 0..args.rounds {
        let mut figures = [Figures::new(), Figures::new()];
        // The servers take turns to go first, so that a trend in the machine's speed favours neither.
        for side in if round % 2 == 0 { [0, 1] } else { [1, 0] } {
            let binary = [etcd, &args.ours][side];
            let outcome = block_on(runner.run(binary, last_step)).or_else(|error| {
                println!("  FAILED on {}, trying once more: {error}", binary.display());
                block_on(runner.run(binary, last_step))
            });
            figures[side] = match outcome {
                Ok(figures) => figures,
                Err(error) if side == 0 => return Err(format!("the run on etcd failed: {error}").into()),
                Err(error) => return Ok(vec![format!("the run on Trilith failed: {error}")]),
            };
        }
        rounds.push(figures);

        let mut comparisons = compare(&rounds);
        comparisons.retain(|figure| args.only.iter().any(|text| figure.name.contains(text)));
        comparisons.retain(|figure| !args.skip.iter().any(|text| figure.name.contains(text)));
        if comparisons.is_empty() {
            return Err("--only and --skip leave none of its figures".into());
        }
        if args.verbose && round == 0 {
            comparisons.iter().for_each(|figure| println!("    {figure}"));
        }
        comparisons.retain(Comparison::is_loss);
        losses = comparisons.iter().map(Comparison::to_string).collect();
        let Some(last) = comparisons.last() else { break };
        last_step = last.step;
    }
    Ok(losses)
}
