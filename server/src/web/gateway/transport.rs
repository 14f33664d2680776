//! Calls to the member's own gRPC services, over HTTP/2 through a pipe in memory.
//!
//! Gateway calls follow the same path as network calls. So authentication, deadlines, cancellation, metrics and
//! slow-call logging need no second implementation.

use std::cell::RefCell;
use std::future::{Future, poll_fn};
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{BufMut, Bytes};
use h2::client::{self, ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use http::header::{AUTHORIZATION, CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};
use http::{Method, Request, Uri};
use trilith_member::reply::Reply;
use trilith_member::status::{self, Code, Status};

use super::services::Services;
use crate::grpc_frame::Frames;
use crate::percent;
use crate::rpc::{self, Options, Stop};

/// Capacity of the pipe in each direction.
const PIPE_BYTES: usize = 64 << 10;
/// Limits the unread replies of one call.
const STREAM_WINDOW_BYTES: u32 = 256 << 10;
/// Unlimited, since the streams' own windows bound memory: one slow reader must not block the other calls.
const CONNECTION_WINDOW_BYTES: u32 = i32::MAX as u32;

/// The prefix of headers that become metadata.
const METADATA_PREFIX: &str = "grpc-metadata-";
/// Header names that gRPC or HTTP/2 reserve. They are not forwarded as metadata.
const RESERVED: [&str; 15] = [
    "connection",
    "content-length",
    "content-type",
    "grpc-encoding",
    "grpc-message",
    "grpc-message-type",
    "grpc-status",
    "grpc-timeout",
    "host",
    "keep-alive",
    "proxy-connection",
    "te",
    "transfer-encoding",
    "upgrade",
    "user-agent",
];

/// The calls of one client's connection. The pipe is opened with the first one.
#[derive(Debug)]
pub(super) struct Channel {
    pub(super) api: Services,
    /// The client's address, for the log.
    pub(super) remote: Option<SocketAddr>,
    pub(super) options: Options,
    pub(super) stop: Stop,
    pub(super) pipe: RefCell<Option<SendRequest<Bytes>>>,
}

impl Channel {
    /// Starts a call and returns its two halves. Dropping both cancels it.
    pub(super) async fn open(&self, head: Request<()>) -> Result<(SendStream<Bytes>, Replies), Status> {
        let pipe = self.pipe.borrow().clone();
        // Reconnect when the pipe has run out of stream ids.
        let ready = match pipe {
            Some(pipe) => pipe.ready().await.ok(),
            None => None,
        };
        let mut ready = match ready {
            Some(ready) => ready,
            None => self.connect().await?.ready().await.map_err(broken)?,
        };
        let (response, requests) = ready.send_request(head, false).map_err(broken)?;
        Ok((requests, Replies { state: State::Head(response), frames: Frames::new(i32::MAX as usize) }))
    }

    async fn connect(&self) -> Result<SendRequest<Bytes>, Status> {
        let (ours, theirs) = tokio::io::duplex(PIPE_BYTES);
        let serving =
            rpc::serve_local(theirs, self.api.clone(), self.remote, self.options, self.stop.clone());
        tokio::task::spawn_local(serving);
        let mut builder = client::Builder::new();
        builder
            .initial_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
        let (pipe, connection) = builder.handshake(ours).await.map_err(broken)?;
        // The task ends when the last handle is dropped. Errors surface in the calls.
        tokio::task::spawn_local(async { drop(connection.await) });
        *self.pipe.borrow_mut() = Some(pipe.clone());
        Ok(pipe)
    }
}

/// The pipe breaks only when the member stops serving.
fn broken(error: h2::Error) -> Status {
    log::debug!(error:% = error; "JSON gateway call was interrupted");
    status::STOPPED
}

/// The reply messages of a call.
#[derive(Debug)]
pub(super) struct Replies {
    state: State,
    frames: Frames,
}

#[derive(Debug)]
enum State {
    Head(ResponseFuture),
    Messages(RecvStream),
    Ended,
}

impl Replies {
    /// Returns the next message, or `None` once the call has succeeded.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        poll_fn(|cx| self.poll_next(cx)).await
    }

    /// The polling form of [`Replies::next`].
    pub(super) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        loop {
            match &mut self.state {
                State::Head(response) => {
                    let response = ready!(Pin::new(response).poll(cx)).map_err(broken)?;
                    let (head, body) = response.into_parts();
                    if let Some(outcome) = outcome(&head.headers) {
                        self.state = State::Ended;
                        return Poll::Ready(outcome.map(|()| None));
                    }
                    self.state = State::Messages(body);
                }
                State::Messages(body) => {
                    if let Some(message) = self.frames.take()? {
                        return Poll::Ready(Ok(Some(message)));
                    }
                    match ready!(body.poll_data(cx)) {
                        Some(part) => {
                            let part = part.map_err(broken)?;
                            // Fails only on a closed stream, which the next read reports.
                            let _ = body.flow_control().release_capacity(part.len());
                            self.frames.push(part);
                        }
                        None => {
                            let trailers = ready!(body.poll_trailers(cx)).map_err(broken)?;
                            self.state = State::Ended;
                            let outcome = trailers.and_then(|trailers| outcome(&trailers));
                            return Poll::Ready(outcome.unwrap_or(Err(status::STOPPED)).map(|()| None));
                        }
                    }
                }
                State::Ended => return Poll::Ready(Ok(None)),
            }
        }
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

/// Wraps a message in a gRPC frame.
pub(super) fn frame(message: &[u8]) -> Bytes {
    Reply::build(message.len(), |frame| frame.put_slice(message)).0
}

/// Builds the gRPC request headers from those HTTP headers that grpc-gateway forwards and the member uses.
pub(super) fn head(path: &'static str, headers: &HeaderMap) -> Result<Request<()>, Status> {
    let mut call = Request::new(());
    *call.method_mut() = Method::POST;
    *call.uri_mut() = Uri::from_static(path);
    let metadata = call.headers_mut();
    metadata.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    for (name, value) in headers {
        let name = match name.as_str().strip_prefix(METADATA_PREFIX) {
            Some(name) if !RESERVED.contains(&name) => HeaderName::from_bytes(name.as_bytes()).ok(),
            None if name == AUTHORIZATION => Some(AUTHORIZATION),
            _ => None,
        };
        if let Some(name) = name.filter(|_| value.to_str().is_ok()) {
            metadata.append(name, value.clone());
        }
    }
    if let Some(timeout) = headers.get("grpc-timeout").filter(|timeout| !timeout.is_empty()) {
        let text = String::from_utf8_lossy(timeout.as_bytes());
        let Some(nanoseconds) = nanoseconds(&text) else {
            let message = format!("invalid grpc-timeout: {text}").into();
            return Err(Status { code: Code::InvalidArgument, message });
        };
        match nanoseconds {
            ..0 => return Err(status::DEADLINE_EXCEEDED),
            // grpc-gateway treats zero as no deadline.
            0 => {}
            1.. => drop(metadata.insert("grpc-timeout", timeout_of(nanoseconds))),
        }
    }
    Ok(call)
}

/// gRPC's units of time in nanoseconds, the smallest first.
const UNITS: [(char, i128); 6] = [
    ('n', 1),
    ('u', 1_000),
    ('m', 1_000_000),
    ('S', 1_000_000_000),
    ('M', 60_000_000_000),
    ('H', 3_600_000_000_000),
];

/// Parses Grpc-Timeout as grpc-gateway does: an optional sign, any number of digits and a unit.
fn nanoseconds(text: &str) -> Option<i128> {
    let (at, last) = text.char_indices().next_back()?;
    let (_, unit) = UNITS.iter().find(|(name, _)| *name == last)?;
    let count: i64 = text[..at].parse().ok()?;
    Some(i128::from(count) * unit)
}

/// Formats a gRPC timeout: at most eight digits, rounded up.
fn timeout_of(nanoseconds: i128) -> HeaderValue {
    const COUNT_MAX: i128 = 99_999_999;
    let counts = UNITS.iter().map(|(name, unit)| (name, (nanoseconds + unit - 1) / unit));
    let fitting = counts.clone().find(|(_, count)| *count <= COUNT_MAX);
    let (name, count) = fitting.unwrap_or((&'H', COUNT_MAX));
    HeaderValue::try_from(format!("{count}{name}")).expect("digits and a letter are a valid header value")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn metadata(headers: &[(&'static str, &'static str)]) -> Result<Vec<String>, Status> {
        let headers = headers
            .iter()
            .map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)))
            .collect();
        let call = head("/etcdserverpb.KV/Range", &headers)?;
        let text =
            |(name, value): (&HeaderName, &HeaderValue)| format!("{name}: {}", value.to_str().unwrap());
        Ok(call.headers().iter().map(text).skip(1).collect())
    }

    #[test]
    fn headers_become_metadata() {
        let headers = [
            ("accept", "*/*"),
            ("authorization", "t"),
            ("grpc-metadata-hasleader", "true"),
            ("grpc-metadata-content-length", "7"),
            ("grpc-metadata-", "x"),
        ];
        assert_eq!(metadata(&headers).unwrap(), ["authorization: t", "hasleader: true"]);
    }

    #[test]
    fn timeouts_are_those_of_the_gateway() {
        for (given, passed) in [
            ("5S", "5000000u"),
            ("20m", "20000000n"),
            ("+1n", "1n"),
            ("123456789012S", "34293553H"),
            ("9223372036854775807H", "99999999H"),
        ] {
            assert_eq!(metadata(&[("grpc-timeout", given)]).unwrap(), [format!("grpc-timeout: {passed}")]);
        }
        for none in ["", "0S"] {
            assert!(metadata(&[("grpc-timeout", none)]).unwrap().is_empty());
        }
        for bad in ["S", "5", "5x", "x5S", "99999999999999999999S"] {
            let status = metadata(&[("grpc-timeout", bad)]).unwrap_err();
            assert_eq!(status.message, format!("invalid grpc-timeout: {bad}"));
        }
        assert_eq!(metadata(&[("grpc-timeout", "-1S")]).unwrap_err(), status::DEADLINE_EXCEEDED);
    }
}
