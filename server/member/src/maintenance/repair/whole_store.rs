//! The last resort of a repair: the damaged member asks the leader for an ordinary snapshot.
//!
//! The member stops applying entries before it asks, so the snapshot never takes it back in time. It repeats the
//! request during the transfer, and so learns when the transfer or the leader has failed.

use std::collections::BTreeMap;
use std::time::Duration;

use super::call::{Outbox, PendingCall, RepairCall, Request};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The delay after a failed attempt doubles up to this.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);

/// How far the latest attempt has come.
#[derive(Debug, Default, Clone, Copy)]
enum Stage {
    /// There was none, or it has failed before the leader agreed.
    #[default]
    Idle,
    Requested,
    /// The leader has agreed to send its store.
    Offered,
    /// The attempt has failed after the leader agreed.
    Interrupted,
}

/// The damaged member's side.
#[derive(Debug, Default)]
pub(crate) struct StoreFetch {
    stage: Stage,
    call: Option<PendingCall>,
    next_at: Duration,
    retry_delay: Duration,
}

impl StoreFetch {
    /// Whether a snapshot may be on its way.
    pub(crate) fn is_waiting(&self) -> bool {
        matches!(self.stage, Stage::Requested | Stage::Offered)
    }

    /// Whether the leader agreed to the last attempt. Then no data is lost, even if the transfer failed.
    pub(super) fn is_offered(&self) -> bool {
        matches!(self.stage, Stage::Offered | Stage::Interrupted)
    }

    /// Returns whether the caller must now either `ask` or `back_off`.
    pub(crate) fn poll(&mut self, now: Duration) -> bool {
        if self.call.is_some_and(|call| now >= call.deadline) {
            self.back_off(now);
        }
        self.call.is_none() && now >= self.next_at
    }

    /// Requests a snapshot at `applied` or later.
    pub(crate) fn ask(&mut self, now: Duration, leader: u64, applied: u64, outbox: &mut Outbox) {
        assert!(self.call.is_none(), "one request for the store is outstanding at a time");

        if !self.is_waiting() {
            self.stage = Stage::Requested;
            log::warn!("the damaged pages cannot be rebuilt; asking the leader for its whole database");
        }
        self.call = Some(outbox.send(now, leader, &Request::Store(applied)));
        self.next_at = now + POLL_INTERVAL;
    }

    /// Gives up on this attempt, and schedules the next one.
    pub(crate) fn back_off(&mut self, now: Duration) {
        let retry_delay = (2 * self.retry_delay).clamp(POLL_INTERVAL, MAX_RETRY_DELAY);
        let stage = if self.is_offered() { Stage::Interrupted } else { Stage::Idle };
        *self = StoreFetch { stage, call: None, next_at: now + retry_delay, retry_delay };
    }

    pub(super) fn receive(&mut self, now: Duration, id: u64, succeeded: bool) {
        if self.call.take_if(|call| call.id == id).is_some() {
            assert!(self.is_waiting(), "a call ends with its attempt");
            match succeeded {
                true => self.stage = Stage::Offered,
                false => self.back_off(now),
            }
        }
    }
}

/// The leader's side: the requested transfers by receiver, each with the time at which it ended.
#[derive(Debug, Default)]
pub(crate) struct StoreTransfers(BTreeMap<u64, Option<Duration>>);

impl StoreTransfers {
    /// Whether a transfer has only just ended. A member that still asks has not installed it, and must back off.
    pub(crate) fn has_failed(&mut self, now: Duration, to: u64) -> bool {
        self.0.retain(|_, ended| ended.is_none_or(|at| now < at + RepairCall::TIMEOUT));
        matches!(self.0.get(&to), Some(Some(_)))
    }

    /// Returns false if the transfer is already running.
    pub(crate) fn begin(&mut self, to: u64) -> bool {
        self.0.insert(to, None).is_none()
    }

    pub(crate) fn ended(&mut self, now: Duration, to: u64) {
        self.0.entry(to).and_modify(|ended| *ended = Some(now));
    }
}
