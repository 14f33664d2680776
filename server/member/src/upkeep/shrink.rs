//! Paces the shrinking of the store's file. It runs continuously; a Defragment request makes it faster and complete.
//!
//! The engine decides what to do: scans in the background, page relocations on the writer's thread, and checkpoints.
//! This module decides when. A relocation step takes a fraction of a millisecond and is followed by a pause, so other
//! requests are served throughout.

use std::time::Duration;

use tokio::sync::oneshot;
use trilith_engine::{ShrinkPlan, ShrinkScan, Store, StoreError};

use crate::answers::respond;
use crate::pace::{Pacer, Urgency};

const PAGES_PER_STEP: usize = 16;
/// The time between checkpoints that are written only for shrinking: normally, and while a client waits.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);
const DEFRAGMENT_CHECKPOINT_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug, Default)]
pub(crate) struct Shrinker {
    pacer: Pacer,
    is_scanning: bool,
    /// Defragment requests. They complete when the file cannot shrink further.
    waiting: Vec<oneshot::Sender<()>>,
}

impl Shrinker {
    /// Takes Defragment requests, and makes the store shrink as far as it can.
    pub(crate) fn defragment(&mut self, store: &mut Store, requests: &mut Vec<oneshot::Sender<()>>) {
        if !requests.is_empty() {
            store.shrink_now();
            self.waiting.append(requests);
        }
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
    pub(crate) fn step(&mut self, now: Duration, store: &mut Store) -> Result<Option<bool>, StoreError> {
        if !self.pacer.is_due(now) || !store.shrink_has_work() {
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
        self.pacer.end(
            now,
            applied,
            if self.waiting.is_empty() { Urgency::Background } else { Urgency::Awaited },
        );
    }

    /// Responds to the Defragment requests if no work is left.
    pub(crate) fn respond_if_done(&mut self, store: &Store) {
        if !self.waiting.is_empty() && store.shrink_is_idle() {
            trilith_failpoint::hit("defragBeforeRename");
            self.waiting.drain(..).for_each(|responder| respond(responder, ()));
        }
    }

    pub(super) fn deadline(&self, store: &Store) -> Option<Duration> {
        self.pacer.deadline().filter(|_| store.shrink_has_work())
    }

    /// Whether shrinking is blocked on a checkpoint, and the last one is old enough.
    pub(super) fn wants_checkpoint(&self, store: &Store, checkpoint_age: Duration) -> bool {
        let interval =
            if self.waiting.is_empty() { CHECKPOINT_INTERVAL } else { DEFRAGMENT_CHECKPOINT_INTERVAL };
        store.shrink_wants_checkpoint() && checkpoint_age >= interval
    }
}
