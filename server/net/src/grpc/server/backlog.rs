//! Tracks the bytes of a stream that h2 holds, and keeps their memory charged until they are written or discarded.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::Notify;
use trilith_rpc::pool::Reservation;

/// The bytes of a stream that are not written yet.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    bytes: AtomicUsize,
    shrunk: Notify,
}

impl Backlog {
    pub(super) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::SeqCst)
    }

    /// Counts `bytes`, and keeps their memory, until the result is dropped.
    pub(super) fn add(self: &Arc<Backlog>, bytes: usize, memory: Reservation) -> Unwritten {
        self.bytes.fetch_add(bytes, Ordering::SeqCst);
        Unwritten { bytes, backlog: Arc::clone(self), _memory: memory }
    }

    /// Waits until `is_small` accepts the number of bytes. Only one task may wait.
    pub(super) async fn until(&self, is_small: impl Fn(usize) -> bool) {
        while !is_small(self.bytes()) {
            self.shrunk.notified().await;
        }
    }
}

impl Drop for Backlog {
    fn drop(&mut self) {
        assert_eq!(*self.bytes.get_mut(), 0, "each buffer leaves the backlog with the bytes that it added");
    }
}

/// The guard of a buffer. h2 drops it once the buffer is written.
pub(super) struct Unwritten {
    bytes: usize,
    backlog: Arc<Backlog>,
    _memory: Reservation,
}

impl Drop for Unwritten {
    fn drop(&mut self) {
        self.backlog.bytes.fetch_sub(self.bytes, Ordering::SeqCst);
        self.backlog.shrunk.notify_one();
    }
}
