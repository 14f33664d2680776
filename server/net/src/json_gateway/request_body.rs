//! Request and response bodies, independent of the HTTP version.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::RecvStream;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::sync::mpsc;

use super::Responses;
use crate::grpc::server::ClientGone;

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

/// A response body.
#[derive(Debug)]
pub(crate) enum ResponseBody {
    Whole(Bytes),
    /// The results of a streaming call, or a large result of a unary one.
    Chunks(Box<Responses>),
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
        };
        Poll::Ready(part.map(|part| part.map(Frame::data)).transpose())
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, ResponseBody::Whole(rest) if rest.is_empty())
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            ResponseBody::Whole(rest) => SizeHint::with_exact(rest.len() as u64),
            ResponseBody::Chunks(_) => SizeHint::default(),
        }
    }
}
