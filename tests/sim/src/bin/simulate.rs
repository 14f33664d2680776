//! Runs the simulator on many seeds with all cores and records those that fail, or repeats a single seed.

use std::collections::BTreeSet;
use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use clap::Parser;
use trilith_sim::{Case, Report, minimize, run, script, try_run};

/// The system's allocator took a tenth of each run's time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// How often a campaign prints its progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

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
    /// Play only the bursts of each script, and skip seeds that have none.
    #[arg(long, conflicts_with = "steps")]
    only_bursts: bool,
    /// Print every event of the run. Needs --seed.
    #[arg(long)]
    trace: bool,
    /// First seed to run.
    #[arg(long, default_value_t = 1)]
    first: u64,
    /// Number of seeds to run.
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
    /// Maximum number of runs to spend on minimizing a failing case.
    #[arg(long, default_value_t = 150)]
    tries: usize,
    /// Stop after this many failing cases.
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
    snapshots_installed: u64,
    faults: u64,
    joined: u64,
    startup_repairs: u64,
    pages_repaired: u64,
    stores_repaired: u64,
    power_cuts_ahead: u64,
}

impl Totals {
    fn add(&mut self, report: &Report) {
        self.runs += 1;
        self.simulated += report.simulated_time;
        self.answered += report.requests_answered;
        self.revisions += report.revisions;
        self.starts += report.member_starts;
        self.snapshots_installed += report.snapshots_installed;
        self.faults += report.counts.faults_injected;
        self.joined += report.counts.members_joined;
        self.pages_repaired += report.counts.pages_repaired;
        self.stores_repaired += report.counts.stores_repaired;
        self.startup_repairs += report.counts.rescues_with_entries + report.counts.rescues_with_store;
        self.power_cuts_ahead += report.counts.power_cuts_ahead_of_log;
    }

    fn print(&self, started_at: Instant, jobs: usize) {
        let (simulated, real) = (self.simulated.as_secs_f64(), started_at.elapsed().as_secs_f64());
        println!(
            "{} runs, {} failed; {simulated:.0} s simulated, {:.0} per second and thread; {} answers, {} revisions, \
             {} faults, {} starts, {} snapshots installed, {} members joined, {} power cuts ahead of the log, \
             {} repairs at startup, {} pages and {} stores repaired",
            self.runs,
            self.failed,
            simulated / real / jobs as f64,
            self.answered,
            self.revisions,
            self.faults,
            self.starts,
            self.snapshots_installed,
            self.joined,
            self.power_cuts_ahead,
            self.startup_repairs,
            self.pages_repaired,
            self.stores_repaired,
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
        Some(seed) => replay(&flags, seed),
        None => campaign(&flags),
    }
}

fn case(flags: &Flags, seed: u64) -> Case {
    let bursts = || {
        let script = script::generate(seed, flags.seconds);
        (0..script.len()).filter(|number| script[*number].trigger.is_some()).collect()
    };
    let steps = flags.only_bursts.then(bursts).or_else(|| flags.steps.clone());
    Case { seed, members: flags.members, seconds: flags.seconds, steps }
}

fn replay(flags: &Flags, seed: u64) -> ExitCode {
    if flags.trace {
        log::set_logger(&StdoutLogger).expect("there is no other logger");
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
    let started_at = Instant::now();
    let limit = Duration::from_secs(flags.limit);
    let (next, totals) = (AtomicU64::new(0), Mutex::new((Totals::default(), started_at)));
    let work = || {
        while started_at.elapsed() < limit {
            let number = next.fetch_add(1, Ordering::Relaxed);
            if number >= flags.count
                || totals.lock().expect("no holder of this lock panics").0.failed >= flags.failures
            {
                return;
            }
            let case = case(flags, flags.first + number);
            if case.steps.as_ref().is_some_and(BTreeSet::is_empty) {
                continue;
            }
            let outcome = try_run(&case);
            let failed = outcome.as_ref().err().cloned();
            {
                let (totals, printed_at) = &mut *totals.lock().expect("no holder of this lock panics");
                match &outcome {
                    Ok(report) => totals.add(report),
                    Err(_) => totals.failed += 1,
                }
                if printed_at.elapsed() >= PROGRESS_INTERVAL {
                    totals.print(started_at, jobs);
                    *printed_at = Instant::now();
                }
            }
            if let Some(message) = failed {
                report(flags, &case, message);
            }
        }
    };
    std::thread::scope(|scope| (0..jobs).for_each(|_| drop(scope.spawn(work))));
    let (totals, _) = totals.into_inner().expect("no holder of this lock panics");
    totals.print(started_at, jobs);
    if totals.failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Prints a failed case, reduces it, and prints the command that repeats it.
fn report(flags: &Flags, case: &Case, message: String) {
    println!("FAILED {case}\n  {}", message.replace('\n', "\n  "));
    let (minimized, message) = minimize(case, message, flags.tries);
    let command = format!("cargo run --profile simulate -p trilith-sim -- {minimized} --trace");
    println!("SHORTER {command}\n  {}", message.replace('\n', "\n  "));
    let Some(path) = &flags.keep else { return };
    let opened = std::fs::OpenOptions::new().create(true).append(true).open(path);
    let line = format!("{case}\n{command}\n{message}\n\n");
    if let Err(error) = opened.and_then(|mut file| file.write_all(line.as_bytes())) {
        eprintln!("{}: {error}", path.display());
    }
}

/// Prints the members' log lines between the events.
struct StdoutLogger;

impl log::Log for StdoutLogger {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &log::Record<'_>) {
        let mut line = format!("{:13}| {}", "", record.args());
        // `FieldWriter` returns no errors.
        let _ = record.key_values().visit(&mut FieldWriter(&mut line));
        println!("{line}");
    }

    fn flush(&self) {}
}

struct FieldWriter<'l>(&'l mut String);

impl<'kvs> log::kv::VisitSource<'kvs> for FieldWriter<'_> {
    fn visit_pair(
        &mut self,
        key: log::kv::Key<'kvs>,
        value: log::kv::Value<'kvs>,
    ) -> Result<(), log::kv::Error> {
        *self.0 += &format!(" {key}={value}");
        Ok(())
    }
}
