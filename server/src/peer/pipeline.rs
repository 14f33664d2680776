//! The pipeline: sends raft messages with `POST /raft` while the peer has no stream open.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, header};
use prost::Message as _;
use tokio::time::timeout;

use super::PeerError;
use super::client::{Connection, Payload, read_answer};
use super::link::{Link, Peer};
use super::queue::Take;

/// Four senders per peer, as in etcd. The last is reserved for urgent messages.
pub(super) const POSTERS: [Take; 4] = [Take::Any, Take::Any, Take::Any, Take::Urgent];
/// Extends the timeout for large messages.
const PACE: usize = 1 << 20;

/// Posts queued messages one at a time on a persistent connection, until the queue is closed.
pub(super) async fn post(link: Arc<Link>, peer: Arc<Peer>, take: Take) {
    let mut kept = None;
    while let Some(message) = peer.pipeline.pop(take).await {
        let body = Bytes::from(message.encode_to_vec());
        let bytes = body.len();
        let limit = link.options.write_timeout + Duration::from_secs((bytes / PACE) as u64);
        let url = peer.url();
        let late = || PeerError::Timeout { url: url.clone() };
        let delivered = timeout(limit, deliver(&link, &url, &mut kept, body)).await;
        match delivered.unwrap_or_else(|_| Err(late())) {
            Ok(()) => {
                peer.figures.sent_bytes.inc_by(bytes as u64);
                peer.activate();
            }
            Err(error) => {
                peer.figures.sent_failures.inc();
                kept = None;
                peer.failed(&url);
                peer.deactivate("write", "pipeline", &error);
                link.unreachable(peer.id);
            }
        }
    }
}

/// Posts one message. If the peer has closed the idle connection, retries on a new one.
async fn deliver(
    link: &Link,
    url: &str,
    kept: &mut Option<Connection>,
    body: Bytes,
) -> Result<(), PeerError> {
    if let Some(mut connection) = kept.take().filter(|kept| kept.is_open() && kept.url() == url) {
        match exchange(link, &mut connection, body.clone()).await {
            Err(PeerError::Http { .. }) => {}
            outcome => {
                *kept = Some(connection);
                return outcome;
            }
        }
    }
    let mut connection =
        Connection::open(&link.options.dialer, url, link.connect_max(), link.options.write_timeout).await?;
    exchange(link, &mut connection, body).await?;
    *kept = Some(connection);
    Ok(())
}

async fn exchange(link: &Link, connection: &mut Connection, body: Bytes) -> Result<(), PeerError> {
    let request = link.request(Method::POST, "/raft").header(header::CONTENT_TYPE, "application/protobuf");
    let answer = connection.send(request, Payload::of(body)).await?;
    read_answer(connection.url(), answer, 0).await.map(drop)
}
