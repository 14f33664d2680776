//! Verifies every record of the log, and that the log continues the store.
//!
//! A dry run of recovery decides whether damage keeps the member from starting. A second pass lists all damage, also
//! in segments that recovery skips.

use std::path::Path;

use trilith_disk::RealDisk;
use trilith_wal::inspect::{self, Item};
use trilith_wal::{Replay, WalError};

use super::report::Severity::{Fatal, Note, Recoverable};
use super::report::{Finding, Report};
use super::start::Start;
use super::store::{self, Applied};
use crate::exit::Failure;
use crate::utl::data_dir::DataDir;
use crate::utl::files::last_checkpoint_index;
use crate::utl::wal::at_applied;

/// The default of `--snapshot-catchup-entries`: the applied entries that a member with peers reads when it starts.
const CATCHUP_ENTRIES: u64 = 5000;

pub(super) fn check(dir: &DataDir, applied: Option<Applied>, report: &mut Report) -> Result<(), Failure> {
    if let Err(failure) = dir.require_log() {
        report.add_obstacle(&dir.wal, failure.text);
        return Ok(());
    }
    let Some(applied) = applied else { return check_records(&dir.wal, 0, Some(&dir.wal), report).map(drop) };

    let history = if applied.alone { 0 } else { CATCHUP_ENTRIES };
    let replay = at_applied(applied.index, |after| inspect::dry_run(&RealDisk, &dir.wal, after, history));

    let fatal_from = match &replay {
        Ok(_) => None,
        Err(WalError::Corrupt { path, .. }) => Some(path.as_path()),
        Err(_) => Some(dir.wal.as_path()),
    };
    let found_fatal = check_records(&dir.wal, applied.index, fatal_from, report)?;

    match replay {
        Ok(replay) => {
            let applied = staged_store(&dir.snap, &replay, applied, report)?.unwrap_or(applied);
            if let Some(problem) = mismatch(&replay, applied, last_checkpoint_index(&dir.db)) {
                report.add_obstacle(&dir.wal, problem);
            }
        }
        Err(WalError::Corrupt { .. }) if found_fatal => {}
        Err(WalError::Corrupt { path, offset, what, .. }) => {
            report.add(Finding::new(Fatal, &path, what, &report.start.affects()).at("offset", offset));
        }
        Err(error) => report.add_obstacle(&dir.wal, error),
    }
    Ok(())
}

/// Lists the damage in all segments. That from the path `fatal_from` on is fatal. Returns whether there is any such.
fn check_records(
    dir: &Path,
    applied: u64,
    fatal_from: Option<&Path>,
    report: &mut Report,
) -> Result<bool, Failure> {
    let (mut records, mut first, mut last, mut found_fatal) = (0, None, None, false);
    let start = report.start;
    // The next valid entry tells which entries these findings affect.
    let mut pending: Vec<Finding> = Vec::new();

    inspect::items(&RealDisk, dir, applied.saturating_sub(1), |path, offset, item| {
        match item {
            Item::TornTail(what) => {
                let affects =
                    "nothing acknowledged, unless the disk has lost writes; the member discards the tail";
                report.add(
                    Finding::new(Note, path, format!("torn tail: {what}"), affects).at("offset", offset),
                );
            }
            Item::Damage(what) => {
                let fatal = fatal_from.is_some_and(|from| path >= from);
                found_fatal |= fatal;
                pending.push(
                    Finding::new(if fatal { Fatal } else { Recoverable }, path, what, "")
                        .at("offset", offset),
                );
            }
            Item::Entry(entry) => {
                let index = Some(entry.index());
                pending
                    .drain(..)
                    .for_each(|finding| report.add(between(finding, last, index, applied, start)));
                (records, first, last) = (records + 1, first.or(index), index);
            }
            _ => records += 1u64,
        }
        Ok::<(), Failure>(())
    })?;
    pending.into_iter().for_each(|finding| report.add(between(finding, last, None, applied, start)));

    let entries = first.zip(last).map(|(first, last)| format!(", entries {first} to {last}"));
    report.checked(dir, format!("{records} records{}", entries.unwrap_or_default()));
    Ok(found_fatal)
}

/// Completes a finding that lies between two valid entries.
fn between(finding: Finding, before: Option<u64>, after: Option<u64>, applied: u64, start: Start) -> Finding {
    let (first, last) =
        (before.map(|index| index.saturating_add(1)), after.map(|index| index.saturating_sub(1)));
    let store = match last {
        Some(last) if last <= applied => "which the store already contains".to_owned(),
        _ if first.unwrap_or(1) <= applied => format!("of which the store contains those up to {applied}"),
        _ => format!("but the store ends at entry {applied}"),
    };
    let entries = match (first, last) {
        (_, Some(last)) if first.unwrap_or(1) > last => {
            format!("records before entry {}, such as a hard state", last + 1)
        }
        (Some(first), Some(last)) if first == last => format!("entry {first}, {store}"),
        (Some(first), Some(last)) => format!("entries {first} to {last}, {store}"),
        (None, Some(last)) => format!("any entries up to {last}, {store}"),
        (_, None) => format!("the last hard state and any entries from {} on, {store}", first.unwrap_or(1)),
    };
    let start = if finding.severity == Fatal { start.reaction() } else { "no longer reads this segment" };
    Finding { affects: format!("{entries}; the member {start}"), ..finding }
}

/// Checks the store of a leader's snapshot, if the member stopped after logging it and before installing it.
fn staged_store(
    snap: &Path,
    replay: &Replay,
    applied: Applied,
    report: &mut Report,
) -> Result<Option<Applied>, Failure> {
    let path = match applied.term {
        Some(_) => snap.join("db.snap"),
        None => snap.join(format!("{:016x}.snap.db", replay.after)),
    };
    if replay.after <= applied.index || !path.exists() {
        return Ok(None);
    }
    let affects = "no data; the member completes it when it starts";
    report.add(Finding::new(Note, &path, "the installation of this snapshot was interrupted", affects));
    store::check(&path, report)
}

/// Why raft cannot restart from this log and store. `checkpointed` is ahead of the store if its last checkpoint is
/// damaged.
fn mismatch(replay: &Replay, Applied { index, term, .. }: Applied, checkpointed: u64) -> Option<String> {
    let reached = index.max(checkpointed);
    let (last, commit) = (replay.last_index, replay.hard_state.commit());
    let logged = replay.term_of(index);
    if replay.after > index {
        Some(format!(
            "the store ends at entry {index}, but the log continues only after entry {}",
            replay.after
        ))
    } else if last < reached {
        Some(format!("the store has applied entry {reached}, but the log ends at entry {last}"))
    } else if last < commit {
        Some(format!("the log has committed entry {commit}, but ends at entry {last}"))
    } else {
        let (logged, term) = logged.zip(term).filter(|(logged, term)| logged != term)?;
        Some(format!("entry {index} has term {logged} in the log, but term {term} in the store"))
    }
}
