//! `snapshot status` and `hashkv`: print the size, revision and hash of a file.
//!
//! `snapshot status` also checks the whole file, including its SHA-256 if it has one. For a Trilith store, it
//! prints the status that its snapshot would have. It writes no file.

use std::path::Path;

use trilith_engine::bolt::{BoltError, Kind, Summary, summarize, summarize_root};
use trilith_telemetry::log_value::human_bytes;

use super::files::{MEMORY_BYTES, cores, kind, open_bolt, read_store};
use super::print::{Column, Printer};
use super::trial;
use super::unnamed::ScratchDir;
use crate::exit::Failure;
use crate::terminal::progress_bar;

/// Each update of a progress bar reads the clock.
const PROGRESS_STEP_BYTES: u64 = 1 << 20;

fn summarize_bolt(path: &Path) -> Result<Summary, Failure> {
    let file = open_bolt(path).map_err(Failure::error)?;
    let bar = progress_bar(file.size());
    let mut shown = 0;
    let mut progress = |done| {
        if done >= shown + PROGRESS_STEP_BYTES {
            shown = done;
            bar.set_position(done);
        }
    };
    let mut work = || summarize(&file, MEMORY_BYTES, &mut progress);
    let summary = if file.has_hash() { file.with_hash_check(cores(), work) } else { work() };
    bar.finish_and_clear();

    summary.map_err(|error| match error {
        BoltError::Damaged { .. } => {
            Failure::error(format_args!("snapshot file integrity check failed. 1 errors found.\n{error}"))
        }
        error => Failure::error(error),
    })
}

pub(super) fn status(path: &Path, format: &str) -> Result<(), Failure> {
    let (summary, printer) = read(path, format)?;
    let mut columns = common_columns(&summary, summary.live_keys);
    columns.push(Column::text("VERSION", "Version", "version", summary.version));
    printer.print(&columns)
}

/// Checks a file, and returns its revision.
pub(super) fn revision(path: &Path) -> Result<i64, Failure> {
    Ok(read(path, "simple")?.0.revision)
}

/// Prints the status as etcd 3.5 does: the entries of all buckets count as keys, and there is no version.
pub(super) fn status_of_3_5(path: &Path, format: &str) -> Result<(), Failure> {
    let (summary, printer) = read(path, format)?;
    printer.with_ascii_tables().print(&common_columns(&summary, summary.entries))
}

/// Reports errors in etcd's order: a missing file, an unknown format, damage.
fn read(path: &Path, format: &str) -> Result<(Summary, Printer), Failure> {
    let kind = kind(path)?;
    let printer = Printer::new(format)?;
    let summary = match kind {
        Kind::Store => summarize_root(&read_store(path)?.reader().root())?,
        _ => summarize_bolt(path)?,
    };
    Ok((summary, printer))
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

/// Runs `hashkv`. A bbolt file is imported into a temporary store first, because the hash needs the store's index.
pub(super) fn hash_kv(path: &Path, revision: i64, printer: Printer) -> Result<(), Failure> {
    let scratch = (kind(path)? == Kind::Bolt).then(ScratchDir::new).transpose()?;
    let store = match &scratch {
        Some(scratch) => trial::restore(path, &scratch.path("db"))?,
        None => read_store(path)?,
    };
    let (hash, compacted, revision) = store.view().hash_kv(revision).map_err(Failure::error)?;
    printer.print(&[
        Column::number("HASH", "Hash", "hash", i64::from(hash)),
        Column::number("HASH REVISION", "Hash revision", "hashRevision", revision),
        Column::number("COMPACT REVISION", "Compact revision", "compactRevision", compacted),
    ])
}
