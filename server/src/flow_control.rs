//! Sends on an HTTP/2 stream within the receiver's window, so that a slow receiver uses bounded memory.

use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use h2::SendStream;

/// The stream takes no more data.
#[derive(Debug)]
pub(crate) struct Closed;

/// Hands over as much of `rest` as the receiver's window has room for; ready when nothing is left.
pub(crate) fn poll_send(
    stream: &mut SendStream<Bytes>,
    rest: &mut Bytes,
    cx: &mut Context<'_>,
) -> Poll<Result<(), Closed>> {
    while rest.has_remaining() {
        stream.reserve_capacity(rest.len());
        let granted = match ready!(stream.poll_capacity(cx)) {
            Some(Ok(granted)) => granted.min(rest.len()),
            Some(Err(_)) | None => return Poll::Ready(Err(Closed)),
        };
        stream.send_data(rest.split_to(granted), false).map_err(|_| Closed)?;
    }
    Poll::Ready(Ok(()))
}
