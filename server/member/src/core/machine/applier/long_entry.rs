//! Applies a *long entry*: one with too much work for a step, such as the delete of a large range.
//!
//! A job runs it on a fork of the store, while the core keeps driving raft and serving the state before it. The entry
//! stays at the front of the queue until the fork is merged, and the store takes no other change meanwhile. If the job
//! fails, the fork is discarded, and the entry is later applied from its start.
//!
//! The fork *spills* whenever it has dirtied a quarter of the memory budget: it writes its nodes to free pages, but
//! commits nothing, so after a crash the log replays the entry. On a full disk it first gets the space of readers
//! and of replaced leaves, and then does without spills. Each member decides by itself which entries are long,
//! since the result is the same.
//!
//! Later writes and linearizable reads wait for a long entry. A health check does not, and a lease renewal waits only
//! for entries that revoke its lease. Both still confirm the leader.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use trilith_raft::Body;
use trilith_state::apply::ApplyError;
use trilith_state::apply::write::Write;

use super::Applier;
use crate::core::machine::proposer::Proposer;
use crate::core::machine::replica::Replica;
use crate::core::proposals::{Timing, Waiter};
use crate::error::Fatal;
use crate::maintenance::{LongEntryJob, LongEntryResult, readers_pin_space};

/// The time for evicted readers to release their roots. They look for an eviction several times a second.
const EVICTION_TIME: Duration = Duration::from_secs(1);

/// The request of a long entry.
#[derive(Debug, Clone, Copy)]
pub(super) struct LongRequest {
    pub(super) id: u64,
    /// The command's kind, for the metrics.
    pub(super) kind: usize,
}

#[derive(Debug, Default)]
enum Stage {
    #[default]
    None,
    /// The store cannot be forked yet, because a checkpoint is running, or the entry waits for disk space.
    Waiting(LongRequest, Box<Write>),
    /// The job is running. Holding the waiter here keeps its request from timing out.
    Running(LongRequest, Option<(Waiter, Timing)>),
}

/// What was last done for an entry whose spills have found the disk full.
#[derive(Debug, Default, PartialEq, Eq)]
enum Remedy {
    #[default]
    None,
    /// The readers were evicted, and get some time to release their roots.
    Eviction { retry_at: Duration, progress: Progress },
    /// The entry does without spills. Waiting for space would also block the compaction that frees it.
    Memory,
}

/// How far compaction and shrinking have come. Nothing else replaces pages while a long entry waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Progress {
    slices: u64,
    is_written: bool,
}

impl Progress {
    fn of(replica: &Replica) -> Progress {
        Progress { slices: replica.maintenance.changing_slices, is_written: replica.store.dirty_bytes() == 0 }
    }
}

/// The state of the long entry at the front of the queue, if there is one.
#[derive(Debug, Default)]
pub(super) struct LongEntry {
    stage: Stage,
    remedy: Remedy,
    /// Set while the latest fork spills.
    is_spilling: Arc<AtomicBool>,
    /// The bounds of the entry's changes, from its merge until they are published.
    pub(super) changed_keys: Option<RangeInclusive<Bytes>>,
}

impl LongEntry {
    pub(super) fn wait_for_fork(&mut self, request: LongRequest, write: Box<Write>) {
        self.stage = Stage::Waiting(request, write);
    }

    /// Whether the entry is being applied, or is about to be. The rest of the queue waits for it.
    pub(super) fn is_active(&self) -> bool {
        !matches!(self.stage, Stage::None)
    }

    /// Records that entries were applied. After a compaction, the one that lacked space may not even be long.
    pub(super) fn queue_advanced(&mut self) {
        self.remedy = Remedy::None;
    }

    /// Chooses the next remedy, after the entry at `index` has found the disk full.
    fn escalate(&mut self, replica: &Replica, index: u64, error: &ApplyError) {
        // An evicted reader may start again at once, and then pins the pages that are replaced after that.
        let progress = Progress::of(replica);
        let may_help =
            !matches!(self.remedy, Remedy::Eviction { progress: before, .. } if before == progress);
        if may_help && readers_pin_space(&replica.store) {
            replica.evict_readers();
            self.remedy = Remedy::Eviction { retry_at: replica.now + EVICTION_TIME, progress };
        } else if !replica.maintenance.long_entry_awaits_shrinking {
            log::warn!(error:%, index; "no space on the disk for a large change; keeping it in memory");
            self.remedy = Remedy::Memory;
        }
    }

    /// Forgets the entry, because a snapshot covers it.
    pub(super) fn reset(&mut self) {
        assert!(!matches!(self.stage, Stage::Running(..)), "the store is not replaced while its fork is out");
        *self = LongEntry::default();
    }
}

impl Applier {
    /// Whether a long entry waits for its fork of the store.
    pub(super) fn awaits_fork(&self) -> bool {
        matches!(self.long_entry.stage, Stage::Waiting(..))
    }

    /// Whether a long entry waits for the store's file: for a checkpoint before its fork, or for its own spill.
    pub(crate) fn long_entry_awaits_disk(&self) -> bool {
        self.awaits_fork() || self.long_entry.is_spilling.load(Ordering::Relaxed)
    }

    /// Forks the store for the waiting entry, if there is one and the store allows it.
    pub(crate) fn begin_long_entry(
        &mut self,
        replica: &mut Replica,
        proposer: &mut Proposer,
    ) -> Option<LongEntryJob> {
        let awaits_shrinking =
            replica.maintenance.long_entry_awaits_shrinking && replica.store.large_delete_awaits_shrinking();
        replica.maintenance.long_entry_awaits_shrinking = awaits_shrinking;
        let awaits_snapshot = replica.maintenance.installer.blocks_store_jobs() || replica.awaits_store();
        let awaits_readers =
            matches!(self.long_entry.remedy, Remedy::Eviction { retry_at, .. } if replica.now < retry_at);
        if !self.awaits_fork() || awaits_readers || awaits_shrinking || awaits_snapshot {
            return None;
        }

        let mut fork = replica.store.fork(replica.config.spill_bytes)?;
        if self.long_entry.remedy == Remedy::Memory {
            fork.forbid_spills();
        }
        self.long_entry.is_spilling = fork.spill_flag();
        let Stage::Waiting(request, write) = std::mem::take(&mut self.long_entry.stage) else {
            unreachable!("the stage was checked above")
        };
        self.long_entry.stage = Stage::Running(request, proposer.proposals.take(request.id));
        Some(LongEntryJob { write, fork })
    }

    /// Merges and publishes the job's fork, or discards it so that the entry is tried again.
    pub(crate) fn finish_long_entry(
        &mut self,
        replica: &mut Replica,
        proposer: &mut Proposer,
        result: LongEntryResult,
    ) -> Result<(), Fatal> {
        let LongEntryResult { written, mut fork, took, changed_keys } = result;
        let Stage::Running(request, waiter) = std::mem::take(&mut self.long_entry.stage) else {
            unreachable!("only a running entry has a job")
        };
        let entry = self.queue.take_first().expect("a long entry stays in the queue");
        let (index, term) = (entry.index, entry.term);
        assert_eq!(index, replica.store.applied().0 + 1, "no entry is applied while a long one runs");

        // Only the attempt shows how much space the entry needs.
        let is_disk_full = matches!(&written, Err(ApplyError::Store(error)) if error.is_no_space());
        let awaits_shrinking =
            replica.store.large_delete_awaits_shrinking() && (is_disk_full || fork.may_not_fit());
        replica.maintenance.long_entry_awaits_shrinking = awaits_shrinking;

        let written = match written {
            // A damaged store must not overtake the snapshot that replaces it.
            Ok(written) if !replica.awaits_store() && !awaits_shrinking => written,
            unusable => {
                replica.store.discard(fork)?;
                proposer.proposals.put_back(request.id, waiter);
                match unusable {
                    Err(error) if is_disk_full => self.long_entry.escalate(replica, index, &error),
                    Err(error) => return self.roll_back_or_fail(replica, proposer, entry, error),
                    Ok(_) => {}
                }
                self.queue.put_back(vec![entry]);
                return Ok(());
            }
        };

        replica.store.merge(fork);
        let outcome = written.finish(&replica.shared.lessor, &replica.shared.metrics);
        replica.store.set_applied(index, term);
        self.long_entry.changed_keys = changed_keys;
        self.publish(replica, proposer, index)?;

        if let Body::Normal(data) = &entry.body {
            replica.observe_entry(request.kind, data, took, &outcome);
        }
        let (waiter, timing) = waiter.unzip();
        self.report_latency(replica, timing, (request.id, index), took, true);
        proposer.route_outcome(replica, outcome, waiter);
        self.send_responses(replica, proposer);
        Ok(())
    }
}
