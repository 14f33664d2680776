//! Measures what a continuous backup costs puts.
//!
//! The cost is smaller than the drift of a machine, and than the difference between two processes. So a server with a
//! backup and one without take short turns, and each round has a new pair. A server is suspended between its turns,
//! so that its background work never runs at the expense of the other.

use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::process::Signal;
use trilith_benches::load::{self, Concurrency, Dataset, Measurement, RequestKind};
use trilith_benches::stats::mean_and_error;
use trilith_benches::{Result, eventually, host};
use trilith_testkit::TempDir;

use crate::rounds::Rounds;
use crate::target::{MANY_CLIENTS, Running, Target};

const DATA: Dataset = Dataset::small(10_000);

type Figure = fn(&Turn) -> f64;

const FIGURES: [(&str, Figure); 5] = [
    ("puts per second", |turn| turn.puts.rate),
    ("p50 in us", |turn| turn.puts.p50_us),
    ("p99 in us", |turn| turn.puts.p99_us),
    ("CPU per put in us, all threads", |turn| turn.puts.cpu_per_1000 * 1e3),
    ("CPU per put in us, main thread", |turn| turn.main_thread_seconds * 1e6 / turn.puts.requests as f64),
];

#[derive(Debug, Clone, clap::Args)]
#[command(mut_arg("rounds", |arg| arg.default_value("10").help("Number of pairs of servers")))]
#[command(mut_arg("time", |arg| arg.default_value("1").help("Seconds per turn; fractions are allowed")))]
pub(crate) struct Args {
    #[command(flatten)]
    rounds: Rounds,
    /// Turns of each server per round.
    #[arg(long, default_value = "8")]
    turns: NonZeroUsize,
    /// Numbers of concurrent puts, separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "1,1000")]
    clients: Vec<NonZeroUsize>,
    /// Directory for the backups. Default: beside the data, where they compete with the log for the disk.
    #[arg(long)]
    backup_folder: Option<PathBuf>,
}

struct Turn {
    puts: Measurement,
    /// CPU time of the thread that runs the core.
    main_thread_seconds: f64,
}

pub(crate) async fn run(args: &Args, target: &Target, dir: &Path) -> Result<()> {
    for in_flight in args.clients.iter().map(|clients| clients.get()) {
        println!("\n{in_flight} in flight:");
        let concurrency = Concurrency { connections: in_flight.min(MANY_CLIENTS.connections), in_flight };
        let mut sides = [Vec::new(), Vec::new()];
        for number in args.rounds.numbers() {
            let backups = TempDir::try_below(args.backup_folder.as_deref().unwrap_or(dir), "backup")?;
            let mut with_backup = target.clone();
            with_backup.flags.push(format!("--trilith-backup-url={}", backups.display()));
            let servers =
                [start(target, &dir.join("without")).await?, start(&with_backup, &dir.join("with")).await?];
            // The backup of the initial keys is no cost of the first turn.
            finish_backup(&servers[1]).await?;
            servers.iter().for_each(|running| running.member.signal(Signal::STOP));
            for turn in 0..args.turns.get() {
                let first = (number + turn) % 2;
                for side in [first, 1 - first] {
                    sides[side].push(take_turn(&servers[side], concurrency, args.rounds.time).await?);
                }
            }
            println!("  round {number}: {}", finish_backup(&servers[1]).await?);
            servers.into_iter().try_for_each(|running| running.member.kill())?;
        }
        report(&sides, args.turns.get());
    }
    Ok(())
}

async fn start(target: &Target, dir: &Path) -> Result<Running> {
    let running = target.start(dir).await?;
    load::fill(running.server(), DATA).await?;
    Ok(running)
}

/// Waits for the backup. Returns a summary that shows whether it had kept up.
async fn finish_backup(running: &Running) -> Result<String> {
    running.member.signal(Signal::CONT);
    let revision = running.status().await?.header.unwrap_or_default().revision as f64;
    let saved = running.metric("trilith_backup_revision").await?;
    let complete = async || Ok(running.metric("trilith_backup_revision").await? >= revision);
    eventually("the backup has all puts", complete).await?;
    Ok(format!(
        "the backup had {saved} of {revision} revisions after the last turn; {} bases, {} gaps, {:.0} B per put",
        running.metric("trilith_backup_bases_total").await?,
        running.metric("trilith_backup_gaps_total").await?,
        running.metric("trilith_backup_written_bytes_total").await? / revision
    ))
}

async fn take_turn(running: &Running, concurrency: Concurrency, time: Duration) -> Result<Turn> {
    let before = host::main_thread_cpu_seconds(running.member.pid())?;
    // A turn has no warm-up, and the server resumes only once the load is prepared: otherwise the work that became due
    // during the suspension would go unmeasured.
    let puts = load::run(running.server(), RequestKind::Put, concurrency, DATA, Duration::ZERO, time);
    let (puts, ()) = tokio::join!(puts, async { running.member.signal(Signal::CONT) });
    running.member.signal(Signal::STOP);
    Ok(Turn {
        puts: puts?,
        main_thread_seconds: host::main_thread_cpu_seconds(running.member.pid())? - before,
    })
}

fn report([without, with]: &[Vec<Turn>; 2], turns_per_round: usize) {
    for (name, figure) in FIGURES {
        let mean = |turns: &[Turn]| turns.iter().map(figure).sum::<f64>() / turns.len() as f64;
        let rounds = with.chunks(turns_per_round).zip(without.chunks(turns_per_round));
        let changes: Vec<f64> =
            rounds.map(|(with, without)| (mean(with) / mean(without) - 1.0) * 100.0).collect();
        let (change, error) = mean_and_error(&changes);
        println!(
            "  {name}: {:.2} without a backup, {:.2} with one; {change:+.1} %, standard error {error:.1} %",
            mean(without),
            mean(with)
        );
    }
}
