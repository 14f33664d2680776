//! The member's runtime on tokio, threads with runtimes of their own, and the priority of blocking threads.

pub mod event_fd;
mod page_loads;

use std::cell::RefCell;
use std::io;
use std::time::Duration;

use rustix::process::setpriority_process;
use tokio::runtime;
use tokio::sync::oneshot;
use tokio::task::LocalSet;
use trilith_disk::OptionalCall;
use trilith_rpc::runtime::{PageLoad, Runtime, Task};
use trilith_rpc::slow_readers::SlowReaders;

use crate::{memory, worker};

pub use page_loads::disable_io_uring;

/// The nice value of blocking threads. Next to a busy thread that serves connections, such a thread gets a quarter of
/// a processor.
const NICE: i32 = 5;
/// Enough for all queues of reads, and the core's jobs.
const BLOCKING_THREADS_MAX: usize = 256;
/// tokio starts a thread whenever none is idle yet, so a burst of short jobs can reach any limit, and each thread has
/// its own heap. The queues of reads therefore keep theirs during a burst.
const READ_THREAD_IDLE_TIMEOUT: Duration = Duration::from_millis(100);
/// The stack of a thread with a runtime: the usual size of the main thread's, whose work it shares.
const STACK_BYTES: usize = 8 << 20;

thread_local! {
    /// The runtime that runs this thread's blocking work, if that is not its own.
    static BLOCKING_POOL: RefCell<Option<runtime::Handle>> = const { RefCell::new(None) };
}

/// Uses the tokio runtime of the calling thread.
#[derive(Debug)]
pub struct Tokio;

impl Runtime for Tokio {
    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) {
        BLOCKING_POOL.with_borrow(|shared| match shared {
            Some(runtime) => runtime.spawn_blocking(work),
            None => tokio::task::spawn_blocking(work),
        });
    }

    fn spawn_recovery(&self, work: Box<dyn FnOnce() + Send>) {
        drop(worker::spawn(work));
    }

    fn read_thread_idle_timeout(&self) -> Duration {
        READ_THREAD_IDLE_TIMEOUT
    }

    fn cores(&self) -> usize {
        // Follows the cgroup's quota and the affinity mask.
        std::thread::available_parallelism().map_or(1, usize::from)
    }

    fn slow_readers(&self) -> Option<&SlowReaders> {
        Some(memory::pools().budget().slow_readers())
    }

    fn spawn(&self, task: Task) {
        // Without a runtime the process is shutting down.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(task);
        }
    }

    fn load(&self, load: PageLoad) {
        page_loads::start(load);
    }

    fn timer(&self, after: Duration) -> Task {
        Box::pin(tokio::time::sleep(after))
    }
}

/// Creates a single-threaded runtime, whose blocking threads have a lower priority.
pub fn single_threaded() -> io::Result<runtime::Runtime> {
    let mut builder = runtime::Builder::new_current_thread();
    builder.max_blocking_threads(BLOCKING_THREADS_MAX);
    builder.enable_all().thread_name("blocking").on_thread_start(lower_thread_priority).build()
}

/// Runs `work` on a new thread, inside a `LocalSet` of its own runtime. The receiver gets the result once the thread's
/// other tasks are dropped. It fails if the thread panics.
pub fn spawn_thread<F>(
    name: String,
    work: impl FnOnce() -> F + Send + 'static,
) -> io::Result<oneshot::Receiver<io::Result<F::Output>>>
where
    F: Future<Output: Send + 'static>,
{
    let run = move || {
        let runtime = single_threaded()?;
        let outcome = LocalSet::new().block_on(&runtime, work());
        // Do not wait for blocking reads whose callers are gone.
        runtime.shutdown_background();
        Ok(outcome)
    };

    let (ended, end) = oneshot::channel();
    // The receiver is gone when the process ends early.
    std::thread::Builder::new().name(name).stack_size(STACK_BYTES).spawn(move || drop(ended.send(run())))?;
    Ok(end)
}

/// Makes the calling thread use the blocking threads of another runtime. An idle thread keeps its heap for a while,
/// so with a pool each, memory would grow with the number of threads that serve connections.
pub fn share_blocking_pool(runtime: runtime::Handle) {
    BLOCKING_POOL.set(Some(runtime));
}

/// Lowers the priority of the calling thread below those that serve connections. It still makes progress when they are
/// always busy, which a checkpoint needs.
pub fn lower_thread_priority() {
    // On Linux this affects only the calling thread. If it fails, the work still runs, but slows down other requests
    // more.
    let lowered = OptionalCall::SetPriority.check().and_then(|()| Ok(setpriority_process(None, NICE)?));
    if let Err(error) = lowered {
        log::debug!(error:%; "cannot lower the priority of a blocking thread");
    }
}
