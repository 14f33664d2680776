//! `etcdutl disk check`: measures whether a disk is good enough for a member (docs/disk-check.md).
//!
//! The check is one future that owns its scratch files and child processes. A signal drops it, which removes them.

mod child;
mod fio;
mod latency;
mod predict;
mod report;
mod scratch;
mod verdict;
mod workload;

use std::path::Path;
use std::time::Duration;

use indicatif::ProgressBar;
use trilith_gocompat::pflag::{Flag, FlagSet, Kind, flag};
use trilith_wal::disk_check::{FIO_JOB_FILE, RESULT_FILE};
use trilith_wal::{IoChoice, WalError};

use crate::exit::Failure;
use crate::signals::Signals;
use crate::terminal::{print_err, print_out, progress_bar};
use report::Report;
use scratch::Scratch;
use workload::{Log, Workload};

pub(super) static FLAGS: &[Flag] =
    &[flag("duration", Kind::Duration, "40s", "Approximate time for all measurements, from 1s to 24h")];

/// Longer trials would need more space for the scratch member's data.
const MAX_TRIAL_TIME: Duration = Duration::from_millis(1500);
/// The steps of the progress bar besides the prediction: two logs, their limits, reads, and fio.
const DISK_STEPS: u32 = 5;

/// Checks the disk of `dir`, saves the result there and prints it. Fails silently unless the verdict is "good".
pub(super) fn check(dir: &Path, flags: &FlagSet) -> Result<(), Failure> {
    let render = match flags.string("write-out") {
        "simple" => Report::simple,
        "json" => Report::json,
        _ => return Err(Failure::bad_feature("unsupported output format: use simple or json")),
    };
    let duration = flags.duration("duration");
    if !(Duration::from_secs(1)..=Duration::from_secs(24 * 3600)).contains(&duration) {
        return Err(Failure::bad_args("--duration must be between 1s and 24h"));
    }

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime =
        runtime.map_err(|error| Failure::error(format_args!("cannot start the runtime: {error}")))?;
    let bar = progress_bar(u64::from(DISK_STEPS + predict::ROUNDS));
    let report = runtime.block_on(async {
        let mut signals = Signals::new()?.with_hangup()?;
        tokio::select! {
            biased;
            _ = signals.recv() => Err(Failure::interrupted("the disk check was interrupted; nothing was saved")),
            report = Box::pin(measure(dir, duration, &bar)) => report,
        }
    });
    bar.finish_and_clear();

    let report = report?;
    print_out(render(&report).as_bytes())?;
    match report.verdict().exit_code {
        0 => Ok(()),
        code => Err(Failure::silent(code)),
    }
}

async fn measure(dir: &Path, duration: Duration, bar: &ProgressBar) -> Result<Report, Failure> {
    let scratch = Scratch::create(dir)?;
    if scratch.in_memory {
        print_err(format_args!(
            "Warning: {dir:?} is on a memory file system, where a sync makes nothing durable"
        ));
    }
    bar.tick();

    let trial = (duration / 40).min(MAX_TRIAL_TIME);
    // Of the remaining time, each log gets five shares, the limits and the reads two each, and fio three.
    let share = (duration - predict::total_time(trial)) / 17;
    let mut notes = Vec::new();

    let log = async |io| Log::create(scratch.path(), io)?.latencies(share * 5).await;
    let uring = match log(IoChoice::Uring).await {
        Err(WalError::NoUring { reason, .. }) => {
            notes.push(format!("io_uring is unavailable, so a member would use fdatasync: {reason}"));
            None
        }
        measured => Some(measured.map_err(Failure::error)?),
    };
    let next_step = || scratch.clear().map(|()| bar.inc(1));
    next_step()?;

    let sync = log(IoChoice::Sync).await.map_err(Failure::error)?;
    next_step()?;

    let limits = workload::put_limits(scratch.path(), share / 2).await.map_err(Failure::error)?;
    next_step()?;

    let reads = workload::random_reads(scratch.path(), share * 2).await;
    let reads =
        reads.map_err(|error| Failure::error(format_args!("cannot measure reads in {dir:?}: {error}")))?;
    next_step()?;

    let workloads = &[Workload::Uring, Workload::Sync, Workload::Reads][usize::from(uring.is_none())..];
    let fio = fio::compare(scratch.path(), workloads, share, &mut notes).await;
    next_step()?;

    let prediction = predict::predict(&scratch, trial, bar).await;
    let prediction =
        prediction.map_err(|failure| notes.push(format!("no prediction: {}", failure.text))).ok();
    if prediction.iter().flat_map(|found| found.puts_per_second).zip(limits).any(|(rate, limit)| rate > limit)
    {
        notes.push(
            "a prediction exceeds its upper bound: the machine's speed varied during the check".to_owned(),
        );
    }

    let (dir, in_memory) = (scratch.dir.clone(), scratch.in_memory);
    let report = Report { dir, in_memory, uring, sync, reads, fio, limits, prediction, notes };
    scratch.clear()?;
    scratch.save(FIO_JOB_FILE, &fio::job_file(&scratch.dir, workloads, share * 5))?;
    scratch.save(RESULT_FILE, &report.saved().encode())?;
    Ok(report)
}
