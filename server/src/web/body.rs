//! Request and response bodies, independent of the HTTP version.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use h2::RecvStream;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::sync::mpsc;

use super::gateway::Lines;
use crate::rpc::ClientGone;

/// A request body, read in chunks.
#[derive(Debug, Default)]
pub(crate) enum RequestBody {
    /// Absent or already consumed.
    #[default]
    Empty,
    Http1(Incoming),
    Http2(RecvStream),
    /// Each part is one message of a WebSocket, and ends a JSON value.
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
            RequestBody::Http2(body) => match body.data().await {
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

    /// Whether the body is known to be exhausted.
    pub(crate) fn has_ended(&self) -> bool {
        match self {
            RequestBody::Empty => true,
            RequestBody::Http1(body) => body.is_end_stream(),
            RequestBody::Http2(body) => body.is_end_stream(),
            RequestBody::Messages(_) => false,
        }
    }
}

/// A response body.
#[derive(Debug)]
pub(crate) enum ResponseBody {
    Whole(Bytes),
    /// The results of a streaming call.
    Lines(Box<Lines>),
}

impl From<String> for ResponseBody {
    fn from(text: String) -> ResponseBody {
        ResponseBody::Whole(text.into())
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let part = match self.get_mut() {
            ResponseBody::Whole(bytes) => {
                Poll::Ready(Some(std::mem::take(bytes)).filter(|rest| !rest.is_empty()))
            }
            ResponseBody::Lines(lines) => lines.poll_line(cx),
        };
        part.map(|part| part.map(|part| Ok(Frame::data(part))))
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, ResponseBody::Whole(rest) if rest.is_empty())
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            ResponseBody::Whole(rest) => SizeHint::with_exact(rest.len() as u64),
            ResponseBody::Lines(_) => SizeHint::default(),
        }
    }
}
