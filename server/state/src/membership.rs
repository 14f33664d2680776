//! Gives each arriving store its membership: a snapshot, a peer's store in a repair, etcd's database, or a restore.
//!
//! Invariant: the member list has exactly the voters and learners of raft's configuration. The list decides whether a
//! conf change is accepted, so a member with another list soon counts other quorums than its peers.
//!
//! | written by | the members' records | which of them exist and vote |
//! | --- | --- | --- |
//! | etcd up to 3.5; a restore with etcd's tools | the v2 store | raft's configuration |
//! | later releases, Trilith | the database | raft's configuration |
//!
//! etcd up to 3.5 never reads the members in its database. 3.5.1 to 3.5.19 do not update them there, so promoted
//! members stay learners, and a restore with 3.4 leaves those of the original cluster. Upgrades inherit both faults.

use trilith_engine::{COUNTERS, HISTORY_ID, Store, StoreError, TreeId, View};
use trilith_proto::raftpb::{ConfState, Snapshot};

use crate::apply::members::{self, Member};
use crate::apply::v2_store::{self, Membership};

/// The store's counter that is 1 once the invariant holds. Earlier builds did not keep the invariant.
const VERIFIED: usize = 4;
const _: () = assert!(HISTORY_ID < VERIFIED && VERIFIED < COUNTERS, "each counter has its own slot");

/// Whether the release that wrote this store takes its members from the v2 store.
pub fn is_in_v2_store(view: View<'_>) -> Result<bool, StoreError> {
    // etcd 3.4 and 3.5.16 keep the storage version that they find in a snapshot of a later release. A cluster has
    // version 3.0 until all its founders have started.
    let version = members::cluster_version(view)?;
    let is_old_cluster = matches!(version.as_deref(), Some("3.0.0" | "3.4.0" | "3.5.0"));
    Ok(is_old_cluster || members::storage_version(view)?.is_none())
}

/// Sets the membership of a store that came with this v2 store, which may be empty, and this configuration of raft.
/// Without a configuration, the members' records are the only source.
pub fn adopt(store: &mut Store, v2_store: &[u8], raft: Option<&ConfState>) -> Result<(), StoreError> {
    if !v2_store.is_empty() && is_in_v2_store(store.view())? {
        replace_from_v2_store(store, v2_store)?;
    }

    if let Some(raft) = raft.filter(|raft| !raft.voters.is_empty()) {
        add_missing_records(store, v2_store, raft)?;
        if let Some(id) = align(store, raft)?.first() {
            return Err(StoreError::Inconsistent(format!(
                "raft's configuration has member {id:x}, but the member list that came with it does not; replace \
                 the member that wrote this database"
            )));
        }
        mark_verified(store);
        return members::put_conf_state(store, raft);
    }
    derive_conf_state(store)
}

/// A recorded configuration without the members that the store has removed.
///
/// After an upgrade, a restart of etcd 3.6 can lose changes from raft's configuration, but not from its list.
pub fn without_removed(view: View<'_>, raft: &ConfState) -> Result<ConfState, StoreError> {
    let list = members::list(view)?;
    let mut removed = members::removed(view)?;
    // A restored cluster can reuse an id that the original cluster had removed.
    removed.retain(|id| list.iter().all(|member| member.id != *id));

    let mut raft = raft.clone();
    raft.voters.retain(|id| !removed.contains(id));
    raft.learners.retain(|id| !removed.contains(id));
    Ok(raft)
}

/// Adds to a leader's snapshot the members that a restart of etcd 3.6 has lost from its configuration.
///
/// The snapshot's v2 store is the leader's current list, which may also have leftovers of a restore. So a listed
/// member counts only if the receiver's `own` configuration has it too.
pub fn restore_lost_changes(snapshot: &mut Snapshot, own: &ConfState) {
    // The installation reports an unreadable list.
    let Ok(listed) = v2_store::decode(snapshot.data()) else { return };
    let Some(raft) = snapshot.metadata.as_mut().and_then(|metadata| metadata.conf_state.as_mut()) else {
        return;
    };

    for Member { id, is_learner: is_listed_learner, .. } in listed.members {
        if is_learner(own, id).is_some() && is_learner(raft, id).is_none() {
            let role = if is_listed_learner { &mut raft.learners } else { &mut raft.voters };
            role.push(id);
        }
    }
    // No voter becomes a learner again.
    raft.voters.extend(raft.learners.extract_if(.., |id| own.voters.contains(id)));
}

/// Like [`adopt`], for a snapshot whose configuration may be outdated.
pub fn adopt_snapshot(
    store: &mut Store,
    v2_store: &[u8],
    raft: Option<&ConfState>,
) -> Result<(), StoreError> {
    let Some(raft) = raft else { return adopt(store, v2_store, None) };
    // A member that the v2 store has is not removed, whatever the database says.
    add_missing_records(store, v2_store, raft)?;
    let mut current = without_removed(store.view(), raft)?;
    if current != *raft {
        // The configuration is outdated, so it may also lack their successors.
        let mut list = members::list(store.view())?;
        list.retain(|member| is_learner(raft, member.id).is_none());
        let added = conf_state_of(&list);
        current.voters.extend(added.voters);
        current.learners.extend(added.learners);
    }

    // It may also lack a promotion. As at a start of etcd 3.7, a listed voter keeps its vote. A cluster before 3.5 has
    // no member of 3.6 that could lose one, and lists an updated learner as a voter.
    let version = members::cluster_version(store.view())?;
    if !matches!(version.as_deref(), Some("3.0.0" | "3.4.0")) {
        let listed = conf_state_of(&members::list(store.view())?).voters;
        current.voters.extend(current.learners.extract_if(.., |id| listed.contains(id)));
    }
    adopt(store, v2_store, Some(&current))
}

/// Replaces the members and the removed ids by those in etcd's v2 store.
pub fn replace_from_v2_store(store: &mut Store, v2_store: &[u8]) -> Result<(), StoreError> {
    let Membership { members, removed } = decode(v2_store)?;
    replace(store, &members)?;
    removed.into_iter().try_for_each(|id| members::remove(store, id))
}

/// Copies from the v2 store each record that raft's configuration needs and the database lacks.
pub fn add_missing_records(store: &mut Store, v2_store: &[u8], raft: &ConfState) -> Result<(), StoreError> {
    for &id in raft.voters.iter().chain(&raft.learners) {
        if !v2_store.is_empty()
            && members::get(store.view(), id)?.is_none()
            && let Some(member) = decode(v2_store)?.members.iter().find(|member| member.id == id)
        {
            members::put(store, member)?;
        }
    }
    Ok(())
}

fn decode(v2_store: &[u8]) -> Result<Membership, StoreError> {
    v2_store::decode(v2_store)
        .map_err(|error| StoreError::Inconsistent(format!("the members in etcd's v2 store: {error}")))
}

/// Makes these the only members that the store has ever had.
pub fn replace(store: &mut Store, new_members: &[Member]) -> Result<(), StoreError> {
    store.clear(TreeId::Members)?;
    store.clear(TreeId::MembersRemoved)?;
    for member in new_members {
        members::put(store, member)?;
    }
    derive_conf_state(store)
}

/// Whether the member list has exactly these voters and learners.
pub fn agrees(view: View<'_>, raft: &ConfState) -> Result<bool, StoreError> {
    let (list, removed) = (members::list(view)?, members::removed(view)?);
    let fits = |member: &Member| {
        is_learner(raft, member.id) == Some(member.is_learner) && !removed.contains(&member.id)
    };
    Ok(list.len() == raft.voters.len() + raft.learners.len() && list.iter().all(fits))
}

/// Corrects the member list by raft's configuration. Returns the ids in that configuration which have no record.
pub fn align(store: &mut Store, raft: &ConfState) -> Result<Vec<u64>, StoreError> {
    let list = members::list(store.view())?;
    for member in &list {
        let key = members::tree_key(member.id);
        let Some(is_learner) = is_learner(raft, member.id) else {
            log::warn!("member-id" = key.as_str(); "corrected the member list: raft has no such member");
            store.remove(TreeId::Members, key.as_bytes())?;
            continue;
        };

        if is_learner != member.is_learner {
            log::warn!("member-id" = key.as_str(), "is-learner" = is_learner;
                "corrected the member list: the member has another role in raft");
            members::put(store, &Member { is_learner, ..member.clone() })?;
        }
        // A restored cluster can reuse an id that the original cluster had removed.
        store.remove(TreeId::MembersRemoved, key.as_bytes())?;
    }

    let ids = raft.voters.iter().chain(&raft.learners).copied();
    Ok(ids.filter(|id| list.iter().all(|member| member.id != *id)).collect())
}

/// None if raft has no such member.
fn is_learner(raft: &ConfState, id: u64) -> Option<bool> {
    let is_learner = raft.learners.contains(&id);
    (is_learner || raft.voters.contains(&id)).then_some(is_learner)
}

/// Sets raft's configuration from a member list that is known to be right.
pub fn derive_conf_state(store: &mut Store) -> Result<(), StoreError> {
    let conf_state = conf_state_of(&members::list(store.view())?);
    mark_verified(store);
    members::put_conf_state(store, &conf_state)
}

/// The configuration of raft that matches a member list.
pub fn conf_state_of(list: &[Member]) -> ConfState {
    let ids = |learners| list.iter().filter(|it| it.is_learner == learners).map(|it| it.id).collect();
    ConfState { voters: ids(false), learners: ids(true), auto_leave: Some(false), ..ConfState::default() }
}

/// Records that the store's member list needs no correction.
pub fn mark_verified(store: &mut Store) {
    store.set_counter(VERIFIED, 1);
}

/// Whether [`mark_verified`] was called for this store.
pub fn is_verified(view: View<'_>) -> bool {
    view.counter(VERIFIED) != 0
}
