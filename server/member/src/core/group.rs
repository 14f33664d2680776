//! The raft group as of the last applied entry, and this member's role in it.

use trilith_proto::raftpb::ConfState;

#[derive(Debug)]
pub(super) struct Group {
    pub(super) own_id: u64,
    pub(super) conf_state: ConfState,
}

impl Group {
    /// The number of voters and learners.
    pub(super) fn size(&self) -> usize {
        self.conf_state.voters.len() + self.conf_state.learners.len()
    }

    /// The other voters and learners that pass a filter, ordered by id.
    pub(super) fn peers(&self, filter: impl Fn(u64) -> bool) -> Vec<u64> {
        let members = self.conf_state.voters.iter().chain(&self.conf_state.learners).copied();
        let mut peers: Vec<u64> = members.filter(|&id| id != self.own_id && filter(id)).collect();
        peers.sort_unstable();
        peers
    }

    pub(super) fn has_voter(&self, id: u64) -> bool {
        self.conf_state.voters.contains(&id)
    }

    pub(super) fn is_learner(&self) -> bool {
        self.conf_state.learners.contains(&self.own_id)
    }

    pub(super) fn is_member(&self) -> bool {
        self.has_voter(self.own_id) || self.is_learner()
    }

    /// Whether this member is a quorum by itself.
    pub(super) fn is_sole_voter(&self) -> bool {
        self.conf_state.voters == [self.own_id] && self.conf_state.voters_outgoing.is_empty()
    }

    /// Whether there is no other member to replicate to.
    pub(super) fn is_sole_member(&self) -> bool {
        self.is_sole_voter() && self.conf_state.learners.is_empty()
    }

    /// Whether this member and its connected peers are a majority of the voters.
    pub(super) fn reaches_most_voters(&self, is_connected: impl Fn(u64) -> bool) -> bool {
        let voters = &self.conf_state.voters;
        voters.iter().filter(|&&id| id == self.own_id || is_connected(id)).count() > voters.len() / 2
    }

    /// Like [`Group::reaches_most_voters`], but counts learners too.
    pub(super) fn reaches_most_members(&self, is_connected: impl Fn(u64) -> bool) -> bool {
        let members = self.conf_state.voters.iter().chain(&self.conf_state.learners);
        members.filter(|&&id| id == self.own_id || is_connected(id)).count() > self.size() / 2
    }
}
