//! Collects the sources of the membership in a data directory of etcd, for [`membership::adopt`].
//!
//! The v2 store and raft's configuration are those in the newest raft snapshot file, plus the changes in the log after
//! it. If the log does not reach back to that file, only the database is left.

use std::error::Error;
use std::path::{Path, PathBuf};

use prost::Message;
use trilith_disk::{Disk, Open};
use trilith_engine::{Store, StoreError, View};
use trilith_proto::{membershippb, raftpb};
use trilith_state::apply::command::{self, Command};
use trilith_state::apply::conf_change::conf_change;
use trilith_state::apply::{ApplyError, members, set_member_attributes};
use trilith_state::membership;
use trilith_wal::{Replay, Wal, snapshot_file};

use crate::error::{FileError, TakeoverError};

/// How much of the log is read at a time.
const LOG_READ_BYTES: usize = 4 << 20;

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
    pub(super) fn find(disk: &dyn Disk, dir: &Path, applied: u64) -> Result<OldMembers, FileError> {
        for (index, path) in snapshot_files(disk, dir)?.into_iter().filter(|(index, _)| *index <= applied) {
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
        log: &Wal,
        replay: &Replay,
        applied: u64,
        max_learners: usize,
    ) -> Result<(), TakeoverError> {
        let raft =
            self.snapshot.as_ref().and_then(|snapshot| snapshot.metadata.as_ref()?.conf_state.as_ref());
        let v2_store = self.snapshot.as_ref().map(raftpb::Snapshot::data);
        let uses_v2_store =
            membership::is_in_v2_store(store.view())? && !v2_store.is_some_and(<[u8]>::is_empty);

        let changes = match changes(log, replay, self.index + 1, applied) {
            Ok(changes) if uses_v2_store => changes,
            changes => {
                if let (true, Err(error)) = (uses_v2_store, &changes) {
                    log::warn!(error:%; "taking the list of members from etcd's database, not from its log");
                }
                let raft = conf_state_of_database(store.view(), raft.zip(changes.as_deref().ok()))?;
                return Ok(membership::adopt(store, &[], Some(&raft))?);
            }
        };

        match v2_store {
            Some(v2_store) => membership::adopt(store, v2_store, raft)?,
            None => membership::replace(store, &[])?,
        }
        for entry in &changes {
            apply_entry(store, entry, max_learners)
                .map_err(|error| TakeoverError::Entry { index: entry.index(), error })?;
        }
        Ok(membership::derive_conf_state(store)?)
    }
}

/// Raft's configuration for the members in a database. `past` is an earlier configuration, with all changes since.
///
/// The configuration in the database itself may be missing, or be that of the cluster before a restore. It only proves
/// promotions, since no voter becomes a learner again.
fn conf_state_of_database(
    view: View<'_>,
    past: Option<(&raftpb::ConfState, &[raftpb::Entry])>,
) -> Result<raftpb::ConfState, StoreError> {
    let (mut list, mut voters) = (members::list(view)?, members::conf_state(view)?.voters);
    if let Some((earlier, changes)) = past.filter(|(earlier, _)| !earlier.voters.is_empty()) {
        let changed = changes.iter().filter_map(conf_change_of).map(|change| change.node_id());
        let ids: Vec<u64> = earlier.voters.iter().chain(&earlier.learners).copied().chain(changed).collect();
        list.retain(|member| ids.contains(&member.id));
        voters.extend(&earlier.voters);
    }

    for member in &mut list {
        member.is_learner &= !voters.contains(&member.id);
    }
    Ok(membership::conf_state_of(&list))
}

pub(super) fn conf_change_of(entry: &raftpb::Entry) -> Option<raftpb::ConfChange> {
    if entry.r#type() != raftpb::EntryType::EntryConfChange {
        return None;
    }
    raftpb::ConfChange::decode(entry.data()).ok()
}

/// The entries in `from..=applied` that change the membership.
fn changes(log: &Wal, replay: &Replay, from: u64, applied: u64) -> Result<Vec<raftpb::Entry>, TakeoverError> {
    let mut found = Vec::new();
    let mut next = from;

    // The replay begins after `replay.after`. Earlier entries come from the log's files.
    while next <= replay.after.min(applied) {
        let reader = log.entry_reader(next, replay.after + 1, replay.earlier.clone(), LOG_READ_BYTES);
        let reader = reader.ok_or(TakeoverError::MissingEntry(next))?;
        let entries = reader.run()?;
        next += entries.len() as u64;
        found.extend(entries.into_iter().filter(changes_membership));
    }

    let rest = replay.entries.iter().filter(|entry| (next..=applied).contains(&entry.index()));
    found.extend(rest.filter(|entry| changes_membership(entry)).cloned());
    Ok(found)
}

/// Whether an entry is a conf change or publishes attributes. The effects of all other entries are already in the
/// database, including those that cannot be decoded.
pub(super) fn changes_membership(entry: &raftpb::Entry) -> bool {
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
pub(super) fn snapshot_files(disk: &dyn Disk, dir: &Path) -> Result<Vec<(u64, PathBuf)>, FileError> {
    let paths = disk.list(dir).map_err(FileError::at(dir))?;
    let mut files: Vec<_> =
        paths.into_iter().filter_map(|path| Some((snapshot_file::parse_name(&path)?, path))).collect();
    files.sort();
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
