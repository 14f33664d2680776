//! Catching up lagging followers, with entries from disk or with a snapshot.
//!
//! When the leader needs entries that are no longer in memory, it issues a [`Fetch`]. The owner reads them from the
//! log on a thread that may block. If they are compacted, raft picks a snapshot index and the owner sends the state.
//!
//! On the follower, the owner first prepares the received state and then offers the snapshot to raft. `poll` reports
//! it if raft accepts it.

use raft::StateRole;
use trilith_proto::raftpb;

use crate::error::RaftError;
use crate::node::Node;
use crate::types::{Fetch, Output};
use crate::write_log::Log;
use crate::{inbound, transcode};

impl<L: Log> Node<L> {
    /// The log, for reading entries back.
    pub fn log(&self) -> &L {
        &self.log
    }

    /// The term of an entry, unless it is compacted.
    pub fn term_of(&self, index: u64) -> Option<u64> {
        self.raw.store().term_of(index)
    }

    /// Returns the next range to read from the log, unless a read is running. Pass the result to `fetched`.
    pub fn begin_fetch(&mut self) -> Option<Fetch> {
        self.raw.mut_store().begin_fetch()
    }

    /// Delivers the entries of a [`Fetch`], or a prefix of them. None means that the log lacks them, so the follower
    /// gets a snapshot.
    pub fn fetched(&mut self, entries: Option<Vec<raftpb::Entry>>) {
        self.flush_proposals();
        let entries =
            entries.and_then(|entries| entries.into_iter().map(|e| transcode::entry_in(e).ok()).collect());
        if let Some(context) = self.raw.mut_store().fetched(entries) {
            self.raw.on_entries_fetched(context);
        }
    }

    /// Stops serving entries up to `index` to lagging followers. They must have been applied.
    ///
    /// Entries that are not durable yet stay. Returns the last index that is no longer served.
    pub fn compact(&mut self, index: u64) -> u64 {
        let applied = self.cursor.applied;
        assert!(index <= applied, "compaction up to {index} with {applied} applied");
        let index = index.min(self.raw.raft.raft_log.applied);
        self.raw.mut_store().compact(index);
        index
    }

    /// Removes each MsgSnap whose state the owner no longer has. Raft creates a new one after the next heartbeat.
    ///
    /// The owner may apply entries between the creation of a message and its output: raft also sends from within
    /// `apply_conf_change` and `fetched`, and a message may wait for a sync.
    pub(super) fn withdraw_outdated_snapshots(&mut self, out: &mut Output) {
        let applied = self.cursor.applied;
        let is_outdated = |message: &mut raftpb::Message| {
            message.r#type() == raftpb::MessageType::MsgSnap
                && message.snapshot.as_ref().and_then(|snapshot| snapshot.metadata.as_ref()?.index)
                    != Some(applied)
        };
        for message in out.messages.extract_if(.., is_outdated) {
            if message.term() == self.raw.raft.term {
                self.report_snapshot(message.to(), false);
            }
        }
    }

    /// Whether raft would install this snapshot, now or once a leader is known. If not, it needs only the message and
    /// not the state. The sender need not be the leader any more: see `offer_snapshot`.
    ///
    /// # Errors
    /// `Message` if the message is invalid. `Conflict` if the snapshot is of another history.
    pub fn needs_snapshot(&self, message: &raftpb::Message) -> Result<bool, RaftError> {
        let raft = &self.raw.raft;
        let message = inbound::validate_snapshot(raft, message.clone())?;
        let metadata = message.get_snapshot().get_metadata();
        Ok(metadata.index > raft.raft_log.committed
            && !raft.raft_log.match_term(metadata.index, metadata.term))
    }

    /// Whether a snapshot can be offered now: this member follows a leader and is not installing another snapshot.
    pub fn accepts_snapshots(&self) -> bool {
        let raft = &self.raw.raft;
        raft.state == StateRole::Follower && raft.leader_id != 0 && !self.is_installing_snapshot()
    }

    /// Offers a snapshot whose state the owner has prepared. It is dropped if another one is being installed.
    ///
    /// After the next `poll`, `is_installing_snapshot` says whether raft accepted it. If so, earlier output is
    /// obsolete, and `Output::snapshot` follows once the snapshot marker is durable.
    ///
    /// Committed entries stay committed in later terms, so a former leader's snapshot is treated as the current
    /// leader's.
    ///
    /// # Errors
    /// As for `needs_snapshot`.
    pub fn offer_snapshot(&mut self, message: raftpb::Message) -> Result<(), RaftError> {
        self.flush_proposals();
        let mut message = inbound::validate_snapshot(&self.raw.raft, message)?;
        if self.is_installing_snapshot() {
            return Ok(());
        }

        if self.accepts_snapshots() && message.term < self.raw.raft.term {
            (message.term, message.from) = (self.raw.raft.term, self.raw.raft.leader_id);
        }

        let (from, kind) = (message.from, message.msg_type as i32);
        let result = self.raw.step(message);
        self.reseed_election_timeout();
        result.map_err(|error| RaftError::Message { from, kind, reason: error.to_string() })
    }
}

impl Node {
    /// Releases the segments that replay from `index` does not read. A follower that needs their entries gets a
    /// snapshot, unless they are still in memory.
    ///
    /// # Errors
    /// `Wal` if the log has failed.
    pub fn release_segments(&mut self, index: u64) -> Result<(), RaftError> {
        self.log.release_to(index)?;
        let first_readable = self.log.first_retained_index().min(self.raw.store().tail_first());
        self.raw.mut_store().compact(first_readable.saturating_sub(1));
        Ok(())
    }

    /// See [`trilith_wal::Wal::yield_space`].
    ///
    /// # Errors
    /// `Wal` if the log has failed.
    pub fn yield_log_space(&mut self) -> Result<(), RaftError> {
        Ok(self.log.yield_space()?)
    }
}
