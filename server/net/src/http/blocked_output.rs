//! Charges a client of plain HTTP for the response that it does not read.
//!
//! Between a handler and the socket, a streamed response fills several buffers that no pool counts. They stay full for
//! as long as the client likes, so they are its lasting memory.

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use trilith_rpc::lasting::LastingHolder;
use trilith_rpc::pool::{Pools, Reservation};

use crate::stream_output::{StreamOutput, log_eviction};

/// The window of the gateway's pipe, the bytes that await their encoding, and a chunk of JSON with its spare capacity.
const BLOCKED_BYTES: usize = 64 << 10;
/// One record. With the default of four, TLS would double what a blocked connection holds.
pub(super) const TLS_UNSENT_BYTES_MAX: usize = 16 << 10;
/// What the stream behind a blocked response keeps of the budget: its chunks in the gateway's pipe. Measured.
const BLOCKED_BUDGET_BYTES: usize = 32 << 10;

/// The charge for one response or connection.
#[derive(Debug)]
pub(super) struct BlockedOutput {
    memory: Reservation,
    unread: Arc<StreamOutput>,
    is_blocked: bool,
    /// The rest of the response has a charge of its own, and no buffers fill behind it.
    pub(super) is_last_part: bool,
}

impl BlockedOutput {
    /// For an HTTP/1.1 connection. Also returns a future that completes when it must end, because others need its
    /// memory.
    pub(super) fn new(
        holder: LastingHolder,
        pools: &Pools,
        remote: Option<SocketAddr>,
    ) -> (BlockedOutput, impl Future<Output = ()>) {
        let (output, stalled) = BlockedOutput::of_holder(holder.charge_overhead(0), pools, remote);
        let eviction = async move {
            tokio::select! {
                biased;
                () = holder.eviction() => {}
                () = stalled => {}
            }
        };
        (output, eviction)
    }

    /// Like [`BlockedOutput::new`], for one response on an HTTP/2 connection. `memory` is an empty charge to that.
    pub(super) fn of_holder(
        memory: Reservation,
        pools: &Pools,
        remote: Option<SocketAddr>,
    ) -> (BlockedOutput, impl Future<Output = ()>) {
        let unread = Arc::<StreamOutput>::default();
        let output =
            BlockedOutput { memory, unread: Arc::clone(&unread), is_blocked: false, is_last_part: false };
        let stalled = async move {
            unread.eviction(pools.budget(), || false).await;
            log_eviction(remote, "events");
        };
        (output, stalled)
    }

    /// Passes on the result of an attempt to write, and charges the holder while it is pending.
    pub(super) fn observe<T>(&mut self, written: Poll<T>) -> Poll<T> {
        let was_blocked = std::mem::replace(&mut self.is_blocked, written.is_pending());
        match (was_blocked, self.is_blocked) {
            (false, true) => {
                self.memory.resize(if self.is_last_part { 0 } else { BLOCKED_BYTES });
                self.unread.add(BLOCKED_BUDGET_BYTES);
            }
            (true, false) => {
                self.memory.resize(0);
                self.unread.remove(BLOCKED_BUDGET_BYTES);
            }
            _ => {}
        }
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

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::{sleep, timeout};

    use super::*;
    use crate::overload::{CHECK_INTERVAL, announce_shortages};

    #[tokio::test]
    async fn a_blocked_response_ends_while_the_budget_is_short_unless_its_client_reads() {
        let pools = &Pools::new(256 << 10);
        let _used = pools.budget().charge(pools.budget().limit());
        let output = || BlockedOutput::new(LastingHolder::new(&pools.connections, None), pools, None);
        let (mut stalled, stalled_eviction) = output();
        let (mut slow, slow_eviction) = output();
        let _ = stalled.observe(Poll::<()>::Pending);
        let read_slowly = async {
            loop {
                let _ = slow.observe(Poll::<()>::Pending);
                sleep(CHECK_INTERVAL).await;
                let _ = slow.observe(Poll::Ready(()));
            }
        };

        let ended = async {
            tokio::select! {
                biased;
                () = slow_eviction => "slow",
                () = stalled_eviction => "stalled",
                () = announce_shortages(pools.budget()) => unreachable!(),
                () = read_slowly => unreachable!(),
            }
        };
        assert_eq!(timeout(Duration::from_secs(60), ended).await, Ok("stalled"));
    }
}
