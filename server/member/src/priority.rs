//! Decides when a leader hands over to a member with a higher `--trilith-leader-priority`.
//!
//! Members tell each other what they know in a [`Report`]. So the time of the last handover outlives a change of
//! leader and a restart, without the log or the disk. Times come from the caller, and only durations cross to a peer.
//! etcd and older builds send no report, and are never chosen. Elections do not depend on any of this.
//!
//! A handover must not lower availability: the successor has a link in both directions to every member that the leader
//! is connected to.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use trilith_state::apply::alarm::Alarms;
use trilith_state::apply::members;

use crate::core::Handle;

/// The shortest time between two handovers in a cluster.
const COOLDOWN: Duration = Duration::from_secs(300);
/// How long a member must be the best candidate. Each peer is probed within this time.
const SETTLE_TIME: Duration = Duration::from_secs(5);
/// The wait after the members could not pause their writes. Each attempt delays their clients, so a second
/// failure in a row waits for `COOLDOWN`.
const RETRY_DELAY: Duration = Duration::from_secs(30);
/// How long a candidate is passed over after a failed trial. The next best one settles within this time.
const PASS_OVER_TIME: Duration = Duration::from_secs(10);

/// What a member tells its peers.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// The sender. Release 0.2.0 omits it.
    pub member_id: Option<u64>,
    priority: u32,
    is_healthy: bool,
    /// Whether the member refuses writes for lack of space.
    pub has_full_disk: bool,
    /// Whether a full or hanging disk keeps the member from writing or applying entries.
    pub is_halted: bool,
    /// Whether the cluster might not write with the member as its leader.
    pub is_blocked: bool,
    /// Whether the member's store has damage that is not repaired yet.
    pub is_damaged: bool,
    /// The peers that dial the member, and that have responded to its last probe.
    pub reached: Vec<u64>,
    /// The number of handovers that the member knows of, and what is left of the last one's cooldown.
    handovers: u64,
    cooldown_ms: u64,
}

/// What a leader should do about the priorities.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Decision {
    /// No better member is ready.
    Stay,
    /// There is a better member, but a handover to it could cut another off.
    MissingLink,
    /// There is a better member, but the last handover or `move-leader` is too recent.
    CoolingDown,
    /// This member is better, and ready.
    HandOver(u64),
}

/// The members that a leader has served in its term. A trial without one of them could hide a failed link, and the
/// handover would cut that member off when it returns from its restart.
#[derive(Debug, Default)]
pub struct ServedMembers(BTreeMap<u64, Duration>);

impl ServedMembers {
    /// Records the `followers` that are served now. Returns a member that a handover must wait for.
    pub fn missing(
        &mut self,
        now: Duration,
        followers: &[u64],
        is_member: impl Fn(u64) -> bool,
    ) -> Option<u64> {
        self.0.extend(followers.iter().map(|id| (*id, now)));
        self.0.retain(|id, served| now < *served + COOLDOWN && is_member(*id));
        self.0.keys().copied().find(|id| !followers.contains(id))
    }
}

/// What one member knows about where the leader should be.
#[derive(Debug, Default)]
pub struct Policy {
    own_id: u64,
    /// 0 while the member starts or shuts down.
    pub priority: u32,
    /// See [`Report::is_halted`].
    pub is_halted: bool,
    /// See [`Report::is_blocked`].
    pub is_blocked: bool,
    /// The member shuts down, and so must not become the leader.
    pub is_stopping: bool,
    /// The report in each peer's last response.
    peers: BTreeMap<u64, Report>,
    /// The peers that have responded to the last probe, with or without a report.
    responsive: BTreeSet<u64>,
    handovers: u64,
    cooldown_end: Duration,
    retry_at: Duration,
    /// When this leader last saw that one peer lacks a link to another, to which it was connected itself.
    missing_links: BTreeMap<(u64, u64), Duration>,
    /// The candidates whose last trial has failed, each with the time.
    failed_trials: BTreeMap<u64, Duration>,
    /// The term and its best candidate, and since when it has been that.
    candidate: Option<((u64, u64), Duration)>,
}

impl Policy {
    /// The policy of a member that has no priority, and has heard from no peer.
    pub fn new(own_id: u64) -> Policy {
        Policy { own_id, ..Policy::default() }
    }

    /// This member's report. `connected` has the peers that it exchanges raft messages with, and that dial it.
    pub fn report(&self, now: Duration, is_healthy: bool, connected: &[u64]) -> Report {
        let Policy { priority, is_halted, is_blocked, handovers, .. } = *self;
        Report {
            member_id: Some(self.own_id),
            priority,
            is_healthy: is_healthy && !is_blocked && !self.is_stopping,
            is_halted,
            is_blocked,
            reached: connected.iter().copied().filter(|id| self.responsive.contains(id)).collect(),
            handovers,
            cooldown_ms: self.cooldown_end.saturating_sub(now).as_millis() as u64,
            ..Report::default()
        }
    }

    /// Records a peer's report, or that it has sent none.
    pub fn observe(&mut self, now: Duration, peer: u64, report: Option<Report>) {
        self.responsive.insert(peer);
        self.peers.remove(&peer);
        let Some(report) = report else { return };

        // Each cooldown is adopted once. Otherwise the delay of every report would extend it.
        if report.handovers > self.handovers {
            self.handovers = report.handovers;
            let left = Duration::from_millis(report.cooldown_ms).min(COOLDOWN);
            self.cooldown_end = self.cooldown_end.max(now + left);
        }
        self.peers.insert(peer, report);
    }

    /// Records a failed probe. The peer is no candidate any more, but only a response ends its faults.
    pub fn observe_silence(&mut self, peer: u64) {
        self.responsive.remove(&peer);
        self.peers.entry(peer).and_modify(|report| report.is_healthy = false);
    }

    /// Whether this member has a higher priority than `peer`.
    pub fn outranks(&self, peer: u64) -> bool {
        self.peers.get(&peer).is_some_and(|report| self.priority > report.priority)
    }

    /// A peer's last report, or an empty one.
    pub fn report_of(&self, peer: u64) -> Report {
        self.peers.get(&peer).cloned().unwrap_or_default()
    }

    /// [`Report::is_halted`] of this member, or of a peer.
    pub fn is_halted(&self, id: u64) -> bool {
        if id == self.own_id { self.is_halted } else { self.report_of(id).is_halted }
    }

    /// Whether a peer's last response had a report, which those of etcd never have.
    pub fn has_report_of(&self, peer: u64) -> bool {
        self.peers.contains_key(&peer)
    }

    /// The peers that respond, and report no fault.
    pub fn healthy_peers(&self) -> impl Iterator<Item = u64> {
        self.peers.iter().filter(|(_, report)| report.is_healthy).map(|(id, _)| *id)
    }

    /// The peer with the highest priority above `floor` that is healthy, eligible, and reaches all `connected` peers.
    pub fn best_above(
        &self,
        floor: u32,
        connected: &[u64],
        is_eligible: impl Fn(u64) -> bool,
    ) -> Option<u64> {
        let priority = |id: &u64| self.peers[id].priority;
        let reaches_all = |id: &u64| {
            connected.iter().all(|other| other == id || self.peers[id].reached.contains(other))
                && self.missing_links.keys().all(|(from, _)| from != id)
        };
        self.healthy_peers()
            .filter(|id| {
                priority(id) > floor && connected.contains(id) && reaches_all(id) && is_eligible(*id)
            })
            .max_by_key(priority)
    }

    /// The preferred successor of a leader that shuts down. There is no time for a trial then, so the last one counts.
    pub fn best_at_shutdown(&self, connected: &[u64], is_eligible: impl Fn(u64) -> bool) -> Option<u64> {
        self.best_above(0, connected, |id| self.is_unsuspected(id) && is_eligible(id))
    }

    /// The successor at a shutdown if no preferred one is ready. `logs` has each candidate with its last index.
    pub fn fallback_at_shutdown(&self, logs: impl IntoIterator<Item = (u64, u64)>) -> Option<u64> {
        let best = logs.into_iter().max_by_key(|&(id, last_index)| (self.is_unsuspected(id), last_index));
        best.map(|(id, _)| id)
    }

    /// Whether any peer has a priority.
    pub fn has_preferred_peer(&self) -> bool {
        self.peers.values().any(|report| report.priority > 0)
    }

    /// Whether nothing is known against a peer as the leader: no failed trial, no missing link and no fault.
    pub fn is_unsuspected(&self, peer: u64) -> bool {
        !self.failed_trials.contains_key(&peer)
            && self.missing_links.keys().all(|(from, _)| *from != peer)
            && self.peers.get(&peer).is_none_or(|report| report.is_healthy)
    }

    /// Decides for the leader of `term`. `connected` and `is_eligible` are its own view of its peers.
    pub fn decide(
        &mut self,
        now: Duration,
        term: u64,
        connected: &[u64],
        is_eligible: impl Fn(u64) -> bool,
    ) -> Decision {
        self.update_missing_links(now, connected);
        let may_try = |id| self.failed_trials.get(&id).is_none_or(|failed| now >= *failed + PASS_OVER_TIME);
        let Some(best) = self.best_above(self.priority, connected, |id| may_try(id) && is_eligible(id))
        else {
            self.candidate = None;
            let is_passed_over =
                |&(from, _): &(u64, u64)| self.report_of(from).priority > self.priority && is_eligible(from);
            let lacks_link = self.missing_links.keys().any(is_passed_over);
            return if lacks_link { Decision::MissingLink } else { Decision::Stay };
        };

        self.candidate.take_if(|(previous, _)| *previous != (term, best));
        let (_, since) = *self.candidate.get_or_insert(((term, best), now));
        if now < self.cooldown_end {
            Decision::CoolingDown
        } else if now < self.retry_at.max(since + SETTLE_TIME) {
            Decision::Stay
        } else {
            Decision::HandOver(best)
        }
    }

    /// A missing link outlasts a restart of the member at its other end. A handover during that restart would cut the
    /// member off when it returns.
    fn update_missing_links(&mut self, now: Duration, connected: &[u64]) {
        for (&from, report) in self.peers.iter().filter(|(_, report)| report.is_healthy) {
            // A peer that has just started has not probed any member yet.
            if report.reached.is_empty() {
                continue;
            }
            self.missing_links
                .extend(connected.iter().filter(|to| **to != from).map(|to| ((from, *to), now)));
            for to in &report.reached {
                self.missing_links.remove(&(from, *to));
            }
        }
        self.missing_links.retain(|_, seen| now < *seen + COOLDOWN);
    }

    /// Records that a new connection from or to a candidate has failed.
    pub fn fail_trial(&mut self, now: Duration, candidate: u64) {
        self.failed_trials.insert(candidate, now);
    }

    /// Records that all new connections from and to a candidate have worked.
    pub fn pass_trial(&mut self, candidate: u64) {
        self.failed_trials.remove(&candidate);
    }

    /// Records the start of a handover, even if that fails, or the success of a `move-leader`.
    pub fn begin_cooldown(&mut self, now: Duration) {
        self.handovers = self.handovers.saturating_add(1);
        self.cooldown_end = now + COOLDOWN;
    }

    /// Records an attempt that ended before its transfer.
    pub fn postpone(&mut self, now: Duration) {
        let is_repeated = !self.retry_at.is_zero() && now < self.retry_at + COOLDOWN;
        self.retry_at = now + if is_repeated { COOLDOWN } else { RETRY_DELAY };
    }
}

/// Whether the leader knows a member as a voter without an alarm, which has the log up to `commit`.
pub fn is_eligible(leader: &Handle, commit: u64, id: u64) -> bool {
    let root = leader.root();
    leader.progress().iter().any(|&(peer, matched)| peer == id && matched >= commit)
        && members::list(root.view())
            .is_ok_and(|all| all.iter().any(|peer| peer.id == id && !peer.is_learner))
        && Alarms::restore(root.view()).is_ok_and(|alarms| alarms.list().all(|alarm| alarm.member_id != id))
}

#[cfg(test)]
mod tests {
    use super::Decision::{CoolingDown, HandOver, MissingLink, Stay};
    use super::*;

    const ALL: [u64; 3] = [1, 2, 3];

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    /// A member of three whose priorities equal their ids.
    fn member(id: u32) -> Policy {
        let mut policy = Policy { priority: id, ..Policy::new(id.into()) };
        for priority in (1..=3).filter(|peer| *peer != id) {
            policy.observe(
                at(0),
                priority.into(),
                Some(Report { priority, is_healthy: true, reached: ALL.into(), ..Report::default() }),
            );
        }
        policy
    }

    fn decisions(leader: &mut Policy, term: u64, seconds: [u64; 2]) -> [Decision; 2] {
        seconds.map(|now| leader.decide(at(now), term, &ALL, |_| true))
    }

    #[test]
    fn the_highest_healthy_and_eligible_member_is_chosen_once_it_has_settled() {
        assert_eq!(decisions(&mut Policy { priority: 3, ..member(2) }, 1, [0, 5]), [Stay, Stay]);

        let mut leader = member(1);
        assert_eq!(decisions(&mut leader, 1, [0, 5]), [Stay, HandOver(3)]);
        assert_eq!([6, 11].map(|now| leader.decide(at(now), 1, &ALL, |id| id != 3)), [Stay, HandOver(2)]);
        leader.observe(at(12), 3, Some(member(3).report(at(12), false, &ALL)));
        assert_eq!(decisions(&mut leader, 2, [12, 17]), [Stay, HandOver(2)]);

        leader.postpone(at(20));
        assert_eq!(decisions(&mut leader, 2, [49, 50]), [Stay, HandOver(2)]);
        leader.postpone(at(50));
        assert_eq!(decisions(&mut leader, 2, [349, 350]), [Stay, HandOver(2)]);
        leader.observe(at(350), 2, None);
        assert_eq!(decisions(&mut leader, 2, [350, 360]), [Stay, Stay]);
    }

    #[test]
    fn the_cooldown_outlives_leaders_and_restarts_and_does_not_grow() {
        let (mut first, mut second) = (member(1), member(2));
        first.begin_cooldown(at(1000));
        // The clocks differ, and the second report is ten seconds late.
        second.observe(at(0), 1, Some(first.report(at(1000), true, &ALL)));
        second.observe(at(20), 1, Some(first.report(at(1010), true, &ALL)));
        second.observe(at(30), 3, Some(member(3).report(at(0), true, &ALL)));

        let mut restarted = member(1);
        restarted.observe(at(0), 2, Some(second.report(at(100), true, &ALL)));
        assert_eq!(decisions(&mut restarted, 3, [195, 200]), [CoolingDown, HandOver(3)]);
        assert_eq!(decisions(&mut second, 3, [295, 300]), [CoolingDown, HandOver(3)]);
    }

    #[test]
    fn the_successor_reaches_every_member_that_the_leader_is_connected_to() {
        let mut preferred = member(3);
        preferred.observe_silence(2);
        let mut leader = member(1);
        leader.observe(at(0), 3, Some(preferred.report(at(0), true, &ALL)));

        assert_eq!(leader.best_above(1, &[2, 3], |_| true), Some(2));
        assert_eq!(leader.best_above(1, &[3], |_| true), Some(3), "member 2 is down for both");

        // Once the leader has seen the missing link, a restart of member 2 does not hide it.
        leader.decide(at(0), 1, &[2, 3], |_| true);
        let decided = [1, 10, 300, 305].map(|now| leader.decide(at(now), 1, &[3], |_| true));
        assert_eq!(decided, [MissingLink, MissingLink, Stay, HandOver(3)]);
    }

    #[test]
    fn a_leader_waits_five_minutes_for_a_member_that_it_has_served() {
        let mut served = ServedMembers::default();
        let mut missing = |now, members: &[u64], followers: &[u64]| {
            served.missing(at(now), followers, |id| members.contains(&id))
        };

        assert_eq!(missing(0, &[2, 3, 4], &[2, 3]), None, "member 4 has been down all along");
        assert_eq!(missing(1, &[2, 3, 4], &[3]), Some(2));
        assert_eq!(missing(299, &[2, 3, 4], &[3]), Some(2));
        assert_eq!(missing(300, &[2, 3, 4], &[3]), None);
        assert_eq!(missing(301, &[2, 4], &[]), None, "member 3 was removed");
    }

    #[test]
    fn a_shutdown_passes_over_a_candidate_until_a_trial_succeeds() {
        let mut leader = member(1);
        leader.fail_trial(at(0), 3);
        assert_eq!(decisions(&mut leader, 1, [10, 15]), [Stay, HandOver(3)]);
        assert_eq!(leader.best_at_shutdown(&ALL, |_| true), Some(2));

        leader.pass_trial(3);
        assert_eq!(leader.best_at_shutdown(&ALL, |_| true), Some(3));
    }

    #[test]
    fn a_shutdown_falls_back_on_the_longest_log_among_the_members_that_stay() {
        let mut leader = member(1);
        assert_eq!(leader.fallback_at_shutdown([(2, 90), (3, 100)]), Some(3));

        leader.observe(at(0), 3, Some(Policy { is_stopping: true, ..member(3) }.report(at(0), true, &ALL)));
        assert_eq!(leader.fallback_at_shutdown([(2, 90), (3, 100)]), Some(2));
        assert_eq!(leader.fallback_at_shutdown([(3, 100)]), Some(3));
    }

    #[test]
    fn a_member_that_would_be_blocked_is_not_chosen() {
        let mut leader = member(2);
        leader.observe(at(0), 3, Some(Policy { is_blocked: true, ..member(3) }.report(at(0), true, &ALL)));
        assert_eq!(decisions(&mut leader, 1, [0, 5]), [Stay, Stay]);
    }

    #[test]
    fn only_a_response_ends_a_fault() {
        let mut policy = Policy::new(1);
        policy.observe(
            Duration::ZERO,
            2,
            Some(Report { is_healthy: true, is_halted: true, ..Report::default() }),
        );
        policy.observe_silence(2);
        assert!(policy.is_halted(2));
        assert_eq!(policy.healthy_peers().count(), 0);

        policy.observe(Duration::ZERO, 2, None);
        assert!(!policy.is_halted(2));
    }
}
