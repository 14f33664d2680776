//! Metrics of gRPC calls: their number, status, messages and bytes, and the versions of clients.
//!
//! This code runs in every call, so it only adds to cells of the current thread. Durations are measured only with
//! `--metrics=extensive`.

use std::net::SocketAddr;
use std::sync::{Arc, LazyLock, OnceLock};

use http::HeaderMap;
use prometheus::proto::{Counter, Metric, MetricFamily};
use trilith_rpc::activity;
use trilith_rpc::status::{Code, Status};
use trilith_telemetry::metrics::cells::{Cells, DurationHistograms, Stopwatch, family, labels};
use trilith_telemetry::metrics::table::row;

use super::tracing::Span;

const METHODS_TABLE: &str = include_str!("../../../../proto/reference/rpcs.tsv");
/// Trilith's own service and its methods, which are all unary.
const INSPECT_SERVICE: &str = "trilithpb.Inspect";
const INSPECT_METHODS: [&str; 9] = [
    "Usage",
    "History",
    "Find",
    "Activity",
    "SlowRequests",
    "Watchers",
    "Overview",
    "Diagnose",
    "ListFaults",
];
/// These methods come first in the table, since they are called most often.
const FREQUENT_METHODS: [&str; 4] = ["Put", "Range", "Txn", "DeleteRange"];

const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// The cells of a method: calls started, messages received and sent, and calls ended by status code.
const STARTED: usize = 0;
const RECEIVED: usize = 1;
const SENT: usize = 2;
const HANDLED: usize = 3;
const CELLS_PER_METHOD: usize = HANDLED + CODES.len();

/// The number of client versions with their own count. Others count as unknown, because clients can send any string.
const VERSIONS_MAX: usize = 32;
const VERSION_BYTES_MAX: usize = 32;
const UNKNOWN: &str = "unknown";

struct Method {
    path: String,
    service: &'static str,
    name: &'static str,
    kind: &'static str,
}

static METHODS: LazyLock<Vec<Method>> = LazyLock::new(|| {
    let mut methods: Vec<Method> = METHODS_TABLE.lines().skip(1).map(method).collect();
    methods.extend(INSPECT_METHODS.map(|name| Method {
        path: format!("/{INSPECT_SERVICE}/{name}"),
        service: INSPECT_SERVICE,
        name,
        kind: "unary",
    }));
    methods.sort_by_key(|method| {
        FREQUENT_METHODS.iter().position(|name| *name == method.name).unwrap_or(usize::MAX)
    });
    methods
});

fn method(line: &'static str) -> Method {
    let columns: Vec<&str> = line.split('\t').collect();
    let (service, name) = (columns[0], columns[1]);
    let kind = match (columns[4], columns[5]) {
        ("y", "y") => "bidi_stream",
        ("y", _) => "client_stream",
        (_, "y") => "server_stream",
        _ => "unary",
    };
    Method { path: format!("/{service}/{name}"), service, name, kind }
}

/// Whether a member has a service of this name, such as `etcdserverpb.KV`.
pub(super) fn is_known_service(name: &str) -> bool {
    METHODS.iter().any(|method| method.service == name)
}

/// The counters of all calls of a server.
#[derive(Debug)]
pub struct CallMetrics {
    cells: Cells,
    received_bytes: usize,
    sent_bytes: usize,
    /// Client versions. Each has two cells: unary calls and streams.
    versions: [OnceLock<Box<str>>; VERSIONS_MAX],
    versions_at: usize,
    extensive: bool,
    times: DurationHistograms,
}

impl Default for CallMetrics {
    fn default() -> CallMetrics {
        CallMetrics::new(false)
    }
}

impl CallMetrics {
    /// Creates the counters. With `extensive`, durations are measured too.
    pub fn new(extensive: bool) -> CallMetrics {
        let all = METHODS.len() * CELLS_PER_METHOD;
        let values = |method: &Method| labels_of(method).map(str::to_owned).to_vec();
        let versions: [OnceLock<Box<str>>; VERSIONS_MAX] = Default::default();
        // The last slot counts unknown versions.
        let _ = versions[VERSIONS_MAX - 1].set(UNKNOWN.into());
        CallMetrics {
            cells: Cells::new(all + 2 + 2 * VERSIONS_MAX),
            received_bytes: all,
            sent_bytes: all + 1,
            versions,
            versions_at: all + 2,
            extensive,
            times: DurationHistograms::new(
                "grpc_server_handling_seconds",
                METHODS.iter().map(values).collect(),
            ),
        }
    }

    fn count_version(&self, headers: &HeaderMap, is_stream: bool) {
        let version = headers.get("client-api-version").and_then(|version| version.to_str().ok());
        let version = version.filter(|version| version.len() <= VERSION_BYTES_MAX).unwrap_or(UNKNOWN);
        let mut known = self.versions.iter();
        let slot = match version {
            UNKNOWN => None,
            _ => known.position(|known| &**known.get_or_init(|| version.into()) == version),
        };
        let slot = slot.unwrap_or(VERSIONS_MAX - 1);
        self.cells.add(self.versions_at + 2 * slot + usize::from(is_stream), 1);
    }

    fn sent(&self, method: usize, bytes: usize) {
        self.cells.add(method * CELLS_PER_METHOD + SENT, 1);
        self.cells.add(self.sent_bytes, bytes as u64);
    }

    /// Sums the cells of all threads, for `/metrics`.
    pub fn families(&self) -> Vec<MetricFamily> {
        let by_method = |name: &str, at: usize| {
            let row = row(name);
            let metrics = METHODS.iter().enumerate();
            let metrics = metrics.map(|(number, method)| {
                let labels = labels(row, &labels_of(method));
                counter(labels, self.cells.sum(number * CELLS_PER_METHOD + at))
            });
            family(row, metrics.collect())
        };

        let handled = row("grpc_server_handled_total");
        let ends = METHODS.iter().enumerate().flat_map(|(number, method)| {
            CODES.iter().enumerate().map(move |(code, name)| {
                let [kind, service, method] = labels_of(method);
                let count = self.cells.sum(number * CELLS_PER_METHOD + HANDLED + code);
                counter(labels(handled, &[kind, service, method, name]), count)
            })
        });
        let only = |name: &str, at: usize| family(row(name), vec![counter(Vec::new(), self.cells.sum(at))]);

        let requests = row("etcd_server_client_requests_total");
        let versions = self.versions.iter().enumerate().filter_map(|(at, known)| Some((at, known.get()?)));
        let versions = versions.flat_map(|(at, version)| {
            [("unary", 0), ("stream", 1)].map(|(kind, offset)| {
                let count = self.cells.sum(self.versions_at + 2 * at + offset);
                (count > 0).then(|| counter(labels(requests, &[kind, version]), count))
            })
        });

        let mut families = vec![
            by_method("grpc_server_started_total", STARTED),
            by_method("grpc_server_msg_received_total", RECEIVED),
            by_method("grpc_server_msg_sent_total", SENT),
            family(handled, ends.collect()),
            only("etcd_network_client_grpc_received_bytes_total", self.received_bytes),
            only("etcd_network_client_grpc_sent_bytes_total", self.sent_bytes),
            family(requests, versions.flatten().collect()),
        ];
        if self.extensive {
            families.push(self.times.family(true));
        }
        families
    }
}

fn labels_of(method: &Method) -> [&str; 3] {
    [method.kind, method.service, method.name]
}

fn counter(labels: Vec<prometheus::proto::LabelPair>, count: u64) -> Metric {
    let mut counter = Counter::default();
    counter.set_value(count as f64);
    let mut metric = Metric::from_label(labels);
    metric.set_counter(counter);
    metric
}

/// Counts one call. If it is dropped before [`CallRecorder::end`], the client has canceled the call. The default value
/// counts nothing.
#[derive(Debug, Default)]
pub(crate) struct CallRecorder(Option<Call>);

#[derive(Debug)]
struct Call {
    calls: Arc<CallMetrics>,
    method: usize,
    stopwatch: Option<Stopwatch>,
    /// The call's span, if the call is traced.
    span: Option<Box<Span>>,
}

impl CallRecorder {
    /// Counts the start of a call. Unknown methods are not counted.
    pub(crate) fn begin(calls: &Arc<CallMetrics>, path: &str) -> CallRecorder {
        let Some(method) = METHODS.iter().position(|method| method.path == path) else {
            return CallRecorder::default();
        };
        calls.cells.add(method * CELLS_PER_METHOD + STARTED, 1);
        let stopwatch = calls.extensive.then(Stopwatch::start);
        CallRecorder(Some(Call { calls: Arc::clone(calls), method, stopwatch, span: None }))
    }

    /// Starts tracing the call, if it is sampled. `server` is the address that the client called.
    pub(crate) fn trace(&mut self, headers: &HeaderMap, server: Option<SocketAddr>) {
        if let Some(call) = &mut self.0 {
            call.span = Span::begin(&METHODS[call.method].path, headers, server);
        }
    }

    /// The call's span, if the call is traced.
    pub(crate) fn span(&self) -> Option<&Span> {
        self.0.as_ref()?.span.as_deref()
    }

    /// Counts the client's version.
    pub(crate) fn count_version(&self, headers: &HeaderMap) {
        if let Some(call) = &self.0 {
            call.calls.count_version(headers, !self.is_unary());
        }
    }

    /// Whether the call has one request and one reply.
    pub(crate) fn is_unary(&self) -> bool {
        self.0.as_ref().is_some_and(|call| METHODS[call.method].kind == "unary")
    }

    /// `/package.Service/Method`. None if the call is not counted.
    pub(crate) fn method(&self) -> Option<&'static str> {
        self.0.as_ref().map(|call| &*METHODS[call.method].path)
    }

    /// Counts a received message of this size.
    pub(crate) fn received(&self, bytes: usize) {
        if let Some(call) = &self.0 {
            call.calls.cells.add(call.method * CELLS_PER_METHOD + RECEIVED, 1);
            call.calls.cells.add(call.calls.received_bytes, bytes as u64);
        }
    }

    /// A counter for the task that sends the call's responses.
    pub(crate) fn sending(&self) -> SendRecorder {
        SendRecorder(self.0.as_ref().map(|call| (Arc::clone(&call.calls), call.method)))
    }

    /// Counts a sent message of this size.
    pub(crate) fn sent(&self, bytes: usize) {
        if let Some(call) = &self.0 {
            call.calls.sent(call.method, bytes);
        }
    }

    /// Counts the end of the call.
    pub(crate) fn end(&mut self, status: &Status) {
        let Some(Call { calls, method, stopwatch, span }) = self.0.take() else { return };
        calls.cells.add(method * CELLS_PER_METHOD + HANDLED + status.code as usize, 1);
        if let Some(span) = span {
            span.end(status);
        }
        if let Some(mut stopwatch) = stopwatch {
            calls.times.observe(method, stopwatch.lap());
        }
    }
}

/// Counts the responses of a call.
#[derive(Debug, Default)]
pub(crate) struct SendRecorder(Option<(Arc<CallMetrics>, usize)>);

impl SendRecorder {
    /// Counts a sent message of this size.
    pub(crate) fn sent(&self, bytes: usize) {
        if let Some((calls, method)) = &self.0 {
            calls.sent(*method, bytes);
        }
        activity::note_sent(bytes);
    }
}

impl Drop for CallRecorder {
    fn drop(&mut self) {
        self.end(&Status::new(Code::Canceled, "context canceled"));
    }
}
