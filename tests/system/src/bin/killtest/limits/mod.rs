//! Tries to exhaust the memory of three members. No member may end, the leader must stay, and the hashes must agree.
//!
//! Each scenario has a new cluster. `routes` calls everything that a member serves, and `loads` holds the other
//! scenarios. `stage` runs the members, `session` and `schema` make calls, and `waits` measures other clients during a
//! long entry.

mod loads;
mod routes;
mod schema;
mod session;
mod stage;
mod waits;

use std::path::Path;
use std::time::{Duration, Instant};

use clap::ValueEnum;
use trilith_system::member::cleared_path;
use trilith_system::{Result, block_on};

use loads::Sizes;
use stage::Stage;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The scenarios, separated by commas. Default: all.
    #[arg(long, value_delimiter = ',')]
    scenarios: Vec<Scenario>,
    /// Memory limit of each member, in MiB.
    #[arg(long, default_value_t = 256)]
    memory_mib: u64,
    #[command(flatten)]
    sizes: Sizes,
    /// Fail if a serializable read, health check or lease renewal waits longer during a long entry.
    #[arg(long)]
    max_wait_ms: Option<u64>,
    /// Time limit of each scenario, in seconds.
    #[arg(long, default_value_t = 1800)]
    timeout_seconds: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Scenario {
    /// --clients call every RPC and every route of the gateway, with large requests and responses.
    Routes,
    /// Deletes --keys with one request, while a watcher reads the events. Then kills and restarts all members.
    Delete,
    /// The same, by revoking the lease of the keys.
    Revoke,
    /// The same, by letting that lease expire.
    Expire,
    /// The same, for --megabytes, with the previous values in the response.
    DeletePrevKv,
    /// Lists --megabytes over gRPC and through the gateway: alone, in a transaction, and in a nested one.
    Lists,
    /// --clients put 1 MiB at once over gRPC, and then through the gateway.
    LargePuts,
    /// --clients watch from 20 MB behind and stop reading, over gRPC and then through the gateway.
    StalledWatchers,
    /// Stores --megabytes, and sends a transaction within the size limit that has a million empty operations.
    ManyOperations,
    /// Opens --connections of each kind to one member.
    IdleConnections,
    /// Asks for --leases until they are refused. Then many clients list them.
    Leases,
    /// The leader gets up to twice --connections, until it accepts no more, and then --leases through a follower.
    /// Then a follower gets the connections.
    ConnectionsAndLeases,
    /// One member has idle --connections and stalled watchers, while --clients list and put 1 MiB.
    Combined,
}

pub(crate) fn run(args: &Args, server: &Path, dir: &Path) -> Result<()> {
    let scenarios = if args.scenarios.is_empty() { Scenario::value_variants() } else { &args.scenarios };
    let (started, mut failed) = (Instant::now(), Vec::new());
    for &scenario in scenarios {
        let name = scenario.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default();
        println!("  {name}:");
        let (began, dir) = (Instant::now(), cleared_path(dir, &name)?);
        // A runtime of its own ends the connections of a scenario that fails.
        match block_on(run_scenario(args, scenario, server, &dir)) {
            Ok(()) => {
                println!("    passed in {:.1?}", began.elapsed());
                std::fs::remove_dir_all(&dir)?;
            }
            Err(error) => {
                println!("    FAILED after {:.1?}: {error}", began.elapsed());
                failed.push(name);
            }
        }
    }

    if !failed.is_empty() {
        return Err(format!("these scenarios failed: {}", failed.join(",")).into());
    }
    println!(
        "killtest: {} scenarios under {} MiB; {:.1?}",
        scenarios.len(),
        args.memory_mib,
        started.elapsed()
    );
    Ok(())
}

async fn run_scenario(args: &Args, scenario: Scenario, server: &Path, dir: &Path) -> Result<()> {
    let mut stage = Stage::start(server, dir, args.memory_mib << 20).await?;
    let limit = Duration::from_secs(args.timeout_seconds);
    let outcome = tokio::time::timeout(limit, Box::pin(play(args, scenario, &mut stage))).await;
    // The death of a member explains any other error.
    stage.check_alive()?;
    outcome.map_err(|_| "the scenario exceeds --timeout-seconds")?
}

async fn play(args: &Args, scenario: Scenario, stage: &mut Stage) -> Result<()> {
    let sizes = args.sizes;
    let waits = match scenario {
        Scenario::Routes => routes::call_all(stage, sizes).await.map(|()| None),
        Scenario::Delete => loads::delete(stage, sizes).await.map(Some),
        Scenario::Revoke => loads::revoke(stage, sizes).await.map(Some),
        Scenario::Expire => loads::expire(stage, sizes).await.map(Some),
        Scenario::DeletePrevKv => loads::delete_prev_kv(stage, sizes).await.map(Some),
        Scenario::Lists => loads::lists(stage, sizes).await.map(|()| None),
        Scenario::LargePuts => loads::large_puts(stage, sizes).await.map(|()| None),
        Scenario::StalledWatchers => loads::stalled_watchers(stage, sizes).await.map(|()| None),
        Scenario::ManyOperations => loads::many_operations(stage, sizes).await.map(|()| None),
        Scenario::IdleConnections => loads::idle_connections(stage, sizes).await.map(|()| None),
        Scenario::Leases => loads::leases(stage, sizes).await.map(|()| None),
        Scenario::ConnectionsAndLeases => loads::connections_and_leases(stage, sizes).await.map(|()| None),
        Scenario::Combined => loads::combined(stage, sizes).await.map(|()| None),
    }?;
    println!("    peak memory {:?} MiB; {} refusals", stage.check_alive()?, stage.tally.refusals.get());
    if let Some(waits) = waits {
        let each =
            waits::NAMES.iter().zip(waits).map(|(name, wait)| format!("{name} {} ms", wait.as_millis()));
        println!("    longest wait: {}", each.collect::<Vec<_>>().join(", "));
    }

    stage.check_leader().await?;
    let hash = stage.agreed_hash().await?;
    let Some(waits) = waits else { return Ok(()) };
    replay(stage, hash).await?;
    if args.max_wait_ms.is_some_and(|max| waits.iter().any(|wait| *wait > Duration::from_millis(max))) {
        return Err("a wait exceeds --max-wait-ms".into());
    }
    Ok(())
}

/// Kills and restarts all members. Those without a checkpoint after the long entry apply it again.
async fn replay(stage: &mut Stage, before: (i64, u32)) -> Result<()> {
    for member in 0..stage.cluster.members.len() {
        stage.cluster.kill(member)?;
    }
    let after = stage.agreed_hash().await?;
    if after != before {
        return Err(format!("a restart changed revision and hash from {before:?} to {after:?}").into());
    }
    Ok(())
}
