//! Runs the simulator on many seeds with all cores and records those that fail, or repeats a single seed.

use std::collections::BTreeSet;
use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use clap::Parser;
use trilith_sim::{Case, Report, minimize, run, try_run};

/// The system's allocator took a tenth of each run's time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// How often a campaign prints its progress.
const INTERVAL: Duration = Duration::from_secs(10);

/// Simulates one cluster per seed. Without --seed, continues until it is interrupted or a limit is reached.
#[derive(Parser, Debug)]
struct Flags {
    /// Run only this seed.
    #[arg(long)]
    seed: Option<u64>,
    /// Number of members in each cluster.
    #[arg(long, default_value_t = 3)]
    members: u64,
    /// Length of each script in simulated seconds.
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// Play only these steps of the script, for example 3,10-17.
    #[arg(long, value_parser = parse_steps)]
    steps: Option<BTreeSet<usize>>,
    /// Print every event of the run. Needs --seed.
    #[arg(long)]
    trace: bool,
    /// First seed of a campaign.
    #[arg(long, default_value_t = 1)]
    first: u64,
    /// Number of seeds in a campaign.
    #[arg(long, default_value_t = u64::MAX)]
    count: u64,
    /// Start no new run after this many seconds of real time.
    #[arg(long, default_value_t = u64::MAX)]
    limit: u64,
    /// Number of threads. Default: one per core.
    #[arg(long)]
    jobs: Option<usize>,
    /// Append each failing case to this file.
    #[arg(long)]
    keep: Option<PathBuf>,
    /// Number of runs that may be used to reduce a failing case.
    #[arg(long, default_value_t = 150)]
    tries: usize,
    /// Stop a campaign after this many failing cases.
    #[arg(long, default_value_t = 10)]
    failures: u64,
}

fn parse_steps(text: &str) -> Result<BTreeSet<usize>, std::num::ParseIntError> {
    let mut steps = BTreeSet::new();
    for part in text.split(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        steps.extend(first.parse::<usize>()?..=last.parse()?);
    }
    Ok(steps)
}

/// The totals of a campaign.
#[derive(Debug, Default)]
struct Totals {
    runs: u64,
    failed: u64,
    simulated: Duration,
    answered: u64,
    revisions: i64,
    starts: u64,
    installed: u64,
    faults: u64,
    joined: u64,
}

impl Totals {
    fn add(&mut self, report: &Report) {
        self.runs += 1;
        self.simulated += report.simulated;
        self.answered += report.answered;
        self.revisions += report.revisions;
        self.starts += report.starts;
        self.installed += report.installed;
        self.faults += report.counts.faults;
        self.joined += report.counts.joined;
    }

    fn print(&self, began: Instant, jobs: usize) {
        let (simulated, real) = (self.simulated.as_secs_f64(), began.elapsed().as_secs_f64());
        println!(
            "{} runs, {} failed; {simulated:.0} s simulated, {:.0} per second and thread; {} answers, {} revisions, \
             {} faults, {} starts, {} snapshots installed, {} members joined",
            self.runs,
            self.failed,
            simulated / real / jobs as f64,
            self.answered,
            self.revisions,
            self.faults,
            self.starts,
            self.installed,
            self.joined,
        );
    }
}

fn main() -> ExitCode {
    let flags = Flags::parse();
    let terms = std::env::var("GOFAIL_FAILPOINTS").ok();
    if let Err(error) = trilith_failpoint::start(None, terms.as_deref()) {
        eprintln!("{error}");
        return ExitCode::FAILURE;
    }
    match flags.seed {
        Some(seed) => repeat(&flags, seed),
        None => campaign(&flags),
    }
}

fn case(flags: &Flags, seed: u64) -> Case {
    Case { seed, members: flags.members, seconds: flags.seconds, steps: flags.steps.clone() }
}

fn repeat(flags: &Flags, seed: u64) -> ExitCode {
    if flags.trace {
        log::set_logger(&Lines).expect("there is no other logger");
        log::set_max_level(log::LevelFilter::Info);
    }
    // If a check fails, the panic's message follows the last event.
    let report = run(&case(flags, seed), flags.trace);
    println!("{report:#?}");
    ExitCode::SUCCESS
}

fn campaign(flags: &Flags) -> ExitCode {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let jobs = flags.jobs.unwrap_or(cores);
    let began = Instant::now();
    let limit = Duration::from_secs(flags.limit);
    let (next, sum) = (AtomicU64::new(0), Mutex::new((Totals::default(), began)));
    let work = || {
        while began.elapsed() < limit {
            let number = next.fetch_add(1, Ordering::Relaxed);
            if number >= flags.count
                || sum.lock().expect("no holder of this lock panics").0.failed >= flags.failures
            {
                return;
            }
            let case = case(flags, flags.first + number);
            let outcome = try_run(&case);
            let failed = outcome.as_ref().err().cloned();
            {
                let (sum, printed_at) = &mut *sum.lock().expect("no holder of this lock panics");
                match &outcome {
                    Ok(report) => sum.add(report),
                    Err(_) => sum.failed += 1,
                }
                if printed_at.elapsed() >= INTERVAL {
                    sum.print(began, jobs);
                    *printed_at = Instant::now();
                }
            }
            if let Some(message) = failed {
                report(flags, &case, message);
            }
        }
    };
    std::thread::scope(|scope| (0..jobs).for_each(|_| drop(scope.spawn(work))));
    let (sum, _) = sum.into_inner().expect("no holder of this lock panics");
    sum.print(began, jobs);
    if sum.failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Prints a failed case, reduces it, and prints the command that repeats it.
fn report(flags: &Flags, case: &Case, message: String) {
    println!("FAILED {case}\n  {}", message.replace('\n', "\n  "));
    let (shorter, message) = minimize(case, message, flags.tries);
    let command = format!("cargo run --profile simulate -p trilith-sim -- {shorter} --trace");
    println!("SHORTER {command}\n  {}", message.replace('\n', "\n  "));
    let Some(path) = &flags.keep else { return };
    let kept = std::fs::OpenOptions::new().create(true).append(true).open(path);
    let line = format!("{case}\n{command}\n{message}\n\n");
    if let Err(error) = kept.and_then(|mut file| file.write_all(line.as_bytes())) {
        eprintln!("{}: {error}", path.display());
    }
}

/// Prints the members' log lines between the events.
struct Lines;

impl log::Log for Lines {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &log::Record<'_>) {
        let mut line = format!("{:13}| {}", "", record.args());
        // `Pairs` returns no errors.
        let _ = record.key_values().visit(&mut Pairs(&mut line));
        println!("{line}");
    }

    fn flush(&self) {}
}

struct Pairs<'l>(&'l mut String);

impl<'kvs> log::kv::VisitSource<'kvs> for Pairs<'_> {
    fn visit_pair(
        &mut self,
        key: log::kv::Key<'kvs>,
        value: log::kv::Value<'kvs>,
    ) -> Result<(), log::kv::Error> {
        *self.0 += &format!(" {key}={value}");
        Ok(())
    }
}
