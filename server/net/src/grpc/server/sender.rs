//! Sends the responses of a long-lived stream, and charges them to a pool until they are written to the socket.
//!
//! The client's window alone is no bound: a client can announce a large one and then stop reading from its socket.

use std::cell::Cell;
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::{Buf, Bytes};
use tokio::time::timeout;
use trilith_rpc::allowance;
use trilith_rpc::holder::Holder;
use trilith_rpc::lasting::{self, LastingHolder};
use trilith_rpc::pool::Pool;
use trilith_rpc::response::{Pieces, Response};
use trilith_rpc::status::{self, Status};

use super::backlog::{Backlog, Unwritten};
use super::outgoing::Responses;
use super::share::{Portion, Share};
use crate::grpc::frame::HEADER_BYTES;
use crate::overload::{Progress, eviction, shortage};
use crate::rope::{Rope, guarded};

/// With the gateway's pipe and the buffers for JSON, a stalled call holds three times as much as one in gRPC.
const GATEWAY_CALL_TURNS: usize = 3;

/// The memory that h2 needs for a queued frame besides its payload.
const FRAME_OVERHEAD_BYTES: usize = 384;
/// Larger chunks save no time.
pub const CHUNK_BYTES_MAX: usize = 256 << 10;
/// A stream is observed for this long after each announcement of a shortage. A stall shows in a fraction of that.
const OBSERVATION_TIME: Duration = Duration::from_secs(10);

/// The response side of a stream. Its methods fail only if the client is gone.
#[derive(Debug)]
pub struct ResponseSender<'r> {
    /// The stream, for messages that the caller counts itself.
    pub replies: &'r mut Responses,
    /// The pool that unwritten chunks are charged to.
    pub pool: Arc<Pool>,
    backlog: Arc<Backlog>,
}

impl<'r> ResponseSender<'r> {
    /// Charges all that is sent to `pool`.
    pub fn new(replies: &'r mut Responses, pool: &Arc<Pool>) -> ResponseSender<'r> {
        let backlog = Arc::new(Backlog::part_of(&replies.account.stream_output));
        ResponseSender { replies, pool: Arc::clone(pool), backlog }
    }

    /// The holder of the connection's lasting memory.
    pub fn lasting_holder(&self) -> &LastingHolder {
        &self.replies.account.lasting
    }

    /// Waits until the connection may hold further bytes of `pool`, which is the same for all of its calls.
    pub async fn reserve_share(&self, pool: &Arc<Pool>, bytes: usize, is_stream: bool) -> Portion {
        let account = &self.replies.account;
        let (share, turn) = if account.is_local.get() {
            // The clients of the JSON gateway share its connections, so each call stands for a client of its own.
            (Rc::<Share>::default(), Some(self.pool.reserve_stream_turns(GATEWAY_CALL_TURNS)))
        } else {
            let share = if is_stream { &account.stream_share } else { &account.unary_share };
            let turn = lasting::is_scarce(account.lasting.pool()).then(|| self.pool.reserve_stream_turn());
            (Rc::clone(share), turn)
        };
        share.reserve(pool, bytes, turn, || lasting::is_critical(account.lasting.pool())).await
    }

    /// Completes when the client has stalled, and others need the `held_bytes` that the caller keeps for it.
    pub fn eviction<F: Fn() -> usize>(&self, held_bytes: F) -> impl Future<Output = ()> + use<F> {
        let backlog = Arc::clone(&self.backlog);
        let pool = Arc::clone(&self.pool);
        async move {
            let progress = || Progress {
                moved_bytes: backlog.written_bytes(),
                held_bytes: if backlog.bytes() == 0 { 0 } else { held_bytes() },
            };
            loop {
                shortage(&pool).await;
                // Boxed, so that idle streams stay small.
                let observe =
                    async { timeout(OBSERVATION_TIME, eviction(&Holder::new(&pool), progress)).await };
                if progress().held_bytes > allowance::STALLED_BYTES_MIN && Box::pin(observe).await.is_ok() {
                    return;
                }
            }
        }
    }

    /// Sends a whole response.
    pub async fn send(&mut self, response: Response) -> Result<(), Status> {
        self.replies.count(response.0.len() - HEADER_BYTES);
        self.send_chunk(response.0).await
    }

    /// Sends any part of the stream. Then waits until the stream holds no more than a stalled one may.
    pub async fn send_chunk(&mut self, bytes: Bytes) -> Result<(), Status> {
        if bytes.is_empty() {
            return Ok(());
        }
        let unwritten = self.charge(bytes.len());
        self.replies.send_part(guarded(bytes, unwritten)).await.map_err(|_| status::CANCELED)?;
        self.within_allowance().await;
        Ok(())
    }

    /// Like [`ResponseSender::send_chunk`] for whole responses, but does not wait for the client's window.
    ///
    /// Each wait for the window takes a turn of the thread, in which all other connections may write. A stream that
    /// sent only one chunk in each turn would fall behind their writes.
    pub async fn queue(&mut self, responses: Vec<Pieces>) -> Result<(), Status> {
        responses.iter().for_each(|response| self.replies.count(response.message_len()));
        for rope in Rope::join(Pieces::gather(responses)) {
            let unwritten = self.charge(rope.remaining());
            self.replies.queue_part(rope.guarded(unwritten)).map_err(|_| status::CANCELED)?;
        }
        self.replies.room_in_queue().await;
        self.within_allowance().await;
        Ok(())
    }

    /// Waits until at most a chunk is unwritten. So the rest for a client that has stopped reading stays with the
    /// caller, which can show it and give it up.
    pub async fn drained(&self) {
        self.backlog.until(|bytes| bytes <= CHUNK_BYTES_MAX).await;
    }

    /// Waits until all that was sent is written.
    pub async fn written(&self) {
        self.backlog.until(|bytes| bytes == 0).await;
    }

    /// Sends a response whose large pieces the caller has charged. `held_bytes` is this stream's part of them.
    ///
    /// # Errors
    /// Also ResourceExhausted, if the client has stalled and others need that memory.
    pub async fn send_shared(
        &mut self,
        response: Pieces,
        held_bytes: impl Fn() -> usize,
    ) -> Result<(), Status> {
        self.replies.count(response.message_len());
        let holder = Holder::new(&self.pool);
        let sent_bytes = Cell::new(0);
        let sending = async {
            for mut piece in response.0 {
                while !piece.is_empty() {
                    let chunk = piece.split_to(self.window(piece.len()).await?);
                    sent_bytes.update(|sent| sent + chunk.len());
                    // In h2's queue, a slice would keep the whole piece even after the stream's end.
                    self.send_chunk(Bytes::copy_from_slice(&chunk)).await?;
                }
            }
            Ok(())
        };

        let progress = || Progress { moved_bytes: sent_bytes.get(), held_bytes: held_bytes() };
        tokio::select! {
            biased;
            sent = sending => sent,
            () = eviction(&holder, progress) => {
                log::warn!("ended a stream that its client does not read, because others need the memory");
                Err(self.replies.evict())
            }
        }
    }

    /// Makes bytes count for the pool and the backlog until the result is dropped.
    fn charge(&self, bytes: usize) -> Unwritten {
        let memory = self.pool.charge(bytes + FRAME_OVERHEAD_BYTES);
        self.backlog.add(memory.bytes(), memory)
    }

    async fn within_allowance(&self) {
        let is_allowed =
            |bytes| bytes <= allowance::STALLED_BYTES_MIN || bytes <= allowance::stalled(&self.pool);
        self.backlog.until(is_allowed).await;
    }

    /// Waits until the client accepts data. Returns the size for the next chunk, which is at most `wanted`.
    pub async fn window(&mut self, wanted: usize) -> Result<usize, Status> {
        let wanted = wanted.min(CHUNK_BYTES_MAX);
        let window =
            poll_fn(|cx| self.replies.poll_window(wanted, cx)).await.map_err(|_| status::CANCELED)?;
        Ok(window.min(allowance::active(&self.pool)))
    }

    /// The size of a chunk that the client would accept at once.
    pub async fn open_window(&mut self) -> usize {
        let window = poll_fn(|cx| {
            let window = self.replies.poll_window(CHUNK_BYTES_MAX, cx);
            // An unused reservation would keep the connection's window from its other streams.
            let _ = self.replies.poll_window(0, cx);
            Poll::Ready(window)
        });
        match window.await {
            Poll::Ready(Ok(window)) => window.min(allowance::active(&self.pool)),
            _ => 0,
        }
    }
}
