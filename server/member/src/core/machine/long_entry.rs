//! Applies a *long entry*: one with too much work for a step, such as the delete of a large range.
//!
//! A job runs it on a fork of the store, while the core keeps driving raft and serving the state before it. The entry
//! stays at the front of the queue until the fork is merged, and the store takes no other change meanwhile. If the job
//! fails, the fork is discarded, and the entry is later applied from its start.

use trilith_raft::Body;
use trilith_state::apply::ApplyError;
use trilith_state::apply::write::Write;

use super::Core;
use crate::core::proposals::{Timing, Waiter};
use crate::error::Fatal;
use crate::maintenance::{LongEntryJob, LongEntryResult};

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
    /// The store cannot be forked yet, because a checkpoint is running.
    Waiting(LongRequest, Box<Write>),
    /// The job is running. Holding the waiter here keeps its request from timing out.
    Running(LongRequest, Option<(Waiter, Timing)>),
}

/// The state of the long entry at the front of the queue, if there is one.
#[derive(Debug, Default)]
pub(super) struct LongEntry {
    stage: Stage,
    /// Set from an attempt that found the disk full until one succeeds.
    lacks_space: bool,
}

impl LongEntry {
    pub(super) fn wait_for_fork(&mut self, request: LongRequest, write: Box<Write>) {
        self.stage = Stage::Waiting(request, write);
    }

    /// Whether the entry keeps the queue from being applied.
    pub(super) fn blocks_queue(&self) -> bool {
        !matches!(self.stage, Stage::None)
    }

    pub(super) fn awaits_fork(&self) -> bool {
        matches!(self.stage, Stage::Waiting(..))
    }

    /// Whether the entry is being applied, or is about to be.
    pub(super) fn makes_progress(&self) -> bool {
        self.blocks_queue()
    }

    /// Records that entries were applied. After a compaction, the one that lacked space may not even be long.
    pub(super) fn queue_advanced(&mut self) {
        self.lacks_space = false;
    }

    /// Forgets the entry, because a snapshot covers it.
    pub(super) fn reset(&mut self) {
        assert!(!matches!(self.stage, Stage::Running(..)), "the store is not replaced while its fork is out");
        *self = LongEntry::default();
    }
}

impl Core {
    /// Forks the store for the waiting entry, if there is one and the store allows it.
    pub(super) fn begin_long_entry(&mut self) -> Option<LongEntryJob> {
        let is_blocked = self.upkeep.installer.blocks_store_jobs() || self.awaits_store();
        if !matches!(self.long_entry.stage, Stage::Waiting(..)) || is_blocked {
            return None;
        }

        let mut fork = self.store.fork(self.config.spill_bytes)?;
        // Waiting for space would also block the compaction that frees it.
        if self.long_entry.lacks_space || self.store.no_space() {
            fork.forbid_spills();
        }
        let Stage::Waiting(request, write) = std::mem::take(&mut self.long_entry.stage) else {
            unreachable!("the stage was checked above")
        };
        self.long_entry.stage = Stage::Running(request, self.proposals.take(request.id));
        Some(LongEntryJob { write, fork })
    }

    /// Merges and publishes the job's fork, or discards it so that the entry is tried again.
    pub(super) fn finish_long_entry(&mut self, result: LongEntryResult) -> Result<(), Fatal> {
        let LongEntryResult { written, fork, took } = result;
        let Stage::Running(request, waiter) = std::mem::take(&mut self.long_entry.stage) else {
            unreachable!("only a running entry has a job")
        };
        let entry = self.apply_queue.take_first().expect("a long entry stays in the queue");
        let (index, term) = (entry.index, entry.term);
        assert_eq!(index, self.store.applied().0 + 1, "no entry is applied while a long one runs");

        let written = match written {
            // A damaged store must not overtake the snapshot that replaces it.
            Ok(written) if !self.awaits_store() => written,
            unusable => {
                self.store.discard(fork)?;
                self.proposals.put_back(request.id, waiter);
                match unusable {
                    Err(ApplyError::Store(error)) if error.is_no_space() => {
                        log::warn!(error:%, index;
                            "no space on the disk for a large change; keeping it in memory");
                        self.long_entry.lacks_space = true;
                    }
                    Err(error) => return self.roll_back_or_fail(entry, error),
                    Ok(_) => {}
                }
                self.apply_queue.put_back(vec![entry]);
                return Ok(());
            }
        };

        let revision_before = self.store.view().revision();
        self.store.merge(fork);
        let outcome = written.finish(&self.shared.lessor, &self.shared.metrics);
        self.store.set_applied(index, term);
        self.publish_applied(index)?;

        let revision = self.store.view().revision();
        if revision > revision_before {
            // The changes are not in memory, so watchers read them from the store.
            self.shared.hub.restore(revision);
        }

        if let Body::Normal(data) = &entry.body {
            self.observe_entry(request.kind, data, took, &outcome);
        }
        let (waiter, timing) = waiter.unzip();
        self.report_latency(timing, (request.id, index), took, true);
        self.route_outcome(outcome, waiter);
        self.send_responses();
        Ok(())
    }
}
