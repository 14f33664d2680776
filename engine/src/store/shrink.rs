//! The writer's part in making the file smaller: hands out scans, takes their results, and relocates pages.
//!
//! Taking a result changes no tree, so a fork may be out meanwhile.

use std::io::ErrorKind;
use std::sync::Arc;

use super::Store;
use super::batch::Batch;
use super::checkpoints::{CheckpointKind, Checkpoints};
use super::defragment::{Defragmentation, StoreParts};
use crate::checkpoint::CheckpointJob;
use crate::error::StoreError;
use crate::file::dictionaries::DictionaryChange;
use crate::page::Sums;
use crate::page::compress::Compressed;
use crate::root::State;
use crate::shrink::dictionaries::DictionarySchedule;
use crate::shrink::job::{Outcome, ShrinkPlan, ShrinkScan, Task};
use crate::shrink::relocate::Step;
use crate::shrink::schedule::{Recompression, Shrink};

/// A step loads about the budget for dirty nodes divided by this from one group, or the minimum.
const STEP_MEMORY_DIVISOR: usize = 4;
const STEP_MEMORY_BYTES_MIN: usize = 4 << 20;

/// The three state machines that share the scans, steps and checkpoints of shrinking.
#[derive(Debug, Default)]
pub(crate) struct Shrinker {
    pub(super) passes: Shrink,
    pub(crate) dictionaries: DictionarySchedule,
    pub(super) defragmentation: Defragmentation,
}

impl Shrinker {
    pub(super) fn new(history: Sums) -> Shrinker {
        Shrinker { dictionaries: DictionarySchedule::new(history), ..Shrinker::default() }
    }

    pub(super) fn needs_full_checkpoints(&self) -> bool {
        self.passes.is_active() || self.defragmentation.needs_full_checkpoints()
    }

    /// Adds the work of shrinking to a checkpoint.
    pub(super) fn begin_checkpoint(&mut self, job: &mut CheckpointJob, unpublished: &Batch) {
        job.dictionary_change = self.dictionaries.change().cloned();
        job.recompresses = self.passes.merges_dictionaries() && !self.defragmentation.is_rewriting();
        job.target_end = self.passes.target_end();
        // The frozen root must have all the changes of the stages before.
        if unpublished.is_empty() {
            job.wipe = self.defragmentation.take_wipe();
        }
    }

    /// Withdraws the work that would make the next checkpoint write a dictionary. Only dictionaries need contiguous
    /// pages, and they must not keep the changes that free space from being written.
    pub(super) fn cancel_dictionary_writes(&mut self, state: &State) {
        state.dictionaries.cancel_moves();
        if let Some(DictionaryChange::Withdraw { .. }) = self.dictionaries.cancel_new_dictionary() {
            let error = state.source.io("replace a dictionary")(ErrorKind::StorageFull.into());
            self.defragmentation.dictionary_did_not_fit(error);
        }
    }

    /// Advances the schedules after a durable checkpoint.
    pub(super) fn finish_checkpoint(
        &mut self,
        checkpoints: &Checkpoints,
        frozen: &State,
        kind: CheckpointKind,
        compressed: Compressed,
    ) {
        let durable = &checkpoints.durable;
        let spare_pages = durable.spare_pages();
        self.passes.is_disk_full = frozen.source.allocation.fell_short();
        self.passes.checkpoint(
            checkpoints.space().occupancy(),
            &frozen.trees,
            spare_pages,
            kind != CheckpointKind::Full,
        );
        self.dictionaries.checkpoint(&durable.dictionaries, compressed, durable.history().bytes);
    }

    /// The next task outside a defragmentation. `state` is the writer's, and `published` supplies the root to read.
    fn begin_scan(
        &mut self,
        state: &State,
        published: impl Fn() -> Arc<State> + Copy,
        dirty_bytes_max: usize,
    ) -> Option<Task> {
        let schedule = &mut self.dictionaries;
        // A pass would have to start again for a new dictionary, and leaves less for a usage scan to read.
        let training =
            if self.passes.is_recompressing() { None } else { schedule.begin_training(state, published) };
        if let Some(task) = training.or_else(|| schedule.begin_usage_scan(self.passes.is_idle(), published)) {
            return Some(task);
        }
        if schedule.is_busy() {
            return None;
        }

        let scan = self.passes.begin_scan(published(), dirty_bytes_max)?;
        schedule.request_usage_scan();
        Some(Task::Pages(scan))
    }

    fn finish_scan(&mut self, outcome: Result<ShrinkPlan, StoreError>) {
        match outcome.map(|plan| plan.0) {
            Ok(Outcome::Pages(plan)) => self.passes.finish_scan(plan),
            Ok(Outcome::Training(result)) => {
                if self.dictionaries.finish_training(result) {
                    self.passes.request_once();
                }
            }
            Ok(Outcome::UsageScan(result)) => self.dictionaries.finish_usage_scan(result),
            Ok(Outcome::Search(result)) => self.defragmentation.finish_search(result),
            Ok(Outcome::Renewal(result)) => {
                self.defragmentation.finish_renewal(result, &mut self.dictionaries)
            }
            Err(error) => self.give_up(error),
        }
    }

    fn give_up(&mut self, error: StoreError) {
        self.passes.give_up(&error);
        self.defragmentation.shrinking_failed(error);
    }
}

impl Store {
    /// Requests that the file shrinks as far as possible, which includes compressing its values with the best
    /// dictionary. [`Store::shrink_is_idle`] says when that is done. Unlike [`Store::begin_defragment`], it does not
    /// erase removed data.
    pub fn shrink_now(&mut self) {
        self.shrinker.passes.request(Recompression::All);
        self.shrinker.dictionaries.request_training();
    }

    /// Looks for a better dictionary, unless the last training has seen all values.
    pub fn request_training(&mut self) {
        self.shrinker.dictionaries.request_training();
    }

    /// Looks for a better dictionary, and gives the store's only one to the values that lack it. A restart may have
    /// interrupted either.
    pub fn resume_compression(&mut self) {
        if !self.state.dictionaries.0.is_empty() {
            self.shrinker.dictionaries.request_training();
        }
        if self.state.dictionaries.0.len() == 1 {
            self.shrinker.passes.request_once();
        }
    }

    /// Whether shrinking is idle: the file is small enough, or cannot shrink further.
    pub fn shrink_is_idle(&self) -> bool {
        self.shrinker.passes.is_idle()
            && !self.shrinker.defragmentation.is_running()
            && self.shrinker.dictionaries.is_done(&self.state)
    }

    /// Whether [`Store::shrink_step`] has something to do.
    pub fn shrink_has_work(&self) -> bool {
        self.shrinker.defragmentation.has_work()
            || (self.shrinker.passes.has_work(self.dirty_bytes(), self.dirty.limit)
                && !self.copies_await_checkpoint())
    }

    /// Whether further copies might not fit into the next checkpoint.
    fn copies_await_checkpoint(&self) -> bool {
        self.changes_await_checkpoint() || self.dirty.flushable() as u64 >= self.copied_bytes_max()
    }

    /// Whether shrinking is waiting for a checkpoint.
    pub fn shrink_wants_checkpoint(&self) -> bool {
        self.shrinker.passes.wants_checkpoint(self.dirty_bytes(), self.dirty.limit)
            || (self.is_repacking() && self.copies_await_checkpoint())
            || self.shrinker.dictionaries.change().is_some()
            || self.state.dictionaries.must_move()
            || self.defragment_wants_checkpoint()
    }

    /// Creates a shrink scan, if one is due. Its result goes to [`Store::finish_shrink_scan`].
    pub fn begin_shrink_scan(&mut self) -> Option<ShrinkScan> {
        self.advance_defragment();
        if self.shrinker.defragmentation.is_rewriting() {
            return self.begin_defragment_task().map(ShrinkScan);
        }

        self.shrinker.begin_scan(&self.state, || self.published.load_full(), self.dirty.limit).map(ShrinkScan)
    }

    /// Takes the result of a scan. An error ends the pass: unreadable pages stay, and their readers get the error.
    pub fn finish_shrink_scan(&mut self, outcome: Result<ShrinkPlan, StoreError>) {
        self.shrinker.finish_scan(outcome);
        self.advance_defragment();
    }

    pub(super) fn advance_defragment(&mut self) {
        let Shrinker { passes, dictionaries, defragmentation } = &mut self.shrinker;
        let (state, checkpoints) = (&self.state, &self.checkpoints);
        defragmentation.advance(&mut StoreParts { state, checkpoints, passes, dictionaries });
    }

    /// Makes about `pages` pages dirty, so that the next checkpoint relocates them. Returns whether there is anything
    /// to publish. Errors: Stopped. A read error only ends the pass.
    pub fn shrink_step(&mut self, pages: usize) -> Result<bool, StoreError> {
        self.state.source.check_running()?;
        if self.shrinker.defragmentation.has_work() {
            return self.defragment_step(pages).map(|()| true);
        }
        let Some(mut target) = self.shrinker.passes.target(&self.state).filter(|_| self.shrink_has_work())
        else {
            return Ok(false);
        };

        // One leaf may own more values than fit into memory or on the disk.
        let copied_bytes_max = self.copied_bytes_max();
        let loaded_bytes_max = (self.dirty.limit / STEP_MEMORY_DIVISOR).max(STEP_MEMORY_BYTES_MIN) as u64;
        let step_bytes = loaded_bytes_max.min(copied_bytes_max / 2);

        let mut loaded = 0;
        while loaded < pages
            && !self.copies_await_checkpoint()
            && let Some(work) = self.shrinker.passes.next_work()
        {
            let (mut edit, root) = self.edit(work.tree);
            target.dirty_bytes_max = edit.dirty_bytes.saturating_add(copied_bytes_max as usize);
            let mut step = Step { bytes_left: step_bytes, before_page: work.before_page, rest: None };
            let relocated = edit.relocate(root, &work, target, &mut step);

            match relocated {
                Ok(count) => loaded += count,
                Err(error) => {
                    self.shrinker.give_up(error);
                    return Ok(true);
                }
            }
            if let Some(rest) = step.rest {
                self.shrinker.passes.resume_later(rest);
                break;
            }
        }
        self.shrinker.passes.finish_step(self.checkpoints.is_running());
        Ok(true)
    }
}
