//! Runs one stage of a check or an import beside the others, if the caller grants more than one core.
//!
//! With one core, a task runs at once on the caller's thread, so a simulation stays deterministic. A thread has the
//! priority of its caller, and never outlives its task.

use std::panic::resume_unwind;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

/// Work that has been started. Dropping it waits for the work.
#[derive(Debug)]
pub(crate) struct Task<T> {
    thread: Option<JoinHandle<T>>,
    /// The result of work that ran on the caller's thread.
    result: Option<T>,
}

impl<T: Send + 'static> Task<T> {
    pub(crate) fn start(cores: usize, work: impl FnOnce() -> T + Send + 'static) -> Task<T> {
        // Shared, so that the caller can do the work itself if the system refuses another thread.
        let work = Arc::new(Mutex::new(Some(work)));
        let run = move || work.lock().ok().and_then(|mut work| work.take()).expect("the work runs once")();

        let builder = std::thread::Builder::new().name("snapshot".to_owned());
        match (cores > 1).then(|| builder.spawn(run.clone())) {
            Some(Ok(thread)) => Task { thread: Some(thread), result: None },
            _ => Task { thread: None, result: Some(run()) },
        }
    }

    /// Waits for the result.
    pub(crate) fn join(mut self) -> T {
        match self.thread.take() {
            Some(thread) => thread.join().unwrap_or_else(|panic| resume_unwind(panic)),
            None => self.result.take().expect("a task without a thread has run"),
        }
    }
}

impl<T> Drop for Task<T> {
    fn drop(&mut self) {
        // The caller is returning another error, and may remove the files that the work uses.
        drop(self.thread.take().map(JoinHandle::join));
    }
}
