//! The async runtime as request handlers see it. The embedding supplies it in the member's configuration.

use std::fmt::Debug;
use std::future::{pending, poll_fn};
use std::pin::{Pin, pin};
use std::task::Poll;
use std::time::Duration;

/// A future without a result.
pub type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Threads, tasks and timers. Puts and small ranges use none of them.
pub trait Runtime: Debug + Send + Sync {
    /// Starts work on a thread that may block.
    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>);

    /// Continues a future whose caller is gone. A runtime that cannot run it drops it.
    fn spawn(&self, task: Task);

    /// Returns a future that completes after this time.
    fn timer(&self, after: Duration) -> Task;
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
