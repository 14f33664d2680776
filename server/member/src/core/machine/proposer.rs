//! The path into the log: submits proposals to raft, creates the member's internal ones, and routes their results.
//!
//! All proposals of a step enter the log as one batch. Components decide whether an internal command is due. It is
//! proposed here under a [`Purpose`], by which [`Proposer::complete`] later returns the result to the same component.
//!
//! The proposer only queues responses. The applier sends them, when no entry is unpublished.

use std::time::Duration;

use trilith_proto::etcdserverpb::{AlarmType, CompactionRequest, EmptyResponse, LeaseRevokeRequest};
use trilith_proto::membershippb::{Attributes, ClusterMemberAttrSetRequest};
use trilith_proto::raftpb::{Message, MessageType};
use trilith_rpc::response::Response;
use trilith_rpc::status::{self, Status};
use trilith_state::apply::command::{self, Command, v2};
use trilith_state::apply::{Applied, Outcome, members, quota};
use trilith_telemetry::metrics::Stopwatch;

use super::held_entries;
use super::replica::Replica;
use crate::config::Config;
use crate::core::alarm::{self, PendingAlarms};
use crate::core::forwarded::Forwarded;
use crate::core::leases::{self, LeaseExpiry};
use crate::core::peers::REMOVAL_GRACE_PERIOD;
use crate::core::proposals::{Announcement, Payload, Proposals, Purpose, Timing, Waiter};
use crate::core::shared::lock;
use crate::error::Fatal;
use crate::responses::ResponseQueue;

#[derive(Debug)]
pub(super) struct Proposer {
    pub(super) proposals: Proposals,
    pub(super) forwarded: Forwarded,
    pub(super) responses: ResponseQueue,

    // The member's own duties.
    pub(super) alarms: PendingAlarms,
    attributes: Announcement,
    /// The log began with only the entries of a founding, and the attributes have not been proposed yet.
    is_new_founder: bool,
    lease_expiry: LeaseExpiry,
}

impl Proposer {
    pub(super) fn new(config: &Config) -> Proposer {
        Proposer {
            proposals: Proposals::default(),
            forwarded: Forwarded::new(config.memory_budget),
            responses: ResponseQueue::default(),
            alarms: PendingAlarms::load(config),
            attributes: Announcement::Needed,
            is_new_founder: false,
            lease_expiry: LeaseExpiry::default(),
        }
    }

    /// Whether there are proposals for raft. Without a leader, or under memory pressure, they keep waiting.
    pub(super) fn can_submit(&self, replica: &mut Replica) -> bool {
        self.proposals.has_backlog() && replica.has_leader() && !held_entries::delays_proposals(replica)
    }

    /// Passes the backlog to raft.
    pub(super) fn submit(&mut self, replica: &mut Replica) -> Result<(), Fatal> {
        let Replica { now, node, shared, .. } = replica;
        let dropped = self.proposals.submit_backlog(*now, node, &mut lock(&shared.write_limits))?;
        for waiter in dropped {
            self.fail(replica, waiter, status::PROPOSAL_DROPPED);
        }
        Ok(())
    }

    /// Passes a peer's message to raft, unless it is a forwarded proposal that must wait for memory.
    pub(super) fn deliver_or_hold(&mut self, replica: &mut Replica, message: Message) -> Result<(), Fatal> {
        match message.r#type() == MessageType::MsgProp && holds_forwarded(replica) {
            true => self.forwarded.hold(replica.now, message),
            false => replica.peers.deliver(replica.now, message, &mut replica.node)?,
        }
        Ok(())
    }

    /// Passes held proposals to raft once there is memory, or another leader to forward them to.
    pub(super) fn release_forwarded(&mut self, replica: &mut Replica) -> Result<(), Fatal> {
        if self.forwarded.is_empty() || !replica.has_leader() || holds_forwarded(replica) {
            return Ok(());
        }
        while let Some(message) = self.forwarded.pop() {
            replica.peers.deliver(replica.now, message, &mut replica.node)?;
        }
        Ok(())
    }

    /// Fails the proposals that started at or before `cutoff`.
    pub(super) fn expire(&mut self, replica: &mut Replica, cutoff: Duration) {
        self.forwarded.expire(cutoff);
        for (waiter, timing) in self.proposals.take_expired(cutoff) {
            self.fail(replica, waiter, timeout_status(replica, timing));
        }
    }

    /// Fails the proposals that went to the leaders before `term`, once an entry of that term is applied. Those that
    /// survived the change of leader precede that entry, and have their results.
    ///
    /// The outcome of the others is unknown, so they are never proposed again: a former leader that is still running
    /// may yet forward them.
    pub(super) fn fail_proposals_before(&mut self, replica: &mut Replica, term: u64) {
        for waiter in self.proposals.take_proposed_before(term) {
            self.fail(replica, waiter, status::TIMEOUT_LEADER_FAIL);
        }
    }

    /// Stops the member, because a peer has applied its removal. The leader sends nothing more to a removed member, so
    /// that report may be the only result for a client that has asked this member to remove itself.
    pub(super) fn stop_as_removed(&mut self, replica: &mut Replica) {
        let waiters = self.proposals.take_removals_of(replica.group.own_id);
        let delay = if waiters.is_empty() { Duration::ZERO } else { REMOVAL_GRACE_PERIOD };
        replica.peers.stop_as_removed(replica.now + delay);

        for waiter in waiters {
            self.complete(replica, waiter, Ok(Response::of(&EmptyResponse {})));
        }
    }

    fn fail(&mut self, replica: &mut Replica, waiter: Waiter, error: Status) {
        replica.shared.metrics.proposals_failed.inc();
        self.complete(replica, waiter, Err(error));
    }

    /// Completes a request, or leaves its response with the component that it has to wait for. The entry of a deferred
    /// response must be the last published one.
    pub(super) fn route_outcome(&mut self, replica: &mut Replica, outcome: Applied, waiter: Option<Waiter>) {
        if matches!(outcome, Applied::OverQuota) {
            self.raise_alarm(replica, AlarmType::Nospace);
        }

        let Some(waiter) = waiter else { return };
        match (outcome, waiter) {
            (Applied::AfterCompaction(response), Waiter::Client(responder)) => {
                let revision = replica.store.view().compact_revision();
                replica.maintenance.compactor.respond_after(revision, responder, response);
            }
            (Applied::OverQuota, Waiter::Client(responder)) => {
                self.alarms.reject_over_quota(responder, &mut self.responses);
            }
            (Applied::Deferred(deferred), Waiter::Client(responder)) => {
                self.responses.push_deferred(responder, deferred, replica.store.reader().root());
            }
            (Applied::Put(_), waiter) => self.complete(replica, waiter, Ok(Response::of(&EmptyResponse {}))),
            (Applied::Deferred(_), _) => unreachable!("only a client wants a response"),
            (Applied::Long(_), _) => unreachable!("a long entry has no outcome before its job"),
            (Applied::OverQuota, waiter) => self.complete(replica, waiter, Err(status::NO_SPACE)),
            (Applied::Done(response) | Applied::AfterCompaction(response), waiter) => {
                self.complete(replica, waiter, response);
            }
        }
    }

    /// Queues a result for its client, or passes it to the component that asked for the proposal.
    pub(super) fn complete(&mut self, replica: &mut Replica, waiter: Waiter, response: Outcome) {
        let purpose = match waiter {
            Waiter::Client(responder) => return self.responses.push(responder, response),
            Waiter::Internal { purpose, kind, mut stopwatch } => {
                replica.shared.metrics.observe_proposal(kind, &response, stopwatch.lap());
                purpose
            }
        };

        match purpose {
            Purpose::Alarm(alarm) => {
                self.alarms.proposal_finished(alarm, response.is_ok(), &mut self.responses)
            }
            Purpose::AutoCompaction(revision) => {
                replica.maintenance.auto_compaction.finish(replica.now, revision, &response)
            }
            Purpose::Disarm => {
                let is_resolved = response.is_ok() && replica.maintenance.repairer.may_disarm();
                self.alarms.finish_disarm(is_resolved, &replica.config);
            }
            Purpose::Attributes => self.attributes.finish(response.is_ok()),
            Purpose::ClusterVersion => replica.version.proposal_finished(),
            Purpose::Revoke(lease) => {
                self.lease_expiry.revoke_finished();
                if let Some(audit) = &replica.shared.activity.audit {
                    let status = response.as_ref().err().unwrap_or(&status::OK);
                    audit.lease_expired(lease, status, replica.store.view().revision());
                }
                match response {
                    Ok(_) => replica.shared.metrics.leases_expired.inc(),
                    Err(_) => replica.shared.lessor().revoke_failed(lease),
                }
            }
            // The next checkpoint makes up for a lost one.
            Purpose::LeaseCheckpoint => {}
        }
    }

    /// Adds an internal proposal to the backlog. Its result reaches [`Proposer::complete`].
    fn propose(&mut self, replica: &Replica, purpose: Purpose, command: &Command) {
        let id = replica.shared.next_request_id();
        let waiter = Waiter::Internal { purpose, kind: command.kind(), stopwatch: Stopwatch::start() };
        let entry = command::encode(id, replica.internal_identity(), command);
        let needs_both_forms = replica.version.may_have_old_members() && !replica.group.is_sole_member();
        let data = match command {
            Command::ClusterMemberAttrSet(set) if replica.version.has_old_members() => v2::encode(id, set),
            Command::ClusterMemberAttrSet(set) if needs_both_forms => {
                v2::combine(&v2::encode(id, set), &entry)
            }
            Command::ClusterVersionSet(set) if needs_both_forms => {
                v2::combine(&v2::encode_version(id, set), &entry)
            }
            _ => entry,
        };
        self.proposals.add(id, Payload::Request(data), waiter, replica.now, None);
    }

    /// Creates the internal proposals that the current state calls for. Returns whether there were any. The member
    /// does not become ready while it `is_stalled` by damage.
    pub(super) fn propose_duties(&mut self, replica: &mut Replica, is_stalled: bool) -> bool {
        let pending_before = self.proposals.len();
        self.propose_attributes(replica);
        self.check_version(replica);

        if self.attributes == Announcement::Done && replica.version.is_known() && !is_stalled {
            replica.shared.ready.send_replace(true);
        }

        self.propose_revocations(replica);
        self.propose_alarms(replica);
        self.proposals.len() > pending_before
    }

    /// Publishes the member's name and client URLs, once after each start.
    fn propose_attributes(&mut self, replica: &Replica) {
        if self.attributes == Announcement::Done {
            return;
        }

        // The attributes prove to all peers that this member has run, so its own log must show that first.
        let durable_term = replica.node.durable_term();
        if durable_term <= trilith_raft::FOUNDING_TERM {
            // The term is 0 while a snapshot replaces the log, which says nothing about a founding.
            self.is_new_founder |= durable_term == trilith_raft::FOUNDING_TERM && replica.group.is_member();
            return;
        }

        // Only before its own attributes can a founder see whether the cluster has earlier ones.
        if self.is_new_founder {
            let (_, applied_term) = replica.store.applied();
            if applied_term < replica.node.status().term {
                return;
            }
            self.is_new_founder = false;

            let listed = members::get(replica.store.view(), replica.group.own_id);
            if listed.ok().flatten().is_some_and(|own| own.has_started()) {
                replica.shared.status.set_refilled();
            }
        }

        // The entry's form depends on the cluster version, which a new member has once it has applied its addition.
        if replica.leadership.knows_leader() && replica.group.is_member() && self.attributes.begin() {
            trilith_failpoint::hit("beforePublishing");
            let attributes = Attributes {
                name: replica.config.name.clone(),
                client_urls: replica.config.client_urls.clone(),
            };
            let request = ClusterMemberAttrSetRequest {
                member_id: replica.group.own_id,
                member_attributes: Some(attributes),
            };
            self.propose(replica, Purpose::Attributes, &Command::ClusterMemberAttrSet(request));
        }
    }

    /// Publishes the attributes again if a previous leader got them. It may have dropped them, and the member would
    /// not be ready before the request timeout. A second entry does no harm.
    pub(super) fn repeat_attributes(&mut self, replica: &mut Replica) {
        for waiter in self.proposals.take_internal_in_flight(|purpose| purpose == Purpose::Attributes) {
            self.complete(replica, waiter, Err(status::TIMEOUT_LEADER_FAIL));
        }
    }

    fn check_version(&mut self, replica: &mut Replica) {
        let ask_peers = || replica.peers.outgoing.asks_versions = true;
        if replica.leadership.is_primary()
            && let Some(command) = replica.version.check(replica.now, replica.group.size() > 1, ask_peers)
        {
            self.propose(replica, Purpose::ClusterVersion, &command);
        }
    }

    pub(super) fn propose_version(&mut self, replica: &mut Replica, lowest: Option<&str>) {
        if replica.leadership.is_primary()
            && let Some(command) = replica.version.update(lowest.and_then(members::parse_version))
        {
            self.propose(replica, Purpose::ClusterVersion, &command);
        }
    }

    pub(super) fn propose_end_of_downgrade(&mut self, replica: &mut Replica) {
        if replica.leadership.is_primary()
            && let Some(command) = replica.version.end_downgrade()
        {
            self.propose(replica, Purpose::ClusterVersion, &command);
        }
    }

    /// Revokes the leases that have expired.
    fn propose_revocations(&mut self, replica: &Replica) {
        // Under a CORRUPT alarm every revocation is rejected, and the retries would fill the log.
        if !replica.leadership.is_primary()
            || replica.is_log_in_reserve()
            || replica.alarms.is_active(AlarmType::Corrupt)
        {
            return;
        }

        while let Some(id) = self.lease_expiry.begin_revoke(|| replica.shared.lessor().next_due()) {
            self.propose(replica, Purpose::Revoke(id), &Command::LeaseRevoke(LeaseRevokeRequest { id }));
        }
    }

    /// On the primary: finds expired leases and checkpoints the others, if a scan is due.
    pub(super) fn scan_leases(&mut self, replica: &Replica) {
        if !replica.leadership.is_primary() || !self.lease_expiry.begin_scan(replica.now) {
            return;
        }
        replica.shared.lessor().scan(replica.now);

        if replica.is_log_in_reserve() {
            return;
        }
        for _ in 0..leases::MAX_CHECKPOINT_ENTRIES_PER_SCAN {
            let Some(command) = leases::next_checkpoint(replica.now, &mut replica.shared.lessor()) else {
                return;
            };
            self.propose(replica, Purpose::LeaseCheckpoint, &command);
        }
    }

    pub(super) fn propose_auto_compaction(&mut self, replica: &mut Replica) {
        let (current, is_primary) = (replica.store.view().revision(), replica.leadership.is_primary());
        if let Some(revision) = replica.maintenance.auto_compaction.begin(replica.now, current, is_primary) {
            let request = CompactionRequest { revision, physical: false };
            self.propose(replica, Purpose::AutoCompaction(revision), &Command::Compaction(request));
        }
    }

    /// Raises an alarm for this member, unless it is already active or pending.
    pub(super) fn raise_alarm(&mut self, replica: &Replica, alarm: AlarmType) {
        if alarm != AlarmType::None && !replica.has_own_alarm(alarm) {
            self.alarms.of(alarm).request();
        }
    }

    fn propose_alarms(&mut self, replica: &Replica) {
        if replica.maintenance.repairer.may_disarm() && self.alarms.begin_disarm() {
            self.propose(
                replica,
                Purpose::Disarm,
                &alarm::deactivate(replica.group.own_id, AlarmType::Corrupt),
            );
        }
        if !replica.has_leader() {
            return;
        }

        for alarm in [AlarmType::Nospace, AlarmType::Corrupt] {
            if !self.alarms.of(alarm).begin() {
                continue;
            }
            if alarm == AlarmType::Nospace {
                let (quota, size) = (replica.config.quota.bytes(), quota::db_size_in_use(&replica.store));
                log::warn!("quota-size-bytes" = quota, "database-size-bytes" = size;
                    "message exceeded backend quota; raising alarm");
            }
            self.propose(replica, Purpose::Alarm(alarm), &alarm::activate(replica.group.own_id, alarm));
        }
    }
}

/// The error for a proposal that timed out. As in etcd, it names the likely cause.
fn timeout_status(replica: &Replica, timing: Timing) -> Status {
    if timing.proposed.is_none() {
        // With a leader, only a lack of room keeps a write out of the log.
        return if replica.has_leader() { status::TOO_MANY_REQUESTS } else { status::DEADLINE_EXCEEDED };
    }
    if replica.leadership.was_failing_over(timing.started) {
        return status::TIMEOUT_LEADER_FAIL;
    }

    let stayed_up = |id| replica.shared.connections.is_up_for(id, replica.now.saturating_sub(timing.started));
    let was_connected = match replica.node.status().leader {
        0 => true,
        leader if leader == replica.group.own_id => replica.group.reaches_most_members(stayed_up),
        leader => stayed_up(leader),
    };
    if was_connected { status::TIMEOUT } else { status::TIMEOUT_CONNECTION_LOST }
}

/// Whether forwarded proposals must wait here. A member that does not lead only passes them on.
fn holds_forwarded(replica: &mut Replica) -> bool {
    replica.is_leader() && held_entries::delays_proposals(replica)
}
