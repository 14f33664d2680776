//! Reads through io_uring, driven from the caller's thread. This file contains unsafe code.
//!
//! The ring completes only reads that succeed in full. It passes all others to a [`ThreadReader`]: short reads, EAGAIN
//! and errors. So a limit of io_uring is never mistaken for a failure of the disk.
//!
//! This module owns every buffer that the kernel may still write, and waits for their completions on drop.
#![allow(unsafe_code)]

use std::os::fd::{AsRawFd, BorrowedFd};
use std::{fmt, io};

use io_uring::{IoUring, Probe, opcode, types};

use super::backlog::Backlog;
use super::request::{MAX_IN_FLIGHT_BYTES, MAX_SPARE_BUFFER_BYTES, ReadRequest};
use super::threads::ThreadReader;
use crate::aligned::AlignedBuf;
use crate::seccomp::OptionalCall;

/// The queue depth. Further reads wait for their turn.
const MAX_IN_FLIGHT: usize = 64;

struct InFlight<R> {
    request: R,
    buf: AlignedBuf,
    len: usize,
}

/// An io_uring instance and its reads. Dropping it passes unfinished reads to the threads.
pub struct RingReader<R: ReadRequest> {
    ring: IoUring,
    threads: &'static ThreadReader<R>,
    waiting: Backlog<R>,
    slots: Vec<Option<InFlight<R>>>,
    free_slots: Vec<usize>,
    bytes_in_flight: usize,
    spare_buffers: Vec<AlignedBuf>,
}

impl<R: ReadRequest> fmt::Debug for RingReader<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RingReader").field("bytes_in_flight", &self.bytes_in_flight).finish_non_exhaustive()
    }
}

impl<R: ReadRequest> RingReader<R> {
    /// Sets up a ring. The error says why io_uring is unavailable.
    pub fn new(threads: &'static ThreadReader<R>) -> io::Result<Self> {
        OptionalCall::IoUring.check()?;
        let entries = MAX_IN_FLIGHT as u32;
        let ring =
            IoUring::builder().setup_coop_taskrun().build(entries).or_else(|_| IoUring::new(entries))?;

        let mut probe = Probe::new();
        ring.submitter().register_probe(&mut probe)?;
        if !probe.is_supported(opcode::Read::CODE) {
            return Err(io::Error::other("the kernel does not support IORING_OP_READ"));
        }
        Ok(RingReader {
            ring,
            threads,
            waiting: Backlog::new(),
            slots: (0..MAX_IN_FLIGHT).map(|_| None).collect(),
            free_slots: (0..MAX_IN_FLIGHT).collect(),
            bytes_in_flight: 0,
            spare_buffers: Vec::new(),
        })
    }

    /// A descriptor that becomes readable when [`RingReader::poll`] has reads to complete.
    pub fn event_fd(&self) -> BorrowedFd<'_> {
        // SAFETY: the ring keeps its descriptor open, and the result borrows the ring.
        unsafe { BorrowedFd::borrow_raw(self.ring.as_raw_fd()) }
    }

    /// Queues a read for the next [`RingReader::poll`].
    pub fn push(&mut self, request: R) {
        self.waiting.push(request);
    }

    /// Completes finished reads, and submits queued ones as a batch. Never waits.
    ///
    /// # Errors
    /// `WouldBlock` if the kernel is busy: poll again soon. After any other error, drop the reader.
    pub fn poll(&mut self) -> io::Result<()> {
        loop {
            self.reap();
            self.fill_slots();
            if self.ring.submission().is_empty() {
                return Ok(());
            }
            match self.ring.submit() {
                Ok(0) => return Err(io::ErrorKind::WouldBlock.into()),
                Ok(_) => {}
                Err(error) if is_temporary(&error) => return Err(io::ErrorKind::WouldBlock.into()),
                Err(error) => return Err(error),
            }
        }
    }

    fn fill_slots(&mut self) {
        while self.bytes_in_flight < MAX_IN_FLIGHT_BYTES
            && let Some(&slot) = self.free_slots.last()
            && let Some(request) = self.waiting.pop()
        {
            let (offset, len) = request.range();
            let mut buf = self.spare_buffers.pop().unwrap_or_else(|| AlignedBuf::with_capacity(len));
            buf.pad_to(len);
            // A length beyond 32 bits gives a short read, which the threads repeat.
            let entry = opcode::Read::new(types::Fd(request.fd().as_raw_fd()), buf.as_mut_ptr(), len as u32);
            let entry = entry.offset(offset).build().user_data(slot as u64);
            // SAFETY: the buffer has at least `len` bytes, and its heap allocation does not move. It stays untouched
            // in `self.slots`, with the request that owns the descriptor, until `reap` sees the completion. `drop`
            // waits for all completions or leaks the buffers.
            if unsafe { self.ring.submission().push(&entry) }.is_err() {
                return self.waiting.push(request);
            }

            self.slots[slot] = Some(InFlight { request, buf, len });
            self.free_slots.pop();
            self.bytes_in_flight += len;
        }
    }

    fn reap(&mut self) {
        for completion in self.ring.completion() {
            let slot = completion.user_data() as usize;
            let Some(InFlight { request, buf, len }) = self.slots[slot].take() else { continue };
            self.free_slots.push(slot);
            self.bytes_in_flight -= len;
            assert!(
                self.free_slots.len() < MAX_IN_FLIGHT || self.bytes_in_flight == 0,
                "an idle ring has no bytes in flight"
            );

            if usize::try_from(completion.result()) == Ok(len) {
                request.complete(Ok(&buf[..len]));
            } else {
                self.threads.push(request);
            }
            if buf.capacity() <= MAX_SPARE_BUFFER_BYTES {
                self.spare_buffers.push(buf);
            }
        }
    }
}

/// Whether io_uring_enter(2) may succeed if it is called again.
fn is_temporary(error: &io::Error) -> bool {
    use io::ErrorKind::{Interrupted, ResourceBusy, WouldBlock};
    matches!(error.kind(), Interrupted | ResourceBusy | WouldBlock)
}

impl<R: ReadRequest> Drop for RingReader<R> {
    fn drop(&mut self) {
        while self.free_slots.len() < MAX_IN_FLIGHT {
            if self.ring.submit_and_wait(1).is_err_and(|error| !is_temporary(&error)) {
                break;
            }
            self.reap();
        }
        for InFlight { request, buf, .. } in self.slots.drain(..).flatten() {
            // The kernel may still write to the buffer.
            std::mem::forget(buf);
            self.waiting.push(request);
        }
        while let Some(request) = self.waiting.pop() {
            self.threads.push(request);
        }
    }
}
