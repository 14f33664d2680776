//! Distributed tracing (`--enable-distributed-tracing`): sends a span for each gRPC call to an OpenTelemetry
//! collector.
//!
//! Names, kinds and attributes of spans are etcd's, so dashboards for etcd work. If the client sends a trace id, the
//! call belongs to that trace, and is recorded if the client records it. Other calls are sampled at the rate of
//! `--distributed-tracing-sampling-rate`.
//!
//! No call waits for the collector. Spans that the collector does not accept in time are lost.

mod context;
mod export;
mod operation;

use std::hash::{BuildHasher, RandomState};
use std::net::SocketAddr;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use http::HeaderMap;
use tokio::sync::mpsc;
use trilith_proto::otlp::any_value::Value;
use trilith_proto::otlp::span::SpanKind;
use trilith_proto::otlp::status::StatusCode;
use trilith_proto::otlp::{self, AnyValue, KeyValue};
use trilith_rpc::status::{Code, Status};

use context::Parent;

pub use export::Exporter;

/// The `--distributed-tracing-sampling-rate` that records all calls.
pub const RATE_MAX: u32 = 1_000_000;

/// The settings of the flags that begin with `--distributed-tracing-`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Options {
    /// The collector's `host:port`.
    pub address: String,
    /// Name of the cluster in traces: the same for all members.
    pub service_name: String,
    /// Name of this member in traces; may be empty.
    pub instance_id: String,
    /// How many of a million calls without a trace id from the client are recorded.
    pub sampling_rate: u32,
}

/// Flags of a span beside those of its trace: whether it is known if the parent is remote, and whether the parent is
/// remote. Like etcd, Trilith sets both even for calls without a parent.
const KNOWS_PARENT: u32 = 0x100;
const HAS_REMOTE_PARENT: u32 = 0x200;

/// Names of gRPC's status codes, by number.
const CODES: [&str; 17] = [
    "OK",
    "CANCELLED",
    "UNKNOWN",
    "INVALID_ARGUMENT",
    "DEADLINE_EXCEEDED",
    "NOT_FOUND",
    "ALREADY_EXISTS",
    "PERMISSION_DENIED",
    "RESOURCE_EXHAUSTED",
    "FAILED_PRECONDITION",
    "ABORTED",
    "OUT_OF_RANGE",
    "UNIMPLEMENTED",
    "INTERNAL",
    "UNAVAILABLE",
    "DATA_LOSS",
    "UNAUTHENTICATED",
];

/// The part of the server that a span is about. Each part is an instrumentation scope of OpenTelemetry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Scope {
    /// A call, as the gRPC server sees it.
    Calls,
    /// The operation that a call performs.
    Operations,
}

/// A queue of ended spans for the exporter.
type Spans = mpsc::Sender<(Scope, otlp::Span)>;

/// Creates spans. There is one for the process, once tracing is enabled.
#[derive(Debug)]
struct Tracer {
    spans: Spans,
    sampling_rate: u32,
    /// Random keys for hashing `last_id`: the hashes are ids that differ from those of other members.
    ids: RandomState,
    last_id: AtomicU64,
}

static TRACER: OnceLock<Tracer> = OnceLock::new();

/// The span of a call in progress that is recorded.
#[derive(Debug)]
pub(crate) struct Span {
    tracer: &'static Tracer,
    span: otlp::Span,
    started: Instant,
}

/// Whether calls are traced.
pub(crate) fn is_on() -> bool {
    TRACER.get().is_some()
}

impl Tracer {
    fn id(&self) -> u64 {
        // Zero is not a valid id.
        self.ids.hash_one(self.last_id.fetch_add(1, Ordering::Relaxed)).max(1)
    }

    fn span_id(&self) -> Bytes {
        Bytes::copy_from_slice(&self.id().to_be_bytes())
    }

    fn trace_id(&self) -> [u8; 16] {
        (u128::from(self.id()) << 64 | u128::from(self.id())).to_be_bytes()
    }

    /// Decides by the trace id, as in etcd, so that all services make the same decision about a trace.
    fn is_sampled(&self, trace_id: [u8; 16]) -> bool {
        let random = u128::from_be_bytes(trace_id) as u64 >> 1;
        u128::from(random) < (u128::from(self.sampling_rate) << 63) / u128::from(RATE_MAX)
    }

    fn end(&self, scope: Scope, span: otlp::Span) {
        // If the collector is slow or unreachable, spans are lost, but calls are not delayed.
        let _ = self.spans.try_send((scope, span));
    }
}

impl Span {
    /// Begins the span of a call, or returns None if the call is not recorded. `server` is the address that the client
    /// connected to.
    pub(crate) fn begin(method: &str, headers: &HeaderMap, server: Option<SocketAddr>) -> Option<Box<Span>> {
        let tracer = TRACER.get()?;
        let parent = Parent::from_headers(headers);
        let trace_id = parent.as_ref().map_or_else(|| tracer.trace_id(), |parent| parent.trace_id);
        if !parent.as_ref().map_or_else(|| tracer.is_sampled(trace_id), Parent::is_sampled) {
            return None;
        }

        let name = method.trim_start_matches('/');
        let mut attributes = vec![attribute("rpc.method", name), attribute("rpc.system.name", "grpc")];
        if let Some(server) = server {
            attributes.push(attribute("server.address", &*server.ip().to_string()));
            attributes.push(attribute("server.port", i64::from(server.port())));
        }

        let parent_span_id = parent.as_ref().map(|parent| Bytes::copy_from_slice(&parent.span_id));
        let (flags, trace_state) = parent.map(|parent| (parent.flags, parent.state)).unwrap_or_default();
        let span = otlp::Span {
            trace_id: Bytes::copy_from_slice(&trace_id),
            span_id: tracer.span_id(),
            trace_state,
            parent_span_id: parent_span_id.unwrap_or_default(),
            name: name.to_owned(),
            kind: SpanKind::Server.into(),
            start_time_unix_nano: unix_nanos(),
            attributes,
            flags: u32::from(flags | context::SAMPLED) | KNOWS_PARENT | HAS_REMOTE_PARENT,
            ..otlp::Span::default()
        };
        Some(Box::new(Span { tracer, span, started: Instant::now() }))
    }

    /// Adds a child span for the operation that a unary call has performed. `took` is the time since the request
    /// arrived.
    pub(crate) fn add_operation(&self, method: &str, request: Bytes, took: Duration) {
        let Some((name, attributes)) = operation::describe(method, request) else { return };
        let end = self.end_time();
        let span = otlp::Span {
            trace_id: self.span.trace_id.clone(),
            span_id: self.tracer.span_id(),
            trace_state: self.span.trace_state.clone(),
            parent_span_id: self.span.span_id.clone(),
            name: name.to_owned(),
            kind: SpanKind::Internal.into(),
            start_time_unix_nano: end.saturating_sub(took.as_nanos() as u64),
            end_time_unix_nano: end,
            attributes,
            flags: self.span.flags & !HAS_REMOTE_PARENT,
            status: Some(otlp::Status::default()),
            ..otlp::Span::default()
        };
        self.tracer.end(Scope::Operations, span);
    }

    /// Ends the span with the status of its call.
    pub(crate) fn end(mut self, status: &Status) {
        // Errors of the client are not failures of the server.
        let is_failure = matches!(
            status.code,
            Code::Unknown
                | Code::DeadlineExceeded
                | Code::Unimplemented
                | Code::Internal
                | Code::Unavailable
                | Code::DataLoss
        );
        self.span.status = Some(match is_failure {
            true => {
                otlp::Status { code: StatusCode::Error.into(), message: status.message.clone().into_owned() }
            }
            false => otlp::Status::default(),
        });

        self.span.attributes.push(attribute("rpc.response.status_code", CODES[status.code as usize]));
        self.span.end_time_unix_nano = self.end_time();
        self.tracer.end(Scope::Calls, self.span);
    }

    /// The current time, computed from the span's start with a monotonic clock.
    fn end_time(&self) -> u64 {
        self.span.start_time_unix_nano + self.started.elapsed().as_nanos() as u64
    }
}

fn unix_nanos() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_nanos() as u64)
}

/// A span shows at most this many bytes of a client's key.
const TEXT_BYTES_MAX: usize = 1024;

fn attribute(key: &str, value: impl Into<Attribute>) -> KeyValue {
    KeyValue { key: key.to_owned(), value: Some(AnyValue { value: Some(value.into().0) }) }
}

/// The value of an attribute. Clients' keys are shown as text, even if they are binary.
struct Attribute(Value);

impl From<&str> for Attribute {
    fn from(text: &str) -> Attribute {
        Attribute(Value::StringValue(text.to_owned()))
    }
}

impl From<&Bytes> for Attribute {
    fn from(bytes: &Bytes) -> Attribute {
        Attribute(Value::StringValue(
            String::from_utf8_lossy(&bytes[..bytes.len().min(TEXT_BYTES_MAX)]).into_owned(),
        ))
    }
}

impl From<i64> for Attribute {
    fn from(number: i64) -> Attribute {
        Attribute(Value::IntValue(number))
    }
}

impl From<bool> for Attribute {
    fn from(is: bool) -> Attribute {
        Attribute(Value::BoolValue(is))
    }
}
