//! The writer's part in making the file smaller: hands out scans, takes their results, and relocates pages.
//!
//! Taking a result changes no tree, so a fork may be out meanwhile.

use super::Store;
use crate::error::StoreError;
use crate::shrink::job::{Outcome, ShrinkPlan, ShrinkScan, Task};

impl Store {
    /// Requests that the file shrinks as far as possible, which includes compressing its values with the best
    /// dictionary. [`Store::shrink_is_idle`] says when that is done. Unlike [`Store::begin_defragment`], it does not
    /// erase removed data.
    pub fn shrink_now(&mut self) {
        self.shrink.request();
        self.dictionary_schedule.request_training();
    }

    /// Whether shrinking is idle: the file is small enough, or cannot shrink further.
    pub fn shrink_is_idle(&self) -> bool {
        self.shrink.is_idle()
            && !self.defragmentation.is_running()
            && self.dictionary_schedule.is_done(&self.state)
    }

    /// Whether [`Store::shrink_step`] has something to do.
    pub fn shrink_has_work(&self) -> bool {
        self.defragmentation.has_work() || self.shrink.has_work(self.dirty_bytes(), self.dirty_bytes_max)
    }

    /// Whether shrinking is waiting for a checkpoint.
    pub fn shrink_wants_checkpoint(&self) -> bool {
        self.shrink.wants_checkpoint(self.dirty_bytes(), self.dirty_bytes_max)
            || self.dictionary_schedule.change().is_some()
            || self.state.dictionaries.must_move()
            || self.defragment_wants_checkpoint()
    }

    /// Creates a shrink scan, if one is due. Its result goes to [`Store::finish_shrink_scan`].
    pub fn begin_shrink_scan(&mut self) -> Option<ShrinkScan> {
        self.advance_defragment();
        if self.defragmentation.is_rewriting() {
            return self.begin_defragment_task().map(ShrinkScan);
        }

        let (schedule, published) = (&mut self.dictionary_schedule, || self.published.load_full());
        // A pass would have to start again for a new dictionary, and leaves less for a census to read.
        let training = if self.shrink.is_recompressing() {
            None
        } else {
            schedule.begin_training(&self.state, published)
        };
        if let Some(task) = training.or_else(|| schedule.begin_census(self.shrink.is_idle(), published)) {
            return Some(ShrinkScan(task));
        }
        if schedule.is_busy() {
            return None;
        }

        let scan = self.shrink.begin_scan(published(), self.dirty_bytes_max)?;
        schedule.request_census();
        Some(ShrinkScan(Task::Pages(scan)))
    }

    /// Takes the result of a scan. An error ends the pass: unreadable pages stay, and their readers get the error.
    pub fn finish_shrink_scan(&mut self, outcome: Result<ShrinkPlan, StoreError>) {
        match outcome.map(|plan| plan.0) {
            Ok(Outcome::Pages(plan)) => self.shrink.finish_scan(plan),
            Ok(Outcome::Training(result)) => {
                if self.dictionary_schedule.finish_training(result) {
                    self.shrink.request_once();
                }
            }
            Ok(Outcome::Census(result)) => self.dictionary_schedule.finish_census(result),
            Ok(Outcome::Search(result)) => self.defragmentation.finish_search(result),
            Ok(Outcome::Renewal(result)) => self.finish_renewal(result),
            Err(error) => self.give_up_shrinking(error),
        }
        self.advance_defragment();
    }

    fn give_up_shrinking(&mut self, error: StoreError) {
        self.shrink.give_up(&error);
        self.defragmentation.shrinking_failed(error);
    }

    /// Makes about `pages` pages dirty, so that the next checkpoint relocates them. Returns whether there is anything
    /// to publish. Errors: Stopped. A read error only ends the pass.
    pub fn shrink_step(&mut self, pages: usize) -> Result<bool, StoreError> {
        self.state.source.check_running()?;
        if self.defragmentation.has_work() {
            return self.defragment_step(pages).map(|()| true);
        }
        let Some(target) = self.shrink.target(&self.state).filter(|_| self.shrink_has_work()) else {
            return Ok(false);
        };

        let mut loaded = 0;
        while loaded < pages
            && let Some(work) = self.shrink.next_work()
        {
            let (mut edit, root) = self.edit(work.tree);
            match edit.relocate(root, &work, target) {
                Ok(count) => loaded += count,
                Err(error) => {
                    self.give_up_shrinking(error);
                    return Ok(true);
                }
            }
        }
        self.shrink.finish_step(self.is_checkpointing());
        Ok(true)
    }
}
