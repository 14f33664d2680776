//! Runs blocking work on a thread of its own, with the priority of the threads that serve connections.
//!
//! This is for everything that a member's recovery waits for: snapshots, old log entries and repairs. Beside busy
//! processes, a lower priority would prolong the time in which the cluster lacks that member.
//!
//! A thread inherits its priority, and cannot raise it without privileges. So the caller must not be a thread of the
//! blocking pool.

use std::thread::Builder;

use tokio::sync::oneshot;

/// Starts a job. The caller may wait for its result or drop the receiver; the job runs to its end either way. The
/// receiver fails if the job could not start or panicked.
pub fn spawn<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> oneshot::Receiver<T> {
    let (done, outcome) = oneshot::channel();
    // The receiver is gone if the caller stopped waiting.
    let thread = Builder::new().name("worker".to_owned()).spawn(move || drop(done.send(work())));
    if let Err(error) = thread {
        log::error!(error:%; "cannot start a thread for background work");
    }
    outcome
}
