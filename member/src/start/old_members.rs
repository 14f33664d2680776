//! The members of the cluster whose data directory etcd left, up to version 3.5.
//!
//! These versions ask their second store, which lies in the newest of raft's snapshot files, and the changes in the log
//! after that. Later versions ask the database. In a directory that `snapshot restore` of 3.4 made, the database still
//! names the members of the cluster that the snapshot was taken of: that tool looks for them among the users' keys. So
//! what the database says counts only where snapshot file and log do not say it.

use std::path::{Path, PathBuf};

use prost::Message;
use trilith_disk::{Disk, Open};
use trilith_engine::{Store, TreeId};
use trilith_proto::{membershippb, raftpb};
use trilith_wal::{Replay, Wal, snapshot_file};

use crate::apply::command::{self, Command};
use crate::apply::conf_change::conf_change;
use crate::apply::v2_store::{self, Membership};
use crate::apply::{members, set_member_attributes};

/// What is read of the log at once.
const PIECE_BYTES: usize = 4 << 20;

/// The members as of an entry.
#[derive(Debug, Default)]
pub(crate) struct OldMembers {
    /// The entry's index; 0 for the time before the first.
    pub(crate) index: u64,
    /// None when the database has to say.
    known: Option<Membership>,
}

impl OldMembers {
    /// What the newest snapshot file in the folder says that can be read, and is not of a later entry than `applied`.
    pub(super) fn find(disk: &dyn Disk, dir: &Path, applied: u64) -> Result<OldMembers, String> {
        let paths = disk.list(dir).map_err(|error| format!("{}: {error}", dir.display()))?;
        let named = paths.into_iter().filter_map(|path| Some((snapshot_file::parse_name(&path)?, path)));
        let mut files: Vec<((u64, u64), PathBuf)> =
            named.filter(|((_, index), _)| *index <= applied).collect();
        files.sort();
        for ((_, index), path) in files.into_iter().rev() {
            match read(disk, &path) {
                Ok(known) => return Ok(OldMembers { index, known }),
                // As etcd does; the log reaches back to the newest, and whether it does to this one will be seen.
                Err(why) => {
                    log::warn!(path:% = path.display(), error = why; "skipped an unreadable snapshot file of etcd")
                }
            }
        }
        Ok(OldMembers { index: 0, known: Some(Membership::default()) })
    }

    /// Puts them into the store as they are after entry `applied`.
    pub(super) fn carry_on(
        self,
        store: &mut Store,
        log: &Wal,
        replay: &Replay,
        applied: u64,
        max_learners: usize,
    ) -> Result<(), String> {
        let Some(known) = self.known else { return Ok(()) };
        let changes = match changes(log, replay, self.index + 1, applied) {
            Ok(changes) => changes,
            Err(why) => {
                log::warn!(error = why; "taking the list of members from etcd's database, not from its log");
                return Ok(());
            }
        };
        store.clear(TreeId::Members).map_err(text)?;
        store.clear(TreeId::MembersRemoved).map_err(text)?;
        for id in known.removed {
            members::remove(store, id).map_err(text)?;
        }
        for member in &known.members {
            members::put(store, member).map_err(text)?;
        }
        for entry in &changes {
            take(store, entry, max_learners)?;
        }
        Ok(())
    }
}

/// The entries `from..=applied` that concern members.
fn changes(log: &Wal, replay: &Replay, from: u64, applied: u64) -> Result<Vec<raftpb::Entry>, String> {
    let mut found = Vec::new();
    let mut next = from;
    while next <= replay.after.min(applied) {
        let reader = log.entry_reader(next, replay.after + 1, replay.earlier.clone(), PIECE_BYTES);
        let reader = reader.ok_or_else(|| format!("the log does not reach back to entry {next}"))?;
        let entries = reader.run().map_err(text)?;
        next += entries.len() as u64;
        found.extend(entries.into_iter().filter(concerns_members));
    }
    let rest = replay.entries.iter().filter(|entry| (next..=applied).contains(&entry.index()));
    found.extend(rest.filter(|entry| concerns_members(entry)).cloned());
    Ok(found)
}

/// What any other entry did is in the database, also when it is not known here.
fn concerns_members(entry: &raftpb::Entry) -> bool {
    entry.r#type() != raftpb::EntryType::EntryNormal || attributes(entry).is_some()
}

/// What a member says of itself in this entry.
fn attributes(entry: &raftpb::Entry) -> Option<membershippb::ClusterMemberAttrSetRequest> {
    match command::decode(entry.data.clone()?).ok()?.command? {
        Command::ClusterMemberAttrSet(set) => Some(set),
        _ => None,
    }
}

fn text(error: impl ToString) -> String {
    error.to_string()
}

/// The members that a snapshot file names; None when it has nothing to say.
fn read(disk: &dyn Disk, path: &Path) -> Result<Option<Membership>, String> {
    let file = disk.open(path, Open::ReadOnly).map_err(text)?;
    let mut bytes = vec![0; usize::try_from(file.len().map_err(text)?).map_err(text)?];
    file.read_exact_at(&mut bytes, 0).map_err(text)?;
    let snapshot = snapshot_file::decode(&bytes)?;
    let document = snapshot.data();
    if document.is_empty() { Ok(None) } else { v2_store::decode(document).map(Some).map_err(text) }
}

/// Does what an applied entry did to the members.
fn take(store: &mut Store, entry: &raftpb::Entry, max_learners: usize) -> Result<(), String> {
    let failed = |error: String| format!("entry {} of the log: {error}", entry.index());
    if let Some(set) = attributes(entry).filter(|_| entry.r#type() == raftpb::EntryType::EntryNormal) {
        return set_member_attributes(store, set).map_err(|error| failed(error.to_string()));
    }
    let change = raftpb::ConfChange::decode(entry.data()).map_err(|error| failed(error.to_string()))?;
    let outcome = conf_change(store, &change, max_learners).map_err(|error| failed(error.to_string()))?;
    if let Err(refused) = outcome {
        log::info!(index = entry.index(), reason:? = refused;
            "skipped a change of the members that etcd had rejected");
    }
    Ok(())
}
