//! Corrects the membership of a store that an earlier build has received from etcd, before raft starts on it.
//!
//! Such a store may have the outdated member list of etcd's database. With that list the member may also have rejected
//! conf changes that its cluster accepted, so raft's configuration can be wrong too, even if both agree by now.
//!
//! The log does not record whether a change was accepted, so only these are repeated:
//!
//! - All changes of an unknown member that was promoted. A leader proposes that only for a learner that it has.
//! - If the list was wrong, the removal of a member that is still there. Only that of the last voter is rejected.
//!
//! `agreement::missed_member` finds the members of which the log has no such proof.

use std::collections::BTreeSet;

use trilith_engine::{Store, StoreError, View};
use trilith_proto::raftpb::{ConfChangeType, Entry};
use trilith_state::apply::conf_change::is_promotion;
use trilith_state::apply::members;
use trilith_state::membership;

use super::old_members::{applied_changes, apply_entry, conf_change_of};
use crate::config::Config;
use crate::error::Fatal;

/// Whether the membership may be wrong. Only then is it worth reading the whole log.
pub(super) fn are_possible(store: &Store) -> Result<bool, StoreError> {
    let (view, (applied, _)) = (store.view(), store.applied());
    let raft = members::conf_state(view)?;
    // Raft has all founders from the start, but the list gets one with each of the first entries.
    if raft.voters.is_empty() || applied < raft.voters.len() as u64 {
        return Ok(false);
    }

    // Only the removal of a member can make a wrong list agree with raft.
    let may_have_disagreed = !membership::is_verified(view) && !members::removed(view)?.is_empty();
    Ok(may_have_disagreed || !membership::agrees(view, &raft)?)
}

/// Corrects the store in memory. Until a checkpoint has the result, each start comes to the same one. The log must be
/// closed.
pub(super) fn correct(config: &Config, store: &mut Store) -> Result<(), Fatal> {
    let ((applied, _), raft) = (store.applied(), members::conf_state(store.view())?);
    let agrees = membership::agrees(store.view(), &raft)?;
    let mut missing = BTreeSet::from_iter(membership::align(store, &raft)?);
    let (entries, _) = applied_changes(config, applied)?;
    for change in entries.iter().filter_map(conf_change_of).filter(is_promotion) {
        if !members::is_known(store.view(), change.node_id())? {
            missing.insert(change.node_id());
        }
    }

    if agrees && missing.is_empty() {
        membership::mark_verified(store);
    } else {
        repeat_changes(store, &entries, &missing)?;
        if !config.force_new_cluster {
            check_complete(store.view(), &missing)?;
        }
        membership::derive_conf_state(store)?;
    }
    store.publish();
    Ok(())
}

/// Applies the changes of the missing members again, and all removals and attributes.
fn repeat_changes(store: &mut Store, entries: &[Entry], missing: &BTreeSet<u64>) -> Result<(), Fatal> {
    for entry in entries {
        let (index, term) = (entry.index(), entry.term());
        if let Some(change) = conf_change_of(entry) {
            let (id, removes) = (change.node_id(), change.r#type() == ConfChangeType::ConfChangeRemoveNode);
            let is_listed = members::get(store.view(), id)?.is_some();
            if !(missing.contains(&id) || (removes && is_listed)) {
                continue;
            }

            log::warn!(index, "member-id":% = format!("{id:x}");
                "corrected the member list: repeating a change that this member had rejected");
            if removes && !is_listed {
                members::remove(store, id)?;
                continue;
            }
        }
        apply_entry(store, entry, usize::MAX).map_err(|error| Fatal::Entry { index, term, error })?;
    }
    Ok(())
}

fn check_complete(view: View<'_>, ids: &BTreeSet<u64>) -> Result<(), StoreError> {
    for &id in ids {
        if !members::is_known(view, id)? {
            return Err(StoreError::Inconsistent(format!(
                "its member list lacks member {id:x} of the cluster, and the log no longer has that member's \
                 addition. Remove this member and add it again with an empty data directory, or stop the other \
                 members and continue from this one with --force-new-cluster"
            )));
        }
    }
    Ok(())
}
