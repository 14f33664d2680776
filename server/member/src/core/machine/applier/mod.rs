//! The path from the log into the store: applies committed entries, or switches to a snapshot that covers them.
//!
//! The order is fixed: apply a batch, publish the root, notify watchers, and only then respond to clients. So a
//! client that has its response can read its own write. Entries are applied in order and without gaps, and no batch
//! stays unpublished outside [`Applier::apply_batch`]. The applied index never exceeds the commit index, and the
//! commit index and the term only grow.
//!
//! `entry` applies one entry, and `long_entry` one that does not fit into a step. `rollback` undoes a batch that meets
//! damage.

mod entry;
mod long_entry;
mod rollback;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use trilith_engine::StoreError;
use trilith_proto::etcdserverpb::AlarmType;
use trilith_raft::{Body, Committed};
use trilith_rpc::status;
use trilith_state::apply::{Applied, quota};

use self::entry::EntryResult;
use self::long_entry::LongEntry;
use self::rollback::Batch;
use super::proposer::Proposer;
use super::replica::Replica;
use crate::core::announced::AnnouncedWaiters;
use crate::core::apply_queue::ApplyQueue;
use crate::core::entry_feed::EntryFeed;
use crate::core::latency::Latency;
use crate::core::leadership;
use crate::core::leases::Revocations;
use crate::core::member_status::MemberStatus;
use crate::core::reads::{Need, ReadRequest, Reads};
use crate::core::shared::lock;
use crate::core::stall::Stall;
use crate::error::Fatal;
use crate::maintenance::install::Progress;
use crate::responses::respond;

/// A large batch, as after a restart, is published after each such amount of entries, which frees their memory.
const MAX_UNPUBLISHED_BYTES: usize = 4 << 20;
/// A step stops applying entries after this amount of responses. Large reads in transactions then delay neither
/// heartbeats nor other requests.
const MAX_RESPONSE_BYTES_PER_STEP: usize = 1 << 20;
/// A step stops applying entries after this much work, which takes about 10 ms. That also bounds the memory that a
/// step can dirty.
const MAX_WORK_BYTES_PER_STEP: usize = 4 << 20;

#[derive(Debug, Default)]
pub(super) struct Applier {
    queue: ApplyQueue,
    revocations: Revocations,
    batch: Batch,
    long_entry: LongEntry,
    pub(super) stall: Stall,
    /// The work of the entries that this step has applied, as a budget counts it.
    work_in_step: usize,
    /// The hub holds changes that an I/O thread must be woken for.
    has_deferred_changes: bool,
    is_closing: bool,
    /// The size of the next entry, if it has had to wait for room.
    awaited_room_bytes: Option<usize>,
    size_samples: quota::SizeSamples,
    pub(super) entry_feed: Option<Arc<EntryFeed>>,
    pub(super) latency: Latency,
    pub(super) announced: AnnouncedWaiters,
}

impl Applier {
    pub(super) fn begin_step(&mut self) {
        self.work_in_step = 0;
    }

    /// From now on, applying blocks on cold pages, since no later step would follow their loading.
    pub(super) fn close(&mut self) {
        self.is_closing = true;
    }

    /// Whether there are committed entries that wait for nothing but a step.
    pub(super) fn has_work(&self, replica: &Replica) -> bool {
        (self.queue.has_work() || !replica.raft_output.committed.is_empty())
            && !replica.maintenance.installer.is_replacing()
            && !self.is_paused(replica)
    }

    /// Whether the entries that wait for the disk hold too much memory.
    fn is_queue_full(&self, replica: &Replica) -> bool {
        self.queue.is_loading() && self.queue.bytes() > replica.config.raft_tail_bytes
    }

    /// Whether committed entries wait for a repair, a long entry, memory or free pages.
    fn is_paused(&self, replica: &Replica) -> bool {
        self.stall.awaited_page().is_some()
            || replica.awaits_store()
            || self.long_entry.is_active()
            || replica.stalls_apply()
            || replica.awaits_free_pages()
            || self.awaited_room_bytes.is_some_and(|bytes| replica.is_making_room(bytes))
    }

    /// Whether this step must leave further entries to the next one.
    fn has_done_enough(&self, proposer: &Proposer) -> bool {
        proposer.responses.bytes_in_step() >= MAX_RESPONSE_BYTES_PER_STEP
            || self.work_in_step >= MAX_WORK_BYTES_PER_STEP
    }

    /// Moves raft's committed entries into the queue, applies as many as the step allows, and responds to them.
    pub(super) fn apply_committed(
        &mut self,
        replica: &mut Replica,
        proposer: &mut Proposer,
    ) -> Result<(), Fatal> {
        if replica.maintenance.installer.is_replacing() || self.has_done_enough(proposer) {
            return Ok(());
        }

        if let Some(feed) = &self.entry_feed {
            feed.committed(&replica.raft_output.committed);
        }
        self.queue.append(&mut replica.raft_output.committed);
        // Only this member builds its clients' responses, so they could keep it behind the others.
        proposer.responses.set_writer_behind(self.queue.bytes() > replica.config.raft_tail_bytes);

        while !self.is_paused(replica)
            && self.release_entries(replica, proposer)
            && !self.has_done_enough(proposer)
        {
            self.apply_batch(replica, proposer)?;
        }
        self.send_responses(replica, proposer);
        Ok(())
    }

    pub(super) fn send_responses(&mut self, replica: &Replica, proposer: &mut Proposer) {
        assert!(self.batch.is_empty(), "a response is sent only after its entry is published");
        let has_woken_relay = proposer.responses.send_all();

        // A relay distributes the changes whenever it wakes, before it passes responses on.
        if std::mem::take(&mut self.has_deferred_changes) && !has_woken_relay {
            let is_woken = lock(&replica.shared.relays).iter().any(|mailbox| mailbox.post(&mut Vec::new()));
            if !is_woken {
                replica.shared.hub.distribute();
            }
        }
    }

    /// Lets the linearizable reads proceed whose read index is applied.
    pub(super) fn release_reads(&mut self, replica: &mut Replica, reads: &mut Reads) {
        assert!(self.batch.is_empty(), "a linearizable read sees every entry up to its read index");

        for (context, index) in replica.raft_output.reads.drain(..) {
            reads.confirm(context, index, replica.now);
        }
        reads.release(replica.store.applied().0, replica.now);
        reads.release_early(|need, index| match need {
            Need::AllEntries => false,
            Need::Revocations(lease, _) => !self.revocations.may_revoke(&replica.node, lease, index),
            Need::Progress => self.long_entry.is_active(),
        });
    }

    /// Lets the renewals proceed that need no round: their witness confirms this leader, and no member can have
    /// applied a revocation that this one has not.
    pub(super) fn release_witnessed(&mut self, replica: &Replica, reads: &mut Vec<ReadRequest>) {
        let is_confirmed = |read: &mut ReadRequest| {
            let Need::Revocations(lease, Some(witness)) = read.need else { return false };
            let index = replica.node.witnessed_read_index(witness.member, witness.term);
            index.is_some_and(|index| !self.revocations.may_revoke(&replica.node, lease, index))
        };
        reads.extract_if(.., is_confirmed).for_each(|read| respond(read.responder, Ok(())));
    }

    /// Decides which entries may be applied now. Returns whether there are any.
    fn release_entries(&mut self, replica: &Replica, proposer: &Proposer) -> bool {
        let view = replica.store.view();

        // Forwarded proposals are not sent again, so a leader blocks on cold pages before it must hold any back.
        let must_block = self.is_closing || (self.is_queue_full(replica) && replica.leadership.is_primary());
        if !must_block && (view.may_be_cold() || self.queue.is_loading()) {
            self.queue.release_cached(view, &proposer.proposals, &replica.shared);
        } else {
            self.queue.release_all();
        }
        self.queue.has_released()
    }

    /// Applies and publishes released entries until they run out or the step has done enough.
    fn apply_batch(&mut self, replica: &mut Replica, proposer: &mut Proposer) -> Result<(), Fatal> {
        assert!(self.batch.is_empty(), "the previous batch was published or rolled back");
        self.latency.begin_batch();

        // A rollback returns to the published root, and must undo nothing but entries.
        replica.store.publish();
        let was_cold = replica.store.view().may_be_cold();

        while let Some(entry) = self.queue.pop() {
            // The snapshot of a repair may already contain entries of the queue.
            let (index, term) = (entry.index, entry.term);
            if index <= replica.store.applied().0 {
                continue;
            }

            let deferred = match self.apply_entry(replica, proposer, &entry) {
                Ok(EntryResult::Done) => None,
                Ok(EntryResult::Deferred(deferred, waiter)) => Some((deferred, waiter)),
                Ok(EntryResult::Long | EntryResult::AwaitsRoom) => {
                    self.queue.put_back(vec![entry]);
                    break;
                }
                Err(error) => return self.roll_back_or_fail(replica, proposer, entry, error),
            };
            replica.store.set_applied(index, term);

            // A deferred response is built from the root that ends with its entry.
            let must_publish =
                deferred.is_some() || self.announced.waits_for(index) || self.must_publish_after(&entry);
            self.batch.push(entry);
            if must_publish || self.batch.data_bytes() >= MAX_UNPUBLISHED_BYTES {
                self.publish(replica, proposer, index)?;
            }
            if let Some((deferred, waiter)) = deferred {
                proposer.route_outcome(replica, Applied::Deferred(deferred), Some(waiter));
            }

            // The entries were released while all pages were cached, so the look-ahead has not seen them.
            if !was_cold && replica.store.view().may_be_cold() {
                self.queue.hold_all();
            }
            if self.has_done_enough(proposer) || replica.awaits_free_pages() {
                break;
            }
        }

        if let Some(index) = self.batch.last_index() {
            self.publish(replica, proposer, index)?;
        }
        Ok(())
    }

    /// Whether this entry must be published at once, so that no rollback undoes it. That holds for a conf change,
    /// which raft cannot undo, and for the predecessor of an entry that has met damage and may fail again.
    fn must_publish_after(&self, entry: &Committed) -> bool {
        matches!(entry.body, Body::ConfChange(_)) || self.stall.is_at(entry.index + 1)
    }

    /// Makes all entries up to `index` visible to readers and watchers. Fails if the store has stopped. The member
    /// must then stop without sending their responses.
    fn publish(
        &mut self,
        replica: &mut Replica,
        proposer: &mut Proposer,
        index: u64,
    ) -> Result<(), StoreError> {
        assert_eq!(replica.store.applied().0, index, "a root is published with its last applied entry");
        let root_before = replica.shared.reader.root();
        let revision_before = root_before.view().revision();
        let compacted_before = root_before.view().compact_revision();
        // The store reuses replaced nodes only if no root has them.
        drop(root_before);
        debug_assert!(
            replica.store.view().revision() >= revision_before,
            "the published revision only grows"
        );

        replica.node.applied(index);
        self.long_entry.queue_advanced();
        replica.maintenance.truncation.truncate_if_due(replica.now, index, &mut replica.node);
        replica.maintenance.checkpoints.entries_published(replica.now, replica.store.applied().1);

        // Before the root, so that no read of the new root can bypass authentication.
        replica.shared.set_auth(replica.auth.switch());
        // Likewise, so that the new root ends no watcher that the hub has yet to check.
        let compacted = compacted_before..replica.store.view().compact_revision();
        if !compacted.is_empty() {
            replica.shared.hub.expect_compaction(compacted.clone());
        }

        trilith_failpoint::hit("beforeWritebackBuf");
        replica.store.try_publish()?;
        trilith_failpoint::hit("afterWritebackBuf");
        self.publish_status(replica);

        // After the root, so that a watcher can read the revision of its event.
        if !self.batch.changes.is_empty() {
            // An exact copy, since the hub keeps it, and the next batch reuses the buffer.
            let changes = Vec::from_iter(self.batch.changes.drain(..));
            if lock(&replica.shared.relays).is_empty() {
                replica.shared.hub.publish(changes);
            } else {
                self.has_deferred_changes |= replica.shared.hub.publish_later(changes);
            }
        } else if replica.store.view().revision() > revision_before {
            // The changes of a long entry are not in memory, so watchers read them from the store.
            let keys = self.long_entry.changed_keys.take();
            replica.shared.hub.skip(replica.store.view().revision(), keys.as_ref());
        }
        if !compacted.is_empty() {
            replica.shared.hub.check_compaction();
        }
        self.publish_announced(replica);
        self.end_batch(proposer, index);
        trilith_failpoint::hit("trilithBeforeAnswers");
        Ok(())
    }

    /// Records that all entries up to `index` are published.
    fn end_batch(&mut self, proposer: &mut Proposer, index: u64) {
        self.batch.clear();
        self.stall.entries_published(index, &mut proposer.responses);
    }

    /// Shows raft's position and the store's size to the handles.
    pub(super) fn publish_status(&mut self, replica: &Replica) {
        let status = replica.node.status();
        let (applied, applied_term) = replica.store.applied();
        let before = replica.shared.member_status();
        assert!(applied <= status.commit, "only committed entries are applied");
        assert!(status.commit >= before.commit, "the commit index only grows");
        assert!(status.term >= before.term, "the term only grows");

        let db_size_in_use = quota::db_size_in_use(&replica.store);
        let counted_size = quota::counted_size(&replica.store);
        self.size_samples.record(replica.now, counted_size);
        let enforced_size = if replica.enforces_quota() { counted_size } else { 0 };
        replica.shared.status.set_counted_sizes(enforced_size, self.size_samples.earlier());
        replica.shared.status.set_last_term(replica.node.last_term());

        let member_status = MemberStatus {
            leader: status.leader,
            term: status.term,
            last_index: status.last,
            commit: status.commit,
            applied,
            applied_term,
            db_size: quota::db_size(&replica.store),
            db_size_in_use,
            no_space: replica.has_own_alarm(AlarmType::Nospace),
            is_learner: replica.group.is_learner(),
            ..MemberStatus::default()
        };

        if !replica.group.is_sole_member() {
            *lock(&replica.shared.progress) = replica.node.progress();
        }
        if let Some(feed) = &self.entry_feed {
            feed.published(&replica.store, status.persisted);
        }

        replica.shared.set_in_long_entry(self.long_entry.is_active());
        let reads_are_local = leadership::reads_are_local(&status, applied_term, &replica.group);
        let leader_is_lost = status.leader == 0 && replica.leadership.is_leader_lost(replica.now);
        replica.shared.publish_status(&member_status, reads_are_local, leader_is_lost);
    }

    /// Shows the handles whether this leader trails its followers. The hub must have all published changes. A step
    /// ends with this, and its notices are sent only afterwards.
    pub(super) fn publish_announced(&mut self, replica: &Replica) {
        let (applied, _) = replica.store.applied();
        replica.shared.may_trail_followers.store(replica.node.announced_index() > applied, Ordering::Release);
        self.announced.release(applied, replica.store.view().revision());
    }

    /// Advances the installation of a snapshot, if there is one. Returns whether it made progress.
    pub(super) fn advance_installation(
        &mut self,
        replica: &mut Replica,
        proposer: &mut Proposer,
    ) -> Result<bool, Fatal> {
        let store_is_busy = replica.maintenance.has_store_job() || replica.store.is_forked();
        let queued = self.queue.last_index().unwrap_or(replica.store.applied().0);
        let Replica { maintenance, node, raft_output, config, .. } = replica;
        let progress = maintenance.installer.advance(node, raft_output, store_is_busy, queued, config)?;

        if node.is_installing_snapshot() {
            // The snapshot covers these entries. Later ones stay in raft's output until the store is replaced.
            self.queue = ApplyQueue::default();
            self.long_entry.reset();
        }

        let Progress::Ready { index, store } = progress else {
            return Ok(matches!(progress, Progress::Advanced));
        };

        assert!(self.batch.is_empty(), "the store is replaced between batches");
        self.long_entry.reset();
        replica.replace_store(index, *store)?;
        self.end_batch(proposer, index);

        // The skipped entries may include internal proposals. Those that are still needed are proposed again.
        for waiter in proposer.proposals.take_internal_in_flight(|_| true) {
            proposer.complete(replica, waiter, Err(status::TIMEOUT));
        }
        self.publish_status(replica);
        log::info!(index, revision = replica.store.view().revision(); "applied snapshot");
        Ok(true)
    }
}
