//! Tracks the bytes of a stream that h2 holds, and keeps their memory charged until they are written or discarded.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::Notify;
use trilith_rpc::pool::Reservation;

use crate::stream_output::StreamOutput;

/// The bytes of a stream that are not written yet.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    bytes: AtomicUsize,
    /// The bytes that have left the backlog. A running total, which may wrap.
    written_bytes: AtomicUsize,
    shrunk: Notify,
    /// The total of the connection, if the stream is long-lived.
    total: Option<Arc<StreamOutput>>,
}

impl Backlog {
    /// The backlog of a long-lived stream, which also counts in the total of its connection.
    pub(super) fn part_of(total: &Arc<StreamOutput>) -> Backlog {
        let mut backlog = Backlog::default();
        backlog.total = Some(Arc::clone(total));
        backlog
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::SeqCst)
    }

    pub(super) fn written_bytes(&self) -> usize {
        self.written_bytes.load(Ordering::Relaxed)
    }

    /// Counts `bytes`, and keeps their memory, until the result is dropped.
    pub(super) fn add(self: &Arc<Backlog>, bytes: usize, memory: Reservation) -> Unwritten {
        self.bytes.fetch_add(bytes, Ordering::SeqCst);
        if let Some(total) = &self.total {
            total.add(bytes);
        }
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
        self.backlog.written_bytes.fetch_add(self.bytes, Ordering::Relaxed);
        if let Some(total) = &self.backlog.total {
            total.remove(self.bytes);
        }
        self.backlog.shrunk.notify_one();
    }
}
