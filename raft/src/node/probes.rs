//! Repeats an unanswered probe at most once in a tick.
//!
//! raft-rs repeats it after each response to a heartbeat, and each read causes a heartbeat. A follower that has no
//! memory for entries drops the probe, so every read would send it the same entries again.

use raft::ProgressState;
use raft::eraftpb::{Message, MessageType};

use super::Node;
use crate::write_log::Log;

impl<L: Log> Node<L> {
    /// Passes a message to raft, and discards a probe that it repeats too soon. Raft tolerates lost messages.
    pub(super) fn step_and_limit_probes(&mut self, message: Message) -> raft::Result<()> {
        let follower = message.from;
        let repeats_probe =
            message.msg_type == MessageType::MsgHeartbeatResponse && self.is_probing(follower);
        let queued = self.raw.raft.msgs.len();
        self.step_and_observe_lag(message)?;

        if repeats_probe && self.probed.contains(&follower) {
            let is_probe = |message: &mut Message| message.msg_type == MessageType::MsgAppend;
            self.raw.raft.msgs.extract_if(queued.., is_probe).for_each(drop);
        } else if repeats_probe {
            self.probed.push(follower);
        }
        Ok(())
    }

    /// Whether a probe is on its way to this follower, or was lost.
    fn is_probing(&self, follower: u64) -> bool {
        let progress = self.raw.raft.prs().get(follower);
        progress.is_some_and(|progress| progress.state == ProgressState::Probe && progress.paused)
    }
}
