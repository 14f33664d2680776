//! Collects the sources of the membership in a data directory of etcd, for [`membership::adopt`].
//!
//! The v2 store is the one in the newest raft snapshot file. Raft's configuration is in that file, or else in a
//! snapshot marker of the log. The changes in the log bring both up to date.
//!
//! Invariant: a member leaves raft's configuration only by a recorded removal. The database's list may be that of the
//! cluster before a restore, and a member that counted only those voters could elect itself.

use std::collections::BTreeSet;
use std::error::Error;
use std::ops::Range;
use std::path::{Path, PathBuf};

use prost::Message;
use trilith_disk::{Disk, Open};
use trilith_engine::{Store, StoreError, View};
use trilith_proto::{membershippb, raftpb};
use trilith_raft::FOUNDING_TERM;
use trilith_state::apply::command::{self, Command};
use trilith_state::apply::conf_change::{conf_change, is_promotion};
use trilith_state::apply::{ApplyError, members, set_member_attributes, v2_store};
use trilith_state::membership;
use trilith_wal::inspect::{self, Item};
use trilith_wal::repair::survey;
use trilith_wal::{Replay, WalError, snapshot_file};

use crate::config::Config;
use crate::error::{FileError, TakeoverError};

/// The fixed limit of etcd 3.4 and 3.5.
const OLD_LEARNERS_MAX: usize = 1;

/// The members as of an entry.
#[derive(Debug, Default)]
pub(super) struct OldMembers {
    /// The entry's index; 0 before the first entry.
    pub(super) index: u64,
    /// None before the first entry.
    snapshot: Option<raftpb::Snapshot>,
}

impl OldMembers {
    /// Reads the newest readable snapshot file whose index is at most `applied`.
    pub(super) fn find(
        disk: &dyn Disk,
        dir: &Path,
        log_dir: &Path,
        applied: u64,
    ) -> Result<OldMembers, TakeoverError> {
        for (index, path) in
            snapshot_files(disk, dir, log_dir)?.into_iter().filter(|(index, _)| *index <= applied)
        {
            match read_snapshot_file(disk, &path) {
                Ok(snapshot) => return Ok(OldMembers { index, snapshot: Some(snapshot) }),
                // Fall back to an older file, as etcd does. The log may not reach back that far.
                Err(error) => {
                    log::warn!(path:% = path.display(), error:%; "skipped an unreadable snapshot file of etcd")
                }
            }
        }
        Ok(OldMembers::default())
    }

    /// Writes the membership as of entry `applied` to the store.
    pub(super) fn replay_into(
        self,
        store: &mut Store,
        config: &Config,
        replay: &Replay,
        applied: u64,
    ) -> Result<(), TakeoverError> {
        let v2_store = self.snapshot.as_ref().map(raftpb::Snapshot::data);
        let metadata = self.snapshot.as_ref().and_then(|snapshot| snapshot.metadata.as_ref());
        let raft = metadata.and_then(|metadata| metadata.conf_state.as_ref());

        // The restore of etcd 3.4 writes the new members only to the log and then to the v2 store, whichever release
        // wrote the database.
        let is_just_restored = match metadata {
            Some(metadata) => self.index == applied && raft.is_some() && metadata.term() == FOUNDING_TERM,
            None => term_in_log(replay, applied) == Some(FOUNDING_TERM),
        };
        let uses_v2_store = is_just_restored || membership::is_in_v2_store(store.view())?;
        if !uses_v2_store || v2_store.is_some_and(<[u8]>::is_empty) {
            return self.complete_database(store, config, replay, applied);
        }

        let mut earlier = match changes(config, self.index + 1, applied) {
            Ok(changes) => changes,
            Err(error) => {
                log::warn!(error:%; "taking the list of members from etcd's database, not from its log");
                return self.complete_database(store, config, replay, applied);
            }
        };
        let changes = earlier.split_off(earlier.partition_point(|entry| entry.index() <= self.index));
        if let Some((v2_store, raft)) = v2_store.zip(raft)
            && is_newer(v2_store, raft, &earlier, &changes)
        {
            self.complete_database(store, config, replay, applied)?;
            return restore_peer_urls(store, v2_store, &changes);
        }

        let mut accepted = members::removed(store.view())?;
        accepted.extend(members::list(store.view())?.iter().map(|member| member.id));

        match v2_store {
            Some(v2_store) => membership::replace_from_v2_store(store, v2_store)?,
            None => membership::replace(store, &[])?,
        }
        membership::adopt(store, &[], raft)?;
        for entry in &changes {
            // Today's --max-learners says nothing about the limit at the time.
            let was_accepted =
                conf_change_of(entry).is_some_and(|change| accepted.contains(&change.node_id()));
            apply_entry(store, entry, if was_accepted { usize::MAX } else { OLD_LEARNERS_MAX })
                .map_err(|error| TakeoverError::Entry { index: entry.index(), error })?;
        }
        Ok(membership::derive_conf_state(store)?)
    }

    /// Keeps the database's records, and corrects them by the configuration that raft has recorded.
    fn complete_database(
        &self,
        store: &mut Store,
        config: &Config,
        replay: &Replay,
        applied: u64,
    ) -> Result<(), TakeoverError> {
        let in_file =
            self.snapshot.as_ref().and_then(|snapshot| snapshot.metadata.as_ref()?.conf_state.as_ref());
        let (index, earlier) = match in_file.filter(|raft| !raft.voters.is_empty()) {
            Some(earlier) => (self.index, earlier.clone()),
            None => {
                let marker = replay.snapshots.iter().rfind(|marker| marker.index() <= applied);
                let marker = marker.cloned().unwrap_or_default();
                (marker.index(), marker.conf_state.unwrap_or_default())
            }
        };

        let (mut entries, present) = applied_changes(config, applied).unwrap_or_else(|error| {
            // etcd starts although its older segments are damaged.
            log::warn!(error:%; "cannot check the list of members against etcd's log; compare it with the peers'");
            Default::default()
        });
        // If the record and the list agree on a voter, an older entry adds nothing. It may have been rejected.
        let mut agreed = Vec::from_iter(members::list(store.view())?.iter().map(|member| member.id));
        agreed.retain(|id| earlier.voters.contains(id));
        entries.retain(|entry| {
            entry.index() > index || subject_of(entry).is_none_or(|id| !agreed.contains(&id))
        });

        let later = &entries[entries.partition_point(|entry| entry.index() <= index)..];
        // A marker of etcd 3.4 has no configuration, and the log's beginning needs none.
        let is_conclusive = missing_entry(&present, index + 1, applied).is_none()
            && (index == 0 || !earlier.voters.is_empty())
            && !lacks_founder(store.view(), later)?
            && (missing_entry(&present, 1, applied).is_none()
                || !is_superseded(store.view(), &earlier, &entries)?);
        let raft = current_conf_state(store.view(), &earlier, is_conclusive.then_some(&entries))?;

        let v2_store = self.snapshot.as_ref().map(raftpb::Snapshot::data).unwrap_or_default();
        membership::add_missing_records(store, v2_store, &raft)?;
        Ok(membership::adopt(store, &[], Some(&raft))?)
    }
}

/// Whether a snapshot's v2 store is newer than its configuration. Only etcd 3.6 writes such a file, from its
/// database's current list, and it does so before the cluster's version shows the upgrade.
fn is_newer(
    document: &[u8],
    raft: &raftpb::ConfState,
    earlier: &[raftpb::Entry],
    later: &[raftpb::Entry],
) -> bool {
    use raftpb::ConfChangeType::{ConfChangeAddLearnerNode, ConfChangeAddNode};

    let Ok(stored) = v2_store::decode(document) else { return false };
    let listed: BTreeSet<_> = stored.members.iter().map(|member| member.id).collect();
    let ids: BTreeSet<_> = raft.voters.iter().chain(&raft.learners).copied().collect();
    let has_removed_a_later_member = later.iter().filter_map(conf_change_of).any(|change| {
        let adds =
            matches!(change.r#type(), ConfChangeAddNode | ConfChangeAddLearnerNode) && !is_promotion(&change);
        adds && stored.removed.contains(&change.node_id())
    });
    let mut promotions = earlier.iter().filter_map(conf_change_of).filter(is_promotion);
    let has_lost_a_promotion = promotions.any(|change| raft.learners.contains(&change.node_id()));
    !ids.is_empty() && (listed != ids || has_removed_a_later_member || has_lost_a_promotion)
}

/// Takes the peer URLs from a v2 store and the entries after it. etcd 3.5.1 to 3.5.19 do not update the database's.
fn restore_peer_urls(
    store: &mut Store,
    document: &[u8],
    entries: &[raftpb::Entry],
) -> Result<(), TakeoverError> {
    for listed in v2_store::decode(document).into_iter().flat_map(|stored| stored.members) {
        if let Some(member) = members::get(store.view(), listed.id)? {
            members::put(store, &members::Member { peer_urls: listed.peer_urls, ..member })?;
        }
    }

    let is_update =
        |change: raftpb::ConfChange| change.r#type() == raftpb::ConfChangeType::ConfChangeUpdateNode;
    for entry in entries.iter().filter(|entry| conf_change_of(entry).is_some_and(is_update)) {
        apply_entry(store, entry, usize::MAX)
            .map_err(|error| TakeoverError::Entry { index: entry.index(), error })?;
    }
    Ok(())
}

/// Whether the database has missed a founding entry. Its list then cannot tell which changes were accepted.
fn lacks_founder(view: View<'_>, entries: &[raftpb::Entry]) -> Result<bool, StoreError> {
    for change in entries.iter().filter(|entry| entry.term() == FOUNDING_TERM).filter_map(conf_change_of) {
        if !members::is_known(view, change.node_id())? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether the database's list overrules a recorded configuration that the log is too short to verify. etcd 3.7 counts
/// votes by that list alone. Under 3.6, the record is outdated if it has a member whose removal is older than the log.
fn is_superseded(
    view: View<'_>,
    recorded: &raftpb::ConfState,
    entries: &[raftpb::Entry],
) -> Result<bool, StoreError> {
    let remaining = membership::without_removed(view, recorded)?;
    let explained = [remaining.voters, remaining.learners, removals(entries)].concat();
    let is_outdated = recorded.voters.iter().chain(&recorded.learners).any(|id| !explained.contains(id));
    Ok(is_outdated || members::storage_version(view)?.as_deref() == Some("3.7.0"))
}

fn removals(entries: &[raftpb::Entry]) -> Vec<u64> {
    let changes = entries.iter().filter_map(conf_change_of);
    let removals = changes.filter(|change| change.r#type() == raftpb::ConfChangeType::ConfChangeRemoveNode);
    removals.map(|change| change.node_id()).collect()
}

/// The member that an entry changes, or that publishes its attributes in it.
fn subject_of(entry: &raftpb::Entry) -> Option<u64> {
    match conf_change_of(entry) {
        Some(change) => Some(change.node_id()),
        None => attributes(entry).map(|set| set.member_id),
    }
}

/// Brings an earlier configuration of raft up to the database. `entries` are the log's changes, if it has all since.
/// Older ones count too, because a restart of etcd 3.6 can lose them from raft's configuration.
///
/// The log does not record whether a change was accepted, so the database's list decides that. The configuration in
/// the database itself may be missing, or be that of the cluster before a restore. It may also lag. Its voters are
/// certain, since no voter becomes a learner again. Its learners are not: a restart of etcd 3.6 can record a
/// promoted member as a learner, there and in later snapshots.
fn current_conf_state(
    view: View<'_>,
    earlier: &raftpb::ConfState,
    entries: Option<&[raftpb::Entry]>,
) -> Result<raftpb::ConfState, StoreError> {
    let earlier_ids = [&earlier.voters[..], &earlier.learners].concat();
    let mut list = members::list(view)?;
    let mut removed = members::removed(view)?;
    let stored = members::conf_state(view)?;

    // With all changes at hand, anything else in the database is left over from the cluster before a restore.
    if let Some(entries) = entries {
        let mentioned: BTreeSet<_> = entries.iter().filter_map(subject_of).collect();
        list.retain(|member| earlier_ids.contains(&member.id) || mentioned.contains(&member.id));

        removed = removals(entries);
        list.retain(|member| !removed.contains(&member.id));
    }

    for id in earlier_ids {
        if !removed.contains(&id) && list.iter().all(|member| member.id != id) {
            list.push(members::Member { id, is_learner: true, ..Default::default() });
        }
    }
    list.sort_by_key(|member| member.id);

    for member in &mut list {
        member.is_learner &= !earlier.voters.contains(&member.id) && !stored.voters.contains(&member.id);
    }
    Ok(membership::conf_state_of(&list))
}

pub(super) fn conf_change_of(entry: &raftpb::Entry) -> Option<raftpb::ConfChange> {
    if entry.r#type() != raftpb::EntryType::EntryConfChange {
        return None;
    }
    raftpb::ConfChange::decode(entry.data()).ok()
}

/// The entries up to `applied` that change the membership. The log must be closed, and complete from `from` on.
fn changes(config: &Config, from: u64, applied: u64) -> Result<Vec<raftpb::Entry>, TakeoverError> {
    let (found, present) = applied_changes(config, applied)?;
    match missing_entry(&present, from, applied) {
        Some(missing) => Err(TakeoverError::MissingEntry(missing)),
        None => Ok(found),
    }
}

/// An index in `from..=to` that is not present.
fn missing_entry(present: &Range<u64>, from: u64, to: u64) -> Option<u64> {
    [from, to].into_iter().find(|index| from <= to && !present.contains(index))
}

/// The entries up to `applied` that change the membership, and the indexes that the log has without a gap.
pub(super) fn applied_changes(
    config: &Config,
    applied: u64,
) -> Result<(Vec<raftpb::Entry>, Range<u64>), WalError> {
    let mut found = Vec::<raftpb::Entry>::new();
    let mut present = 1..1;
    survey(&*config.disk, &config.log_dir(), |item| match item {
        // The entries before a leader's snapshot may never have been committed.
        Item::Snapshot(marker) if (present.end..=applied).contains(&marker.index()) => found.clear(),
        Item::Entry(entry) => {
            let index = entry.index();
            present.start = if index > present.end { index } else { present.start.min(index) };
            present.end = index.saturating_add(1);

            // The last record of an index counts: etcd's --force-new-cluster replaces entries within their term.
            while found.pop_if(|earlier| earlier.index() >= index).is_some() {}
            if index <= applied && changes_membership(&entry) {
                found.push(entry);
            }
        }
        _ => {}
    })?;
    Ok((found, present))
}

/// Whether an entry is a conf change or publishes attributes. The effects of all other entries are already in the
/// database, including those that cannot be decoded.
fn changes_membership(entry: &raftpb::Entry) -> bool {
    entry.r#type() != raftpb::EntryType::EntryNormal || attributes(entry).is_some()
}

/// The attributes that a member publishes in this entry, if any.
fn attributes(entry: &raftpb::Entry) -> Option<membershippb::ClusterMemberAttrSetRequest> {
    match command::decode(entry.data.clone()?).ok()?.command? {
        Command::ClusterMemberAttrSet(set) => Some(set),
        _ => None,
    }
}

/// etcd's snapshot files with their indexes, the newest first.
///
/// Like etcd, it leaves out a file that the log does not record: that may be left from the cluster before a restore.
/// A file from before the log's first entry comes last, since its marker may have been purged.
pub(super) fn snapshot_files(
    disk: &dyn Disk,
    dir: &Path,
    log_dir: &Path,
) -> Result<Vec<(u64, PathBuf)>, TakeoverError> {
    let paths = disk.list(dir).map_err(FileError::at(dir))?;
    let mut files: Vec<_> =
        paths.into_iter().filter_map(|path| Some((snapshot_file::parse_name(&path)?, path))).collect();
    if files.is_empty() {
        return Ok(Vec::new());
    }

    let mut markers = BTreeSet::new();
    let mut first_index = u64::MAX;
    inspect::items(disk, log_dir, 0, |_, _, item| {
        match item {
            Item::Snapshot(marker) => _ = markers.insert((marker.term(), marker.index())),
            Item::Entry(entry) => first_index = first_index.min(entry.index()),
            _ => {}
        }
        Ok::<_, WalError>(())
    })?;

    files.retain(|&((term, index), _)| index < first_index || markers.contains(&(term, index)));
    files.sort_by_key(|&((term, index), _)| (markers.contains(&(term, index)), term, index));
    Ok(files.into_iter().rev().map(|((_, index), path)| (index, path)).collect())
}

pub(super) fn read_snapshot_file(disk: &dyn Disk, path: &Path) -> Result<raftpb::Snapshot, Box<dyn Error>> {
    let file = disk.open(path, Open::ReadOnly)?;
    let mut bytes = vec![0; usize::try_from(file.len()?)?];
    file.read_exact_at(&mut bytes, 0)?;
    Ok(snapshot_file::decode(&bytes)?)
}

/// Repeats an entry's effect on the membership.
pub(super) fn apply_entry(
    store: &mut Store,
    entry: &raftpb::Entry,
    max_learners: usize,
) -> Result<(), ApplyError> {
    if let Some(set) = attributes(entry).filter(|_| entry.r#type() == raftpb::EntryType::EntryNormal) {
        return Ok(set_member_attributes(store, set)?);
    }
    let change =
        raftpb::ConfChange::decode(entry.data()).map_err(|error| ApplyError::Invariant(error.to_string()))?;
    let outcome = conf_change(store, &change, max_learners)?;
    if let Err(refused) = outcome {
        log::info!(index = entry.index(), reason:? = refused;
            "skipped a conf change that etcd had rejected");
    }
    Ok(())
}

/// The term of an entry. etcd before 3.5 does not maintain the term in its database, so the value there may come from
/// another cluster.
pub(super) fn term_in_log(replay: &Replay, index: u64) -> Option<u64> {
    let entry = replay.entries.iter().find(|entry| entry.index == Some(index)).and_then(|entry| entry.term);
    let marker = || replay.snapshots.iter().find(|marker| marker.index == Some(index))?.term;
    if index == 0 { Some(0) } else { entry.or_else(marker) }
}
