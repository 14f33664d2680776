//! Backpressure when disk space or memory runs out. Only linearizable reads can wait, behind committed entries.
//!
//! *Disk.* Once the store or the log is down to its reserve, requests that need space get etcd's quota error. Reads,
//! watches, keep-alives, deletes and compactions are still served. The same holds after a checkpoint has found the
//! disk full: the log has everything that the store's file lacks, and the checkpoint is retried with backoff. No other
//! I/O error is treated this way.
//!
//! *Memory.* Changes stay in memory until a checkpoint has written them. If they arrive faster than that, proposals
//! wait for the running checkpoint: latency grows, memory does not. A leader also holds forwarded proposals, and a
//! follower drops appends, which the leader sends again.
//!
//! Proposals wait once three quarters of the memory budget are unwritten, and committed entries once all of it is.
//! The entries that a restart would replay have two such bounds too: a quarter and a third of the memory limit.
//! Committed entries also wait before their changes outgrow the free pages of a file that cannot grow. A checkpoint
//! that does not fit ends the responses that pin pages. If it still does not fit, further entries may free space.
//! They then wait only once the process is about to run out of memory, or a restart could not replay them. In the
//! first case, compaction and shrinking wait too.

use std::time::Duration;

use trilith_engine::{Store, StoreError, View};
use trilith_proto::etcdserverpb::request_op::Request as Op;
use trilith_proto::etcdserverpb::{RequestOp, TxnRequest};
use trilith_state::apply::command::Command;

use super::checkpoints::Checkpoints;

/// The bounds of the exponential backoff between checkpoints on a full disk.
const MIN_BACKOFF: Duration = Duration::from_millis(500);
const MAX_BACKOFF: Duration = Duration::from_secs(8);
/// See [`releases_tombstones`].
const SMALL_PUT_BYTES: usize = 64;

#[derive(Debug, Default)]
pub(crate) struct DiskPressure {
    retry_at: Option<Duration>,
    backoff: Duration,
    is_full: bool,
}

impl DiskPressure {
    /// When to retry the checkpoint that found the disk full. None while the store has space.
    pub(super) fn retry_at(&self) -> Option<Duration> {
        self.retry_at
    }

    /// Whether the last checkpoint found the disk full, and could make no room.
    pub(super) fn is_backing_off(&self) -> bool {
        self.retry_at.is_some() && self.backoff > MIN_BACKOFF
    }

    /// Records that a checkpoint found the disk full, and schedules its retry.
    pub(crate) fn store_is_full(&mut self, now: Duration, error: &StoreError) {
        if !self.is_backing_off() {
            log::warn!(error:%; "no space on the disk for the database file");
            self.backoff = MIN_BACKOFF;
        }
        self.retry_at = Some(now + self.backoff);
        self.backoff = (self.backoff * 2).min(MAX_BACKOFF);
    }

    /// Records that a checkpoint found the disk full, but has made room for the next one.
    pub(crate) fn retry_now(&mut self, now: Duration) {
        (self.retry_at, self.backoff) = (Some(now), MIN_BACKOFF);
    }

    pub(crate) fn store_has_space(&mut self) {
        self.retry_at = None;
    }

    /// Calls `publish` when the disk has become full or has space again. The log reports itself full early, while it
    /// still has room for the requests that continue to be served.
    pub(crate) fn update(&mut self, log_is_full: bool, store_lacks_space: bool, publish: impl FnOnce(bool)) {
        let store_is_full = self.retry_at.is_some() || store_lacks_space;
        let is_full = store_is_full || log_is_full;
        if is_full == self.is_full {
            return;
        }

        self.is_full = is_full;
        publish(is_full);
        if is_full {
            log::warn!(store = store_is_full, log = log_is_full;
                "the disk is full: refusing writes until there is space");
        } else {
            log::info!("the disk has space again: accepting writes");
        }
    }
}

#[derive(Debug)]
pub(crate) struct MemoryPressure {
    budget_bytes: usize,
    is_stalled: bool,
}

impl MemoryPressure {
    pub(super) fn new(budget_bytes: usize) -> MemoryPressure {
        MemoryPressure { budget_bytes, is_stalled: false }
    }

    pub(crate) fn set_budget(&mut self, budget_bytes: usize) {
        self.budget_bytes = budget_bytes;
    }

    /// Whether proposals must wait for the running checkpoint. Waiting cannot free memory that old readers pin, so a
    /// quarter of the budget may always be written during a checkpoint.
    pub(crate) fn stalls_writes(&mut self, store: &Store, checkpoints: &Checkpoints) -> bool {
        let quarter = self.budget_bytes / 4;
        let is_full = store.memory_bytes() >= 3 * quarter && store.memory_since_checkpoint() >= Some(quarter);
        let stalls = is_full || checkpoints.lags_behind_log();
        // A full disk has its own message.
        if stalls && !self.is_stalled && !store.no_space() {
            log::info!(bytes = store.memory_bytes();
                "writes arrive faster than the disk takes them: delaying them until a checkpoint has freed memory");
        }
        self.is_stalled = stalls;
        stalls
    }

    /// Whether even committed entries must wait for the running checkpoint. Small entries can change a lot, so
    /// holding back proposals is not enough.
    pub(crate) fn stalls_apply(&self, store: &Store) -> bool {
        store.memory_bytes() >= self.budget_bytes
            && store.memory_since_checkpoint() >= Some(self.budget_bytes / 4)
    }
}

/// Whether a request adds data to the store.
pub(crate) fn needs_space(command: &Command) -> bool {
    match command {
        Command::Put(_) | Command::LeaseGrant(_) => true,
        Command::Txn(txn) => has_puts(txn),
        _ => false,
    }
}

/// Whether a request is the small put that even a full disk accepts. A compaction keeps the tombstones of its own
/// revision, and they may be what does not fit. Only a later revision lets another compaction remove them.
pub(crate) fn releases_tombstones(command: &Command, view: View<'_>) -> bool {
    matches!(command, Command::Put(put) if put.key.len() + put.value.len() <= SMALL_PUT_BYTES && !put.ignore_value)
        && view.revision() == view.compact_revision()
}

/// The recursion is bounded: the request handler has checked the nesting depth.
fn has_puts(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op: &RequestOp| match &op.request {
        Some(Op::RequestPut(_)) => true,
        Some(Op::RequestTxn(txn)) => has_puts(txn),
        _ => false,
    })
}
