//! The member's runtime on tokio, and the priority of the threads in tokio's blocking pool.

pub mod event_fd;
mod page_loads;

use std::time::Duration;

use rustix::process::setpriority_process;
use trilith_disk::OptionalCall;
use trilith_member::runtime::{PageLoad, Runtime, Task};

use crate::worker;

pub use page_loads::disable_io_uring;

/// The nice value of blocking threads. Next to a busy thread that serves connections, such a thread gets a quarter of
/// a processor.
const NICE: i32 = 5;

/// Uses the tokio runtime of the calling thread.
#[derive(Debug)]
pub struct Tokio;

impl Runtime for Tokio {
    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) {
        tokio::task::spawn_blocking(work);
    }

    fn spawn_recovery(&self, work: Box<dyn FnOnce() + Send>) {
        drop(worker::spawn(work));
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
