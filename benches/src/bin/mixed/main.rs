//! Tests clusters of etcd and Trilith members. They start together, replace each other under load, and share leases,
//! tokens, alarms and hash checks.
//!
//! After each step, every member must have every acknowledged write, and all must have the same HashKV. `ETCD37` names
//! the directory with the real etcd. `mixed --long` repeats each part.

mod group;
mod in_place;
mod services;

use std::path::{Path, PathBuf};
use std::time::Instant;

use clap::Parser;
use trilith_benches::member::our_binary;
use trilith_benches::{Result, block_on};
use trilith_testkit::{Rng, TempDir, fresh_seed, real_etcd};

use Kind::{Etcd, Trilith};
use group::{Group, Kind, Setup};

/// The number of repetitions with `--long`.
const LONG_ROUNDS: usize = 10;

#[derive(Debug, Parser)]
#[command(about = "Runs clusters of etcd and Trilith members, and replaces one by the other")]
struct Args {
    /// Repeat each part ten times.
    #[arg(long)]
    long: bool,
    /// Run only parts whose name contains this text.
    #[arg(long, default_value = "")]
    only: String,
    /// Seed of the run. Default: a new one.
    #[arg(long)]
    seed: Option<u64>,
    /// Directory for the data.
    #[arg(long, default_value_os_t = std::env::temp_dir())]
    folder: PathBuf,
}

/// The parts of a run.
#[derive(Debug, Clone, Copy)]
enum Part {
    /// Starts a cluster of these members, and kills leaders of both kinds.
    Together([Kind; 3]),
    /// Replaces each member of a cluster by an empty one of the other kind.
    Replace { from: Kind, to: Kind },
    /// Converts each member of a cluster to the other kind, with its data directory.
    InPlace { from: Kind, to: Kind },
}

const PARTS: [(&str, Part); 6] = [
    ("two of etcd, one of Trilith", Part::Together([Etcd, Etcd, Trilith])),
    ("one of etcd, two of Trilith", Part::Together([Trilith, Etcd, Trilith])),
    ("Trilith replaces etcd", Part::Replace { from: Etcd, to: Trilith }),
    ("etcd replaces Trilith", Part::Replace { from: Trilith, to: Etcd }),
    ("from etcd to Trilith in place", Part::InPlace { from: Etcd, to: Trilith }),
    ("from Trilith to etcd in place", Part::InPlace { from: Trilith, to: Etcd }),
];

fn main() -> Result<()> {
    let args = Args::parse();
    let seed = args.seed.unwrap_or_else(fresh_seed);
    let mut scratch = TempDir::try_below(&args.folder, "mixed")?;
    println!("mixed: seed {seed}");
    let setup = Setup {
        etcd: real_etcd("etcd")?,
        trilith: our_binary(),
        export: our_binary().with_file_name("etcdutl"),
        folder: scratch.to_path_buf(),
        seed,
    };
    let outcome = run(&args, &setup);
    if outcome.is_err() {
        scratch.keep();
        eprintln!("seed {seed} failed; data and logs are in {}", scratch.display());
    }
    outcome
}

fn run(args: &Args, setup: &Setup) -> Result<()> {
    let mut passed = 0;
    for (name, part) in PARTS.iter().filter(|(name, _)| name.contains(&args.only)) {
        for round in 0..if args.long { LONG_ROUNDS } else { 1 } {
            let began = Instant::now();
            let mut rng = Rng::new(setup.seed.wrapping_add(round as u64));
            let folder = setup.folder.join(format!("{passed}"));
            let done = block_on(part.run(setup, &folder, &mut rng));
            let history = done.map_err(|error| format!("{name}: {error}"))?;
            println!("  {name}: {history}; {:.1} s", began.elapsed().as_secs_f64());
            std::fs::remove_dir_all(&folder)?;
            passed += 1;
        }
    }
    println!("mixed: {passed} parts passed; seed {}", setup.seed);
    Ok(())
}

impl Part {
    /// Runs the part. Returns a summary of the clients' requests.
    async fn run(self, setup: &Setup, folder: &Path, rng: &mut Rng) -> Result<String> {
        match self {
            Part::Together(kinds) => {
                let mut group = Group::start(setup, folder, &kinds).await?;
                for kind in [Etcd, Trilith] {
                    group.lead(kind, None).await?;
                    group.kill_leader(rng).await?;
                    group.check(&format!("the leader, {kind:?}, was killed")).await?;
                }
                let history = group.end_load().await?;
                services::check(&mut group).await?;
                group.check("the other services were used").await?;
                Ok(history)
            }
            Part::Replace { from, to } => {
                let mut group = Group::start(setup, folder, &[from; 3]).await?;
                // The first new member gets its snapshot from a member of the old kind, the last one from its own
                // kind.
                for (at, leader) in [(0, from), (1, from), (2, to)] {
                    group.replace(at, to, leader).await?;
                    group.check(&format!("m{at} was replaced, {leader:?} leading")).await?;
                }
                group.end_load().await
            }
            Part::InPlace { from, to } => {
                let mut group = Group::start(setup, folder, &[from; 3]).await?;
                for at in 0..3 {
                    in_place::convert(&mut group, at, to, rng).await?;
                    group.check(&format!("m{at} went on as {to:?}")).await?;
                }
                group.end_load().await
            }
        }
    }
}
