//! The I/O paths that write batches to disk, behind the trait [`BatchIo`].
//!
//! `Uring` (in `uring.rs`) drives io_uring from the caller's thread. [`ThreadedIo`] writes and syncs on its own
//! thread. [`InlineIo`] does both within the call, for a simulated disk.
//!
//! Each path completes a batch exactly once: when all its bytes are durable (or written, if fsync is off), or with an
//! error. The buffer is not modified in between. Completions may arrive in any order. No path retries a failed write
//! or sync; the writer resubmits a whole batch only if it failed for lack of space.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;
use std::time::Instant;

use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec};
use trilith_disk::AlignedBuf;

use crate::error::WalError;
use crate::segment::Segment;
use crate::window::MAX_IN_FLIGHT;

/// The longest that a blocked caller sleeps before it polls again.
const POLL_TIMEOUT: Timespec = Timespec { tv_sec: 0, tv_nsec: 100_000_000 };

/// Buffered writes leave the page cache in aligned ranges of this size. The kernel drops only whole folios, which have
/// up to 2 MiB.
const EVICTION_BYTES: u64 = 2 << 20;

/// Whole blocks to write at an offset of a segment.
#[derive(Debug)]
pub(crate) struct Batch {
    pub(crate) ticket: u64,
    pub(crate) segment: Arc<Segment>,
    pub(crate) offset: u64,
    pub(crate) buf: AlignedBuf,
    /// The bytes that the batch adds to the log. In `buf`, earlier batches may precede them and zeros may follow.
    pub(crate) new_bytes: u64,
}

impl Batch {
    fn end(&self) -> u64 {
        self.offset + self.buf.len() as u64
    }

    /// Asserts that no write in flight covers a block of this one. The device could apply the older write last.
    pub(crate) fn assert_disjoint<'a>(&self, in_flight: impl IntoIterator<Item = &'a Batch>) {
        for other in in_flight {
            assert!(
                other.end() <= self.offset || self.end() <= other.offset,
                "batches {} and {} write the same block concurrently",
                other.ticket,
                self.ticket
            );
        }
    }
}

/// The outcome of writing a batch.
#[derive(Debug)]
pub(crate) struct Completion {
    pub(crate) batch: Batch,
    /// The duration of the sync, if it was measured.
    pub(crate) micros: Option<u64>,
    pub(crate) result: Result<(), WalError>,
}

pub(crate) trait BatchIo: Send + std::fmt::Debug {
    /// The maximum number of batches in flight.
    fn slots(&self) -> usize;
    /// Starts a batch. An error means that the path is broken.
    fn submit(&mut self, batch: Batch) -> Result<(), WalError>;
    /// Collects completions without blocking.
    fn reap(&mut self, done: &mut Vec<Completion>) -> Result<(), WalError>;
    /// Allows the next `reap` to block. This matters only if `reap` itself syncs.
    fn allow_blocking(&mut self) {}
    /// "io_uring" or "sync".
    fn name(&self) -> &'static str;
}

/// An eventfd on which io_uring and the background threads signal their results to the log's owner.
#[derive(Debug, Clone)]
pub(crate) struct Notifier(Arc<OwnedFd>);

impl Notifier {
    pub(crate) fn new() -> io::Result<Notifier> {
        Ok(Notifier(Arc::new(rustix::event::eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?)))
    }

    pub(crate) fn fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }

    #[allow(clippy::host_endian_bytes)] // An eventfd counter is in native byte order.
    pub(crate) fn notify(&self) {
        // The write fails only if the counter overflows, which adding one per result cannot cause.
        let _ = rustix::io::write(&self.0, &1u64.to_ne_bytes());
    }

    /// Consumes pending notifications. A later one makes the descriptor readable again.
    pub(crate) fn clear(&self) {
        let mut counter = [0u8; 8];
        // EAGAIN only means that none was pending.
        let _ = rustix::io::read(&self.0, &mut counter);
    }

    /// Waits for a notification, at most for [`POLL_TIMEOUT`]. The timeout is needed because a busy kernel does not
    /// signal when it accepts submissions again.
    pub(crate) fn wait(&self) -> io::Result<()> {
        match rustix::event::poll(&mut [PollFd::new(&self.0, PollFlags::IN)], Some(&POLL_TIMEOUT)) {
            Ok(_) | Err(rustix::io::Errno::INTR) => Ok(()),
            Err(e) => Err(e.into()),
        }
    }
}

/// A thread that runs jobs in order, and signals each result. Dropping it waits for the submitted jobs.
#[derive(Debug)]
pub(crate) struct JobThread<J, R> {
    jobs: Option<Sender<J>>,
    pub(crate) results: Receiver<R>,
    thread: Option<JoinHandle<()>>,
}

impl<J: Send + 'static, R: Send + 'static> JobThread<J, R> {
    pub(crate) fn spawn(
        name: &str,
        notifier: Notifier,
        run: impl FnMut(J) -> Option<R> + Send + 'static,
    ) -> io::Result<Self> {
        let (jobs, inbox) = channel();
        let (outbox, results) = channel();
        let thread = std::thread::Builder::new().name(name.into()).spawn(move || {
            for result in inbox.into_iter().filter_map(run) {
                if outbox.send(result).is_err() {
                    return;
                }
                notifier.notify();
            }
        })?;
        Ok(JobThread { jobs: Some(jobs), results, thread: Some(thread) })
    }

    pub(crate) fn send(&self, job: J) -> Result<(), WalError> {
        self.jobs.as_ref().and_then(|jobs| jobs.send(job).ok()).ok_or_else(thread_exited)
    }
}

impl<J, R> Drop for JobThread<J, R> {
    fn drop(&mut self) {
        self.jobs = None;
        if let Some(thread) = self.thread.take() {
            // The panic hook has already reported any panic.
            let _ = thread.join();
        }
    }
}

/// Runs pwrite and fdatasync on a dedicated thread, one batch at a time.
pub(crate) type ThreadedIo = JobThread<Batch, Completion>;

impl ThreadedIo {
    pub(crate) fn start(notifier: Notifier, fsync: bool) -> io::Result<ThreadedIo> {
        JobThread::spawn("wal-sync", notifier, move |batch| Some(write_and_sync(batch, fsync)))
    }
}

fn write_and_sync(batch: Batch, fsync: bool) -> Completion {
    let mut micros = None;
    let mut result = batch.segment.write(&batch.buf, batch.offset);
    if result.is_ok() && fsync {
        let start = Instant::now();
        trilith_failpoint::hit("walBeforeSync");
        result = batch.segment.sync();
        trilith_failpoint::hit("walAfterSync");
        micros = Some(start.elapsed().as_micros() as u64);
        if result.is_ok() {
            let [from, to] = [batch.offset, batch.end()].map(|at| at - at % EVICTION_BYTES);
            batch.segment.evict(from, to);
        }
    }
    Completion { batch, micros, result }
}

/// The error for a background thread that has exited, which only a panic can cause.
pub(crate) fn thread_exited() -> WalError {
    WalError::Stopped("a background thread exited unexpectedly".into())
}

impl BatchIo for ThreadedIo {
    fn slots(&self) -> usize {
        1
    }

    fn submit(&mut self, batch: Batch) -> Result<(), WalError> {
        self.send(batch)
    }

    fn reap(&mut self, done: &mut Vec<Completion>) -> Result<(), WalError> {
        done.extend(self.results.try_iter());
        Ok(())
    }

    fn name(&self) -> &'static str {
        "sync"
    }
}

/// Writes in `submit`, and syncs in `reap` once the disk is not busy. It is deterministic and, like io_uring, keeps
/// several batches in flight.
#[derive(Debug)]
pub(crate) struct InlineIo {
    pub(crate) fsync: bool,
    pub(crate) written: Vec<Batch>,
    /// Batches that failed for lack of space.
    pub(crate) refused: Vec<Completion>,
    pub(crate) may_block: bool,
}

impl BatchIo for InlineIo {
    fn slots(&self) -> usize {
        MAX_IN_FLIGHT
    }

    fn submit(&mut self, batch: Batch) -> Result<(), WalError> {
        batch.assert_disjoint(&self.written);
        match batch.segment.write(&batch.buf, batch.offset) {
            Err(e) if e.is_full() => self.refused.push(Completion { batch, micros: None, result: Err(e) }),
            written => {
                written?;
                self.written.push(batch);
            }
        }
        Ok(())
    }

    fn reap(&mut self, done: &mut Vec<Completion>) -> Result<(), WalError> {
        done.append(&mut self.refused);
        // One sync covers all batches in flight: rotation waits for them, so they are in the same segment.
        let may_block = std::mem::take(&mut self.may_block);
        if let (true, Some(batch)) = (self.fsync, self.written.first()) {
            let same_segment = self.written.iter().all(|other| Arc::ptr_eq(&other.segment, &batch.segment));
            assert!(same_segment, "batches of two segments are in flight");
            if !may_block && batch.segment.file().is_busy() {
                return Ok(());
            }
            batch.segment.sync()?;
        }
        done.extend(self.written.drain(..).map(|batch| Completion { batch, micros: None, result: Ok(()) }));
        Ok(())
    }

    fn allow_blocking(&mut self) {
        self.may_block = true;
    }

    fn name(&self) -> &'static str {
        "sync"
    }
}
