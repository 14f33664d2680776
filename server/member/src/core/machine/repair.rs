//! Connects the repair of a damaged store to the rest of the member: findings, waiting requests, leadership and the
//! alarm.
//!
//! CORRUPT stops the writes of the whole cluster, so it is raised only once data counts as lost.

use std::time::Duration;

use trilith_proto::etcdserverpb::AlarmType;
use trilith_proto::raftpb::{
    ConfChange, ConfChangeType, ConfState, Message, MessageType, Snapshot, SnapshotMetadata,
};

use super::Core;
use crate::error::Fatal;
use crate::status::{self, Code, Status};

/// A leader that applies nothing tries to hand over once in this many election timeouts.
const HAND_OVER_INTERVAL_TIMEOUTS: u32 = 3;
/// How often a compaction that met damage starts over while the repair goes on.
const COMPACTION_RETRY_INTERVAL: Duration = Duration::from_secs(10);

impl Core {
    /// Passes the damage that readers, jobs and the writer have found to the repair.
    pub(super) fn report_damage(&mut self) {
        for damage in self.store.take_damage() {
            self.upkeep.repairer.add(damage, &mut self.upkeep.scrubber);
            self.upkeep.log_scrubber.hurry();
            if self.repair_refusal().is_some() {
                self.raise_damage_alarm();
            }
        }
    }

    pub(super) fn repair_step(&mut self) -> Result<(), Fatal> {
        self.report_damage();
        let refusal = self.repair_refusal();
        if refusal.is_some() {
            self.repair_waits.drain(..).for_each(|wait| wait.end(self.now, refusal));
            self.upkeep.compactor.fail_if_blocked(&mut self.answers);
        }
        if !self.upkeep.repairer.is_damaged() || self.store.is_forked() {
            return Ok(());
        }
        let peers = || self.group.peers(|id| self.shared.connections.is_up_for(id, Duration::ZERO));
        if self.upkeep.repairer.step(self.now, &mut self.store, peers)? {
            self.retry_after_damage();
        }
        self.fetch_store_if_needed();
        let is_excused = !self.has_leader() || self.awaits_store();
        if self.upkeep.repairer.check_loss(self.now, !self.group.is_sole_member(), is_excused) {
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

    /// The code for requests that meet damage, unless they may wait for a repair. With peers it invites a retry.
    fn repair_refusal(&self) -> Option<Code> {
        match self.group.is_sole_member() {
            true => Some(Code::Internal),
            false => self.upkeep.repairer.is_lost().then_some(Code::Unavailable),
        }
    }

    fn retry_after_damage(&mut self) {
        let refusal = self.repair_refusal();
        self.repair_waits.drain(..).for_each(|wait| wait.end(self.now, refusal));
        if let Some(stall) = &mut self.stall {
            stall.awaited_page.take_if(|page| !self.upkeep.repairer.is_pending(*page));
        }
    }

    pub(super) fn repair_housekeeping(&mut self) {
        self.retry_after_damage();
        if let Some(stall) = &mut self.stall
            && let Some(cutoff) = self.now.checked_sub(self.config.request_timeout())
        {
            stall.expire(cutoff);
        }
        let is_stuck =
            self.stall.as_ref().is_some_and(|stall| self.now >= stall.since + self.config.election);
        if is_stuck || self.awaits_store() || self.long_entry.lacks_space() {
            self.yield_leadership();
        }
        if self.compaction_retry.fire(self.now, COMPACTION_RETRY_INTERVAL) && self.repair_refusal().is_none()
        {
            self.upkeep.compactor.unblock();
        }
        // An election may need this member to apply a conf change.
        if self.leadership.is_leader_lost(self.now) {
            self.upkeep.installer.cancel_repair();
        }
    }

    /// Whether committed entries must wait for the repair.
    pub(super) fn awaits_repair(&self) -> bool {
        self.stall.as_ref().is_some_and(|stall| stall.awaited_page.is_some()) || self.awaits_store()
    }

    pub(super) fn awaits_store(&self) -> bool {
        self.upkeep.repairer.fetch.is_waiting() || self.upkeep.installer.is_repairing()
    }

    fn fetch_store_if_needed(&mut self) {
        let repairer = &mut self.upkeep.repairer;
        if !repairer.wants_store(self.stall.is_some()) {
            return;
        }
        let status = self.node.status();
        if status.leader == 0 && repairer.fetch.is_waiting() {
            repairer.fetch.back_off(self.now);
        }
        if status.leader == 0 || !self.upkeep.installer.is_idle() || !repairer.fetch.poll(self.now) {
            return;
        }
        if status.is_leader {
            repairer.fetch.back_off(self.now);
            self.yield_leadership();
        } else {
            repairer.fetch.ask(self.now, status.leader, self.store.applied().0, &mut repairer.outbox);
        }
    }

    /// Transfers leadership. The voters take turns as the target, since one of them may be damaged as well.
    fn yield_leadership(&mut self) {
        let interval = HAND_OVER_INTERVAL_TIMEOUTS * self.config.election;
        if !self.is_leader() || !self.hand_over_timer.fire(self.now, interval) {
            return;
        }
        let is_eligible =
            |id| self.group.has_voter(id) && self.shared.connections.is_up_for(id, Duration::ZERO);
        let voters = self.group.peers(is_eligible).into_iter();
        if let Some(successor) = voters.min_by_key(|&id| (id <= self.last_successor, id)) {
            log::warn!("transferee-member-id":% = format!("{successor:x}");
                "transferring leadership: this member waits for the repair of its database file, or for disk space");
            self.last_successor = successor;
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
            self.damage_alarm.set_raised(true, &self.config);
            self.raise_alarm(AlarmType::Corrupt);
        }
    }
}
