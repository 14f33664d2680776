//! Decides when a leader hands over to a member with a higher `--trilith-leader-priority`.
//!
//! Members tell each other what they know in a [`Report`]. So the time of the last handover outlives a change of
//! leader and a restart, without the log or the disk. Times come from the caller, and only durations cross to a peer.
//! etcd and older builds send no report, and are never chosen. Elections do not depend on any of this.

use std::collections::BTreeMap;
use std::time::Duration;

use http::HeaderMap;
use serde::{Deserialize, Serialize};

/// Carries a report in the responses to probes, and in both directions of `POST /raft/handover`.
pub(super) const HEADER: &str = "x-trilith-leadership";
/// The shortest time between two handovers in a cluster.
const COOLDOWN: Duration = Duration::from_secs(300);
/// How long a member must be the best candidate. Each peer is probed within this time.
const SETTLE_TIME: Duration = Duration::from_secs(5);
/// The wait after the members could not pause their writes. Each attempt delays their clients, so a second
/// failure in a row waits for `COOLDOWN`.
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// What a member tells its peers.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Report {
    priority: u32,
    is_healthy: bool,
    pub(super) has_full_disk: bool,
    /// Whether a full or hanging disk keeps the member from writing or applying entries.
    pub(super) is_halted: bool,
    /// Whether the cluster might not write with the member as its leader.
    pub(super) is_blocked: bool,
    pub(super) is_damaged: bool,
    /// The number of handovers that the member knows of, and what is left of the last one's cooldown.
    handovers: u64,
    cooldown_ms: u64,
    /// The term and the leader that the last `move-leader` at this member asked for.
    requested: (u64, u64),
}

impl Report {
    pub(super) fn from_headers(headers: &HeaderMap) -> Option<Report> {
        serde_json::from_slice(headers.get(HEADER)?.as_bytes()).ok()
    }

    pub(super) fn to_header(self) -> String {
        serde_json::to_string(&self).expect("a struct of numbers always encodes")
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Decision {
    /// No better member is ready.
    Stay,
    /// There is a better member, but `move-leader` has chosen this one.
    Pinned,
    /// There is a better member, but the last handover is too recent.
    CoolingDown,
    HandOver(u64),
}

#[derive(Debug, Default)]
pub(super) struct Policy {
    own_id: u64,
    /// 0 while the member starts or shuts down.
    pub(super) priority: u32,
    pub(super) is_halted: bool,
    pub(super) is_blocked: bool,
    /// The report in each peer's last response.
    peers: BTreeMap<u64, Report>,
    handovers: u64,
    cooldown_end: Duration,
    retry_at: Duration,
    requested: (u64, u64),
    /// The last term for which `move-leader` chose this member.
    pinned_term: u64,
    /// The member that received that request.
    pinned_by: u64,
    /// The term and its best candidate, and since when it has been that.
    candidate: Option<((u64, u64), Duration)>,
}

impl Policy {
    pub(super) fn new(own_id: u64) -> Policy {
        Policy { own_id, ..Policy::default() }
    }

    pub(super) fn report(&self, now: Duration, is_healthy: bool) -> Report {
        let Policy { priority, is_halted, is_blocked, handovers, requested, .. } = *self;
        let cooldown_ms = self.cooldown_end.saturating_sub(now).as_millis() as u64;
        Report {
            priority,
            is_healthy: is_healthy && !is_blocked,
            is_halted,
            is_blocked,
            handovers,
            cooldown_ms,
            requested,
            ..Report::default()
        }
    }

    /// Records a peer's report, or that it has sent none.
    pub(super) fn observe(&mut self, now: Duration, peer: u64, report: Option<Report>) {
        self.peers.remove(&peer);
        let Some(report) = report else { return };
        self.peers.insert(peer, report);
        self.pin(peer, report.requested);

        // Each cooldown is adopted once. Otherwise the delay of every report would extend it.
        if report.handovers > self.handovers {
            self.handovers = report.handovers;
            let left = Duration::from_millis(report.cooldown_ms).min(COOLDOWN);
            self.cooldown_end = self.cooldown_end.max(now + left);
        }
    }

    /// Records a failed probe. The peer is no candidate any more, but only a response ends its faults.
    pub(super) fn observe_silence(&mut self, peer: u64) {
        self.peers.entry(peer).and_modify(|report| report.is_healthy = false);
    }

    /// Records a `move-leader` at this member, which leads in `term`.
    pub(super) fn request_move(&mut self, term: u64, target: u64) {
        self.requested = (term + u64::from(target != self.own_id), target);
        self.pin(self.own_id, self.requested);
        self.candidate = None;
    }

    fn pin(&mut self, by: u64, (term, leader): (u64, u64)) {
        if leader == self.own_id {
            // This member's own request is the later one of a term.
            if term > self.pinned_term || by == self.own_id {
                self.pinned_by = by;
            }
            self.pinned_term = self.pinned_term.max(term);
        } else if term == self.pinned_term && self.requested != (term, self.own_id) {
            // The request was withdrawn, or replaced by one for another member.
            self.pinned_term = 0;
        }
    }

    /// Ends the effect of a `move-leader` that only prepared the removal of the previous leader.
    pub(super) fn unpin_after_removal(&mut self, is_peer: impl Fn(u64) -> bool) {
        if self.pinned_by != self.own_id && !is_peer(self.pinned_by) {
            self.pinned_term = 0;
        }
    }

    /// Withdraws a `move-leader` that has failed. Its target could otherwise win the next election, and stay.
    pub(super) fn withdraw_move(&mut self, target: u64) {
        if self.requested.1 == target {
            self.requested.1 = 0;
        }
    }

    /// Whether this member has a higher priority than `peer`.
    pub(super) fn outranks(&self, peer: u64) -> bool {
        self.peers.get(&peer).is_some_and(|report| self.priority > report.priority)
    }

    /// A peer's last report, or an empty one.
    pub(super) fn report_of(&self, peer: u64) -> Report {
        self.peers.get(&peer).copied().unwrap_or_default()
    }

    pub(super) fn is_halted(&self, id: u64) -> bool {
        if id == self.own_id { self.is_halted } else { self.report_of(id).is_halted }
    }

    pub(super) fn healthy_peers(&self) -> impl Iterator<Item = u64> {
        self.peers.iter().filter(|(_, report)| report.is_healthy).map(|(id, _)| *id)
    }

    /// The healthy, eligible peer with the highest priority, if that exceeds `floor`.
    pub(super) fn best_above(&self, floor: u32, is_eligible: impl Fn(u64) -> bool) -> Option<u64> {
        let priority = |id: &u64| self.peers[id].priority;
        self.healthy_peers().filter(|id| priority(id) > floor && is_eligible(*id)).max_by_key(priority)
    }

    /// Decides for the leader of `term`. `is_eligible` is its own view of a peer.
    pub(super) fn decide(&mut self, now: Duration, term: u64, is_eligible: impl Fn(u64) -> bool) -> Decision {
        let Some(best) = self.best_above(self.priority, is_eligible) else {
            self.candidate = None;
            return Decision::Stay;
        };

        self.candidate.take_if(|(previous, _)| *previous != (term, best));
        let (_, since) = *self.candidate.get_or_insert(((term, best), now));
        if self.pinned_term == term {
            Decision::Pinned
        } else if now < self.cooldown_end {
            Decision::CoolingDown
        } else if now < self.retry_at.max(since + SETTLE_TIME) {
            Decision::Stay
        } else {
            Decision::HandOver(best)
        }
    }

    /// Records the start of a transfer. One that fails counts too.
    pub(super) fn begin_cooldown(&mut self, now: Duration) {
        self.handovers = self.handovers.saturating_add(1);
        self.cooldown_end = now + COOLDOWN;
    }

    /// Records an attempt that ended before its transfer.
    pub(super) fn postpone(&mut self, now: Duration) {
        let is_repeated = !self.retry_at.is_zero() && now < self.retry_at + COOLDOWN;
        self.retry_at = now + if is_repeated { COOLDOWN } else { RETRY_DELAY };
    }
}

#[cfg(test)]
mod tests {
    use super::Decision::{CoolingDown, HandOver, Pinned, Stay};
    use super::*;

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
                Some(Report { priority, is_healthy: true, ..Report::default() }),
            );
        }
        policy
    }

    fn decisions(leader: &mut Policy, term: u64, seconds: [u64; 2]) -> [Decision; 2] {
        seconds.map(|now| leader.decide(at(now), term, |_| true))
    }

    #[test]
    fn the_highest_healthy_and_eligible_member_is_chosen_once_it_has_settled() {
        assert_eq!(decisions(&mut Policy { priority: 3, ..member(2) }, 1, [0, 5]), [Stay, Stay]);

        let mut leader = member(1);
        assert_eq!(decisions(&mut leader, 1, [0, 5]), [Stay, HandOver(3)]);
        assert_eq!([6, 11].map(|now| leader.decide(at(now), 1, |id| id != 3)), [Stay, HandOver(2)]);
        leader.observe(at(12), 3, Some(member(3).report(at(12), false)));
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
        second.observe(at(0), 1, Some(first.report(at(1000), true)));
        second.observe(at(20), 1, Some(first.report(at(1010), true)));
        second.observe(at(30), 3, Some(member(3).report(at(0), true)));

        let mut restarted = member(1);
        restarted.observe(at(0), 2, Some(second.report(at(100), true)));
        assert_eq!(decisions(&mut restarted, 3, [195, 200]), [CoolingDown, HandOver(3)]);
        assert_eq!(decisions(&mut second, 3, [295, 300]), [CoolingDown, HandOver(3)]);
    }

    #[test]
    fn a_move_leader_ends_with_the_removal_of_the_previous_leader() {
        let [mut target, mut leader] = [1, 2].map(member);
        leader.request_move(7, 1);
        target.observe(at(0), 2, Some(leader.report(at(0), true)));
        target.unpin_after_removal(|id| id != 1);
        assert_eq!(decisions(&mut target, 8, [0, 5]), [Pinned, Pinned]);

        target.unpin_after_removal(|id| id == 3);
        assert_eq!(target.decide(at(6), 8, |_| true), HandOver(3));

        target.request_move(8, 1);
        target.unpin_after_removal(|id| id == 3);
        assert_eq!(target.decide(at(7), 8, |_| true), Pinned);
    }

    #[test]
    fn a_failed_move_leader_does_not_hold_for_the_next_election() {
        let [mut target, mut leader] = [1, 3].map(member);
        leader.request_move(7, 1);
        target.observe(at(0), 3, Some(leader.report(at(0), true)));
        leader.withdraw_move(1);
        target.observe(at(1), 3, Some(leader.report(at(1), true)));
        assert_eq!(decisions(&mut target, 8, [1, 6]), [Stay, HandOver(3)]);

        target.request_move(8, 1);
        target.observe(at(7), 3, Some(leader.report(at(7), true)));
        assert_eq!(decisions(&mut target, 8, [7, 20]), [Pinned, Pinned]);
    }

    #[test]
    fn move_leader_holds_for_its_target_until_the_next_term() {
        let [mut target, mut other, mut previous] = [1, 2, 3].map(member);
        previous.request_move(7, 1);
        for peer in [&mut target, &mut other] {
            peer.observe(at(0), 3, Some(previous.report(at(0), true)));
            peer.observe(at(1), 3, Some(member(3).report(at(0), true)));
        }
        assert_eq!(decisions(&mut target, 8, [1, 9000]), [Pinned, Pinned]);
        assert_eq!(decisions(&mut target, 9, [9001, 9006]), [Stay, HandOver(3)]);
        assert_eq!(decisions(&mut other, 8, [1, 6]), [Stay, HandOver(3)]);

        other.request_move(8, 2);
        assert_eq!(decisions(&mut other, 8, [7, 20]), [Pinned, Pinned]);
    }

    #[test]
    fn a_member_that_would_be_blocked_is_not_chosen() {
        let mut leader = member(2);
        leader.observe(at(0), 3, Some(Policy { is_blocked: true, ..member(3) }.report(at(0), true)));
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
