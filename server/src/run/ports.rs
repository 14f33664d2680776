//! Binds and serves the client ports: gRPC with plain HTTP, optional HTTP-only ports, and monitoring.
//!
//! All ports are bound before the log and the store are opened. Monitoring starts at once, so that it can report a
//! member that is still opening or has no leader. Clients are served once the member is ready. Each kind of port has
//! its own accept thread, so HTTP/1.1 and monitoring wait neither for the core nor for other ports.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::sync::watch;
use tokio::task::{JoinHandle, spawn_local};
use trilith_member::config::Retention;
use trilith_member::core::Handle;
use trilith_net::grpc::metrics::CallMetrics;
use trilith_net::grpc::server::{
    Diversion, IDLE_TIMEOUT, Options, Server, Stop, max_connections, monitoring_options,
};
use trilith_net::http::Pages;
use trilith_net::http::v2::LocalServices;
use trilith_rpc::url::Url;

use super::v2_history::CompactingServices;
use super::v2_ttl;
use super::{stall, tls};
use crate::api::{Api, Doctor, MemberSite, MonitoringSite, Phase, ServerMetrics, disk_check};
use crate::config::Config;
use crate::peer::Transport;

/// HTTP-only ports get the connection limit divided by this.
const HTTP_SHARE_DIVISOR: usize = 8;

/// The file descriptors of an I/O thread's runtime and ring.
const FILES_PER_THREAD: usize = 8;
/// The descriptors that [`max_connections`] keeps from clients suffice for this many I/O threads.
const THREADS_IN_RESERVE: usize = 4;

/// The listeners, of which only the monitoring ports are served yet. Dropping this stops them.
#[derive(Debug)]
pub(crate) struct Ports {
    /// --listen-client-urls
    clients: Server,
    /// --listen-client-http-urls
    http: Server,
    /// --listen-metrics-urls
    monitoring_addresses: Vec<(String, bool)>,
    monitoring_site: MonitoringSite,
    metrics: Arc<ServerMetrics>,
    diversion: Diversion,
    stop: watch::Sender<bool>,
    stopped: Stop,
}

/// The task that serves a group of ports until shutdown.
pub(crate) type Serving = JoinHandle<io::Result<()>>;

impl Ports {
    /// Binds all URLs, and starts serving the monitoring ports. TLS URLs use the client certificate settings.
    ///
    /// # Errors
    /// The error includes the address.
    pub(crate) fn bind(config: &Config, tls: &tls::Ports) -> io::Result<(Ports, Serving)> {
        let acceptor = tls.client.as_ref();
        let bind = |urls: &[Url]| {
            let with_tls = |url: &Url| (url.clone(), acceptor.filter(|_| url.is_tls()).cloned());
            Server::bind(urls.iter().map(with_tls).collect(), config.system.reuse_port)
        };
        let (clients, http) = (bind(&config.listen_client_urls)?, bind(&config.web.client_urls)?);
        let monitoring = bind(&config.web.metrics_urls)?;

        let (stop, stopped) = Stop::new();
        let ports = Ports {
            clients,
            http,
            monitoring_addresses: monitoring.addresses()?,
            monitoring_site: MonitoringSite::default(),
            metrics: Arc::new(ServerMetrics {
                calls: Arc::new(CallMetrics::new(config.web.extensive_metrics)),
                features: config.gates.clone(),
                certificates: tls.certificates(),
                disk_check: disk_check::find(&config.wal_dir(), &config.member.data_dir).unwrap_or_default(),
            }),
            diversion: Diversion::default(),
            stop,
            stopped,
        };

        let pages = Pages::for_monitoring(ports.monitoring_site.clone());
        let serving =
            monitoring.start(pages, monitoring_options(options(config, 0)), ports.stopped.clone())?;
        Ok((ports, spawn_local(serving)))
    }

    /// Tells the monitoring ports what the member does while it is not open.
    pub(crate) fn set_phase(&self, phase: Phase) {
        self.monitoring_site.set_phase(phase);
    }

    pub(super) fn site(&self, core: &Handle) -> MemberSite {
        MemberSite::new(core.clone(), Arc::clone(&self.metrics)).with_diversion(self.diversion.clone())
    }

    /// Lets the monitoring ports report on the open member.
    pub(crate) fn monitor(&self, core: &Handle) {
        self.monitoring_site.set_member(self.site(core));
        for (address, _) in &self.monitoring_addresses {
            log::info!(address = address.as_str(); "serving metrics");
        }
    }

    /// Starts the monitor that closes the clients' connections during a stall.
    pub(super) fn watch_for_stalls(&self, core: &Handle, peers: &Transport) -> io::Result<()> {
        stall::spawn(core.clone(), peers.clone(), self.diversion.clone(), &self.stopped)
    }

    /// Starts serving clients. The second task ends at once if there are no HTTP-only ports. The sender stops all
    /// ports.
    pub(crate) fn serve_clients(
        self,
        config: &Config,
        core: Handle,
        peers: &Transport,
        doctor: Doctor,
    ) -> io::Result<([Serving; 2], watch::Sender<bool>)> {
        let separate_http = !config.web.client_urls.is_empty();
        let client_traffic = if separate_http { "grpc" } else { "grpc+http" };
        for (server, traffic) in [(&self.clients, client_traffic), (&self.http, "http")] {
            for (address, secure) in server.addresses()? {
                let message = match secure {
                    true => "serving client traffic securely",
                    false => "serving client traffic insecurely; this is strongly discouraged!",
                };
                log::info!(traffic, address = address.as_str(); "{message}");
            }
        }

        if config.web.console {
            log_console(if separate_http { &self.http } else { &self.clients })?;
        }

        let priority = config.leader_priority();
        spawn_local(peers.clone().follow_priorities(core.clone(), priority, self.stopped.wait_owned()));
        let (runtime, min_ttl) = (config.member.runtime, config.member.min_lease_ttl());
        spawn_local(v2_ttl::enforce(core.clone(), runtime, min_ttl, self.stopped.wait_owned()));
        let interval = config.watch_progress_interval;
        let transport = peers.clone();
        let (peers, calls) = (Arc::new(peers.clone()), Arc::clone(&self.metrics.calls));
        let api = Api::new(core.clone(), peers, calls, config.grpc_message_bytes(), interval);
        let api = api.with_disk_check(self.metrics.disk_check).with_diversion(self.diversion.clone());
        let api = api.with_transport(transport);
        let api = api.with_doctor(doctor);
        let pages = client_pages(config, &core, &api, self.site(&core), &self.stopped);
        let api = if separate_http { api } else { api.with_pages(Arc::new(pages.clone())) };

        let for_threads = config.io_threads.saturating_sub(THREADS_IN_RESERVE) * FILES_PER_THREAD;
        let all = max_connections().saturating_sub(for_threads).max(1);
        let for_http = if separate_http { (all / HTTP_SHARE_DIVISOR).max(1) } else { 0 };
        // etcd serves a TLS port that also has HTTP with Go's HTTP server, which allows any pings.
        let for_grpc = Options { limits_pings_over_tls: separate_http, ..options(config, all - for_http) };
        let clients = self.clients.run(api, for_grpc, self.stopped.clone());
        let options = Options { io_threads: 0, ..options(config, for_http) };
        Ok(([spawn_local(clients), spawn_local(self.http.run(pages, options, self.stopped))], self.stop))
    }
}

fn client_pages(config: &Config, core: &Handle, api: &Api, site: MemberSite, stop: &Stop) -> Pages {
    let (pool, cluster_id) = (Arc::clone(core.pools().budget()), core.status().cluster_id);
    let gateway = config.web.gateway.then(|| (api.clone(), Arc::clone(&pool)));
    let site = site.with_console(config.web.console);
    let pages = Pages::for_clients(site, config.web.access.clone(), gateway);
    if !config.v2.is_enabled {
        return pages;
    }

    let options = trilith_v2::Options {
        cluster_id,
        request_timeout: config.member.request_timeout(),
        is_read_only: false,
    };
    let services = LocalServices::new(api.clone());
    if config.member.retention != Retention::All {
        return pages.with_v2(trilith_v2::Api::new(services, options), &pool);
    }

    let services = CompactingServices::new(services, core.clone(), config.member.runtime);
    spawn_local(services.clone().check_until(stop.wait_owned()));
    pages.with_v2(trilith_v2::Api::new(services, options), &pool)
}

fn log_console(server: &Server) -> io::Result<()> {
    // A browser cannot reach a unix socket.
    for (address, secure) in
        server.addresses()?.iter().filter(|(address, _)| address.parse::<SocketAddr>().is_ok())
    {
        let url = format!("{}://{address}{}", if *secure { "https" } else { "http" }, trilith_console::PATH);
        log::info!(url = url.as_str(); "serving the console");
    }
    Ok(())
}

pub(super) fn options(config: &Config, max_connections: usize) -> Options {
    let (keepalive_interval, keepalive_timeout, ping_interval_min) = config.grpc_keepalive;
    Options {
        receive_limit: config.grpc_message_bytes(),
        slow_call: config.warning_unary_request_duration,
        max_concurrent_streams: config.max_concurrent_streams,
        keepalive_interval,
        keepalive_timeout,
        ping_interval_min,
        limits_pings_over_tls: false,
        idle_timeout: IDLE_TIMEOUT,
        max_connections,
        io_threads: config.io_threads,
        pools: trilith_process::memory::pools(),
    }
}
