//! The pipeline: sends raft messages with `POST /raft` while the peer has no stream open.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, header};
use prost::Message as _;
use tokio::time::timeout;
use trilith_net::http::client::{Connection, Payload, read_response};
use trilith_proto::raftpb::MessageType;

use super::PeerError;
use super::link::{Link, Peer};
use super::queue::LaneFilter;

/// Four senders per peer, as in etcd. The last is reserved for urgent messages.
///
/// The others prefer entries. Each message takes a round trip, so heartbeats alone can occupy all senders, and a new
/// member opens no stream before it has received entries.
pub(super) const SENDERS: [LaneFilter; 4] =
    [LaneFilter::BulkFirst, LaneFilter::BulkFirst, LaneFilter::BulkFirst, LaneFilter::Urgent];
/// Extends the timeout for large messages.
const MIN_BYTES_PER_SECOND: usize = 1 << 20;

/// Posts queued messages one at a time on a persistent connection, until the queue is closed.
pub(super) async fn post(link: Arc<Link>, peer: Arc<Peer>, take: LaneFilter) {
    let mut idle = None;
    while let Some(message) = peer.pipeline.pop(take).await {
        let body = Bytes::from(message.encode_to_vec());
        let bytes = body.len();
        let limit = link.options.write_timeout + Duration::from_secs((bytes / MIN_BYTES_PER_SECOND) as u64);
        let url = peer.url();

        let timed_out = || PeerError::Timeout { url: url.clone() };
        // The peer may have received a message whose response is lost, and would execute a proposal twice.
        let may_repeat = message.r#type() != MessageType::MsgProp;
        let delivered = timeout(limit, deliver(&link, &url, &mut idle, body, may_repeat)).await;
        match delivered.unwrap_or_else(|_| Err(timed_out())) {
            Ok(()) => {
                peer.metrics.sent_bytes.inc_by(bytes as u64);
                peer.activate();
            }
            Err(error) => {
                peer.metrics.sent_failures.inc();
                idle = None;
                peer.failed(&url);
                peer.deactivate("write", "pipeline", &error);
                link.unreachable(peer.id);
            }
        }
    }
}

/// Posts one message. If the peer has closed the idle connection and `may_repeat` is set, retries on a new one.
async fn deliver(
    link: &Link,
    url: &str,
    idle: &mut Option<Connection>,
    body: Bytes,
    may_repeat: bool,
) -> Result<(), PeerError> {
    if let Some(mut connection) = idle.take().filter(|idle| idle.is_open() && idle.url() == url) {
        match exchange(link, &mut connection, body.clone()).await {
            Err(PeerError::Http { .. }) if may_repeat => {}
            outcome => {
                *idle = Some(connection);
                return outcome;
            }
        }
    }

    let mut connection =
        Connection::open(&link.options.dialer, url, link.dial_timeout(), link.options.write_timeout).await?;
    exchange(link, &mut connection, body).await?;
    *idle = Some(connection);
    Ok(())
}

async fn exchange(link: &Link, connection: &mut Connection, body: Bytes) -> Result<(), PeerError> {
    let request = link.request(Method::POST, "/raft").header(header::CONTENT_TYPE, "application/protobuf");
    let response = connection.send(request, Payload::of(body)).await?;
    read_response(connection.url(), response, 0).await.map(drop)
}
