//! Connects the repair of a damaged store to the rest of the member: damage reports, waiting requests, leadership
//! and the alarm.
//!
//! CORRUPT stops the writes of the whole cluster, so it is raised only once data counts as lost.

use std::time::Duration;

use trilith_proto::etcdserverpb::AlarmType;
use trilith_proto::raftpb::{
    ConfChange, ConfChangeType, ConfState, Message, MessageType, Snapshot, SnapshotMetadata,
};
use trilith_rpc::status::{self, Code, Status};

use super::Core;
use crate::error::Fatal;

impl Core {
    /// Passes the damage that readers, jobs and the writer have found to the repair.
    pub(super) fn report_damage(&mut self) {
        for damage in self.store.take_damage() {
            self.upkeep.repairer.add(damage, &mut self.upkeep.scrubber);
            self.upkeep.log_scrubber.hurry();
            if self.unrepairable_code().is_some() {
                self.raise_damage_alarm();
            }
        }
    }

    /// Advances the repair by one step of the core. Does next to nothing while the store is intact.
    pub(super) fn repair_step(&mut self) -> Result<(), Fatal> {
        self.report_damage();
        let blocking_page = self.upkeep.compactor.blocking_page();
        if let Some(code) = self.unrepairable_code() {
            self.damage.wake_requests(self.now, Some(code));
            if blocking_page.is_some_and(|page| self.upkeep.repairer.has_given_up(page)) {
                self.upkeep.compactor.fail_if_blocked(&mut self.responses);
            }
        }
        if !self.upkeep.repairer.is_damaged() || self.store.is_forked() {
            return Ok(());
        }

        let peers = || self.group.peers(|id| self.shared.connections.is_up_for(id, Duration::ZERO));
        if self.upkeep.repairer.step(self.now, &mut self.store, peers)? {
            self.retry_after_damage();
            if blocking_page.is_some_and(|page| !self.upkeep.repairer.is_pending(page)) {
                self.upkeep.compactor.unblock();
            }
        }
        self.fetch_store_if_needed();

        // Without a leader, or while a snapshot may be on its way, failed attempts do not show that data is lost.
        let is_excused = !self.has_leader() || self.awaits_store();
        if self.upkeep.repairer.check_data_loss(self.now, !self.group.is_sole_member(), is_excused) {
            self.raise_damage_alarm();
        }

        let repairer = &mut self.upkeep.repairer;
        if repairer.has_caught_up(&self.upkeep.scrubber) {
            self.upkeep.compactor.unblock();
            repairer.verify(&mut self.store, &mut self.upkeep.scrubber);
        }

        self.peers.outgoing.repairs.append(&mut repairer.outbox.calls);
        self.shared.set_damaged(repairer.is_damaged());
        Ok(())
    }

    /// The error code for requests that meet damage which no repair is expected to fix. None if they may wait for the
    /// repair. In a cluster, the code tells the client to try another member.
    fn unrepairable_code(&self) -> Option<Code> {
        match self.group.is_sole_member() {
            true => Some(Code::Internal),
            false => self.upkeep.repairer.is_lost().then_some(Code::Unavailable),
        }
    }

    /// Lets the requests and the entry that have met damage try again.
    fn retry_after_damage(&mut self) {
        let error = self.unrepairable_code();
        self.damage.wake_requests(self.now, error);
        self.damage.resume_entries(|page| self.upkeep.repairer.is_pending(page));
    }

    /// Runs the retries and timeouts of everything that waits for the repair.
    pub(super) fn repair_housekeeping(&mut self) {
        self.retry_after_damage();
        if let Some(cutoff) = self.now.checked_sub(self.config.request_timeout()) {
            self.damage.expire_responses(cutoff);
        }

        let is_stuck = self.damage.is_stalled_for(self.config.election, self.now);
        if is_stuck || self.awaits_store() {
            self.yield_leadership();
        }

        if self.damage.take_compaction_retry(self.now) && self.unrepairable_code().is_none() {
            self.upkeep.compactor.unblock();
        }

        // An election may need this member to apply a conf change.
        if self.leadership.is_leader_lost(self.now) {
            self.upkeep.installer.cancel_repair();
        }
    }

    /// Whether committed entries must wait for the repair.
    pub(super) fn awaits_repair(&self) -> bool {
        self.damage.awaited_page().is_some() || self.awaits_store()
    }

    /// Whether a snapshot that replaces the damaged store is requested or being built.
    pub(super) fn awaits_store(&self) -> bool {
        self.upkeep.repairer.fetch.is_waiting() || self.upkeep.installer.is_repairing()
    }

    /// Asks the leader for a snapshot once single pages have failed for long enough.
    fn fetch_store_if_needed(&mut self) {
        let repairer = &mut self.upkeep.repairer;
        if !repairer.wants_store(self.damage.is_stalled()) {
            return;
        }

        let status = self.node.status();
        if status.leader == 0 && repairer.fetch.is_waiting() {
            repairer.fetch.back_off(self.now);
        }
        if status.leader == 0 || !self.upkeep.installer.is_idle() || !repairer.fetch.poll(self.now) {
            return;
        }

        // Only a leader sends snapshots, so a damaged leader must step down first.
        if status.is_leader {
            repairer.fetch.back_off(self.now);
            self.yield_leadership();
        } else {
            repairer.fetch.ask(self.now, status.leader, self.store.applied().0, &mut repairer.outbox);
        }
    }

    /// Transfers leadership to a connected voter, because this member cannot apply entries.
    fn yield_leadership(&mut self) {
        if !self.is_leader() {
            return;
        }

        let is_eligible =
            |id| self.group.has_voter(id) && self.shared.connections.is_up_for(id, Duration::ZERO);
        let voters = || self.group.peers(is_eligible);
        if let Some(successor) = self.damage.next_successor(self.now, self.config.election, voters) {
            log::warn!("transferee-member-id":% = format!("{successor:x}");
                "transferring leadership: this member waits for the repair of its database file, or for disk space");
            self.node.transfer_leader(successor);
        }
    }

    /// Sends a snapshot to a damaged peer, unless one is on its way. The peer repeats its request until it has one.
    pub(super) fn send_store(&mut self, to: u64, min_index: u64) -> Result<(), Status> {
        if !self.is_leader() {
            return Err(status::NOT_LEADER);
        }
        let repairer = &mut self.upkeep.repairer;
        if repairer.is_failing() || repairer.transfers.has_failed(self.now, to) {
            return Err(Status::internal("the leader cannot send its database at present"));
        }

        let (index, term) = self.store.applied();
        if index >= min_index && repairer.transfers.begin(to) {
            let conf_state = Some(self.group.conf_state.clone());
            let metadata = Some(SnapshotMetadata { index: Some(index), term: Some(term), conf_state });
            self.raft_output.messages.push(Message {
                r#type: Some(MessageType::MsgSnap as i32),
                from: Some(self.group.own_id),
                to: Some(to),
                term: Some(self.node.status().term),
                snapshot: Some(Snapshot { metadata, data: None }),
                ..Message::default()
            });
        }
        Ok(())
    }

    /// Gives raft the effect of the conf changes that a store has skipped without raft installing it as a snapshot.
    pub(super) fn catch_up_conf_state(&mut self, old: &ConfState) {
        let new = &self.group.conf_state;
        let voters = new.voters.iter().filter(|id| !old.voters.contains(id));
        let learners = new.learners.iter().filter(|id| !old.learners.contains(id));
        let is_gone = |id: &&u64| !new.voters.contains(id) && !new.learners.contains(id);
        let removed = old.voters.iter().chain(&old.learners).filter(is_gone);

        // Additions come first, because raft cannot remove its last voter.
        let changes = (voters.map(|id| (ConfChangeType::ConfChangeAddNode, id)))
            .chain(learners.map(|id| (ConfChangeType::ConfChangeAddLearnerNode, id)))
            .chain(removed.map(|id| (ConfChangeType::ConfChangeRemoveNode, id)));
        for (kind, &id) in changes {
            let change = ConfChange { r#type: Some(kind as i32), node_id: Some(id), ..ConfChange::default() };
            self.node.apply_conf_change(Some(&change));
        }
    }

    fn raise_damage_alarm(&mut self) {
        if !self.state.alarms.is_raised_by(self.group.own_id, AlarmType::Corrupt) {
            self.damage.alarm.set_raised(true, &self.config);
            self.raise_alarm(AlarmType::Corrupt);
        }
    }
}
