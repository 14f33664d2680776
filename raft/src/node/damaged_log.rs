//! Access to the log for repairs: reads applied entries for a damaged peer, and drops this member's damaged segments.

use raft::{GetEntriesContext, Storage};
use trilith_proto::raftpb;
use trilith_wal::EntryReader;

use crate::error::RaftError;
use crate::node::Node;
use crate::transcode;

/// The result of [`Node::applied_after`].
#[derive(Debug)]
pub enum AppliedEntries {
    /// The entries were still in the tail, so no read is needed.
    InMemory(Vec<raftpb::Entry>),
    /// The caller must read them, on a thread that may block.
    OnDisk(EntryReader),
}

impl Node {
    /// About `max_bytes` of the applied entries from `after + 1` on. None if there are none, or they are compacted.
    pub fn applied_after(&self, after: u64, max_bytes: usize) -> Option<AppliedEntries> {
        let (storage, applied) = (self.raw.store(), self.cursor.applied);
        let from = after.checked_add(1).filter(|from| (storage.first()..=applied).contains(from))?;
        if storage.get(from).is_none() {
            let fetch = storage.evicted_from(from);
            return self.log.entry_reader(from, fetch.to, fetch.terms, max_bytes).map(AppliedEntries::OnDisk);
        }

        let entries =
            storage.entries(from, applied + 1, max_bytes as u64, GetEntriesContext::empty(false)).ok()?;
        Some(AppliedEntries::InMemory(entries.into_iter().map(transcode::entry_out).collect()))
    }

    /// See [`trilith_wal::Wal::leave_segment`].
    pub fn leave_segment(&mut self, seq: u64) -> u64 {
        self.log.leave_segment(seq)
    }

    /// Deletes the segments up to `seq`, which replay from `index` does not read. A follower that needs them gets a
    /// snapshot. Later segments stay, since the backup may still need them.
    ///
    /// # Errors
    /// `Wal` if the log has failed.
    pub fn drop_segments_up_to(&mut self, seq: u64, index: u64) -> Result<(), RaftError> {
        self.log.release_to(index)?;
        Ok(self.log.purge_released_up_to(seq)?)
    }
}
