//! Keeps a member from campaigning until its log is refilled.
//!
//! A member that is refilled from the log's beginning passes through old configurations. In one of those it may be a
//! majority, alone or with another emptied member. A member that merely lags still campaigns: after the loss of a
//! majority, it may have the best log that is left.
//!
//! | proof | covers | lasts |
//! | --- | --- | --- |
//! | the log ends before the commit index that came with its first entries | every member | until a restart |
//! | a vote for a member that is neither a voter nor removed | a sole voter | across restarts |

use raft::StateRole;
use raft::eraftpb::{Message, MessageType};

use crate::node::Node;
use crate::write_log::Log;

#[derive(Debug, Default)]
pub(super) struct Lag {
    /// The leader's commit index when this log got its first entries. 0 if that was before this start.
    leader_commit: u64,
    has_outdated_voters: bool,
}

impl<L: Log> Node<L> {
    /// Records whether the owner has proof of voters that raft does not know yet.
    pub fn set_outdated_voters(&mut self, is_outdated: bool) {
        self.lag.has_outdated_voters = is_outdated;
    }

    pub(super) fn is_behind(&self) -> bool {
        let raft = &self.raw.raft;
        let lacks_entries = raft.raft_log.last_index() < self.lag.leader_commit;
        raft.state == StateRole::Follower && (lacks_entries || self.lag.has_outdated_voters)
    }

    /// Passes a message to raft, and keeps what it proves.
    pub(super) fn step_and_observe_lag(&mut self, message: Message) -> raft::Result<()> {
        let commit = if message.msg_type == MessageType::MsgAppend { message.commit } else { 0 };
        let was_empty = self.raw.raft.raft_log.last_index() == 0;
        self.raw.step(message)?;

        // A rejected append proves nothing: its sender may have missed a restore.
        let raft = &mut self.raw.raft;
        if was_empty && raft.raft_log.last_index() > 0 {
            self.lag.leader_commit = commit;
        }

        // An unused vote records an unknown leader. The term's election is over, so the vote has no other effect.
        if raft.vote == 0
            && raft.raft_log.last_index() > 0
            && !raft.prs().conf().voters().contains(raft.leader_id)
        {
            raft.vote = raft.leader_id;
        }
        Ok(())
    }

    /// A tick without a campaign. A member that kept a silent leader would ignore all requests for its vote.
    pub(super) fn expire_leader(&mut self) {
        let raft = &mut self.raw.raft;
        raft.election_elapsed += 1;
        if raft.leader_id != 0 && raft.promotable() && raft.pass_election_timeout() {
            log::warn!(
                "not campaigning: this member has only the beginning of its cluster's log; start the others"
            );
            raft.leader_id = 0;
        }
    }
}
