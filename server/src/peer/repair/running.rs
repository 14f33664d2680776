//! Carries the requests of a damaged member to its peers. The core decides whom to ask, and checks the responses.

use std::sync::Arc;

use bytes::Bytes;
use http::Method;
use trilith_member::core::PeerEvent;
use trilith_member::upkeep::RepairCall;

use super::PeerError;
use super::link::{Link, Peer};

/// etcd answers this path with 404.
pub(super) const PATH: &str = "/raft/repair";

/// Makes a call, and reports its outcome to the core.
pub(super) async fn send(link: Arc<Link>, peer: Option<Arc<Peer>>, call: RepairCall) {
    let response = post(&link, peer, call.body).await;
    if let Err(error) = &response {
        log::debug!(error:%, "remote-peer-id":% = format!("{:x}", call.to); "a repair request failed");
    }
    link.notify(PeerEvent::RepairResponse { id: call.id, body: response.ok() });
}

async fn post(link: &Link, peer: Option<Arc<Peer>>, body: Bytes) -> Result<Bytes, PeerError> {
    let url = peer.ok_or(PeerError::NoUrls)?.url();
    let (dialer, head) = (&link.options.dialer, || link.request(Method::POST, PATH));
    let (_, response) =
        link.pool.call(dialer, &url, head, body, RepairCall::TIMEOUT, RepairCall::MAX_BYTES).await?;
    Ok(response)
}
