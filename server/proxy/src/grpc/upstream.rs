//! The proxy's connections to the cluster.
//!
//! All calls go to one endpoint, over as many connections as its stream limit requires. One task dials and probes, so
//! failover does not depend on any caller's deadline. If the endpoint is unreachable, silent, without a leader or
//! a learner, the task switches to a better one as soon as it finds one. No request is ever sent twice.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue};
use prost::Message;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use trilith_net::grpc::client::{Connection, Keepalive, Receiver, Sender, Settings, endpoint, unavailable};
use trilith_net::outbound::proxy_for_grpc;
use trilith_net::tls::{Connector, Handshakes};
use trilith_rpc::status::{self, Code, Status};
use trilith_rpc::url::Url;

/// Time between probes of the current endpoint, if there are others.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Time limit for connecting to an endpoint and getting its response to a probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The default of [`Options::write_timeout`].
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_millis(500);
/// Calls wait while this many connections are full.
const CONNECTIONS_MAX: usize = 256;
/// Members close the whole connection over much larger metadata.
const METADATA_BYTES_MAX: usize = 64 << 10;
/// What HTTP/2 adds to the size of each header.
const HEADER_OVERHEAD_BYTES: usize = 32;

/// How to connect to the cluster.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// URLs, or `host:port`, which uses TLS if `tls` has a certificate or a CA or skips verification.
    pub endpoints: Vec<String>,
    /// The proxy's certificate, and the CAs of the cluster.
    pub tls: trilith_tls::Settings,
    /// Time between keepalive pings; zero disables them.
    pub keepalive_time: Duration,
    /// Time limit for the acknowledgement of a ping; zero means 20 seconds.
    pub keepalive_timeout: Duration,
    /// Whether to ping while no call is open.
    pub permit_without_stream: bool,
    /// Largest request message; zero means 2 MiB, as in etcd's client.
    pub max_send_bytes: usize,
    /// Largest response message; zero means gRPC's maximum.
    pub max_recv_bytes: usize,
    /// Limits the unread responses of one call; `None` means the default.
    pub window_bytes: Option<u32>,
    /// Time limit for opening a socket. That of a probe applies too.
    pub dial_timeout: Option<Duration>,
    /// A connection fails when it cannot be written for this long; `None` means a minute.
    pub write_timeout: Option<Duration>,
    /// For this long, an endpoint that has failed is tried only after all others.
    pub failure_wait: Duration,
}

impl Options {
    fn settings(&self) -> Settings {
        let timeout = Some(self.keepalive_timeout).filter(|timeout| !timeout.is_zero());
        let limit = |bytes: usize, default| if bytes == 0 { default } else { bytes.min(i32::MAX as usize) };
        Settings {
            keepalive: (!self.keepalive_time.is_zero()).then_some(Keepalive {
                interval: self.keepalive_time,
                timeout: timeout.unwrap_or(Duration::from_secs(20)),
                without_calls: self.permit_without_stream,
            }),
            send_limit: limit(self.max_send_bytes, 2 << 20),
            receive_limit: limit(self.max_recv_bytes, i32::MAX as usize),
            window_bytes: self.window_bytes.unwrap_or(Settings::default().window_bytes),
            lost: Status::new(Code::Unavailable, "grpc-proxy: the connection to the cluster was lost"),
        }
    }
}

/// Returns the headers that identify a caller. A member ignores the proxy's certificate if a call has any of them.
pub(crate) fn credentials(headers: &HeaderMap) -> HeaderMap {
    let names = ["token", "authorization", "grpcgateway-accept"].into_iter();
    names.filter_map(|name| Some((HeaderName::from_static(name), headers.get(name)?.clone()))).collect()
}

/// Makes calls to the cluster. Clones share the connections.
#[derive(Debug, Clone)]
pub struct Upstream {
    shared: Arc<Shared>,
    /// Ends the task with the last clone.
    _task: Arc<JoinSet<()>>,
}

impl Upstream {
    /// Begins to connect. The connections run on the current runtime, which should be the one that serves gRPC.
    ///
    /// # Errors
    /// An endpoint or a TLS file is invalid.
    pub fn new(options: Options) -> Result<Upstream, String> {
        let settings = options.settings();
        let Options { endpoints, tls, dial_timeout, write_timeout, failure_wait, .. } = options;

        let files = [&tls.cert_file, &tls.client_cert_file, &tls.trusted_ca_file];
        let secure = tls.insecure_skip_verify || files.iter().any(|file| !file.as_os_str().is_empty());
        let tls = trilith_tls::Settings { alpn: vec![b"h2".to_vec()], ..tls };
        let connector = Connector::new(tls, Handshakes::default());
        if secure {
            connector.check().map_err(|error| error.to_string())?;
        }

        endpoints.iter().try_for_each(|endpoint| endpoint::parse(endpoint, secure).map(drop))?;
        let current = endpoints.first().ok_or("no endpoints are given; set --endpoints")?.clone();

        let state = Mutex::new(State {
            endpoints,
            current,
            connections: Vec::new(),
            switches: watch::Sender::new(()),
            failures: HashMap::new(),
        });
        let (wanted, ready) = (Notify::new(), Notify::new());
        let shared = Arc::new(Shared {
            connector,
            secure,
            settings,
            dial_timeout: dial_timeout.unwrap_or(WRITE_TIMEOUT),
            write_timeout: write_timeout.unwrap_or(WRITE_TIMEOUT),
            failure_wait,
            state,
            wanted,
            ready,
        });

        let mut task = JoinSet::new();
        task.spawn(Arc::clone(&shared).maintain());
        Ok(Upstream { shared, _task: Arc::new(task) })
    }

    /// Starts a call. Waits without a time limit for an endpoint that answers. Cancel safe.
    pub async fn open(&self, path: &str, metadata: &HeaderMap) -> Result<(Sender, Receiver), Status> {
        let sizes =
            metadata.iter().map(|(name, value)| name.as_str().len() + value.len() + HEADER_OVERHEAD_BYTES);
        if path.len() + sizes.sum::<usize>() > METADATA_BYTES_MAX {
            return Err(Status::new(Code::ResourceExhausted, "grpc-proxy: metadata is larger than 64 KiB"));
        }

        loop {
            // Registered before the attempt, so that a connection which arrives in between is not missed.
            let ready = self.shared.ready.notified();
            let opened = self.shared.state().with_room().map(|free| free.open(path, metadata.clone()));
            match opened {
                None | Some(Err(Status { code: Code::Unavailable, .. })) => self.shared.wanted.notify_one(),
                Some(opened) => return opened,
            }
            ready.await;
        }
    }

    /// Makes a unary call. After `Unavailable` the request may or may not have been applied.
    pub(crate) async fn unary<A: Message + Default>(
        &self,
        path: &str,
        metadata: &HeaderMap,
        request: &impl Message,
    ) -> Result<A, Status> {
        let (sender, receiver) = self.open(path, metadata).await?;
        sender.send_only(request.encode_to_vec().into())?;
        receiver.single().await
    }

    /// Sends new calls to the next endpoint that works. Open calls continue.
    pub(crate) fn switch_endpoint(&self) {
        let mut state = self.shared.state();
        if let Some(next) = state.others().into_iter().next() {
            state.switch_to(next);
        }
    }

    /// Changes with each later switch. Lasting streams must then reopen, because the former endpoint is not probed.
    pub(super) fn switches(&self) -> watch::Receiver<()> {
        self.shared.state().switches.subscribe()
    }

    /// Replaces the endpoints. Invalid ones are ignored, and so is an empty list.
    pub fn set_endpoints(&self, mut endpoints: Vec<String>) {
        endpoints.retain(|endpoint| self.url(endpoint).is_ok());
        let Some(first) = endpoints.first() else { return };
        let mut state = self.shared.state();
        if !endpoints.contains(&state.current) {
            state.switch_to(first.clone());
        }
        state.endpoints = endpoints;
    }

    /// The endpoints, as they were given.
    pub(crate) fn endpoints(&self) -> Vec<String> {
        self.shared.state().endpoints.clone()
    }

    /// The URL of an endpoint.
    pub(crate) fn url(&self, endpoint: &str) -> Result<Url, String> {
        endpoint::parse(endpoint, self.shared.secure)
    }
}

/// The endpoints, and the connections to the current one.
#[derive(Debug)]
struct State {
    endpoints: Vec<String>,
    current: String,
    /// The connections to `current`.
    connections: Vec<Connection>,
    switches: watch::Sender<()>,
    /// When each endpoint last failed a probe, within [`Options::failure_wait`].
    failures: HashMap<String, Instant>,
}

impl State {
    fn with_room(&self) -> Option<&Connection> {
        self.connections.iter().find(|connection| connection.has_room())
    }

    /// The other endpoints, beginning after the current one. Those that have failed recently come last.
    fn others(&self) -> Vec<String> {
        let mut others: Vec<String> =
            self.endpoints.rsplit(|endpoint| *endpoint == self.current).flatten().cloned().collect();
        others.sort_by_key(|endpoint| self.failures.contains_key(endpoint));
        others
    }

    fn switch_to(&mut self, endpoint: String) {
        log::info!(from:% = self.current, to:% = endpoint; "switching to another endpoint");
        self.current = endpoint;
        self.connections.clear();
        self.switches.send_replace(());
    }

    /// Closes all idle connections but one.
    fn prune(&mut self) {
        let mut needs_spare = true;
        self.connections
            .retain(|each| each.open_calls() > 0 || (each.is_usable() && std::mem::take(&mut needs_spare)));
    }
}

/// The result of probing an endpoint that responds.
struct Probe {
    /// The connection, if the probe opened it.
    dialed: Option<Connection>,
    /// Whether the endpoint is a voter with a leader. Other members still serve some calls.
    healthy: bool,
}

#[derive(Debug)]
struct Shared {
    connector: Connector,
    secure: bool,
    settings: Settings,
    dial_timeout: Duration,
    write_timeout: Duration,
    failure_wait: Duration,
    state: Mutex<State>,
    /// A call waits for a connection.
    wanted: Notify,
    /// The waiting calls should try again.
    ready: Notify,
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Keeps a connection with room open: on demand, and once per [`PROBE_INTERVAL`]. Never returns.
    async fn maintain(self: Arc<Self>) {
        let mut backoff = BACKOFF_MIN;
        loop {
            if let Err(status) = self.choose_endpoint().await {
                // Logged once per outage.
                if backoff == BACKOFF_MIN {
                    log::warn!(error:% = status.message; "no endpoint is available; calls wait until one is");
                }
                sleep(backoff).await;
                backoff = (backoff * 2).min(BACKOFF_MAX);
                continue;
            }

            backoff = BACKOFF_MIN;
            self.ready.notify_waiters();
            let _ = timeout(PROBE_INTERVAL, self.wanted.notified()).await;
        }
    }

    /// Provides a connection with room to the best endpoint.
    async fn choose_endpoint(&self) -> Result<(), Status> {
        let (current, others, free, count) = {
            let mut state = self.state();
            state.prune();
            state.failures.retain(|_, at| at.elapsed() < self.failure_wait);
            (state.current.clone(), state.others(), state.with_room().cloned(), state.connections.len())
        };
        if free.is_some() && others.is_empty() {
            return Ok(());
        }

        // Healthy ranks above unhealthy, and that above unreachable. On a tie the current endpoint stays.
        let mut best = (&current, self.probe(&current, free).await);
        let silent = best.1.as_ref().is_err_and(|status| status.code == Code::DeadlineExceeded);
        let rank = |probed: &Result<Probe, Status>| probed.as_ref().ok().map(|probed| probed.healthy);
        for other in &others {
            if rank(&best.1) == Some(true) {
                break;
            }
            let probed = self.probe(other, None).await;
            if rank(&probed) > rank(&best.1) {
                best = (other, probed);
            }
        }

        let (endpoint, probed) = (best.0, best.1?);
        let mut state = self.state();
        // The endpoints have changed during the probes, so their result no longer applies.
        if state.current != current || !state.endpoints.contains(endpoint) {
            return Ok(());
        }
        if *endpoint != current {
            // Calls on a silent connection would otherwise wait until their deadline.
            if silent {
                state.connections.iter().for_each(Connection::abort);
            }
            state.switch_to(endpoint.clone());
        } else if probed.dialed.is_some() && count >= CONNECTIONS_MAX {
            return Err(unavailable("all connections are full; raise the members' --max-concurrent-streams"));
        }
        state.connections.extend(probed.dialed);
        Ok(())
    }

    /// Makes a call that needs no credentials, and that learners and members without a leader refuse.
    async fn probe(&self, endpoint: &str, existing: Option<Connection>) -> Result<Probe, Status> {
        let probe = async {
            let is_new = existing.is_none();
            let connection = match existing {
                Some(connection) => connection,
                None => self.dial(endpoint).await?,
            };

            let mut metadata = HeaderMap::new();
            metadata.insert("hasleader", HeaderValue::from_static("true"));
            let (sender, receiver) = connection.open("/grpc.health.v1.Health/Check", metadata)?;
            sender.send_only(Bytes::new())?;

            let unhealthy = [status::NO_LEADER, status::NOT_SUPPORTED_FOR_LEARNER];
            let healthy = match receiver.single::<()>().await {
                // The code of the learner's error differs between versions of etcd.
                Err(status) if unhealthy.iter().any(|known| known.message == status.message) => false,
                Err(status) if status.code == Code::Unavailable => return Err(status),
                _ => true,
            };
            Ok(Probe { dialed: is_new.then_some(connection), healthy })
        };

        let outcome = timeout(PROBE_TIMEOUT, probe).await.unwrap_or(Err(status::DEADLINE_EXCEEDED));
        if outcome.is_err() && !self.failure_wait.is_zero() {
            self.state().failures.insert(endpoint.to_owned(), Instant::now());
        }
        outcome
            .map_err(|status| Status { message: format!("{endpoint}: {}", status.message).into(), ..status })
    }

    async fn dial(&self, endpoint: &str) -> Result<Connection, Status> {
        let url = endpoint::parse(endpoint, self.secure).map_err(unavailable)?;
        let proxy = proxy_for_grpc(&url);
        let socket = self.connector.dial(&url, proxy.as_ref(), self.dial_timeout, self.write_timeout).await;
        Connection::start(socket.map_err(unavailable)?, Some(&url), self.settings.clone()).await
    }
}
