//! Makes the lost end of a checkpoint's history again, from older pages and the log.
//!
//! A small checkpoint writes its part of the history beside the root of the index, so one lost write takes both. Any
//! key may then have changed unnoticed. Everything here is a guess: the checkpoint's sums decide whether it is right.

use std::collections::BTreeMap;

use prost::Message;
use trilith_engine::{Maintenance, Root, Store, StoreError, TreeId, parse_revision_key};
use trilith_proto::etcdserverpb::request_op::Request as Op;
use trilith_proto::leasepb::Lease;
use trilith_proto::mvccpb::KeyValue;
use trilith_state::apply::ApplyError;
use trilith_state::apply::command::{self, Command};

use super::log::{Log, Operations};
use super::replay::{SETTINGS, replace_lost_leases};
use crate::restore::machine::Machine;

/// What a redo assumes about the state at its beginning.
#[derive(Clone, Copy)]
pub(super) struct Guess<'a> {
    /// These trees already had the entries that the checkpoint has.
    pub(super) trees: &'a [TreeId],
    /// The lease of each put existed, unless the log shows otherwise.
    pub(super) puts_had_leases: bool,
}

/// Applies the log to what a scan has found, up to the incomplete copy of a checkpoint.
pub(super) fn up_to(
    checkpoint: &Store,
    mut scanned: Store,
    log: &Log,
    guess: Guess<'_>,
) -> Result<Root, ApplyError> {
    let (applied, _) = checkpoint.applied();
    let goal = checkpoint.view();

    replace_lost_leases(&mut scanned)?;
    for &tree in guess.trees {
        let mut cursor = goal.seek(tree, b"")?;
        while let (Some(key), Some(value)) = (cursor.key(), cursor.value()?) {
            scanned.insert_blocking(tree, key, &value)?;
            cursor.next()?;
        }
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

    for id in missing_leases(log, index, applied, guess.puts_had_leases)? {
        let lease = Lease { id, ttl: SETTINGS.min_lease_ttl, remaining_ttl: 0 };
        scanned.insert_blocking(TreeId::Lease, &id.to_be_bytes(), &lease.encode_to_vec())?;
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

/// What an entry does with a lease.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LeaseUse {
    Grant,
    Revoke,
    Put,
}

/// The leases that the checkpoint's copy may lack, unless the log shows that they did not exist at `start`: those that
/// later entries revoke, and with `puts_had_leases` also those that their puts name.
fn missing_leases(
    log: &Log,
    start: u64,
    applied: u64,
    puts_had_leases: bool,
) -> Result<Vec<i64>, StoreError> {
    let mut existed = BTreeMap::new();
    visit_lease_uses(log, start, applied, |id, lease_use| {
        if lease_use != LeaseUse::Put || puts_had_leases {
            existed.entry(id).or_insert(lease_use != LeaseUse::Grant);
        }
    })?;
    visit_lease_uses(log, 0, start, |id, lease_use| {
        if lease_use != LeaseUse::Put {
            existed.entry(id).and_modify(|exists| *exists = lease_use == LeaseUse::Grant);
        }
    })?;
    Ok(existed.into_iter().filter_map(|(id, exists)| exists.then_some(id)).collect())
}

/// Passes the id of each lease that the entries after `index` up to `last` name.
fn visit_lease_uses(
    log: &Log,
    mut index: u64,
    last: u64,
    mut visit: impl FnMut(i64, LeaseUse),
) -> Result<(), StoreError> {
    while let Some(entry) = log.next_after(index)?.filter(|entry| entry.index <= last) {
        index = entry.index;
        match command::decode(entry.data).ok().and_then(|request| request.command) {
            Some(Command::LeaseGrant(grant)) => visit(grant.id, LeaseUse::Grant),
            Some(Command::LeaseRevoke(revoke)) => visit(revoke.id, LeaseUse::Revoke),
            Some(command) => {
                for op in Operations::of(&command).ops {
                    if let Op::RequestPut(put) = op
                        && put.lease != 0
                    {
                        visit(put.lease, LeaseUse::Put);
                    }
                }
            }
            None => {}
        }
    }
    Ok(())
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
