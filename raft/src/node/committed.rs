//! Returns committed entries to the owner, also ahead of this member's disk.
//!
//! A committed entry is durable on a majority, so the owner may apply it while the local write is still in flight.
//! raft-rs returns only locally durable entries, and asserts that no others are applied. So the node reads committed
//! entries from the tail itself, and reports them to raft-rs as applied once they are durable too. Only those entries
//! may leave the tail: raft-rs still reads the others, and the log's files do not have them yet.

use std::collections::VecDeque;

use bytes::Bytes;
use raft::eraftpb::{Entry, EntryType};
use trilith_wal::Ticket;

use crate::error::RaftError;
use crate::node::Node;
use crate::types::{Body, Committed, Output};
use crate::write_log::Log;
use crate::{storage, transcode};

/// The leader's tail keeps only this much of the entries that all members have. Their memory is then reused while it
/// is still in the CPU cache.
const REPLICATED_BYTES_MAX: usize = 256 << 10;
/// The estimated memory of a ready that is not durable, with room for a few messages.
const READY_BYTES: usize = 1 << 10;

/// How far committed entries have been returned and applied.
#[derive(Default)]
pub(super) struct ApplyCursor {
    /// The last entry that the owner has applied.
    pub(super) applied: u64,
    /// The last entry that `poll` has returned, or that a snapshot covers.
    returned: u64,
    /// The highest commit index that was learned in a durable term.
    commit: u64,
    /// The current term, and the batch that makes it durable.
    term: (u64, Ticket),
    /// The sizes of the returned entries that are not durable here, oldest first, and their sum.
    unsynced: VecDeque<usize>,
    unsynced_bytes: usize,
}

impl ApplyCursor {
    pub(super) fn new(applied: u64, commit: u64, term: u64) -> ApplyCursor {
        let term = (term, Ticket::default());
        ApplyCursor { applied, returned: applied, commit, term, ..ApplyCursor::default() }
    }

    /// Records that the batch with this ticket has a hard state of this term.
    pub(super) fn term_logged(&mut self, term: u64, ticket: Ticket) {
        assert!(term >= self.term.0, "the term only grows");
        if term != self.term.0 {
            self.term = (term, ticket);
        }
    }

    /// Whether the current term is in one of the batches up to `durable`.
    pub(super) fn is_term_durable(&self, durable: Ticket) -> bool {
        self.term.1 <= durable
    }

    /// Continues after a snapshot.
    pub(super) fn skip_to(&mut self, index: u64) {
        assert!(index >= self.returned, "a snapshot never takes back a returned entry");
        self.returned = index;
    }

    fn forget_durable(&mut self, persisted: u64) {
        while self.unsynced.len() as u64 > self.returned.saturating_sub(persisted) {
            self.unsynced_bytes -= self.unsynced.pop_front().unwrap_or_default();
        }
        assert!(!self.unsynced.is_empty() || self.unsynced_bytes == 0, "durable entries take no budget");
    }
}

impl<L: Log> Node<L> {
    /// Outputs the committed entries that the owner may apply now. Raft must have no ready left.
    pub(super) fn return_committed(&mut self, out: &mut Output) -> Result<(), RaftError> {
        if self.is_installing_snapshot() {
            return Ok(());
        }

        let (cursor, log) = (&mut self.cursor, &self.raw.raft.raft_log);
        // A checkpoint implies a commit index. If a restart paired that with an older term, this member would
        // acknowledge the index to a deposed leader, whose entries may differ.
        if cursor.is_term_durable(self.durable) {
            assert!(log.committed >= cursor.commit, "the commit index only grows");
            cursor.commit = log.committed;
        }
        cursor.forget_durable(log.persisted);

        // A full log needs checkpoints to free segments, and a checkpoint ahead of the log would wait for it.
        let may_run_ahead = cursor.commit > log.persisted && self.log.has_room();
        for index in cursor.returned + 1..=cursor.commit {
            let entry = log.store.get(index).expect("an entry stays in the tail until it is applied");
            assert_eq!(entry.index, index, "the tail has consecutive indexes");
            if index > log.persisted {
                // A member must not act on a membership that it could lose: quorums would no longer overlap.
                let changes_membership = entry.entry_type != EntryType::EntryNormal;
                if !may_run_ahead || changes_membership || cursor.unsynced_bytes >= self.tail_bytes {
                    break;
                }
                let bytes = storage::memory_bytes(entry);
                cursor.unsynced.push_back(bytes);
                cursor.unsynced_bytes += bytes;
            }

            out.committed.push(committed(entry)?);
            cursor.returned = index;
        }
        Ok(())
    }

    /// Asserts the order of the log positions. Raft must have no ready left.
    pub(super) fn assert_positions(&self) {
        let (cursor, log) = (&self.cursor, &self.raw.raft.raft_log);
        assert!(log.applied <= cursor.applied, "raft learns of applied entries from the owner");
        assert!(cursor.applied <= cursor.returned, "only returned entries are applied");
        assert!(cursor.returned <= log.committed, "only committed entries are returned");
        assert!(log.committed <= log.last_index(), "the log contains every committed entry");
        assert!(log.persisted <= log.last_index(), "the log contains every durable entry");
    }

    /// Reports that the owner has applied all entries up to `index`, or installed the snapshot at that index.
    pub fn applied(&mut self, index: u64) {
        let returned = self.cursor.applied..=self.cursor.returned;
        assert!(
            returned.contains(&index),
            "applied index {index} is outside the returned range {returned:?}"
        );

        self.cursor.applied = index;
        self.pending_snapshot.take_if(|pending| pending.metadata.index() <= index);
        self.raw.mut_store().set_applied(index);
        self.release_applied();
        if self.raw.raft.state != raft::StateRole::Leader {
            self.raw.mut_store().clear_fetched();
        }
    }

    /// Tells raft which entries are both applied and durable, and lets them leave the tail.
    pub(super) fn release_applied(&mut self) {
        let index = self.cursor.applied.min(self.raw.raft.raft_log.persisted);
        self.raw.advance_apply_to(index);
        self.raw.mut_store().trim(index, self.tail_bytes);

        let raft = &self.raw.raft;
        if raft.state == raft::StateRole::Leader {
            let replicated = raft.prs().iter().map(|(_, progress)| progress.matched).fold(index, u64::min);
            self.raw.mut_store().trim(replicated, REPLICATED_BYTES_MAX);
        }
    }

    /// The memory of the entries that the node holds, and of their unsent acknowledgements. After a `poll`, what
    /// exceeds [`crate::Config::tail_bytes`] waits to be applied or to become durable. The owner must bound that.
    pub fn held_bytes(&self) -> usize {
        self.raw.store().tail_bytes() + self.in_flight.len() * READY_BYTES
    }

    /// The command of an entry that is in memory, as all unapplied ones are after a `poll`. Empty for a conf change.
    pub fn command_at(&self, index: u64) -> Option<&Bytes> {
        self.raw.store().get(index).map(|entry| &entry.data)
    }

    /// Whether the applied entry at `index`, and the term in which it was committed, would survive a power failure of
    /// this member. The owner must not write a checkpoint at `index` before that.
    pub fn is_durable(&self, index: u64) -> bool {
        index <= self.raw.raft.raft_log.persisted
    }

    /// The number of durable batches, while entries, a term or a vote wait for a later one. Otherwise None.
    pub fn awaited_log_position(&self) -> Option<u64> {
        (self.durable < self.barrier).then_some(self.durable.0)
    }

    /// The term of the log's last entry; 0 if the log is empty.
    pub fn last_term(&self) -> u64 {
        self.raw.raft.raft_log.last_term()
    }

    /// The member that has this member's vote in the current term; 0 if none has.
    pub fn vote(&self) -> u64 {
        self.raw.raft.vote
    }

    /// The term of the last durable entry; 0 if there is none, or a snapshot is replacing it.
    pub fn durable_term(&self) -> u64 {
        let log = &self.raw.raft.raft_log;
        log.term(log.persisted).unwrap_or(0)
    }
}

fn committed(entry: &Entry) -> Result<Committed, RaftError> {
    let (index, term) = (entry.index, entry.term);
    let body = match entry.entry_type {
        EntryType::EntryNormal => Body::Normal(entry.data.clone()),
        EntryType::EntryConfChange => Body::ConfChange(
            transcode::conf_change(transcode::payload(entry))
                .map_err(|reason| RaftError::Entry { index, reason })?,
        ),
        EntryType::EntryConfChangeV2 => {
            return Err(RaftError::Entry { index, reason: "its type is not supported".to_owned() });
        }
    };
    Ok(Committed { index, term, body })
}
