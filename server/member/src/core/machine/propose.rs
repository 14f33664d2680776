//! The path into the log: submits proposals to raft, creates the member's internal ones, and routes their results.
//!
//! Components decide whether a command is due. It is proposed here under a [`Purpose`], by which
//! [`Core::complete_proposal`] later returns the result to the same component.

use std::time::Duration;

use trilith_proto::etcdserverpb::{AlarmType, CompactionRequest, LeaseRevokeRequest};
use trilith_proto::membershippb::{Attributes, ClusterMemberAttrSetRequest};
use trilith_proto::raftpb::{Message, MessageType};
use trilith_rpc::status::{self, Status};
use trilith_state::apply::command::{self, Command, v2};
use trilith_state::apply::{Answer, members, quota};
use trilith_telemetry::metrics::Stopwatch;

use super::Core;
use crate::core::proposals::{Announcement, Payload, Purpose, Timing, Waiter};
use crate::core::{alarm, leases};
use crate::error::Fatal;

impl Core {
    /// Passes the backlog to raft. Without a leader, or under memory pressure, proposals keep waiting.
    pub(super) fn submit_proposals(&mut self) -> Result<(), Fatal> {
        if !self.proposals.has_backlog()
            || !self.has_leader()
            || self.stalls_writes()
            || self.is_paused_and_full()
        {
            return Ok(());
        }

        for dropped in self.proposals.submit_backlog(self.now, &mut self.node)? {
            self.shared.metrics.proposals_failed.inc();
            self.complete_proposal(dropped, Err(status::PROPOSAL_DROPPED));
        }
        self.send_responses();
        Ok(())
    }

    /// Whether writes must wait for the running checkpoint. On a full disk the wait might never end, and
    /// would block the deletes and compactions that free space.
    pub(super) fn stalls_writes(&mut self) -> bool {
        self.upkeep.memory.stalls_writes(&self.store) && !self.store.no_space()
    }

    /// Whether the message is a forwarded proposal that must wait for memory.
    pub(super) fn must_hold(&mut self, message: &Message) -> bool {
        message.r#type() == MessageType::MsgProp && self.stalls_writes() && self.is_leader()
    }

    /// Passes held proposals to raft once there is memory, or another leader to forward them to.
    pub(super) fn release_forwarded(&mut self) -> Result<(), Fatal> {
        if self.forwarded.is_empty() || !self.has_leader() || (self.is_leader() && self.stalls_writes()) {
            return Ok(());
        }
        while let Some(message) = self.forwarded.pop() {
            self.peers.deliver(self.now, message, &mut self.node)?;
        }
        Ok(())
    }

    /// Fails the proposals that started at or before `cutoff`.
    pub(super) fn expire_proposals(&mut self, cutoff: Duration) {
        self.forwarded.expire(cutoff);
        for (waiter, timing) in self.proposals.take_expired(cutoff) {
            self.shared.metrics.proposals_failed.inc();
            self.complete_proposal(waiter, Err(self.timeout_status(timing)));
        }
    }

    /// Fails the proposals that went to the leaders before `term`, once an entry of that term is applied. Those that
    /// survived the change of leader precede that entry, and have their results.
    ///
    /// The outcome of the others is unknown, so they are never proposed again: a former leader that is still running
    /// may yet forward them.
    pub(super) fn fail_proposals_before(&mut self, term: u64) {
        for waiter in self.proposals.take_proposed_before(term) {
            self.shared.metrics.proposals_failed.inc();
            self.complete_proposal(waiter, Err(status::TIMEOUT_LEADER_FAIL));
        }
        self.send_responses();
    }

    /// The error for a proposal that timed out. As in etcd, it names the likely cause.
    fn timeout_status(&self, timing: Timing) -> Status {
        if timing.proposed.is_none() {
            // With a leader, only a lack of room keeps a write out of the log.
            return if self.has_leader() { status::TOO_MANY_REQUESTS } else { status::DEADLINE_EXCEEDED };
        }
        if self.leadership.was_failing_over(timing.started) {
            return status::TIMEOUT_LEADER_FAIL;
        }

        let stayed_up = |id| self.shared.connections.is_up_for(id, self.now.saturating_sub(timing.started));
        let was_connected = match self.node.status().leader {
            0 => true,
            leader if leader == self.group.own_id => self.group.reaches_most_members(stayed_up),
            leader => stayed_up(leader),
        };
        if was_connected { status::TIMEOUT } else { status::TIMEOUT_CONNECTION_LOST }
    }

    /// Queues a result for its client, or passes it to the component that asked for the proposal.
    pub(super) fn complete_proposal(&mut self, waiter: Waiter, response: Answer) {
        let purpose = match waiter {
            Waiter::Client(responder) => return self.responses.push(responder, response),
            Waiter::Internal { purpose, kind, mut stopwatch } => {
                self.shared.metrics.observe_proposal(kind, &response, stopwatch.lap());
                purpose
            }
        };

        match purpose {
            Purpose::Alarm(alarm) => {
                self.pending_alarms.proposal_finished(alarm, response.is_ok(), &mut self.responses)
            }
            Purpose::AutoCompaction(revision) => {
                self.upkeep.auto_compaction.finish(self.now, revision, &response)
            }
            Purpose::Disarm => {
                self.damage.alarm.disarm = Announcement::Done;
                if response.is_ok() && self.upkeep.repairer.may_disarm() {
                    self.damage.alarm.set_raised(false, &self.config);
                }
            }
            Purpose::Attributes => self.attributes.finish(response.is_ok()),
            Purpose::ClusterVersion => self.version.proposal_finished(),
            Purpose::Revoke(lease) => {
                self.lease_expiry.revoke_finished();
                if let Some(audit) = &self.shared.activity.audit {
                    let status = response.as_ref().err().unwrap_or(&status::OK);
                    audit.lease_expired(lease, status, self.store.view().revision());
                }
                match response {
                    Ok(_) => self.shared.metrics.leases_expired.inc(),
                    Err(_) => self.shared.lessor().revoke_failed(lease),
                }
            }
            // The next checkpoint makes up for a lost one.
            Purpose::LeaseCheckpoint => {}
        }
    }

    /// Adds an internal proposal to the backlog. Its result reaches [`Core::complete_proposal`].
    fn propose(&mut self, purpose: Purpose, command: &Command) {
        let id = self.shared.next_request_id();
        let waiter = Waiter::Internal { purpose, kind: command.kind(), stopwatch: Stopwatch::start() };
        let entry = command::encode(id, self.state.internal_identity(), command);
        let needs_both_forms = self.version.may_have_old_members() && !self.group.is_sole_member();
        let data = match command {
            Command::ClusterMemberAttrSet(set) if self.version.has_old_members() => v2::encode(id, set),
            Command::ClusterMemberAttrSet(set) if needs_both_forms => {
                v2::combine(&v2::encode(id, set), &entry)
            }
            Command::ClusterVersionSet(set) if needs_both_forms => {
                v2::combine(&v2::encode_version(id, set), &entry)
            }
            _ => entry,
        };
        self.proposals.add(id, Payload::Request(data), waiter, self.now, None);
    }

    /// Creates the internal proposals that the current state calls for. Returns whether there were any.
    pub(super) fn propose_duties(&mut self) -> bool {
        let pending_before = self.proposals.len();
        self.propose_attributes();
        self.check_version();

        if self.attributes == Announcement::Done && self.version.is_known() && !self.damage.is_stalled() {
            self.shared.ready.send_replace(true);
        }

        self.propose_revocations();
        self.propose_disarm();
        self.propose_alarms();
        self.proposals.len() > pending_before
    }

    /// Publishes the member's name and client URLs, once after each start.
    fn propose_attributes(&mut self) {
        // The entry's form depends on the cluster version, which a new member has once it has applied its addition.
        if self.leadership.knows_leader() && self.group.is_member() && self.attributes.begin() {
            trilith_failpoint::hit("beforePublishing");
            let attributes =
                Attributes { name: self.config.name.clone(), client_urls: self.config.client_urls.clone() };
            let request = ClusterMemberAttrSetRequest {
                member_id: self.group.own_id,
                member_attributes: Some(attributes),
            };
            self.propose(Purpose::Attributes, &Command::ClusterMemberAttrSet(request));
        }
    }

    /// Publishes the attributes again if a previous leader got them. It may have dropped them, and the member would
    /// not be ready before the request timeout. A second entry does no harm.
    pub(super) fn repeat_attributes(&mut self) {
        for waiter in self.proposals.take_internal_in_flight(|purpose| purpose == Purpose::Attributes) {
            self.complete_proposal(waiter, Err(status::TIMEOUT_LEADER_FAIL));
        }
    }

    fn check_version(&mut self) {
        let ask_peers = || self.peers.outgoing.asks_versions = true;
        if self.leadership.is_primary()
            && let Some(command) = self.version.check(self.now, self.group.size() > 1, ask_peers)
        {
            self.propose(Purpose::ClusterVersion, &command);
        }
    }

    pub(super) fn propose_version(&mut self, lowest: Option<&str>) {
        if self.leadership.is_primary()
            && let Some(command) = self.version.update(lowest.and_then(members::parse_version))
        {
            self.propose(Purpose::ClusterVersion, &command);
        }
    }

    pub(super) fn propose_end_of_downgrade(&mut self) {
        if self.leadership.is_primary()
            && let Some(command) = self.version.end_downgrade()
        {
            self.propose(Purpose::ClusterVersion, &command);
        }
    }

    /// Revokes the leases that have expired.
    fn propose_revocations(&mut self) {
        // Under a CORRUPT alarm every revocation is rejected, and the retries would fill the log.
        if !self.leadership.is_primary()
            || self.is_log_in_reserve()
            || self.state.alarms.is_active(AlarmType::Corrupt)
        {
            return;
        }

        while let Some(id) = self.lease_expiry.begin_revoke(|| self.shared.lessor().next_due()) {
            self.propose(Purpose::Revoke(id), &Command::LeaseRevoke(LeaseRevokeRequest { id }));
        }
    }

    pub(super) fn propose_lease_checkpoints(&mut self) {
        if self.is_log_in_reserve() {
            return;
        }
        for _ in 0..leases::MAX_CHECKPOINT_ENTRIES_PER_SCAN {
            let Some(command) = leases::next_checkpoint(self.now, &mut self.shared.lessor()) else { return };
            self.propose(Purpose::LeaseCheckpoint, &command);
        }
    }

    pub(super) fn propose_auto_compaction(&mut self) {
        let (current, is_primary) = (self.store.view().revision(), self.leadership.is_primary());
        if let Some(revision) = self.upkeep.auto_compaction.begin(self.now, current, is_primary) {
            let request = CompactionRequest { revision, physical: false };
            self.propose(Purpose::AutoCompaction(revision), &Command::Compaction(request));
        }
    }

    /// Raises an alarm for this member, unless it is already active or pending.
    pub fn raise_alarm(&mut self, alarm: AlarmType) {
        if alarm != AlarmType::None && !self.state.alarms.is_raised_by(self.group.own_id, alarm) {
            self.pending_alarms.of(alarm).request();
        }
    }

    /// Disarms the alarm for damage once the data is back, and after any proposal that raises it.
    fn propose_disarm(&mut self) {
        if self.damage.alarm.is_raised()
            && self.upkeep.repairer.may_disarm()
            && self.damage.alarm.disarm == Announcement::Done
            && *self.pending_alarms.of(AlarmType::Corrupt) != Announcement::InFlight
        {
            *self.pending_alarms.of(AlarmType::Corrupt) = Announcement::Done;
            self.damage.alarm.disarm = Announcement::InFlight;
            self.propose(Purpose::Disarm, &alarm::deactivate(self.group.own_id, AlarmType::Corrupt));
        }
    }

    fn propose_alarms(&mut self) {
        if !self.has_leader() {
            return;
        }

        for alarm in [AlarmType::Nospace, AlarmType::Corrupt] {
            if !self.pending_alarms.of(alarm).begin() {
                continue;
            }
            if alarm == AlarmType::Nospace {
                let (quota, size) = (self.config.quota.bytes(), quota::db_size_in_use(&self.store));
                log::warn!("quota-size-bytes" = quota, "database-size-bytes" = size;
                    "message exceeded backend quota; raising alarm");
            }
            self.propose(Purpose::Alarm(alarm), &alarm::activate(self.group.own_id, alarm));
        }
    }
}
