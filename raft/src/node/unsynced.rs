//! Keeps the memory of readies bounded while the log hangs or is full.
//!
//! Each ready stays in memory, here and in raft-rs, until all earlier ones are durable. A follower responds to every
//! heartbeat meanwhile, and each read at the leader causes one. So messages alone make no further ready.

use raft::StateRole;
use raft::eraftpb::Message;

use super::{Node, requires_sync};
use crate::transcode;
use crate::types::Output;
use crate::write_log::Log;

impl<L: Log> Node<L> {
    /// Routes raft's messages like those of the newest ready that is not durable. Returns false, and does nothing,
    /// if raft has anything else to hand over, or if they would not wait anyway.
    pub(super) fn route_without_ready(&mut self, out: &mut Output) -> bool {
        let Some(newest) = self.in_flight.back_mut() else { return false };
        if self.raw.raft.state == StateRole::Leader {
            return false;
        }
        let messages = std::mem::take(&mut self.raw.raft.msgs);
        if self.raw.has_ready() {
            self.raw.raft.msgs = messages;
            return false;
        }

        assert_eq!(newest.ticket, self.barrier, "only a ready moves the barrier");
        for message in messages {
            if requires_sync(message.msg_type) {
                newest.messages.retain(|earlier| !supersedes(&message, earlier));
                newest.messages.push(message);
            } else {
                out.messages.push(transcode::message_out(message));
            }
        }
        true
    }
}

/// Whether `later` repeats `earlier`, or goes beyond it.
fn supersedes(later: &Message, earlier: &Message) -> bool {
    later.msg_type == earlier.msg_type
        && later.to == earlier.to
        && later.term == earlier.term
        && later.reject == earlier.reject
        && later.index >= earlier.index
}
