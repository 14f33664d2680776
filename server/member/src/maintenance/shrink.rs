//! Paces the shrinking of the store's file, which runs continuously, and begins defragmentations.
//!
//! The engine decides what to do: scans in the background, page relocations on the writer's thread, and checkpoints.
//! This module decides when. A relocation step takes a fraction of a millisecond and is followed by a pause, so other
//! requests are served throughout.
//!
//! A defragmentation also erases removed data. It runs on request, and a day after a compaction if the store has a
//! dictionary. The store keeps that deadline, so restarts do not postpone it.

use std::time::Duration;

use tokio::sync::oneshot;
use trilith_engine::{DEFRAGMENTATION_DUE, DefragmentProgress, ShrinkPlan, ShrinkScan, Store, StoreError};
use trilith_rpc::status::Status;

use crate::pace::{Pacer, Urgency};
use crate::responses::respond;

const PAGES_PER_STEP: usize = 16;
/// The time between checkpoints that are written only for shrinking, unless a client waits.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);
/// While a reader is in the way, checkpoints look for its end after a quarter of the time so far, within these limits.
const READER_POLL_MIN: Duration = Duration::from_millis(20);
const READER_POLL_MAX: Duration = Duration::from_secs(10);
/// A request waits this long for a reader. Then it succeeds, and the defragmentation continues without it.
const READER_TIMEOUT: Duration = Duration::from_secs(3);
/// A request waits at most this long for the entries that the log had at its arrival. One may be the compaction.
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// The time from a compaction to the defragmentation that replaces the dictionaries, and after one that failed.
const DICTIONARY_SECONDS_MAX: u64 = 24 * 3600;
const RETRY_SECONDS: u64 = 3600;

type Responder = oneshot::Sender<Result<(), Status>>;

/// A Defragment request whose defragmentation has not begun.
#[derive(Debug)]
struct Queued {
    responder: Responder,
    last_index: u64,
    arrived_at: Duration,
}

#[derive(Debug, Default)]
pub(crate) struct Shrinker {
    pacer: Pacer,
    is_scanning: bool,
    queued: Vec<Queued>,
    /// The requests that the running defragmentation serves.
    waiting: Vec<Responder>,
    /// Why it has skipped a wait.
    failure: Option<Status>,
    /// Since when a reader is in its way, and for how long.
    reader_wait: Option<(Duration, Duration)>,
}

impl Shrinker {
    /// Takes Defragment requests, and begins a defragmentation if it can. `last_index` is that of the log.
    pub(crate) fn defragment(
        &mut self,
        now: Duration,
        last_index: u64,
        store: &mut Store,
        requests: &mut Vec<Responder>,
    ) {
        self.queued.extend(requests.drain(..).map(|responder| Queued {
            responder,
            last_index,
            arrived_at: now,
        }));
        self.begin_queued(now, store);
    }

    fn begin_queued(&mut self, now: Duration, store: &mut Store) {
        let (applied, _) = store.applied();
        let is_ready =
            |queued: &&Queued| queued.last_index <= applied || now >= queued.arrived_at + APPLY_TIMEOUT;
        let ready = self.queued.iter().take_while(is_ready).count();
        if ready > 0 && self.begin(store) {
            self.waiting.extend(self.queued.drain(..ready).map(|queued| queued.responder));
        }
    }

    fn begin(&mut self, store: &mut Store) -> bool {
        let has_begun = store.begin_defragment();
        if has_begun {
            (self.failure, self.reader_wait) = (None, None);
        }
        has_begun
    }

    /// Whether a client waits for a defragmentation.
    pub(crate) fn is_awaited(&self) -> bool {
        !self.waiting.is_empty() || !self.queued.is_empty()
    }

    pub(crate) fn begin_scan(&mut self, store: &mut Store) -> Option<ShrinkScan> {
        let scan = store.begin_shrink_scan()?;
        self.is_scanning = true;
        Some(scan)
    }

    pub(crate) fn finish_scan(&mut self, store: &mut Store, plan: Result<ShrinkPlan, StoreError>) {
        assert!(self.is_scanning, "only a running scan has a result");
        self.is_scanning = false;
        store.finish_shrink_scan(plan);
    }

    pub(super) fn is_scanning(&self) -> bool {
        self.is_scanning
    }

    /// Relocates pages if a step is due. Returns None if it is not, and otherwise whether the store changed.
    /// An urgent step does not wait for the pause after the last one.
    pub(crate) fn step(
        &mut self,
        now: Duration,
        store: &mut Store,
        is_urgent: bool,
    ) -> Result<Option<bool>, StoreError> {
        if !(is_urgent || self.pacer.is_due(now)) || !store.shrink_has_work() {
            return Ok(None);
        }

        let changed = store.shrink_step(PAGES_PER_STEP)?;
        if changed {
            store.publish();
        }
        self.pacer.begin(now);
        Ok(Some(changed))
    }

    /// Schedules the next step, if the last slice was one.
    pub(crate) fn end_slice(&mut self, now: Duration, applied: u64) {
        self.pacer.end(now, applied, if self.is_awaited() { Urgency::Awaited } else { Urgency::Background });
    }

    /// Responds to requests, and keeps the deadline of the next defragmentation. `obstacle` says why a wait would not
    /// end. Returns whether the store has changed.
    pub(super) fn poll(
        &mut self,
        now: Duration,
        unix_seconds: impl Fn() -> u64,
        store: &mut Store,
        obstacle: impl FnOnce(&DefragmentProgress) -> Option<Status>,
    ) -> bool {
        let due = store.view().counter(DEFRAGMENTATION_DUE);
        let progress = store.poll_defragment();
        let since = self.reader_wait.take().map_or(now, |(since, _)| since);

        let new_due = match progress {
            // A snapshot has replaced the store.
            None if !self.waiting.is_empty() => {
                self.begin(store);
                None
            }
            None if due == 0 => store.has_stale_dictionary().then(|| unix_seconds() + DICTIONARY_SECONDS_MAX),
            None if due <= unix_seconds() => {
                log::info!("defragmenting in the background, to erase removed data from the database file");
                self.begin(store);
                None
            }
            // The clock may have been set back.
            None => Some(unix_seconds() + DICTIONARY_SECONDS_MAX).filter(|latest| *latest < due),
            Some(DefragmentProgress::Done(result)) => {
                let result = self.failure.take().map_or(result.map_err(Status::from), Err);
                self.finish(&result);
                self.begin_queued(now, store);
                Some(if result.is_ok() { 0 } else { unix_seconds() + RETRY_SECONDS })
            }
            Some(DefragmentProgress::AwaitsReader) => {
                self.reader_wait = Some((since, now - since));
                (now - since >= READER_TIMEOUT && !self.waiting.is_empty()).then(|| {
                    log::warn!(
                        "a snapshot or a slow read still uses old pages of the database file; \
                        removed data is erased when it ends"
                    );
                    let error = || store.defragment_error().map(Status::internal);
                    self.respond(&self.failure.clone().or_else(error).map_or(Ok(()), Err));
                    // A restart ends the reader, and must not end the erasure.
                    unix_seconds().max(1)
                })
            }
            Some(progress) => {
                if let Some(status) = obstacle(&progress) {
                    self.failure = Some(status);
                    store.skip_defragment_wait();
                }
                None
            }
        };

        let Some(due) = new_due else { return false };
        store.set_counter(DEFRAGMENTATION_DUE, due);
        store.publish();
        true
    }

    fn finish(&mut self, result: &Result<(), Status>) {
        match result {
            Ok(()) => log::info!("erased removed data from the database file"),
            Err(status) => log::warn!(error = status.message.as_ref();
                "failed to defragment, so removed data may remain in the database file; trying again in an hour"),
        }
        self.respond(result);
    }

    fn respond(&mut self, result: &Result<(), Status>) {
        if !self.waiting.is_empty() {
            trilith_failpoint::hit("defragBeforeRename");
            self.waiting.drain(..).for_each(|responder| respond(responder, result.clone()));
        }
    }

    pub(super) fn deadline(&self, store: &Store) -> Option<Duration> {
        self.pacer.deadline().filter(|_| store.shrink_has_work())
    }

    /// Whether shrinking is blocked on a checkpoint, and the last one is old enough.
    pub(super) fn wants_checkpoint(&self, store: &Store, checkpoint_age: Duration) -> bool {
        let interval = if store.defragment_awaits_reader() {
            let waited = self.reader_wait.map_or(Duration::ZERO, |(_, waited)| waited);
            (waited / 4).clamp(READER_POLL_MIN, READER_POLL_MAX)
        } else if self.is_awaited() {
            Duration::ZERO
        } else {
            CHECKPOINT_INTERVAL
        };
        store.shrink_wants_checkpoint() && checkpoint_age >= interval
    }
}
