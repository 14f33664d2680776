//! The core's state, and the order of a step.
//!
//! [`Core::step`] takes new input, runs timers, and drives raft as far as it goes without waiting for the disk. It
//! never blocks and draws no random numbers. It is told the time, and reads a clock only for metrics and traces.
//!
//! The applied index never exceeds the commit index, and the commit index and the term only grow.
//!
//! `propose` has the path into the log, `commit` the path from the log into the store, and `jobs` the background work.
//! `long_entry` applies entries that do not fit into a step. `repair` and `rollback` handle damage in the store.

mod commit;
mod jobs;
mod long_entry;
mod propose;
mod repair;
mod resize;
mod rollback;

use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::time::Duration;

use trilith_engine::Store;
use trilith_proto::etcdserverpb::AlarmType;
use trilith_proto::raftpb::MessageType;
use trilith_raft::{Node, Output, RaftError};
use trilith_state::apply::alarm::Alarms;
use trilith_state::apply::auth::Auth;
use trilith_state::apply::{members, quota};
use trilith_state::lease::Lessor;
use trilith_wal::WalError;

use self::commit::{AppliedState, load_leases};
use self::long_entry::LongEntry;
use self::rollback::Batch;
use super::alarm::PendingAlarms;
use super::apply_queue::ApplyQueue;
use super::damage::{DamageState, StoreRequest};
use super::entry_feed::{EntryFeed, WallClock};
use super::followers::FollowerLag;
use super::forwarded::Forwarded;
use super::group::Group;
use super::handle::Handle;
use super::inbox::{ConfProposal, Input};
use super::latency::Latency;
use super::leadership::{self, Leadership, RoleChange};
use super::leases::{LeaseCalls, LeaseExpiry};
use super::member_status::MemberStatus;
use super::peers::{Outgoing, PeerEvent, Peers};
use super::proposals::{Announcement, Payload, Proposals, Waiter};
use super::reads::{Need, Reads};
use super::shared::{Shared, lock};
use super::timer::Timer;
use super::transfers::{self, Transfers};
use super::version::ClusterVersion;
use crate::answers::{AnswerQueue, respond};
use crate::config::Config;
use crate::error::Fatal;
use crate::maintenance::Upkeep;
use crate::quarantine::{Cause, Quarantine};
use crate::start::{self, Opened};

/// How often timeouts are checked. It also bounds how far the time that handles see can lag.
const HOUSEKEEPING_INTERVAL: Duration = Duration::from_millis(100);

/// A member's state machine, owned and stepped by one task.
#[derive(Debug)]
pub struct Core {
    node: Node,
    store: Store,
    shared: Arc<Shared>,
    config: Config,
    now: Duration,
    is_closing: bool,

    // Derived from the store, and reloaded when a snapshot replaces it.
    state: AppliedState,
    group: Group,
    version: ClusterVersion,

    // Requests in progress.
    proposals: Proposals,
    forwarded: Forwarded,
    apply_queue: ApplyQueue,
    batch: Batch,
    /// The work of the entries that this step has applied, as a budget counts it.
    work_in_step: usize,
    long_entry: LongEntry,
    reads: Reads,
    transfers: Transfers,
    lease_calls: LeaseCalls,
    responses: AnswerQueue,
    /// The hub holds changes that an I/O thread must be woken for.
    has_deferred_changes: bool,

    // The member's own duties.
    leadership: Leadership,
    peers: Peers,
    attributes: Announcement,
    pending_alarms: PendingAlarms,
    size_samples: quota::SizeSamples,
    lease_expiry: LeaseExpiry,
    upkeep: Upkeep,
    housekeeping: Timer,
    entry_feed: Option<Arc<EntryFeed>>,
    damage: DamageState,

    // Diagnostics, which influence no decision.
    latency: Latency,
    follower_lag: FollowerLag,

    // Buffers that are reused across steps.
    input: Input,
    raft_output: Output,
}

impl Core {
    /// Opens or creates a member. Blocks while it reads the log.
    pub fn open(config: Config) -> Result<(Core, Handle), Fatal> {
        let Opened { node, mut store, ids } = start::open(&config)?;
        let mut lessor = match config.lease_checkpoints {
            true => Lessor::with_checkpoints(config.min_lease_ttl()),
            false => Lessor::new(config.min_lease_ttl()),
        };
        load_leases(&store, &mut lessor, &config)?;
        let shared = Arc::new(Shared::new(&config, ids, store.reader(), lessor));
        let auth = Auth::restore(&mut store)?;
        shared.set_auth(auth.switch());

        let mut core = Core {
            now: Duration::ZERO,
            is_closing: false,
            group: Group { own_id: ids.member_id, conf_state: members::conf_state(store.view())? },
            version: ClusterVersion::load(store.view(), config.downgrade_check_interval)?,
            state: AppliedState { auth, alarms: Alarms::restore(store.view())?, unpublished: Vec::new() },
            proposals: Proposals::default(),
            forwarded: Forwarded::new(config.memory_budget),
            apply_queue: ApplyQueue::default(),
            batch: Batch::default(),
            work_in_step: 0,
            long_entry: LongEntry::default(),
            reads: Reads::default(),
            transfers: Transfers::default(),
            lease_calls: LeaseCalls::default(),
            responses: AnswerQueue::default(),
            has_deferred_changes: false,
            leadership: Leadership::new(&config),
            peers: Peers::default(),
            attributes: Announcement::Needed,
            size_samples: quota::SizeSamples::default(),
            pending_alarms: PendingAlarms::default(),
            lease_expiry: LeaseExpiry::default(),
            upkeep: Upkeep::new(&config),
            housekeeping: Timer::default(),
            entry_feed: None,
            damage: DamageState::load(&config),
            latency: Latency::new(),
            follower_lag: FollowerLag::default(),
            input: Input::default(),
            raft_output: Output::default(),
            node,
            store,
            shared,
            config,
        };

        // A restart forgets which pages were damaged, so the scrub must find them again.
        if core.damage.alarm.is_raised() {
            core.upkeep.suspect_damage();
        }
        core.reload_membership()?;
        core.publish_status();
        core.state.alarms.log();

        let handle = core.handle();
        Ok((core, handle))
    }

    /// Does everything that is possible without waiting. `now` must never decrease.
    pub fn step(&mut self, now: Duration) -> Result<(), Fatal> {
        self.run_step(now).map_err(|error| self.quarantine_after(error))
    }

    fn run_step(&mut self, now: Duration) -> Result<(), Fatal> {
        self.now = now;
        self.responses.begin_step();
        self.work_in_step = 0;
        self.shared.set_now(now);

        self.take_input()?;
        self.run_timers();
        self.lease_calls.forward(
            self.node.status().leader,
            self.group.own_id,
            &mut self.peers.outgoing.leases,
        );
        self.upkeep.bound_log(now, &self.store, &mut self.node, self.config.max_wals)?;
        self.check_disk_space();
        self.repair_step()?;

        while self.run_round()? {}
        self.report_damage();
        self.publish_status();
        Ok(())
    }

    /// Feeds raft, handles its output, and reacts to the new state. Returns whether another round may have work.
    fn run_round(&mut self) -> Result<bool, Fatal> {
        self.request_read_index();
        self.submit_proposals()?;
        let polled = self.node.poll(&mut self.raft_output)?;

        self.latency.syncs.record(self.node.status().persisted, self.now);
        // Snapshots must get their root before further entries are applied.
        self.queue_snapshots()?;
        self.apply_committed()?;
        let has_new_leader = self.observe_leadership();
        self.release_reads();

        let (applied, _) = self.store.applied();
        let campaigned = self.leadership.campaign_if_sole_voter(&mut self.node, &self.group, applied)?;
        let proposed = self.propose_duties();
        let installed = self.advance_installation()?;
        self.peers.outgoing.messages.append(&mut self.raft_output.messages);
        Ok(polled || has_new_leader || campaigned || proposed || installed)
    }

    /// Passes raft's snapshots to the transport. If damage prevents that, they count as undelivered.
    fn queue_snapshots(&mut self) -> Result<(), Fatal> {
        let messages = &mut self.raft_output.messages;
        match self.peers.queue_snapshots(messages, &self.store, &mut self.upkeep.truncation) {
            Err(error) if error.damaged_page().is_some() => {}
            result => return Ok(result?),
        }

        let failed: Vec<_> =
            messages.extract_if(.., |message| message.r#type() == MessageType::MsgSnap).collect();
        for message in failed {
            self.handle_peer_event(PeerEvent::SnapshotSent { to: message.to(), delivered: false })?;
        }
        Ok(())
    }

    /// Records an error which shows that this member's log is not the one that the cluster knows.
    fn quarantine_after(&self, error: Fatal) -> Fatal {
        let (cause, reason) = match &error {
            Fatal::Raft(reason @ RaftError::LostEntries { .. }) => (Cause::LostEntries, reason),
            Fatal::Raft(reason @ RaftError::Conflict { .. }) => (Cause::Diverged, reason),
            _ => return error,
        };
        Quarantine::impose(&*self.config.disk, &self.config.snap_dir(), cause, reason).into()
    }

    /// Passes everything in the inbox to the component that handles it.
    fn take_input(&mut self) -> Result<(), Fatal> {
        let mut input = std::mem::take(&mut self.input);
        self.shared.inbox.swap(&mut input);
        let last_index = self.node.status().last;
        self.upkeep.shrinker.defragment(self.now, last_index, &mut self.store, &mut input.defragments);

        // Held proposals go first, so that newer ones do not overtake them.
        self.release_forwarded()?;
        for event in input.peer_events.drain(..) {
            self.handle_peer_event(event)?;
        }
        for snapshot in input.snapshots.drain(..) {
            let is_requested = self.upkeep.repairer.is_failing();
            self.upkeep.installer.receive(snapshot, is_requested, &mut self.node, &self.config)?;
        }
        for StoreRequest { from, min_index, responder } in input.store_requests.drain(..) {
            respond(responder, self.send_store(from, min_index));
        }
        self.damage.enqueue_requests(&mut input.repair_waits);

        input.proposals.drain(..).for_each(|proposal| self.proposals.add_from_client(proposal));
        if let Some(sizes) = input.memory_sizes.take() {
            self.resize(sizes);
        }
        for ConfProposal { id, change, started, responder } in input.conf_changes.drain(..) {
            self.proposals.add(id, Payload::ConfChange(change), Waiter::Client(responder), started, None);
        }
        for transfer in input.transfers.drain(..) {
            self.transfers.begin(transfer, &mut self.node, &self.group);
        }

        self.lease_calls.enqueue(&mut input.lease_calls);
        self.reads.enqueue(&mut input.reads);
        input.node_queries.drain(..).for_each(|query| query.0(&self.node));
        self.input = input;
        Ok(())
    }

    fn handle_peer_event(&mut self, event: PeerEvent) -> Result<(), Fatal> {
        match event {
            PeerEvent::Message(message) if self.upkeep.installer.is_premature(&message, &self.node) => {}
            PeerEvent::Message(message) if self.has_no_room_for(&message) => {}
            PeerEvent::Message(message) if self.must_hold(&message) => self.forwarded.hold(self.now, message),
            PeerEvent::Message(message) => self.peers.deliver(self.now, message, &mut self.node)?,
            PeerEvent::Unreachable(id) => self.node.report_unreachable(id),
            PeerEvent::Down(id) => self.node.report_down(id),
            PeerEvent::SnapshotSent { to, delivered } => {
                self.node.report_snapshot(to, delivered);
                self.upkeep.truncation.snapshot_sent(to, delivered, self.now);
                self.upkeep.repairer.transfers.ended(self.now, to);
            }
            PeerEvent::Versions { lowest } => self.propose_version(lowest.as_deref()),
            PeerEvent::RepairResponse { id, body } => self.upkeep.repairer.receive(self.now, id, body),
            PeerEvent::Downgraded => self.propose_end_of_downgrade(),
            PeerEvent::Removed => self.peers.stop_as_removed(self.now),
        }
        Ok(())
    }

    fn run_timers(&mut self) {
        // A member must not become the leader while its store is being replaced.
        match self.upkeep.installer.is_replacing() && !self.node.is_installing_snapshot() {
            true => self.leadership.skip_tick(self.now),
            false => {
                self.leadership.tick_if_due(self.now, &mut self.node, &self.group, &self.shared.metrics);
                self.node.campaign_in_turn();
            }
        }

        if self.housekeeping.fire(self.now, HOUSEKEEPING_INTERVAL) {
            self.run_housekeeping();
        }
        if self.leadership.is_primary() && self.lease_expiry.begin_scan(self.now) {
            self.shared.lessor().scan(self.now);
            self.propose_lease_checkpoints();
        }
    }

    /// Runs the retries, timeouts and samples that need no exact time.
    fn run_housekeeping(&mut self) {
        self.lease_calls.retry_all();
        self.leadership.speed_up_first_election(self.now, &mut self.node, || {
            self.group.reaches_most_voters(|id| self.shared.connections.is_up_for(id, Duration::ZERO))
        });
        if let Some(context) = self.reads.retry(self.now, || self.shared.next_request_id()) {
            self.node.read_index(context);
        }

        if let Some(cutoff) = self.now.checked_sub(self.config.request_timeout()) {
            self.expire_proposals(cutoff);
            if self.reads.expire(cutoff) {
                self.shared.metrics.slow_reads.inc();
            }
        }

        *lock(&self.shared.stats) = (self.proposals.len(), self.node.log_stats());
        self.publish_disk_waits();
        self.shared.metrics.installing.set(i64::from(self.upkeep.installer.is_replacing()));
        self.shared.metrics.snapshot_size.set(self.store.snapshot_bytes() as i64, self.config.quota.bytes());

        self.propose_auto_compaction();
        self.repair_housekeeping();
        self.advance_past_damaged_log();
        self.follower_lag.report(self.now, &self.node);
    }

    fn publish_disk_waits(&mut self) {
        let status = self.node.status();
        let awaits_checkpoint =
            self.upkeep.memory.stalls_writes(&self.store) || self.long_entry.awaits_fork();
        *lock(&self.shared.disk_waits) = [
            (status.persisted < status.last).then_some(status.persisted),
            awaits_checkpoint.then(|| self.shared.metrics.store_syncs.get_sample_count()),
        ];
    }

    fn has_leader(&self) -> bool {
        self.node.status().leader != 0
    }

    fn request_read_index(&mut self) {
        if self.has_leader()
            && let Some(context) = self.reads.begin(self.now, || self.shared.next_request_id())
        {
            self.node.read_index(context);
        }
    }

    /// Lets the linearizable reads proceed whose read index is applied.
    fn release_reads(&mut self) {
        assert!(self.batch.is_empty(), "a linearizable read sees every entry up to its read index");

        for (context, index) in self.raft_output.reads.drain(..) {
            self.reads.confirm(context, index, self.now);
        }
        self.reads.release(self.store.applied().0, self.now);
        self.reads.release_early(|need, index| match need {
            Need::AllEntries => false,
            Need::Revocations(lease) => !self.apply_queue.may_revoke(lease, index),
            Need::Progress => self.long_entry.makes_progress(),
        });
    }

    /// Reacts to a new leader, and to a change of this member's role. Returns whether there is a new leader.
    fn observe_leadership(&mut self) -> bool {
        let (status, metrics) = (self.node.status(), &self.shared.metrics);
        let has_new_leader = self.leadership.observe_leader(self.now, &status, self.group.own_id, metrics);
        if has_new_leader {
            metrics.reads_failed.inc_by(self.reads.leader_changed());
            self.proposals.leader_changed();
            self.repeat_attributes();
        }

        let (_, applied_term) = self.store.applied();
        if self.leadership.observe_applied_term(applied_term) {
            self.fail_proposals_before(applied_term);
        }
        match self.leadership.observe_role(&status, applied_term) {
            Some(RoleChange::Promoted) => {
                self.version.schedule_check(self.now);
                self.shared.lessor().promote(self.now, self.config.election);
            }
            Some(RoleChange::Demoted) => self.shared.lessor().demote(),
            None => {}
        }

        if !self.transfers.is_empty() {
            let cutoff = self.now.saturating_sub(self.config.request_timeout());
            self.transfers.respond_to_finished(status.leader, cutoff);
        }
        has_new_leader
    }

    /// Shows raft's position and the store's size to the handles.
    fn publish_status(&mut self) {
        let status = self.node.status();
        let (applied, applied_term) = self.store.applied();
        let before = self.shared.member_status();
        assert!(applied <= status.commit, "only committed entries are applied");
        assert!(status.commit >= before.commit, "the commit index only grows");
        assert!(status.term >= before.term, "the term only grows");

        let db_size_in_use = quota::db_size_in_use(&self.store);
        self.size_samples.record(self.now, db_size_in_use);
        self.shared.status.set_earlier_size(self.size_samples.earlier());

        let member_status = MemberStatus {
            leader: status.leader,
            term: status.term,
            last_index: status.last,
            commit: status.commit,
            applied,
            applied_term,
            db_size: quota::db_size(&self.store),
            db_size_in_use,
            no_space: self.state.alarms.is_raised_by(self.group.own_id, AlarmType::Nospace),
            is_learner: self.group.is_learner(),
            ..MemberStatus::default()
        };

        if !self.group.is_sole_member() {
            *lock(&self.shared.progress) = self.node.progress();
        }
        if let Some(feed) = &self.entry_feed {
            feed.published(&self.store, status.persisted);
        }

        self.shared.set_in_long_entry(self.long_entry.makes_progress());
        let reads_are_local = leadership::reads_are_local(&status, applied_term, &self.group);
        let leader_is_lost = status.leader == 0 && self.leadership.is_leader_lost(self.now);
        self.shared.publish_status(&member_status, reads_are_local, leader_is_lost);
    }

    /// An anonymous handle to this core.
    pub fn handle(&self) -> Handle {
        Handle::new(Arc::clone(&self.shared))
    }

    /// Returns the feed from which a backup reads the applied entries. Call it before the first step.
    pub fn tap(&mut self, clock: Arc<dyn WallClock>) -> Arc<EntryFeed> {
        let feed = EntryFeed::new(&self.config, &self.store, &self.node, clock);
        Arc::clone(self.entry_feed.insert(Arc::new(feed)))
    }

    /// A descriptor that becomes readable when the log needs a step. None if steps do the log's I/O themselves.
    pub fn event_fd(&self) -> Option<BorrowedFd<'_>> {
        self.node.event_fd()
    }

    /// The latest time for the next step.
    pub fn deadline(&self) -> Duration {
        if self.has_more_to_apply() {
            return self.now;
        }
        let timers = self.leadership.next_tick_at().min(self.housekeeping.due_at);
        // Most upkeep waits while the store is forked.
        self.upkeep
            .deadline(&self.store, &self.node)
            .filter(|_| !self.store.is_forked())
            .map_or(timers, |upkeep| upkeep.min(timers))
    }

    /// Takes the output for the transport, if there is any.
    pub fn take_outgoing(&mut self) -> Option<Outgoing> {
        self.peers.take_outgoing()
    }

    /// Whether this member was removed from the cluster and should shut down now.
    pub fn is_removed(&self) -> bool {
        self.peers.must_stop(self.now)
    }

    /// Whether this member is the raft leader.
    pub fn is_leader(&self) -> bool {
        self.node.status().is_leader
    }

    /// Starts a leadership transfer before a shutdown, and returns how long to wait for it. None if this member does
    /// not lead or has no successor.
    pub fn hand_over(&mut self) -> Option<Duration> {
        let successor = transfers::best_successor(&self.node, &self.group)?;
        log::info!("transferee-member-id":% = format!("{successor:x}"); "leadership transfer starting");
        self.node.transfer_leader(successor);
        Some(self.config.election)
    }

    /// Rejects new requests, makes the accepted ones durable, and responds to those that commit. Requests that do not
    /// fit on a full disk are never acknowledged.
    pub fn close(&mut self, now: Duration) -> Result<(), Fatal> {
        self.shared.close();
        self.is_closing = true;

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
        match self.node.flush() {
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
        self.shared.close();
        self.shared.inbox.swap(&mut self.input);
    }
}
