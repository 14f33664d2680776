//! Paces the shrinking of the store's file. It runs continuously; a Defragment request makes it faster and complete.
//!
//! The engine decides what to do: scans in the background, page relocations on the writer's thread, and checkpoints.
//! This module decides when. A relocation step takes a fraction of a millisecond and is followed by a pause, so other
//! requests are served throughout.

use std::time::Duration;

use tokio::sync::oneshot;
use trilith_engine::{ShrinkPlan, ShrinkScan, Store, StoreError};

use crate::answers::respond;

const PAGES_PER_STEP: usize = 16;

struct Pace {
    step_pause: Duration,
    /// Between checkpoints that are written only for shrinking.
    checkpoint_interval: Duration,
}

/// Relocates at most 32 MiB per second, in a twentieth of the core's time.
const BACKGROUND_PACE: Pace =
    Pace { step_pause: Duration::from_millis(2), checkpoint_interval: Duration::from_secs(1) };
const DEFRAGMENT_PACE: Pace =
    Pace { step_pause: Duration::from_micros(500), checkpoint_interval: Duration::from_millis(20) };

#[derive(Debug, Default)]
pub(crate) struct Shrinker {
    next_step_at: Duration,
    is_scanning: bool,
    /// Defragment requests, answered when the file cannot shrink further.
    waiting: Vec<oneshot::Sender<()>>,
}

impl Shrinker {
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
        self.is_scanning = false;
        store.finish_shrink_scan(plan);
    }

    pub(super) fn is_scanning(&self) -> bool {
        self.is_scanning
    }

    /// Relocates pages if a step is due, and answers requests when no work is left. Returns whether the store changed.
    pub(crate) fn step(&mut self, now: Duration, store: &mut Store) -> Result<bool, StoreError> {
        let mut changed = false;
        if now >= self.next_step_at && store.shrink_has_work() {
            changed = store.shrink_step(PAGES_PER_STEP)?;
            if changed {
                store.publish();
            }
            self.next_step_at = now + self.pace().step_pause;
        }
        if !self.waiting.is_empty() && store.shrink_is_idle() {
            trilith_failpoint::hit("defragBeforeRename");
            self.waiting.drain(..).for_each(|responder| respond(responder, ()));
        }
        Ok(changed)
    }

    pub(super) fn deadline(&self, store: &Store) -> Option<Duration> {
        store.shrink_has_work().then_some(self.next_step_at)
    }

    /// Whether shrinking is blocked on a checkpoint, and the last one is old enough.
    pub(super) fn wants_checkpoint(&self, store: &Store, checkpoint_age: Duration) -> bool {
        store.shrink_wants_checkpoint() && checkpoint_age >= self.pace().checkpoint_interval
    }

    fn pace(&self) -> Pace {
        if self.waiting.is_empty() { BACKGROUND_PACE } else { DEFRAGMENT_PACE }
    }
}
