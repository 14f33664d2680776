//! Runs heavy background work on threads of the lowest priority.
//!
//! Each job gets its own thread with the scheduling policy SCHED_IDLE. It uses processors only while no other thread
//! wants them, and gives them up at once. A high nice value would not do, because such a thread keeps the processor
//! until the end of its time slice.
//!
//! This is for work that lasts seconds and that no client waits for, such as building and sending whole databases.
//! Work that a caller waits for belongs to `trilith_member::blocking`.

use std::thread::Builder;

use thread_priority::{
    NormalThreadSchedulePolicy, ThreadPriority, ThreadSchedulePolicy, set_thread_priority_and_policy,
    thread_native_id,
};
use tokio::sync::oneshot;

const IDLE: ThreadSchedulePolicy = ThreadSchedulePolicy::Normal(NormalThreadSchedulePolicy::Idle);

/// Starts a job. The caller may wait for its result or drop the receiver; the job runs to its end either way. The
/// receiver fails if the job could not start or panicked.
pub(crate) fn spawn<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> oneshot::Receiver<T> {
    spawn_with_priority(true, work)
}

/// Starts a job like `spawn`. Its thread has the lowest priority only if `idle_priority` is set.
pub(crate) fn spawn_with_priority<T: Send + 'static>(
    idle_priority: bool,
    work: impl FnOnce() -> T + Send + 'static,
) -> oneshot::Receiver<T> {
    let (done, outcome) = oneshot::channel();
    let thread = Builder::new().name("background".to_owned()).spawn(move || {
        let idle = || set_thread_priority_and_policy(thread_native_id(), ThreadPriority::Min, IDLE);
        // If this fails, the work still runs, but slows down requests more.
        if idle_priority && let Err(error) = idle() {
            log::debug!(error:?; "cannot lower the priority of a background thread");
        }
        // The receiver is gone if the caller stopped waiting.
        let _ = done.send(work());
    });
    if let Err(error) = thread {
        log::error!(error:%; "cannot start a thread for background work");
    }
    outcome
}

#[cfg(test)]
mod tests {
    use thread_priority::thread_schedule_policy;

    use super::*;

    #[tokio::test]
    async fn idle_priority_is_used_only_on_request() {
        let policy = |idle_priority| spawn_with_priority(idle_priority, || thread_schedule_policy().unwrap());
        assert_eq!(policy(true).await.unwrap(), IDLE);
        assert_eq!(policy(false).await.unwrap(), thread_schedule_policy().unwrap());
    }
}
