//! Who leads, as this member sees it, and what depends on that.
//!
//! Promises: the log names each change of leaders in the words of etcd's raft; the lessor runs only on a leader that
//! has applied the first entry of its term.

use std::time::Duration;

use trilith_raft::Status as RaftStatus;

use super::Core;
use crate::config::Config;
use crate::error::Fatal;
use crate::log_value;
use crate::status::{self, Status};

/// Time after the start within which the first election may be hastened.
const FIRST_ELECTION_MAX: Duration = Duration::from_secs(5);
/// Ticks that remain of the election timeout then: enough for the heartbeat of an existing leader to arrive first.
const TICKS_LEFT: usize = 2;

/// Interval between log lines about late heartbeats.
const COMPLAINT_INTERVAL: Duration = Duration::from_secs(5);

/// The leader as this member sees it.
#[derive(Debug)]
pub(crate) struct Leadership {
    /// 0 for nobody.
    pub(super) leader: u64,
    /// When the last leader was first seen; None before the first.
    pub(super) elected: Option<Duration>,
    /// When the last leader was lost; None while one is known.
    pub(super) lost: Option<Duration>,
    /// The term in which this member, leading, applied its first entry; 0 when it does not lead.
    pub(super) primary_term: u64,
    campaigned: bool,
    /// The first election may still be hastened.
    hastens: bool,
}

impl Leadership {
    pub(crate) fn new(config: &Config) -> Leadership {
        Leadership {
            leader: 0,
            elected: None,
            lost: Some(Duration::ZERO),
            primary_term: 0,
            campaigned: false,
            hastens: config.fast_first_election,
        }
    }
}

impl Core {
    /// The error for a proposal that timed out: it names a failed leader or a lost connection, if there was one.
    pub(super) fn timeout_status(&self, started: Duration) -> Status {
        let elected = self.leadership.elected.unwrap_or_default();
        let lost = elected.saturating_sub(2 * self.config.election);
        if started > lost && started < elected {
            status::TIMEOUT_LEADER_FAIL
        } else if self.was_connected_since(started) {
            status::TIMEOUT
        } else {
            status::TIMEOUT_CONNECTION_LOST
        }
    }

    /// Whether the leader, or as the leader a majority of the members, has been there all the time.
    fn was_connected_since(&self, started: Duration) -> bool {
        let (leader, time) = (self.node.status().leader, self.now.saturating_sub(started));
        if leader != self.member_id {
            return leader == 0 || self.shared.in_contact_for(leader, time);
        }
        let members = || self.conf_state.voters.iter().chain(&self.conf_state.learners);
        let there = members().filter(|id| **id == leader || self.shared.in_contact_for(**id, time));
        there.count() > members().count() / 2
    }

    /// Whether this member leads, and has applied the first entry of its term.
    pub(crate) fn is_primary(&self) -> bool {
        self.leadership.primary_term != 0
    }

    pub(super) fn has_leader(&self) -> bool {
        self.node.status().leader != 0
    }

    pub(super) fn follow_leadership(&mut self) -> Result<(), Fatal> {
        let status = self.node.status();
        if status.leader != self.leadership.leader {
            log_change(self.member_id, self.leadership.leader, &status);
            self.leadership.leader = status.leader;
            self.leadership.lost = (status.leader == 0).then_some(self.now);
            if status.leader != 0 {
                self.shared.metrics.leader_changes.inc();
                if self.leadership.elected.replace(self.now).is_some() {
                    self.shared.metrics.reads_failed.inc_by(self.reads.leader_changed());
                }
            }
        }
        let (_, applied_term) = self.store.applied();
        let primary = status.is_leader && applied_term == status.term;
        if primary && self.leadership.primary_term != status.term {
            self.leadership.primary_term = status.term;
            self.look_for_version();
            self.shared.lessor().promote(self.now, self.config.election);
        } else if !status.is_leader && self.leadership.primary_term != 0 {
            self.leadership.primary_term = 0;
            self.shared.lessor().demote();
        }
        Ok(())
    }

    pub(crate) fn is_lone_voter(&self) -> bool {
        self.conf_state.voters == [self.member_id] && self.conf_state.voters_outgoing.is_empty()
    }

    /// A lone voter need not wait for its election timeout. Whether it began an election.
    pub(super) fn campaign_alone(&mut self) -> Result<bool, Fatal> {
        let status = self.node.status();
        let ready = status.leader == 0 && status.commit == self.store.applied().0;
        if self.leadership.campaigned || !ready || !self.is_lone_voter() {
            return Ok(false);
        }
        self.leadership.campaigned = true;
        self.node.campaign()?;
        Ok(true)
    }

    /// A member that starts has lost no leader, and need not wait for a whole election timeout: once it reaches a
    /// majority, most of that time counts as over.
    pub(super) fn hasten_first_election(&mut self) {
        if !self.leadership.hastens {
            return;
        }
        let voters = &self.conf_state.voters;
        let is_there = |id: u64| id == self.member_id || self.shared.in_contact_for(id, Duration::ZERO);
        let is_majority = voters.iter().filter(|id| is_there(**id)).count() > voters.len() / 2;
        let waits = self.leadership.leader == 0 && self.now < FIRST_ELECTION_MAX;
        self.leadership.hastens = waits && !is_majority;
        if waits && is_majority {
            (TICKS_LEFT..self.config.election_ticks()).for_each(|_| self.node.tick());
        }
    }

    /// This leader sends its heartbeats, which were due at `due`, only now.
    pub(super) fn heartbeats_late(&mut self, due: Duration) {
        self.shared.metrics.late_heartbeats.inc();
        if self.now < self.observations.late_heartbeat_at {
            return;
        }
        self.observations.late_heartbeat_at = self.now + COMPLAINT_INTERVAL;
        let interval = self.config.heartbeat;
        log::warn!(
            "heartbeat-interval":% = log_value::duration(interval),
            "expected-duration":% = log_value::duration(2 * interval),
            "exceeded-duration":% = log_value::duration(self.now.saturating_sub(due + interval));
            "leader failed to send out heartbeat on time; took too long, leader is overloaded likely from slow disk"
        );
    }
}

/// Logs who leads now instead of the leader before.
fn log_change(member: u64, before: u64, status: &RaftStatus) {
    let leader = status.leader;
    let change = match (before, leader) {
        (0, _) => format!("elected leader {leader:x}"),
        (_, 0) => format!("lost leader {before:x}"),
        _ => format!("changed leader from {before:x} to {leader:x}"),
    };
    log::info!(logger = "raft"; "raft.node: {member:x} {change} at term {}", status.term);
}
