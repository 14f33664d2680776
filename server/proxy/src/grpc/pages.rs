//! The proxy's pages: `/health` and `/metrics` describe the cluster, and those below `/proxy/` the proxy itself.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use http::request::Parts;
use http::{HeaderMap, Request, Response, StatusCode};
use tokio::time::timeout;
use trilith_net::grpc::metrics::CallMetrics;
use trilith_net::http::text::{error, with_type};
use trilith_net::http::{Page, Site, client, health, metrics};
use trilith_net::tls::Connector;
use trilith_proto::etcdserverpb as pb;
use trilith_proto::etcdserverpb::watch_request::RequestUnion;
use trilith_rpc::status::{self, Status};
use trilith_tls::Source;

use super::metrics::ProxyMetrics;
use super::upstream::{Options, Upstream};

/// The key and the time limits of etcd's health checks.
const HEALTH_KEY: &str = "a";
const READ_TIMEOUT: Duration = Duration::from_secs(1);
const WATCH_TIMEOUT: Duration = Duration::from_secs(3);
/// Limits for fetching a page of one member.
const RELAY_TIMEOUT: Duration = Duration::from_secs(5);
const RELAY_BYTES_MAX: usize = 16 << 20;

/// The source of the proxy's pages.
#[derive(Debug, Clone)]
pub(super) struct ProxySite {
    pub(super) cluster: Upstream,
    /// How to reach the proxy's advertised address, if it has one.
    pub(super) own_options: Option<Options>,
    /// The client of that address. The first check creates it, because many proxies cannot reach their own address.
    pub(super) own: Arc<OnceLock<Result<Upstream, String>>>,
    /// Dials members for HTTP/1.1.
    pub(super) dialer: Connector,
    pub(super) calls: Arc<CallMetrics>,
    /// The certificate of the proxy's listener, if it uses TLS.
    pub(super) certificates: Vec<(&'static str, Arc<Source>)>,
    pub(super) proxy_metrics: Arc<ProxyMetrics>,
}

/// The same pages for the proxy of the v2 API. `dialer` connects to the members' client ports.
pub fn site_of(
    cluster: Upstream,
    dialer: Connector,
    certificates: Vec<(&'static str, Arc<Source>)>,
) -> impl Site {
    let (own, calls, proxy_metrics) = Default::default();
    ProxySite { cluster, own_options: None, own, dialer, calls, certificates, proxy_metrics }
}

impl Site for ProxySite {
    fn page<'a>(&'a self, head: &'a Parts, _at_client_port: bool) -> Option<Page<'a>> {
        Some(match head.uri.path() {
            "/health" => Box::pin(async { health::report(check_read(&self.cluster).await) }),
            "/metrics" => Box::pin(self.relay("/metrics", "text/plain; version=0.0.4")),
            // Clients of the JSON gateway choose their path prefix by the version.
            "/version" => Box::pin(self.relay("/version", "application/json")),
            "/proxy/health" => Box::pin(async { health::report(self.check_own_address().await) }),
            "/proxy/metrics" => Box::pin(async { self.own_metrics() }),
            _ => return None,
        })
    }

    fn authenticates_by_certificate(&self) -> bool {
        false
    }
}

impl ProxySite {
    async fn check_own_address(&self) -> Result<(), String> {
        let options = self.own_options.as_ref().ok_or("no connection to proxy")?;
        let own = self.own.get_or_init(|| Upstream::new(options.clone())).as_ref()?;
        check_read(own).await?;
        let watched = timeout(WATCH_TIMEOUT, check_watch(own)).await.map_err(|_| "WATCH TIMEOUT")?;
        watched.map_err(|status| format!("WATCH ERROR:{}", status.message))
    }

    /// Relays the first member that answers. The order is fixed, so that counters do not jump between scrapes.
    async fn relay(&self, path: &str, content_type: &'static str) -> Response<String> {
        for url in self.cluster.endpoints().iter().filter_map(|endpoint| self.cluster.url(endpoint).ok()) {
            let (url, request) = (url.to_string(), Request::get(path));
            match client::call(&self.dialer, &url, request, Bytes::new(), RELAY_TIMEOUT, RELAY_BYTES_MAX)
                .await
            {
                Ok((_, page)) => {
                    return with_type(content_type, String::from_utf8_lossy(&page).into_owned());
                }
                Err(error) => log::warn!(error:%; "failed to fetch a page of a member"),
            }
        }
        error(StatusCode::INTERNAL_SERVER_ERROR, "Internal server error")
    }

    fn own_metrics(&self) -> Response<String> {
        match metrics::Page::new(self.proxy_metrics.families(), &self.calls, &self.certificates).encode() {
            Ok(text) => with_type(metrics::CONTENT_TYPE, text),
            Err(status) => error(StatusCode::INTERNAL_SERVER_ERROR, &status.message),
        }
    }
}

/// Performs a linearizable read. The proxy has no credentials, so a denied read also shows that the cluster works.
async fn check_read(upstream: &Upstream) -> Result<(), String> {
    let request = pb::RangeRequest { key: HEALTH_KEY.into(), count_only: true, ..Default::default() };
    let read =
        timeout(READ_TIMEOUT, upstream.unary("/etcdserverpb.KV/Range", &HeaderMap::new(), &request)).await;
    match read.unwrap_or(Err(status::DEADLINE_EXCEEDED)) {
        Ok(pb::RangeResponse { .. }) => Ok(()),
        Err(denied) if [status::PERMISSION_DENIED, status::USER_EMPTY].contains(&denied) => Ok(()),
        Err(failure) => Err(format!("GET ERROR:{}", failure.message)),
    }
}

/// Waits for the response to the creation of a watcher.
async fn check_watch(upstream: &Upstream) -> Result<(), Status> {
    let (mut sender, mut receiver) = upstream.open("/etcdserverpb.Watch/Watch", &HeaderMap::new()).await?;
    let create = pb::WatchCreateRequest { key: HEALTH_KEY.into(), ..Default::default() };
    sender.send(&pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }).await?;
    receiver.next_bytes().await.map(drop)
}
