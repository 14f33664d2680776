//! One member's part in the trial of new connections from and to a successor, just before a handover.
//!
//! A new leader needs new connections, for lease renewals and snapshots. Open ones prove nothing about those, since
//! they outlive an expired certificate or a change of a firewall. Nor do they prove that large packets pass, since
//! followers exchange only small ones.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use http::{HeaderMap, Method};
use tokio::time::{Instant, sleep, timeout_at};
use trilith_member::priority::Report;
use trilith_net::http::client::call;

use super::codec::Kind;
use super::link::{Peer, SHORT_RESPONSE_BYTES_MAX};
use super::probe;
use super::registry::Registry;

/// A header, because a member responds to a probe without reading its body. The response repeats it.
const PADDING_HEADER: &str = "x-trilith-padding";
/// Fills a jumbo frame, and fits in TCP's initial window.
const PADDING_BYTES: usize = 10 << 10;
/// The time for a new connection in each direction, with their TLS handshakes and requests.
pub(super) const DIAL_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
const LINK_ADVICE: &str = "check peer certificates, firewalls and the MTU";

/// Tries a new connection to each of these members.
pub(super) async fn dial_all(registry: &Registry, ids: BTreeSet<u64>) -> Result<(), String> {
    try_join_all(ids.into_iter().map(|id| dial(registry, id))).await.map(drop)
}

/// Random, so that a tunnel which compresses still needs large packets.
fn padding() -> String {
    let random = RandomState::new();
    (0..PADDING_BYTES / 16).map(|position| format!("{:016x}", random.hash_one(position))).collect()
}

/// Makes the response to a trial as large as its request. A leader's entries travel in responses: those to the
/// streams that its followers open.
pub(super) fn pad_response(request: &HeaderMap, response: &mut HeaderMap) {
    if let Some(padding) = request.get(PADDING_HEADER) {
        response.insert(PADDING_HEADER, padding.clone());
    }
}

/// Tries a new connection to a member, unless it was removed. An etcd member must also open one to this member.
async fn dial(registry: &Registry, id: u64) -> Result<(), String> {
    let Some(peer) = registry.peer(id) else { return Ok(()) };
    let deadline = Instant::now() + DIAL_TIMEOUT;
    if large_probe(registry, &peer).await?.is_some() {
        return Ok(());
    }

    let outcome = timeout_at(deadline, replace_stream(&peer)).await;
    outcome.map_err(|_| format!("member {id:x} opens no new connection to this one; {LINK_ADVICE}"))
}

/// Exchanges a large request and response on a new connection. Returns the member's report, unless it runs etcd.
pub(super) async fn large_probe(registry: &Registry, peer: &Peer) -> Result<Option<Report>, String> {
    let link = &registry.link;
    let id = peer.id;
    let url = peer.url();
    let request = link.request(Method::GET, probe::PATH).header(PADDING_HEADER, padding());
    let response =
        call(&link.options.dialer, &url, request, Bytes::new(), DIAL_TIMEOUT, SHORT_RESPONSE_BYTES_MAX).await;
    let (head, _) = response
        .map_err(|error| format!("cannot open a new connection to member {id:x}: {error}; {LINK_ADVICE}"))?;
    probe::report_of(id, &head.headers)
}

/// etcd cannot be asked to dial, but it replaces a stream that ends. Only a leader uses that of appends.
async fn replace_stream(peer: &Peer) {
    peer.close_stream(Kind::MsgApp);
    while !peer.has_streams() {
        sleep(POLL_INTERVAL).await;
    }
}
