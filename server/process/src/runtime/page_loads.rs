//! Loads pages of the store for requests that miss its cache.
//!
//! Each thread that serves requests gets its own io_uring at its first miss, and a task that drives it. That task runs
//! after the requests that are ready, so their reads share one system call, and no read crosses a thread. Without
//! io_uring, a few threads do the reads. They also do the loads that take more than one read.

use std::cell::OnceCell;
use std::io;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::mpsc::error::SendError;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use trilith_disk::{RingReader, ThreadReader};
use trilith_rpc::runtime::PageLoad;

use super::event_fd;

/// The pause after the kernel has refused a submission for lack of resources.
const BUSY_RETRY_DELAY: Duration = Duration::from_millis(1);

static THREADS: LazyLock<ThreadReader<PageLoad>> = LazyLock::new(ThreadReader::default);
static USES_IO_URING: AtomicBool = AtomicBool::new(true);

thread_local! {
    /// The queue of this thread's ring, which is closed if there is no ring. The requests in progress bound it.
    static RING: OnceCell<UnboundedSender<PageLoad>> = const { OnceCell::new() };
}

/// Keeps the process from reading through io_uring. Call it before the first load.
pub fn disable_io_uring() {
    USES_IO_URING.store(false, Ordering::Relaxed);
}

/// Starts a load without waiting for it.
pub(crate) fn start(load: PageLoad) {
    if !load.0.is_plain() {
        return THREADS.push(load);
    }
    if let Err(SendError(load)) = RING.with(|ring| ring.get_or_init(spawn_ring).send(load)) {
        THREADS.push(load);
    }
}

/// Starts the task that drives this thread's ring. Without a ring, the returned queue is closed.
fn spawn_ring() -> UnboundedSender<PageLoad> {
    let (sender, mut loads) = unbounded_channel();
    if USES_IO_URING.load(Ordering::Relaxed)
        && let Ok(runtime) = tokio::runtime::Handle::try_current()
    {
        runtime.spawn(async move {
            if let Err(error) = drive_ring(&mut loads).await {
                log::debug!(error:%; "cannot read the database file through io_uring; using threads");
            }

            // Later loads find the queue closed, and go to the threads as well.
            loads.close();
            while let Ok(load) = loads.try_recv() {
                THREADS.push(load);
            }
        });
    }
    sender
}

async fn drive_ring(loads: &mut UnboundedReceiver<PageLoad>) -> io::Result<()> {
    let mut ring = RingReader::new(&THREADS)?;
    let completions = event_fd::register(ring.event_fd())?;
    loop {
        tokio::select! {
            biased;
            // Readiness is cleared before the ring is polled, so no completion is missed.
            ready = completions.readable() => ready?.clear_ready(),
            load = loads.recv() => match load {
                Some(load) => ring.push(load),
                None => return Ok(()),
            },
        }

        // All loads that are ready share one submission.
        while let Ok(load) = loads.try_recv() {
            ring.push(load);
        }
        while let Err(error) = ring.poll() {
            if error.kind() != io::ErrorKind::WouldBlock {
                return Err(error);
            }
            tokio::time::sleep(BUSY_RETRY_DELAY).await;
        }
    }
}
