//! Turns the messages of a call into a response body while they arrive: one JSON value, or one line per message.
//!
//! Some clients take each HTTP chunk for one message. So a message is one chunk unless it is very large, or memory is
//! short. Otherwise it is sent in small chunks. A chunk is encoded only when the previous one has been written, so a
//! slow reader holds one chunk. Dropping the body cancels the call.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::{fmt, io};

use bytes::{Buf, Bytes};
use http::Response;
use hyper::body::{Body, Frame, SizeHint};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use trilith_rpc::holder::FREE_BYTES;
use trilith_rpc::status::{Code, Status};

use super::json::{Encoder, Method};
use super::memory::{Lasting, Memory};
use super::{errors, success};
use crate::grpc::client::Receiver;
use crate::grpc::frame::HEADER_BYTES;
use crate::payload::Payload;
use crate::rope::guarded;

/// The largest message that may become a single chunk. An event with two values of the default maximum size fits.
const WHOLE_MESSAGE_BYTES_MAX: usize = 4 << 20;
/// How much of a message is encoded between two checks of the chunk's size.
const STEP_BYTES: usize = 2 << 10;

/// A response body.
#[derive(Debug)]
pub(crate) enum ResponseBody {
    Whole(Bytes),
    /// The results of a streaming call, or a large result of a unary one.
    Chunks(Box<Responses>),
    /// A response of the v2 API.
    V2(Payload),
}

impl From<String> for ResponseBody {
    fn from(text: String) -> ResponseBody {
        ResponseBody::Whole(text.into())
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let part = match self.get_mut() {
            ResponseBody::Whole(bytes) => Ok(Some(std::mem::take(bytes)).filter(|rest| !rest.is_empty())),
            ResponseBody::Chunks(responses) => match ready!(responses.poll_chunk(cx)) {
                Ok(chunk) => Ok(chunk.map(|chunk| chunk.json)),
                Err(status) => Err(io::Error::other(status.message)),
            },
            ResponseBody::V2(payload) => return Pin::new(payload).poll_frame(cx),
        };
        Poll::Ready(part.map(|part| part.map(Frame::data)).transpose())
    }

    fn is_end_stream(&self) -> bool {
        match self {
            ResponseBody::Whole(rest) => rest.is_empty(),
            ResponseBody::Chunks(_) => false,
            ResponseBody::V2(payload) => payload.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            ResponseBody::Whole(rest) => SizeHint::with_exact(rest.len() as u64),
            ResponseBody::Chunks(_) => SizeHint::default(),
            ResponseBody::V2(payload) => payload.size_hint(),
        }
    }
}

/// A part of a response body.
#[derive(Debug)]
pub(crate) struct Chunk {
    pub(crate) json: Bytes,
    /// Whether it completes a JSON value.
    pub(crate) ends_value: bool,
}

/// The task that forwards the requests of a streaming call. It can be evicted even while the client reads nothing.
pub(super) type Forwarding = JoinSet<Result<(), Status>>;

/// The response body of a call.
pub(crate) struct Responses {
    method: &'static Method,
    memory: Memory,
    replies: Receiver,
    /// `None` after the last request.
    requests: Option<Forwarding>,
    state: State,
    /// Received bytes that are not yet encoded.
    wire: Bytes,
    /// The chunk that is being encoded.
    json: Vec<u8>,
    reservation: Option<Lasting>,
    /// Whether a part of the current value has been sent.
    is_split: bool,
    /// The first chunk, read ahead to determine the HTTP status.
    first: Option<Chunk>,
    /// Closes when the previous chunk has been written.
    written: Option<oneshot::Receiver<()>>,
}

impl fmt::Debug for Responses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Responses").field("method", &self.method.path).finish_non_exhaustive()
    }
}

enum State {
    BetweenMessages,
    /// Within a message of this length.
    Message(Encoder, usize),
    /// The message of a unary call is complete, but the call may still fail.
    AwaitingStatus,
    Ended,
}

impl Responses {
    pub(super) fn new(
        method: &'static Method,
        memory: Memory,
        replies: Receiver,
        requests: Option<Forwarding>,
    ) -> Responses {
        Responses {
            method,
            memory,
            replies,
            requests,
            state: State::BetweenMessages,
            wire: Bytes::new(),
            json: Vec::new(),
            reservation: None,
            is_split: false,
            first: None,
            written: None,
        }
    }

    /// Builds the response. As in etcd, the headers wait for the first chunk, so an immediate error sets the HTTP
    /// status.
    pub(super) async fn respond(mut self) -> Response<ResponseBody> {
        let has_lines = self.method.server_streams;
        match poll_fn(|cx| self.poll_encoded(cx)).await {
            Ok(Some(chunk)) if chunk.ends_value && !has_lines => success(ResponseBody::Whole(chunk.json)),
            Ok(Some(chunk)) => {
                self.first = Some(chunk);
                success(ResponseBody::Chunks(Box::new(self)))
            }
            Ok(None) => Response::new(ResponseBody::Whole(Bytes::new())),
            Err(status) if has_lines => {
                errors::with_body(&status, error_line(&status)).map(ResponseBody::Whole)
            }
            Err(status) => errors::response(&status).map(ResponseBody::Whole),
        }
    }

    /// The next chunk; None at the end. An error between two lines is the last line. After an error within a value,
    /// the caller must abort the response, so that the client does not take it for complete.
    pub(crate) fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Chunk>, Status>> {
        if let Some(first) = self.first.take() {
            return Poll::Ready(Ok(Some(first)));
        }
        if let Some(written) = &mut self.written {
            let _ = ready!(Pin::new(written).poll(cx));
            self.written = None;
        }

        let chunk = ready!(self.poll_encoded(cx)).or_else(|status| {
            (self.state, self.requests) = (State::Ended, None);
            if self.is_split {
                Err(status)
            } else {
                Ok(Some(Chunk { json: error_line(&status), ends_value: true }))
            }
        });
        Poll::Ready(chunk)
    }

    fn poll_encoded(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Chunk>, Status>> {
        if let Some(requests) = &mut self.requests
            && let Poll::Ready(Some(ended)) = requests.poll_join_next(cx)
        {
            self.requests = None;
            ended.map_err(Status::internal)??;
        }

        loop {
            if matches!(self.state, State::Ended) {
                return Poll::Ready(Ok(None));
            }
            if let Some(chunk) = self.encode()? {
                return Poll::Ready(Ok(Some(chunk)));
            }
            let Some(bytes) = ready!(pin!(self.replies.next_chunk()).poll(cx))? else {
                return Poll::Ready(self.end());
            };
            self.wire = if self.wire.is_empty() { bytes } else { [&self.wire[..], &bytes].concat().into() };
        }
    }

    /// Encodes the received bytes until a chunk is complete. Returns `None` if that needs more bytes.
    fn encode(&mut self) -> Result<Option<Chunk>, Status> {
        if matches!(self.state, State::BetweenMessages) && self.wire.len() >= HEADER_BYTES {
            self.begin_message()?;
        }
        while let State::Message(encoder, len) = &mut self.state {
            let (len, step) = (*len, self.wire.len().min(STEP_BYTES));
            let mut rest = &self.wire[..step];
            let is_complete = encoder.write(&mut rest, &mut self.json).map_err(Status::internal)?;
            let used = step - rest.len();
            self.wire.advance(used);

            if is_complete && self.method.server_streams {
                self.state = State::BetweenMessages;
                self.json.extend_from_slice(b"}\n");
                return Ok(Some(self.take_chunk(true)));
            } else if is_complete {
                self.state = State::AwaitingStatus;
            } else if !self.make_room(len) {
                return Ok(Some(self.take_chunk(false)));
            } else if used == 0 {
                break;
            }
        }
        if self.wire.is_empty() {
            // Even an empty slice would keep the pipe's buffer allocated while a stream is idle.
            self.wire = Bytes::new();
        }
        Ok(None)
    }

    fn begin_message(&mut self) -> Result<(), Status> {
        let len = self.replies.message_len(&self.wire[..HEADER_BYTES])?;
        self.wire.advance(HEADER_BYTES);
        self.json.reserve(2 * len.min(FREE_BYTES / 2) + 128);
        if self.method.server_streams {
            self.json.extend_from_slice(br#"{"result":"#);
        }
        self.state = State::Message(self.method.response(len, &mut self.json), len);
        Ok(())
    }

    /// Returns whether the chunk may grow, and reserves memory for that if necessary.
    fn make_room(&mut self, message_len: usize) -> bool {
        if self.json.len() < self.reservation.as_ref().map_or(FREE_BYTES, |lasting| lasting.0.bytes()) {
            return true;
        }
        if self.is_split || message_len > WHOLE_MESSAGE_BYTES_MAX {
            return false;
        }

        // Base64 adds a third. Names and digits may add much more, which takes further reservations.
        let bytes = (message_len + message_len / 2).max(2 * self.json.len());
        let Some(reservation) = self.memory.try_reserve_lasting(bytes) else { return false };
        self.reservation = Some(reservation);
        self.json.reserve_exact(bytes - self.json.len());
        true
    }

    fn take_chunk(&mut self, ends_value: bool) -> Chunk {
        let (guard, written) = oneshot::channel();
        self.written = Some(written);
        self.is_split = !ends_value;
        Chunk { json: guarded(std::mem::take(&mut self.json), (self.reservation.take(), guard)), ends_value }
    }

    /// Handles the successful end of the call.
    fn end(&mut self) -> Result<Option<Chunk>, Status> {
        match std::mem::replace(&mut self.state, State::Ended) {
            State::AwaitingStatus => Ok(Some(self.take_chunk(true))),
            State::BetweenMessages if self.wire.is_empty() && self.method.server_streams => Ok(None),
            _ => Err(Status::new(Code::Internal, "unexpected EOF")),
        }
    }
}

fn error_line(status: &Status) -> Bytes {
    format!("{{\"error\":{}}}\n", errors::json(status)).into()
}
