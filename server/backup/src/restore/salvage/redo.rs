//! Makes the lost end of a checkpoint's history again, from older pages and the log.
//!
//! A small checkpoint writes its part of the history beside the root of the index, so one lost write takes both. Any
//! key may then have changed unnoticed. Everything here is a guess: the checkpoint's sums decide whether it is right.

use prost::Message;
use trilith_engine::{Maintenance, Root, Store, StoreError, TreeId, parse_revision_key};
use trilith_proto::mvccpb::KeyValue;
use trilith_state::apply::ApplyError;
use trilith_state::apply::command::{self, Command};

use super::log::Log;
use super::replay::{SETTINGS, replace_lost_leases};
use crate::restore::machine::Machine;

/// Applies the log to what a scan has found, up to the incomplete copy of a checkpoint.
pub(super) fn up_to(checkpoint: &Store, mut scanned: Store, log: &Log) -> Result<Root, ApplyError> {
    let (applied, _) = checkpoint.applied();
    let goal = checkpoint.view();

    // A put needs its lease, which it had either before or afterwards.
    replace_lost_leases(&mut scanned)?;
    let mut leases = goal.seek(TreeId::Lease, b"")?;
    while let (Some(id), Some(lease)) = (leases.key(), leases.value()?) {
        scanned.insert_blocking(TreeId::Lease, id, &lease)?;
        leases.next()?;
    }

    let mut index = log.next_after(0)?.map_or(0, |entry| entry.index - 1);
    if let Some(pair) = last_put(&scanned, scanned.view().revision())? {
        let last = index_before_revisions(log, applied, goal.revision().abs_diff(pair.mod_revision))?;
        log.puts(&pair.key, last, |at, value| {
            let is_equal = *value == *pair.value;
            if is_equal {
                index = at;
            }
            !is_equal
        })?;
    }

    scanned.set_applied(index, 0);
    let mut machine = Machine::of(scanned)?;
    while index < applied
        && let Some(entry) = log.next_after(index)?
        && entry.index == index + 1
    {
        machine.apply(entry, SETTINGS)?;
        index += 1;
    }

    if goal.compact_revision() > machine.store.view().compact_revision() {
        machine.store.compact(goal.compact_revision())?;
        machine.store.maintain(Maintenance::Minimal)?;
    }
    Ok(machine.root()?)
}

/// The highest index after which the entries up to `applied` can have made this many revisions.
fn index_before_revisions(log: &Log, applied: u64, mut revisions: u64) -> Result<u64, StoreError> {
    let mut index = applied;
    while revisions > 0
        && index > 0
        && let Some(entry) = log.next_after(index - 1)?
        && entry.index == index
    {
        let command = command::decode(entry.data).ok().and_then(|request| request.command);
        if let Some(Command::Put(_) | Command::DeleteRange(_) | Command::Txn(_) | Command::LeaseRevoke(_)) =
            command
        {
            revisions -= 1;
        }
        index -= 1;
    }
    Ok(index)
}

/// The last put of a store up to a revision.
pub(super) fn last_put(store: &Store, revision: i64) -> Result<Option<KeyValue>, StoreError> {
    let mut cursor = store.view().seek_before(TreeId::Key, &(revision + 1).to_be_bytes())?;
    while cursor.key().and_then(parse_revision_key).is_some_and(|(_, is_tombstone)| is_tombstone) {
        cursor.prev()?;
    }
    Ok(cursor.value()?.and_then(|pair| KeyValue::decode(&*pair).ok()))
}
