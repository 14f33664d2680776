//! An outgoing HTTP body: one buffer, or chunks from a channel.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use tokio::sync::mpsc;

/// The body of a request or a response.
#[derive(Debug)]
pub enum Payload {
    /// A single buffer.
    Whole(Option<Bytes>),
    /// A stream of chunks.
    Parts {
        /// An error aborts the message.
        parts: mpsc::Receiver<io::Result<Bytes>>,
        /// The bytes that remain, if the length is known.
        left: Option<u64>,
    },
}

impl Payload {
    /// A body that is already in memory. It may be empty.
    pub fn of(bytes: Bytes) -> Payload {
        Payload::Whole(Some(bytes).filter(|bytes| !bytes.is_empty()))
    }
}

impl Body for Payload {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let next = match &mut *self {
            Payload::Whole(bytes) => bytes.take().map(Ok),
            Payload::Parts { left: Some(0), .. } => None,
            Payload::Parts { parts, left: None } => ready!(parts.poll_recv(context)),
            Payload::Parts { parts, left: Some(left) } => Some(match ready!(parts.poll_recv(context)) {
                Some(Ok(part)) if part.len() as u64 <= *left => {
                    *left -= part.len() as u64;
                    Ok(part)
                }
                Some(Err(error)) => Err(error),
                _ => Err(io::ErrorKind::UnexpectedEof.into()),
            }),
        };
        Poll::Ready(next.map(|bytes| bytes.map(Frame::data)))
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Payload::Whole(None) | Payload::Parts { left: Some(0), .. })
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Payload::Whole(bytes) => {
                SizeHint::with_exact(bytes.as_ref().map_or(0, |bytes| bytes.len() as u64))
            }
            Payload::Parts { left, .. } => left.map_or_else(SizeHint::new, SizeHint::with_exact),
        }
    }
}
