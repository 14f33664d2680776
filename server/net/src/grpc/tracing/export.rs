//! Sends ended spans to the collector in batches, with OTLP over gRPC.

use std::hash::RandomState;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::timeout;
use trilith_proto::otlp::{
    ExportTraceServiceRequest, ExportTraceServiceResponse, InstrumentationScope, Resource, ResourceSpans,
    ScopeSpans, Span,
};
use trilith_tls::Settings;

use super::{Options, Scope, TRACER, Tracer, attribute};
use crate::grpc::client::failover::{self, Client};

/// The instrumentation scopes that etcd's spans have. Dashboards may filter by them.
const CALLS: &str = "go.opentelemetry.io/contrib/instrumentation/google.golang.org/grpc/otelgrpc";
const OPERATIONS: &str = "go.etcd.io/etcd";

const EXPORT: &str = "/opentelemetry.proto.collector.trace.v1.TraceService/Export";
/// Number of spans that can wait for the collector. Further ones are lost.
const QUEUED_SPANS_MAX: usize = 2048;
/// Largest number of spans in a request.
const BATCH_SPANS_MAX: usize = 512;
/// The longest that a span waits for others to fill its batch.
const BATCH_INTERVAL: Duration = Duration::from_secs(5);
/// Time limit for connecting to the collector, and for its answer to a request.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for sending the last spans when the member stops.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

type EndedSpan = (Scope, Span);

/// The task that sends spans.
#[derive(Debug)]
pub struct Exporter {
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

impl Exporter {
    /// Starts to trace calls. Must be called at most once per process.
    pub fn start(options: Options) -> Exporter {
        let (spans, ended) = mpsc::channel(QUEUED_SPANS_MAX);
        log::info!(collector = options.address.as_str(); "distributed tracing setup enabled");
        let (sampling_rate, ids) = (options.sampling_rate, RandomState::new());
        // If there is a tracer already, this exporter receives no spans.
        let _ = TRACER.set(Tracer { spans, sampling_rate, ids, last_id: AtomicU64::new(0) });
        let (stop, stopped) = oneshot::channel();
        Exporter { stop, task: spawn_local(run(options, ended, stopped)) }
    }

    /// Sends the remaining spans, for at most [`SHUTDOWN_TIMEOUT`].
    pub async fn stop(self) {
        // This fails only if the task has ended by itself, which it never does.
        let _ = self.stop.send(());
        let _ = timeout(SHUTDOWN_TIMEOUT, self.task).await;
    }
}

async fn run(options: Options, mut ended: mpsc::Receiver<EndedSpan>, mut stopped: oneshot::Receiver<()>) {
    let (mut client, mut is_losing) = (collector(&options.address), false);
    loop {
        let mut batch = Vec::new();
        let is_stopping = tokio::select! {
            () = gather(&mut ended, &mut batch) => false,
            _ = &mut stopped => true,
        };
        while let Ok(span) = ended.try_recv() {
            batch.push(span);
        }
        // `gather` waits for a span, so this happens only at a stop.
        if batch.is_empty() {
            return;
        }

        let count = batch.len();
        let response: Result<ExportTraceServiceResponse, _> =
            client.call(EXPORT, &request(&options, batch)).await;
        let lost = response.as_ref().map_or(count as i64, |response| {
            response.partial_success.as_ref().map_or(0, |refused| refused.rejected_spans)
        });

        // Logs when losses begin and when they end, not each one.
        if std::mem::replace(&mut is_losing, lost > 0) != is_losing {
            let (collector, error) = (options.address.as_str(), response.err().map(|status| status.message));
            match is_losing {
                true => {
                    log::warn!(collector, lost, error:?; "the collector did not accept all spans: the rest are lost")
                }
                false => log::info!(collector; "the collector accepts all spans again"),
            }
        }
        if is_stopping {
            return;
        }
    }
}

/// Waits for a span, and then until the batch is full or [`BATCH_INTERVAL`] has passed.
async fn gather(ended: &mut mpsc::Receiver<EndedSpan>, batch: &mut Vec<EndedSpan>) {
    batch.extend(ended.recv().await);
    let fill = async {
        while batch.len() < BATCH_SPANS_MAX && ended.recv_many(batch, BATCH_SPANS_MAX - batch.len()).await > 0
        {
        }
    };
    // On a timeout, the batch has the spans that arrived so far.
    let _ = timeout(BATCH_INTERVAL, fill).await;
}

/// The client of the collector. It uses no TLS, as in etcd.
fn collector(address: &str) -> Client {
    Client::new(failover::Options {
        endpoints: vec![address.to_owned()],
        secure: false,
        tls: Settings::default(),
        dial_timeout: EXPORT_TIMEOUT,
        request_timeout: EXPORT_TIMEOUT,
        keepalive_time: EXPORT_TIMEOUT,
        keepalive_timeout: EXPORT_TIMEOUT,
        user: None,
    })
}

fn request(options: &Options, batch: Vec<EndedSpan>) -> ExportTraceServiceRequest {
    let mut attributes = vec![attribute("service.name", &*options.service_name)];
    if !options.instance_id.is_empty() {
        attributes.insert(0, attribute("service.instance.id", &*options.instance_id));
    }

    let (calls, operations): (Vec<EndedSpan>, Vec<EndedSpan>) =
        batch.into_iter().partition(|(scope, _)| *scope == Scope::Calls);
    let scopes =
        [(CALLS, calls), (OPERATIONS, operations)].into_iter().filter(|(_, spans)| !spans.is_empty());
    let scope_spans = scopes.map(|(name, spans)| ScopeSpans {
        scope: Some(InstrumentationScope { name: name.to_owned(), ..InstrumentationScope::default() }),
        spans: spans.into_iter().map(|(_, span)| span).collect(),
        ..ScopeSpans::default()
    });

    let resource = Some(Resource { attributes });
    let scope_spans = scope_spans.collect();
    ExportTraceServiceRequest {
        resource_spans: vec![ResourceSpans { resource, scope_spans, ..ResourceSpans::default() }],
    }
}
