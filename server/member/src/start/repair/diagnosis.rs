//! Decides whether a failed start means damage, and collects what the intact parts of the data directory say about
//! the member and its cluster. The flags fill the gaps.

use std::collections::BTreeSet;

use prost::Message;
use trilith_engine::{Header, StoreError, read_buckets};
use trilith_proto::raftpb::{ConfChange, ConfChangeType, Entry, EntryType, SnapshotMetadata};
use trilith_raft::{FOUNDING_TERM, RaftError};
use trilith_state::apply::ApplyError;
use trilith_state::apply::members::{self, Member};
use trilith_wal::inspect::Item;
use trilith_wal::{Wal, WalError, repair};

use crate::config::{Config, Join};
use crate::error::{Fatal, StartError};
use crate::quarantine::Cause;
use crate::start::boot::initial_ids;
use crate::storage;

/// What is damaged in a data directory, and what its intact parts say about the member and its cluster.
#[derive(Debug, Default)]
pub(super) struct Diagnosis {
    /// None if the header of every segment is damaged.
    pub(super) ids: Option<Join>,
    /// The position of the store, if the member can keep it.
    pub(super) usable_store: Option<SnapshotMetadata>,
    pub(super) log_is_damaged: bool,
    /// The log has an intact entry.
    pub(super) has_entries: bool,
    /// The files hold only the founding of an empty cluster, although the member has acknowledged more.
    pub(super) has_only_founding: bool,
    /// The log has an intact entry of a leader.
    has_leaders_entry: bool,
    /// The highest index that is known to be committed.
    pub(super) committed: u64,
    /// Empty for the sole member of a cluster.
    pub(super) peer_urls: Vec<String>,
    /// All members that the store or the log names.
    members: Vec<Member>,
    /// The ids in the newest known membership.
    group: BTreeSet<u64>,
}

/// The file that has caused a failed start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DamagedFile {
    Store,
    Log,
    /// The log begins after the store's last entry.
    Segment,
    /// A record makes no sense. Only a wrong checksum tells a damaged record type from a later version's log.
    LogOrVersion,
}

/// The file that an error points to. None if the error does not mean damage.
fn damaged_file(error: &Fatal) -> Option<DamagedFile> {
    let store = |error: &StoreError| error.damaged_page().map(|_| DamagedFile::Store);
    match error {
        Fatal::Store(error) => store(error),
        Fatal::Leases { error, .. } => match &**error {
            ApplyError::Store(error) => store(error),
            _ => None,
        },
        // The store was missing, or has fallen back to a checkpoint from before the start of the log.
        Fatal::Raft(RaftError::Gap { .. }) => Some(DamagedFile::Store),
        Fatal::Wal(WalError::Corrupt { case: 'X', .. } | WalError::Gap { .. })
        | Fatal::Wal(WalError::MetadataConflict { .. }) => Some(DamagedFile::LogOrVersion),
        Fatal::Wal(WalError::Corrupt { .. })
        | Fatal::Raft(RaftError::Missing { .. } | RaftError::Commit { .. })
        | Fatal::Start(StartError::MissingLog { .. }) => Some(DamagedFile::Log),
        // The log has lost the write with which a later leader replaced its entries.
        Fatal::Raft(RaftError::Term { log, store, .. }) if log < store => Some(DamagedFile::Log),
        Fatal::Wal(WalError::Missing { .. }) => Some(DamagedFile::Segment),
        Fatal::Quarantine(quarantine) if quarantine.cause == Cause::LostEntries => Some(DamagedFile::Log),
        _ => None,
    }
}

impl Fatal {
    /// The error's message, with the last resort if it is due to damage.
    pub fn with_advice(&self) -> String {
        let is_in_entry = match self {
            Fatal::Entry { error: ApplyError::Store(error), .. } => error.damaged_page().is_some(),
            _ => false,
        };
        if !is_in_entry && damaged_file(self).is_none() {
            return self.to_string();
        }
        format!(
            "{self}. Without peers or a backup, 'etcdutl salvage DATA-DIR --output FILE' saves all intact data"
        )
    }
}

impl Diagnosis {
    /// Examines the store and the log after a failed start. Returns None unless the error is due to damage.
    pub(super) fn read(config: &Config, error: &Fatal) -> Option<Diagnosis> {
        let (disk, log_dir) = (&*config.disk, config.log_dir());
        let damaged = damaged_file(error)?;

        let (store, members) = read_store(config).ok().unzip();
        let members: Vec<Member> = members.unwrap_or_default();
        let applied = store.as_ref().map_or(0, SnapshotMetadata::index);

        // A store without entries was missing, and the log is fine.
        let damaged =
            if damaged == DamagedFile::Segment && applied == 0 { DamagedFile::Store } else { damaged };
        let mut diagnosis = Diagnosis {
            usable_store: store.filter(|_| damaged != DamagedFile::Store),
            committed: applied,
            group: members.iter().map(|member| member.id).collect(),
            members,
            ..Diagnosis::default()
        };

        let has_wrong_checksum = Wal::exists(disk, &log_dir)
            && repair::survey(disk, &log_dir, |item| diagnosis.add_item(item, applied)).ok()?;
        if damaged == DamagedFile::LogOrVersion && !has_wrong_checksum {
            return None;
        }
        diagnosis.log_is_damaged = has_wrong_checksum || damaged != DamagedFile::Store;

        // The cluster may have been restored, and no entry has that data.
        let is_founded = (applied > 0 || diagnosis.has_entries) && !diagnosis.has_leaders_entry;
        if matches!(error, Fatal::Quarantine(_)) && is_founded && has_blank_store(config) {
            diagnosis.has_only_founding = true;
            diagnosis.usable_store = None;
        }

        // After --force-new-cluster, the flags may still name the former cluster, which has the same id.
        let is_alone = diagnosis.group.len() == 1 && (applied > 0 || !diagnosis.log_is_damaged);
        if !is_alone {
            diagnosis.peer_urls = diagnosis.urls_of_others(config);
        }
        Some(diagnosis)
    }

    /// Learns from an intact record of the log. `applied` is the store's applied index.
    fn add_item(&mut self, item: Item, applied: u64) {
        self.has_entries |= matches!(item, Item::Entry(_));
        self.has_leaders_entry |= matches!(&item, Item::Entry(entry) if entry.term() > FOUNDING_TERM);
        match item {
            Item::Metadata(owner) if owner.node_id != 0 && self.ids.is_none() => {
                self.ids = Some(Join { cluster_id: owner.cluster_id, member_id: owner.node_id });
            }
            // An entry with a damaged type reads as a hard state without a term.
            Item::HardState(state) if state.term() > 0 => self.committed = self.committed.max(state.commit()),
            Item::Snapshot(marker) if marker.index() > applied => {
                if let Some(group) = marker.conf_state {
                    self.group = group.voters.into_iter().chain(group.learners).collect();
                }
            }
            Item::Entry(entry) if entry.index() > applied && entry.r#type() == EntryType::EntryConfChange => {
                self.add_conf_change(&entry);
            }
            _ => {}
        }
    }

    fn add_conf_change(&mut self, entry: &Entry) {
        let Ok(change) = ConfChange::decode(entry.data()) else { return };
        match change.r#type() {
            ConfChangeType::ConfChangeRemoveNode => self.group.remove(&change.node_id()),
            _ => self.group.insert(change.node_id()),
        };
        self.members.extend(members::decode(change.context()));
    }

    /// The peer URLs of the other members, without duplicates: first the stored ones, then those of the flags.
    fn urls_of_others(&self, config: &Config) -> Vec<String> {
        let is_own =
            |member: &Member| self.ids.map_or(member.name == config.name, |ids| ids.member_id == member.id);
        let stored = self.members.iter().filter(|member| self.group.contains(&member.id) && !is_own(member));
        let flagged = config.initial_cluster.iter().filter(|peer| peer.name != config.name);
        let urls =
            stored.flat_map(|member| &member.peer_urls).chain(flagged.flat_map(|peer| &peer.peer_urls));
        let mut seen = BTreeSet::new();
        urls.filter(|url| seen.insert(*url)).cloned().collect()
    }

    /// Finds this member among a peer's members, when the log has lost the ids. Its name and client URLs must match,
    /// and the store or else the flags must confirm the id.
    pub(super) fn identify(&self, config: &Config, cluster_id: u64, members: &[Member]) -> Option<Join> {
        let same = |one: &[String], other: &[String]| BTreeSet::from_iter(one) == BTreeSet::from_iter(other);
        let mut matching = members
            .iter()
            .filter(|member| member.name == config.name && same(&member.client_urls, &config.client_urls));
        let (Some(own), None) = (matching.next(), matching.next()) else { return None };

        let is_confirmed = if !self.group.is_empty() {
            self.group.contains(&own.id)
        } else if config.existing {
            let mut flagged = config.initial_cluster.iter();
            flagged.any(|peer| peer.name == config.name && same(&peer.peer_urls, &own.peer_urls))
        } else {
            initial_ids(config).is_ok_and(|ids| ids.member_id == own.id)
        };
        is_confirmed.then_some(Join { cluster_id, member_id: own.id })
    }
}

fn has_blank_store(config: &Config) -> bool {
    let header = Header::read(&*config.disk, &config.store_path()).ok().flatten();
    header.is_some_and(|header| !header.has_data && header.applied.1 <= FOUNDING_TERM)
}

fn read_store(config: &Config) -> Result<(SnapshotMetadata, Vec<Member>), StoreError> {
    let ((index, term), root) = read_buckets(&storage::store_options(config, &config.store_path()))?;
    let conf_state = Some(members::conf_state(root.view())?);
    Ok((SnapshotMetadata { index: Some(index), term: Some(term), conf_state }, members::list(root.view())?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_is_damaged_if_it_has_an_earlier_term_than_the_store() {
        let blamed = |log, store| damaged_file(&Fatal::Raft(RaftError::Term { index: 9, log, store }));
        assert_eq!(blamed(2, 3), Some(DamagedFile::Log));
        assert_eq!(blamed(3, 2), None);
    }
}
