//! The two halves of a call. Dropping both cancels it.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize};
use std::task::{Context, Poll, ready};

use bytes::{BufMut, Bytes};
use futures_util::task::AtomicWaker;
use h2::client::ResponseFuture;
use h2::{Reason, SendStream};
use http::HeaderMap;
use hyper::body::{Body, Frame};
use prost::Message;
use trilith_rpc::response::Response;
use trilith_rpc::status::{Code, Status};

use super::unavailable;
use super::unread::{Arrivals, ResponseData};
use crate::grpc::flow_control::poll_send;
use crate::grpc::frame::Frames;
use crate::percent;

/// Copying this much of a message is cheaper than a separate DATA frame for its length.
const COPY_BYTES_MAX: usize = 4 << 10;

/// State shared by the calls of a connection.
#[derive(Debug)]
pub(super) struct Calls {
    pub(super) open: AtomicUsize,
    /// The open calls that are marked as lasting.
    pub(super) lasting: AtomicUsize,
    /// Calls that were canceled before their response headers, since any call last received headers.
    pub(super) abandoned: AtomicUsize,
    /// Whether a call has read data since the keepalive last checked.
    pub(super) has_received: AtomicBool,
    /// Whether the keepalive has closed the connection.
    pub(super) has_timed_out: AtomicBool,
    /// The window that each call is to have.
    pub(super) window_bytes: AtomicU32,
    /// Wakes the connection's task for a new window.
    pub(super) task: AtomicWaker,
    pub(super) arrivals: Arc<Arrivals>,
    pub(super) lost: Status,
    receive_limit: usize,
}

impl Calls {
    pub(super) fn new(receive_limit: usize, window_bytes: u32, lost: Status) -> Calls {
        Calls {
            open: AtomicUsize::new(0),
            lasting: AtomicUsize::new(0),
            abandoned: AtomicUsize::new(0),
            has_received: AtomicBool::new(false),
            window_bytes: AtomicU32::new(window_bytes),
            task: AtomicWaker::new(),
            has_timed_out: AtomicBool::new(false),
            arrivals: Arc::default(),
            lost,
            receive_limit,
        }
    }

    pub(super) fn interrupted(&self, error: &h2::Error) -> Status {
        log::debug!(error:% = error; "outgoing gRPC call was interrupted");
        self.lost.clone()
    }

    /// Like [`Calls::interrupted`], with the cause in the message.
    fn interrupted_by(&self, error: &h2::Error) -> Status {
        let cause = if self.has_timed_out.load(Relaxed) {
            "operation timed out".to_owned()
        } else {
            error.to_string()
        };
        Status { code: self.lost.code, message: format!("{}: {cause}", self.lost).into() }
    }

    fn poll_data(
        &self,
        body: &mut ResponseData,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, h2::Error>>> {
        body.poll_data(cx).map_ok(|chunk| {
            self.has_received.store(true, Relaxed);
            chunk
        })
    }
}

/// Sends the requests of a call.
#[derive(Debug)]
pub struct Sender {
    stream: SendStream<Bytes>,
    /// The unsent part of the current message.
    rest: Bytes,
    limit: usize,
}

impl Sender {
    pub(super) fn new(stream: SendStream<Bytes>, limit: usize) -> Sender {
        Sender { stream, rest: Bytes::new(), limit }
    }

    /// Sends a message as the server's window allows. If canceled, the next operation completes the message.
    ///
    /// # Errors
    /// The message is too large, or the call has ended (`Unavailable`). The [`Receiver`] reports why it ended.
    pub async fn send(&mut self, message: &impl Message) -> Result<(), Status> {
        self.check_len(message.encoded_len())?;
        self.send_frame(Response::of(message).0).await
    }

    /// Like [`Sender::send`], for an encoded message.
    pub async fn send_bytes(&mut self, message: &[u8]) -> Result<(), Status> {
        self.check_len(message.len())?;
        self.send_frame(Response::build(message.len(), |frame| frame.put_slice(message)).0).await
    }

    /// Queues the only request of a call and half-closes it. Fails only if the message is too large.
    pub fn send_only(mut self, mut message: Bytes) -> Result<(), Status> {
        self.check_len(message.len())?;
        let len = (message.len() as u32).to_be_bytes();
        let first = [&[0][..], &len, &message.split_to(message.len().min(COPY_BYTES_MAX))].concat();
        if self.stream.send_data(first.into(), message.is_empty()).is_ok() && !message.is_empty() {
            self.rest = message;
            self.close();
        }
        Ok(())
    }

    /// Tells the server that no more requests follow.
    pub fn close(&mut self) {
        // Fails only if the call has ended, which the receiver reports.
        let _ = self.stream.send_data(std::mem::take(&mut self.rest), true);
    }

    /// Like [`Sender::send`], for messages that already have their frame headers. Does not check their size.
    pub async fn send_frame(&mut self, frame: Bytes) -> Result<(), Status> {
        self.flush().await?;
        self.rest = frame;
        self.flush().await
    }

    async fn flush(&mut self) -> Result<(), Status> {
        let sent = poll_fn(|cx| poll_send(&mut self.stream, &mut self.rest, cx)).await;
        sent.map_err(|_| unavailable("the call has ended"))
    }

    fn check_len(&self, len: usize) -> Result<(), Status> {
        if len <= self.limit {
            return Ok(());
        }
        let message = format!("trying to send message larger than max ({len} vs. {})", self.limit).into();
        Err(Status { code: Code::ResourceExhausted, message })
    }
}

/// Receives the responses of a call.
#[derive(Debug)]
pub struct Receiver {
    state: State,
    frames: Frames,
    calls: Arc<Calls>,
    is_lasting: bool,
}

#[derive(Debug)]
enum State {
    Head(ResponseFuture),
    Body(ResponseData),
    Ended(Result<(), Status>, Option<HeaderMap>),
}

impl State {
    fn ended(trailers: HeaderMap) -> State {
        match outcome(&trailers) {
            Some(outcome) => State::Ended(outcome, Some(trailers)),
            None => State::failed(unavailable("the server ended the call without a status")),
        }
    }

    fn failed(status: Status) -> State {
        State::Ended(Err(status), None)
    }
}

impl Receiver {
    pub(super) fn new(response: ResponseFuture, calls: Arc<Calls>) -> Receiver {
        calls.open.fetch_add(1, Relaxed);
        let frames = Frames::new(calls.receive_limit);
        Receiver { state: State::Head(response), frames, calls, is_lasting: false }
    }

    /// Counts the call as one that may stay open and idle for a long time.
    pub(super) fn lasting(mut self) -> Receiver {
        assert!(!self.is_lasting, "a call is counted once");
        self.is_lasting = true;
        self.calls.lasting.fetch_add(1, Relaxed);
        self
    }

    /// Returns the next message, or `None` once the call has succeeded. Cancel safe.
    pub async fn next<M: Message + Default>(&mut self) -> Result<Option<M>, Status> {
        self.next_bytes().await?.map(M::decode).transpose().map_err(Status::internal)
    }

    /// Like [`Receiver::next`], without decoding.
    pub async fn next_bytes(&mut self) -> Result<Option<Bytes>, Status> {
        poll_fn(|cx| self.poll_next(cx)).await
    }

    /// Returns the response of a unary call.
    pub async fn single<M: Message + Default>(mut self) -> Result<M, Status> {
        let response = self.next_bytes().await?;
        match (response, self.next_bytes().await?) {
            (Some(response), None) => M::decode(response).map_err(Status::internal),
            _ => Err(Status::new(Code::Internal, "the server did not send exactly one reply")),
        }
    }

    /// The polling form of [`Receiver::next_bytes`].
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        loop {
            if let Some(message) = self.frames.take()? {
                return Poll::Ready(Ok(Some(message)));
            }
            match ready!(self.poll_chunk(cx))? {
                Some(chunk) => self.frames.push(chunk),
                None if self.frames.is_partial() => {
                    return Poll::Ready(Err(Status::new(Code::Internal, "unexpected EOF")));
                }
                None => return Poll::Ready(Ok(None)),
            }
        }
    }

    /// Waits for the response headers. Returns `None` if the call ended without any, or if reading has begun.
    pub async fn headers(&mut self) -> Option<HeaderMap> {
        poll_fn(|cx| self.poll_headers(cx)).await
    }

    /// Returns the next bytes of the response, regardless of message boundaries. Do not mix it with `next`.
    pub async fn next_chunk(&mut self) -> Result<Option<Bytes>, Status> {
        poll_fn(|cx| self.poll_chunk(cx)).await
    }

    /// Returns the length in a frame header, if the connection accepts such a message.
    pub fn message_len(&self, header: &[u8]) -> Result<usize, Status> {
        self.frames.check_header(header)
    }

    /// Takes the trailers, including the status, if the server has ended the call.
    pub fn take_trailers(&mut self) -> Option<HeaderMap> {
        let State::Ended(_, trailers) = &mut self.state else { return None };
        trailers.take()
    }

    /// Waits for the HTTP response, for a caller that interprets it with tonic. Reading must not have begun.
    pub async fn into_response(
        mut self,
    ) -> Result<http::Response<impl Body<Data = Bytes, Error = Status>>, Status> {
        let State::Head(response) = &mut self.state else {
            return Err(Status::internal("the response is already being read"));
        };
        let (head, body) = response.await.map_err(|error| self.calls.interrupted_by(&error))?.into_parts();
        self.calls.abandoned.store(0, Relaxed);
        self.state = State::Body(ResponseData::new(body, &self.calls.arrivals));
        Ok(http::Response::from_parts(head, ResponseBody(self)))
    }

    fn poll_headers(&mut self, cx: &mut Context<'_>) -> Poll<Option<HeaderMap>> {
        let State::Head(response) = &mut self.state else { return Poll::Ready(None) };
        let response = ready!(Pin::new(response).poll(cx));
        self.calls.abandoned.store(0, Relaxed);

        let mut headers = None;
        self.state = match response.map(http::Response::into_parts) {
            // A Trailers-Only response: the call has ended without a message.
            Ok((head, _)) if head.headers.contains_key("grpc-status") => State::ended(head.headers),
            Ok((head, body)) if head.status.is_success() => {
                headers = Some(head.headers);
                State::Body(ResponseData::new(body, &self.calls.arrivals))
            }
            Ok((head, _)) => {
                State::failed(unavailable(format!("unexpected HTTP status code {}", head.status)))
            }
            Err(error) => State::failed(self.calls.interrupted(&error)),
        };
        Poll::Ready(headers)
    }

    fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        loop {
            match &mut self.state {
                State::Head(_) => drop(ready!(self.poll_headers(cx))),
                State::Body(body) => {
                    let trailers = match ready!(self.calls.poll_data(body, cx)) {
                        Some(Ok(chunk)) => return Poll::Ready(Ok(Some(chunk))),
                        Some(Err(error)) => Err(error),
                        None => ready!(body.poll_trailers(cx)),
                    };
                    self.state = match trailers {
                        Ok(trailers) => State::ended(trailers.unwrap_or_default()),
                        Err(error) => State::failed(self.calls.interrupted(&error)),
                    };
                }
                State::Ended(outcome, _) => return Poll::Ready(outcome.clone().map(|()| None)),
            }
        }
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        self.calls.open.fetch_sub(1, Relaxed);
        if self.is_lasting {
            self.calls.lasting.fetch_sub(1, Relaxed);
        }
        if matches!(self.state, State::Head(_)) {
            self.calls.abandoned.fetch_add(1, Relaxed);
        }
    }
}

/// The data and the trailers of a call, as the server sent them.
struct ResponseBody(Receiver);

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Receiver { state: State::Body(body), calls, .. } = &mut self.get_mut().0 else {
            return Poll::Ready(None);
        };
        let frame = match ready!(calls.poll_data(body, cx)) {
            Some(chunk) => Some(chunk.map(Frame::data)),
            None => ready!(body.poll_trailers(cx)).transpose().map(|trailers| trailers.map(Frame::trailers)),
        };
        Poll::Ready(match frame {
            // A server that responds before the end of the request resets the stream in this way.
            Some(Err(error)) if error.is_reset() && error.reason() == Some(Reason::NO_ERROR) => None,
            frame => frame.map(|frame| frame.map_err(|error| calls.interrupted_by(&error))),
        })
    }
}

/// Parses the gRPC status, if the headers contain one.
fn outcome(headers: &HeaderMap) -> Option<Result<(), Status>> {
    let code = headers.get("grpc-status")?.to_str().ok().and_then(|code| code.parse().ok());
    let code = code.and_then(Code::from_number).unwrap_or(Code::Unknown);
    if code == Code::Ok {
        return Some(Ok(()));
    }
    let message = headers.get("grpc-message").map(|message| percent::decode(message.as_bytes()));
    Some(Err(Status { code, message: message.unwrap_or_default().into() }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statuses_are_parsed_from_headers() {
        let mut headers = HeaderMap::new();
        assert_eq!(outcome(&headers), None);
        headers.insert("grpc-status", "14".parse().unwrap());
        headers.insert("grpc-message", "no%20leader".parse().unwrap());
        assert_eq!(outcome(&headers), Some(Err(Status::new(Code::Unavailable, "no leader"))));
    }
}
