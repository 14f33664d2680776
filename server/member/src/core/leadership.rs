//! Raft's clock, and the leader as this member sees it.
//!
//! A leader becomes *primary* once it has applied the first entry of its term. Only then is its state complete, so
//! only the primary expires leases, compacts automatically and sets the cluster version.

use std::time::Duration;

use trilith_engine::View;
use trilith_gocompat::format_duration;
use trilith_raft::{Node, RaftError, Status as RaftStatus};
use trilith_state::apply::members;
use trilith_telemetry::metrics::Metrics;

use super::group::Group;
use super::timer::Timer;
use crate::config::Config;

/// How long after the start the first election timeout may be shortened.
const FAST_ELECTION_WINDOW: Duration = Duration::from_secs(5);
/// What remains of that timeout: enough for the heartbeat of an existing leader to arrive first.
const FAST_ELECTION_TICKS: usize = 2;
/// Streams that require a leader end after this many election timeouts without one.
const MAX_LEADERLESS_TIMEOUTS: u32 = 3;
const LATE_HEARTBEAT_WARNING_INTERVAL: Duration = Duration::from_secs(5);

/// This member has become, or has ceased to be, the primary.
#[derive(Debug)]
pub(super) enum RoleChange {
    Promoted,
    Demoted,
}

#[derive(Debug, Default)]
pub(super) struct Leadership {
    heartbeat_interval: Duration,
    election_timeout: Duration,
    tick: Timer,
    late_heartbeat_warning: Timer,
    /// 0 if no leader is known.
    leader: u64,
    /// When the latest leader was first seen.
    elected_at: Option<Duration>,
    leaderless_since: Option<Duration>,
    /// The term in which this member became primary; 0 if it is not.
    primary_term: u64,
    /// The term of the last applied entry.
    applied_term: u64,
    has_campaigned: bool,
    has_outdated_voters: bool,
    /// With --force-new-cluster, the operator has declared the other members lost.
    ignores_other_voters: bool,
    /// The ticks to skip before the first election. None once that is no longer allowed.
    ticks_to_skip: Option<usize>,
}

impl Leadership {
    pub(super) fn new(config: &Config) -> Leadership {
        let ticks_to_skip = config.election_ticks().saturating_sub(FAST_ELECTION_TICKS);
        Leadership {
            heartbeat_interval: config.heartbeat,
            election_timeout: config.election,
            ignores_other_voters: config.force_new_cluster,
            leaderless_since: Some(Duration::ZERO),
            ticks_to_skip: config.fast_first_election.then_some(ticks_to_skip),
            ..Leadership::default()
        }
    }

    pub(super) fn is_primary(&self) -> bool {
        self.primary_term != 0
    }

    /// Whether there was a leader at the last call of [`Leadership::observe_leader`].
    pub(super) fn knows_leader(&self) -> bool {
        self.leader != 0
    }

    pub(super) fn has_ever_seen_leader(&self) -> bool {
        self.elected_at.is_some()
    }

    /// Whether streams that require a leader must end.
    pub(super) fn is_leader_lost(&self, now: Duration) -> bool {
        self.leaderless_since
            .is_some_and(|since| now >= since + MAX_LEADERLESS_TIMEOUTS * self.election_timeout)
    }

    /// Whether `time` lies shortly before the latest election, when the previous leader had probably failed.
    pub(super) fn was_failing_over(&self, time: Duration) -> bool {
        let elected_at = self.elected_at.unwrap_or_default();
        elected_at.saturating_sub(2 * self.election_timeout) < time && time < elected_at
    }

    /// Records raft's current leader. Returns whether it is the successor of an earlier one.
    pub(super) fn observe_leader(
        &mut self,
        now: Duration,
        status: &RaftStatus,
        own_id: u64,
        metrics: &Metrics,
    ) -> bool {
        if status.leader == self.leader {
            return false;
        }

        log_leader_change(own_id, self.leader, status);
        self.leader = status.leader;
        self.leaderless_since = (status.leader == 0).then_some(now);
        if status.leader == 0 {
            return false;
        }
        metrics.observe_leader(status.term, status.leader);
        self.elected_at.replace(now).is_some()
    }

    /// Returns whether this member has applied the first entry of a term since the last call.
    pub(super) fn observe_applied_term(&mut self, term: u64) -> bool {
        std::mem::replace(&mut self.applied_term, term) != term
    }

    /// Records raft's current role. Returns a change if this member has become or ceased to be the primary.
    pub(super) fn observe_role(&mut self, status: &RaftStatus, applied_term: u64) -> Option<RoleChange> {
        if is_caught_up_leader(status, applied_term) && self.primary_term != status.term {
            self.primary_term = status.term;
            Some(RoleChange::Promoted)
        } else if !status.is_leader && self.is_primary() {
            self.primary_term = 0;
            Some(RoleChange::Demoted)
        } else {
            None
        }
    }

    pub(super) fn next_tick_at(&self) -> Duration {
        self.tick.due_at
    }

    /// Lets a due tick pass without advancing raft's clock.
    pub(super) fn skip_tick(&mut self, now: Duration) {
        self.tick.fire(now, self.heartbeat_interval);
    }

    pub(super) fn tick_if_due(&mut self, now: Duration, node: &mut Node, group: &Group, metrics: &Metrics) {
        let (due_at, interval) = (self.tick.due_at, self.heartbeat_interval);
        if !self.tick.fire(now, interval) {
            return;
        }

        let is_late = due_at > Duration::ZERO && now >= due_at + interval;
        if is_late && node.status().is_leader && !group.is_sole_voter() {
            metrics.late_heartbeats.inc();
            if self.late_heartbeat_warning.fire(now, LATE_HEARTBEAT_WARNING_INTERVAL) {
                log_late_heartbeat(interval, now - (due_at + interval));
            }
        }

        node.tick();
    }

    /// Keeps a sole voter from campaigning if its vote is with another member that was never removed. The first member
    /// of a grown cluster is in that state while it is refilled from the log's beginning.
    pub(super) fn observe_voters(&mut self, node: &mut Node, group: &Group, view: View<'_>) {
        let vote = node.vote();
        let is_outdated = group.is_sole_voter()
            && !self.ignores_other_voters
            && ![0, group.own_id].contains(&vote)
            && matches!(members::is_removed(view, vote), Ok(false));
        if is_outdated && !self.has_outdated_voters {
            log::warn!("known-voter":% = format!("{vote:x}");
                "this member has only the beginning of its cluster's log, and waits for a leader to send the rest");
        }
        self.has_outdated_voters = is_outdated;
        node.set_outdated_voters(is_outdated);
    }

    /// A sole voter need not wait for its election timeout. Returns whether an election began.
    pub(super) fn campaign_if_sole_voter(
        &mut self,
        node: &mut Node,
        group: &Group,
        applied: u64,
    ) -> Result<bool, RaftError> {
        let status = node.status();
        if self.has_campaigned || status.leader != 0 || status.commit != applied || !group.is_sole_voter() {
            return Ok(false);
        }
        self.has_campaigned = true;
        node.campaign()?;
        Ok(true)
    }

    /// Skips most of the first election timeout once a quorum is reachable. A starting member has no leader to wait
    /// for.
    pub(super) fn speed_up_first_election(
        &mut self,
        now: Duration,
        node: &mut Node,
        reaches_quorum: impl FnOnce() -> bool,
    ) {
        if self.knows_leader() || now >= FAST_ELECTION_WINDOW {
            self.ticks_to_skip = None;
        }
        if let Some(ticks) = self.ticks_to_skip.take_if(|_| reaches_quorum()) {
            (0..ticks).for_each(|_| node.tick());
        }
    }
}

fn is_caught_up_leader(status: &RaftStatus, applied_term: u64) -> bool {
    status.is_leader && applied_term == status.term
}

/// Whether linearizable reads need no read-index round. That holds for a primary that is the sole voter: it publishes
/// every write before acknowledging it, and no other leader can be elected without its vote.
pub(super) fn reads_are_local(status: &RaftStatus, applied_term: u64, group: &Group) -> bool {
    trilith_failpoint::plant!("bugStaleLeaseRead", is_caught_up_leader(status, applied_term));
    is_caught_up_leader(status, applied_term) && group.is_sole_voter()
}

fn log_late_heartbeat(interval: Duration, exceeded: Duration) {
    log::warn!(
        "heartbeat-interval":% = format_duration(interval),
        "expected-duration":% = format_duration(2 * interval),
        "exceeded-duration":% = format_duration(exceeded);
        "leader failed to send out heartbeat on time; took too long, leader is overloaded likely from slow disk"
    );
}

/// Uses the wording of etcd's raft, which scripts look for.
fn log_leader_change(own_id: u64, previous: u64, status: &RaftStatus) {
    let leader = status.leader;
    let change = match (previous, leader) {
        (0, _) => format!("elected leader {leader:x}"),
        (_, 0) => format!("lost leader {previous:x}"),
        _ => format!("changed leader from {previous:x} to {leader:x}"),
    };
    log::info!(logger = "raft"; "raft.node: {own_id:x} {change} at term {}", status.term);
}
