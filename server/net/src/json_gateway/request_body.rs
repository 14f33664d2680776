//! The body of a request, independent of the HTTP version. Only the gateway and the v2 API read it.

use std::future::poll_fn;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use h2::RecvStream;
use hyper::body::{Body, Incoming};
use tokio::sync::mpsc;

use crate::grpc::server::ClientGone;

/// How long the rest of an unused or refused body is read and discarded.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// A request body, read in chunks.
#[derive(Debug, Default)]
pub(crate) enum RequestBody {
    /// Absent or already consumed.
    #[default]
    Empty,
    Http1(Incoming),
    /// With the value of `Content-Length`, which h2 enforces.
    Http2(RecvStream, Option<u64>),
    /// The messages of a WebSocket. An empty chunk ends each.
    Messages(mpsc::Receiver<Bytes>),
}

impl RequestBody {
    /// Returns the next chunk, or `None` at the end. Fails if the client disconnects first.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, ClientGone> {
        match self {
            RequestBody::Empty => Ok(None),
            RequestBody::Http1(body) => loop {
                match poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await {
                    Some(Ok(frame)) => {
                        if let Ok(part) = frame.into_data() {
                            return Ok(Some(part));
                        }
                    }
                    Some(Err(_)) => return Err(ClientGone),
                    None => return Ok(None),
                }
            },
            RequestBody::Http2(body, _) => match body.data().await {
                Some(Ok(part)) => {
                    // Fails only on a closed stream, which the next read reports.
                    let _ = body.flow_control().release_capacity(part.len());
                    Ok(Some(part))
                }
                Some(Err(_)) => Err(ClientGone),
                None => Ok(None),
            },
            RequestBody::Messages(messages) => Ok(messages.recv().await),
        }
    }

    /// Takes over input that h2 would buffer, and gives the client no new window for it. Never completes for another
    /// protocol, or at the end of the body. Cancel safe.
    pub(super) async fn next_withheld(&mut self) -> Bytes {
        if let RequestBody::Http2(body, _) = self
            && let Some(Ok(part)) = body.data().await
        {
            return part;
        }
        std::future::pending().await
    }

    /// Gives the client new window for bytes from [`RequestBody::next_withheld`].
    pub(super) fn release(&mut self, bytes: usize) {
        if let RequestBody::Http2(body, _) = self {
            // Fails only on a closed stream, which the next read reports.
            let _ = body.flow_control().release_capacity(bytes);
        }
    }

    /// The length of an unread body, if the client has announced it.
    pub(crate) fn announced_len(&self) -> Option<usize> {
        let len = match self {
            RequestBody::Http1(body) => body.size_hint().exact(),
            RequestBody::Http2(_, len) => *len,
            RequestBody::Empty | RequestBody::Messages(_) => None,
        };
        len.map(|len| len.try_into().unwrap_or(usize::MAX))
    }

    /// Whether the body is known to be exhausted.
    pub(crate) fn has_ended(&self) -> bool {
        match self {
            RequestBody::Empty => true,
            RequestBody::Http1(body) => body.is_end_stream(),
            RequestBody::Http2(body, _) => body.is_end_stream(),
            RequestBody::Messages(_) => false,
        }
    }
}
