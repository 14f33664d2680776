//! Flow control: limits the unacknowledged appends to each follower by their bytes.
//!
//! raft-rs has a window of slots for each follower, and gives every append one slot, however small it is. While the
//! window is full, the follower gets neither entries nor the commit index. A follower acknowledges only after a sync,
//! so a few small appends during a slow sync would stall its clients. When a window is full, this module frees the
//! slots that the bytes in flight do not need.

use std::collections::{BTreeMap, VecDeque};

use raft::eraftpb::{Message, MessageType};
use raft::{ProgressState, Raft, StateRole};

use crate::storage::{self, LogStorage};

/// The size limit of an append message. With `WINDOW_SLOTS`, at most 4 MiB are in flight to one peer.
///
/// etcd allows 512 messages of 1 MiB. With those limits the leader would send a returning follower its whole backlog
/// in one step, the follower would write it at once, and both would stall clients.
pub(crate) const MAX_MESSAGE_BYTES: u64 = 128 << 10;
/// The number of append messages of full size that may be in flight to one peer.
pub(crate) const WINDOW_SLOTS: usize = 32;
/// This many small appends share a slot. A window then has at most 1024, which the transport's queues can hold.
const MAX_APPENDS_PER_SLOT: usize = 32;

/// The unacknowledged appends of each follower.
#[derive(Default)]
pub(crate) struct Windows(BTreeMap<u64, Window>);

#[derive(Default)]
struct Window {
    /// (last index, bytes) of each append, oldest first.
    appends: VecDeque<(u64, usize)>,
    bytes: usize,
}

impl Window {
    /// Records an append that follows the entry at `previous`. It supersedes earlier appends of later entries.
    fn push(&mut self, previous: u64, last: u64, bytes: usize) {
        while let Some(&(_, superseded)) = self.appends.back().filter(|(last, _)| *last > previous) {
            self.appends.pop_back();
            self.bytes -= superseded;
        }
        self.appends.push_back((last, bytes));
        self.bytes += bytes;
    }

    fn acknowledge(&mut self, matched: u64) {
        while let Some(&(_, bytes)) = self.appends.front().filter(|(last, _)| *last <= matched) {
            self.appends.pop_front();
            self.bytes -= bytes;
        }
        assert!(!self.appends.is_empty() || self.bytes == 0, "an empty window has no bytes in flight");
    }

    fn needed_slots(&self) -> usize {
        self.bytes.div_ceil(MAX_MESSAGE_BYTES as usize).max(self.appends.len().div_ceil(MAX_APPENDS_PER_SLOT))
    }
}

impl Windows {
    /// Records a message that the leader sends.
    pub(crate) fn record(&mut self, message: &Message) {
        if let (MessageType::MsgAppend, Some(last)) = (message.msg_type, message.entries.last()) {
            let bytes = message.entries.iter().map(storage::memory_bytes).sum();
            self.0.entry(message.to).or_default().push(message.index, last.index, bytes);
        }
    }

    /// Frees the spare slots of full windows, and sends what waited for them. All of raft's earlier messages must have
    /// been recorded.
    pub(crate) fn reopen(&mut self, raft: &mut Raft<LogStorage>) {
        self.0.retain(|&id, window| {
            let is_leader = raft.state == StateRole::Leader;
            let Some(progress) = raft.mut_prs().get_mut(id).filter(|_| is_leader) else { return false };

            window.acknowledge(progress.matched);
            let needed = window.needed_slots();
            if progress.state == ProgressState::Replicate && progress.ins.full() && needed < WINDOW_SLOTS {
                (needed..WINDOW_SLOTS).for_each(|_| progress.ins.free_first_one());
                send_backlog(raft, id);
            }
            true
        });
    }
}

/// Sends a follower the commit index, and as many of its missing entries as its window takes.
fn send_backlog(raft: &mut Raft<LogStorage>, id: u64) {
    let next_index = |raft: &Raft<LogStorage>| raft.prs().get(id).map(|progress| progress.next_idx);
    loop {
        let before = next_index(raft);
        raft.send_append(id);
        let after = next_index(raft);
        if after == before || after > Some(raft.raft_log.last_index()) {
            return;
        }
    }
}
