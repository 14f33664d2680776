//! The core's parts, and the order of a step.
//!
//! Each part owns its data, and borrows only the parts below it:
//!
//! | part | owns |
//! | --- | --- |
//! | [`RepairDriver`] | the requests that wait for a repair, and the timers of a damaged member |
//! | [`Applier`] | committed entries, until they are published |
//! | [`Proposer`] | proposals, until they have a result |
//! | [`Replica`] | raft, the store, their maintenance, and the state that is derived from the store |
//!
//! [`Core::step`] takes new input, runs timers, and drives raft as far as it goes without waiting for the disk. It
//! never blocks and draws no random numbers. It is told the time, and reads a clock only for metrics and traces.
//! `jobs` hands out the work that blocks.

mod applier;
mod held_entries;
mod jobs;
mod proposer;
mod repair;
mod replica;

use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use trilith_proto::etcdserverpb::AlarmType;
use trilith_raft::RaftError;
use trilith_wal::WalError;

use self::applier::Applier;
use self::proposer::Proposer;
use self::repair::{RepairDriver, report_damage};
use self::replica::Replica;
use super::entry_feed::{EntryFeed, WallClock};
use super::followers::FollowerLag;
use super::handle::Handle;
use super::inbox::{ConfProposal, Input, StoreRequest};
use super::leadership::RoleChange;
use super::leases::LeaseCalls;
use super::peers::{Outgoing, PeerEvent};
use super::proposals::{Payload, Waiter};
use super::reads::Reads;
use super::shared::lock;
use super::timer::Timer;
use super::transfers::{self, Transfers};
use crate::config::Config;
use crate::core::marker::Marker;
use crate::error::Fatal;
use crate::maintenance::Maintenance;
use crate::quarantine::{Cause, Quarantine};
use crate::responses::respond;

/// How often timeouts are checked. It also bounds how far the time that handles see can lag.
const HOUSEKEEPING_INTERVAL: Duration = Duration::from_millis(100);
/// A step that is less late than this counts as punctual: a client renews its lease at least a second early.
const PAUSE_MIN: Duration = Duration::from_millis(400);

/// A member's state machine, owned and stepped by one task.
#[derive(Debug)]
pub struct Core {
    replica: Replica,
    proposer: Proposer,
    applier: Applier,
    repair: RepairDriver,

    // Requests that bypass the log.
    reads: Reads,
    transfers: Transfers,
    lease_calls: LeaseCalls,

    housekeeping: Timer,
    follower_lag: FollowerLag,
    /// The buffers that are exchanged with the inbox. They are empty between steps.
    input: Input,
}

impl Core {
    /// Opens or creates a member. Blocks while it reads the log.
    pub fn open(config: Config) -> Result<(Core, Handle), Fatal> {
        let replica = Replica::open(config)?;
        let mut core = Core {
            proposer: Proposer::new(&replica.config),
            replica,
            applier: Applier::default(),
            repair: RepairDriver::default(),
            reads: Reads::default(),
            transfers: Transfers::default(),
            lease_calls: LeaseCalls::default(),
            housekeeping: Timer::default(),
            follower_lag: FollowerLag::default(),
            input: Input::default(),
        };

        // A restart forgets which pages were damaged, so the scrub must find them again.
        if core.proposer.alarms.is_raised_for_damage() || Marker::Unverified.is_set(&core.replica.config) {
            core.replica.maintenance.suspect_damage();
            core.replica.shared.set_damaged(true);
        }
        core.replica.reload_membership()?;
        core.applier.publish_status(&core.replica);
        core.replica.alarms.log();

        let handle = core.handle();
        Ok((core, handle))
    }

    /// Does everything that is possible without waiting. `now` must never decrease.
    pub fn step(&mut self, now: Duration) -> Result<(), Fatal> {
        self.run_step(now).map_err(|error| self.quarantine_after(error))
    }

    /// Like [`Core::step`], for a driver that runs within the member's runtime, and that keeps every
    /// [`Core::deadline`] unless its process is paused or its thread blocked. No lease expires because of that,
    /// and no request that arrives meanwhile times out.
    pub fn step_in_real_time(&mut self, now: Duration) -> Result<(), Fatal> {
        // This precedes the step, which shows the new time to the handlers of renewals.
        let pause = now.saturating_sub(self.replica.now + HOUSEKEEPING_INTERVAL);
        if pause >= PAUSE_MIN {
            self.replica.shared.lessor().resume(now, pause);
            self.replica.shared.set_resumed_at(now);
        }
        self.step(now)?;
        self.replica.shared.hub.start_checks();
        Ok(())
    }

    fn run_step(&mut self, now: Duration) -> Result<(), Fatal> {
        self.replica.now = now;
        self.proposer.responses.begin_step();
        self.applier.begin_step();
        self.replica.shared.set_now(now);

        self.take_input()?;
        self.run_timers();

        let lacks_room_for_snapshot = self.replica.lacks_room_for_snapshot();
        let Replica { node, store, peers, maintenance, group, config, .. } = &mut self.replica;
        self.lease_calls.forward(node.status().leader, group.own_id, &mut peers.outgoing.leases);
        maintenance.bound_log(now, store, node, config.max_wals, lacks_room_for_snapshot)?;
        self.replica.check_disk_space();
        self.replica.update_quota_grace();
        self.repair.step(&mut self.replica, &mut self.proposer, &mut self.applier.stall)?;

        while self.run_round()? {}
        report_damage(&mut self.replica, &mut self.proposer);
        self.applier.publish_status(&self.replica);
        self.applier.publish_announced(&self.replica);
        Ok(())
    }

    /// Feeds raft, handles its output, and reacts to the new state. Returns whether another round may have work.
    fn run_round(&mut self) -> Result<bool, Fatal> {
        let Core { replica, proposer, applier, reads, .. } = self;
        if replica.has_leader()
            && let Some(context) = reads.begin(replica.now, || replica.shared.next_request_id())
        {
            replica.node.read_index(context);
        }
        if proposer.can_submit(replica) {
            proposer.submit(replica)?;
            applier.send_responses(replica, proposer);
        }
        let polled = replica.node.poll(&mut replica.raft_output)?;

        applier.latency.syncs.record(replica.node.status().persisted, replica.now);
        // Snapshots must get their root before further entries are applied.
        replica.queue_snapshots()?;
        applier.apply_committed(replica, proposer)?;
        let has_new_leader = self.observe_leadership();

        let Core { replica, proposer, applier, reads, .. } = self;
        applier.release_reads(replica, reads);
        replica.leadership.observe_voters(&mut replica.node, &replica.group, replica.store.view());
        let (applied, _) = replica.store.applied();
        let campaigned =
            replica.leadership.campaign_if_sole_voter(&mut replica.node, &replica.group, applied)?;
        let proposed = proposer.propose_duties(replica, applier.stall.is_active());
        let installed = applier.advance_installation(replica, proposer)?;
        replica.peers.outgoing.messages.append(&mut replica.raft_output.messages);
        Ok(polled || has_new_leader || campaigned || proposed || installed)
    }

    /// Records an error which shows that this member's log is not the one that the cluster knows.
    fn quarantine_after(&self, error: Fatal) -> Fatal {
        let (cause, reason) = match &error {
            Fatal::Raft(reason @ RaftError::LostEntries { .. }) => (Cause::LostEntries, reason),
            Fatal::Raft(reason @ RaftError::Conflict { .. }) => (Cause::Diverged, reason),
            _ => return error,
        };
        Quarantine::impose(&*self.replica.config.disk, &self.replica.config.snap_dir(), cause, reason).into()
    }

    /// Passes everything in the inbox to the component that handles it.
    fn take_input(&mut self) -> Result<(), Fatal> {
        let Core { replica, proposer, applier, .. } = self;
        // After an error, dropping the rest of the input tells its callers that the core has stopped.
        let mut input = std::mem::take(&mut self.input);
        replica.shared.inbox.swap(&mut input);
        input.start_no_earlier_than(replica.shared.resumed_at());
        let last_index = replica.node.status().last;
        let shrinker = &mut replica.maintenance.shrinker;
        shrinker.defragment(replica.now, last_index, &mut replica.store, &mut input.defragments);

        // Held proposals go first, so that newer ones do not overtake them.
        proposer.release_forwarded(replica)?;
        for event in input.peer_events.drain(..) {
            handle_peer_event(replica, proposer, event)?;
        }
        for snapshot in input.snapshots.drain(..) {
            let Maintenance { installer, repairer, .. } = &mut replica.maintenance;
            installer.receive(snapshot, repairer.is_failing(), &mut replica.node, &replica.config)?;
        }
        for StoreRequest { from, min_index, responder } in input.store_requests.drain(..) {
            respond(responder, replica.send_store(from, min_index));
        }
        self.repair.enqueue_requests(&mut input.repair_waits);

        input.proposals.drain(..).for_each(|proposal| proposer.proposals.add_from_client(proposal));
        if let Some(sizes) = input.memory_sizes.take() {
            replica.resize(sizes);
            proposer.forwarded.set_budget(sizes.memory_budget);
        }
        for ConfProposal { id, change, started, responder } in input.conf_changes.drain(..) {
            proposer.proposals.add(id, Payload::ConfChange(change), Waiter::Client(responder), started, None);
        }
        for transfer in input.transfers.drain(..) {
            self.transfers.begin(transfer, &mut replica.node, &replica.group);
        }

        self.lease_calls.enqueue(&mut input.lease_calls);
        applier.release_witnessed(replica, &mut input.reads);
        self.reads.enqueue(&mut input.reads);
        input.node_queries.drain(..).for_each(|query| query.0(&replica.node));
        for responder in input.in_flight_queries.drain(..) {
            let _ = responder.send(proposer.proposals.has_writes_in_flight());
        }
        for responder in input.announced_queries.drain(..) {
            applier.announced.add(replica.node.announced_index(), responder);
            applier.announced.release(replica.store.applied().0, replica.store.view().revision());
        }
        self.input = input;
        Ok(())
    }

    fn run_timers(&mut self) {
        self.replica.tick();
        if self.housekeeping.fire(self.replica.now, HOUSEKEEPING_INTERVAL) {
            self.run_housekeeping();
        }
        self.proposer.scan_leases(&self.replica);
    }

    /// Runs the retries, timeouts and samples that need no exact time.
    fn run_housekeeping(&mut self) {
        let Core { replica, proposer, applier, .. } = self;
        self.lease_calls.retry_all();
        replica.leadership.speed_up_first_election(replica.now, &mut replica.node, || {
            replica.group.reaches_most_voters(|id| replica.shared.connections.is_up(id))
        });
        if let Some(context) = self.reads.retry(replica.now, || replica.shared.next_request_id()) {
            replica.node.read_index(context);
        }

        if let Some(cutoff) = replica.now.checked_sub(replica.config.request_timeout()) {
            proposer.expire(replica, cutoff);
            if self.reads.expire(cutoff) {
                replica.shared.metrics.slow_reads.inc();
            }
        }

        *lock(&replica.shared.stats) = (proposer.proposals.len(), replica.node.log_stats());
        replica.publish_samples(applier.long_entry_awaits_disk());
        held_entries::publish_state(replica);

        proposer.propose_auto_compaction(replica);
        self.repair.run_timers(replica, &mut applier.stall);
        replica.advance_past_damaged_log();
        self.follower_lag.report(replica.now, &replica.node);
    }

    /// Reacts to a new leader, and to a change of this member's role. Returns whether there is a new leader.
    fn observe_leadership(&mut self) -> bool {
        let Core { replica, proposer, applier, .. } = self;
        let (status, metrics) = (replica.node.status(), &replica.shared.metrics);
        let has_new_leader =
            replica.leadership.observe_leader(replica.now, &status, replica.group.own_id, metrics);
        if has_new_leader {
            metrics.reads_failed.inc_by(self.reads.leader_changed());
            proposer.proposals.leader_changed();
            proposer.repeat_attributes(replica);
        }

        let (_, applied_term) = replica.store.applied();
        if replica.leadership.observe_applied_term(applied_term) {
            proposer.fail_proposals_before(replica, applied_term);
            applier.send_responses(replica, proposer);
        }
        match replica.leadership.observe_role(&status, applied_term) {
            Some(RoleChange::Promoted) => {
                replica.version.schedule_check(replica.now);
                replica.shared.lessor().promote(replica.now, replica.config.election);
            }
            Some(RoleChange::Demoted) => replica.shared.lessor().demote(),
            None => {}
        }

        if !self.transfers.is_empty() {
            let cutoff = replica.now.saturating_sub(replica.config.request_timeout());
            self.transfers.respond_to_finished(status.leader, cutoff);
        }
        has_new_leader
    }

    /// --trilith-fast-quorum=false: this member takes raft's ordinary path, as a leader and as a follower.
    pub fn disable_fast_quorum(&mut self) {
        self.replica.node.disable_fast_quorum();
        self.replica.shared.fast_quorum.store(false, Ordering::Relaxed);
    }

    /// An anonymous handle to this core.
    pub fn handle(&self) -> Handle {
        Handle::new(Arc::clone(&self.replica.shared))
    }

    /// Returns the feed from which a backup reads the applied entries. Call it before the first step.
    pub fn entry_feed(&mut self, clock: Arc<dyn WallClock>) -> Arc<EntryFeed> {
        let Replica { config, store, node, .. } = &self.replica;
        Arc::clone(self.applier.entry_feed.insert(Arc::new(EntryFeed::new(config, store, node, clock))))
    }

    /// The former name of [`Core::entry_feed`].
    #[doc(hidden)]
    pub fn tap(&mut self, clock: Arc<dyn WallClock>) -> Arc<EntryFeed> {
        self.entry_feed(clock)
    }

    /// A descriptor that becomes readable when the log needs a step. None if steps do the log's I/O themselves.
    pub fn event_fd(&self) -> Option<BorrowedFd<'_>> {
        self.replica.node.event_fd()
    }

    /// Whether the last step has left committed entries to the next one, other than those that wait for the disk.
    pub fn has_more_to_apply(&self) -> bool {
        self.applier.has_work(&self.replica)
    }

    /// The latest time for the next step.
    pub fn deadline(&self) -> Duration {
        let Replica { now, node, store, leadership, maintenance, .. } = &self.replica;
        if self.has_more_to_apply() {
            return *now;
        }

        let timers = leadership.next_tick_at().min(self.housekeeping.due_at);
        // Most maintenance is done in slices.
        let maintenance_at = maintenance.deadline(store, node).filter(|_| !self.replica.stalls_slices());
        maintenance_at.map_or(timers, |at| at.min(timers))
    }

    /// Takes the output for the transport, if there is any.
    pub fn take_outgoing(&mut self) -> Option<Outgoing> {
        self.replica.peers.take_outgoing()
    }

    /// Whether this member was removed from the cluster and should shut down now.
    pub fn is_removed(&self) -> bool {
        self.replica.peers.must_stop(self.replica.now)
    }

    /// Whether this member is the raft leader.
    pub fn is_leader(&self) -> bool {
        self.replica.is_leader()
    }

    /// Raises an alarm for this member, unless it is already active or pending.
    pub fn raise_alarm(&mut self, alarm: AlarmType) {
        self.proposer.raise_alarm(&self.replica, alarm);
    }

    /// Starts a leadership transfer before a shutdown, and returns how long to wait for it. None if this member does
    /// not lead or has no successor.
    pub fn hand_over(&mut self) -> Option<Duration> {
        let is_up = |id| self.replica.shared.connections.is_up(id);
        let successor = transfers::best_successor(&self.replica.node, &self.replica.group, is_up)?;
        log::info!("transferee-member-id":% = format!("{successor:x}"); "leadership transfer starting");
        self.replica.node.transfer_leader(successor);
        Some(self.replica.config.election)
    }

    /// Rejects new requests, makes the accepted ones durable, and responds to those that commit. Requests that do not
    /// fit on a full disk are never acknowledged.
    pub fn close(&mut self, now: Duration) -> Result<(), Fatal> {
        self.replica.shared.close();
        self.applier.close();

        // The first step appends the accepted requests to the log. The others apply what the flush has committed.
        self.step(now)?;
        self.flush()?;
        self.step(now)?;
        while self.has_more_to_apply() {
            self.step(now)?;
        }
        Ok(())
    }

    /// Blocks until the log is durable. A full disk is no error here, so that it cannot prevent a clean shutdown.
    pub fn flush(&mut self) -> Result<(), Fatal> {
        match self.replica.node.flush() {
            Err(RaftError::Wal(error @ WalError::Full { .. })) => {
                log::warn!(error:%; "no space on the disk to write the end of the log");
                Ok(())
            }
            result => Ok(result?),
        }
    }
}

impl Drop for Core {
    /// Closes and empties the inbox, so that all waiting and future callers get STOPPED.
    fn drop(&mut self) {
        self.replica.shared.close();
        self.replica.shared.inbox.swap(&mut self.input);
    }
}

fn handle_peer_event(replica: &mut Replica, proposer: &mut Proposer, event: PeerEvent) -> Result<(), Fatal> {
    match event {
        PeerEvent::Message(message)
            if replica.maintenance.installer.is_premature(&message, &replica.node) => {}
        PeerEvent::Message(message) => {
            if let Some(message) = held_entries::admit(replica, message) {
                proposer.deliver_or_hold(replica, message)?;
            }
        }
        PeerEvent::Unreachable(id) => replica.node.report_unreachable(id),
        PeerEvent::Down(id) => replica.node.report_down(id),
        PeerEvent::SnapshotSent { to, delivered } => replica.snapshot_sent(to, delivered),
        PeerEvent::Versions { lowest } => proposer.propose_version(replica, lowest.as_deref()),
        PeerEvent::RepairResponse { id, body } => replica.maintenance.repairer.receive(replica.now, id, body),
        PeerEvent::Downgraded => proposer.propose_end_of_downgrade(replica),
        PeerEvent::Removed => proposer.stop_as_removed(replica),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use tokio::sync::oneshot;
    use trilith_disk::sim::SimDisk;

    use super::*;

    #[test]
    fn i3_an_unknown_entry_stops_the_member_with_its_index() {
        for (data, cause) in [(&[0xe2, 0xea, 0x04, 0x00][..], "[9900]"), (&[0x22, 0x7f], "does not decode")] {
            let disk = Arc::new(SimDisk::new());
            let config = Config::new("data".into(), disk, &trilith_rpc::runtime::Inline);
            let (mut core, handle) = Core::open(config).unwrap();
            core.step(Duration::ZERO).unwrap();
            let applied = handle.status().applied;
            let (responder, _response) = oneshot::channel();
            let payload = Payload::Request(Bytes::copy_from_slice(data));
            core.proposer.proposals.add(1, payload, Waiter::Client(responder.into()), Duration::ZERO, None);
            let error = core.step(Duration::ZERO).unwrap_err().to_string();
            assert!(
                error.contains(&format!("log entry {}", applied + 1)) && error.contains(cause),
                "{error}"
            );
            assert_eq!(handle.root().applied().0, applied, "the entry is not published");
        }
    }
}
