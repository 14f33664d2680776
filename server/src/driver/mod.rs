//! Runs a core on tokio: steps it whenever it has input, a finished job, a log event or a deadline.
//!
//! The driver makes no decisions of its own. On a current-thread runtime that also serves connections, the core's task
//! runs after theirs. So all their proposals form one batch, and waking the core needs no system call.
//!
//! `dispatch` passes its output to the peers, and `backup` steps the backup's writer, on the same thread. `disk_space`
//! watches the free space.
//!
//! # Invariants
//!
//! - At most one job of each kind runs. Until the shutdown, the core gets the result of each exactly once.
//! - The core's time never goes back, and a step precedes each result that arrives before the shutdown.
//! - The transport learns of a new membership before it gets the messages of the same step.
//! - A shutdown finishes the running checkpoint before it begins the last one. It waits for no other job.

pub(crate) mod backup;
pub(crate) mod disk_space;
pub(crate) mod dispatch;

use std::future::{pending, poll_fn, ready};
use std::io;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::sync::LazyLock;
use std::task::Poll;
use std::time::Duration;

use tokio::io::unix::AsyncFd;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until};
use trilith_member::core::{Core, Outgoing};
use trilith_member::error::Fatal;
use trilith_member::maintenance::{Job, JobKind, JobResult};
use trilith_process::memory::PinnedMemory;
use trilith_process::runtime::event_fd;
use trilith_process::worker;

/// The reason for a clean shutdown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ended {
    /// The caller requested it.
    Requested,
    /// The member was removed from its cluster.
    Removed,
}

/// A job on another thread. It fails if the thread could not start or has panicked.
type RunningJob = Pin<Box<dyn Future<Output = Result<JobResult, Fatal>> + Send>>;

/// The threads that compress for a checkpoint: half the cores, from four on. Eight outpace most disks.
static JOB_THREADS: LazyLock<usize> = LazyLock::new(|| {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    if cores < 4 { 0 } else { (cores / 2).min(8) }
});

fn spawn(job: Job) -> RunningJob {
    let job = job.with_threads(*JOB_THREADS);
    match job.is_recovery() {
        true => join(worker::spawn(move || job.run())),
        false => join(spawn_blocking(move || job.run())),
    }
}

fn join<E>(thread: impl Future<Output = Result<JobResult, E>> + Send + 'static) -> RunningJob
where
    E: std::error::Error + Send + Sync + 'static,
{
    let failed = |error| Fatal::Io { what: "running a background job", error: io::Error::other(error) };
    Box::pin(async move { thread.await.map_err(failed) })
}

/// The running job of each kind.
#[derive(Default)]
struct Jobs([Option<RunningJob>; JobKind::ALL.len()]);

impl Jobs {
    fn begin_due(&mut self, core: &mut Core) -> Result<(), Fatal> {
        for (kind, slot) in JobKind::ALL.into_iter().zip(&mut self.0) {
            if slot.is_none() {
                *slot = core.begin_job(kind)?.map(spawn);
            }
        }
        Ok(())
    }

    /// Waits until any job finishes. Cancelling the wait loses no result.
    fn next_result(&mut self) -> impl Future<Output = Result<JobResult, Fatal>> {
        poll_fn(|cx| {
            for slot in &mut self.0 {
                if let Some(job) = slot
                    && let Poll::Ready(result) = job.as_mut().poll(cx)
                {
                    *slot = None;
                    return Poll::Ready(result);
                }
            }
            Poll::Pending
        })
    }

    fn take(&mut self, kind: JobKind) -> Option<RunningJob> {
        assert_eq!(JobKind::ALL[kind as usize], kind, "the slots are in the order of the kinds");
        self.0[kind as usize].take()
    }
}

/// Drives the core until `shutdown` completes or the member is removed. `send` receives the output for the transport.
///
/// A clean shutdown transfers leadership, rejects new requests, answers accepted ones, and writes a last checkpoint.
pub async fn run(
    mut core: Core,
    mut send: impl FnMut(Outgoing),
    shutdown: impl Future<Output = ()>,
) -> Result<Ended, Fatal> {
    let handle = core.handle();
    let log = register_log(&core)?;
    let start = Instant::now();
    let mut jobs = Jobs::default();
    let mut pinned_memory = PinnedMemory::default();
    let mut shutdown = std::pin::pin!(shutdown);
    let mut timer = std::pin::pin!(sleep_until(start));
    // Set while the shutdown waits for a leadership transfer.
    let mut transfer_deadline = None;

    let ended = loop {
        core.step_in_real_time(start.elapsed())?;
        jobs.begin_due(&mut core)?;

        let before = Instant::now();
        if core.run_slice()? {
            core.record_slice_time(before.elapsed());
            // The work may now wait for a checkpoint or a scan.
            jobs.begin_due(&mut core)?;
        }

        if let Some(outgoing) = core.take_outgoing() {
            send(outgoing);
        }
        pinned_memory.check();

        if core.is_removed() {
            break Ended::Removed;
        }
        if transfer_deadline.is_some_and(|at| !core.is_leader() || start.elapsed() >= at) {
            break Ended::Requested;
        }

        let deadline = start + core.deadline();
        if timer.deadline() != deadline {
            timer.as_mut().reset(deadline);
        }

        // Back-to-back steps must still let the other tasks of this thread run.
        let has_more = core.has_more_to_apply();
        match has_more {
            true => tokio::task::yield_now().await,
            false => tokio::task::coop::consume_budget().await,
        }

        tokio::select! {
            biased;
            () = &mut shutdown, if transfer_deadline.is_none() => match core.hand_over() {
                Some(timeout) => transfer_deadline = Some(start.elapsed() + timeout),
                None => break Ended::Requested,
            },
            result = jobs.next_result() => {
                // The step tells the core the time, and so how long the job took.
                core.step_in_real_time(start.elapsed())?;
                core.finish_job(result?)?;
            }
            () = handle.woken() => {}
            written = log_event(log.as_ref()) => written?,
            () = &mut timer => {}
            // The timer is only exact to the millisecond.
            () = ready(()), if has_more => {}
        }
    };

    shut_down(&mut core, jobs.take(JobKind::Checkpoint), start.elapsed()).await?;
    Ok(ended)
}

async fn shut_down(core: &mut Core, checkpoint: Option<RunningJob>, now: Duration) -> Result<(), Fatal> {
    core.close(now)?;
    if let Some(running) = checkpoint {
        core.finish_job(running.await?)?;
    }
    if let Some(job) = core.begin_last_checkpoint() {
        core.finish_job(spawn(job).await?)?;
    }
    core.flush()
}

fn register_log(core: &Core) -> Result<Option<AsyncFd<OwnedFd>>, Fatal> {
    let Some(fd) = core.event_fd() else { return Ok(None) };
    event_fd::register(fd).map(Some).map_err(|error| Fatal::Io { what: "watching the log's events", error })
}

/// Waits for an event of the log. Readiness is cleared before the next step drains the events, so none is missed.
async fn log_event(log: Option<&AsyncFd<OwnedFd>>) -> Result<(), Fatal> {
    let Some(log) = log else { return pending().await };
    let mut guard =
        log.readable().await.map_err(|error| Fatal::Io { what: "waiting for the log's events", error })?;
    guard.clear_ready();
    Ok(())
}
