//! The writing side of a stream: an endless response body fed from a queue.
//!
//! hyper polls the body only when the connection is writable, so a stalled peer costs one queue and one batch.
//! Dropping the body loses the queued messages, and reports the peer to raft as unreachable.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use hyper::body::{Body, Frame, SizeHint};
use tokio::time::{Interval, MissedTickBehavior, interval};

use super::codec::{Encoder, Kind};
use super::link::{Link, Peer, STREAM_QUEUE};
use super::queue::{Queue, Take};

/// A third of the default read timeout, as in etcd.
const HEARTBEAT: Duration = Duration::from_nanos(5_000_000_000 / 3);
/// Messages are batched until they reach this size.
const PIECE: usize = 64 << 10;

/// A response body of the peer port.
pub(super) enum Reply {
    Whole(Bytes),
    Stream(Box<StreamBody>),
}

/// Encodes queued messages, and link heartbeats while the queue is idle.
pub(super) struct StreamBody {
    link: Arc<Link>,
    peer: Arc<Peer>,
    kind: Kind,
    queue: Arc<Queue>,
    encoder: Encoder,
    heartbeat: Interval,
    piece: BytesMut,
}

impl StreamBody {
    /// Replaces the peer's previous stream of this kind.
    pub(super) fn attach(link: Arc<Link>, peer: Arc<Peer>, kind: Kind) -> StreamBody {
        let queue = Arc::new(Queue::new(STREAM_QUEUE));
        if peer.attach(kind, queue.clone()) {
            link.unreachable(peer.id);
        }
        let (own, id) = (format!("{:x}", link.options.member_id), format!("{:x}", peer.id));
        log::info!(
            "stream-writer-type" = kind.title(), "local-member-id" = own.as_str(), "remote-peer-id" = id.as_str();
            "established TCP streaming connection with remote peer"
        );
        let mut heartbeat = interval(HEARTBEAT);
        heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        StreamBody { link, peer, kind, queue, encoder: Encoder::new(kind), heartbeat, piece: BytesMut::new() }
    }

    fn poll_piece(&mut self, context: &mut Context<'_>) -> Poll<Option<Bytes>> {
        while self.piece.len() < PIECE {
            match self.queue.poll_pop(Take::Any, context) {
                Poll::Ready(Some(message)) => self.encoder.encode(&message, &mut self.piece),
                Poll::Ready(None) => return Poll::Ready(None),
                Poll::Pending => break,
            }
        }
        if self.piece.is_empty() {
            if self.heartbeat.poll_tick(context).is_pending() {
                return Poll::Pending;
            }
            self.encoder.heartbeat(&mut self.piece);
            // Poll again to register the waker for the next tick.
            let _ = self.heartbeat.poll_tick(context);
        }
        self.peer.figures.sent_bytes.inc_by(self.piece.len() as u64);
        Poll::Ready(Some(self.piece.split().freeze()))
    }
}

impl Drop for StreamBody {
    fn drop(&mut self) {
        self.peer.figures.sent_failures.inc();
        // This member closes a stream when the peer has a newer one, is removed, or this member ends.
        let how = if self.queue.is_closed() { "closed" } else { "lost" };
        self.peer.detach(self.kind, &self.queue);
        self.queue.close();
        self.link.unreachable(self.peer.id);
        let (own, id) = (format!("{:x}", self.link.options.member_id), format!("{:x}", self.peer.id));
        log::warn!(
            "stream-writer-type" = self.kind.title(), "local-member-id" = own.as_str(), "remote-peer-id" = id.as_str();
            "{how} TCP streaming connection with remote peer"
        );
    }
}

impl Body for Reply {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let piece = match &mut *self {
            Reply::Whole(bytes) => Poll::Ready(Some(std::mem::take(bytes)).filter(|bytes| !bytes.is_empty())),
            Reply::Stream(stream) => stream.poll_piece(context),
        };
        piece.map(|piece| piece.map(|bytes| Ok(Frame::data(bytes))))
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Reply::Whole(bytes) if bytes.is_empty())
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Reply::Whole(bytes) => SizeHint::with_exact(bytes.len() as u64),
            Reply::Stream(_) => SizeHint::new(),
        }
    }
}
