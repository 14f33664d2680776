//! What follows from a poll of the other voters: whether they can take the clients, and which of them should lead.

use crate::peer::progress::PeerHealth;

/// The state of the best quorum among the other voters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum QuorumHealth {
    Serving,
    /// It needs a voter that is starting.
    Starting,
    /// Every quorum has a stalled voter.
    Stalled,
    Unknown,
}

/// Another voter, as this member sees it.
#[derive(Debug, Clone)]
pub(super) struct Voter {
    pub(super) id: u64,
    pub(super) is_connected: bool,
    /// From its last report.
    pub(super) is_halted: bool,
    /// Its own [`Poll::is_blocked`], from the same report.
    pub(super) is_blocked: bool,
    /// The end of its log, if this member leads.
    pub(super) matched: u64,
    /// `Unknown` until it has responded.
    pub(super) health: PeerHealth,
}

impl Voter {
    fn serves(&self) -> bool {
        matches!(self.health, PeerHealth::Serving { .. } | PeerHealth::InLongEntry)
    }

    fn is_sound(&self) -> bool {
        !self.is_halted && self.health != PeerHealth::Stalled
    }

    /// Whether it has shown that no long entry holds it up. etcd shows that by its linearizable read. A voter that
    /// is starting must count: it cannot finish its start while this leader takes no entries.
    fn has_caught_up(&self) -> bool {
        !self.is_halted && matches!(self.health, PeerHealth::Serving { .. } | PeerHealth::Starting)
    }

    /// False only if it has reported its connections, and that member is not among them.
    fn may_reach(&self, id: u64) -> bool {
        match &self.health {
            PeerHealth::Serving { connected: Some(connected) } => connected.contains(&id),
            _ => true,
        }
    }
}

#[derive(Debug, Clone)]
pub(super) struct Poll {
    pub(super) own_id: u64,
    pub(super) is_stalled: bool,
    /// Whether this member has neither read nor applied anything for a while in this term.
    pub(super) is_stuck: bool,
    pub(super) is_halted: bool,
    /// Whether this member has for a while taken no entries, because a long entry holds up those that it has.
    pub(super) is_backlogged: bool,
    /// The majority of all voters, including this member if it is one.
    pub(super) quorum: usize,
    pub(super) others: Vec<Voter>,
}

impl Poll {
    fn count(&self, condition: impl Fn(&Voter) -> bool) -> usize {
        self.others.iter().filter(|voter| condition(voter)).count()
    }

    /// Of the voters that meet `condition`, the one that can take over soonest. A halted voter never can, although it
    /// may respond like a sound one while it starts.
    fn longest_log(&self, condition: impl Fn(&Voter) -> bool) -> Option<u64> {
        let candidates = self.others.iter().filter(|voter| !voter.is_halted && condition(voter));
        candidates.max_by_key(|voter| voter.matched).map(|voter| voter.id)
    }

    pub(super) fn has_serving_voter(&self) -> bool {
        self.others.iter().any(Voter::serves)
    }

    pub(super) fn health(&self) -> QuorumHealth {
        if self.count(|voter| voter.health != PeerHealth::Stalled) < self.quorum {
            QuorumHealth::Stalled
        } else if self.count(Voter::serves) >= self.quorum {
            QuorumHealth::Serving
        } else if self.count(|voter| voter.serves() || voter.health == PeerHealth::Starting) >= self.quorum {
            QuorumHealth::Starting
        } else {
            QuorumHealth::Unknown
        }
    }

    /// Whether the voters that this member reaches form a quorum only with a halted one. That one still responds to
    /// heartbeats, so raft would keep this member in office although writes fail.
    fn needs_halted_voter(&self) -> bool {
        let connected = 1 + self.count(|voter| voter.is_connected);
        let halted = self.count(|voter| voter.is_connected && voter.is_halted);
        connected >= self.quorum && connected - halted < self.quorum
    }

    /// Whether this member, as the leader, may keep the cluster from writing.
    pub(super) fn is_blocked(&self) -> bool {
        self.is_halted || self.needs_halted_voter()
    }

    /// Whether a long entry is being applied. This member may then still renew leases, while a successor could not
    /// until a quorum takes its entries. So only voters that have caught up count, and silent ones do not.
    ///
    /// Every such wait must end. A stalled or halted member may never finish its own entry, so only a peer's counts.
    fn is_during_long_entry(&self) -> bool {
        let will_finish_own_entry = self.is_backlogged && !self.is_stalled && !self.is_halted;
        will_finish_own_entry || self.others.iter().any(|voter| voter.health == PeerHealth::InLongEntry)
    }

    /// A voter that has reported connections to a quorum of sound voters.
    pub(super) fn proven_successor(&self) -> Option<u64> {
        let takes_entries = if self.is_during_long_entry() { Voter::has_caught_up } else { Voter::is_sound };
        let takes_entries_itself = !self.is_stalled && !self.is_backlogged;

        self.longest_log(|candidate| {
            let PeerHealth::Serving { connected: Some(connected) } = &candidate.health else { return false };
            let own_vote = usize::from(takes_entries_itself && connected.contains(&self.own_id));
            own_vote + self.count(|voter| takes_entries(voter) && connected.contains(&voter.id))
                >= self.quorum
        })
    }

    /// The voter that should lead instead of this member. A failed election would also end linearizable reads, so
    /// only a blocked leader hands over without any sign of another quorum.
    pub(super) fn successor(&self) -> Option<u64> {
        if !self.is_stalled && !self.is_blocked() && !self.is_backlogged {
            return None;
        }

        if self.is_during_long_entry() {
            return self.proven_successor().or(self.unproven_successor_during_long_entry());
        }

        // Before the first commit of a term, no member can read, so all seem stalled. An election cannot do harm then.
        if self.is_stuck && self.needs_halted_voter() && !self.has_serving_voter() {
            return self.longest_log(|voter| voter.is_connected && !voter.is_blocked);
        }

        let unreported = self.longest_log(|voter| voter.health == PeerHealth::Serving { connected: None });
        let starting = self.longest_log(|voter| voter.health == PeerHealth::Starting);
        let possible_votes = self.count(Voter::is_sound) + usize::from(!self.is_stalled);
        let unproven = if matches!(self.health(), QuorumHealth::Serving | QuorumHealth::Starting) {
            unreported.or(self.longest_log(Voter::serves)).or(starting)
        } else if self.is_blocked() && possible_votes >= self.quorum {
            // A silent voter may only be cut off from this member.
            unreported.or(starting).or(self.successor_by_streams())
        } else {
            None
        };
        self.proven_successor().or(unproven)
    }

    /// A voter that cannot report its connections, unless the reports of the others leave it no quorum.
    fn unproven_successor_during_long_entry(&self) -> Option<u64> {
        let may_have_quorum = |candidate: &Voter| {
            self.count(|voter| voter.has_caught_up() && voter.may_reach(candidate.id)) >= self.quorum
        };
        let best_with = |health| self.longest_log(|voter| voter.health == health && may_have_quorum(voter));
        best_with(PeerHealth::Serving { connected: None }).or(best_with(PeerHealth::Starting))
    }

    /// Raft's streams can outlast the ability to open a connection, for example when a certificate expires.
    fn successor_by_streams(&self) -> Option<u64> {
        let has_stream = |voter: &Voter| voter.is_connected && voter.is_sound();
        self.longest_log(has_stream)
            .filter(|_| !self.has_serving_voter() && self.count(has_stream) >= self.quorum)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn voter(id: u64, health: PeerHealth) -> Voter {
        Voter { id, is_connected: true, is_halted: false, is_blocked: false, matched: id, health }
    }

    fn serving(id: u64, connected: &[u64]) -> Voter {
        voter(id, PeerHealth::Serving { connected: Some(connected.to_vec()) })
    }

    fn etcd(id: u64) -> Voter {
        voter(id, PeerHealth::Serving { connected: None })
    }

    fn cut_off(id: u64) -> Voter {
        Voter { is_connected: false, ..voter(id, PeerHealth::Unknown) }
    }

    fn halted(id: u64) -> Voter {
        Voter { is_halted: true, ..voter(id, PeerHealth::Stalled) }
    }

    /// The successors that member 1 chooses while it is sound, stalled and halted.
    fn successors(others: &[Voter]) -> [Option<u64>; 3] {
        let voters = others.len() + 1;
        [(false, false), (true, false), (true, true)].map(|(is_stalled, is_halted)| {
            Poll {
                own_id: 1,
                is_stalled,
                is_stuck: false,
                is_halted,
                is_backlogged: false,
                quorum: voters / 2 + 1,
                others: others.to_vec(),
            }
            .successor()
        })
    }

    #[test]
    fn a_leader_that_needs_a_halted_voter_hands_over_to_one_that_does_not() {
        let with = |third| successors(&[halted(2), third, cut_off(4), cut_off(5)]);
        assert_eq!(with(serving(3, &[1, 3, 4, 5])), [Some(3); 3]);
        assert_eq!(with(serving(3, &[1, 3, 4])), [Some(3), None, None]);
        assert_eq!(with(etcd(3)), [Some(3); 3]);
        assert_eq!(with(voter(3, PeerHealth::Starting)), [Some(3); 3]);
        assert_eq!(successors(&[halted(2), etcd(3), cut_off(4)]), [Some(3), None, None]);
        // Member 3 has not yet learnt that member 2 is halted.
        assert_eq!(with(serving(3, &[1, 2, 3])), [None; 3]);
    }

    #[test]
    fn a_stalled_leader_waits_until_a_quorum_has_applied_a_long_entry() {
        let deleting = |id| voter(id, PeerHealth::InLongEntry);
        assert_eq!(successors(&[deleting(2), deleting(3)]), [None; 3]);
        assert_eq!(successors(&[serving(2, &[1, 2, 3]), deleting(3)]), [None; 3]);

        let done = |id| serving(id, &[1, 2, 3, 4, 5]);
        assert_eq!(successors(&[done(2), done(3), done(4), deleting(5)]), [None, Some(4), Some(4)]);
    }

    fn successor_when_backlogged(others: &[Voter]) -> Option<u64> {
        let voters = others.len() + 1;
        let poll = Poll {
            own_id: 1,
            is_stalled: false,
            is_stuck: false,
            is_halted: false,
            is_backlogged: true,
            quorum: voters / 2 + 1,
            others: others.to_vec(),
        };
        poll.successor()
    }

    #[test]
    fn a_backlogged_leader_hands_over_only_to_a_quorum_that_writes_without_it() {
        let done = |id| serving(id, &[1, 2, 3, 4, 5]);
        assert_eq!(successor_when_backlogged(&[done(2), done(3)]), Some(3));
        assert_eq!(successor_when_backlogged(&[etcd(2), etcd(3)]), Some(3));
        assert_eq!(successor_when_backlogged(&[done(2), etcd(3)]), Some(2));

        let starting = |id| voter(id, PeerHealth::Starting);
        assert_eq!(successor_when_backlogged(&[done(2), starting(3)]), Some(2));
        assert_eq!(successor_when_backlogged(&[starting(2), starting(3)]), Some(3));

        for health in [PeerHealth::InLongEntry, PeerHealth::Stalled, PeerHealth::Unknown] {
            let behind = |id| voter(id, health.clone());
            assert_eq!(successor_when_backlogged(&[done(2), behind(3)]), None);
            assert_eq!(successor_when_backlogged(&[etcd(2), behind(3)]), None);
            assert_eq!(successor_when_backlogged(&[done(2), done(3), behind(4), behind(5)]), None);
        }
    }

    #[test]
    fn a_backlogged_leader_stays_if_a_voter_reports_that_it_lacks_the_other() {
        let partly_cut_off = || serving(2, &[1, 2]);
        assert_eq!(successor_when_backlogged(&[partly_cut_off(), etcd(3)]), None);
        assert_eq!(successor_when_backlogged(&[partly_cut_off(), voter(3, PeerHealth::Starting)]), None);
    }

    #[test]
    fn a_backlog_never_keeps_a_stalled_leader_in_office() {
        let healths = [
            PeerHealth::Serving { connected: Some(vec![1, 2, 3]) },
            PeerHealth::Serving { connected: None },
            PeerHealth::InLongEntry,
            PeerHealth::Starting,
            PeerHealth::Stalled,
            PeerHealth::Unknown,
        ];
        for second in &healths {
            for third in &healths {
                for is_halted in [false, true] {
                    let poll = Poll {
                        own_id: 1,
                        is_stalled: true,
                        is_stuck: false,
                        is_halted,
                        is_backlogged: false,
                        quorum: 2,
                        others: vec![voter(2, second.clone()), voter(3, third.clone())],
                    };
                    let backlogged = Poll { is_backlogged: true, ..poll.clone() };
                    assert_eq!(backlogged.successor(), poll.successor(), "{poll:?}");
                }
            }
        }
    }

    /// The successor of a leader that needs a halted voter, and has committed nothing in its term.
    fn successor_when_stuck(second: Voter) -> Option<u64> {
        let others = vec![second, halted(3), cut_off(4), cut_off(5)];
        let poll = Poll {
            own_id: 1,
            is_stalled: true,
            is_stuck: true,
            is_halted: false,
            is_backlogged: false,
            quorum: 3,
            others,
        };
        let successor = poll.successor();
        assert_eq!(
            Poll { is_halted: true, ..poll }.successor(),
            successor,
            "its own full disk changes nothing"
        );
        successor
    }

    #[test]
    fn a_leader_that_was_blocked_from_the_start_hands_over_although_no_peer_serves() {
        assert_eq!(successor_when_stuck(voter(2, PeerHealth::Unknown)), Some(2));
        assert_eq!(successor_when_stuck(voter(2, PeerHealth::Stalled)), Some(2));
    }

    #[test]
    fn two_blocked_voters_do_not_take_turns() {
        assert_eq!(successor_when_stuck(Voter { is_blocked: true, ..voter(2, PeerHealth::Stalled) }), None);
    }

    #[test]
    fn a_leader_that_can_still_read_stays_among_full_voters() {
        assert_eq!(successors(&[voter(2, PeerHealth::Stalled), halted(3), cut_off(4)]), [None; 3]);
    }

    #[test]
    fn a_halted_voter_that_is_starting_is_no_successor() {
        let starting = || Voter { is_halted: true, ..voter(3, PeerHealth::Starting) };
        assert_eq!(successors(&[voter(2, PeerHealth::Starting), starting()]), [None, Some(2), Some(2)]);
        assert_eq!(successors(&[starting(), cut_off(2)]), [None; 3]);
    }

    #[test]
    fn a_voter_that_is_partly_cut_off_is_the_last_choice() {
        let sound = |id| serving(id, &[1, 2, 3, 4]);
        let partly_cut_off = || serving(5, &[1, 4, 5]);
        assert_eq!(successors(&[sound(2), sound(3), etcd(4), partly_cut_off()]), [None, Some(3), Some(3)]);
        assert_eq!(successors(&[etcd(2), etcd(3), etcd(4), partly_cut_off()]), [None, Some(4), Some(4)]);
    }

    #[test]
    fn a_leader_stays_if_the_others_cannot_elect_one() {
        assert_eq!(successors(&[serving(2, &[1, 2]), cut_off(3)]), [None; 3]);
        assert_eq!(successors(&[serving(2, &[1, 2, 3]), halted(3)]), [None; 3]);
        assert_eq!(successors(&[halted(2), cut_off(3)]), [None; 3]);
        assert_eq!(successors(&[etcd(2)]), [None; 3]);
    }

    #[test]
    fn only_a_blocked_leader_hands_over_without_proof() {
        let silent = |id| voter(id, PeerHealth::Unknown);
        assert_eq!(successors(&[serving(2, &[1, 2, 3]), cut_off(3)]), [None, Some(2), Some(2)]);
        assert_eq!(successors(&[etcd(2), voter(3, PeerHealth::Starting)]), [None, Some(2), Some(2)]);
        assert_eq!(successors(&[etcd(2), cut_off(3)]), [None, None, Some(2)]);
        assert_eq!(successors(&[silent(2), silent(3)]), [None, None, Some(3)]);
    }
}
