//! The steppable core.
//!
//! `step(now)` takes in what came, drives raft as far as it goes without waiting for the disk, applies what was
//! committed as one batch, publishes the root (once for each 4 MiB of it), hands the changes to the hub and only then
//! answers. It never blocks and never draws a random number. It is told the time; a clock it reads only to show how long
//! entries take (`metrics`), which decides nothing.

use std::collections::VecDeque;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;
use trilith_engine::{Change, Store};
use trilith_proto::{etcdserverpb as pb, membershippb, raftpb};
use trilith_raft::{Body, Committed, Node, Output, RaftError};
use trilith_wal::WalError;

use super::LeaseAsked;
use super::alarm::Raising;
use super::install::Installing;
use super::leadership::Leadership;
use super::observations::Observations;
use super::peers::{Outgoing, Transfers};
use super::proposals::{OwnProposal, Purpose, Waiter, Waiters};
use super::reads::Reads;
use super::shared::{Facts, Handle, Inbox, Shared};
use super::version::ClusterVersion;
use crate::apply::alarm::Alarms;
use crate::apply::auth::Auth;
use crate::apply::command::{self, Command};
use crate::apply::conf_change::conf_change;
use crate::apply::{self, Answer, Applied, ApplyError, Context, members, quota, v2};
use crate::config::Config;
use crate::error::Fatal;
use crate::metrics::Stopwatch;
use crate::reply::Reply;
use crate::upkeep::auto_compaction::AutoCompaction;
use crate::upkeep::checkpoints::Checkpoints;
use crate::upkeep::compaction::Compaction;
use crate::upkeep::log_truncation::LogCut;
use crate::upkeep::pressure::Pressure;
use crate::upkeep::scrub::Scrubbing;
use crate::upkeep::shrink::Shrinking;
use crate::{lease, slow, status};

/// How often time-outs are looked for and the shared time moves on, at least.
const HOUSEKEEPING_INTERVAL: Duration = Duration::from_millis(100);
/// So many bytes of entries are applied and then published: what was held for them is let go before more is taken.
const PART_BYTES: usize = 4 << 20;
/// A step that has given this many bytes of answers applies no further entry: large reads in transactions then delay neither
/// heartbeats nor other requests.
const STEP_ANSWER_BYTES: usize = 1 << 20;
/// L4: revocations of expired leases under way at a time: so many that hundreds of thousands are gone in seconds, and few
/// enough that a write waits for some milliseconds behind them.
const REVOKES_MAX: usize = 512;

/// G5: election timeouts without a leader after which streams that insist on one end.
const LOST_AFTER: u32 = 3;

/// Something that every member does once, through the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Announcement {
    Needed,
    UnderWay,
    Done,
}

/// What waits to be proposed.
#[derive(Debug, Clone)]
enum Proposed {
    Request(Bytes),
    ConfChange(raftpb::ConfChange),
}

/// The core. Owned by one task.
#[derive(Debug)]
pub struct Core {
    pub(crate) node: Node,
    pub(crate) store: Store,
    pub(crate) shared: Arc<Shared>,
    pub(crate) config: Config,
    pub(crate) member_id: u64,
    pub(crate) conf_state: raftpb::ConfState,
    pub(crate) waiters: Waiters,
    pub(super) reads: Reads,
    /// Proposals that raft has not taken yet, since nobody leads.
    backlog: VecDeque<(u64, Proposed)>,
    pub(super) leadership: Leadership,
    publication: Announcement,
    pub(super) version: ClusterVersion,
    revokes_under_way: usize,
    pub(crate) alarms: Alarms,
    pub(super) auth: Auth,
    pub(super) raising: Raising,
    pub(crate) checkpoints: Checkpoints,
    pub(crate) pressure: Pressure,
    pub(crate) scrubbing: Scrubbing,
    pub(crate) shrinking: Shrinking,
    pub(crate) compaction: Compaction,
    pub(crate) auto_compaction: AutoCompaction,
    pub(super) transfers: Transfers,
    pub(super) outgoing: Outgoing,
    /// Calls for the leader.
    pub(super) lease_calls: Vec<LeaseAsked>,
    pub(super) installing: Installing,
    pub(crate) cut: LogCut,
    /// When to end, since this member was removed.
    pub(super) ends_at: Option<Duration>,
    /// When the next message of a peer that makes no sense is worth a warning.
    pub(super) complains_at: Duration,
    pub(crate) now: Duration,
    tick_at: Duration,
    housekeeping_at: Duration,
    lease_scan_at: Duration,
    pub(super) observations: Observations,
    /// Runs while entries are applied.
    watch: Stopwatch,
    // Buffers that keep their memory from step to step.
    pub(super) out: Output,
    inbox: Inbox,
    changes: Vec<Change>,
    pub(crate) answers: Vec<(oneshot::Sender<Answer>, Answer)>,
    /// Length of the answers that this step has given.
    answer_bytes: usize,
}

impl Core {
    pub(crate) fn new(
        node: Node,
        mut store: Store,
        shared: Arc<Shared>,
        config: Config,
        member_id: u64,
    ) -> Result<Core, Fatal> {
        let auth = Auth::restore(&mut store)?;
        shared.set_auth(auth.switch());
        let conf_state = members::conf_state(store.view())?;
        let version = ClusterVersion::new(store.view())?;
        let alarms = Alarms::restore(store.view())?;
        let auto_compaction = AutoCompaction::new(config.retention);
        let leadership = Leadership::new(&config);
        let mut core = Core {
            node,
            store,
            shared,
            config,
            member_id,
            conf_state,
            waiters: Waiters::default(),
            reads: Reads::default(),
            backlog: VecDeque::new(),
            leadership,
            publication: Announcement::Needed,
            version,
            revokes_under_way: 0,
            alarms,
            auth,
            raising: Raising::default(),
            checkpoints: Checkpoints::default(),
            pressure: Pressure::default(),
            scrubbing: Scrubbing::default(),
            shrinking: Shrinking::default(),
            compaction: Compaction::new(),
            auto_compaction,
            transfers: Transfers::default(),
            outgoing: Outgoing::default(),
            lease_calls: Vec::new(),
            installing: Installing::default(),
            cut: LogCut::default(),
            ends_at: None,
            complains_at: Duration::ZERO,
            now: Duration::ZERO,
            tick_at: Duration::ZERO,
            housekeeping_at: Duration::ZERO,
            lease_scan_at: Duration::ZERO,
            observations: Observations::default(),
            watch: Stopwatch::start(),
            out: Output::default(),
            inbox: Inbox::default(),
            changes: Vec::new(),
            answers: Vec::new(),
            answer_bytes: 0,
        };
        core.members_changed()?;
        core.publish_facts();
        Ok(core)
    }

    /// A handle to this core, without a caller.
    pub fn handle(&self) -> Handle {
        Handle::new(Arc::clone(&self.shared))
    }

    /// Readable when `step` should be called because of the log; None when steps themselves do the writing.
    pub fn event_fd(&self) -> Option<BorrowedFd<'_>> {
        self.node.event_fd()
    }

    /// When `step` should be called at the latest.
    pub fn deadline(&self) -> Duration {
        if self.has_more_to_apply() {
            return self.now;
        }
        let due = self.tick_at.min(self.housekeeping_at);
        let due = self.shrink_deadline().map_or(due, |step| due.min(step));
        self.compaction.deadline().map_or(due, |removal| due.min(removal))
    }

    /// Does what can be done without waiting. `now` never goes back.
    pub fn step(&mut self, now: Duration) -> Result<(), Fatal> {
        self.now = now;
        self.answer_bytes = 0;
        self.shared.set_now(now);
        self.take_inbox()?;
        self.keep_time();
        self.hand_out_lease_calls();
        self.watch_space();
        self.watch_damage();
        loop {
            self.ask_for_reads();
            self.propose_backlog()?;
            let mut progressed = self.node.poll(&mut self.out)?;
            self.observations.syncs.note(self.node.status().persisted, self.now);
            self.pair_snapshots()?;
            self.apply_committed()?;
            self.follow_leadership()?;
            self.follow_transfers();
            self.let_readers_through();
            progressed |= self.campaign_alone()? | self.announce()? | self.revoke_expired();
            progressed |= self.propose_alarms();
            progressed |= self.go_on_installing()?;
            self.outgoing.messages.append(&mut self.out.messages);
            if !progressed {
                break;
            }
        }
        self.shrink()?;
        self.publish_facts();
        Ok(())
    }

    fn take_inbox(&mut self) -> Result<(), Fatal> {
        let mut inbox = std::mem::take(&mut self.inbox);
        self.shared.take(&mut inbox);
        self.take_defragments(&mut inbox.defragments);
        for event in inbox.peers.drain(..) {
            self.take_peer_event(event)?;
        }
        inbox.snapshots.drain(..).try_for_each(|received| self.take_snapshot(received))?;
        for proposal in inbox.proposals.drain(..) {
            self.waiters.add_timed(proposal.id, proposal.started, proposal.watch, proposal.answer);
            self.backlog.push_back((proposal.id, Proposed::Request(proposal.data)));
        }
        for proposal in inbox.conf_changes.drain(..) {
            self.waiters.add(proposal.id, proposal.started, Waiter::Call(proposal.answer));
            self.backlog.push_back((proposal.id, Proposed::ConfChange(proposal.change)));
        }
        for transfer in inbox.transfers.drain(..) {
            self.begin_transfer(transfer);
        }
        self.lease_calls.append(&mut inbox.leases);
        self.reads.gather(&mut inbox.reads);
        self.inbox = inbox;
        Ok(())
    }

    fn keep_time(&mut self) {
        if self.now >= self.tick_at {
            let late = self.tick_at > Duration::ZERO && self.now >= self.tick_at + self.config.heartbeat;
            if late && self.leads() && !self.is_lone_voter() {
                self.heartbeats_late(self.tick_at);
            }
            self.node.tick();
            self.tick_at = self.now + self.config.heartbeat;
        }
        if self.now >= self.housekeeping_at {
            self.return_lease_calls();
            self.hasten_first_election();
            self.housekeeping_at = self.now + HOUSEKEEPING_INTERVAL;
            let node = &mut self.node;
            self.reads.retry(self.now, |context| node.read_index(context));
            if let Some(until) = self.now.checked_sub(self.config.request_timeout()) {
                self.expire_waiters(until);
                if self.reads.expire(until) {
                    self.shared.metrics.slow_reads.inc();
                }
            }
            self.shared.set_figures(self.waiters.len(), self.node.log_stats());
            self.shared.metrics.installing.set(i64::from(self.is_replacing()));
            self.compact_by_itself();
            self.watch_followers();
        }
        if self.leadership.primary_term != 0 && self.now >= self.lease_scan_at {
            self.lease_scan_at = self.now + lease::SCAN_INTERVAL;
            self.shared.lessor().scan(self.now);
            self.checkpoint_leases();
        }
    }

    /// Gives up proposals whose callers have gone away or have waited for too long. Those that raft has not taken yet
    /// are never proposed.
    fn expire_waiters(&mut self, until: Duration) {
        let ended = self.waiters.take_ended(until);
        if !ended.is_empty() {
            self.backlog.retain(|(id, _)| self.waiters.contains(*id));
        }
        for waiting in ended {
            self.shared.metrics.proposals_failed.inc();
            let status = match waiting.proposed.is_some() {
                true => self.timeout_status(waiting.started),
                // It never was in the log, and never will be.
                false => status::DEADLINE_EXCEEDED,
            };
            self.settle(waiting.waiter, Err(status));
        }
    }

    /// Hands an answer to its caller, or to the core where that has proposed it.
    pub(super) fn settle(&mut self, waiter: Waiter, answer: Answer) {
        let mut own = match waiter {
            Waiter::Call(sender) => {
                self.answer_bytes += answer.as_ref().map_or(0, |reply| reply.0.len());
                return self.answers.push((sender, answer));
            }
            Waiter::Core(own) => own,
        };
        self.shared.metrics.requested(own.kind, &answer, own.watch.lap());
        let next = if answer.is_ok() { Announcement::Done } else { Announcement::Needed };
        match own.purpose {
            Purpose::Alarm(alarm) => self.alarm_proposed(alarm, next),
            Purpose::AutoCompaction(revision) => self.compacted_by_itself(revision, &answer),
            Purpose::Publish => self.publication = next,
            Purpose::ClusterVersion => self.version.settled(),
            Purpose::Revoke(lease) => {
                self.revokes_under_way -= 1;
                match answer {
                    Ok(_) => self.shared.metrics.leases_expired.inc(),
                    Err(_) => self.shared.lessor().revoke_failed(lease),
                }
            }
            // The next one comes anyway.
            Purpose::LeaseCheckpoint => {}
        }
    }

    pub(crate) fn send_answers(&mut self) {
        for (sender, answer) in self.answers.drain(..) {
            // Whoever has gone away meanwhile does not mind.
            let _ = sender.send(answer);
        }
    }

    /// Proposes something of the core's own.
    pub(crate) fn propose_own(&mut self, purpose: Purpose, command: &Command) {
        let id = self.shared.next_request_id();
        let own = OwnProposal { purpose, kind: command.kind(), watch: Stopwatch::start() };
        self.waiters.add(id, self.now, Waiter::Core(own));
        let data = match command {
            Command::ClusterMemberAttrSet(set) if self.version.has_old_members() => v2::encode(id, set),
            _ => command::encode(id, self.own_identity(), command),
        };
        self.backlog.push_back((id, Proposed::Request(data)));
    }

    /// Z5: without a leader, proposals wait here for as long as their callers do. So does a change of the group until
    /// this leader has applied the previous one.
    fn propose_backlog(&mut self) -> Result<(), Fatal> {
        if self.backlog.is_empty() || !self.has_leader() || self.holds_back() {
            return Ok(());
        }
        let leads = self.leads();
        for (id, proposed) in std::mem::take(&mut self.backlog) {
            let Some(waiting) = self.waiters.get_mut(id) else { continue };
            if matches!(proposed, Proposed::ConfChange(_)) && self.node.is_changing_group() {
                self.backlog.push_back((id, proposed));
                continue;
            }
            // While leadership is handed over the core must not make its own proposals again at once: no step would end.
            let later = waiting.waiter.can_wait().then(|| proposed.clone());
            let taken = match proposed {
                _ if waiting.waiter.is_obsolete(leads) => Err(RaftError::Dropped),
                Proposed::Request(data) => self.node.propose(data),
                Proposed::ConfChange(change) => self.node.propose_conf_change(change),
            };
            match taken {
                Ok(()) => waiting.proposed = Some(self.now),
                Err(RaftError::Dropped) => match later {
                    Some(proposed) => self.backlog.push_back((id, proposed)),
                    None => {
                        self.shared.metrics.proposals_failed.inc();
                        let waiter = self.waiters.take(id).expect("it was there before the proposal");
                        self.settle(waiter, Err(status::PROPOSAL_DROPPED));
                    }
                },
                Err(error) => return Err(error.into()),
            }
        }
        self.send_answers();
        Ok(())
    }

    fn ask_for_reads(&mut self) {
        if self.node.status().leader == 0 {
            return;
        }
        let shared = &self.shared;
        if let Some(context) = self.reads.begin(self.now, || shared.next_request_id()) {
            self.node.read_index(context);
        }
    }

    fn let_readers_through(&mut self) {
        for (context, index) in self.out.reads.drain(..) {
            self.reads.confirm(context, index, self.now);
        }
        self.reads.release(self.store.applied().0, self.now);
    }

    /// Whether the last step has left committed entries to the next one.
    pub fn has_more_to_apply(&self) -> bool {
        !self.out.committed.is_empty() && !self.is_replacing()
    }

    /// Applies what was committed, publishes it, in parts if it is much (as after a start), and then answers.
    fn apply_committed(&mut self) -> Result<(), Fatal> {
        if self.is_replacing() || self.answer_bytes >= STEP_ANSWER_BYTES {
            return Ok(());
        }
        let (mut last, mut bytes) = (None, 0);
        let mut committed = std::mem::take(&mut self.out.committed);
        if !committed.is_empty() {
            (self.watch, self.observations.applying) = (Stopwatch::start(), Duration::ZERO);
        }
        let mut entries = committed.drain(..);
        for entry in entries.by_ref() {
            let (applied, _) = self.store.applied();
            let (index, term) = (entry.index, entry.term);
            if index <= applied {
                continue;
            }
            if let Body::Normal(data) = &entry.body {
                bytes += data.len();
            }
            self.apply_entry(entry, applied).map_err(|error| Fatal::Entry { index, term, error })?;
            self.store.set_applied(index, term);
            last = Some(index);
            if bytes >= PART_BYTES {
                (last, bytes) = (None, 0);
                self.publish_applied(index);
            }
            if self.answer_bytes >= STEP_ANSWER_BYTES {
                break;
            }
        }
        let rest: Vec<_> = entries.collect();
        committed.extend(rest);
        self.out.committed = committed;
        if let Some(index) = last {
            self.publish_applied(index);
        }
        self.send_answers();
        Ok(())
    }

    /// Everything up to an entry is applied: readers may see it, and what was held for it may go.
    fn publish_applied(&mut self, index: u64) {
        self.node.applied(index);
        self.cut_log(index);
        self.note_store_changed();
        self.shared.set_auth(self.auth.switch());
        trilith_failpoint::hit("beforeWritebackBuf");
        self.store.publish();
        trilith_failpoint::hit("afterWritebackBuf");
        self.publish_facts();
        if !self.changes.is_empty() {
            self.shared.hub().publish(std::mem::take(&mut self.changes));
        }
        trilith_failpoint::hit("trilithBeforeAnswers");
    }

    fn apply_entry(&mut self, entry: Committed, applied: u64) -> Result<(), ApplyError> {
        if entry.index != applied + 1 {
            return Err(ApplyError::Broken(format!("the entry before it that was applied is {applied}")));
        }
        match entry.body {
            // A leader's first entry.
            Body::Normal(data) if data.is_empty() => Ok(()),
            Body::Normal(_)
                if self.leadership.elected.is_none() && trilith_failpoint::bug("bugSkipOnReplay") =>
            {
                Ok(())
            }
            Body::Normal(data) => {
                trilith_failpoint::hit("beforeApplyOneEntryNormal");
                self.apply_request(data, entry.index, entry.term)
            }
            Body::ConfChange(change) => {
                trilith_failpoint::hit("beforeApplyOneConfChange");
                self.apply_conf_change(&change)
            }
        }
    }

    fn apply_request(&mut self, data: Bytes, index: u64, term: u64) -> Result<(), ApplyError> {
        self.checkpoints.add_entry(data.len());
        let request = command::decode(data.clone())?;
        let Some(command) = request.command else { return Ok(()) };
        let (waiter, times) = self.waiters.take_timed(request.id);
        let again = (waiter.is_none() && trilith_failpoint::bug("bugApplyTwice")).then(|| command.clone());
        let mut context = Context {
            header: self.shared.header(0, term),
            now: self.now,
            index,
            identity: request.identity,
            wanted: waiter.as_ref().is_some_and(Waiter::is_wanted),
            lessor: self.shared.lessor_cell(),
            alarms: &mut self.alarms,
            auth: &mut self.auth,
            logins: &self.shared.logins,
            quota: self.config.quota,
            keeps_checkpoints: self.config.lease_checkpoint_persist,
            metrics: &self.shared.metrics,
            changes: &mut self.changes,
        };
        let kind = command.kind();
        let compacts = matches!(command, Command::Compaction(_));
        let sets_version = matches!(command, Command::ClusterVersionSet(_) | Command::DowngradeInfoSet(_));
        if compacts {
            trilith_failpoint::hit("compactBeforeCommitScheduledCompact");
        }
        let applied = apply::apply(&mut self.store, command, &mut context)?;
        if let Some(command) = again {
            apply::apply(&mut self.store, command, &mut context)?;
        }
        if compacts {
            trilith_failpoint::hit("compactAfterCommitScheduledCompact");
            self.compaction.want();
        }
        if sets_version {
            self.version_changed()?;
        }
        let refused = matches!(applied, Applied::Done(Err(_)) | Applied::AfterCompaction(Err(_)));
        let took = self.watch.lap();
        self.observations.applying += took;
        self.shared.metrics.applied(kind, !refused, took);
        self.trace_entry(times, index, took, &data);
        if took > self.config.slow_apply {
            slow::entry(&self.shared.metrics, took, self.config.slow_apply, data, &applied);
        }
        match (applied, waiter) {
            (Applied::AfterCompaction(answer), Some(Waiter::Call(sender))) => {
                let revision = self.store.view().compact_revision();
                self.compaction.answer_after(revision, sender, answer);
            }
            (Applied::OverQuota, waiter) => self.over_quota(waiter),
            (Applied::Done(answer) | Applied::AfterCompaction(answer), Some(waiter)) => {
                self.settle(waiter, answer);
            }
            (_, None) => {}
        }
        Ok(())
    }

    /// M11: a rejected change still goes to raft, as none.
    fn apply_conf_change(&mut self, change: &raftpb::ConfChange) -> Result<(), ApplyError> {
        let outcome = conf_change(&mut self.store, change, self.config.max_learners)?;
        let goes_on = outcome.is_ok() && !trilith_failpoint::bug("bugLoseConfChange");
        self.conf_state = self.node.apply_conf_change(goes_on.then_some(change));
        members::put_conf_state(&mut self.store, &self.conf_state)?;
        if outcome.is_ok() {
            self.members_changed()?;
        }
        if let Some(waiter) = change.id.and_then(|id| self.waiters.take(id)) {
            self.settle(waiter, outcome.map(|()| Reply::of(&pb::EmptyResponse {})));
        }
        Ok(())
    }

    /// Publishes the member's name and URLs; as leader, looks after the cluster's version. Whether it proposed.
    fn announce(&mut self) -> Result<bool, Fatal> {
        let mut proposed = false;
        if self.publication == Announcement::Needed && self.leadership.leader != 0 {
            trilith_failpoint::hit("beforePublishing");
            self.publication = Announcement::UnderWay;
            let attributes = membershippb::Attributes {
                name: self.config.name.clone(),
                client_urls: self.config.client_urls.clone(),
            };
            let request = membershippb::ClusterMemberAttrSetRequest {
                member_id: self.member_id,
                member_attributes: Some(attributes),
            };
            self.propose_own(Purpose::Publish, &Command::ClusterMemberAttrSet(request));
            proposed = true;
        }
        proposed |= self.keep_version();
        if self.publication == Announcement::Done && self.version.is_known() {
            self.shared.set_ready();
        }
        Ok(proposed)
    }

    /// Whether it proposed. Where some member's data is damaged every revocation would be refused, again and again.
    fn revoke_expired(&mut self) -> bool {
        let mut proposed = false;
        while self.revokes_under_way < REVOKES_MAX
            && self.leadership.primary_term != 0
            && !self.node.log_full()
            && !self.alarms.is_active(pb::AlarmType::Corrupt)
        {
            let Some(id) = self.shared.lessor().next_due() else { break };
            self.revokes_under_way += 1;
            self.propose_own(Purpose::Revoke(id), &Command::LeaseRevoke(pb::LeaseRevokeRequest { id }));
            proposed = true;
        }
        proposed
    }

    pub(super) fn publish_facts(&self) {
        let status = self.node.status();
        let (applied, applied_term) = self.store.applied();
        let facts = Facts {
            leader: status.leader,
            term: status.term,
            commit: status.commit,
            applied,
            applied_term,
            db_size: quota::db_size(&self.store),
            db_size_in_use: quota::db_size_in_use(&self.store),
            no_space: self.alarms.is_raised_by(self.member_id, pb::AlarmType::Nospace),
            is_learner: self.conf_state.learners.contains(&self.member_id),
            ..Facts::default()
        };
        let alone = self.is_lone_voter();
        let alone_enough = alone || trilith_failpoint::bug("bugStaleLeaseRead");
        let reads_are_local = status.is_leader && applied_term == status.term && alone_enough;
        if !alone || !self.conf_state.learners.is_empty() {
            self.shared.set_progress(self.node.progress());
        }
        let lost = self.leadership.lost.filter(|_| status.leader == 0);
        let is_lost = lost.is_some_and(|lost| self.now >= lost + LOST_AFTER * self.config.election);
        self.shared.publish_facts(&facts, reads_are_local, is_lost);
    }

    /// Takes nothing in any more; what was taken in becomes durable and is answered. Where the log finds no room, the
    /// rest is not, and whoever waits for it hears nothing: it was never acknowledged.
    pub fn close(&mut self, now: Duration) -> Result<(), Fatal> {
        self.shared.close();
        self.step(now)?;
        self.flush()?;
        self.step(now)?;
        while self.has_more_to_apply() {
            self.step(now)?;
        }
        Ok(())
    }

    /// Waits until the log is durable, as far as there is room for it: an end on a full disk is an end in order.
    pub fn flush(&mut self) -> Result<(), Fatal> {
        match self.node.flush() {
            Err(RaftError::Wal(error @ WalError::Full { .. })) => {
                log::warn!(error:% = error; "no space on the disk to write the end of the log");
                Ok(())
            }
            flushed => Ok(flushed?),
        }
    }
}

impl Drop for Core {
    /// Whoever waits hears that nobody will answer, and nobody comes in after that.
    fn drop(&mut self) {
        self.shared.close();
        self.shared.take(&mut self.inbox);
    }
}

#[cfg(test)]
mod tests {
    use trilith_disk::sim::SimDisk;

    use super::*;

    #[test]
    fn i3_an_entry_that_is_not_understood_ends_the_member_by_name() {
        for (data, named) in [(&[0xe2, 0xea, 0x04, 0x00][..], "[9900]"), (&[0x22, 0x7f], "does not decode")] {
            let disk = SimDisk::new();
            let config =
                Config { map: false, ..Config::new("data".into(), Arc::new(disk), &crate::runtime::Inline) };
            let (mut core, handle) = Core::open(config).unwrap();
            core.step(Duration::ZERO).unwrap();
            let applied = handle.facts().applied;
            let (answer, _answered) = oneshot::channel();
            core.waiters.add(1, Duration::ZERO, Waiter::Call(answer));
            core.backlog.push_back((1, Proposed::Request(Bytes::copy_from_slice(data))));
            let error = core.step(Duration::ZERO).unwrap_err().to_string();
            assert!(
                error.contains(&format!("log entry {}", applied + 1)) && error.contains(named),
                "{error}"
            );
            assert_eq!(handle.root().applied().0, applied, "nothing of it is published");
        }
    }
}
