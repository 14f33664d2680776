//! Runs `etcd grpc-proxy` from its arguments to its exit.
//!
//! The proxy starts without waiting for the cluster. An error prints one line and ends with exit status 1.

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use http::HeaderMap;
use log::LevelFilter;
use rustix::process::Signal;
use tokio::task::{LocalSet, spawn_local};
use tokio::time::{sleep, timeout};
use trilith_dns::Resolver;
use trilith_net::grpc::server::{Server, Stop, monitoring_options};
use trilith_net::http::{Access, Pages};
use trilith_net::tls::{Acceptor, Connector, Handshakes, self_signed};
use trilith_process::signals::{log_shutdown, shutdown_signal};
use trilith_process::{logging, profiles, systemd};
use trilith_proto::etcdserverpb as pb;
use trilith_rpc::status;
use trilith_rpc::url::Url;
use trilith_tls::{CertificateInfo, Settings, Source, pem};

use super::flags::{self, Flags};
use super::metrics::ProxyMetrics;
use super::pages::ProxySite;
use super::registry::Registry;
use super::routes::Proxy;
use super::upstream::{self, Upstream};
use crate::srv::discover;
use crate::subcommand::Usage;

/// Time limit for reading the cluster's member list.
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs the proxy with the arguments after the subcommand. Returns the signal that stopped it, or the exit status.
pub fn main(args: &[OsString]) -> Result<Signal, ExitCode> {
    let values = flags::START.read(args).map_err(Usage::report)?;
    Flags::read(&values).and_then(start).map_err(|error| {
        log::logger().flush();
        eprintln!("{error}");
        ExitCode::FAILURE
    })
}

fn start(mut flags: Flags) -> Result<Signal, String> {
    let level = if flags.debug { LevelFilter::Debug } else { LevelFilter::Info };
    logging::init(&logging::Options { level, ..Default::default() })?;
    if let Some(warning) = flags.tls.limits.warning() {
        log::warn!("{warning}");
    }

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| format!("failed to start the runtime: {error}"))?;
    let found = runtime.block_on(discover(&flags.lookup, &Resolver::system()))?;
    if !found.is_empty() {
        flags.upstream.endpoints = found.iter().map(ToString::to_string).collect();
    }

    if flags.listen.is_tls() && flags.tls.is_empty() {
        let (dir, hosts) = (flags.data_dir.join("fixtures/proxy"), [flags.listen.clone()]);
        flags.tls = self_signed(flags.tls, &dir, &hosts, flags.validity_years)?;
    }
    if flags.pprof {
        profiles::enable();
    }

    let outcome = LocalSet::new().block_on(&runtime, serve(&flags));
    // The remaining threads only look up names.
    runtime.shutdown_background();
    outcome
}

async fn serve(flags: &Flags) -> Result<Signal, String> {
    let shutdown = shutdown_signal()?;

    let source = flags.listen.is_tls().then(|| Source::open(flags.tls.clone()).map(Arc::new));
    let source = source.transpose().map_err(|error| format!("failed to create TLS listener: {error}"))?;
    let acceptor = source.clone().map(|source| Acceptor::for_clients(source, Handshakes::default()));

    let budget = trilith_process::memory::pools().budget();
    let site = site(flags, connect(flags)?, source);
    let clients = bind(Some(&flags.listen), acceptor.as_ref(), "listening for gRPC proxy client requests")?;
    let monitoring = bind(flags.metrics_url.as_ref(), acceptor.as_ref(), "gRPC proxy listening for metrics")?;

    let prefix =
        (!flags.resolver_prefix.is_empty()).then(|| flags.namespace.clone() + &flags.resolver_prefix);
    let registry = Arc::new(Registry::new(site.cluster.clone(), flags.advertise.clone(), prefix));
    let (calls, metrics) = (Arc::clone(&site.calls), Arc::clone(&site.proxy_metrics));
    let proxy = Proxy::new(flags, site.cluster.clone(), &registry, calls, metrics, budget);
    let gateway = (proxy.clone(), Arc::clone(budget));
    let pages = Pages::for_clients(site.clone(), Access::default(), Some(gateway));

    let (stop, stopped) = Stop::new();
    let options = monitoring_options(flags.server);
    let ended = tokio::try_join!(
        clients.run(proxy.with_pages(Arc::new(pages)), flags.server, stopped.clone()),
        monitoring.run(Pages::for_monitoring(site), options, stopped.clone()),
        async {
            registry.register(flags.resolver_ttl, stopped.clone()).await;
            Ok(())
        },
        async {
            log::info!(address = flags.listen.address.as_str(); "started gRPC proxy");
            systemd::ready();
            let signal = log_shutdown(shutdown.await);
            stop.send_replace(true);
            Ok(signal)
        },
    );
    ended.map(|(.., signal)| signal).map_err(|error| format!("failed to serve clients: {error}"))
}

fn site(flags: &Flags, cluster: Upstream, certificate: Option<Arc<Source>>) -> ProxySite {
    let own_options = (!flags.advertise.is_empty()).then(|| {
        let tls = if flags.listen.is_tls() { flags.tls.clone() } else { Settings::default() };
        upstream::Options { endpoints: vec![flags.advertise.clone()], tls, ..Default::default() }
    });
    let certificates = certificate.into_iter().map(|source| ("client", source)).collect();
    ProxySite {
        cluster,
        own_options,
        own: Arc::default(),
        dialer: Connector::new(flags.upstream.tls.clone(), Handshakes::default()),
        calls: Arc::default(),
        certificates,
        proxy_metrics: Arc::new(ProxyMetrics::default()),
    }
}

/// Binds a URL, if there is one, and logs `message` with its address.
fn bind(url: Option<&Url>, acceptor: Option<&Acceptor>, message: &str) -> Result<Server, String> {
    let url = url.map(flags::resolve).transpose()?;
    let urls = url.iter().map(|url| (url.clone(), acceptor.filter(|_| url.is_tls()).cloned()));
    let server = Server::bind(urls.collect(), false).map_err(|error| error.to_string())?;
    for (address, tls) in server.addresses().map_err(|error| error.to_string())? {
        log::info!(address = address.as_str(), tls; "{message}");
    }
    Ok(server)
}

/// Creates the client of the cluster.
fn connect(flags: &Flags) -> Result<Upstream, String> {
    let upstream = Upstream::new(flags.upstream.clone())?;

    let tls = &flags.upstream.tls;
    if !tls.is_empty() {
        refuse_common_name(&tls.cert_file)?;
    }
    if tls.insecure_skip_verify {
        log::warn!("--insecure-skip-tls-verify was given: the certificates of members are not checked");
    }

    if !flags.auto_sync_interval.is_zero() {
        spawn_local(sync_endpoints(upstream.clone(), flags.auto_sync_interval));
    }
    Ok(upstream)
}

/// Members take a common name as the user, so every client without a token would get that user's permissions.
fn refuse_common_name(path: &Path) -> Result<(), String> {
    let unreadable = |error: String| format!("cannot read --cert {}: {error}", path.display());
    let file = std::fs::read(path).map_err(|error| unreadable(error.to_string()))?;
    let mut blocks = pem::blocks(&file).map_err(unreadable)?.into_iter();
    match blocks.find_map(|block| CertificateInfo::parse(&block.der.into()).ok()) {
        Some(leaf) if !leaf.common_name.is_empty() => Err(format!(
            "cert has non empty Common Name ({}): {}; use one without, or all clients would act as that user",
            leaf.common_name.escape_debug(),
            path.display()
        )),
        _ => Ok(()),
    }
}

/// Replaces the endpoints with the client URLs of the voting members, once per interval.
async fn sync_endpoints(upstream: Upstream, interval: Duration) {
    let (request, metadata) = (pb::MemberListRequest { linearizable: true }, HeaderMap::new());
    loop {
        sleep(interval).await;
        let list = upstream.unary("/etcdserverpb.Cluster/MemberList", &metadata, &request);
        match timeout(SYNC_TIMEOUT, list).await.unwrap_or(Err(status::DEADLINE_EXCEEDED)) {
            Ok(pb::MemberListResponse { members, .. }) => {
                let voters = members.into_iter().filter(|member| !member.is_learner);
                let endpoints: Vec<String> = voters.flat_map(|member| member.client_ur_ls).collect();
                if !endpoints.is_empty() && endpoints != upstream.endpoints() {
                    let text = endpoints.join(",");
                    upstream.set_endpoints(endpoints);
                    log::info!(endpoints = text.as_str(); "updated the endpoints from the member list");
                }
            }
            Err(error) => log::warn!(error = &*error.message; "failed to update the endpoints"),
        }
    }
}
