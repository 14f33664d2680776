//! The bytes that the device writes for a put, including the writes that the server defers.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use trilith_benches::compaction::{compact, compact_regularly};
use trilith_benches::target::{MANY_CLIENTS, ONE_CLIENT, Target};
use trilith_system::load::{self, Concurrency, Dataset, RequestKind};
use trilith_system::{Result, host};

use crate::args::Args;
use crate::table::{Figure, Round};

/// Each load, with the pause after a put.
const LOADS: [(&str, Concurrency, Duration); 3] = [
    ("one put in 2 s", ONE_CLIENT, Duration::from_secs(2)),
    ("1 client", ONE_CLIENT, Duration::ZERO),
    ("1000 in flight", MANY_CLIENTS, Duration::ZERO),
];
/// The time in which a server finishes the background writes of the fill.
const SETTLE_TIME: Duration = Duration::from_secs(3);

pub(super) async fn one_round(args: &Args, target: &Target, dir: &Path, round: &mut Round) -> Result<()> {
    let data = Dataset::small(args.keys);
    let time = Duration::from_secs_f64(args.seconds);
    let compact_interval = Duration::from_secs(args.compact_seconds);

    for (name, concurrency, pause) in LOADS.into_iter().filter(|(name, ..)| args.selects(name)) {
        let running = target.start(dir).await?;
        load::fill(running.server(), data).await?;
        compact(running.launch.client, true).await?;
        tokio::time::sleep(SETTLE_TIME).await;

        let first_revision = running.revision().await?;
        let before = written_bytes(dir)?;
        let load = load::run_paced(
            running.server(),
            RequestKind::Put,
            concurrency,
            data,
            Duration::ZERO,
            time,
            pause,
        );
        // Beside rare puts, the compactions would cause much of the traffic.
        let compacts = pause.is_zero() && !compact_interval.is_zero();
        tokio::select! {
            result = load => result?,
            error = compact_regularly(running.launch.client, compact_interval), if compacts => return Err(error),
        };

        // Unlike the load's own count, the revision includes the puts that were in flight at its end.
        let puts = running.revision().await? - first_revision;
        // A clean stop writes the deferred checkpoint.
        running.member.terminate().await?;
        let bytes = written_bytes(dir)? - before;
        if bytes == 0 {
            return Err(
                "cannot count the written bytes: the data has no block device; choose another --folder"
                    .into(),
            );
        }

        println!("  {name}: {puts} puts, {bytes} bytes");
        round.figures.push(Figure::new(
            &format!("written for a put: {name}"),
            "bytes",
            bytes as f64 / puts as f64,
        ));
    }
    Ok(())
}

/// Flushes the file system, and returns the bytes that its device has written so far.
fn written_bytes(dir: &Path) -> Result<u64> {
    rustix::fs::syncfs(File::open(dir)?)?;
    Ok(host::device_traffic(dir)?.written)
}
