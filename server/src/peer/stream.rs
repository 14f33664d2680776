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
use tokio::sync::mpsc;
use tokio::time::{Interval, MissedTickBehavior, interval};
use trilith_proto::raftpb::MessageType;

use super::codec::{Encoder, Kind};
use super::link::{Link, Peer, STREAM_QUEUE_MESSAGES};
use super::queue::{LaneFilter, Queue};

/// A third of the default read timeout, as in etcd.
const HEARTBEAT_INTERVAL: Duration = Duration::from_nanos(5_000_000_000 / 3);
/// Messages are batched until they reach this size.
const BATCH_BYTES: usize = 64 << 10;

/// A response body of the peer port.
pub(super) enum ResponseBody {
    Whole(Bytes),
    Chunks(mpsc::Receiver<Bytes>),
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
    batch: BytesMut,
}

impl StreamBody {
    /// Replaces the peer's previous stream of this kind.
    pub(super) fn attach(link: Arc<Link>, peer: Arc<Peer>, kind: Kind) -> StreamBody {
        let queue = Arc::new(Queue::new(STREAM_QUEUE_MESSAGES));
        if peer.attach(kind, queue.clone()) {
            link.unreachable(peer.id);
        }
        peer.activate();

        let (local_id, id) = (format!("{:x}", link.options.member_id), format!("{:x}", peer.id));
        log::info!(
            "stream-writer-type" = kind.title(), "local-member-id" = local_id.as_str(),
            "remote-peer-id" = id.as_str();
            "established TCP streaming connection with remote peer"
        );

        let mut heartbeat = interval(HEARTBEAT_INTERVAL);
        heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        StreamBody { link, peer, kind, queue, encoder: Encoder::new(kind), heartbeat, batch: BytesMut::new() }
    }

    fn poll_batch(&mut self, context: &mut Context<'_>) -> Poll<Option<Bytes>> {
        while self.batch.len() < BATCH_BYTES {
            match self.queue.poll_pop(LaneFilter::Any, context) {
                Poll::Ready(Some(message)) => {
                    let is_append = message.r#type() == MessageType::MsgApp;
                    assert!(is_append || self.kind == Kind::Message, "a msgapp stream carries only appends");
                    self.encoder.encode(&message, &mut self.batch);
                }
                Poll::Ready(None) => return Poll::Ready(None),
                Poll::Pending => break,
            }
        }

        if self.batch.is_empty() {
            if self.heartbeat.poll_tick(context).is_pending() {
                return Poll::Pending;
            }
            self.encoder.heartbeat(&mut self.batch);
            // Poll again to register the waker for the next tick.
            let _ = self.heartbeat.poll_tick(context);
        }

        self.peer.metrics.sent_bytes.inc_by(self.batch.len() as u64);
        Poll::Ready(Some(self.batch.split().freeze()))
    }
}

impl Drop for StreamBody {
    fn drop(&mut self) {
        self.peer.metrics.sent_failures.inc();
        // This member closes a stream when the peer has a newer one, is removed, or this member ends.
        let how = if self.queue.is_closed() { "closed" } else { "lost" };
        self.peer.detach(self.kind, &self.queue);
        self.queue.close();
        self.link.unreachable(self.peer.id);
        let (local_id, id) = (format!("{:x}", self.link.options.member_id), format!("{:x}", self.peer.id));
        log::warn!(
            "stream-writer-type" = self.kind.title(), "local-member-id" = local_id.as_str(),
            "remote-peer-id" = id.as_str();
            "{how} TCP streaming connection with remote peer"
        );
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let batch = match &mut *self {
            ResponseBody::Whole(bytes) => {
                Poll::Ready(Some(std::mem::take(bytes)).filter(|bytes| !bytes.is_empty()))
            }
            ResponseBody::Chunks(chunks) => chunks.poll_recv(context),
            ResponseBody::Stream(stream) => stream.poll_batch(context),
        };
        batch.map(|batch| batch.map(|bytes| Ok(Frame::data(bytes))))
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, ResponseBody::Whole(bytes) if bytes.is_empty())
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            ResponseBody::Whole(bytes) => SizeHint::with_exact(bytes.len() as u64),
            ResponseBody::Chunks(_) | ResponseBody::Stream(_) => SizeHint::new(),
        }
    }
}
