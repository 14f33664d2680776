//! Runs long or blocking work for callers on threads of the runtime's blocking pool, which have a lower priority than
//! those that serve connections.
//!
//! At most [`READS_MAX`] long reads run at a time, so that they leave processors to the core. Connections take turns.
//! A response that is read at the pace of a slow client consists of many short reads, so it never holds a slot while
//! it waits. Scans of the whole store have their own slots. So do reads for a peer's repair, which keep the core's
//! priority.

use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::{Semaphore, SemaphorePermit, oneshot};
use trilith_disk::time_in_reads;
use trilith_telemetry::metrics::Stopwatch;

use crate::activity::{self, Phase};
use crate::runtime::Runtime;
use crate::scope;
use crate::status::Status;
use crate::turns::Turns;

/// The maximum number of long reads that run at a time.
const READS_MAX: usize = 4;

static READS: ReadQueue = ReadQueue::new(|runtime, work| runtime.spawn_blocking(work));
static SCANS: ReadQueue = ReadQueue::new(|runtime, work| runtime.spawn_blocking(work));
static INSPECTIONS: ReadQueue = ReadQueue::new(|runtime, work| runtime.spawn_blocking(work));
static REPAIR_READS: ReadQueue = ReadQueue::new(|runtime, work| runtime.spawn_recovery(work));

type Work = Box<dyn FnOnce() + Send>;

/// Long reads that wait for a slot. A thread that has finished one read takes the next itself. If callers waited for
/// the slots instead, one that is not being polled, such as the watch stream of a stalled client, would keep its slot.
struct ReadQueue {
    spawn: fn(&dyn Runtime, Work),
    slots: Semaphore,
    waiting: Mutex<Turns<Work>>,
}

impl ReadQueue {
    const fn new(spawn: fn(&dyn Runtime, Work)) -> ReadQueue {
        ReadQueue { spawn, slots: Semaphore::const_new(READS_MAX), waiting: Mutex::new(Turns::new()) }
    }

    fn waiting(&self) -> MutexGuard<'_, Turns<Work>> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn push(&'static self, runtime: &dyn Runtime, work: Work) {
        let mut waiting = self.waiting();
        let Ok(slot) = self.slots.try_acquire() else {
            waiting.push(scope::note_queued(), 1, work);
            return;
        };
        drop(waiting);
        (self.spawn)(runtime, Box::new(move || self.drain(slot, work)));
    }

    fn drain(&self, slot: SemaphorePermit<'_>, mut work: Work) {
        loop {
            work();
            let mut waiting = self.waiting();
            // Frees the slot under the lock, so that no read is queued in between.
            let Some(next) = waiting.pop() else { return drop(slot) };
            work = next;
        }
    }
}

/// Starts work on a thread that may block. The receiver fails if the work panics, or if the runtime shuts down first.
pub fn start<T: Send + 'static>(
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
    scope::long_read(read_in(&READS, runtime, work)).await
}

/// Like [`read`], for a scan of the whole store, which would hold a slot of the shorter reads for too long.
pub async fn scan<T: Send + 'static>(
    runtime: &dyn Runtime,
    work: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    read_in(&SCANS, runtime, work).await
}

/// Like [`read`], for an operator's question. It takes no slot from the reads of applications.
pub async fn inspect<T: Send + 'static>(
    runtime: &dyn Runtime,
    work: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    scope::long_read(read_in(&INSPECTIONS, runtime, work)).await
}

/// Like [`read`], for a peer that repairs itself. It never queues behind the reads of clients.
pub async fn read_for_repair<T: Send + 'static>(
    runtime: &dyn Runtime,
    work: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    read_in(&REPAIR_READS, runtime, work).await
}

async fn read_in<T: Send + 'static>(
    queue: &'static ReadQueue,
    runtime: &dyn Runtime,
    work: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    let ((done, outcome), stopwatch) = (oneshot::channel(), Stopwatch::start());
    let unless_cancelled = move || {
        if !done.is_closed() {
            let (queued, reads_before) = (stopwatch.elapsed(), time_in_reads());
            let result = work();
            drop(done.send((result, queued, time_in_reads() - reads_before)));
        }
    };
    queue.push(runtime, Box::new(unless_cancelled));

    let (result, queued, reads) = outcome.await.map_err(Status::internal)?;
    activity::move_time(Phase::Queue, queued);
    activity::move_time(Phase::DiskRead, reads);
    result
}

/// Triggers a failpoint. If it sleeps, only this call is delayed, like one goroutine in etcd.
pub async fn failpoint(runtime: &dyn Runtime, name: &'static str) -> Option<String> {
    if !trilith_failpoint::is_set(name) {
        return None;
    }
    start(runtime, move || trilith_failpoint::hit(name)).await.ok().flatten()
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;
    use crate::runtime::Inline;

    #[test]
    fn queued_reads_run_in_order_without_their_callers() {
        static QUEUE: ReadQueue = ReadQueue::new(|runtime, work| runtime.spawn_blocking(work));
        let _others = QUEUE.slots.try_acquire_many(READS_MAX as u32 - 1).unwrap();
        let (sender, finished) = channel();
        let first = move || {
            for n in 1..=3 {
                let sender = sender.clone();
                QUEUE.push(&Inline, Box::new(move || sender.send(n).unwrap()));
            }
            sender.send(0).unwrap();
        };
        QUEUE.push(&Inline, Box::new(first));
        assert_eq!(Vec::from_iter(finished.try_iter()), [0, 1, 2, 3]);
        assert_eq!(QUEUE.slots.available_permits(), 1);
    }
}
