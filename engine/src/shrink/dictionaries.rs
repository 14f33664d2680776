//! Decides when to train a dictionary and when to look for unused ones.
//!
//! One thing happens at a time: a training or a usage scan runs, and then its change waits for a checkpoint. Decisions
//! depend only on the bytes of values that suit a dictionary, so long values that do not compress cause no work.

use std::mem::take;
use std::sync::Arc;

use super::job::Task;
use super::search::{Goal, Search};
use super::training::{SAMPLE_BYTES, Trained};
use crate::error::StoreError;
use crate::file::dictionaries::{Dictionaries, DictionaryChange};
use crate::page::compress::Compressed;
use crate::page::{Sums, VALUE_INLINE_MAX};
use crate::root::State;

/// The compression is judged after each window of this many bytes of values.
const WINDOW_BYTES_MIN: u64 = 16 << 20;
/// After a training without gain, the window grows by this factor, up to the maximum.
const WINDOW_GROWTH: u64 = 4;
const WINDOW_BYTES_MAX: u64 = 1 << 30;
/// The data has changed if a window takes this much more space than the dictionary's sample did.
const WORSE_PERCENT_MIN: u64 = 20;
/// A training also follows this many windows that were no worse: new data may allow much more than the old.
const GOOD_WINDOWS_MAX: u64 = 64;

#[derive(Debug, Default)]
enum Phase {
    #[default]
    Idle,
    /// A job is running.
    Running,
    /// The usage scan needs another piece.
    Counting(Search),
    /// The change waits for a checkpoint.
    Changed(DictionaryChange),
}

#[derive(Debug, Default)]
pub(crate) struct DictionarySchedule {
    phase: Phase,
    /// The size of the history as of the newest checkpoint.
    history_bytes: u64,
    /// Whether the store was opened with mostly small values. Every start would sample them in vain, so the first
    /// training then waits for a window.
    has_small_values: bool,
    window: Compressed,
    /// The trainings without gain since the last one with it.
    failures: u32,
    /// The bytes of values that were compressed since the last training began. None before the first one.
    since_training: Option<u64>,
    since_usage_scan: u64,
    is_training_due: bool,
    is_usage_scan_due: bool,
}

impl DictionarySchedule {
    /// The schedule of a store that was opened with this history.
    pub(crate) fn new(history: Sums) -> DictionarySchedule {
        let has_small_values =
            history.bytes >= SAMPLE_BYTES as u64 && history.bytes <= history.count * VALUE_INLINE_MAX as u64;
        DictionarySchedule { history_bytes: history.bytes, has_small_values, ..DictionarySchedule::default() }
    }

    /// Requests a training, unless the last one has seen all values.
    pub(crate) fn request_training(&mut self) {
        self.is_training_due |= self.since_training != Some(0);
    }

    /// Records that a defragmentation has renewed the dictionaries, and compressed all values again. In a large store,
    /// those bytes make a training due, and a slightly better dictionary would repeat the whole work.
    pub(crate) fn count_renewal(&mut self) {
        self.is_training_due = false;
        self.since_training = Some(0);
        self.window = Compressed::default();
    }

    pub(crate) fn request_usage_scan(&mut self) {
        self.is_usage_scan_due = true;
    }

    pub(crate) fn is_usage_scan_due(&self) -> bool {
        self.is_usage_scan_due
    }

    /// Whether a job is running, a usage scan is incomplete, or a change waits for a checkpoint.
    pub(crate) fn is_busy(&self) -> bool {
        !matches!(self.phase, Phase::Idle)
    }

    /// Whether nothing is running or due.
    pub(crate) fn is_done(&self, state: &State) -> bool {
        let has_retired = || !state.dictionaries.retired(&state.source).is_empty();
        !(self.is_busy() || self.is_training_due || self.is_usage_scan_due && has_retired())
    }

    /// The change for the next checkpoint.
    pub(crate) fn change(&self) -> Option<&DictionaryChange> {
        match &self.phase {
            Phase::Changed(change) => Some(change),
            _ => None,
        }
    }

    /// Makes the next checkpoint store a dictionary that is registered.
    pub(crate) fn add(&mut self, change: DictionaryChange) {
        assert!(!self.is_busy(), "one change happens at a time");
        self.phase = Phase::Changed(change);
    }

    /// Drops and returns the change for the next checkpoint, if it brings a new dictionary.
    pub(crate) fn cancel_new_dictionary(&mut self) -> Option<DictionaryChange> {
        use DictionaryChange::{Add, Withdraw};
        let change =
            self.change().filter(|change| matches!(change, Add(_) | Withdraw { successor: Some(_), .. }));
        change.cloned().inspect(|_| self.phase = Phase::Idle)
    }

    /// Advances the state after a durable checkpoint.
    pub(crate) fn checkpoint(&mut self, stored: &Dictionaries, compressed: Compressed, history_bytes: u64) {
        if self.change().is_some_and(|change| stored.reflects(change)) {
            (self.phase, self.window) = (Phase::Idle, Compressed::default());
        }

        self.history_bytes = history_bytes;
        self.since_training = self.since_training.map(|bytes| bytes + compressed.len);
        self.since_usage_scan += compressed.len;
        // By then the history may have been replaced, and the usage scan costs little in comparison.
        self.is_usage_scan_due |= self.since_usage_scan >= history_bytes.max(WINDOW_BYTES_MIN);

        self.window.len += compressed.len;
        self.window.stored += compressed.stored;
        let growth = WINDOW_GROWTH.saturating_pow(self.failures);
        let window_bytes = WINDOW_BYTES_MIN.saturating_mul(growth).min(WINDOW_BYTES_MAX);
        if self.window.len >= window_bytes && !self.is_busy() {
            let window = take(&mut self.window);
            let expected = stored.0.last().map_or(0, |newest| u64::from(newest.reference.stored_per_mille));
            let is_worse = window.stored * 1000 / window.len * 100 > expected * (100 + WORSE_PERCENT_MIN);
            let bytes = *self.since_training.get_or_insert(window.len);
            self.is_training_due |= is_worse || bytes >= window_bytes * GOOD_WINDOWS_MAX;
        }
    }

    fn can_train(&self, state: &State) -> bool {
        state.source.compresses() && self.history_bytes >= SAMPLE_BYTES as u64
    }

    fn lacks_first_training(&self, state: &State) -> bool {
        self.since_training.is_none() && state.dictionaries.0.is_empty() && !self.has_small_values
    }

    /// Whether a better dictionary may be about to come.
    pub(crate) fn awaits_training(&self, state: &State) -> bool {
        self.is_busy() || (self.is_training_due || self.lacks_first_training(state)) && self.can_train(state)
    }

    /// Returns a training, if one is due. `state` is the writer's, and `published` supplies the root to read.
    pub(crate) fn begin_training(
        &mut self,
        state: &State,
        published: impl FnOnce() -> Arc<State>,
    ) -> Option<Task> {
        let is_first = self.lacks_first_training(state);
        if self.is_busy() || !(take(&mut self.is_training_due) || is_first) {
            return None;
        }
        if !self.can_train(state) {
            return None;
        }

        (self.phase, self.since_training) = (Phase::Running, Some(0));
        Some(Task::Training(published()))
    }

    /// Takes the result of a training. Returns whether all values should get the newest dictionary.
    pub(crate) fn finish_training(&mut self, result: Result<Trained, StoreError>) -> bool {
        (self.phase, self.failures) = (Phase::Idle, self.failures.saturating_add(1));
        match result {
            Ok(Trained::Better { dictionary, should_recompress }) => {
                let (bytes, per_mille) = (dictionary.bytes.len(), dictionary.stored_per_mille);
                log::info!(
                    "trained a compression dictionary of {bytes} bytes; large values take {:.1} % of their size",
                    f64::from(per_mille) / 10.0
                );
                self.add(DictionaryChange::Add(dictionary));
                self.failures = 0;
                should_recompress
            }
            // Forcing all values onto one dictionary would free numbers, but might make them much larger.
            Ok(Trained::NoNumber) => {
                self.request_usage_scan();
                false
            }
            Ok(Trained::NoGain) => false,
            Ok(Trained::Unapplied) => true,
            Err(error) => {
                log::warn!(
                    "cannot read values to train a compression dictionary; trying again later: {error}"
                );
                false
            }
        }
    }

    /// Returns the next piece of a usage scan. A new usage scan begins only if `may_begin`.
    pub(crate) fn begin_usage_scan(
        &mut self,
        may_begin: bool,
        published: impl FnOnce() -> Arc<State>,
    ) -> Option<Task> {
        match std::mem::replace(&mut self.phase, Phase::Running) {
            Phase::Counting(usage_scan) => return Some(Task::UsageScan(published(), usage_scan)),
            unchanged => self.phase = unchanged,
        }
        if self.is_busy() || !may_begin || !take(&mut self.is_usage_scan_due) {
            return None;
        }

        // The dictionaries that this root has retired are also retired in every running checkpoint and fork.
        let state = published();
        let retired = state.dictionaries.retired(&state.source);
        self.since_usage_scan = 0;
        if retired.is_empty() {
            return None;
        }
        self.phase = Phase::Running;
        Some(Task::UsageScan(state, Search::new(Goal::Unused(retired))))
    }

    pub(crate) fn finish_usage_scan(&mut self, result: Result<Search, StoreError>) {
        self.phase = match result {
            Ok(search) => match search.goal {
                Goal::Unused(numbers) if numbers.is_empty() => Phase::Idle,
                Goal::Unused(numbers) if search.is_complete() => {
                    Phase::Changed(DictionaryChange::Remove(numbers))
                }
                _ => Phase::Counting(search),
            },
            Err(error) => {
                log::warn!("cannot look for unused compression dictionaries; trying again later: {error}");
                Phase::Idle
            }
        };
    }
}
