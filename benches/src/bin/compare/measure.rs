//! Runs a list of loads against a single server or a cluster.

use std::path::PathBuf;
use std::time::Duration;

use trilith_benches::load::{self, Concurrency, Dataset, Measurement, RequestKind, Server};
use trilith_benches::{Result, host};

use crate::args::Args;
use crate::table::Cell;

pub(crate) const MILLISECONDS_PER_SECOND: f64 = 1000.0;

pub(crate) const ONE_CLIENT: Concurrency = Concurrency { connections: 1, in_flight: 1 };
pub(crate) const ONE_CONNECTION: Concurrency = Concurrency { connections: 1, in_flight: 100 };
pub(crate) const MANY_CLIENTS: Concurrency = Concurrency { connections: 100, in_flight: 1000 };

/// A server in the comparison.
#[derive(Debug, Clone)]
pub(crate) struct Target {
    pub(crate) name: String,
    pub(crate) binary: PathBuf,
    pub(crate) flags: Vec<String>,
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
        if !name.contains(&args.only) {
            continue;
        }
        let (warm, time) = (Duration::from_secs_f64(args.warm), Duration::from_secs_f64(args.seconds));
        let result =
            load::run(server.clone(), *kind, *concurrency, Dataset::small(args.keys), warm, time).await?;
        measured.push((name, cell(&result, &server.pids)?));
    }
    Ok(())
}

fn cell(measured: &Measurement, pids: &[u32]) -> Result<Cell> {
    Ok(Cell {
        rate: measured.rate,
        p50_us: measured.p50_us,
        p99_us: measured.p99_us,
        cpu_ms_per_1000: measured.cpu_per_1000 * MILLISECONDS_PER_SECOND,
        written_per_1000: measured.written_per_1000,
        rss_bytes: host::usage_of(pids)?.rss_bytes as f64,
    })
}
