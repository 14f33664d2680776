//! Carries the requests of a running member that has damaged pages. The core chooses the peer, and checks the
//! responses.

use std::sync::Arc;

use bytes::Bytes;
use http::Method;
use trilith_member::core::PeerEvent;
use trilith_member::maintenance::RepairCall;

use super::RUNNING_PATH;
use crate::peer::PeerError;
use crate::peer::link::{Link, Peer};

/// Makes a call, and reports its outcome to the core.
pub(in crate::peer) async fn send(link: Arc<Link>, peer: Option<Arc<Peer>>, call: RepairCall) {
    let response = post(&link, peer, call.body.clone()).await;
    if let Err(error) = &response {
        log::debug!(error:%, "remote-peer-id":% = format!("{:x}", call.to); "a repair request failed");
    }

    if let Some(core) = link.sink.local_member().filter(|_| call.asks_for_entries()) {
        core.set_repair_support(call.to, response.is_ok());
    }
    link.notify(PeerEvent::RepairResponse { id: call.id, body: response.ok() });
}

async fn post(link: &Link, peer: Option<Arc<Peer>>, body: Bytes) -> Result<Bytes, PeerError> {
    let url = peer.ok_or(PeerError::NoUrls)?.url();
    let (dialer, head) = (&link.options.dialer, || link.request(Method::POST, RUNNING_PATH));
    // The core must give up first, since it alone tells a slow peer from one that lacks the data.
    let limit = link.timeout(RepairCall::TIMEOUT_MAX + RepairCall::TIMEOUT);
    let (_, response) = link.pool.call(dialer, &url, head, body, limit, RepairCall::MAX_BYTES).await?;
    Ok(response)
}
