//! The async runtime as request handlers see it. The embedding supplies it in the member's configuration.

use std::fmt::Debug;
use std::future::{pending, poll_fn};
use std::io;
use std::os::fd::BorrowedFd;
use std::pin::{Pin, pin};
use std::task::Poll;
use std::time::Duration;

use tokio::sync::oneshot;
use trilith_disk::ReadRequest;
use trilith_engine::{Miss, StoreError};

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

    /// The cores that one job may keep busy with threads of its own. With 1, it starts none.
    fn cores(&self) -> usize {
        1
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
pub struct PageLoad {
    miss: Miss,
    done: oneshot::Sender<Result<(), StoreError>>,
}

impl PageLoad {
    /// Hands a miss to the runtime. The receiver fails if the runtime shuts down first.
    pub(crate) fn start(runtime: &dyn Runtime, miss: Miss) -> oneshot::Receiver<Result<(), StoreError>> {
        let (done, loaded) = oneshot::channel();
        runtime.load(PageLoad { miss, done });
        loaded
    }

    /// Reads and completes on the calling thread.
    pub fn run(self) {
        // The receiver is gone if the caller stopped waiting.
        drop(self.done.send(self.miss.read()));
    }
}

impl ReadRequest for PageLoad {
    fn fd(&self) -> BorrowedFd<'_> {
        self.miss.fd()
    }

    fn range(&self) -> (u64, usize) {
        (self.miss.offset(), self.miss.len())
    }

    fn complete(self, result: io::Result<&[u8]>) {
        drop(self.done.send(self.miss.complete(result)));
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
pub(crate) async fn timeout<F: Future>(
    runtime: &dyn Runtime,
    limit: Duration,
    future: F,
) -> Option<F::Output> {
    let (mut future, mut timer) = (pin!(future), runtime.timer(limit));
    poll_fn(|cx| match future.as_mut().poll(cx) {
        Poll::Ready(output) => Poll::Ready(Some(output)),
        Poll::Pending => timer.as_mut().poll(cx).map(|()| None),
    })
    .await
}
