//! Measures what a continuous backup costs puts.
//!
//! The cost is smaller than the drift of a machine, and than the difference between two processes. So a server with a
//! backup and one without take short turns, and each round has a new pair. A server is suspended between its turns,
//! so that its background work never runs at the expense of the other. Its requests stay in flight meanwhile.
//! Its timers keep running too, which overstates the cost of periodic work.

use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::process::Signal;
use tokio::time::sleep;
use trilith_benches::stats::{mean_and_error, median};
use trilith_benches::target::{MANY_CLIENTS, Running, Target};
use trilith_system::load::{self, Concurrency, Dataset, Load, Measurement, RequestKind};
use trilith_system::{Result, eventually, host};
use trilith_testkit::TempDir;

use crate::rounds::Rounds;

/// Writing these keys fills the backup's ring, so the turns show the steady state.
const KEYS: u64 = 60_000;
const WARM_UP: Duration = Duration::from_millis(100);

type Figure = fn(&Side) -> f64;

const FIGURES: [(&str, Figure); 5] = [
    ("puts per second", |side| side.puts.rate),
    ("p50 in us", |side| side.puts.p50_us),
    ("p99 in us", |side| side.puts.p99_us),
    ("CPU per put in us, all threads", |side| side.puts.cpu_per_1000 * 1e3),
    ("CPU per put in us, main thread", |side| side.main_thread_seconds * 1e6 / side.puts.requests as f64),
];

#[derive(Debug, Clone, clap::Args)]
#[command(mut_arg("rounds", |arg| arg.default_value("20").help("Number of pairs of servers")))]
#[command(mut_arg("time", |arg| arg.default_value("0.05").help("Seconds per turn; fractions are allowed")))]
pub(crate) struct Args {
    #[command(flatten)]
    rounds: Rounds,
    /// Turns of each server per round.
    #[arg(long, default_value = "80")]
    turns: NonZeroUsize,
    /// Numbers of concurrent puts, separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "1,1000")]
    clients: Vec<NonZeroUsize>,
    /// Directory for the backups. Default: beside the data, where they compete with the log for the disk.
    #[arg(long)]
    backup_folder: Option<PathBuf>,
    /// Value of --trilith-backup-base-interval. With 1s, a base is always due.
    #[arg(long, default_value = "6h")]
    base_interval: String,
    /// Use values that compress like text, instead of random ones.
    #[arg(long)]
    text: bool,
}

impl Args {
    fn data(&self) -> Dataset {
        Dataset { is_text: self.text, ..Dataset::small(KEYS) }
    }
}

/// The results of one server in one round.
struct Side {
    puts: Measurement,
    /// CPU time of the thread that runs the core.
    main_thread_seconds: f64,
}

pub(crate) async fn run(args: &Args, target: &Target, dir: &Path) -> Result<()> {
    for in_flight in args.clients.iter().map(|clients| clients.get()) {
        println!("\n{in_flight} in flight:");
        let concurrency = Concurrency { connections: in_flight.min(MANY_CLIENTS.connections), in_flight };
        let mut rounds = Vec::new();
        for number in args.rounds.numbers() {
            let backups = TempDir::try_below(args.backup_folder.as_deref().unwrap_or(dir), "backup")?;
            let mut targets = [target.clone(), target.clone()];
            targets[1].flags.push(format!("--trilith-backup-url={}", backups.display()));
            targets[1].flags.push(format!("--trilith-backup-base-interval={}", args.base_interval));
            // The order may matter, so it alternates.
            let backed_up = number % 2;
            targets.swap(1, backed_up);
            let servers = [
                start(args, &targets[0], &dir.join("a")).await?,
                start(args, &targets[1], &dir.join("b")).await?,
            ];
            // The backup of the initial keys is no cost of the first turn.
            finish_backup(&servers[backed_up]).await?;
            let mut sides = take_turns(args, &servers, concurrency).await?;
            sides.swap(1, backed_up);
            let [without, with] = sides.each_ref().map(|side| side.puts.rate);
            let summary = finish_backup(&servers[backed_up]).await?;
            println!("  round {number}: {without:.0}/s without a backup, {with:.0}/s with one; {summary}");
            rounds.push(sides);
            servers.into_iter().try_for_each(|running| running.member.kill())?;
        }
        report(&rounds);
    }
    Ok(())
}

async fn start(args: &Args, target: &Target, dir: &Path) -> Result<Running> {
    let running = target.start(dir).await?;
    load::fill(running.server(), args.data()).await?;
    Ok(running)
}

/// Waits for the backup. Returns a summary that shows whether it had kept up.
async fn finish_backup(running: &Running) -> Result<String> {
    let revision = running.status().await?.header.unwrap_or_default().revision as f64;
    let saved = running.metric("trilith_backup_revision").await?;
    let complete = async || Ok(running.metric("trilith_backup_revision").await? >= revision);
    eventually("the backup has all puts", complete).await?;
    Ok(format!(
        "it had {saved} of {revision} revisions; {} bases, {} gaps, {:.0} B per put",
        running.metric("trilith_backup_bases_total").await?,
        running.metric("trilith_backup_gaps_total").await?,
        running.metric("trilith_backup_written_bytes_total").await? / revision
    ))
}

/// A server under load.
struct Loaded<'s> {
    running: &'s Running,
    load: Load<'s>,
    main_thread_before: f64,
}

impl Loaded<'_> {
    /// Starts the load, and suspends the server.
    async fn start(running: &Running, concurrency: Concurrency, data: Dataset) -> Result<Loaded<'_>> {
        let load =
            Load::start(running.server(), RequestKind::Put, concurrency, data, WARM_UP, Duration::ZERO)
                .await?;
        let loaded = Loaded {
            running,
            load,
            main_thread_before: host::main_thread_cpu_seconds(running.member.pid())?,
        };
        loaded.set_suspended(true);
        Ok(loaded)
    }

    fn set_suspended(&self, is_suspended: bool) {
        // The clock stops first, because the signal waits for the server to stop.
        self.load.set_suspended(is_suspended);
        self.running.member.signal(if is_suspended { Signal::STOP } else { Signal::CONT });
    }

    async fn finish(self) -> Result<Side> {
        let main_thread_seconds =
            host::main_thread_cpu_seconds(self.running.member.pid())? - self.main_thread_before;
        self.set_suspended(false);
        Ok(Side { puts: self.load.finish().await?, main_thread_seconds })
    }
}

async fn take_turns(args: &Args, servers: &[Running; 2], concurrency: Concurrency) -> Result<[Side; 2]> {
    let both = [
        Loaded::start(&servers[0], concurrency, args.data()).await?,
        Loaded::start(&servers[1], concurrency, args.data()).await?,
    ];
    for loaded in both.iter().cycle().take(2 * args.turns.get()) {
        loaded.set_suspended(false);
        sleep(args.rounds.time).await;
        loaded.set_suspended(true);
    }
    let [first, second] = both;
    Ok([first.finish().await?, second.finish().await?])
}

/// Each round has the side without a backup first.
fn report(rounds: &[[Side; 2]]) {
    for (name, figure) in FIGURES {
        let [without, with] = [0, 1].map(|side| median(rounds.iter().map(|round| figure(&round[side]))));
        let changes: Vec<f64> =
            rounds.iter().map(|[without, with]| (figure(with) / figure(without) - 1.0) * 100.0).collect();
        let (mean, error) = mean_and_error(&changes);
        println!(
            "  {name}: {without:.2} without a backup, {with:.2} with one; median change {:+.1} %, \
             mean {mean:+.1} %, standard error {error:.1} %",
            median(changes)
        );
    }
}
