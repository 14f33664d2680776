//! Replaces a leader that is known to be gone, without waiting for an election timeout.
//!
//! A follower that hears from a leader ignores requests for its vote. After a hint that the leader is gone, it forgets
//! that leader, as with etcd's `ForgetLeader`, and starts a pre-vote when its turn comes.
//!
//! A hint may be wrong. Forgetting changes neither term nor vote, and reads never rely on time, so it is safe. An
//! election needs the pre-votes of a quorum, so hints at a minority disturb no leader. The election timer keeps
//! running, and takes over if the attempt fails.

use raft::StateRole;
use raft::eraftpb::{Message, MessageType};

use crate::node::Node;
use crate::write_log::Log;

/// The ticks between the turns of two followers. The first may come at once, so two leave a whole heartbeat interval.
const TURN_TICKS: usize = 2;

#[derive(Default)]
pub(super) struct Failover {
    /// The term whose leader this member has forgotten, until it has a leader or another term.
    term: Option<u64>,
    /// The ticks until this member campaigns.
    turn: Option<usize>,
    /// The last request for a vote that arrived while this member had a leader, and the ticks until it expires.
    /// Another follower may get its hint a moment earlier, and does not ask twice.
    early_request: Option<(Message, usize)>,
}

impl Failover {
    pub(super) fn tick(&mut self) {
        self.turn = self.turn.map(|ticks| ticks.saturating_sub(1));
        self.early_request =
            self.early_request.take().and_then(|(request, ticks)| Some((request, ticks.checked_sub(1)?)));
    }
}

impl<L: Log> Node<L> {
    /// Reports that the process of a peer seems to have ended. If that peer is the leader, this member forgets it.
    ///
    /// Does nothing without pre-votes, because a single wrong hint would then depose the leader.
    pub fn report_down(&mut self, id: u64) {
        self.flush_proposals();
        if self.forget_leader(id)
            && let Some((request, _)) = self.failover.early_request.take()
        {
            self.observe_vote_request(&request);
            // Raft accepts every request for a vote.
            let _ = self.raw.step(request);
            self.reseed_election_timeout();
        }
    }

    /// Returns whether this member was following `id`. The other voters take their turns in the order of their ids.
    fn forget_leader(&mut self, id: u64) -> bool {
        let raft = &mut self.raw.raft;
        if !raft.pre_vote || raft.state != StateRole::Follower || id == 0 || raft.leader_id != id {
            return false;
        }

        raft.leader_id = 0;
        let voters = raft.prs().conf().voters().ids();
        let ahead = voters.iter().filter(|voter| *voter != id && *voter < raft.id).count();
        (self.failover.term, self.failover.turn) = (Some(raft.term), Some(ahead * TURN_TICKS));
        true
    }

    /// Adapts this member's turn to a request for its vote. Call it before raft gets the message.
    pub(super) fn observe_vote_request(&mut self, message: &Message) {
        let is_pre_vote = message.msg_type == MessageType::MsgRequestPreVote;
        if !(is_pre_vote || message.msg_type == MessageType::MsgRequestVote)
            || message.term <= self.raw.raft.term
        {
            return;
        }

        // A leader that asks for votes has restarted or stepped down.
        self.forget_leader(message.from);
        let (raft, failover) = (&mut self.raw.raft, &mut self.failover);
        if raft.leader_id != 0 {
            failover.early_request = Some((message.clone(), TURN_TICKS));
            return;
        }
        if !is_pre_vote || failover.term != Some(raft.term) {
            return;
        }

        let own_log = (raft.raft_log.last_term(), raft.raft_log.last_index());
        let their_log = (message.log_term, message.index);
        if their_log < own_log {
            // The candidate cannot get this vote, so waiting for it would be in vain.
            failover.turn = Some(0);
        } else if raft.state == StateRole::Follower {
            failover.turn = Some(failover.turn.unwrap_or(0).max(TURN_TICKS));
        } else if raft.state == StateRole::PreCandidate && (their_log > own_log || message.from < raft.id) {
            // Both would win their pre-votes, and then split the vote.
            let (term, elapsed) = (raft.term, raft.election_elapsed);
            raft.become_follower(term, 0);
            raft.election_elapsed = elapsed;
            failover.turn = Some(TURN_TICKS);
        }
    }

    /// Starts a pre-vote if this member has forgotten its leader and its turn has come. The owner calls this after
    /// messages, hints and ticks, unless it cannot serve as the leader.
    pub fn campaign_in_turn(&mut self) {
        let raft = &self.raw.raft;
        if raft.leader_id != 0 || self.failover.term != Some(raft.term) {
            (self.failover.term, self.failover.turn) = (None, None);
        }

        if self.failover.turn == Some(0) && raft.promotable() && self.may_campaign() {
            self.failover.turn = None;
            let result = self.raw.campaign();
            debug_assert!(result.is_ok(), "raft refused to campaign: {result:?}");
            self.reseed_election_timeout();
        }
    }
}
