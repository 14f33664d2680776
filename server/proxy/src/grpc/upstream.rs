//! The proxy's connections to the cluster.
//!
//! All calls go to one endpoint, over as many connections as its stream limit requires. One task dials and probes, so
//! failover does not depend on any caller's deadline. If the endpoint is unreachable, silent, without a leader or
//! a learner, the task switches to a better one as soon as it finds one. No request is ever sent twice.

use std::sync::Arc;
use std::time::Duration;

use http::{HeaderMap, HeaderName};
use prost::Message;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use trilith_net::grpc::client::{
    Channel, ChannelOptions, Connection, Dialer, Endpoint, Keepalive, Receiver, Sender, Settings, endpoint,
};
use trilith_net::tls::{Connector, Handshakes};
use trilith_rpc::status::{Code, Status};
use trilith_rpc::url::Url;

/// Time between probes of the current endpoint, if there are others.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Time limit for connecting to an endpoint, and again for its response to a probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The default of [`Options::write_timeout`].
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_millis(500);
/// Members close the whole connection over much larger metadata.
const METADATA_BYTES_MAX: usize = 64 << 10;
/// What HTTP/2 adds to the size of each header.
const HEADER_OVERHEAD_BYTES: usize = 32;
/// The window of a call is at least one DATA frame, and at most a value of the default maximum size.
pub(super) const WINDOW_BYTES_MIN: usize = 16 << 10;
const WINDOW_BYTES_MAX: usize = 1536 << 10;
/// During a burst of calls, the windows are sized for at least this many.
const BURST_CALLS_MIN: usize = 1280;
/// The calls that may stay open and idle for any time.
const LASTING_PATHS: [&str; 5] = [
    "/etcdserverpb.Watch/Watch",
    "/etcdserverpb.Lease/LeaseKeepAlive",
    "/v3electionpb.Election/Observe",
    "/v3electionpb.Election/Campaign",
    "/v3lockpb.Lock/Lock",
];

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
    /// Limits the unread responses of one call; `None` adapts the limit to the memory and the number of calls.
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
            window_bytes: self.window_bytes.unwrap_or_else(|| window_bytes(BURST_CALLS_MIN)),
            lost: Status::new(Code::Unavailable, "grpc-proxy: the connection to the cluster was lost"),
        }
    }
}

/// The window with which this many stalled calls hold as much as a quarter of the budget. A proxy has room for twice
/// that outside the budget, because it has no store: once for crowded connections, and once for the others.
fn window_bytes(calls: usize) -> u32 {
    let total = trilith_process::memory::pools().budget().limit() / 4;
    (total / calls).clamp(WINDOW_BYTES_MIN, WINDOW_BYTES_MAX) as u32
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
        let adapts_windows = options.window_bytes.is_none();
        let Options { endpoints, tls, dial_timeout, write_timeout, failure_wait, .. } = options;

        let files = [&tls.cert_file, &tls.client_cert_file, &tls.trusted_ca_file];
        let secure = tls.insecure_skip_verify || files.iter().any(|file| !file.as_os_str().is_empty());
        let tls = trilith_tls::Settings { alpn: vec![b"h2".to_vec()], ..tls };
        let connector = Connector::new(tls, Handshakes::default());
        if secure {
            connector.check().map_err(|error| error.to_string())?;
        }

        let endpoints: Result<_, _> = endpoints.iter().map(|name| Endpoint::parse(name, secure)).collect();
        let write_timeout = write_timeout.or(Some(WRITE_TIMEOUT));
        let options = ChannelOptions {
            dialer: Dialer { connector, settings, socket_timeout: dial_timeout, write_timeout },
            probe_timeout: PROBE_TIMEOUT,
            failure_wait,
            is_monitored: true,
            ..ChannelOptions::default()
        };
        let channel = Channel::new(endpoints?, options).ok_or("no endpoints are given; set --endpoints")?;
        let shared = Arc::new(Shared {
            channel,
            secure,
            adapts_windows,
            small_calls: Arc::default(),
            opening_calls: Arc::default(),
            wanted: Notify::new(),
            ready: Notify::new(),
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

        let _opening = Arc::clone(&self.shared.opening_calls);
        loop {
            // Registered before the attempt, so that a connection which arrives in between is not missed.
            let ready = self.shared.ready.notified();
            self.shared.narrow_windows();
            let opened = match LASTING_PATHS.contains(&path) {
                true => self.shared.channel.try_open_lasting(path, metadata),
                false => self.shared.channel.try_open(path, metadata),
            };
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

    /// Marks one open call as never filling its window, until the result is dropped. Thousands of such calls then do
    /// not narrow the windows of the others.
    pub(super) fn count_small_call(&self) -> Arc<()> {
        Arc::clone(&self.shared.small_calls)
    }

    /// Sends new calls to the next endpoint that works. Open calls continue.
    pub(crate) fn switch_endpoint(&self) {
        self.shared.channel.switch_endpoint();
    }

    /// Changes with each later switch. Lasting streams must then reopen, because the former endpoint is not probed.
    pub(super) fn switches(&self) -> watch::Receiver<()> {
        self.shared.channel.switches()
    }

    /// Replaces the endpoints. Invalid ones are ignored, and so is an empty list.
    pub fn set_endpoints(&self, endpoints: Vec<String>) {
        let valid = endpoints.iter().flat_map(|name| Endpoint::parse(name, self.shared.secure));
        self.shared.channel.set_endpoints(valid.collect());
    }

    /// The endpoints, as they were given.
    pub(crate) fn endpoints(&self) -> Vec<String> {
        self.shared.channel.endpoints()
    }

    /// The URL of an endpoint.
    pub(crate) fn url(&self, endpoint: &str) -> Result<Url, String> {
        endpoint::parse(endpoint, self.shared.secure)
    }
}

#[derive(Debug)]
struct Shared {
    channel: Arc<Channel>,
    secure: bool,
    /// False if the size of the windows is fixed.
    adapts_windows: bool,
    /// Each call that never fills its window has a clone.
    small_calls: Arc<()>,
    /// Each call that is about to open has a clone. Thousands may wait for the next connection.
    opening_calls: Arc<()>,
    /// A call waits for a connection.
    wanted: Notify,
    /// The waiting calls should try again.
    ready: Notify,
}

impl Shared {
    /// Passes each connection to `resize`, with the number of calls that its window must allow for. One write can fill
    /// the windows of all observers and watches at once. Those on crowded connections do not slow down the others.
    fn resize_windows(&self, resize: impl Fn(&Connection, usize)) {
        if !self.adapts_windows {
            return;
        }

        let opening_calls = Arc::strong_count(&self.opening_calls) - 1;
        let mut all_calls = opening_calls;
        let mut uncrowded_calls = opening_calls;
        self.channel.for_each_connection(|connection| {
            all_calls += connection.open_calls();
            if !connection.is_crowded() {
                uncrowded_calls += connection.open_calls();
            }
        });

        let large_calls = all_calls.saturating_sub(Arc::strong_count(&self.small_calls) - 1);
        self.channel.for_each_connection(|connection| match connection.is_crowded() {
            true => resize(connection, large_calls),
            false => resize(connection, large_calls.min(uncrowded_calls)),
        });
    }

    /// Sizes the windows for some more calls than are open. A call receives one window per round trip.
    fn fit_windows(&self) {
        self.resize_windows(|connection, calls| {
            connection.set_window(window_bytes((2 * calls + 16).next_power_of_two()));
        });
    }

    /// Takes much smaller windows when the calls outgrow theirs. h2 changes them only once per round trip, so
    /// smaller steps could not follow a burst.
    fn narrow_windows(&self) {
        self.resize_windows(|connection, calls| {
            if connection.window_bytes() > window_bytes(calls.max(1)) {
                connection.set_window(window_bytes((2 * calls).next_power_of_two().max(BURST_CALLS_MIN)));
            }
        });
    }

    /// Keeps a connection with room open: on demand, and once per [`PROBE_INTERVAL`]. Never returns.
    async fn maintain(self: Arc<Self>) {
        let mut backoff = BACKOFF_MIN;
        loop {
            if self.channel.refresh().await.is_err() {
                sleep(backoff).await;
                backoff = (backoff * 2).min(BACKOFF_MAX);
                continue;
            }

            backoff = BACKOFF_MIN;
            self.fit_windows();
            self.ready.notify_waiters();
            let _ = timeout(PROBE_INTERVAL, self.wanted.notified()).await;
        }
    }
}
