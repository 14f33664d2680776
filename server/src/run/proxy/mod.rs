//! Runs the proxy of the v2 API (`--proxy`): the layer of `trilith_v2` on a port without a member.
//!
//! The proxy reaches the cluster through the connections of the gRPC proxy. `members` finds their endpoints.

mod members;

use std::sync::Arc;
use std::time::Duration;

use http::{HeaderMap, HeaderValue};
use rustix::process::Signal;
use tokio::task::LocalSet;
use tokio::time::sleep;
use trilith_net::grpc::client::{Receiver, Sender};
use trilith_net::grpc::server::{Options, Server, Stop, max_connections};
use trilith_net::http::Pages;
use trilith_net::http::v2::{ClientInfo, LocalFuture};
use trilith_net::tls::{Connector, Handshakes};
use trilith_process::signals::{log_shutdown, shutdown_signal};
use trilith_process::{memory, systemd};
use trilith_proxy::grpc::{Upstream, UpstreamOptions, site_of};
use trilith_rpc::status::Status;
use trilith_tls::Settings;
use trilith_v2::{Api, Cluster};

use super::{data_dir, ports, tls};
use crate::config::Config;
use members::Finder;
pub(super) use members::has_run_before;

/// Pings find a member that has gone silent while only watches are open.
const KEEPALIVE_TIME: Duration = Duration::from_secs(30);

/// The connections to the cluster.
#[derive(Debug)]
struct Remote(Upstream);

impl Cluster for Remote {
    fn open<'a>(
        &'a self,
        _: &'a ClientInfo,
        method: &'a str,
        mut metadata: HeaderMap,
    ) -> LocalFuture<'a, Result<(Sender, Receiver), Status>> {
        // A member that is cut off then ends the watch, which continues at another one.
        if method.ends_with("/Watch") {
            metadata.insert("hasleader", HeaderValue::from_static("true"));
        }
        Box::pin(async move { self.0.open(method, &metadata).await })
    }
}

/// Serves until a signal arrives, and returns it.
pub(super) fn run(config: &Config) -> Result<Signal, String> {
    data_dir::create(&config.member.data_dir)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| format!("failed to start the runtime: {error}"))?;
    let outcome = LocalSet::new().block_on(&runtime, Box::pin(serve(config)));
    // The remaining threads only look up names.
    runtime.shutdown_background();
    outcome
}

async fn serve(config: &Config) -> Result<Signal, String> {
    log::info!("v2 API proxy starting");
    let mut shutdown = std::pin::pin!(shutdown_signal()?);
    let tls = tls::Ports::open(config)?;
    let urls = config.listen_client_urls.iter().chain(&config.web.client_urls);
    let urls = urls.map(|url| (url.clone(), tls.client.clone().filter(|_| url.is_tls())));
    let server = Server::bind(urls.collect(), config.system.reuse_port).map_err(|error| error.to_string())?;

    let settings = settings_for_members(config);
    let dialer = Connector::new(
        Settings { alpn: vec![b"http/1.1".to_vec()], ..settings.clone() },
        Handshakes::default(),
    );
    let starting = async {
        let mut finder = Finder::new(config, tls.dialer.clone(), dialer.clone()).await?;
        let found = finder.first().await;
        Ok::<_, String>((finder, found))
    };
    let (mut finder, found) = tokio::select! {
        started = Box::pin(starting) => started?,
        signal = &mut shutdown => return Ok(log_shutdown(signal)),
    };

    let upstream = Upstream::new(upstream_options(config, found.client_urls, settings))?;
    let request_timeout = config.v2.read_timeout.unwrap_or(config.member.request_timeout());
    let options = trilith_v2::Options {
        cluster_id: found.cluster_id,
        request_timeout,
        is_read_only: config.v2.is_read_only,
    };
    let api = Api::new(Remote(upstream.clone()), options);
    api.set_cluster(found.cluster_id, found.serves_v2);
    let refresh = async {
        loop {
            sleep(config.v2.refresh_interval).await;
            if let Some(found) = finder.refresh().await {
                api.set_cluster(found.cluster_id, found.serves_v2);
                upstream.set_endpoints(found.client_urls);
            }
        }
    };

    let site = site_of(upstream.clone(), dialer, tls.certificates());
    let pages = Pages::for_clients(site, config.web.access.clone(), None::<(Pages, Arc<_>)>);
    let pages = pages.with_v2(api.clone(), memory::pools().budget());
    for (address, _) in server.addresses().map_err(|error| error.to_string())? {
        log::info!(host = address.as_str(); "v2 proxy started listening on client requests");
    }

    let (stop, stopped) = Stop::new();
    let options = Options { io_threads: 0, ..ports::options(config, max_connections()) };
    let mut serving = Box::pin(server.run(pages, options, stopped));
    systemd::ready();
    let signal = tokio::select! {
        outcome = &mut serving => return Err(format!("the client port stopped unexpectedly: {outcome:?}")),
        signal = &mut shutdown => log_shutdown(signal),
        never = Box::pin(refresh) => never,
    };
    stop.send_replace(true);
    serving.await.map(|()| signal).map_err(|error| error.to_string())
}

/// As in etcd, the proxy shows its client certificate to the members, or its peer certificate if it has no other.
fn settings_for_members(config: &Config) -> Settings {
    let (client, peer) = (&config.tls.client, &config.tls.peer.settings);
    let has_own = !client.settings.is_empty() || !client.settings.trusted_ca_file.as_os_str().is_empty();
    let settings = if has_own { &client.settings } else { peer };
    Settings {
        insecure_skip_verify: client.auto,
        // These restrict who may connect to the proxy.
        allowed_cns: Vec::new(),
        allowed_hostnames: Vec::new(),
        ..settings.clone()
    }
}

fn upstream_options(config: &Config, endpoints: Vec<String>, tls: Settings) -> UpstreamOptions {
    UpstreamOptions {
        endpoints,
        tls,
        keepalive_time: KEEPALIVE_TIME,
        max_send_bytes: config.grpc_message_bytes(),
        dial_timeout: config.v2.dial_timeout,
        write_timeout: config.v2.write_timeout,
        failure_wait: config.v2.failure_wait,
        ..UpstreamOptions::default()
    }
}
