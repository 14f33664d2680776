//! The removal of what compactions supersede, paced so that nobody waits for it.
//!
//! The search runs on a thread that may block (`begin_compaction` hands out the job). What it finds is removed here,
//! on the core's thread, in slices between the steps: whoever drives the core measures each slice, and the next is
//! sized by what the ones before took, so that it lasts about [`SLICE`] on this machine under this load. After a
//! slice the core is left to its callers for a multiple of the time that it took.
//!
//! It must never read a clock: times are handed in.

use std::time::Duration;

use tokio::sync::oneshot;
use trilith_engine::{CompactionJob, ObsoleteRevisions, StoreError};

use crate::apply::Answer;
use crate::core::Core;
use crate::error::Fatal;
use crate::status::Status;

/// How long a slice should take: what a put may have to wait at most on account of a compaction.
const SLICE: Duration = Duration::from_micros(250);
/// How much work a slice may have at least and at most, as `Store::remove_obsolete` counts it: whatever was measured.
const WORK_MIN: usize = 64;
const WORK_MAX: usize = 64 << 10;
/// Before anything was measured.
const WORK_FIRST: usize = 1024;
/// The pause after a slice, in times of what it took: while the core has other work, when somebody waits for the
/// end of the compaction, and when nothing else is to be done.
const PAUSE_BUSY: u32 = 12;
const PAUSE_WANTED: u32 = 4;
const PAUSE_IDLE: u32 = 1;

/// How far the removal is.
#[derive(Debug)]
pub(crate) struct Compaction {
    stage: Stage,
    /// When the next slice may be removed.
    resume_at: Duration,
    /// Work that takes as long as a slice should.
    work: usize,
    /// Work of the last slice.
    last: usize,
    /// Revisions removed since the last pause that --compaction-sleep-interval asks for.
    batch: usize,
    /// When the search for what is removed now began.
    began: Option<Duration>,
    /// Log entries applied when the last slice was removed.
    applied: u64,
    /// C3: those who wait until everything up to a revision is removed.
    waiting: Vec<(i64, oneshot::Sender<Answer>, Answer)>,
}

#[derive(Debug)]
enum Stage {
    /// There is nothing to remove.
    Idle,
    /// There may be something.
    Wanted,
    /// A job is looking for it.
    Searching,
    Removing(Box<ObsoleteRevisions>),
}

impl Compaction {
    /// Whether something is left from before a restart is for the store to say.
    pub(crate) fn new() -> Compaction {
        Compaction {
            stage: Stage::Wanted,
            resume_at: Duration::ZERO,
            work: WORK_FIRST,
            last: 0,
            batch: 0,
            began: None,
            applied: 0,
            waiting: Vec::new(),
        }
    }

    /// A compaction was marked.
    pub(crate) fn want(&mut self) {
        if let Stage::Idle = self.stage {
            self.stage = Stage::Wanted;
        }
    }

    /// Whether a job is looking for what to remove.
    pub(super) fn is_searching(&self) -> bool {
        matches!(self.stage, Stage::Searching)
    }

    /// Another store has taken the place of the one that was searched.
    pub(crate) fn restart(&mut self) {
        self.stage = Stage::Wanted;
    }

    /// To be answered when everything up to the revision is removed.
    pub(crate) fn answer_after(&mut self, revision: i64, sender: oneshot::Sender<Answer>, answer: Answer) {
        self.waiting.push((revision, sender, answer));
    }

    /// When the core should be driven on account of this; None: no sooner than otherwise.
    pub(crate) fn deadline(&self) -> Option<Duration> {
        matches!(self.stage, Stage::Removing(_)).then_some(self.resume_at)
    }
}

impl Core {
    /// The next search of a compaction, to run on a thread that may block, if there is one and none is running. Its
    /// outcome comes back by `compaction_found`.
    pub fn begin_compaction(&mut self) -> Result<Option<CompactionJob>, Fatal> {
        if !matches!(self.compaction.stage, Stage::Wanted) || self.awaits_install() {
            return Ok(None);
        }
        let job = self.store.begin_compaction()?;
        self.compaction.stage = if job.is_some() { Stage::Searching } else { Stage::Idle };
        if job.is_some() {
            self.compaction.began.get_or_insert(self.now);
        } else {
            if let Some(began) = self.compaction.began.take() {
                let metrics = &self.shared.metrics;
                metrics.compactions.observe((self.now - began).as_secs_f64() * 1e3);
                metrics.compacted_at.set(self.shared.unix_seconds() as i64);
            }
            self.answer_compacted()?;
        }
        Ok(job)
    }

    /// Takes what a search has found. One that met damage, or could not read, is given up until the next compaction: the
    /// removal is no reason to stop serving.
    pub fn compaction_found(&mut self, outcome: Result<ObsoleteRevisions, StoreError>) {
        self.compaction.stage = match outcome {
            Ok(obsolete) => Stage::Removing(Box::new(obsolete)),
            Err(error) => {
                log::error!(error:%; "compaction scan failed; old revisions are kept until the next compaction");
                let status = Status::from(error);
                for (_, sender, _) in self.compaction.waiting.drain(..) {
                    self.answers.push((sender, Err(status.clone())));
                }
                self.send_answers();
                self.watch_damage();
                Stage::Idle
            }
        };
    }

    /// Removes a slice of what was found, if its time has come; whether it did. The caller measures how long that took
    /// and says so to `slice_took`.
    pub fn remove_slice(&mut self) -> Result<bool, Fatal> {
        let compaction = &mut self.compaction;
        let Stage::Removing(obsolete) = &mut compaction.stage else { return Ok(false) };
        if self.now < compaction.resume_at {
            return Ok(false);
        }
        trilith_failpoint::hit("compactAfterAcquiredBatchTxLock");
        let (entries, removed) = (obsolete.entries() as u64, obsolete.removed());
        let left_in_batch = self.config.compaction_batch.saturating_sub(compaction.batch);
        compaction.last = self.store.remove_obsolete(obsolete, compaction.work.min(left_in_batch))?;
        compaction.batch += obsolete.removed() - removed;
        if obsolete.is_done() {
            self.shared.metrics.compacted.inc_by(entries);
            compaction.stage = Stage::Wanted;
        }
        trilith_failpoint::hit("compactBeforeCommitBatch");
        self.note_store_changed();
        self.store.publish();
        trilith_failpoint::hit("compactAfterCommitBatch");
        self.answer_compacted()?;
        Ok(true)
    }

    /// How long the last slice took, and with it how large the next one should be.
    pub fn slice_took(&mut self, took: Duration) {
        self.shared.metrics.compaction_pauses.observe(took.as_secs_f64() * 1e3);
        let (applied, _) = self.store.applied();
        let compaction = &mut self.compaction;
        // Half of what this slice says, half of what those before it said.
        let nanos = took.as_nanos().max(1);
        let fitting = compaction.last as u128 * SLICE.as_nanos() / nanos;
        let fitting = usize::try_from(fitting).unwrap_or(WORK_MAX);
        compaction.work = ((compaction.work + fitting) / 2).clamp(WORK_MIN, WORK_MAX);
        let pause = if applied == compaction.applied {
            PAUSE_IDLE
        } else if !compaction.waiting.is_empty() {
            PAUSE_WANTED
        } else {
            PAUSE_BUSY
        };
        compaction.applied = applied;
        let mut pause = took * (1 + pause);
        // A slice takes whole pages of revisions, so it may have been more than one batch.
        let limit = self.config.compaction_batch.max(1);
        let batches = u32::try_from(compaction.batch / limit).unwrap_or(u32::MAX);
        compaction.batch %= limit;
        pause = pause.max(self.config.compaction_pause.saturating_mul(batches));
        compaction.resume_at = self.now + pause;
    }

    /// C3: answers those whose compaction has removed everything.
    fn answer_compacted(&mut self) -> Result<(), Fatal> {
        if self.compaction.waiting.is_empty() {
            return Ok(());
        }
        let finished = self.store.view().finished_compaction()?;
        for (revision, sender, answer) in std::mem::take(&mut self.compaction.waiting) {
            if revision <= finished {
                self.answers.push((sender, answer));
            } else {
                self.compaction.waiting.push((revision, sender, answer));
            }
        }
        self.send_answers();
        Ok(())
    }
}
