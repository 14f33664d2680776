//! Defragmentation: shrinks the file, and erases every byte of the entries that were removed or compacted before.
//!
//! It uses the scans, steps and checkpoints of shrinking. Each stage cleans up after the ones before it:
//!
//! 1. Wait until the compaction has removed its revisions, and checkpoints have truncated the file.
//! 2. Replace the dictionaries, one at a time, unless nothing was compacted since they were last replaced.
//! 3. Replace the separators that are parts of removed keys.
//! 4. Rewrite the pages and extents that have slack.
//! 5. Shrink the file.
//! 6. Wait until a sweep has freed the pages that repairs have leaked.
//! 7. Overwrite all unused pages.
//!
//! Checkpoints write no slack, and trainings read only present values. So concurrent writes undo no stage, and each
//! runs once. After an error the last three still run, to free what they can. A crash only loses the progress.

use std::mem::{replace, take};

use super::Store;
use super::checkpoints::Checkpoints;
use crate::checkpoint::wipe::Wipe;
use crate::error::StoreError;
use crate::file::dictionaries::DictionaryChange;
use crate::file::meta::{DEFRAGMENTATION_DUE, DEFRAGMENTED_COMPACTION, UNSWEPT_REPAIRS};
use crate::mvcc_state::COMPACT_REVISION;
use crate::page::PAGE;
use crate::page::dictionary::DICTIONARIES_MAX;
use crate::root::State;
use crate::shrink::dictionaries::DictionarySchedule;
use crate::shrink::job::Task;
use crate::shrink::renewal::Survey;
use crate::shrink::schedule::{RECLAIM_CHECKPOINTS, Recompression, Shrink};
use crate::shrink::search::{Goal, Search};

/// One checkpoint rewrites the used pages divided by this, within these limits. The file grows by three such pieces
/// before the pages of the first are free.
const PIECE_DIVISOR: u64 = 32;
const PIECE_BYTES_MIN: u64 = 1 << 20;
const PIECE_BYTES_MAX: u64 = 32 << 20;
/// Rewriting pauses while old roots pin this many pieces more than at its start.
const PINNED_PIECES_MAX: u64 = 2;
/// A piece takes at most the budget for dirty nodes divided by this.
const DIRTY_DIVISOR: usize = 4;

/// The state of a defragmentation.
#[derive(Debug)]
#[non_exhaustive]
pub enum DefragmentProgress {
    /// It needs the scans, steps and checkpoints of shrinking.
    Running,
    /// The caller has to finish the compaction, or call [`Store::skip_defragment_wait`].
    AwaitsCompaction,
    /// The same for [`Store::begin_sweep`].
    AwaitsSweep,
    /// An old root is in the way. The first checkpoint after its end continues.
    AwaitsReader,
    /// It has ended. After an error or a skipped wait, removed data may remain.
    Done(Result<(), StoreError>),
}

#[derive(Debug, Default)]
enum Stage {
    #[default]
    Idle,
    Compaction,
    /// Waits for a running training, which may have read removed values.
    ListDictionaries,
    NextDictionary,
    Searching(Search),
    Surveyed(Box<Survey>),
    /// A job owns the search or the survey.
    InJob,
    /// Waits until a usage scan has freed the dictionary with this number.
    UsageScan(u8),
    BeginShrinking,
    Shrinking,
    Sweep,
    Wiping(Wipe),
    /// A checkpoint owns the wipe.
    InCheckpoint {
        awaits_reader: bool,
    },
    Done,
}

#[derive(Debug, Default)]
pub(super) struct Defragmentation {
    stage: Stage,
    /// The stage continues after this many checkpoints.
    checkpoints: u8,
    /// The counter of the compacted revision at the request.
    compaction: u64,
    /// The dictionaries that are still to be replaced, oldest first.
    dictionaries: Vec<u8>,
    has_renewed: bool,
    /// Whether a new dictionary has found no run of free pages. Shrinking makes one, so the stages are repeated once.
    has_unfit_dictionary: bool,
    is_repeated: bool,
    /// What old roots had pinned before anything was rewritten.
    pinned_bytes: u64,
    has_skipped_wait: bool,
    error: Option<StoreError>,
}

/// The other parts of the store, which a defragmentation observes and gives work to.
pub(super) struct StoreParts<'s> {
    pub(super) state: &'s State,
    pub(super) checkpoints: &'s Checkpoints,
    pub(super) passes: &'s mut Shrink,
    pub(super) dictionaries: &'s mut DictionarySchedule,
}

impl Defragmentation {
    pub(super) fn is_running(&self) -> bool {
        !matches!(self.stage, Stage::Idle | Stage::Done)
    }

    /// Whether it is in stages 2 to 4, during which no other scan or training may begin.
    pub(super) fn is_rewriting(&self) -> bool {
        use Stage::*;
        matches!(
            self.stage,
            ListDictionaries | NextDictionary | Searching(_) | Surveyed(_) | InJob | UsageScan(_)
        )
    }

    pub(super) fn needs_full_checkpoints(&self) -> bool {
        self.checkpoints > 0 || matches!(&self.stage, Stage::Wiping(wipe) if !wipe.awaits_reader())
    }

    pub(super) fn has_work(&self) -> bool {
        matches!(&self.stage, Stage::Searching(search) if !search.work.is_empty())
    }

    /// Lends the wipe to a checkpoint, if it is due.
    pub(super) fn take_wipe(&mut self) -> Option<Wipe> {
        let Stage::Wiping(wipe) = &mut self.stage else { return None };
        let wipe = take(wipe);
        self.stage = Stage::InCheckpoint { awaits_reader: wipe.awaits_reader() };
        Some(wipe)
    }

    pub(super) fn finish_checkpoint(&mut self, wipe: Option<Wipe>, is_durable: bool) {
        self.checkpoints = self.checkpoints.saturating_sub(u8::from(is_durable));
        if let (Stage::InCheckpoint { .. }, Some(wipe)) = (&self.stage, wipe) {
            self.stage = Stage::Wiping(wipe);
        }
    }

    pub(super) fn finish_search(&mut self, result: Result<Search, StoreError>) {
        self.stage = result.map_or_else(|error| self.fail(error), Stage::Searching);
    }

    /// Records the error that has ended a pass of shrinking.
    pub(super) fn shrinking_failed(&mut self, error: StoreError) {
        if matches!(self.stage, Stage::Shrinking) {
            self.error.get_or_insert(error);
        }
    }

    /// Records that no checkpoint could store the successor of a dictionary.
    pub(super) fn dictionary_did_not_fit(&mut self, error: StoreError) {
        self.has_unfit_dictionary = true;
        self.error.get_or_insert(error);
    }

    /// Records an error, and returns the stage that follows.
    fn fail(&mut self, error: StoreError) -> Stage {
        self.error.get_or_insert(error);
        Stage::BeginShrinking
    }

    fn has_failed(&self) -> bool {
        self.error.is_some() || self.has_skipped_wait
    }

    /// Pauses the defragmentation until this many checkpoints that begin from now on are durable.
    fn await_checkpoints(&mut self, count: u8, checkpoints: &Checkpoints) {
        self.checkpoints = count + u8::from(checkpoints.is_running());
    }

    /// Moves on as far as that needs no job, step or checkpoint. Changes no tree.
    pub(super) fn advance(&mut self, parts: &mut StoreParts<'_>) {
        while self.is_running() && self.checkpoints == 0 {
            let stage = take(&mut self.stage);
            let before = std::mem::discriminant(&stage);
            self.stage = self.next_stage(stage, parts);
            if std::mem::discriminant(&self.stage) == before {
                break;
            }
        }
    }

    fn next_stage(&mut self, stage: Stage, parts: &mut StoreParts<'_>) -> Stage {
        let StoreParts { state, checkpoints, passes, dictionaries: schedule } = parts;
        match stage {
            Stage::Compaction if self.has_failed() => Stage::BeginShrinking,
            Stage::Compaction => match state.view().finished_compaction() {
                Ok(finished) if finished < self.compaction as i64 - 1 => Stage::Compaction,
                Ok(_) => {
                    self.await_checkpoints(RECLAIM_CHECKPOINTS, checkpoints);
                    Stage::ListDictionaries
                }
                Err(error) => self.fail(error),
            },
            Stage::ListDictionaries if !schedule.is_busy() => {
                self.dictionaries =
                    state.dictionaries.numbers().filter(|_| has_stale_dictionary(state)).collect();
                self.pinned_bytes = checkpoints.pinned_bytes();
                Stage::NextDictionary
            }
            Stage::NextDictionary => {
                self.dictionaries.retain(|number| state.dictionaries.has(*number));
                let survey = self.dictionaries.first().map(|number| Goal::Survey(Survey::new(*number)));
                Stage::Searching(Search::new(survey.unwrap_or(Goal::Separators)))
            }
            Stage::Searching(search) if search.is_complete() => self.stage_after(search.goal, parts),
            Stage::UsageScan(number) if !state.dictionaries.has(number) => Stage::NextDictionary,
            // The usage scan could not read a page, or a value does not decompress.
            Stage::UsageScan(number) if !schedule.is_busy() && !schedule.is_usage_scan_due() => {
                self.fail(state.source.corrupt(
                    checkpoints.durable.slot,
                    "dictionary of a rewritten value",
                    0,
                    number.into(),
                ))
            }
            Stage::BeginShrinking => {
                if self.has_renewed && !state.dictionaries.0.is_empty() {
                    schedule.count_renewal();
                }
                match state.dictionaries.0.len() {
                    1 if self.has_renewed => passes.request(Recompression::All),
                    0 | 1 => {
                        passes.request(Recompression::All);
                        schedule.request_training();
                    }
                    _ => passes.request(Recompression::None),
                }
                Stage::Shrinking
            }
            // Under load, an automatic pass may follow at once.
            Stage::Shrinking if !passes.is_requested() && (schedule.is_done(state) || !passes.is_idle()) => {
                self.stage_after_shrinking()
            }
            Stage::Sweep if self.has_failed() || state.view().counter(UNSWEPT_REPAIRS) == 0 => {
                Stage::Wiping(Wipe::default())
            }
            Stage::Wiping(wipe) if wipe.is_done() => {
                self.error = self.error.take().or(wipe.error);
                Stage::Done
            }
            waiting => waiting,
        }
    }

    fn stage_after_shrinking(&mut self) -> Stage {
        if !self.has_unfit_dictionary || self.is_repeated {
            return Stage::Sweep;
        }
        self.is_repeated = true;
        self.error = None;
        Stage::ListDictionaries
    }

    fn stage_after(&mut self, goal: Goal, parts: &mut StoreParts<'_>) -> Stage {
        match goal {
            Goal::Survey(survey) => Stage::Surveyed(survey),
            Goal::Values(number) => {
                parts.dictionaries.request_usage_scan();
                Stage::UsageScan(number)
            }
            Goal::Separators => {
                // A running checkpoint may be writing a separator that is gone by now.
                self.await_checkpoints(0, parts.checkpoints);
                Stage::Searching(Search::new(Goal::Slack))
            }
            Goal::Slack => Stage::BeginShrinking,
            Goal::Unused(_) => unreachable!("the schedule of the dictionaries runs usage scans"),
        }
    }

    pub(super) fn finish_renewal(
        &mut self,
        result: Result<(u8, DictionaryChange), StoreError>,
        schedule: &mut DictionarySchedule,
    ) {
        self.has_renewed = true;
        self.stage = match result {
            Ok((number, change)) => {
                schedule.add(change);
                Stage::Searching(Search::new(Goal::Values(number)))
            }
            Err(error) => self.fail(error),
        };
    }
}

fn has_stale_dictionary(state: &State) -> bool {
    state.counters[COMPACT_REVISION] != state.counters[DEFRAGMENTED_COMPACTION]
        && !state.dictionaries.0.is_empty()
}

impl Store {
    /// Begins a defragmentation, and returns whether it did. One that is running has to end first, unless it waits for
    /// a reader. The caller drives it like shrinking, and calls [`Store::poll_defragment`].
    pub fn begin_defragment(&mut self) -> bool {
        if !matches!(self.shrinker.defragmentation.stage, Stage::Idle) && !self.defragment_awaits_reader() {
            return false;
        }

        let compaction = self.view().counter(COMPACT_REVISION);
        self.shrinker.defragmentation =
            Defragmentation { stage: Stage::Compaction, compaction, ..Default::default() };
        self.advance_defragment();
        true
    }

    /// Reports on the defragmentation, if there is one. It reports the end once, and may then have changed the store.
    /// The store must not be forked.
    pub fn poll_defragment(&mut self) -> Option<DefragmentProgress> {
        self.advance_defragment();
        Some(match self.shrinker.defragmentation.stage {
            Stage::Idle => return None,
            Stage::Compaction => DefragmentProgress::AwaitsCompaction,
            Stage::Sweep => DefragmentProgress::AwaitsSweep,
            Stage::Done => {
                let ended = take(&mut self.shrinker.defragmentation);
                if !ended.has_failed() {
                    self.set_counter(DEFRAGMENTED_COMPACTION, ended.compaction);
                    self.set_counter(DEFRAGMENTATION_DUE, 0);
                }
                DefragmentProgress::Done(ended.error.map_or(Ok(()), Err))
            }
            _ if self.defragment_awaits_reader() => DefragmentProgress::AwaitsReader,
            _ => DefragmentProgress::Running,
        })
    }

    /// Lets the defragmentation free what it can without the compaction or sweep that it waits for.
    pub fn skip_defragment_wait(&mut self) {
        self.shrinker.defragmentation.has_skipped_wait = true;
        self.advance_defragment();
    }

    /// Whether a dictionary may contain parts of values that have been compacted.
    pub fn has_stale_dictionary(&self) -> bool {
        has_stale_dictionary(&self.state)
    }

    pub(super) fn defragment_wants_checkpoint(&self) -> bool {
        self.shrinker.defragmentation.needs_full_checkpoints() || self.defragment_awaits_reader()
    }

    /// The error with which the running defragmentation will end, if it has met one.
    pub fn defragment_error(&self) -> Option<&StoreError> {
        self.shrinker.defragmentation.error.as_ref()
    }

    /// Whether the state is [`DefragmentProgress::AwaitsReader`], in which frequent checkpoints gain nothing.
    pub fn defragment_awaits_reader(&self) -> bool {
        let run = &self.shrinker.defragmentation;
        match &run.stage {
            _ if run.checkpoints > 0 => false,
            Stage::Wiping(wipe) => wipe.awaits_reader(),
            Stage::InCheckpoint { awaits_reader } => *awaits_reader,
            // Old roots keep the numbers of freed dictionaries.
            Stage::Surveyed(_) => {
                self.state.dictionaries.0.len() < usize::from(DICTIONARIES_MAX)
                    && self.state.source.unused_dictionary_number().is_none()
            }
            Stage::Searching(search) => {
                search.work.is_empty()
                    && self.pinned_bytes() > run.pinned_bytes + PINNED_PIECES_MAX * self.piece_bytes()
            }
            _ => false,
        }
    }

    fn piece_bytes(&self) -> u64 {
        (self.size_in_use_bytes() / PIECE_DIVISOR)
            .clamp(PIECE_BYTES_MIN, PIECE_BYTES_MAX)
            .min(self.copied_bytes_max())
    }

    /// The next job of stages 2 to 4, if one is due.
    pub(super) fn begin_defragment_task(&mut self) -> Option<Task> {
        // A job needs the root that the last checkpoint has relinked.
        if self.batch.is_relinked() {
            return None;
        }
        let is_usage_scan = matches!(self.shrinker.defragmentation.stage, Stage::UsageScan(_));
        if is_usage_scan || self.shrinker.dictionaries.is_busy() {
            return self.shrinker.dictionaries.begin_usage_scan(is_usage_scan, || self.published.load_full());
        }
        if self.shrinker.defragmentation.has_work() || self.defragment_wants_checkpoint() {
            return None;
        }

        match replace(&mut self.shrinker.defragmentation.stage, Stage::InJob) {
            Stage::Searching(search) => {
                let memory = self.state.source.preload_bytes().min(self.dirty.limit / DIRTY_DIVISOR);
                Some(Task::Search(self.published(), search, memory.min(self.piece_bytes() as usize) / PAGE))
            }
            Stage::Surveyed(survey) => Some(Task::Renewal(self.published(), survey)),
            other => {
                self.shrinker.defragmentation.stage = other;
                None
            }
        }
    }

    /// Does the work of the last search until about `pages` pages are dirty. Errors: Stopped.
    pub(super) fn defragment_step(&mut self, pages: usize) -> Result<(), StoreError> {
        let dirty_max = self.dirty_bytes().saturating_add(pages.saturating_mul(PAGE));
        for _ in 0..pages {
            let Stage::Searching(search) = &mut self.shrinker.defragmentation.stage else { break };
            let Some((tree, erasure)) = search.work.pop_front() else { break };
            let (mut edit, root) = self.edit(tree);
            if let Err(error) = edit.erase(root, &erasure) {
                self.shrinker.defragmentation.stage = self.shrinker.defragmentation.fail(error);
                return self.state.source.check_running().or_else(|_| self.rollback());
            }
            if self.dirty_bytes() >= dirty_max {
                break;
            }
        }

        if !self.shrinker.defragmentation.has_work() {
            self.shrinker.defragmentation.await_checkpoints(1, &self.checkpoints);
        }
        Ok(())
    }
}
