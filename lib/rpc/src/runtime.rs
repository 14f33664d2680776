//! The async runtime as request handlers see it. The embedding supplies it in the member's configuration.

use std::fmt::Debug;
use std::future::{pending, poll_fn};
use std::io;
use std::os::fd::BorrowedFd;
use std::pin::{Pin, pin};
use std::task::Poll;
use std::time::Duration;

use trilith_disk::ReadRequest;

use crate::slow_readers::SlowReaders;

/// A future without a result.
pub type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Threads, tasks, timers and disk reads. Puts and small ranges of cached keys use none of them.
pub trait Runtime: Debug + Send + Sync {
    /// Starts work on a thread that may block.
    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>);

    /// Starts blocking work that a member's recovery waits for. Its thread has no lower priority than the core's.
    fn spawn_recovery(&self, work: Box<dyn FnOnce() + Send>) {
        self.spawn_blocking(work);
    }

    /// How long a blocking thread waits for the next long read before it returns to the pool. Zero if blocking work
    /// runs on the caller's thread.
    fn read_thread_idle_timeout(&self) -> Duration {
        Duration::ZERO
    }

    /// The cores that one job may keep busy with threads of its own. With 1, it starts none.
    fn cores(&self) -> usize {
        1
    }

    /// The list that long reads join, if the process evicts slow readers when its memory is short.
    fn slow_readers(&self) -> Option<&SlowReaders> {
        None
    }

    /// Continues a future whose caller is gone. A runtime that cannot run it drops it.
    fn spawn(&self, task: Task);

    /// Returns a future that completes after this time.
    fn timer(&self, after: Duration) -> Task;

    /// Starts to read from the store's file. A store on a simulated disk never needs this.
    fn load(&self, load: PageLoad) {
        self.spawn_blocking(Box::new(|| load.run()));
    }
}

/// A read of a page or a large value into the store's cache. Completing it wakes the request that missed the page.
#[derive(Debug)]
pub struct PageLoad(pub Box<dyn MissedPage>);

/// The store's side of a [`PageLoad`].
pub trait MissedPage: Debug + Send + Sync {
    /// The file, the offset and the length to read.
    fn location(&self) -> (BorrowedFd<'_>, u64, usize);

    /// Reads and completes on the calling thread.
    fn read(self: Box<Self>);

    /// Receives the bytes that the runtime has read.
    fn complete(self: Box<Self>, result: io::Result<&[u8]>);

    /// Whether one read of the location is enough. If not, only [`MissedPage::read`] completes the load.
    fn is_plain(&self) -> bool {
        true
    }

    /// The connection whose request has missed the page.
    fn connection(&self) -> u64 {
        0
    }

    /// Whether that request still waits.
    fn is_awaited(&self) -> bool {
        true
    }
}

impl PageLoad {
    /// Reads and completes on the calling thread.
    pub fn run(self) {
        self.0.read();
    }
}

impl ReadRequest for PageLoad {
    fn fd(&self) -> BorrowedFd<'_> {
        self.0.location().0
    }

    fn range(&self) -> (u64, usize) {
        let (_, offset, len) = self.0.location();
        (offset, len)
    }

    fn complete(self, result: io::Result<&[u8]>) {
        self.0.complete(result);
    }

    fn read_unless_plain(self) -> Option<PageLoad> {
        if self.0.is_plain() {
            return Some(self);
        }
        self.run();
        None
    }

    fn connection(&self) -> u64 {
        self.0.connection()
    }

    fn is_awaited(&self) -> bool {
        self.0.is_awaited()
    }
}

/// A runtime without threads or a clock, for deterministic runs: blocking work runs at once on the caller's thread,
/// tasks are dropped, and timers never fire.
#[derive(Debug)]
pub struct Inline;

impl Runtime for Inline {
    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) {
        work();
    }

    fn spawn(&self, _: Task) {}

    fn timer(&self, _: Duration) -> Task {
        Box::pin(pending())
    }
}

/// Waits for a future. None if it takes longer than `limit`.
pub async fn timeout<F: Future>(runtime: &dyn Runtime, limit: Duration, future: F) -> Option<F::Output> {
    let (mut future, mut timer) = (pin!(future), runtime.timer(limit));
    poll_fn(|cx| match future.as_mut().poll(cx) {
        Poll::Ready(output) => Poll::Ready(Some(output)),
        Poll::Pending => timer.as_mut().poll(cx).map(|()| None),
    })
    .await
}

/// Adapts a time limit between members to --election-timeout, which operators raise for a slow network.
///
/// Each second of `default` counts as one election timeout, up to five: a longer limit is mostly for the peer's work.
/// The result is never shorter than `default`.
pub fn peer_timeout(default: Duration, election: Duration) -> Duration {
    const ELECTION_TIMEOUTS_MAX: f64 = 5.0;
    default.max(election.mul_f64(default.as_secs_f64().min(ELECTION_TIMEOUTS_MAX)))
}
