//! Recovers the membership from a data directory of etcd 3.5 or older.
//!
//! These versions read the membership from the v2 store in the newest raft snapshot file, plus the changes in the log
//! after it. Their database may be wrong: `snapshot restore` of 3.4 leaves the members of the original cluster in it,
//! because it looks for them in the wrong bucket. So the database is only the fallback.

use std::error::Error;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use prost::Message;
use trilith_disk::{Disk, Open};
use trilith_engine::{Store, TreeId};
use trilith_proto::{membershippb, raftpb};
use trilith_wal::{Replay, Wal, snapshot_file};

use crate::apply::command::{self, Command};
use crate::apply::conf_change::conf_change;
use crate::apply::v2_store::{self, Membership};
use crate::apply::{ApplyError, members, set_member_attributes};
use crate::error::{FileError, TakeoverError};

/// How much of the log is read at a time.
const LOG_READ_BYTES: usize = 4 << 20;

/// The members as of an entry.
#[derive(Debug, Default)]
pub(super) struct OldMembers {
    /// The entry's index; 0 before the first entry.
    pub(super) index: u64,
    /// None if the database must be used instead.
    membership: Option<Membership>,
}

impl OldMembers {
    /// Reads the newest readable snapshot file whose index is at most `applied`.
    pub(super) fn find(disk: &dyn Disk, dir: &Path, applied: u64) -> Result<OldMembers, FileError> {
        for (index, path) in snapshot_files(disk, dir)?.into_iter().filter(|(index, _)| *index <= applied) {
            match read_snapshot_file(disk, &path) {
                Ok(membership) => return Ok(OldMembers { index, membership }),
                // Fall back to an older file, as etcd does. The log may not reach back that far.
                Err(error) => {
                    log::warn!(path:% = path.display(), error:%; "skipped an unreadable snapshot file of etcd")
                }
            }
        }
        Ok(OldMembers { index: 0, membership: Some(Membership::default()) })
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
        let Some(membership) = self.membership else { return Ok(()) };
        let changes = match changes(log, replay, self.index + 1, applied) {
            Ok(changes) => changes,
            Err(error) => {
                log::warn!(error:%; "taking the list of members from etcd's database, not from its log");
                return Ok(());
            }
        };

        store.clear(TreeId::Members)?;
        store.clear(TreeId::MembersRemoved)?;
        for id in membership.removed {
            members::remove(store, id)?;
        }
        for member in &membership.members {
            members::put(store, member)?;
        }

        for entry in &changes {
            apply_entry(store, entry, max_learners)
                .map_err(|error| TakeoverError::Entry { index: entry.index(), error })?;
        }
        Ok(())
    }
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
pub(super) fn snapshot_files(disk: &dyn Disk, dir: &Path) -> Result<Vec<(u64, PathBuf)>, FileError> {
    let paths = disk.list(dir).map_err(FileError::at(dir))?;
    let mut files: Vec<_> =
        paths.into_iter().filter_map(|path| Some((snapshot_file::parse_name(&path)?, path))).collect();
    files.sort();
    Ok(files.into_iter().rev().map(|((_, index), path)| (index, path)).collect())
}

/// The v2 store in a snapshot file.
pub(super) fn read_v2_store(disk: &dyn Disk, path: &Path) -> Result<Bytes, Box<dyn Error>> {
    let file = disk.open(path, Open::ReadOnly)?;
    let mut bytes = vec![0; usize::try_from(file.len()?)?];
    file.read_exact_at(&mut bytes, 0)?;
    Ok(snapshot_file::decode(&bytes)?.data.unwrap_or_default())
}

/// The membership in a snapshot file, or None if its v2 store is empty.
fn read_snapshot_file(disk: &dyn Disk, path: &Path) -> Result<Option<Membership>, Box<dyn Error>> {
    let document = &read_v2_store(disk, path)?;
    if document.is_empty() { Ok(None) } else { Ok(Some(v2_store::decode(document)?)) }
}

/// Repeats an entry's effect on the membership.
fn apply_entry(store: &mut Store, entry: &raftpb::Entry, max_learners: usize) -> Result<(), ApplyError> {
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
