//! Runs long or blocking work for callers on threads of the runtime's blocking pool, which have a lower priority than
//! those that serve connections.
//!
//! Long reads run in slices and take turns. A response that is read at the pace of a slow client consists of many
//! short reads, so it never holds a slot while it waits. Scans of the whole store and the steps of watch streams have
//! their own slots. So do reads for a peer's repair, which keep the core's priority.
//!
//! A read pins its root for as long as it waits for its turn. So the reads that clients can queue without limit are
//! [slow readers](crate::slow_readers), and fail if they are evicted.

mod queue;

use std::cell::Cell;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::{Arc, Mutex};

use tokio::sync::oneshot;
use trilith_disk::{slice, time_in_reads};
use trilith_telemetry::metrics::Stopwatch;

use self::queue::ReadQueue;
use crate::activity::{self, Phase};
use crate::pool::Pool;
use crate::response::Body;
use crate::runtime::Runtime;
use crate::scope;
use crate::status::Status;

pub use self::queue::CONNECTION_THREADS_MAX;
pub use trilith_disk::slice::{spend, without_pause};

static READS: ReadQueue = ReadQueue::new(|runtime, work| runtime.spawn_blocking(work));
static STEPS: ReadQueue = ReadQueue::of_short_reads(|runtime, work| runtime.spawn_blocking(work));
static COMPUTATIONS: ReadQueue = ReadQueue::of_short_reads(|runtime, work| runtime.spawn_blocking(work));
static SCANS: ReadQueue = ReadQueue::new(|runtime, work| runtime.spawn_blocking(work));
static INSPECTIONS: ReadQueue = ReadQueue::new(|runtime, work| runtime.spawn_blocking(work));
static REPAIR_READS: ReadQueue = ReadQueue::new(|runtime, work| runtime.spawn_recovery(work));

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

/// Runs long work on a thread that may block. Each call can start a thread, so the caller must limit their number.
pub async fn run<T: Send + 'static>(
    runtime: &dyn Runtime,
    work: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    start(runtime, work).await.map_err(Status::internal)?
}

/// Runs a short computation that thousands of clients can ask for at once. A few threads do them, and connections
/// take turns.
pub async fn compute<T: Send + 'static>(
    runtime: &dyn Runtime,
    work: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    read_in(&COMPUTATIONS, runtime, work).await
}

/// Runs a long read on a thread that may block. It may pause whenever it reads the store, so it must hold no lock
/// then. Once its caller stops waiting, those reads fail.
pub async fn read<T: Send + 'static>(
    runtime: &dyn Runtime,
    work: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    unless_evicted(runtime, pin!(scope::long_read(read_in(&READS, runtime, work)))).await
}

/// Like [`read`], for a part of a snapshot. It is never evicted, because snapshots limit what they pin by themselves.
pub async fn read_for_snapshot<T: Send + 'static>(
    runtime: &dyn Runtime,
    work: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    scope::long_read(read_in(&READS, runtime, work)).await
}

/// Like [`read`], without memory that is reserved in advance. The work charges `budget` for what it holds, and
/// returns a large response in parts unless the budget has room for it.
pub async fn respond(
    runtime: &dyn Runtime,
    budget: &Arc<Pool>,
    work: impl FnOnce(&Arc<Pool>) -> Result<Body, Status> + Send + 'static,
) -> Result<Body, Status> {
    let budget = Arc::clone(budget);
    let charged = move || {
        let body = work(&budget)?;
        let bytes = if let Body::Whole(response) = &body { response.0.len() } else { 0 };
        Ok((body, budget.charge(bytes)))
    };
    // The embedding takes over the charge, so it must not pause the handler before that.
    scope::note_queued();
    Ok(unless_evicted(runtime, pin!(read_in(&READS, runtime, charged))).await?.0)
}

/// Like [`read`], for a bounded step of a stream. Thousands of those can be due at once.
pub async fn step<T: Send + 'static>(
    runtime: &dyn Runtime,
    work: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    scope::long_read(read_in(&STEPS, runtime, work)).await
}

/// Like [`read`], for a scan of the whole store, which would keep a thread from the shorter reads for too long.
pub async fn scan<T: Send + 'static>(
    runtime: &dyn Runtime,
    work: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    read_in(&SCANS, runtime, work).await
}

/// Like [`scan`], for a client's call. It fails if it is evicted, as other reads do.
pub async fn scan_unless_evicted<T: Send + 'static>(
    runtime: &dyn Runtime,
    work: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    unless_evicted(runtime, pin!(scan(runtime, work))).await
}

/// Like [`read`], for an operator's question. It takes no slot from the reads of applications.
pub async fn inspect<T: Send + 'static>(
    runtime: &dyn Runtime,
    work: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    unless_evicted(runtime, pin!(scope::long_read(read_in(&INSPECTIONS, runtime, work)))).await
}

/// Like [`inspect`], for a question about data under a lock that requests need. `copy` runs on the caller's thread,
/// once the call has its memory.
pub async fn inspect_copy<Copied: Send + 'static, T: Send + 'static>(
    runtime: &dyn Runtime,
    copy: impl FnOnce() -> Copied,
    work: impl FnOnce(Copied) -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    scope::long_read(async move {
        let copied = copy();
        read_in(&INSPECTIONS, runtime, move || work(copied)).await
    })
    .await
}

/// Like [`read`], for a peer that repairs itself. It never queues behind the reads of clients.
pub async fn read_for_repair<T: Send + 'static>(
    runtime: &dyn Runtime,
    work: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    read_in(&REPAIR_READS, runtime, work).await
}

/// Runs a read that holds a root while it waits, as one of the runtime's [slow readers](crate::slow_readers).
pub async fn unless_evicted<T>(
    runtime: &dyn Runtime,
    read: Pin<&mut impl Future<Output = Result<T, Status>>>,
) -> Result<T, Status> {
    match runtime.slow_readers() {
        Some(slow_readers) => slow_readers.unless_evicted(read).await,
        None => read.await,
    }
}

async fn read_in<T: Send + 'static>(
    queue: &'static ReadQueue,
    runtime: &dyn Runtime,
    work: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    let ((done, outcome), stopwatch) = (oneshot::channel(), Stopwatch::start());
    let connection = scope::connection();
    // The caller has left once this future has dropped `presence`. Queued work goes with it, since it may pin a root.
    let presence = Arc::new(Mutex::new(Some(work)));
    let caller = Arc::downgrade(&presence);

    let unless_cancelled = move || {
        let Some(work) = caller.upgrade().and_then(|presence| presence.lock().ok()?.take()) else { return };
        let (queued, reads_before) = (Rc::new(Cell::new(stopwatch.elapsed())), time_in_reads());
        let waited = Rc::clone(&queued);
        let may_continue = move || {
            if caller.strong_count() > 0 {
                let pause = Stopwatch::start();
                queue.take_turns(connection);
                waited.set(waited.get() + pause.elapsed());
            }
            caller.strong_count() > 0
        };
        let result = slice::run(may_continue, work);
        drop(done.send((result, queued.get(), time_in_reads() - reads_before)));
    };
    if !queue.push(runtime, connection, Box::new(unless_cancelled)) {
        scope::note_queued();
    }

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
    use std::task::{Context, Poll, Waker};
    use std::time::Duration;

    use super::queue::{RUNNING_MAX, SHARED_THREADS_MAX};
    use super::*;
    use crate::pool::Pools;
    use crate::runtime::{Inline, Task};
    use crate::scope::Scope;
    use crate::slow_readers::SlowReaders;
    use crate::status::Code;

    type Call<'a> = Pin<Box<dyn Future<Output = Result<Body, Status>> + 'a>>;

    /// A runtime whose threads begin their work only while `gate` is not locked.
    #[derive(Debug, Default)]
    struct Gated {
        gate: Arc<Mutex<()>>,
        slow_readers: SlowReaders,
    }

    impl Runtime for Gated {
        fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) {
            let gate = Arc::clone(&self.gate);
            std::thread::spawn(move || {
                drop(gate.lock());
                work();
            });
        }

        fn slow_readers(&self) -> Option<&SlowReaders> {
            Some(&self.slow_readers)
        }

        fn spawn(&self, _: Task) {}

        fn timer(&self, after: Duration) -> Task {
            Inline.timer(after)
        }
    }

    #[test]
    fn every_evicted_read_releases_its_root_while_it_is_still_queued() {
        let runtime = Gated::default();
        let _closed = runtime.gate.lock();
        let pools = Pools::new(256 << 20);
        let root = Arc::new(());
        let work = || {
            let root = Arc::clone(&root);
            move || Err::<Body, _>(Status::internal(format_args!("{root:?} was read")))
        };
        let list = work();
        let calls: [Call<'_>; 4] = [
            Box::pin(read(&runtime, work())),
            Box::pin(inspect(&runtime, work())),
            Box::pin(scan_unless_evicted(&runtime, work())),
            Box::pin(respond(&runtime, pools.budget(), move |_| list())),
        ];

        for mut call in calls {
            let mut poll = || call.as_mut().poll(&mut Context::from_waker(Waker::noop()));
            let holders = Arc::strong_count(&root);
            assert!(poll().is_pending());
            assert_eq!(runtime.slow_readers.evict_oldest(Duration::ZERO), 1);
            assert_eq!(poll().map(|outcome| outcome.unwrap_err().code), Poll::Ready(Code::Unavailable));
            assert_eq!(Arc::strong_count(&root), holders - 1);
        }
    }

    #[test]
    fn endless_reads_take_turns_with_others_and_end_when_their_callers_leave() {
        static QUEUE: ReadQueue = ReadQueue::new(|_, work| drop(std::thread::spawn(work)));
        let (sender, started) = channel();
        let begin = |connection: u64| {
            let sender = sender.clone();
            let mut read = Box::pin(read_in(&QUEUE, &Inline, move || {
                sender.send(connection).unwrap();
                while spend(slice::SLICE_BYTES) {}
                Ok(())
            }));
            let poll = || read.as_mut().poll(&mut Context::from_waker(Waker::noop()));
            assert!(Scope::new(connection).enter(poll).is_pending());
            read
        };

        let mut greedy = Vec::new();
        for connection in 1..=(SHARED_THREADS_MAX / CONNECTION_THREADS_MAX) as u64 {
            greedy.extend((0..25 * RUNNING_MAX).map(|_| begin(connection)));
            assert!(started.iter().take(CONNECTION_THREADS_MAX).all(|other| other == connection));
        }
        // A latecomer gets one thread, and leaves the rest to bystanders.
        greedy.extend((0..25 * RUNNING_MAX).map(|_| begin(100)));
        assert_eq!(started.recv(), Ok(100));
        let bystander = begin(101);
        assert_eq!(started.recv(), Ok(101));

        // The channel closes when all reads have ended. Those that had no thread never start.
        greedy.into_iter().rev().for_each(drop);
        drop((bystander, sender));
        assert_eq!(started.iter().count(), 0);
    }
}
