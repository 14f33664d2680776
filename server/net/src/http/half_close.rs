//! Answers an HTTP/1.1 client that closes its sending side after its request, as probes built on `nc` do.
//!
//! A server cannot tell such a client from one that is gone. hyper either drops every request at the end of the input,
//! or none, but a watch or a lock must end with its client. So the caller decides for each request. For a short one,
//! the end of the input is withheld from hyper, and the caller shuts the connection down gracefully instead.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::Notify;

/// The state of one connection.
#[derive(Debug, Default)]
pub struct HalfClose {
    is_tolerated: AtomicBool,
    happened: Notify,
}

impl HalfClose {
    /// Sets whether the newest request is answered after the end of the input. Call this before hyper reads again:
    /// in the service's call, not in its future.
    pub fn tolerate(&self, is_tolerated: bool) {
        self.is_tolerated.store(is_tolerated, Ordering::Relaxed);
    }

    /// Waits until the end of the input is withheld.
    pub async fn happened(&self) {
        self.happened.notified().await;
    }
}

/// A stream that withholds the end of its input while a half-close is tolerated.
#[derive(Debug)]
pub struct HalfClosable<S>(pub S, pub Arc<HalfClose>);

impl<S: AsyncRead + Unpin> AsyncRead for HalfClosable<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let outcome = ready!(Pin::new(&mut self.0).poll_read(cx, buf));
        let has_ended = match &outcome {
            Ok(()) => buf.filled().len() == before,
            // A TLS client has closed the socket's sending side without `close_notify`.
            Err(error) => error.kind() == io::ErrorKind::UnexpectedEof,
        };
        if has_ended && self.1.is_tolerated.load(Ordering::Relaxed) {
            self.1.happened.notify_one();
            return Poll::Pending;
        }
        Poll::Ready(outcome)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for HalfClosable<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.0.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
