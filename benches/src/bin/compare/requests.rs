//! A round of small puts and gets at a single member.

use std::path::Path;

use trilith_benches::target::{MANY_CLIENTS, ONE_CLIENT, Target};
use trilith_system::load::{self, Concurrency, Dataset, RequestKind};
use trilith_system::member::Launch;
use trilith_system::{Result, host};

use crate::args::Args;
use crate::measure::measure;
use crate::table::Round;

const ONE_CONNECTION: Concurrency = Concurrency { connections: 1, in_flight: 100 };
const PUTS: [(&str, RequestKind, Concurrency); 3] = [
    ("put, 1 client", RequestKind::Put, ONE_CLIENT),
    ("put, 100 in flight on 1 connection", RequestKind::Put, ONE_CONNECTION),
    ("put, 1000 in flight on 100", RequestKind::Put, MANY_CLIENTS),
];
const RANGES: [(&str, RequestKind, Concurrency); 4] = [
    ("linearizable range, 1 client", RequestKind::Range, ONE_CLIENT),
    ("linearizable range, 1000 in flight on 100", RequestKind::Range, MANY_CLIENTS),
    ("serializable range, 1 client", RequestKind::RangeSerializable, ONE_CLIENT),
    ("serializable range, 1000 in flight on 100", RequestKind::RangeSerializable, MANY_CLIENTS),
];
/// The prefix of results that are measured after a put of every key.
const AFTER_BURST: &str = "after a burst, ";

pub(crate) async fn one_round(args: &Args, target: &Target, dir: &Path, round: &mut Round) -> Result<()> {
    let mut running = target.start(dir).await?;
    measure(args, running.server(), "", &PUTS, &mut round.cells).await?;
    if RANGES.iter().any(|(name, ..)| args.selects(&format!("{AFTER_BURST}{name}"))) {
        load::fill(running.server(), Dataset::small(args.keys)).await?;
        running.member.kill()?;
        running.member = running.launch.start().await?;
        measure(args, running.server(), "", &RANGES, &mut round.cells).await?;
        load::fill(running.server(), Dataset::small(args.keys)).await?;
        measure(args, running.server(), AFTER_BURST, &RANGES, &mut round.cells).await?;
    }
    let usage = host::usage(running.member.pid())?;
    running.member.kill()?;
    let path = wal_io_log_line(&running.launch);
    println!("  {}: {} MB resident at the end of the round{path}", target.name, usage.rss_bytes >> 20);
    Ok(())
}

/// The line of Trilith's log that names the I/O path of the write-ahead log.
fn wal_io_log_line(launch: &Launch) -> String {
    let text = std::fs::read_to_string(launch.log_path()).unwrap_or_default();
    let names_path =
        |line: &&str| line.contains("wal") && (line.contains("io_uring") || line.contains("\"sync\""));
    text.lines().rfind(names_path).map(|line| format!("; log: {line}")).unwrap_or_default()
}
