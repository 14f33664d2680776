//! Drives the repair of a damaged store, and connects it to the rest of the member: waiting requests, stalled entries,
//! leadership and the alarm. The repair itself is in `maintenance::repair`.
//!
//! CORRUPT stops the writes of the whole cluster, so it is raised only once data counts as lost. A sole member
//! raises it at once, since a committed entry that needs the page would end that member.

use std::time::Duration;

use trilith_proto::etcdserverpb::AlarmType;
use trilith_rpc::status::Code;

use super::proposer::Proposer;
use super::replica::Replica;
use crate::core::inbox::RepairWait;
use crate::core::marker::Marker;
use crate::core::shared::lock;
use crate::core::stall::Stall;
use crate::core::timer::Timer;
use crate::error::Fatal;
use crate::maintenance::Maintenance;
use crate::responses::respond;

/// How long a request waits for repairs before its client is told to try elsewhere.
const MAX_REPAIR_WAIT: Duration = Duration::from_secs(2);
/// A leader that applies nothing tries to hand over once in this many election timeouts.
const HAND_OVER_INTERVAL_TIMEOUTS: u32 = 3;
/// How often a compaction that met damage starts over while the repair goes on.
const COMPACTION_RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// How often a member says that it cannot get at the data of its peers.
const STRANDED_WARNING_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(super) struct RepairDriver {
    waiting_requests: Vec<RepairWait>,
    compaction_retry: Timer,
    hand_over_timer: Timer,
    stranded_warning: Timer,
    /// The target of the last leadership transfer.
    last_successor: u64,
}

impl RepairDriver {
    pub(super) fn enqueue_requests(&mut self, requests: &mut Vec<RepairWait>) {
        self.waiting_requests.append(requests);
    }

    /// Advances the repair by one step of the core. Does next to nothing while the store is intact.
    pub(super) fn step(
        &mut self,
        replica: &mut Replica,
        proposer: &mut Proposer,
        stall: &mut Stall,
    ) -> Result<(), Fatal> {
        report_damage(replica, proposer);
        let blocking_page = replica.maintenance.compactor.blocking_page();
        if let Some(code) = unrepairable_code(replica) {
            self.wake_requests(replica.now, Some(code));
            if blocking_page.is_some_and(|page| replica.maintenance.repairer.pages.has_given_up(page)) {
                replica.maintenance.compactor.fail_if_blocked(&mut proposer.responses);
            }
        }
        if !replica.maintenance.repairer.is_damaged() || replica.store.is_forked() {
            return Ok(());
        }

        let peers = || replica.group.peers(|id| replica.shared.connections.is_up(id));
        if replica.maintenance.repairer.step(replica.now, &mut replica.store, peers)? {
            self.retry(replica, stall);
            if blocking_page.is_some_and(|page| !replica.maintenance.repairer.pages.is_pending(page)) {
                replica.maintenance.compactor.unblock();
            }
        }
        self.fetch_store_if_needed(replica, stall);

        // Without a leader or a connection, or while a snapshot may be on its way, a failure shows no loss of data.
        let has_peers = !replica.group.is_sole_member();
        let is_conclusive = replica.has_leader() && !reaches_no_peer(replica) && !replica.awaits_store();
        if replica.maintenance.repairer.check_data_loss(replica.now, has_peers, is_conclusive) {
            raise_damage_alarm(replica, proposer);
        }

        let Maintenance { repairer, scrubber, compactor, .. } = &mut replica.maintenance;
        if repairer.has_caught_up(scrubber) {
            compactor.unblock();
            repairer.verify(&mut replica.store, scrubber);
        }

        replica.peers.outgoing.repairs.append(&mut repairer.outbox.calls);
        if replica.shared.is_damaged() != repairer.is_damaged() {
            Marker::Unverified.set(repairer.is_damaged(), &replica.config);
            replica.shared.set_damaged(repairer.is_damaged());
        }
        Ok(())
    }

    /// Runs the retries and timeouts of everything that waits for the repair.
    pub(super) fn run_timers(&mut self, replica: &mut Replica, stall: &mut Stall) {
        self.retry(replica, stall);
        if let Some(cutoff) = replica.now.checked_sub(replica.config.request_timeout()) {
            stall.expire_responses(cutoff);
        }

        let is_stuck = stall.has_lasted(replica.config.election, replica.now);
        // Such a member may stay damaged for long, and as the leader it could send no snapshot.
        let is_stranded = replica.maintenance.repairer.is_failing()
            && (has_unresponsive_peer(replica) || reaches_no_peer(replica));
        if is_stuck || is_stranded || replica.awaits_store() {
            self.yield_leadership(replica);
        }

        let is_retry_due = self.compaction_retry.fire(replica.now, COMPACTION_RETRY_INTERVAL);
        if is_retry_due && unrepairable_code(replica).is_none() {
            replica.maintenance.compactor.unblock();
        }

        if is_stranded && self.stranded_warning.fire(replica.now, STRANDED_WARNING_INTERVAL) {
            log::warn!(
                "cannot repair the database file yet: a peer does not respond, and etcd members supply no data; \
                 if this repeats, check this member's connections, make another Trilith member the leader with \
                 'etcdctl move-leader', or replace this member"
            );
        }

        // An election may need this member to apply a conf change.
        if replica.leadership.is_leader_lost(replica.now) {
            replica.maintenance.installer.cancel_repair();
        }
    }

    /// Lets the requests and the entry that have met damage try again.
    fn retry(&mut self, replica: &Replica, stall: &mut Stall) {
        self.wake_requests(replica.now, unrepairable_code(replica));
        stall.resume_entries(|page| replica.maintenance.repairer.pages.is_pending(page));
    }

    /// Fails the waiting requests with `error`. Without one, each tries again unless it has waited too long.
    fn wake_requests(&mut self, now: Duration, error: Option<Code>) {
        for RepairWait { since, responder } in self.waiting_requests.drain(..) {
            let timeout = (now >= since + MAX_REPAIR_WAIT).then_some(Code::Unavailable);
            respond(responder, error.or(timeout).map_or(Ok(()), Err));
        }
    }

    /// Asks the leader for a snapshot once single pages have failed for long enough.
    fn fetch_store_if_needed(&mut self, replica: &mut Replica, stall: &Stall) {
        let now = replica.now;
        let is_urgent = stall.is_active() || replica.must_hurry_repair();
        let Maintenance { repairer, installer, .. } = &mut replica.maintenance;
        if !repairer.wants_store(is_urgent) {
            return;
        }

        let status = replica.node.status();
        if status.leader == 0 && repairer.fetch.is_waiting() {
            repairer.fetch.back_off(now);
        }
        if status.leader == 0 || !installer.is_idle() || !repairer.fetch.poll(now) {
            return;
        }

        // Only a leader sends snapshots, so a damaged leader must step down first.
        if status.is_leader {
            repairer.fetch.back_off(now);
            self.yield_leadership(replica);
        } else {
            repairer.fetch.ask(now, status.leader, replica.store.applied().0, &mut repairer.outbox);
        }
    }

    /// Transfers leadership to a connected voter, because this member cannot apply entries.
    fn yield_leadership(&mut self, replica: &mut Replica) {
        if !replica.is_leader() {
            return;
        }

        let is_eligible = |id| replica.group.has_voter(id) && replica.shared.connections.is_up(id);
        let voters = || replica.group.peers(is_eligible);
        if let Some(successor) = self.next_successor(replica.now, replica.config.election, voters) {
            log::warn!("transferee-member-id":% = format!("{successor:x}");
                "transferring leadership: this member waits for the repair of its database file, or for disk space");
            replica.node.transfer_leader(successor);
        }
    }

    /// Returns the target of a leadership transfer, if one is due. The candidates take turns, since one of them may be
    /// damaged as well.
    fn next_successor(
        &mut self,
        now: Duration,
        election_timeout: Duration,
        candidates: impl FnOnce() -> Vec<u64>,
    ) -> Option<u64> {
        if !self.hand_over_timer.fire(now, HAND_OVER_INTERVAL_TIMEOUTS * election_timeout) {
            return None;
        }
        self.last_successor = candidates().into_iter().min_by_key(|&id| (id <= self.last_successor, id))?;
        Some(self.last_successor)
    }
}

/// Passes the damage that readers, jobs and the writer have found to the repair.
pub(super) fn report_damage(replica: &mut Replica, proposer: &mut Proposer) {
    for damage in replica.store.take_damage() {
        replica.maintenance.repairer.add(damage, &mut replica.maintenance.scrubber);
        replica.maintenance.log_scrubber.hurry();
        if unrepairable_code(replica).is_some() {
            raise_damage_alarm(replica, proposer);
        }
    }
}

/// The error code for requests that meet damage which no repair is expected to fix. None if they may wait for the
/// repair. In a cluster, the code tells the client to try another member.
fn unrepairable_code(replica: &Replica) -> Option<Code> {
    match replica.group.is_sole_member() {
        true => Some(Code::Internal),
        false => replica.maintenance.repairer.is_lost().then_some(Code::Unavailable),
    }
}

/// Whether some peer has failed a request for damaged data: it runs etcd, or this member cannot reach it.
fn has_unresponsive_peer(replica: &Replica) -> bool {
    let without_repair = lock(&replica.shared.peers_without_repair);
    replica.group.peers(|_| true).iter().any(|peer| without_repair.contains(peer))
}

fn reaches_no_peer(replica: &Replica) -> bool {
    !replica.group.is_sole_member()
        && replica.group.peers(|id| replica.shared.connections.is_up(id)).is_empty()
}

fn raise_damage_alarm(replica: &Replica, proposer: &mut Proposer) {
    let stays_raised = replica.has_own_alarm(AlarmType::Corrupt) && !proposer.alarms.is_disarming();
    // Only a response shows that a peer lacks the data.
    if !stays_raised && !has_unresponsive_peer(replica) {
        proposer.alarms.raise_for_damage(&replica.config);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn successors_take_turns() {
        let mut driver = RepairDriver::default();
        let successors = [0, 2, 3, 6]
            .map(|at| driver.next_successor(Duration::from_secs(at), Duration::from_secs(1), || vec![4, 7]));
        assert_eq!(successors, [Some(4), None, Some(7), Some(4)]);
    }
}
