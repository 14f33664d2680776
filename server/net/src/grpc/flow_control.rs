//! Sends on an HTTP/2 stream within the receiver's window, so that a slow receiver uses bounded memory.

use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use h2::SendStream;

/// The stream takes no more data.
#[derive(Debug)]
pub(crate) struct Closed;

/// Hands over as much of `rest` as the receiver's window has room for; ready when nothing is left.
pub(crate) fn poll_send(
    stream: &mut SendStream<impl Buf + From<Bytes>>,
    rest: &mut Bytes,
    cx: &mut Context<'_>,
) -> Poll<Result<(), Closed>> {
    while rest.has_remaining() {
        let granted = ready!(poll_window(stream, rest.len(), cx))?;
        stream.send_data(rest.split_to(granted).into(), false).map_err(|_| Closed)?;
    }
    Poll::Ready(Ok(()))
}

/// Reserves up to `wanted` bytes of the receiver's window, in place of any earlier reservation. Ready with their
/// number once there is one.
pub(crate) fn poll_window(
    stream: &mut SendStream<impl Buf>,
    wanted: usize,
    cx: &mut Context<'_>,
) -> Poll<Result<usize, Closed>> {
    stream.reserve_capacity(wanted);
    // `poll_capacity` reports only an increase, which an earlier call may have consumed.
    let granted = match stream.capacity() {
        0 if wanted > 0 => ready!(stream.poll_capacity(cx)).and_then(Result::ok).ok_or(Closed)?,
        granted => granted,
    };
    Poll::Ready(Ok(granted.min(wanted)))
}
