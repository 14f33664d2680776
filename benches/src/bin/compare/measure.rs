//! Lets the servers take turns, and runs a list of loads against a single server or a cluster.

use std::time::Duration;

use tokio::time::sleep;
use trilith_benches::compaction::{compact, compact_regularly};
use trilith_benches::target::Target;
use trilith_system::load::{Concurrency, Dataset, Load, Measurement, RequestKind, Server};
use trilith_system::{Result, host};

use crate::args::Args;
use crate::table::{Cell, Results, Round};

pub(crate) const MILLISECONDS_PER_SECOND: f64 = 1000.0;

/// Measures each target once in each round. `one_round` also gets the round's number. The first target begins.
pub(crate) async fn in_turns(
    args: &Args,
    targets: &[Target],
    mut one_round: impl AsyncFnMut(usize, &Target, &mut Round) -> Result<()>,
) -> Result<Results> {
    if args.rounds == 0 {
        return Err("--rounds must be at least 1".into());
    }
    let mut results = Results::new(targets.iter().map(|target| target.name.clone()).collect());
    for number in 0..args.rounds {
        // Each round begins with another server, since the speed of the machine may change during a round.
        for turn in 0..targets.len() {
            let (index, mut round) = ((turn + number) % targets.len(), Round::default());
            println!("round {} of {}: {}", number + 1, args.rounds, targets[index].name);
            one_round(number, &targets[index], &mut round).await?;
            results.add(index, round);
        }
    }
    Ok(results)
}

/// Runs the loads that `--only` selects, and appends their results to `measured`.
pub(crate) async fn measure(
    args: &Args,
    server: Server<'_>,
    prefix: &str,
    loads: &[(&str, RequestKind, Concurrency)],
    measured: &mut Vec<(String, Cell)>,
) -> Result<()> {
    for (name, kind, concurrency) in loads {
        let name = format!("{prefix}{name}");
        if args.selects(&name) {
            measured.push((name, cell(args, &server, *kind, *concurrency).await?));
        }
    }
    Ok(())
}

async fn cell(args: &Args, server: &Server<'_>, kind: RequestKind, concurrency: Concurrency) -> Result<Cell> {
    let compacts = kind == RequestKind::Put && args.compact_seconds > 0;
    let (data, warm) = (Dataset::small(args.keys), Duration::from_secs_f64(args.warm));
    let load = Load::start(server.clone(), kind, concurrency, data, warm, Duration::ZERO).await?;
    let threads_before = host::thread_cpu_seconds(&server.pids)?;
    tokio::select! {
        () = sleep(Duration::from_secs_f64(args.seconds)) => {}
        error = compact_regularly(server.addresses[0], Duration::from_secs(args.compact_seconds)), if compacts => {
            return Err(error);
        }
    }
    let (threads, rss_bytes) =
        (host::thread_cpu_seconds(&server.pids)?, host::usage_of(&server.pids)?.rss_bytes);
    let measured = load.finish().await?;
    if compacts {
        // The next load must not pay for this one's last compaction.
        compact(server.addresses[0], true).await?;
    }

    let per_request = |(name, seconds): (String, f64)| {
        let spent = (seconds - threads_before.get(&name).unwrap_or(&0.0)).max(0.0);
        (name, spent * 1e6 / measured.requests as f64)
    };
    Ok(Cell {
        is_read: kind != RequestKind::Put,
        thread_cpu_us: threads.into_iter().map(per_request).collect(),
        ..cell_of(&measured, rss_bytes)
    })
}

/// A cell without the CPU time of each thread.
pub(crate) fn cell_of(measured: &Measurement, rss_bytes: u64) -> Cell {
    Cell {
        rate: measured.rate,
        p50_us: measured.p50_us,
        p99_us: measured.p99_us,
        cpu_ms_per_1000: measured.cpu_per_1000 * MILLISECONDS_PER_SECOND,
        written_per_1000: measured.written_per_1000,
        rss_bytes: rss_bytes as f64,
        ..Cell::default()
    }
}
