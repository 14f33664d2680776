//! Runs long or blocking work for callers on threads of the runtime's blocking pool, which have a lower priority than
//! those that serve connections.
//!
//! At most [`READS_MAX`] long reads run at a time, in the order of their requests, so that they leave processors to
//! the core. A response that is read at the pace of a slow client consists of many short reads, so it never holds a
//! slot while it waits.

use tokio::sync::Semaphore;

use crate::status::Status;

/// The nice value of blocking threads. Next to a busy thread that serves connections, such a thread gets a quarter of
/// a processor.
const NICE: i32 = 5;

/// The maximum number of long reads that run at a time.
const READS_MAX: usize = 4;

static READS: Semaphore = Semaphore::const_new(READS_MAX);

/// Lowers the priority of the calling thread below those that serve connections. It still makes progress when they are
/// always busy, which a checkpoint needs.
pub fn give_way() {
    // On Linux this affects only the calling thread. If it fails, the work still runs, but slows down other requests
    // more.
    if let Err(error) = rustix::process::setpriority_process(None, NICE) {
        log::debug!(error:%; "a thread that may block has the usual priority");
    }
}

/// Runs long work on a thread that may block.
pub(crate) async fn run<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    tokio::task::spawn_blocking(work).await.map_err(Status::internal)?
}

/// Runs a long read on a thread that may block, once fewer than [`READS_MAX`] others run. Once started it runs to its
/// end, even if its caller stops waiting.
pub(crate) async fn read<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    let permit = READS.acquire().await.map_err(Status::internal)?;
    run(move || {
        let _permit = permit;
        work()
    })
    .await
}

/// Triggers a failpoint. If it sleeps, only this call is delayed, like one goroutine in etcd.
pub(crate) async fn failpoint(name: &'static str) -> Option<String> {
    if !trilith_failpoint::is_set(name) {
        return None;
    }
    tokio::task::spawn_blocking(move || trilith_failpoint::hit(name)).await.ok().flatten()
}
