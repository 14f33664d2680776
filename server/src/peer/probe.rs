//! Measures the round-trip time to a peer every few seconds, and learns the peer's priority as a leader.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Request};
use tokio::time::{Instant, sleep_until};
use trilith_member::priority::Report;
use trilith_net::http::client::IO_TIMEOUT;

use super::link::{Link, Peer, SHORT_RESPONSE_BYTES_MAX};

pub(super) const PATH: &str = "/raft/probing";
/// Carries a [`Report`] in the responses to probes, and in both directions of `POST /raft/handover`.
pub(super) const REPORT_HEADER: &str = "x-trilith-leadership";
const PROBE_INTERVAL: Duration = Duration::from_secs(4);

/// Probes until the task is dropped. A failure is logged as in etcd.
pub(super) async fn run(link: Arc<Link>, peer: Arc<Peer>) {
    let mut round_trip = Duration::ZERO;
    loop {
        sleep_until(Instant::now() + PROBE_INTERVAL).await;
        let started = Instant::now();
        match probe(&link, &peer, link.timeout(IO_TIMEOUT)).await {
            Ok(()) => {
                round_trip = started.elapsed();
                peer.metrics.round_trips.observe(round_trip.as_secs_f64());
            }
            Err(error) => {
                let id = format!("{:x}", peer.id);
                let rtt = if round_trip.is_zero() { "0s".to_owned() } else { format!("{round_trip:?}") };
                log::warn!(
                    "round-tripper-name" = "ROUND_TRIPPER_RAFT_MESSAGE", "remote-peer-id" = id.as_str(),
                    rtt = rtt.as_str(), error = error.as_str();
                    "prober detected unhealthy status"
                );
            }
        }
    }
}

/// Probes once, and tells the policy the outcome.
async fn probe(link: &Link, peer: &Peer, limit: Duration) -> Result<(), String> {
    let url = peer.url();
    let request = || Request::get(PATH);
    let dialer = &link.options.dialer;
    let response = link.pool.call(dialer, &url, request, Bytes::new(), limit, SHORT_RESPONSE_BYTES_MAX).await;
    let report = match response {
        // If another member has taken over the address, the connection to it would stay open for good.
        Ok((head, _)) => report_of(peer.id, &head.headers).inspect_err(|_| link.pool.close_idle(&url)),
        Err(error) => Err(error.to_string()),
    };

    if let Some(core) = link.sink.local_member() {
        match &report {
            Ok(report) => link.policy().observe(core.now(), peer.id, report.clone()),
            Err(_) => link.policy().observe_silence(peer.id),
        }
    }
    report.map(drop)
}

/// The report in a response from the URL of member `id`. Fails if another member has responded.
pub(super) fn report_of(id: u64, headers: &HeaderMap) -> Result<Option<Report>, String> {
    let report = report_in(headers);
    match report.as_ref().and_then(|report| report.member_id) {
        Some(other) if other != id => Err(format!(
            "the peer URL of member {id:x} leads to member {other:x}; check the URLs with 'etcdctl member list'"
        )),
        _ => Ok(report),
    }
}

/// None if the sender is etcd, or an older build.
pub(super) fn report_in(headers: &HeaderMap) -> Option<Report> {
    serde_json::from_slice(headers.get(REPORT_HEADER)?.as_bytes()).ok()
}
