//! Charges a client of plain HTTP for the response that it does not read.
//!
//! Between a handler and the socket, a streamed response fills several buffers that no pool counts. They stay full for
//! as long as the client likes, so they are its lasting memory.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use trilith_rpc::lasting::LastingHolder;
use trilith_rpc::pool::Reservation;

/// The window of the gateway's pipe, the bytes that await their encoding, and a chunk of JSON with its spare capacity.
const BLOCKED_BYTES: usize = 64 << 10;

/// The charge for one response or connection.
#[derive(Debug)]
pub(super) struct BlockedOutput(Reservation);

impl BlockedOutput {
    pub(super) fn new(holder: &LastingHolder) -> BlockedOutput {
        BlockedOutput(holder.charge_overhead(0))
    }

    /// Passes on the result of an attempt to write, and charges the holder while it is pending.
    pub(super) fn observe<T>(&mut self, written: Poll<T>) -> Poll<T> {
        self.0.resize(if written.is_pending() { BLOCKED_BYTES } else { 0 });
        written
    }
}

/// A socket whose client is charged while it is full.
#[derive(Debug)]
pub(super) struct ChargedSocket<S> {
    pub(super) socket: S,
    pub(super) output: BlockedOutput,
}

impl<S: AsyncRead + Unpin> AsyncRead for ChargedSocket<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ChargedSocket<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.socket).poll_write(cx, bytes);
        self.output.observe(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.socket).poll_write_vectored(cx, parts);
        self.output.observe(written)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // With TLS, a write only fills a buffer, and the flush finds the socket full.
        let flushed = Pin::new(&mut self.socket).poll_flush(cx);
        self.output.observe(flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}
