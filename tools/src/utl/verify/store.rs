//! Verifies a store, or etcd's database in its place, and describes what depends on each damaged page.

use std::path::Path;

use trilith_disk::RealDisk;
use trilith_engine::bolt::{BoltError, Kind, kind_of, summarize};
use trilith_engine::{Fault, FilePart, KeySpan, TreeId};
use trilith_gocompat::quote;
use trilith_telemetry::log_value::human_bytes;

use super::report::Severity::{Fatal, Note, Recoverable};
use super::report::{Finding, Report};
use crate::exit::Failure;
use crate::terminal::byte_bar;
use crate::utl::files::{MEMORY_BYTES, disk, open_bolt, path_error, store_options};

/// The state from which a member would replay its log.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Applied {
    pub(super) index: u64,
    /// None for etcd's database, where it is not reliable.
    pub(super) term: Option<u64>,
    /// Whether the member is known to have no peers.
    pub(super) alone: bool,
}

/// Returns None if the file is too damaged to tell what it has applied.
pub(super) fn check(path: &Path, report: &mut Report) -> Result<Option<Applied>, Failure> {
    match kind_of(&RealDisk, path) {
        Ok(Kind::Bolt) => check_bolt(path, report),
        Ok(Kind::Store | Kind::Unknown) => check_store(path, report),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            let affects = "all data, unless the member can replay its whole history from the log";
            report.add(Finding::new(Fatal, path, "the store is missing", affects));
            Ok(None)
        }
        Err(error) => Err(path_error("open", path, &error)),
    }
}

fn check_bolt(path: &Path, report: &mut Report) -> Result<Option<Applied>, Failure> {
    let mut applied = None;
    let summary = open_bolt(path).and_then(|file| {
        let (index, _) = file.applied()?;
        applied = Some(Applied { index, ..Applied::default() });
        let revision = summarize(&file, MEMORY_BYTES, &mut |_| {})?.revision;
        Ok(format!(
            "{} in etcd's format, revision {revision}, applied entry {index}",
            human_bytes(file.size())
        ))
    });

    match summary {
        Ok(summary) => {
            report.checked(path, summary);
            let affects = "this check, which covers the structure but cannot detect changed keys and values";
            report.add(Finding::new(Note, path, "etcd's pages have no checksums", affects));
        }
        Err(error @ BoltError::Io { .. }) => return Err(Failure::error(error)),
        Err(error) => {
            report.add(Finding::new(Fatal, path, error, "etcd's database; the rest of it was not checked"))
        }
    }
    Ok(applied)
}

fn check_store(path: &Path, report: &mut Report) -> Result<Option<Applied>, Failure> {
    let bar = byte_bar("verifying the store", path.metadata().ok().map(|file| file.len()));
    let result = trilith_engine::verify(&store_options(disk(), path), &mut |done| bar.set_position(done));
    bar.finish_and_clear();
    let result = result.map_err(Failure::error)?;

    for fault in result.faults {
        report.add(finding(path, fault, result.opens, result.revision));
    }
    report.unlisted += result.unlisted;
    if result.lost_keys_unknown {
        let problem = "the damage prevents a complete search for lost keys";
        report.add(Finding::new(Note, path, problem, "the lists of keys, which may be incomplete"));
    }

    let Some((index, term)) = result.applied else { return Ok(None) };
    let size = human_bytes(result.bytes);
    report.checked(path, format!("{size} in use, revision {}, applied entry {index}", result.revision));
    Ok(Some(Applied { index, term: Some(term), alone: result.members == 1 }))
}

fn finding(path: &Path, fault: Fault, opens: bool, revision: u64) -> Finding {
    let (severity, affects) = match &fault.part {
        FilePart::Tree(tree, span) => {
            (Fatal, format!("tree {}: {}", tree.name(), entries(*tree, span, revision)))
        }
        _ if !opens => (Fatal, "the whole store: no checkpoint can be opened".to_owned()),
        FilePart::Meta => {
            (Recoverable, "one meta page; the member needs the other one and its log".to_owned())
        }
        FilePart::Checkpoint(number) => {
            (Recoverable, format!("checkpoint {number}; the member needs the previous one and its log"))
        }
        FilePart::Bitmap => (Recoverable, "no data; the member rebuilds the bitmap".to_owned()),
        FilePart::Dictionary => {
            (Recoverable, "one of two copies of a compression dictionary; the member replaces it".to_owned())
        }
        FilePart::Allocation => (Fatal, "the free-space bitmaps: later writes may overwrite data".to_owned()),
    };
    let Fault { page, problem, lost_key_count, lost_keys, .. } = fault;
    let finding = Finding { lost_key_count, lost_keys, ..Finding::new(severity, path, problem, &affects) };
    match page {
        Some(page) => finding.at("page", page),
        None => finding,
    }
}

/// Describes the entries in a span of a tree.
fn entries(tree: TreeId, span: &KeySpan, revision: u64) -> String {
    let (from, to) = (span.from.as_deref(), span.to.as_deref());
    match (tree, from, to) {
        (TreeId::Key, ..) => {
            format!(
                "revisions {} to {}",
                from.map_or(1, leading_number),
                to.map_or(revision, revision_before)
            )
        }
        (TreeId::IndexDelta, ..) => "the index entries of recent changes".to_owned(),
        (_, None, None) => "all entries".to_owned(),
        (TreeId::Lease | TreeId::LeaseKey, ..) => {
            format!(
                "leases {:016x} to {:016x}",
                from.map_or(0, leading_number),
                to.map_or(u64::MAX, leading_number)
            )
        }
        _ => {
            let (from, to) = (from.map_or("the first".into(), quote), to.map_or("the last".into(), quote));
            format!("keys from {from} to {to}")
        }
    }
}

/// The big-endian number with which a bound begins. Separators are shortened, so its last bytes may be missing.
fn leading_number(bound: &[u8]) -> u64 {
    u64::from_be_bytes(std::array::from_fn(|i| bound.get(i).copied().unwrap_or(0)))
}

/// The last revision that can have a key below the bound.
fn revision_before(bound: &[u8]) -> u64 {
    let at_first_change = bound.get(8..).unwrap_or_default() <= b"_\0\0\0\0\0\0\0\0".as_slice();
    leading_number(bound).saturating_sub(u64::from(at_first_change))
}
