//! Tests clusters of etcd and Trilith members. They start together, replace each other under load, and share leases,
//! tokens, alarms and hash checks.
//!
//! After each step, every member must have every acknowledged write, and all must have the same HashKV. `ETCD37` names
//! the directory with the real etcd. `mixed --long` repeats each scenario.

mod group;
mod in_place;
mod services;
mod upgrade;

use std::path::{Path, PathBuf};
use std::time::Instant;

use clap::Parser;
use trilith_system::member::trilith_binary;
use trilith_system::{Result, block_on};
use trilith_testkit::{Rng, TempDir, real_etcd, seed};

use Kind::{Etcd, Trilith};
use group::{Group, Kind, Setup};

/// The number of repetitions with `--long`.
const LONG_ROUNDS: usize = 10;

#[derive(Debug, Parser)]
#[command(about = "Runs clusters of etcd and Trilith members, and replaces one by the other")]
struct Args {
    /// Repeat each scenario ten times.
    #[arg(long)]
    long: bool,
    /// Run only scenarios whose name contains this text.
    #[arg(long, default_value = "")]
    only: String,
    /// Test only the rolling upgrade from this server binary, an earlier release of Trilith.
    #[arg(long)]
    upgrade_from: Option<PathBuf>,
    /// After that upgrade, go back to the earlier release in place. It must have the same formats.
    #[arg(long, requires = "upgrade_from")]
    roll_back: bool,
    /// Seed of the run. Default: 1, or as TRILITH_SEED says.
    #[arg(long)]
    seed: Option<u64>,
    /// Directory for the data.
    #[arg(long = "folder", default_value_os_t = std::env::temp_dir())]
    dir: PathBuf,
}

/// The scenarios of a run.
#[derive(Debug, Clone, Copy)]
enum Scenario {
    /// Starts a cluster of these members, and kills leaders of both kinds.
    Together([Kind; 3]),
    /// Replaces each member of a cluster by an empty one of the other kind.
    Replace { from: Kind, to: Kind },
    /// Converts each member of a cluster to the other kind, with its data directory.
    InPlace { from: Kind, to: Kind },
    /// Restarts each member of an earlier release with the current one.
    Upgrade { rolls_back: bool },
}

const SCENARIOS: [(&str, Scenario); 6] = [
    ("two of etcd, one of Trilith", Scenario::Together([Etcd, Etcd, Trilith])),
    ("one of etcd, two of Trilith", Scenario::Together([Trilith, Etcd, Trilith])),
    ("Trilith replaces etcd", Scenario::Replace { from: Etcd, to: Trilith }),
    ("etcd replaces Trilith", Scenario::Replace { from: Trilith, to: Etcd }),
    ("from etcd to Trilith in place", Scenario::InPlace { from: Etcd, to: Trilith }),
    ("from Trilith to etcd in place", Scenario::InPlace { from: Trilith, to: Etcd }),
];

fn main() -> Result<()> {
    let args = Args::parse();
    let seed = args.seed.unwrap_or_else(|| seed(1));
    let mut temp_dir = TempDir::try_below(&args.dir, "mixed")?;
    println!("mixed: seed {seed}");
    let setup = Setup {
        etcd: real_etcd("etcd")?,
        trilith: trilith_binary(),
        earlier: args.upgrade_from.clone(),
        etcdutl: trilith_binary().with_file_name("etcdutl"),
        dir: temp_dir.to_path_buf(),
        seed,
    };
    let outcome = run(&args, &setup);
    if outcome.is_err() {
        temp_dir.keep();
        eprintln!("seed {seed} failed; data and logs are in {}", temp_dir.display());
    }
    outcome
}

fn run(args: &Args, setup: &Setup) -> Result<()> {
    let mut passed = 0;
    let upgrade = [("a rolling upgrade", Scenario::Upgrade { rolls_back: args.roll_back })];
    let scenarios = if setup.earlier.is_some() { &upgrade[..] } else { &SCENARIOS };
    for (name, scenario) in scenarios.iter().filter(|(name, _)| name.contains(&args.only)) {
        for round in 0..if args.long { LONG_ROUNDS } else { 1 } {
            let started = Instant::now();
            let mut rng = Rng::new(setup.seed.wrapping_add(round as u64));
            let dir = setup.dir.join(format!("{passed}"));
            let done = block_on(scenario.run(setup, &dir, &mut rng));
            let history = done.map_err(|error| format!("{name}: {error}"))?;
            println!("  {name}: {history}; {:.1} s", started.elapsed().as_secs_f64());
            std::fs::remove_dir_all(&dir)?;
            passed += 1;
        }
    }
    if passed == 0 {
        let names = Vec::from_iter(scenarios.iter().map(|(name, _)| name));
        return Err(format!("--only {:?} selects no scenario; they are {names:?}", args.only).into());
    }
    println!("mixed: {passed} scenarios passed; seed {}", setup.seed);
    Ok(())
}

impl Scenario {
    /// Runs the scenario. Returns a summary of the clients' requests.
    async fn run(self, setup: &Setup, dir: &Path, rng: &mut Rng) -> Result<String> {
        match self {
            Scenario::Upgrade { rolls_back } => upgrade::run(setup, dir, rolls_back).await,
            Scenario::Together(kinds) => {
                let mut group = Group::start(setup, dir, &kinds).await?;
                for kind in [Etcd, Trilith] {
                    group.move_leader_to(kind, None).await?;
                    group.kill_leader(rng).await?;
                    group.check(&format!("the leader, {kind:?}, was killed")).await?;
                }
                let history = group.end_load().await?;
                services::check(&mut group).await?;
                group.check("the other services were used").await?;
                Ok(history)
            }
            Scenario::Replace { from, to } => {
                let mut group = Group::start(setup, dir, &[from; 3]).await?;
                // The first new member gets its snapshot from a member of the old kind, the last one from its own
                // kind.
                for (index, leader) in [(0, from), (1, from), (2, to)] {
                    group.replace(index, to, leader).await?;
                    group.check(&format!("m{index} was replaced, {leader:?} leading")).await?;
                }
                group.end_load().await
            }
            Scenario::InPlace { from, to } => {
                let mut group = Group::start(setup, dir, &[from; 3]).await?;
                for index in 0..3 {
                    in_place::convert(&mut group, index, to, rng).await?;
                    group.check(&format!("m{index} was converted to {to:?}")).await?;
                }
                group.end_load().await
            }
        }
    }
}
