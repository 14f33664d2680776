//! Injects random faults into a cluster while clients read and write: members are killed, suspended, slowed down or
//! isolated, or their disks are full.
//!
//! After each round, all faults end, and every member must have every acknowledged write at its revision, and the same
//! hash. At any time, linearizable reads must include all writes that were acknowledged before.

use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use tokio::time::sleep;
use trilith_system::agreement::{RECOVERY_TIMEOUT, check};
use trilith_system::cluster::{Cluster, Network};
use trilith_system::cluster_load::{History, Load, LoadOptions};
use trilith_system::namespaces::Namespaces;
use trilith_system::{Result, block_on};
use trilith_testkit::Rng;
use trilith_testkit::links::Links;

/// The kinds of faults.
#[derive(Debug, Clone, Copy)]
enum Fault {
    KillOne,
    KillLeader,
    KillTwo,
    KillAll,
    KillTwice,
    Suspend,
    SuspendLeader,
    Isolate,
    IsolateLeader,
    Slow,
    SlowLeader,
    /// Fills a disk. Only possible if each member has its own file system.
    FillDisk,
}

const FAULTS: [Fault; 12] = [
    Fault::KillOne,
    Fault::KillLeader,
    Fault::KillTwo,
    Fault::KillAll,
    Fault::KillTwice,
    Fault::Suspend,
    Fault::SuspendLeader,
    Fault::Isolate,
    Fault::IsolateLeader,
    Fault::Slow,
    Fault::SlowLeader,
    Fault::FillDisk,
];
/// The greatest network delay, longer than an election timeout.
const DELAY_MAX_MS: u64 = 1500;
/// With a steady load and this limit, a member needs a snapshot if it was away for more than a second or two.
const STEADY_FLAGS: [&str; 1] = ["--snapshot-catchup-entries=500"];
/// The name of the file that fills a disk.
const FILLER: &str = "filler";

/// The parameters of a run.
#[derive(Debug)]
pub(crate) struct Plan<'p> {
    pub(crate) server: &'p Path,
    pub(crate) dir: &'p Path,
    pub(crate) members: usize,
    pub(crate) rounds: usize,
    pub(crate) clients: usize,
    pub(crate) seed: u64,
    /// Whether each member has its own file system below `dir`, which may be filled.
    pub(crate) may_fill: bool,
    /// Whether each member has its own network namespace.
    pub(crate) namespaces: bool,
    /// Instead of faults, restarts all members in turn. No request may fail, since clients retry.
    pub(crate) rolling: bool,
    /// Whether clients pause after each write.
    pub(crate) steady: bool,
}

pub(crate) fn run(plan: &Plan<'_>) -> Result<()> {
    block_on(async {
        let network = match (plan.rolling, plan.namespaces) {
            (_, true) => Network::Namespaces(Namespaces::new(plan.members)?),
            (true, false) => Network::Loopback,
            (false, false) => Network::Proxies(Links::default()),
        };
        let flags: &[&str] = if plan.steady { &STEADY_FLAGS } else { &[] };
        let mut cluster =
            Cluster::new(plan.server, plan.dir, plan.members, flags, network)?.alternate_io_threads();
        cluster.ready().await?;
        let options = LoadOptions {
            clients: plan.clients,
            seed: plan.seed,
            retrying: plan.rolling,
            steady: plan.steady,
        };
        let load = Load::start(cluster.addresses(), options);
        let started = Instant::now();
        let mut rng = Rng::new(plan.seed);
        let mut checked = 0;
        for round in 1..=plan.rounds {
            let outcome = match plan.rolling {
                true => rolling_restart(&mut cluster, &load.history).await,
                false => inject_fault(&mut cluster, &mut rng, plan).await,
            };
            let outcome = match outcome {
                Ok(fault) => check(&mut cluster, &load.history, &mut checked)
                    .await
                    .map_err(|e| format!("{fault}: {e}")),
                Err(error) => Err(error.to_string()),
            };
            outcome.map_err(|error| format!("round {round}, {}: {error}", cluster.describe_io_threads()))?;
            if round % 10 == 0 || round == plan.rounds {
                let (acknowledged, reads) = (load.history.acknowledged(), load.history.reads());
                println!("  round {round}: {acknowledged} acknowledged writes, {reads} reads");
            }
        }
        load.stop().await?;
        check(&mut cluster, &load.history, &mut 0).await?;
        println!(
            "killtest: {} members{}, {} rounds, {}; seed {}; {:.1} s",
            plan.members,
            if plan.namespaces { " in namespaces" } else { "" },
            plan.rounds,
            load.history,
            plan.seed,
            started.elapsed().as_secs_f64()
        );
        Ok(())
    })
}

/// Injects a random fault, and ends it after a while. Returns its description.
async fn inject_fault(cluster: &mut Cluster, rng: &mut Rng, plan: &Plan<'_>) -> Result<String> {
    let possible = if plan.may_fill { &FAULTS[..] } else { &FAULTS[..FAULTS.len() - 1] };
    let fault = rng.pick(possible);
    let count = cluster.members.len();
    let leader = cluster.leader().await?;
    let random = rng.below(count);
    let pause = |rng: &mut Rng, max_ms| Duration::from_millis(rng.below_u64(max_ms));
    sleep(pause(rng, 500)).await;
    match fault {
        Fault::KillOne => {
            cluster.kill(random)?;
            sleep(pause(rng, 2000)).await;
        }
        Fault::KillLeader => {
            cluster.kill(leader)?;
            sleep(pause(rng, 3000)).await;
        }
        Fault::KillTwo => {
            cluster.kill(random)?;
            cluster.kill((random + 1) % count)?;
            sleep(pause(rng, 1500)).await;
        }
        Fault::KillAll => {
            for index in 0..count {
                cluster.kill(index)?;
            }
        }
        Fault::KillTwice => {
            cluster.kill(random)?;
            cluster.start(random)?;
            sleep(pause(rng, 400)).await;
            cluster.kill(random)?;
        }
        Fault::Suspend | Fault::SuspendLeader => {
            let index = if matches!(fault, Fault::Suspend) { random } else { leader };
            cluster.suspend(index);
            sleep(pause(rng, 4000)).await;
            cluster.resume(index);
        }
        Fault::Isolate | Fault::IsolateLeader => {
            let index = if matches!(fault, Fault::Isolate) { random } else { leader };
            cluster.isolate(index)?;
            sleep(pause(rng, 5000)).await;
            cluster.heal()?;
        }
        Fault::Slow | Fault::SlowLeader => {
            let index = if matches!(fault, Fault::Slow) { random } else { leader };
            cluster.slow_down(index, pause(rng, DELAY_MAX_MS))?;
            sleep(pause(rng, 5000)).await;
            cluster.heal()?;
        }
        Fault::FillDisk => {
            let filler = cluster.launches[random].dir.join(FILLER);
            fill(&filler)?;
            sleep(pause(rng, 4000)).await;
            std::fs::remove_file(&filler)?;
        }
    }
    Ok(format!("{fault:?} of m{random}, m{leader} leading"))
}

/// Writes zeros until the disk is full.
fn fill(path: &Path) -> Result<()> {
    let mut file = std::fs::File::create(path)?;
    let chunk = vec![0; 1 << 20];
    loop {
        match file.write_all(&chunk) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::StorageFull => return Ok(()),
            Err(error) => return Err(format!("{}: {error}", path.display()).into()),
        }
    }
}

/// Stops and starts one member after the other, and checks that writes continue.
async fn rolling_restart(cluster: &mut Cluster, history: &History) -> Result<String> {
    for index in 0..cluster.members.len() {
        cluster.stop(index).await?;
        let before = history.acknowledged();
        let waited = Instant::now();
        while history.acknowledged() < before + 20 {
            if waited.elapsed() > RECOVERY_TIMEOUT {
                return Err(format!("no writes while m{index} is down").into());
            }
            sleep(Duration::from_millis(5)).await;
        }
        cluster.ready().await?;
    }
    Ok("a rolling restart".to_owned())
}
