//! `snapshot status` and `hashkv`: print the size, revision and hash of a file.
//!
//! `snapshot status` also checks the whole file, including its SHA-256 if it has one. For our own formats, it prints
//! the status that their export would have. It writes no file.

use std::path::Path;

use indicatif::ProgressFinish;
use trilith_engine::bolt::{self, BoltError, Summary, summarize, summarize_root_with_progress};
use trilith_engine::snapshot::Format;
use trilith_telemetry::log_value::human_bytes;

use super::files::{MEMORY_BYTES, open_bolt};
use super::print::{Column, Printer};
use super::snapshot::{Accept, Progress, Snapshot};
use crate::exit::Failure;
use crate::terminal::byte_bar;

fn with_etcds_text(error: BoltError) -> Failure {
    match error {
        BoltError::Damaged { .. } => {
            Failure::error(format_args!("snapshot file integrity check failed. 1 errors found.\n{error}"))
        }
        error => Failure::error(error),
    }
}

fn summary_of(snapshot: &Snapshot<'_>, progress: Progress<'_>) -> Result<Summary, Failure> {
    match snapshot.format {
        Format::Bolt => open_bolt(snapshot.path)
            .and_then(|file| summarize(&file, MEMORY_BYTES, &mut |done| progress(done, file.size())))
            .map_err(with_etcds_text),
        Format::Image | Format::Store => {
            // Opening takes little time beside the summary, which decompresses every value.
            progress(0, 1);
            let store = snapshot.store(&mut |_, _| {})?;
            Ok(summarize_root_with_progress(&store.reader().root(), progress)?)
        }
    }
}

pub(super) fn status(path: &Path, format: &str) -> Result<(), Failure> {
    let (summary, printer) = read(path, format)?;
    let mut columns = common_columns(&summary, summary.live_keys);
    columns.push(Column::text("VERSION", "Version", "version", summary.version));
    printer.print(&columns)
}

/// The revision of a file that is about to be restored. The restore gets the verdict on it.
pub(super) fn revision(path: &Path) -> Result<i64, Failure> {
    let bar = byte_bar("reading the snapshot", Some(0)).with_finish(ProgressFinish::AndClear);
    let mut progress = |done, total| {
        bar.set_length(total);
        bar.set_position(done);
    };
    Ok(summary_of(&Snapshot::open(path)?, &mut progress)?.revision)
}

/// Prints the status as etcd 3.5 does: the entries of all buckets count as keys, and there is no version.
pub(super) fn status_of_3_5(path: &Path, format: &str) -> Result<(), Failure> {
    let (summary, printer) = read(path, format)?;
    printer.with_ascii_tables().print(&common_columns(&summary, summary.entries))
}

/// Reports errors in etcd's order: a missing file, an unknown format, damage.
fn read(path: &Path, format: &str) -> Result<(Summary, Printer), Failure> {
    let snapshot = Snapshot::open(path)?;
    let printer = Printer::new(format)?;
    let work = |progress: Progress<'_>| summary_of(&snapshot, progress);
    let summary = snapshot.read(Accept::UnhashedWithWarning, "checking the snapshot", work);
    Ok((summary.map_err(with_etcds_text)??, printer))
}

fn common_columns(summary: &Summary, keys: u64) -> Vec<Column> {
    let hash = Column::number("HASH", "Hash", "hash", i64::from(summary.hash));
    let size = Column::number("TOTAL SIZE", "Size", "totalSize", summary.bytes as i64);
    vec![
        Column { shown: format!("{:x}", summary.hash), ..hash },
        Column::number("REVISION", "Revision", "revision", summary.revision),
        Column::number("TOTAL KEYS", "Keys", "totalKey", keys as i64),
        Column { shown: human_bytes(summary.bytes), ..size },
    ]
}

/// Runs `hashkv`. Like etcd's, it needs no space for a copy of a bbolt file.
pub(super) fn hash_kv(path: &Path, revision: i64, printer: Printer) -> Result<(), Failure> {
    let snapshot = Snapshot::open(path)?;
    let work = |progress: Progress<'_>| -> Result<_, Failure> {
        match snapshot.format {
            Format::Bolt => Ok(bolt::hash_kv(&open_bolt(path)?, revision, MEMORY_BYTES, progress)?),
            Format::Image | Format::Store => Ok(snapshot.store(progress)?.view().hash_kv(revision)?),
        }
    };
    let (hash, compacted, revision) = snapshot.read(Accept::Unhashed, "hashing the snapshot", work)??;
    printer.print(&[
        Column::number("HASH", "Hash", "hash", i64::from(hash)),
        Column::number("HASH REVISION", "Hash revision", "hashRevision", revision),
        Column::number("COMPACT REVISION", "Compact revision", "compactRevision", compacted),
    ])
}
