//! Receives a request's body into a buffer, which is charged as it grows, whatever length the client has announced.

use std::cell::Cell;
use std::pin::Pin;
use std::rc::Rc;

use bytes::BytesMut;
use futures_util::FutureExt;
use tokio::time::timeout;
use trilith_rpc::holder::{FREE_BYTES, Holder};
use trilith_rpc::lasting;
use trilith_rpc::pool::Reservation;
use trilith_rpc::status::{Code, Status, TOO_MANY_REQUESTS};

use super::request_body::{DRAIN_TIMEOUT, RequestBody};
use crate::input_turns::FREE_INPUT_BYTES;
use crate::overload::{self, Grant, Progress};

/// The received part of a body, or of one value of a stream.
pub(crate) struct Upload<'a> {
    pub(super) buffer: BytesMut,
    holder: &'a Holder,
    /// Covers the buffer once it exceeds [`FREE_BYTES`].
    memory: Reservation,
    grant: Grant,
    received_bytes: Rc<Cell<usize>>,
    /// Only a charged buffer has one, so that an idle stream needs no timer.
    eviction: Option<Pin<Box<dyn Future<Output = ()> + 'a>>>,
}

impl<'a> Upload<'a> {
    pub(crate) fn new(holder: &'a Holder) -> Upload<'a> {
        let (buffer, grant, received_bytes, eviction) = Default::default();
        Upload { buffer, holder, memory: holder.charge(0), grant, received_bytes, eviction }
    }

    /// Returns the body, or one message of a WebSocket, with its charge.
    pub(crate) async fn whole(
        mut self,
        body: &mut RequestBody,
        bytes_max: usize,
    ) -> Result<(BytesMut, Reservation), Status> {
        let read = self.read_all(body, bytes_max).await;
        if read.is_err() && !matches!(body, RequestBody::Messages(_)) {
            // Closing with unread input would reset the connection, and the client could lose the response.
            let mut body = std::mem::take(body);
            let drain = async move { while let Ok(Some(_)) = body.next().await {} };
            tokio::task::spawn_local(timeout(DRAIN_TIMEOUT, drain));
        }
        read.map(|()| (self.buffer, self.memory))
    }

    async fn read_all(&mut self, body: &mut RequestBody, bytes_max: usize) -> Result<(), Status> {
        let announced = body.announced_len();
        while announced.unwrap_or(self.buffer.len()) <= bytes_max {
            match self.unless_evicted(body.next()).await? {
                Ok(None) => return Ok(()),
                Ok(Some(chunk)) if chunk.is_empty() && matches!(body, RequestBody::Messages(_)) => {
                    return Ok(());
                }
                Ok(Some(chunk)) => self.push(&chunk, body, announced).await?,
                // Reaches the client only if the connection still works and just the body was malformed.
                Err(_) => return Err(Status::new(Code::InvalidArgument, "unexpected EOF")),
            }
        }
        let message = format!("the request's body is larger than max ({bytes_max} bytes)").into();
        Err(Status { code: Code::ResourceExhausted, message })
    }

    /// Appends a chunk of `body`, whose length may be `announced`. Waits or fails only if memory is short.
    pub(super) async fn push(
        &mut self,
        chunk: &[u8],
        body: &RequestBody,
        announced: Option<usize>,
    ) -> Result<(), Status> {
        let (holder, held, len) = (self.holder, self.memory.bytes(), self.buffer.len() + chunk.len());
        if len > FREE_INPUT_BYTES && lasting::is_critical(holder.budget()) {
            return Err(TOO_MANY_REQUESTS);
        }

        if len > held.max(FREE_BYTES) {
            let expected = announced.unwrap_or(2 * len).max(len);
            // Without a length, a grant covers only one step.
            if overload::needs_grant(holder.budget()) && !(announced.is_some() && self.grant.is_valid()) {
                self.eviction = None;
                let memory = Box::pin(overload::wait_holding(holder.budget(), || held, async {
                    overload::until(|| holder.may_receive(held, 0)).await;
                    holder.budget().reserve_uploads(|| expected - held).await
                }));
                self.grant = Grant::new(match body {
                    // Waiting would not help: the client may fill the stream's window, which h2 buffers.
                    RequestBody::Http2(..) => memory.now_or_never().ok_or(TOO_MANY_REQUESTS)??,
                    _ => memory.await?,
                });
            }
            self.grow(expected.min(2 * len));
            self.grant.shrink_to(expected - self.memory.bytes());
        }

        self.append(chunk);
        Ok(())
    }

    /// Appends a chunk of a stream over HTTP/2. As in gRPC, that needs no grant, and fails only if the stream's own
    /// input exceeds its share.
    pub(super) fn gather(&mut self, chunk: &[u8]) -> Result<(), Status> {
        let len = self.buffer.len() + chunk.len();
        if len > self.memory.bytes().max(FREE_BYTES) {
            if !self.holder.may_receive(self.holder.held(), len) {
                return Err(TOO_MANY_REQUESTS);
            }
            self.grow(len + len / 4);
        }

        self.append(chunk);
        Ok(())
    }

    fn grow(&mut self, held_bytes: usize) {
        self.memory.resize(held_bytes);
        let previous = std::mem::replace(&mut self.buffer, BytesMut::with_capacity(held_bytes));
        self.buffer.extend_from_slice(&previous);

        let received = Rc::clone(&self.received_bytes);
        let progress = move || Progress { moved_bytes: received.get(), held_bytes };
        self.eviction = Some(Box::pin(overload::eviction(self.holder, progress)));
    }

    fn append(&mut self, chunk: &[u8]) {
        self.received_bytes.update(|bytes| bytes + chunk.len());
        self.buffer.extend_from_slice(chunk);
    }

    /// Awaits a step that depends on the client. After an error, the caller must drop the upload.
    pub(super) async fn unless_evicted<F: Future>(&mut self, step: F) -> Result<F::Output, Status> {
        let Some(eviction) = &mut self.eviction else { return Ok(step.await) };
        tokio::select! {
            biased;
            output = step => Ok(output),
            () = eviction => Err(TOO_MANY_REQUESTS),
        }
    }

    /// Frees the capacity that a large value needed, once the caller has taken that value.
    pub(super) fn shrink(&mut self) {
        if self.buffer.len() <= FREE_BYTES && self.eviction.take().is_some() {
            self.buffer = BytesMut::from(&self.buffer[..]);
            self.memory.resize(0);
        }
    }
}
