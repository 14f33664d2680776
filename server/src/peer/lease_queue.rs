//! A follower's renewals that wait for a batch, and its connections for lease calls.
//!
//! Batches and single calls have separate limits, so calls that wait on the leader never keep a batch from being sent.

use std::collections::VecDeque;
use std::sync::atomic::AtomicU64;
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::{Semaphore, oneshot};
use trilith_net::http::client::Pool;
use trilith_process::open_files;
use trilith_rpc::status::Status;

use super::lease_batch;

const CONCURRENT_BATCHES_MAX: usize = 8;
/// A leader without batches needs a connection for each renewal. At 50 ms each, these renew 5,000 leases per second.
const CONCURRENT_SINGLES_MAX: u64 = 256;
/// Single calls take at most the limit of open files divided by this.
const OPEN_FILES_DIVISOR: u64 = 32;

/// A lease, and the channel for its TTL.
pub(super) type Renewal = (i64, oneshot::Sender<Result<i64, Status>>);

pub(super) struct LeaseQueue {
    renewals: Mutex<VecDeque<Renewal>>,
    pub(super) batches: Semaphore,
    pub(super) singles: Semaphore,
    pub(super) pool: Pool,
    /// The last term whose leader did not know batches. An upgraded member leads in a later one.
    pub(super) term_without_batches: AtomicU64,
}

impl LeaseQueue {
    pub(super) fn new() -> LeaseQueue {
        let files = open_files::limit().unwrap_or(u64::MAX);
        let singles = (files / OPEN_FILES_DIVISOR).clamp(1, CONCURRENT_SINGLES_MAX) as usize;
        LeaseQueue {
            renewals: Mutex::default(),
            batches: Semaphore::new(CONCURRENT_BATCHES_MAX),
            singles: Semaphore::new(singles),
            pool: Pool::new(CONCURRENT_BATCHES_MAX + singles),
            term_without_batches: AtomicU64::new(0),
        }
    }

    fn renewals(&self) -> MutexGuard<'_, VecDeque<Renewal>> {
        self.renewals.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn push(&self, renewals: Vec<Renewal>) {
        self.renewals().extend(renewals);
    }

    /// Takes the oldest renewals. Skips those of clients that are gone, whose leases must not be extended.
    pub(super) fn take_batch(&self) -> Vec<Renewal> {
        let mut renewals = self.renewals();
        let awaited = std::iter::from_fn(|| renewals.pop_front()).filter(|(_, answer)| !answer.is_closed());
        awaited.take(lease_batch::LEASES_MAX).collect()
    }
}
