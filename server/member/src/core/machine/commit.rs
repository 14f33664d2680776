//! The path from the log into the store: applies committed entries, or switches to a snapshot that covers them.
//!
//! The order is fixed: apply a batch, publish the root, notify watchers, and only then respond to clients. So a
//! client that has its response can read its own write. Entries are applied in order and without gaps, and no batch
//! stays unpublished outside [`Core::apply_batch`].

use std::time::Duration;

use bytes::Bytes;
use trilith_engine::{Change, Store, StoreError};
use trilith_proto::etcdserverpb::{AlarmType, EmptyResponse};
use trilith_proto::raftpb::{ConfChange, Message, MessageType};
use trilith_raft::{Body, Committed};
use trilith_rpc::reply::Reply;
use trilith_rpc::status::{self, Status};
use trilith_state::apply::alarm::Alarms;
use trilith_state::apply::auth::{Auth, ROOT};
use trilith_state::apply::command::{self, Command};
use trilith_state::apply::conf_change::conf_change;
use trilith_state::apply::deferred::Deferred;
use trilith_state::apply::range::Budget;
use trilith_state::apply::{self, Applied, ApplyError, Context, members};
use trilith_state::auth::Identity;
use trilith_state::lease::Lessor;

use super::Core;
use super::long_entry::LongRequest;
use crate::config::Config;
use crate::core::apply_queue::ApplyQueue;
use crate::core::latency::AppliedEntry;
use crate::core::peers::Membership;
use crate::core::proposals::{Timing, Waiter};
use crate::core::shared::lock;
use crate::error::Fatal;
use crate::maintenance::install::Progress;
use crate::request_log::slow;

/// A large batch, as after a restart, is published after each such amount of entries, which frees their memory.
const MAX_UNPUBLISHED_BYTES: usize = 4 << 20;
/// A step stops applying entries after this amount of responses. Large reads in transactions then delay neither
/// heartbeats nor other requests.
const MAX_RESPONSE_BYTES_PER_STEP: usize = 1 << 20;
/// A step stops applying entries after this much work, which takes about 10 ms. That also bounds the memory that a
/// step can dirty.
const MAX_WORK_BYTES_PER_STEP: usize = 4 << 20;

/// How far [`Core::apply_entry`] got with an entry.
enum EntryResult {
    /// The entry is applied, and its outcome is routed.
    Done,
    /// The entry is applied. Its response is built from the root that publishes it.
    Deferred(Box<Deferred>, Waiter),
    /// Nothing has changed: it is a long entry, which a job applies.
    Long,
}

/// What applied entries change in memory, besides the store.
#[derive(Debug)]
pub(super) struct AppliedState {
    pub(super) auth: Auth,
    pub(super) alarms: Alarms,
    /// Changes that watchers have not been given yet.
    pub(super) unpublished: Vec<Change>,
}

impl AppliedState {
    /// Internal proposals run as root.
    pub(super) fn internal_identity(&self) -> Identity {
        let switch = self.auth.switch();
        if !switch.enabled {
            return Identity::default();
        }
        Identity { user: ROOT.to_owned(), revision: switch.revision }
    }
}

impl Core {
    /// Whether the last step has left committed entries to the next one, other than those that wait for the disk.
    pub fn has_more_to_apply(&self) -> bool {
        (self.apply_queue.has_work() || !self.raft_output.committed.is_empty())
            && !self.upkeep.installer.is_replacing()
            && !self.is_apply_paused()
    }

    /// Whether the entries that wait for the disk hold too much memory.
    fn is_apply_queue_full(&self) -> bool {
        self.apply_queue.is_loading() && self.apply_queue.bytes() > self.config.raft_tail_bytes
    }

    /// Whether committed entries wait for a repair, a long entry, or memory. On a full disk, memory may never come.
    fn is_apply_paused(&self) -> bool {
        self.awaits_repair()
            || self.long_entry.blocks_queue()
            || (self.upkeep.memory.stalls_apply(&self.store) && !self.store.no_space())
    }

    /// Whether the entries that wait in a pause hold too much memory.
    pub(super) fn is_paused_and_full(&self) -> bool {
        self.apply_queue.bytes() > self.config.raft_tail_bytes
            && (self.damage.is_stalled() || self.is_apply_paused())
    }

    /// Whether to drop a message because entries arrive faster than their pages, or than a checkpoint frees memory.
    /// The leader sends them again. Forwarded proposals are lost, so only a leader that cannot apply drops them.
    pub(super) fn has_no_room_for(&mut self, message: &Message) -> bool {
        match message.r#type() {
            MessageType::MsgApp if !message.entries.is_empty() => {
                self.is_apply_queue_full() || self.is_paused_and_full() || self.stalls_writes()
            }
            MessageType::MsgProp => self.is_paused_and_full() && self.is_leader(),
            _ => false,
        }
    }

    /// Whether this step must leave further entries to the next one.
    fn has_done_enough(&self) -> bool {
        self.responses.bytes_in_step() >= MAX_RESPONSE_BYTES_PER_STEP
            || self.work_in_step >= MAX_WORK_BYTES_PER_STEP
    }

    /// Moves raft's committed entries into the queue, applies as many as the step allows, and responds to them.
    pub(super) fn apply_committed(&mut self) -> Result<(), Fatal> {
        if self.upkeep.installer.is_replacing() || self.has_done_enough() {
            return Ok(());
        }

        if let Some(feed) = &self.entry_feed {
            feed.committed(&self.raft_output.committed);
        }
        self.apply_queue.append(&mut self.raft_output.committed);

        while !self.is_apply_paused() && self.release_entries() && !self.has_done_enough() {
            self.apply_batch()?;
        }
        self.send_responses();
        Ok(())
    }

    pub(super) fn send_responses(&mut self) {
        assert!(self.batch.is_empty(), "a response is sent only after its entry is published");
        let has_woken_relay = self.responses.send_all();

        // A relay distributes the changes whenever it wakes, before it passes responses on.
        if std::mem::take(&mut self.has_deferred_changes) && !has_woken_relay {
            let is_woken = lock(&self.shared.relays).iter().any(|mailbox| mailbox.post(&mut Vec::new()));
            if !is_woken {
                self.shared.hub.distribute();
            }
        }
    }

    /// Decides which entries may be applied now. Returns whether there are any.
    fn release_entries(&mut self) -> bool {
        let view = self.store.view();

        // Forwarded proposals are not sent again, so a leader bounds its queue by blocking instead of dropping them.
        let must_block = self.is_closing || (self.is_apply_queue_full() && self.leadership.is_primary());
        if !must_block && (view.may_be_cold() || self.apply_queue.is_loading()) {
            self.apply_queue.release_cached(view, &self.proposals, &self.shared);
        } else {
            self.apply_queue.release_all();
        }
        self.apply_queue.has_released()
    }

    /// Applies and publishes released entries until they run out or the step has done enough.
    fn apply_batch(&mut self) -> Result<(), Fatal> {
        assert!(self.batch.is_empty(), "the previous batch was published or rolled back");
        self.latency.begin_batch();

        // A rollback returns to the published root, and must undo nothing but entries.
        self.store.publish();
        let was_cold = self.store.view().may_be_cold();
        self.apply_queue.warm_next(&self.store);

        while let Some(entry) = self.apply_queue.pop() {
            // The snapshot of a repair may already contain entries of the queue.
            let (index, term) = (entry.index, entry.term);
            if index <= self.store.applied().0 {
                continue;
            }

            let deferred = match self.apply_entry(&entry) {
                Ok(EntryResult::Done) => None,
                Ok(EntryResult::Deferred(deferred, waiter)) => Some((deferred, waiter)),
                Ok(EntryResult::Long) => {
                    self.apply_queue.put_back(vec![entry]);
                    break;
                }
                Err(error) => return self.roll_back_or_fail(entry, error),
            };
            self.store.set_applied(index, term);

            // A deferred response is built from the root that ends with its entry.
            let must_publish = deferred.is_some() || self.must_publish_after(&entry);
            self.batch.push(entry);
            if must_publish || self.batch.data_bytes() >= MAX_UNPUBLISHED_BYTES {
                self.publish_applied(index)?;
            }
            if let Some((deferred, waiter)) = deferred {
                self.route_outcome(Applied::Deferred(deferred), Some(waiter));
            }

            self.prepare_next_entries(was_cold);
            if self.has_done_enough() {
                break;
            }
        }

        if let Some(index) = self.batch.last_index() {
            self.publish_applied(index)?;
        }
        Ok(())
    }

    /// Whether this entry must be published at once, so that no rollback undoes it. That holds for a conf change,
    /// which raft cannot undo, and for the predecessor of an entry that has met damage and may fail again.
    fn must_publish_after(&self, entry: &Committed) -> bool {
        matches!(entry.body, Body::ConfChange(_)) || self.damage.is_stalled_at(entry.index + 1)
    }

    /// Keeps the next entries from waiting for the disk or for main memory. `was_cold` is as of the batch's start.
    fn prepare_next_entries(&mut self, was_cold: bool) {
        // The entries were released while all pages were cached, so the look-ahead has not seen them.
        if !was_cold && self.store.view().may_be_cold() {
            self.apply_queue.hold_all();
        }
        if !self.has_done_enough() {
            self.apply_queue.warm_next(&self.store);
        }
    }

    /// Makes all entries up to `index` visible to readers and watchers. Fails if the store has stopped. The member
    /// must then stop without sending their responses.
    pub(super) fn publish_applied(&mut self, index: u64) -> Result<(), StoreError> {
        assert_eq!(self.store.applied().0, index, "a root is published with its last applied entry");
        debug_assert!(
            self.store.view().revision() >= self.store.reader().root().view().revision(),
            "the published revision only grows"
        );

        self.node.applied(index);
        self.long_entry.queue_advanced();
        self.upkeep.truncation.truncate_if_due(self.now, index, &mut self.node);
        self.upkeep.checkpoints.entries_published(self.now);

        // Before the root, so that no read of the new root can bypass authentication.
        self.shared.set_auth(self.state.auth.switch());
        trilith_failpoint::hit("beforeWritebackBuf");
        self.store.try_publish()?;
        trilith_failpoint::hit("afterWritebackBuf");
        self.publish_status();

        // After the root, so that a watcher can read the revision of its event.
        if !self.state.unpublished.is_empty() {
            let changes = self.state.unpublished.drain(..).collect();
            if lock(&self.shared.relays).is_empty() {
                self.shared.hub.publish(changes);
            } else {
                self.has_deferred_changes |= self.shared.hub.publish_later(changes);
            }
        }
        self.end_batch(index);
        trilith_failpoint::hit("trilithBeforeAnswers");
        Ok(())
    }

    fn apply_entry(&mut self, entry: &Committed) -> Result<EntryResult, ApplyError> {
        let (applied, _) = self.store.applied();
        if entry.index != applied + 1 {
            return Err(ApplyError::Invariant(format!(
                "gap in the log: the last applied entry is {applied}"
            )));
        }

        match &entry.body {
            Body::Normal(data) if self.is_noop(data) => Ok(EntryResult::Done),
            Body::Normal(data) => self.apply_request(data, entry.index, entry.term),
            Body::ConfChange(change) => self.apply_conf_change(change).map(|()| EntryResult::Done),
        }
    }

    /// Whether this is the empty entry with which a leader begins its term.
    fn is_noop(&self, data: &[u8]) -> bool {
        trilith_failpoint::plant!(
            "bugSkipOnReplay",
            data.is_empty() || !self.leadership.has_ever_seen_leader()
        );
        data.is_empty()
    }

    fn apply_request(&mut self, data: &Bytes, index: u64, term: u64) -> Result<EntryResult, ApplyError> {
        trilith_failpoint::hit("beforeApplyOneEntryNormal");
        self.upkeep.checkpoints.entry_applied(data.len());
        let request = command::decode(data.clone())?;
        let Some(command) = request.command else { return Ok(EntryResult::Done) };
        self.save_for_rollback(&command);

        let (waiter, timing) = self.proposals.take(request.id).unzip();
        let mut context = Context {
            header: self.shared.header(0, term),
            now: self.now,
            index,
            identity: request.identity,
            needs_response: false,
            lessor: &self.shared.lessor,
            alarms: &mut self.state.alarms,
            auth: &mut self.state.auth,
            logins: &self.shared.logins,
            quota: self.config.quota.with_earlier_size(self.size_samples.earlier()),
            persist_lease_checkpoints: self.config.lease_checkpoint_persist,
            metrics: &self.shared.metrics,
            changes: &mut self.state.unpublished,
            work: Budget::of(self.config.long_entry_bytes),
        };

        let kind = command.kind();
        let compacts = matches!(command, Command::Compaction(_));
        let sets_version = matches!(command, Command::ClusterVersionSet(_) | Command::DowngradeInfoSet(_));
        if compacts {
            trilith_failpoint::hit("compactBeforeCommitScheduledCompact");
        }
        let outcome = execute(&mut self.store, command, waiter.as_ref(), &mut context);
        self.work_in_step += self.config.long_entry_bytes - context.work.left();

        // The reload may meet damage too, so it counts as a part of the entry.
        let outcome = outcome.and_then(|outcome| {
            if sets_version {
                self.version.reload(self.now, self.store.view())?;
            }
            Ok(outcome)
        });

        // An entry that is applied again later needs its waiter back.
        let outcome = match outcome {
            Ok(Applied::Long(write)) => {
                self.proposals.put_back(request.id, waiter.zip(timing));
                self.long_entry.wait_for_fork(LongRequest { id: request.id, kind }, write);
                return Ok(EntryResult::Long);
            }
            Ok(outcome) => outcome,
            Err(error) => {
                self.proposals.put_back(request.id, waiter.zip(timing));
                return Err(error);
            }
        };
        if compacts {
            trilith_failpoint::hit("compactAfterCommitScheduledCompact");
            self.upkeep.compactor.request_scan();
        }

        let took = self.latency.entry_applied();
        self.report_latency(timing, (request.id, index), took, false);
        self.observe_entry(kind, data, took, &outcome);

        match (outcome, waiter) {
            (Applied::Deferred(deferred), Some(waiter)) => {
                return Ok(EntryResult::Deferred(deferred, waiter));
            }
            (outcome, waiter) => self.route_outcome(outcome, waiter),
        }
        Ok(EntryResult::Done)
    }

    /// Reports where the time of this member's own proposal went, if it was slow.
    pub(super) fn report_latency(
        &self,
        timing: Option<Timing>,
        (id, index): (u64, u64),
        took: Duration,
        is_long: bool,
    ) {
        if let Some(timing) = timing {
            let applied = AppliedEntry { id, index, revision: self.store.view().revision(), took, is_long };
            self.latency.report(&self.shared.activity, self.now, timing, applied);
        }
    }

    /// Counts an applied entry, and logs it if it was slow.
    pub(super) fn observe_entry(&self, kind: usize, data: &Bytes, took: Duration, outcome: &Applied) {
        let rejected = matches!(outcome, Applied::Done(Err(_)) | Applied::AfterCompaction(Err(_)));
        self.shared.metrics.observe_apply(kind, !rejected, took);
        if took > self.config.slow_apply {
            slow::entry(&self.shared.metrics, took, self.config.slow_apply, data.clone(), outcome);
        }
    }

    /// Completes a request, or leaves its response with the component that it has to wait for. The entry of a deferred
    /// response must be the last published one.
    pub(super) fn route_outcome(&mut self, outcome: Applied, waiter: Option<Waiter>) {
        if matches!(outcome, Applied::OverQuota) {
            self.raise_alarm(AlarmType::Nospace);
        }

        let Some(waiter) = waiter else { return };
        match (outcome, waiter) {
            (Applied::AfterCompaction(response), Waiter::Client(responder)) => {
                let revision = self.store.view().compact_revision();
                self.upkeep.compactor.respond_after(revision, responder, response);
            }
            (Applied::OverQuota, Waiter::Client(responder)) => {
                self.pending_alarms.reject_over_quota(responder, &mut self.responses);
            }
            (Applied::Deferred(deferred), Waiter::Client(responder)) => {
                self.responses.push_deferred(responder, deferred, self.store.reader().root());
            }
            (Applied::Put(header), Waiter::Client(responder)) => self.responses.push_put(responder, header),
            (Applied::Put(_), waiter) => self.complete_proposal(waiter, Ok(Reply::of(&EmptyResponse {}))),
            (Applied::Deferred(_), _) => unreachable!("only a client wants a response"),
            (Applied::Long(_), _) => unreachable!("a long entry has no outcome before its job"),
            (Applied::OverQuota, waiter) => self.complete_proposal(waiter, Err(status::NO_SPACE)),
            (Applied::Done(response) | Applied::AfterCompaction(response), waiter) => {
                self.complete_proposal(waiter, response);
            }
        }
    }

    fn apply_conf_change(&mut self, change: &ConfChange) -> Result<(), ApplyError> {
        trilith_failpoint::hit("beforeApplyOneConfChange");
        let outcome = conf_change(&mut self.store, change, self.config.max_learners)?;

        // Raft cannot roll back, so any damage must show before it sees the change. This write loads the page.
        members::put_conf_state(&mut self.store, &self.group.conf_state)?;
        if outcome.is_ok() {
            self.reload_membership()?;
        }

        self.group.conf_state = self.node.apply_conf_change(change_for_raft(change, &outcome));
        members::put_conf_state(&mut self.store, &self.group.conf_state).map_err(|error| {
            ApplyError::Invariant(format!("cannot store raft's new configuration: {error}"))
        })?;

        if let Some((waiter, _)) = change.id.and_then(|id| self.proposals.take(id)) {
            self.complete_proposal(waiter, outcome.map(|()| Reply::of(&EmptyResponse {})));
        }
        Ok(())
    }

    pub(super) fn reload_membership(&mut self) -> Result<(), StoreError> {
        let view = self.store.view();
        let membership = Membership { members: members::list(view)?, removed: members::removed(view)? };
        self.upkeep.truncation.retain_members(&membership.members);
        self.peers.set_membership(self.now, membership, self.group.own_id);
        Ok(())
    }

    /// Advances the installation of a snapshot, if there is one. Returns whether it made progress.
    pub(super) fn advance_installation(&mut self) -> Result<bool, Fatal> {
        let store_is_busy = self.upkeep.has_store_job() || self.store.is_forked();
        let queued = self.apply_queue.last_index().unwrap_or(self.store.applied().0);
        let installer = &mut self.upkeep.installer;
        let progress =
            installer.advance(&mut self.node, &mut self.raft_output, store_is_busy, queued, &self.config)?;

        if self.node.is_installing_snapshot() {
            // The snapshot covers these entries. Later ones stay in raft's output until the store is replaced.
            self.apply_queue = ApplyQueue::default();
            self.long_entry.reset();
        }

        match progress {
            Progress::Waiting => return Ok(false),
            Progress::Advanced => {}
            Progress::Ready { index, store } => self.replace_store(index, *store)?,
        }
        Ok(true)
    }

    /// Switches to the store of the snapshot at `index`.
    fn replace_store(&mut self, index: u64, mut store: Store) -> Result<(), Fatal> {
        assert!(self.batch.is_empty(), "the store is replaced between batches");
        self.long_entry.reset();

        // Before the root, so that no read of the new root can bypass authentication.
        self.state.auth = Auth::restore(&mut store)?;
        self.shared.set_auth(self.state.auth.switch());
        // The skipped entries may have deleted users or changed their passwords.
        self.shared.logins.tokens.clear();

        store.publish_to(&self.store.reader());
        self.upkeep.installer.retire(std::mem::replace(&mut self.store, store));

        let old_conf_state = self.group.conf_state.clone();
        self.reload_from_store()?;
        if !self.node.is_installing_snapshot() {
            self.catch_up_conf_state(&old_conf_state);
        }
        self.node.applied(index);
        self.end_batch(index);

        // The skipped entries may include internal proposals. Those that are still needed are proposed again.
        for waiter in self.proposals.take_internal_in_flight(|_| true) {
            self.complete_proposal(waiter, Err(status::TIMEOUT));
        }
        self.publish_status();
        log::info!(index, revision = self.store.view().revision(); "applied snapshot");
        Ok(())
    }

    /// Rebuilds the state in memory that is derived from the store.
    fn reload_from_store(&mut self) -> Result<(), Fatal> {
        self.group.conf_state = members::conf_state(self.store.view())?;
        self.state.alarms = Alarms::restore(self.store.view())?;
        {
            let mut lessor = self.shared.lessor();
            lessor.clear();
            load_leases(&self.store, &mut lessor, &self.config)?;
        }

        self.shared.hub.restore(self.store.view().revision());
        self.upkeep.store_replaced();
        self.check_disk_space();
        self.version.reload(self.now, self.store.view())?;
        Ok(self.reload_membership()?)
    }
}

pub(super) fn load_leases(store: &Store, lessor: &mut Lessor, config: &Config) -> Result<(), Fatal> {
    apply::restore_leases(store, lessor)
        .map_err(|error| Fatal::Leases { path: config.store_path(), error: Box::new(error) })
}

/// Raft must see a rejected conf change too, as an empty one.
fn change_for_raft<'c>(change: &'c ConfChange, outcome: &Result<(), Status>) -> Option<&'c ConfChange> {
    trilith_failpoint::plant!("bugLoseConfChange", None);
    outcome.is_ok().then_some(change)
}

/// Executes a command. Its response is built only if a client of this member still waits for it.
fn execute(
    store: &mut Store,
    command: Command,
    waiter: Option<&Waiter>,
    context: &mut Context<'_>,
) -> Result<Applied, ApplyError> {
    trilith_failpoint::plant!("bugApplyTwice", execute_twice_without_waiter(store, command, waiter, context));
    // Asking the waiter reads memory of another thread, and a plain put has no response to build.
    let is_plain_put = matches!(&command, Command::Put(put) if !put.prev_kv);
    context.needs_response = !is_plain_put && waiter.is_some_and(Waiter::wants_response);
    apply::apply(store, command, context)
}

/// The planted bug of [`execute`].
fn execute_twice_without_waiter(
    store: &mut Store,
    command: Command,
    waiter: Option<&Waiter>,
    context: &mut Context<'_>,
) -> Result<Applied, ApplyError> {
    context.needs_response = waiter.is_some_and(Waiter::wants_response);
    let outcome = apply::apply(store, command.clone(), context)?;
    if waiter.is_none() {
        apply::apply(store, command, context)?;
    }
    Ok(outcome)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::sync::oneshot;
    use trilith_disk::sim::SimDisk;

    use super::*;
    use crate::core::proposals::Payload;

    #[test]
    fn i3_an_unknown_entry_stops_the_member_with_its_index() {
        for (data, cause) in [(&[0xe2, 0xea, 0x04, 0x00][..], "[9900]"), (&[0x22, 0x7f], "does not decode")] {
            let disk = Arc::new(SimDisk::new());
            let config = Config::new("data".into(), disk, &trilith_rpc::runtime::Inline);
            let (mut core, handle) = Core::open(config).unwrap();
            core.step(Duration::ZERO).unwrap();
            let applied = handle.facts().applied;
            let (responder, _response) = oneshot::channel();
            let payload = Payload::Request(Bytes::copy_from_slice(data));
            core.proposals.add(1, payload, Waiter::Client(responder.into()), Duration::ZERO, None);
            let error = core.step(Duration::ZERO).unwrap_err().to_string();
            assert!(
                error.contains(&format!("log entry {}", applied + 1)) && error.contains(cause),
                "{error}"
            );
            assert_eq!(handle.root().applied().0, applied, "the entry is not published");
        }
    }
}
