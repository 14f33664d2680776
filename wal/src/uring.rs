//! Writes batches through io_uring with O_DIRECT and RWF_DSYNC, driven from the caller's thread. This is the crate's
//! only file with unsafe code.
//!
//! A batch completes when all its bytes are written. A short write resumes after its last complete block. Submissions
//! that a busy kernel rejects stay queued until the next call.
//!
//! This module owns every buffer and descriptor that the kernel may still use, and waits for their completions on
//! drop. It uses neither linked operations nor SQPOLL.
#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use io_uring::{IoUring, Probe, opcode, types};
use rustix::io::ReadWriteFlags;
use trilith_disk::{ALIGNMENT, AlignedBuf};
use trilith_disk::{Disk, Open, OptionalCall};

use crate::error::WalError;
use crate::io::{Batch, BatchIo, Completion, Notifier, ThreadedIo};
use crate::segment::{Segment, assert_aligned};
use crate::window::MAX_IN_FLIGHT;

const RING_ENTRIES: u32 = 8;
const _: () = assert!(RING_ENTRIES as usize >= MAX_IN_FLIGHT, "every batch in flight needs a queue entry");

#[derive(Debug)]
struct PendingWrite {
    batch: Batch,
    /// Bytes of the batch that earlier completions covered; a multiple of the block size.
    written: usize,
    started: Instant,
}

/// An io_uring instance and its writes in flight.
pub(crate) struct Uring {
    ring: IoUring,
    in_flight: [Option<PendingWrite>; MAX_IN_FLIGHT],
    fsync: bool,
    /// Hands the queued entries to the kernel; tests replace it.
    enter: fn(&IoUring) -> io::Result<usize>,
    /// Keeps the registered eventfd open for the lifetime of the ring.
    notifier: Notifier,
    /// Writes the batches while the failpoint `walBeforeSync` is set. A sleep there then delays the batch like a slow
    /// disk, and does not block the caller.
    failpoint_io: Option<ThreadedIo>,
}

impl std::fmt::Debug for Uring {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Uring").field("in_flight", &self.in_flight).finish_non_exhaustive()
    }
}

impl Uring {
    /// Sets up a ring and probes it with a real write in `dir`. The error says why io_uring is unavailable.
    /// None if the disk is too full for the probe, which then proves nothing.
    pub(crate) fn start(
        disk: &dyn Disk,
        dir: &Path,
        notifier: Notifier,
        fsync: bool,
    ) -> Result<Option<Uring>, String> {
        OptionalCall::IoUring.check().map_err(|e| format!("setting up a ring: {e}"))?;
        let ring = IoUring::builder()
            .setup_coop_taskrun()
            .build(RING_ENTRIES)
            .or_else(|_| IoUring::new(RING_ENTRIES))
            .map_err(|e| format!("setting up a ring: {e}"))?;

        let mut probe = Probe::new();
        ring.submitter().register_probe(&mut probe).map_err(|e| format!("probing the ring: {e}"))?;
        if !probe.is_supported(opcode::Write::CODE) {
            return Err("the kernel does not support IORING_OP_WRITE".into());
        }
        ring.submitter()
            .register_eventfd(notifier.fd().as_raw_fd())
            .map_err(|e| format!("registering an eventfd: {e}"))?;
        let in_flight = [const { None }; MAX_IN_FLIGHT];
        let mut uring =
            Uring { ring, in_flight, fsync, enter: |ring| ring.submit(), notifier, failpoint_io: None };

        let path = dir.join("probe.tmp");
        let written = uring.probe_write(disk, &path);
        // A leftover file is harmless: the next probe reuses it, and readers ignore it.
        let _ = disk.remove(&path);
        match written {
            Ok(()) => Ok(Some(uring)),
            Err(e) if e.is_full() => Ok(None),
            Err(e) => Err(format!("probe write with O_DIRECT and RWF_DSYNC: {e}")),
        }
    }

    fn probe_write(&mut self, disk: &dyn Disk, path: &Path) -> Result<(), WalError> {
        let segment = Arc::new(Segment::open(disk, path, Open::OpenOrCreate, true)?);
        let mut buf = AlignedBuf::with_capacity(ALIGNMENT);
        buf.pad_to(ALIGNMENT);
        self.start_write(Batch { ticket: 0, segment, offset: 0, buf, new_bytes: 0 })?;
        let mut done = Vec::new();
        while done.is_empty() {
            self.wait_for_one().map_err(crate::error::io_error("wait for a write to", path))?;
            self.reap(&mut done)?;
        }
        done.into_iter().try_for_each(|d| d.result)
    }

    fn start_write(&mut self, batch: Batch) -> Result<(), WalError> {
        let Some(slot) = self.in_flight.iter().position(Option::is_none) else {
            return Err(WalError::Stopped("more batches in flight than io_uring has slots".into()));
        };

        assert_aligned(&batch.buf, batch.offset);
        batch.assert_disjoint(self.in_flight.iter().flatten().map(|write| &write.batch));
        self.in_flight[slot] = Some(PendingWrite { batch, written: 0, started: Instant::now() });
        self.push(slot).map_err(|e| self.ring_error(e))
    }

    fn wait_for_one(&self) -> io::Result<()> {
        match self.ring.submit_and_wait(1) {
            Err(e) if e.kind() != io::ErrorKind::Interrupted && !is_busy(&e) => Err(e),
            _ => Ok(()),
        }
    }

    /// Queues and submits the unwritten part of the batch in `slot`.
    fn push(&mut self, slot: usize) -> io::Result<()> {
        let Some(write) = &self.in_flight[slot] else { return Ok(()) };
        let Some(fd) = write.batch.segment.direct() else { return Err(io::ErrorKind::InvalidInput.into()) };
        let entry = write_entry(fd, write, self.fsync).user_data(slot as u64);
        // SAFETY: the entry refers to the batch's buffer and its segment's descriptor. Both stay in `self.in_flight`
        // until the entry completes: `reap` empties a slot only then, and `drop` waits for all writes or leaks them.
        // The buffer's heap allocation does not move with the batch, and is not modified while this module owns it.
        let pushed = unsafe { self.ring.submission().push(&entry) };
        pushed.map_err(|_| io::Error::other("the submission queue is unexpectedly full"))?;
        self.submit_queued()
    }

    /// Submits the queued entries. Those that a busy kernel rejects stay queued.
    fn submit_queued(&mut self) -> io::Result<()> {
        while !self.ring.submission().is_empty() {
            match (self.enter)(&self.ring) {
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) if is_busy(&e) => break,
                entered => return entered.map(drop),
            }
        }
        Ok(())
    }

    /// Handles one completion queue entry. Returns the batch if it has finished or failed.
    fn complete(&mut self, slot: usize, result: i32) -> Result<Option<Completion>, WalError> {
        let Some(write) = self.in_flight.get_mut(slot).and_then(Option::as_mut) else {
            return Err(WalError::Stopped(format!("io_uring completed an unknown write (slot {slot})")));
        };

        let left = write.batch.buf.len() - write.written;
        let outcome = match usize::try_from(result) {
            Ok(n) if n == left => Ok(true),
            Ok(n) if n > left => Err(io::Error::other("more bytes written than submitted")),
            Ok(n) if n / ALIGNMENT > 0 => {
                write.written += n / ALIGNMENT * ALIGNMENT;
                Ok(false)
            }
            Ok(_) => Err(io::ErrorKind::WriteZero.into()),
            Err(_) => match io::Error::from_raw_os_error(-result) {
                e if matches!(e.kind(), io::ErrorKind::Interrupted | io::ErrorKind::WouldBlock) => Ok(false),
                e => Err(e),
            },
        };

        let outcome = match outcome {
            Ok(false) => match self.push(slot) {
                Ok(()) => return Ok(None),
                // The entry may still be queued, so the batch must stay in its slot. The log stops.
                Err(e) => return Err(self.ring_error(e)),
            },
            Ok(true) => Ok(()),
            Err(e) => Err(e),
        };

        let Some(PendingWrite { batch, started, .. }) = self.in_flight[slot].take() else { return Ok(None) };
        let micros = self.fsync.then(|| started.elapsed().as_micros() as u64);
        let result = outcome.map_err(crate::error::io_error("write", batch.segment.path()));
        Ok(Some(Completion { batch, micros, result }))
    }

    fn ring_error(&self, e: io::Error) -> WalError {
        WalError::Stopped(format!("submitting to the ring: {e}"))
    }
}

/// Whether io_uring_enter(2) failed temporarily: the kernel is short of memory (EAGAIN), or completions must be reaped
/// first (EBUSY).
fn is_busy(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::ResourceBusy)
}

fn write_entry(fd: BorrowedFd<'_>, write: &PendingWrite, fsync: bool) -> io_uring::squeue::Entry {
    let rest = &write.batch.buf[write.written..];
    // The length has 32 bits. A batch with a huge entry takes several consecutive writes.
    let len = rest.len().min(1 << 30) as u32;
    let flags = if fsync { ReadWriteFlags::DSYNC.bits() as i32 } else { 0 };
    opcode::Write::new(types::Fd(fd.as_raw_fd()), rest.as_ptr(), len)
        .offset(write.batch.offset + write.written as u64)
        .rw_flags(flags)
        .build()
}

impl BatchIo for Uring {
    fn slots(&self) -> usize {
        if trilith_failpoint::is_set("walBeforeSync") { 1 } else { MAX_IN_FLIGHT }
    }

    fn submit(&mut self, batch: Batch) -> Result<(), WalError> {
        if !trilith_failpoint::is_set("walBeforeSync") {
            return self.start_write(batch);
        }
        let io = match self.failpoint_io.take() {
            Some(io) => io,
            None => ThreadedIo::start(self.notifier.clone(), self.fsync)
                .map_err(crate::error::io_error("start a thread for", batch.segment.path()))?,
        };
        self.failpoint_io.insert(io).submit(batch)
    }

    fn reap(&mut self, done: &mut Vec<Completion>) -> Result<(), WalError> {
        if let Some(io) = &mut self.failpoint_io {
            io.reap(done)?;
        }
        loop {
            let Some((slot, result)) = self.ring.completion().next().map(|c| (c.user_data(), c.result()))
            else {
                return self.submit_queued().map_err(|e| self.ring_error(e));
            };
            done.extend(self.complete(slot as usize, result)?);
            trilith_failpoint::hit("walAfterSync");
        }
    }

    fn name(&self) -> &'static str {
        "io_uring"
    }
}

impl Drop for Uring {
    fn drop(&mut self) {
        while self.in_flight.iter().any(Option::is_some) {
            if self.wait_for_one().is_err() {
                // Leak the buffers: the kernel may still read them.
                self.in_flight.iter_mut().filter_map(Option::take).for_each(std::mem::forget);
                return;
            }
            while let Some(slot) = self.ring.completion().next().map(|c| c.user_data() as usize) {
                if let Some(write) = self.in_flight.get_mut(slot) {
                    *write = None;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;
    use trilith_disk::RealDisk;
    use trilith_testkit::TempDir;

    /// A ring whose slot 0 holds an unsubmitted write of two blocks of sevens.
    fn ring_with_unsubmitted_write(dir: &Path) -> Option<Uring> {
        let notifier = Notifier::new().unwrap();
        let mut uring = match Uring::start(&RealDisk, dir, notifier, true) {
            Ok(uring) => uring?,
            Err(e) => {
                trilith_testkit::skip(format!("no io_uring: {e}"));
                return None;
            }
        };
        let segment = Segment::open(&RealDisk, &dir.join("segment"), Open::OpenOrCreate, true).unwrap();
        let mut buf = AlignedBuf::with_capacity(2 * ALIGNMENT);
        buf.extend_from_slice(&[7; 2 * ALIGNMENT]);
        let batch = Batch { ticket: 1, segment: Arc::new(segment), offset: 0, buf, new_bytes: 0 };
        uring.in_flight[0] = Some(PendingWrite { batch, written: 0, started: Instant::now() });
        Some(uring)
    }

    thread_local! {
        /// The errors that the next submissions on this thread fail with, last first.
        static SUBMIT_ERRORS: RefCell<Vec<rustix::io::Errno>> = const { RefCell::new(Vec::new()) };
    }

    #[test]
    fn a_submission_that_a_busy_kernel_rejects_is_retried_at_the_next_poll() {
        use rustix::io::Errno;
        let dir = TempDir::new("uring");
        if let Some(mut uring) = ring_with_unsubmitted_write(&dir) {
            uring.enter = |ring| match SUBMIT_ERRORS.with_borrow_mut(Vec::pop) {
                Some(errno) => Err(errno.into()),
                None => ring.submit(),
            };
            SUBMIT_ERRORS.set(vec![Errno::BUSY, Errno::INTR, Errno::AGAIN]);
            let batch = uring.in_flight[0].take().unwrap().batch;
            uring.submit(batch).unwrap();
            assert_eq!(SUBMIT_ERRORS.with_borrow(Vec::len), 2, "it stays queued");
            let mut done = Vec::new();
            uring.reap(&mut done).unwrap();
            assert!(done.is_empty() && SUBMIT_ERRORS.with_borrow(Vec::is_empty));
            uring.reap(&mut done).unwrap();
            while done.is_empty() {
                uring.wait_for_one().unwrap();
                uring.reap(&mut done).unwrap();
            }
            done[0].result.as_ref().unwrap();
            assert_eq!(std::fs::read(dir.join("segment")).unwrap(), [7; 2 * ALIGNMENT]);
            SUBMIT_ERRORS.set(vec![Errno::INVAL]);
            let batch = done.remove(0).batch;
            assert!(uring.submit(batch).is_err(), "other errors are not retried");
        }
    }

    #[test]
    fn a_short_write_resumes_after_its_last_complete_block() {
        let dir = TempDir::new("uring");
        if let Some(mut uring) = ring_with_unsubmitted_write(&dir) {
            // The kernel reports one block and one sector as written.
            assert!(uring.complete(0, ALIGNMENT as i32 + 512).unwrap().is_none());
            let mut done = Vec::new();
            while done.is_empty() {
                uring.wait_for_one().unwrap();
                uring.reap(&mut done).unwrap();
            }
            done[0].result.as_ref().unwrap();
            let bytes = std::fs::read(dir.join("segment")).unwrap();
            assert_eq!(bytes[..ALIGNMENT], [0; ALIGNMENT], "the first block is not written again");
            assert_eq!(bytes[ALIGNMENT..], [7; ALIGNMENT]);
            assert!(uring.complete(0, 1).is_err(), "the slot is empty");
        }
        if let Some(mut uring) = ring_with_unsubmitted_write(&dir) {
            let done = uring.complete(0, -5).unwrap().expect("an error ends the batch");
            assert!(done.result.unwrap_err().to_string().contains("segment"));
        }
        if let Some(mut uring) = ring_with_unsubmitted_write(&dir) {
            let done = uring.complete(0, 0).unwrap().expect("nothing written is an error");
            assert!(done.result.is_err());
        }
    }
}
