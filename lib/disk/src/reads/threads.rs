//! Reads with plain system calls on a few threads, which start on demand and run until the process ends.

use std::io;
use std::os::fd::BorrowedFd;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

use rustix::io::{Errno, pread};

use super::backlog::Backlog;
use super::request::{MAX_IN_FLIGHT_BYTES, MAX_SPARE_BUFFER_BYTES, ReadRequest};
use crate::aligned::{ALIGNMENT, AlignedBuf};

/// Enough for 40,000 reads a second from a disk that takes 0.2 ms for each.
const MAX_THREADS: usize = 8;

/// A queue of reads and the threads that serve it.
#[derive(Debug)]
pub struct ThreadReader<R> {
    state: Mutex<State<R>>,
    queued: Condvar,
}

#[derive(Debug)]
struct State<R> {
    queue: Backlog<R>,
    threads: usize,
    idle_threads: usize,
    bytes_in_flight: usize,
}

impl<R> Default for ThreadReader<R> {
    fn default() -> Self {
        let state = State { queue: Backlog::new(), threads: 0, idle_threads: 0, bytes_in_flight: 0 };
        ThreadReader { state: Mutex::new(state), queued: Condvar::new() }
    }
}

impl<R: ReadRequest> ThreadReader<R> {
    /// Queues a read. If the system refuses to start even one thread, the read runs on the calling thread.
    pub fn push(&'static self, request: R) {
        let mut state = self.lock();
        if state.queue.len() >= state.idle_threads && state.threads < MAX_THREADS {
            let started = std::thread::Builder::new().name("disk-read".into()).spawn(|| self.serve());
            state.threads += usize::from(started.is_ok());
        }
        if state.threads == 0 {
            drop(state);
            return read(request, &mut AlignedBuf::with_capacity(ALIGNMENT));
        }
        state.queue.push(request);
        let has_idle_thread = state.idle_threads > 0;
        drop(state);
        if has_idle_thread {
            self.queued.notify_one();
        }
    }

    fn lock(&self) -> MutexGuard<'_, State<R>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn serve(&self) {
        let mut buf = AlignedBuf::with_capacity(ALIGNMENT);
        loop {
            let request = self.begin_next();
            let (_, len) = request.range();
            read(request, &mut buf);
            if buf.capacity() > MAX_SPARE_BUFFER_BYTES {
                buf = AlignedBuf::with_capacity(ALIGNMENT);
            }
            self.finish(len);
        }
    }

    fn finish(&self, len: usize) {
        let mut state = self.lock();
        let was_full = state.bytes_in_flight >= MAX_IN_FLIGHT_BYTES;
        state.bytes_in_flight -= len;
        drop(state);
        if was_full {
            self.queued.notify_all();
        }
    }

    fn begin_next(&self) -> R {
        let mut state = self.lock();
        loop {
            if state.bytes_in_flight < MAX_IN_FLIGHT_BYTES
                && let Some(request) = state.queue.pop()
            {
                state.bytes_in_flight += request.range().1;
                return request;
            }
            state.idle_threads += 1;
            state = self.queued.wait(state).unwrap_or_else(PoisonError::into_inner);
            state.idle_threads -= 1;
        }
    }
}

fn read(request: impl ReadRequest, buf: &mut AlignedBuf) {
    let Some(request) = request.read_unless_plain() else { return };
    let (offset, len) = request.range();
    buf.pad_to(len);
    let result = read_blocks(request.fd(), &mut buf[..len], offset);
    request.complete(result.map(|()| &buf[..len]));
}

/// Fills the buffer. A short read resumes after its last complete block, as direct I/O requires.
fn read_blocks(fd: BorrowedFd<'_>, buf: &mut [u8], offset: u64) -> io::Result<()> {
    let mut filled = 0;
    while filled < buf.len() {
        match pread(fd, &mut buf[filled..], offset + filled as u64) {
            Ok(bytes) if bytes < ALIGNMENT => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(bytes) => filled += bytes / ALIGNMENT * ALIGNMENT,
            Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}
