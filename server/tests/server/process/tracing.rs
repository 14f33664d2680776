//! Distributed tracing: the spans that an OpenTelemetry collector receives, compared with those of a real etcd.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::mpsc::{Receiver, Sender, channel};

use bytes::Bytes;
use h2::RecvStream;
use h2::server::SendResponse;
use http::{HeaderMap, Request, Response};
use prost::Message;
use trilith_proto::etcdserverpb as pb;
use trilith_proto::etcdserverpb::request_op::Request as Op;
use trilith_proto::otlp::any_value::Value;
use trilith_proto::otlp::{ExportTraceServiceRequest, ExportTraceServiceResponse, KeyValue, Span};
use trilith_testkit::free_address;

use crate::support::{Client, Member, block_on, frame, new_data_dir, start, start_real_etcd};

/// The trace id of the n-th call.
fn trace(call: u8) -> Vec<u8> {
    vec![call; 16]
}

/// The id of the client's span in every trace.
const CLIENT_SPAN: [u8; 8] = [0xab; 8];

/// A received span with its resource attributes and scope.
#[derive(Debug, Clone)]
struct ReceivedSpan {
    resource: Vec<String>,
    scope: String,
    span: Span,
}

/// An OTLP collector on its own thread.
struct Collector {
    address: SocketAddr,
    spans: Receiver<ReceivedSpan>,
}

impl Collector {
    fn start() -> Collector {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let address = listener.local_addr().unwrap();
        let (sender, spans) = channel();
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            tokio::task::LocalSet::new().block_on(&runtime, async {
                let listener = tokio::net::TcpListener::from_std(listener).unwrap();
                loop {
                    let (socket, _) = listener.accept().await.unwrap();
                    tokio::task::spawn_local(serve(socket, sender.clone()));
                }
            });
        });
        Collector { address, spans }
    }

    /// All spans received so far. Complete once the member has exited.
    fn spans(&self) -> Vec<ReceivedSpan> {
        self.spans.try_iter().collect()
    }
}

async fn serve(socket: tokio::net::TcpStream, spans: Sender<ReceivedSpan>) {
    let mut connection = h2::server::handshake(socket).await.unwrap();
    while let Some(Ok((request, respond))) = connection.accept().await {
        tokio::task::spawn_local(handle_export(request, respond, spans.clone()));
    }
}

async fn handle_export(
    request: Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
    spans: Sender<ReceivedSpan>,
) {
    let path = "/opentelemetry.proto.collector.trace.v1.TraceService/Export";
    assert_eq!(
        (request.uri().path(), &request.headers()["content-type"]),
        (path, &"application/grpc".parse().unwrap())
    );
    let (mut body, mut bytes) = (request.into_body(), Vec::new());
    while let Some(part) = body.data().await {
        let part = part.unwrap();
        body.flow_control().release_capacity(part.len()).unwrap();
        bytes.extend_from_slice(&part);
    }
    for of_resource in ExportTraceServiceRequest::decode(&bytes[5..]).unwrap().resource_spans {
        let resource: Vec<String> =
            of_resource.resource.unwrap().attributes.iter().map(render_attribute).collect();
        for of_scope in of_resource.scope_spans {
            let scope = of_scope.scope.unwrap().name;
            for span in of_scope.spans {
                spans.send(ReceivedSpan { resource: resource.clone(), scope: scope.clone(), span }).unwrap();
            }
        }
    }
    let head = Response::builder().header("content-type", "application/grpc").body(()).unwrap();
    let mut response = respond.send_response(head, false).unwrap();
    response.send_data(frame(&ExportTraceServiceResponse::default()), false).unwrap();
    response
        .send_trailers(HeaderMap::from_iter([("grpc-status".parse().unwrap(), "0".parse().unwrap())]))
        .unwrap();
}

fn render_attribute(attribute: &KeyValue) -> String {
    let value = match attribute.value.as_ref().and_then(|value| value.value.as_ref()).unwrap() {
        Value::StringValue(text) => format!("{text:?}"),
        Value::BoolValue(is) => is.to_string(),
        Value::IntValue(number) => number.to_string(),
    };
    format!("{}={value}", attribute.key)
}

/// Renders the deterministic parts of a span. The parent is identified by name.
fn describe(received: &ReceivedSpan, all: &[ReceivedSpan], server: SocketAddr) -> String {
    let Span { name, kind, flags, status, trace_id, trace_state, parent_span_id, .. } = &received.span;
    let parent = all.iter().find(|other| other.span.span_id == *parent_span_id);
    let parent = match parent {
        Some(parent) => parent.span.name.as_str(),
        None if *parent_span_id == CLIENT_SPAN[..] => "client",
        None => "none",
    };
    let attributes: Vec<String> = received.span.attributes.iter().map(render_attribute).collect();
    let attributes = attributes.join(" ").replace(&server.port().to_string(), "PORT");
    let trace = if parent == "none" { 0 } else { trace_id[0] };
    let status = status.clone().unwrap_or_default();
    format!(
        "{trace} {} {name} in {parent} kind={kind} flags={flags:#x} state={trace_state:?} {attributes} \
         status={} {:?} {}",
        received.scope,
        status.code,
        status.message,
        received.resource.join(" ")
    )
}

fn key(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

/// Calls of many kinds, each in a trace of its own.
async fn calls(address: SocketAddr) {
    let client = Client::connect(address).await;
    let mut call = 0;
    let mut next = |flags: &str| {
        call += 1;
        let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        let parent = format!("00-{}-{}-{flags}", hex(&trace(call)), hex(&CLIENT_SPAN));
        client.with("traceparent", &parent).with("tracestate", "a=1, b@c=2")
    };
    let put = pb::PutRequest { key: key("k"), value: key("v"), ..Default::default() };
    let range = pb::RangeRequest { key: key("k"), range_end: key("l"), limit: 3, ..Default::default() };
    let op = |request| pb::RequestOp { request: Some(request) };
    let txn = pb::TxnRequest {
        compare: vec![pb::Compare { key: key("k"), ..Default::default() }],
        success: vec![op(Op::RequestPut(put.clone())), op(Op::RequestRange(range.clone()))],
        failure: vec![],
    };
    let _: pb::PutResponse = next("01").call("/etcdserverpb.KV/Put", &put).await;
    let _: pb::RangeResponse = next("01").call("/etcdserverpb.KV/Range", &range).await;
    let _: pb::TxnResponse = next("01").call("/etcdserverpb.KV/Txn", &txn).await;
    let delete = pb::DeleteRangeRequest { key: key("k"), ..Default::default() };
    let _: pb::DeleteRangeResponse = next("03").call("/etcdserverpb.KV/DeleteRange", &delete).await;
    let grant = pb::LeaseGrantRequest { id: 77, ttl: 60 };
    let _: pb::LeaseGrantResponse = next("01").call("/etcdserverpb.Lease/LeaseGrant", &grant).await;
    let revoke = pb::LeaseRevokeRequest { id: 77 };
    let _: pb::LeaseRevokeResponse = next("01").call("/etcdserverpb.Lease/LeaseRevoke", &revoke).await;
    let compact = pb::CompactionRequest { revision: 2, physical: true };
    let _: pb::CompactionResponse = next("01").call("/etcdserverpb.KV/Compact", &compact).await;
    let _: pb::StatusResponse =
        next("01").call("/etcdserverpb.Maintenance/Status", &pb::StatusRequest {}).await;
    // An invalid request and an unknown method.
    let no_key =
        next("01").try_call::<_, pb::PutResponse>("/etcdserverpb.KV/Put", &pb::PutRequest::default()).await;
    assert_eq!(no_key.unwrap_err(), "3 etcdserver: key is not provided");
    next("01").try_call::<_, pb::PutResponse>("/etcdserverpb.KV/Pat", &put).await.unwrap_err();
    // A call that the client did not sample, and one without a trace.
    let _: pb::PutResponse = next("00").call("/etcdserverpb.KV/Put", &put).await;
    let _: pb::MemberListResponse =
        client.call("/etcdserverpb.Cluster/MemberList", &pb::MemberListRequest::default()).await;
}

/// Makes the calls, stops the member and returns the rendered spans.
fn trace_calls(collector: &Collector, member: Member) -> BTreeSet<String> {
    let address = member.address;
    block_on(calls(address));
    member.stop();
    let spans = collector.spans();
    assert!(
        spans.iter().all(|received| received.span.end_time_unix_nano >= received.span.start_time_unix_nano)
    );
    spans.iter().map(|received| describe(received, &spans, address)).collect()
}

fn flags(collector: SocketAddr, rate: u32) -> [String; 5] {
    [
        "--enable-distributed-tracing".to_owned(),
        format!("--distributed-tracing-address={collector}"),
        format!("--distributed-tracing-sampling-rate={rate}"),
        "--distributed-tracing-service-name=keys".to_owned(),
        "--distributed-tracing-instance-id=one".to_owned(),
    ]
}

fn ours(name: &str, rate: u32) -> BTreeSet<String> {
    let (dir, collector) = (new_data_dir(name), Collector::start());
    let flags = flags(collector.address, rate);
    let member = start(&dir, &flags.each_ref().map(String::as_str));
    trace_calls(&collector, member)
}

#[test]
fn each_recorded_call_is_a_span() {
    let spans = ours("tracing-all", 1_000_000);
    let call = "go.opentelemetry.io/contrib/instrumentation/google.golang.org/grpc/otelgrpc";
    let (state, resource) = ("state=\"a=1,b@c=2\"", "service.instance.id=\"one\" service.name=\"keys\"");
    let rpc = |method: &str, code: &str| {
        format!(
            "rpc.method={method:?} rpc.system.name=\"grpc\" server.address=\"127.0.0.1\" server.port=PORT \
             rpc.response.status_code={code:?}"
        )
    };
    let put = rpc("etcdserverpb.KV/Put", "OK");
    let refused = rpc("etcdserverpb.KV/Put", "INVALID_ARGUMENT");
    let list = rpc("etcdserverpb.Cluster/MemberList", "OK");
    for wanted in [
        format!(
            "1 {call} etcdserverpb.KV/Put in client kind=2 flags=0x301 {state} {put} status=0 \"\" {resource}"
        ),
        format!(
            "1 go.etcd.io/etcd put in etcdserverpb.KV/Put kind=1 flags=0x101 {state} key=\"k\" \
             status=0 \"\" {resource}"
        ),
        format!(
            "9 {call} etcdserverpb.KV/Put in client kind=2 flags=0x301 {state} {refused} status=0 \"\" {resource}"
        ),
        format!(
            "0 {call} etcdserverpb.Cluster/MemberList in none kind=2 flags=0x301 state=\"\" {list} \
             status=0 \"\" {resource}"
        ),
    ] {
        assert!(spans.contains(&wanted), "{wanted}\nis not among\n{spans:#?}");
    }
    // Ten sampled calls and seven child spans.
    assert_eq!(spans.len(), 17, "{spans:#?}");
}

#[test]
fn clients_decide_at_rate_0() {
    let spans = ours("tracing-none", 0);
    assert_eq!(spans.len(), 16, "{spans:#?}");
    assert!(!spans.iter().any(|span| span.contains("MemberList")), "{spans:#?}");
}

/// The collector's port is closed.
#[test]
fn calls_do_not_wait_for_a_collector() {
    let dir = new_data_dir("tracing-away");
    let flags = flags(free_address(), 1_000_000);
    let member = start(&dir, &flags.each_ref().map(String::as_str));
    block_on(async {
        let client = Client::connect(member.address).await;
        // More spans than the export queue holds.
        for _ in 0..3000 {
            client.put("k", "v").await;
        }
    });
    member.wait_for("the collector did not accept all spans");
    member.stop();
}

/// Span events are not compared: Trilith does not know their times.
#[test]
#[ignore = "needs a real etcd"]
fn a_real_etcd_sends_the_same_spans() {
    for rate in [0, 1_000_000] {
        let (dir, collector) = (new_data_dir("tracing-real"), Collector::start());
        let member = start_real_etcd(&dir, &flags(collector.address, rate));
        let (theirs, ours) = (trace_calls(&collector, member), ours("tracing-ours", rate));
        let only = |these: &BTreeSet<String>, others| these.difference(others).cloned().collect::<Vec<_>>();
        assert_eq!((only(&theirs, &ours), only(&ours, &theirs)), (vec![], vec![]), "only etcd's, only ours");
    }
}
