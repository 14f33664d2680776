//! Removes the revisions that a compaction has made obsolete, paced so that requests hardly notice.
//!
//! A background job scans for obsolete revisions. The writer removes them in slices between the core's steps. The
//! driver times each slice, and the next one is sized to last about [`TARGET_SLICE_TIME`] on this machine under
//! this load.
//!
//! Only the compaction revision is replicated, and older revisions are refused at once. Each member then removes them
//! on its own, and finishes one compaction before it begins the next.

use std::sync::Arc;
use std::time::Duration;

use trilith_engine::{CompactionJob, ObsoleteRevisions, Store, StoreError};
use trilith_rpc::status::Status;
use trilith_state::apply::Outcome;
use trilith_telemetry::metrics::Metrics;

use super::compaction_log::CompactionLog;
use crate::pace::{Pacer, Urgency};
use crate::responses::{Responder, ResponseQueue};

/// The intended duration of a slice, and so the delay that a compaction may add to a put.
const TARGET_SLICE_TIME: Duration = Duration::from_micros(250);
/// The size of a slice, in the work units of `Store::remove_obsolete`.
const MIN_SLICE_WORK: usize = 64;
const MAX_SLICE_WORK: usize = 64 << 10;
const INITIAL_SLICE_WORK: usize = 1024;

#[derive(Debug)]
enum Stage {
    Idle,
    /// The store may have obsolete revisions.
    ScanNeeded,
    Scanning,
    Removing(Box<ObsoleteRevisions>),
    /// Waits for the repair of this page. The error describes its damage.
    Blocked(u64, Status),
}

#[derive(Debug)]
pub(crate) struct Compactor {
    stage: Stage,
    pacer: Pacer,
    /// The work that is estimated to take `TARGET_SLICE_TIME`, and the work of the last slice.
    slice_work: usize,
    last_work: usize,
    /// --compaction-batch-limit and --compaction-sleep-interval.
    batch_limit: usize,
    batch_pause: Duration,
    removed_in_batch: usize,
    /// When the first scan of the current compaction began.
    began_at: Option<Duration>,
    /// The store's used bytes at that time.
    size_at_begin: u64,
    log: Option<CompactionLog>,
    /// False until a compaction is requested. Any before that was interrupted by a restart.
    was_requested: bool,
    /// Responses to physical compactions, each withheld until the removal has reached its revision.
    waiting: Vec<(i64, Responder, Outcome)>,
    metrics: Arc<Metrics>,
}

impl Compactor {
    pub(super) fn new(batch_limit: usize, batch_pause: Duration, metrics: Arc<Metrics>) -> Compactor {
        Compactor {
            // A restart may have interrupted a compaction.
            stage: Stage::ScanNeeded,
            pacer: Pacer::default(),
            slice_work: INITIAL_SLICE_WORK,
            last_work: 0,
            batch_limit,
            batch_pause,
            removed_in_batch: 0,
            began_at: None,
            size_at_begin: 0,
            log: None,
            was_requested: false,
            waiting: Vec::new(),
            metrics,
        }
    }

    /// Records that a compaction request was applied.
    pub(crate) fn request_scan(&mut self) {
        self.was_requested = true;
        // A later revision may make the damaged data obsolete.
        if let Stage::Idle | Stage::Blocked(..) = self.stage {
            self.stage = Stage::ScanNeeded;
        }
    }

    /// Whether a compaction is under way, and waits for no repair.
    pub(super) fn is_progressing(&self) -> bool {
        !matches!(self.stage, Stage::Idle | Stage::Blocked(..))
    }

    /// How much the store has grown during the current compaction, if there is one.
    pub(super) fn growth_bytes(&self, store: &Store) -> Option<u64> {
        let size = store.size_in_use_bytes() + store.dirty_bytes() as u64;
        self.began_at.map(|_| size.saturating_sub(self.size_at_begin))
    }

    pub(super) fn is_scanning(&self) -> bool {
        matches!(self.stage, Stage::Scanning)
    }

    pub(super) fn store_replaced(&mut self) {
        (self.stage, self.log) = (Stage::ScanNeeded, None);
    }

    /// Withholds a response until all obsolete revisions up to `revision` are removed.
    pub(crate) fn respond_after(&mut self, revision: i64, responder: Responder, response: Outcome) {
        self.waiting.push((revision, responder, response));
    }

    pub(super) fn deadline(&self, store: &Store) -> Option<Duration> {
        let has_work = matches!(self.stage, Stage::Removing(_)) && !store.compaction_awaits_checkpoint();
        self.pacer.deadline().filter(|_| has_work)
    }

    /// Returns the next scan if one is needed. If the store has nothing left to scan, the compaction is complete.
    pub(crate) fn begin_scan(
        &mut self,
        now: Duration,
        unix_seconds: impl FnOnce() -> u64,
        store: &mut Store,
        responses: &mut ResponseQueue,
    ) -> Result<Option<CompactionJob>, StoreError> {
        if !matches!(self.stage, Stage::ScanNeeded) {
            return Ok(None);
        }

        if let Some(job) = store.begin_compaction()? {
            self.stage = Stage::Scanning;
            if self.began_at.is_none() {
                self.began_at = Some(now);
                self.size_at_begin = store.size_in_use_bytes();
            }
            self.log.get_or_insert_with(|| CompactionLog::begin(now, store, !self.was_requested));
            return Ok(Some(job));
        }

        self.stage = Stage::Idle;
        if let Some(began_at) = self.began_at.take() {
            self.metrics.compactions.observe((now - began_at).as_secs_f64() * 1e3);
            self.metrics.compacted_at.set(unix_seconds() as i64);
        }
        self.respond_to_finished(store, responses)?;
        Ok(None)
    }

    pub(crate) fn scan_finished(&mut self, obsolete: Box<ObsoleteRevisions>) {
        assert!(self.is_scanning(), "only a running scan has a result");
        self.stage = Stage::Removing(obsolete);
    }

    /// Suspends the compaction, because it has met damage.
    pub(super) fn block(&mut self, page: u64, damage: StoreError) {
        log::warn!(error:% = damage; "compaction waits for the repair of the database file");
        self.stage = Stage::Blocked(page, damage.into());
    }

    /// The damaged page that a suspended compaction waits for.
    pub(crate) fn blocking_page(&self) -> Option<u64> {
        if let Stage::Blocked(page, _) = self.stage { Some(page) } else { None }
    }

    /// Why an unfinished compaction makes no progress, if it makes none.
    pub(super) fn obstacle(&self) -> Option<Status> {
        match &self.stage {
            Stage::Blocked(_, status) => Some(status.clone()),
            Stage::Idle => {
                Some(Status::internal("the last compaction has failed; compact again, then defragment"))
            }
            Stage::ScanNeeded | Stage::Scanning | Stage::Removing(_) => None,
        }
    }

    /// Lets a suspended compaction start over.
    pub(crate) fn unblock(&mut self) {
        if let Stage::Blocked(..) = self.stage {
            self.stage = Stage::ScanNeeded;
        }
    }

    /// Fails the physical compactions that wait for a repair which may never come.
    pub(crate) fn fail_if_blocked(&mut self, responses: &mut ResponseQueue) {
        if let Stage::Blocked(_, status) = &self.stage {
            self.fail_waiting(&status.clone(), responses);
        }
    }

    /// Gives up until the next compaction. Leftover revisions are no reason to stop serving.
    pub(crate) fn scan_failed(&mut self, error: StoreError, responses: &mut ResponseQueue) {
        log::error!(error:%; "compaction scan failed; old revisions are kept until the next compaction");
        self.fail_waiting(&error.into(), responses);
        self.stage = Stage::Idle;
        self.began_at = None;
    }

    fn fail_waiting(&mut self, status: &Status, responses: &mut ResponseQueue) {
        for (_, responder, _) in self.waiting.drain(..) {
            responses.push(responder, Err(status.clone()));
        }
        responses.send_all();
    }

    /// Removes a slice of obsolete revisions if one is due, and publishes the store. Returns whether it did.
    pub(crate) fn remove_slice(
        &mut self,
        now: Duration,
        store: &mut Store,
        responses: &mut ResponseQueue,
    ) -> Result<bool, StoreError> {
        let Stage::Removing(obsolete) = &mut self.stage else { return Ok(false) };
        if !self.pacer.is_due(now) || store.compaction_awaits_checkpoint() {
            return Ok(false);
        }

        trilith_failpoint::hit("compactAfterAcquiredBatchTxLock");
        let (entries, removed_before) = (obsolete.entries() as u64, obsolete.removed());
        let allowed_work = self.slice_work.min(self.batch_limit.saturating_sub(self.removed_in_batch));
        self.last_work = store.remove_obsolete(obsolete, allowed_work)?;
        let (removed, is_done) = (obsolete.removed() - removed_before, obsolete.is_done());
        self.removed_in_batch += removed;
        if is_done {
            self.metrics.compacted.inc_by(entries);
            // A scan lists a bounded number of revisions, and a newer compaction may be waiting.
            self.stage = Stage::ScanNeeded;
        }

        trilith_failpoint::hit("compactBeforeCommitBatch");
        store.try_publish()?;
        trilith_failpoint::hit("compactAfterCommitBatch");

        if let Some(log) = &mut self.log {
            log.removed += removed;
            if is_done && log.end_if_finished(now, store)? {
                self.log = None;
            }
        }
        self.respond_to_finished(store, responses)?;
        self.pacer.begin(now);
        Ok(true)
    }

    /// Sizes and schedules the next slice, if the last one was the compactor's. That one began at `now`.
    /// `is_awaited` says that a defragmentation waits for the compaction.
    pub(crate) fn record_slice_time(
        &mut self,
        now: Duration,
        took: Duration,
        applied: u64,
        is_awaited: bool,
    ) {
        if self.pacer.deadline().is_some() {
            return;
        }
        self.metrics.compaction_pauses.observe(took.as_secs_f64() * 1e3);

        // A moving average, in which the last slice has half the weight.
        let ideal = self.last_work as u128 * TARGET_SLICE_TIME.as_nanos() / took.as_nanos().max(1);
        let ideal = usize::try_from(ideal).unwrap_or(MAX_SLICE_WORK);
        self.slice_work = ((self.slice_work + ideal) / 2).clamp(MIN_SLICE_WORK, MAX_SLICE_WORK);

        // A slice removes whole pages of revisions, so it may span several batches.
        let limit = self.batch_limit.max(1);
        let batches = u32::try_from(self.removed_in_batch / limit).unwrap_or(u32::MAX);
        self.removed_in_batch %= limit;
        let urgency = match self.batch_pause.saturating_mul(batches) {
            Duration::ZERO if is_awaited || !self.waiting.is_empty() => Urgency::Awaited,
            min_pause => Urgency::Spaced(min_pause),
        };
        self.pacer.end(now + took, applied, urgency);
    }

    /// Responds to the physical compactions whose revisions are all removed.
    fn respond_to_finished(
        &mut self,
        store: &Store,
        responses: &mut ResponseQueue,
    ) -> Result<(), StoreError> {
        if self.waiting.is_empty() {
            return Ok(());
        }
        let finished = store.view().finished_compaction()?;
        for (_, responder, response) in self.waiting.extract_if(.., |(revision, ..)| *revision <= finished) {
            responses.push(responder, response);
        }
        responses.send_all();
        Ok(())
    }
}
