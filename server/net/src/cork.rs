//! Combines what a task writes to a socket in one poll into one system call.
//!
//! h2 flushes after every DATA frame of 256 bytes or more. So each such response would cost a packet, and its trailers
//! another. Here a flush only takes effect when the task has nothing more to do. There is no timer.

use std::cell::Cell;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// At most this much output is held back: four full frames of HTTP/2 with their headers.
const PENDING_BYTES_MAX: usize = 65 << 10;
/// glibc before 2.40 copies longer blocks with `rep movsb`. On AMD's Zen 3 and 4, that is several times slower if the
/// target is a few bytes further into its page than the source, as it is after a frame's header.
const COPY_BYTES_MAX: usize = 2 << 10;

thread_local! {
    /// The connections of a thread pass one buffer around, so that it stays in the CPU cache. Only a connection whose
    /// socket is full keeps it.
    static SPARE: Cell<BytesMut> = Cell::default();
}

/// Runs `task` on a socket, and sends its output whenever it waits. A task that needs its last bytes delivered must
/// shut the socket down before it ends. `charge` is told the memory that waits for a full socket.
///
/// # Errors
/// The socket cannot be written.
pub(crate) async fn with_corked<S: AsyncWrite + Unpin, F: Future>(
    socket: S,
    mut charge: impl FnMut(usize),
    task: impl FnOnce(Corked<S>) -> F,
) -> io::Result<F::Output> {
    let output = Arc::new(Mutex::new(Output { socket, pending: BytesMut::new(), is_blocked: false }));
    let mut task = pin!(task(Corked(Arc::clone(&output))));
    poll_fn(|context| match (task.as_mut().poll(context), lock(&output).poll_flush(context)) {
        (Poll::Pending, Poll::Ready(Err(error))) => Poll::Ready(Err(error)),
        (polled, flushed) => {
            charge(if flushed.is_pending() { PENDING_BYTES_MAX } else { 0 });
            polled.map(Ok)
        }
    })
    .await
}

/// Only one task takes the lock. It exists so that the task is `Send`.
fn lock<S>(output: &Mutex<Output<S>>) -> MutexGuard<'_, Output<S>> {
    output.lock().unwrap_or_else(PoisonError::into_inner)
}

struct Output<S> {
    socket: S,
    pending: BytesMut,
    /// The socket did not take all of `pending`. Further output stays with its senders, which account for it.
    is_blocked: bool,
}

impl<S: AsyncWrite + Unpin> Output<S> {
    fn poll_drain(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.is_blocked = true;
        while !self.pending.is_empty() {
            match ready!(Pin::new(&mut self.socket).poll_write(context, &self.pending))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.pending.advance(written),
            }
        }
        self.is_blocked = false;
        Poll::Ready(Ok(()))
    }

    /// Writes the pending output and then `parts`, with one call and no copy. Returns how much of `parts` that took.
    fn poll_write_through(
        &mut self,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let all = [&[IoSlice::new(&self.pending)], parts].concat();
        self.is_blocked = true;
        let written = ready!(Pin::new(&mut self.socket).poll_write_vectored(context, &all))?;
        self.is_blocked = false;
        if written == 0 {
            return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
        }

        let of_pending = written.min(self.pending.len());
        self.pending.advance(of_pending);
        Poll::Ready(Ok(written - of_pending))
    }

    fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_drain(context))?;
        if self.pending.try_reclaim(PENDING_BYTES_MAX) {
            SPARE.set(std::mem::take(&mut self.pending));
        }
        Pin::new(&mut self.socket).poll_flush(context)
    }
}

/// The socket of [`with_corked`]. It must stay within that task.
pub(crate) struct Corked<S>(Arc<Mutex<Output<S>>>);

impl<S> Corked<S> {
    pub(crate) fn downgrade(&self) -> WeakCorked<S> {
        WeakCorked(Arc::downgrade(&self.0))
    }
}

/// Lets another thread reach the socket, without keeping it open.
#[derive(Debug)]
pub(crate) struct WeakCorked<S>(std::sync::Weak<Mutex<Output<S>>>);

impl<S> WeakCorked<S> {
    pub(crate) fn is_open(&self) -> bool {
        self.0.strong_count() > 0
    }

    /// Does nothing if the socket is closed.
    pub(crate) fn with_socket(&self, action: impl FnOnce(&mut S)) {
        if let Some(output) = self.0.upgrade() {
            action(&mut lock(&output).socket);
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Corked<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut lock(&self.0).socket).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Corked<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let output = &mut *lock(&self.0);
        let len: usize = parts.iter().map(|part| part.len()).sum();
        if output.is_blocked {
            ready!(output.poll_drain(context))?;
        }
        while output.pending.len() + len > PENDING_BYTES_MAX {
            if let written @ 1.. = ready!(output.poll_write_through(context, parts))? {
                return Poll::Ready(Ok(written));
            }
        }

        if output.pending.is_empty() && !output.pending.try_reclaim(PENDING_BYTES_MAX) {
            output.pending = SPARE.take();
        }
        output.pending.reserve(PENDING_BYTES_MAX - output.pending.len());
        let blocks = parts.iter().flat_map(|part| part.chunks(COPY_BYTES_MAX));
        blocks.for_each(|block| output.pending.extend_from_slice(block));
        Poll::Ready(Ok(len))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let output = &mut *lock(&self.0);
        ready!(output.poll_flush(context))?;
        Pin::new(&mut output.socket).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test]
    async fn output_leaves_when_the_task_waits_and_not_before() {
        let (near, mut far) = duplex(100);
        let task = with_corked(near, drop, async |mut socket: Corked<_>| {
            for part in ["one ", "two"] {
                socket.write_all(part.as_bytes()).await.unwrap();
                socket.flush().await.unwrap();
            }
            assert!(pin!(far.read_u8()).poll(&mut Context::from_waker(Waker::noop())).is_pending());
            let mut received = Vec::with_capacity(100);
            far.read_buf(&mut received).await.unwrap();
            received
        });
        assert_eq!(task.await.unwrap(), b"one two");
    }

    #[test]
    fn a_blocked_socket_takes_no_more_output() {
        let (socket, _far) = duplex(10);
        let output = Arc::new(Mutex::new(Output { socket, pending: BytesMut::new(), is_blocked: false }));
        let (mut corked, context) = (Corked(Arc::clone(&output)), &mut Context::from_waker(Waker::noop()));
        assert!(Pin::new(&mut corked).poll_write(context, &[0; 20]).is_ready());
        assert!(lock(&output).poll_flush(context).is_pending());
        assert!(Pin::new(&mut corked).poll_write(context, &[0]).is_pending());
    }

    #[tokio::test]
    async fn a_full_socket_is_charged_for_its_buffer_until_it_drains() {
        let (near, mut far) = duplex(10);
        let mut charges = Vec::new();
        let task = with_corked(
            near,
            |bytes| charges.push(bytes),
            async |mut socket: Corked<_>| {
                socket.write_all(&[0; 20]).await.unwrap();
                far.read_exact(&mut [0; 20]).await.unwrap();
            },
        );
        task.await.unwrap();
        charges.dedup();
        assert_eq!(charges, [PENDING_BYTES_MAX, 0]);
    }

    #[test]
    fn only_a_blocked_socket_keeps_the_buffer_of_its_thread() {
        let context = &mut Context::from_waker(Waker::noop());
        let mut write = |bytes: &[u8]| {
            let (socket, far) = duplex(10);
            let output = Arc::new(Mutex::new(Output { socket, pending: BytesMut::new(), is_blocked: false }));
            assert!(Pin::new(&mut Corked(Arc::clone(&output))).poll_write(context, bytes).is_ready());
            let buffer = lock(&output).pending.as_ptr();
            let _ = lock(&output).poll_flush(context);
            (output, far, buffer)
        };

        let (idle, blocked, third) = (write(b"short"), write(b"0123456789 more"), write(b"other"));
        assert_eq!(idle.2, blocked.2);
        assert_eq!((lock(&idle.0).pending.capacity(), lock(&third.0).pending.capacity()), (0, 0));
        assert_eq!(lock(&blocked.0).pending[..], *b" more");
    }

    #[tokio::test]
    async fn a_slow_reader_gets_everything_in_order_from_a_bounded_buffer() {
        let (near, mut far) = duplex(1000);
        let lens = [1, 40_000, 40_000, 40_000, PENDING_BYTES_MAX + 1, 7];
        let parts: Vec<_> = lens.into_iter().zip(0..).map(|(len, byte)| vec![byte; len]).collect();
        let task = with_corked(near, drop, async |mut socket: Corked<_>| {
            for part in &parts {
                socket.write_all(part).await.unwrap();
                assert!(lock(&socket.0).pending.len() <= PENDING_BYTES_MAX);
            }
            socket.shutdown().await.unwrap();
        });
        let mut received = Vec::new();
        tokio::try_join!(task, far.read_to_end(&mut received)).unwrap();
        assert!(received == parts.concat());
    }
}
