//! Defers forwarded membership changes while an earlier change is pending.
//!
//! Until the leader has applied the previous change, raft replaces a new one with an empty entry, and its proposer
//! times out. So the leader queues such changes and proposes them in turn. A queued change is dropped before its
//! proposer's timeout: it must not take effect after that.

use std::collections::VecDeque;

use raft::StateRole;
use raft::eraftpb::{Entry, EntryType, Message, MessageType};

use crate::node::Node;
use crate::write_log::Log;

/// The capacity of the queue. Further changes are dropped.
const MAX_DEFERRED_CHANGES: usize = 128;
/// A change is deferred for at most this many election timeouts. Its proposer waits 5 s longer.
const MAX_ELECTION_TIMEOUTS: u64 = 2;

/// The deferred changes, oldest first, each with the tick at which it expires.
#[derive(Default)]
pub(super) struct DeferredChanges {
    changes: VecDeque<(u64, Entry)>,
    ticks: u64,
}

impl DeferredChanges {
    /// Advances the clock and drops expired changes.
    pub(super) fn tick(&mut self) {
        self.ticks += 1;
        while self.changes.front().is_some_and(|(expires, _)| *expires <= self.ticks) {
            self.changes.pop_front();
        }
    }

    fn push(&mut self, change: Entry, election_ticks: usize) {
        if self.changes.len() < MAX_DEFERRED_CHANGES {
            self.changes.push_back((self.ticks + MAX_ELECTION_TIMEOUTS * election_ticks as u64, change));
        }
    }
}

impl<L: Log> Node<L> {
    /// Whether this member is the leader and has an unapplied membership change. Raft would discard another one, so
    /// the proposer must wait.
    pub fn has_pending_conf_change(&self) -> bool {
        let raft = &self.raw.raft;
        raft.state == StateRole::Leader && raft.has_pending_conf()
    }

    /// Moves the membership changes that must wait from a forwarded proposal to the queue. Returns whether any entries
    /// remain in the message.
    pub(super) fn defer_changes(&mut self, message: &mut Message) -> bool {
        let raft = &self.raw.raft;
        let is_change = |entry: &Entry| entry.entry_type != EntryType::EntryNormal;
        if raft.state != StateRole::Leader || !message.entries.iter().any(is_change) {
            return true;
        }

        let mut must_defer = raft.has_pending_conf() || !self.deferred_changes.changes.is_empty();
        let ticks = raft.election_timeout();
        for entry in std::mem::take(&mut message.entries) {
            if is_change(&entry) && std::mem::replace(&mut must_defer, true) {
                self.deferred_changes.push(entry, ticks);
            } else {
                message.entries.push(entry);
            }
        }
        !message.entries.is_empty()
    }

    /// Proposes the oldest deferred change once the previous one is applied. A former leader forwards all of them.
    pub(super) fn release_deferred_changes(&mut self) {
        while !self.has_pending_conf_change()
            && let Some((_, change)) = self.deferred_changes.changes.pop_front()
        {
            let message = Message {
                msg_type: MessageType::MsgPropose,
                from: self.raw.raft.id,
                entries: vec![change].into(),
                ..Message::default()
            };
            // Without a known leader the change is dropped, like any forwarded proposal.
            let _ = self.raw.raft.step(message);
        }
    }
}
