//! The response side of a call: its messages and its status.
//!
//! Streaming responses wait for the client's window. A message that has begun is sent to its end before the status:
//! without its end, the client would report an unexpected end of the stream instead of the status.

use std::cell::RefCell;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll};

use bytes::Bytes;
use h2::SendStream;
use h2::server::SendResponse;
use http::{HeaderMap, StatusCode};
use trilith_rpc::pool::Reservation;
use trilith_rpc::response::{Pieces, Response};
use trilith_rpc::status::{self, Status};

use super::account::Account;
use super::large_response::{Evicted, LargeResponse, Waiter};
use super::queued_parts::QueuedParts;
use super::wire;
use crate::grpc::flow_control::{poll_send, poll_window};
use crate::grpc::frame::HEADER_BYTES;
use crate::grpc::metrics::SendRecorder;
use crate::rope::{Rope, guarded};

/// The client has canceled the call or disconnected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClientGone;

/// The response side of a stream. `stream` is set once the headers are sent.
#[derive(Debug)]
pub(super) struct Outgoing {
    respond: SendResponse<Rope>,
    stream: Option<SendStream<Rope>>,
    /// The unsent part of the current message.
    rest: Bytes,
    /// Another server's trailers, which replace the status.
    trailers: Option<HeaderMap>,
    /// Set once the call sends in chunks.
    pub(super) large: Option<Rc<LargeResponse>>,
}

impl Outgoing {
    pub(super) fn new(respond: SendResponse<Rope>) -> Outgoing {
        Outgoing { respond, stream: None, rest: Bytes::new(), trailers: None, large: None }
    }

    fn stream(&mut self) -> Result<&mut SendStream<Rope>, ClientGone> {
        if self.stream.is_none() {
            self.stream = Some(self.respond.send_response(wire::head(), false).map_err(|_| ClientGone)?);
        }
        self.stream.as_mut().ok_or(ClientGone)
    }

    pub(super) fn poll_gone(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        match &mut self.stream {
            Some(stream) => stream.poll_reset(cx).map(|_| ()),
            None => self.respond.poll_reset(cx).map(|_| ()),
        }
    }

    /// Hands over the rest of the message as the client's window allows.
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), ClientGone>> {
        if self.rest.is_empty() {
            return Poll::Ready(Ok(()));
        }
        let mut rest = std::mem::take(&mut self.rest);
        let sent = self.stream().map(|stream| poll_send(stream, &mut rest, cx).map_err(|_| ClientGone));
        self.rest = rest;
        sent.unwrap_or_else(|gone| Poll::Ready(Err(gone)))
    }

    /// Hands over a chunk at once, together with its memory.
    pub(super) fn send_chunk(&mut self, chunk: &[Bytes], memory: Reservation) -> Result<(), ClientGone> {
        let large = self.large.clone().ok_or(ClientGone)?;
        large.send(self.stream()?, chunk, memory).map_err(|_| ClientGone)
    }

    /// Sends the status. Errors are ignored: they mean that the client is gone.
    pub(super) fn finish(&mut self, outcome: Result<(), Status>) {
        if let Some(trailers) = self.trailers.take() {
            let _ = match &mut self.stream {
                Some(stream) => stream.send_trailers(trailers),
                None => self.respond.send_response(wire::relayed(trailers), true).map(|_| ()),
            };
            return;
        }

        let _ = match (self.stream.as_mut(), outcome) {
            (None, Err(status)) => {
                self.respond.send_response(wire::trailers_only(StatusCode::OK, &status), true).map(|_| ())
            }
            (None, Ok(())) => self
                .respond
                .send_response(wire::head(), false)
                .and_then(|mut stream| stream.send_trailers(wire::ok_trailers())),
            (Some(stream), Ok(())) => stream.send_trailers(wire::ok_trailers()),
            (Some(stream), Err(status)) => stream.send_trailers(wire::trailers(&status)),
        };
    }
}

/// The response messages of a streaming call.
#[derive(Debug)]
pub struct Responses {
    outgoing: Rc<RefCell<Outgoing>>,
    recorder: SendRecorder,
    pub(super) account: Rc<Account>,
    queued_parts: QueuedParts,
}

impl Responses {
    pub(super) fn new(
        outgoing: Rc<RefCell<Outgoing>>,
        recorder: SendRecorder,
        account: Rc<Account>,
    ) -> Responses {
        Responses { outgoing, recorder, account, queued_parts: QueuedParts::default() }
    }

    /// Sends the response headers without waiting for the first response.
    pub fn open(&mut self) -> Result<(), ClientGone> {
        self.outgoing.borrow_mut().stream().map(|_| ())
    }

    /// Hands a response to h2 as the client's window allows; waits until all of it is handed over.
    pub async fn send(&mut self, response: Response) -> Result<(), ClientGone> {
        self.recorder.sent(response.0.len() - HEADER_BYTES);
        self.send_part(response.0).await
    }

    /// Waits for the memory of the next chunk of a large response, before the handler builds it. The first call fails
    /// if waiting does not help.
    pub async fn reserve_chunk(&mut self, bytes: usize) -> Result<Reservation, Status> {
        if self.outgoing.borrow().large.is_some() {
            return reserve_chunk(&self.outgoing, bytes).await;
        }
        let (large, memory) = LargeResponse::begin(Rc::clone(&self.account), bytes, Waiter::Read).await?;
        self.outgoing.borrow_mut().large = Some(Rc::new(large));
        Ok(memory)
    }

    /// Hands the responses of a chunk to h2 at once.
    pub fn send_chunk(&mut self, chunk: Vec<Pieces>, memory: Reservation) -> Result<(), ClientGone> {
        chunk.iter().for_each(|response| self.recorder.sent(response.message_len()));
        self.outgoing.borrow_mut().send_chunk(&Pieces::gather(chunk), memory)
    }

    /// Like [`Responses::open`], with another server's headers.
    pub fn open_with(&mut self, headers: HeaderMap) -> Result<(), ClientGone> {
        let outgoing = &mut *self.outgoing.borrow_mut();
        let stream = outgoing.respond.send_response(wire::relayed(headers), false);
        outgoing.stream = Some(stream.map_err(|_| ClientGone)?);
        Ok(())
    }

    /// Records a message that is sent with [`Responses::send_part`] in the metrics.
    pub fn count(&self, message_bytes: usize) {
        self.recorder.sent(message_bytes);
    }

    /// Like [`Responses::send`], for a part of a frame.
    pub async fn send_part(&mut self, part: Bytes) -> Result<(), ClientGone> {
        self.outgoing.borrow_mut().rest = guarded(part, self.queued_parts.add(&self.account.tables));
        poll_fn(|cx| self.outgoing.borrow_mut().poll_send(cx)).await?;
        self.room_in_queue().await;
        Ok(())
    }

    /// Hands a part to h2 at once, whatever the client's window. The caller bounds the memory.
    pub(super) fn queue_part(&mut self, part: Rope) -> Result<(), ClientGone> {
        let outgoing = &mut *self.outgoing.borrow_mut();
        assert!(outgoing.rest.is_empty(), "the previous part has been handed over");
        let part = part.guarded(self.queued_parts.add(&self.account.tables));
        outgoing.stream()?.send_data(part, false).map_err(|_| ClientGone)
    }

    /// Waits until h2 may get another part of this stream.
    pub(super) async fn room_in_queue(&self) {
        self.queued_parts.room(&self.account.tables).await;
    }

    /// Reserves up to `wanted` bytes of the client's window for the next part.
    pub(super) fn poll_window(
        &mut self,
        wanted: usize,
        cx: &mut Context<'_>,
    ) -> Poll<Result<usize, ClientGone>> {
        poll_window(self.outgoing.borrow_mut().stream()?, wanted, cx).map_err(|_| ClientGone)
    }

    /// Resets the stream of a stalled client, and returns the call's status.
    pub(super) fn evict(&mut self) -> Status {
        Evicted.reset(&mut self.outgoing.borrow_mut().respond)
    }

    /// Sends another server's trailers when the handler returns, instead of the handler's status.
    pub fn end_with(&mut self, trailers: HeaderMap) {
        self.outgoing.borrow_mut().trailers = Some(trailers);
    }
}

/// Completes the current message and sends the status, unless the client is gone.
pub(super) async fn finish(outgoing: &RefCell<Outgoing>, outcome: Result<(), Status>) {
    let sent = poll_fn(|cx| {
        let mut outgoing = outgoing.borrow_mut();
        match outgoing.poll_gone(cx) {
            Poll::Ready(()) => Poll::Ready(Err(ClientGone)),
            Poll::Pending => outgoing.poll_send(cx),
        }
    });
    if sent.await.is_err() {
        return;
    }

    outgoing.borrow_mut().finish(outcome);
    let Some(large) = outgoing.borrow_mut().large.take() else { return };
    let Some(mut stream) = outgoing.borrow_mut().stream.take() else { return };
    Box::pin(large.finish(&mut stream)).await;
}

/// Waits for the memory of another chunk. Resets the stream if its client has stalled and others need the memory.
pub(super) async fn reserve_chunk(outgoing: &RefCell<Outgoing>, bytes: usize) -> Result<Reservation, Status> {
    let large = outgoing.borrow().large.clone().ok_or(status::CANCELED)?;
    large.next_chunk(bytes).await.map_err(|evicted| evicted.reset(&mut outgoing.borrow_mut().respond))
}
