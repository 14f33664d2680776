//! Runs long or blocking work for callers on threads of the runtime's blocking pool, which have a lower priority than
//! those that serve connections.
//!
//! At most [`READS_MAX`] long reads run at a time, in the order of their requests, so that they leave processors to
//! the core. A response that is read at the pace of a slow client consists of many short reads, so it never holds a
//! slot while it waits.

use tokio::sync::{Semaphore, oneshot};

use crate::runtime::Runtime;
use crate::status::Status;

/// The maximum number of long reads that run at a time.
const READS_MAX: usize = 4;

static READS: Semaphore = Semaphore::const_new(READS_MAX);

/// Starts work on a thread that may block. The receiver fails if the work panics, or if the runtime shuts down first.
pub(crate) fn start<T: Send + 'static>(
    runtime: &dyn Runtime,
    work: impl FnOnce() -> T + Send + 'static,
) -> oneshot::Receiver<T> {
    let (done, outcome) = oneshot::channel();
    // The receiver is gone if the caller stopped waiting.
    runtime.spawn_blocking(Box::new(move || drop(done.send(work()))));
    outcome
}

/// Runs long work on a thread that may block.
pub async fn run<T: Send + 'static>(
    runtime: &dyn Runtime,
    work: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    start(runtime, work).await.map_err(Status::internal)?
}

/// Runs a long read on a thread that may block, once fewer than [`READS_MAX`] others run. Once started it runs to its
/// end, even if its caller stops waiting.
pub async fn read<T: Send + 'static>(
    runtime: &dyn Runtime,
    work: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    let permit = READS.acquire().await.map_err(Status::internal)?;
    run(runtime, move || {
        let _permit = permit;
        work()
    })
    .await
}

/// Triggers a failpoint. If it sleeps, only this call is delayed, like one goroutine in etcd.
pub async fn failpoint(runtime: &dyn Runtime, name: &'static str) -> Option<String> {
    if !trilith_failpoint::is_set(name) {
        return None;
    }
    start(runtime, move || trilith_failpoint::hit(name)).await.ok().flatten()
}
