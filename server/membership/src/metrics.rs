//! Reads what a member's `/metrics` say about one of its peers. etcd reports its connections nowhere else.

use std::time::Duration;

use bytes::Bytes;
use http::Request;
use trilith_net::grpc::client::endpoint;
use trilith_net::http::client::call;
use trilith_net::tls::{Connector, Handshakes};
use trilith_tls::Settings;

use crate::client::Client;

const PAGE_BYTES_MAX: usize = 16 << 20;

pub(crate) struct PeerMetrics {
    /// The member that has served the page. Behind a load balancer, each request may reach another.
    pub(crate) reporter: u64,
    /// etcd may leave this set after a peer has died, if it first knew that peer while it was joining.
    pub(crate) is_active: bool,
    /// Since the start of the member that reports it.
    pub(crate) received_bytes: f64,
}

/// Asks the client's first endpoint. Returns None unless that serves the metrics of a member.
pub(crate) async fn fetch(client: &impl Client, peer: u64, limit: Duration) -> Option<PeerMetrics> {
    let (settings, secure) = client.tls();
    let url = endpoint::parse(client.endpoints().first()?, secure).ok()?.to_string();
    let dialer =
        Connector::new(Settings { alpn: vec![b"http/1.1".to_vec()], ..settings }, Handshakes::default());
    let request = call(&dialer, &url, Request::get("/metrics"), Bytes::new(), limit, PAGE_BYTES_MAX);
    let (_, page) = Box::pin(request).await.ok()?;
    let page = std::str::from_utf8(&page).ok()?;

    let value = |name: &str, label: &str| {
        let label = format!("{label}=\"{peer:x}\"");
        let line = page.lines().find(|line| line.starts_with(name) && line.contains(&label));
        line.and_then(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).unwrap_or(0.0)
    };
    let (_, rest) = page.split_once("\netcd_server_id{server_id=\"")?;
    Some(PeerMetrics {
        reporter: u64::from_str_radix(rest.split('"').next()?, 16).ok()?,
        is_active: value("etcd_network_active_peers{", "Remote") > 0.0,
        received_bytes: value("etcd_network_peer_received_bytes_total{", "From"),
    })
}
