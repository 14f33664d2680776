//! Tests the gRPC transport with a raw h2 client: frames, statuses, limits, deadlines, slow readers, malformed input.

mod compressed;
mod overload;

use std::cell::RefCell;
use std::future::Future;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use h2::client::{ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use http::{HeaderMap, Request};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::LocalSet;
use trilith_proto::healthpb::HealthCheckResponse;
use trilith_proto::mvccpb::KeyValue;
use trilith_rpc::pool::{Pool, Pools};
use trilith_rpc::response::{Body, Parts, RangeSize, Response};
use trilith_rpc::status::{Code, Status};
use trilith_rpc::url::Url;

use super::{Call, Options, Requests, ResponseSender, Responses, Routes, Server, Stop, serve_local};
use crate::http::{Page, Pages, Site};

const LIMIT: usize = 100_000;

pub(super) fn options() -> Options {
    Options {
        receive_limit: LIMIT,
        slow_call: Duration::MAX,
        max_concurrent_streams: u32::MAX,
        keepalive_interval: Duration::from_secs(7200),
        keepalive_timeout: Duration::from_secs(20),
        ping_interval_min: Duration::from_secs(5),
        limits_pings_over_tls: true,
        idle_timeout: super::IDLE_TIMEOUT,
        max_connections: 1000,
        io_threads: 1,
        pools: trilith_process::memory::pools(),
    }
}

/// A test service that counts sent responses and dropped handlers.
#[derive(Debug, Clone, Default)]
struct TestRoutes {
    sent: Arc<AtomicUsize>,
    dropped: Arc<AtomicUsize>,
}

/// Counts its drop.
struct Guard(Arc<AtomicUsize>);

impl Drop for Guard {
    fn drop(&mut self) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}

/// A response in parts of 5,000 bytes. With `fails`, the fourth part is an error.
struct TestParts {
    frame_len: usize,
    rest: Bytes,
    fails: bool,
    made: Arc<AtomicUsize>,
    _guard: Guard,
}

impl std::fmt::Debug for TestParts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("TestParts")
    }
}

impl Parts for TestParts {
    fn message_len(&self) -> u64 {
        self.frame_len as u64 - 5
    }

    fn range_size(&self) -> RangeSize {
        RangeSize { pairs: 0, count: 0 }
    }

    fn next(&mut self) -> Option<Result<Bytes, Status>> {
        if self.rest.is_empty() {
            return None;
        }
        if self.made.fetch_add(1, Ordering::SeqCst) == 3 && self.fails {
            return Some(Err(Status::new(Code::DataLoss, "page 7 is damaged")));
        }
        Some(Ok(self.rest.split_to(self.rest.len().min(5000))))
    }
}

fn pair(value: usize) -> KeyValue {
    KeyValue { key: Bytes::from_static(b"k"), value: vec![1; value].into(), ..KeyValue::default() }
}

impl Routes for TestRoutes {
    fn route(&self, path: &str, call: Call) {
        let dropped = self.dropped.clone();
        let sent = self.sent.clone();
        match path {
            "/t.T/Echo" => call.unary(async |message: KeyValue| Ok(Response::of(&message))),
            "/t.T/Fail" => {
                call.unary(async |_: KeyValue| Err(Status::new(Code::NotFound, "100% gone: \u{e9}")))
            }
            "/t.T/Hang" => {
                call.unary(async move |_: KeyValue| {
                    let _guard = Guard(dropped);
                    sent.fetch_add(1, Ordering::SeqCst);
                    std::future::pending().await
                });
            }
            "/t.T/Parts" => call.unary_in_parts(async move |message: KeyValue| {
                let (rest, fails) = (Response::of(&message).0, message.lease != 0);
                let frame_len = rest.len();
                let parts = TestParts { frame_len, rest, fails, made: sent, _guard: Guard(dropped) };
                Ok(Body::Parts(Box::new(parts)))
            }),
            // Endless responses of 10,000 bytes.
            "/t.T/Flood" => {
                call.server_streaming(async move |_: KeyValue, responses: &mut Responses| {
                    let _guard = Guard(dropped);
                    while responses.send(Response::of(&pair(10_000))).await.is_ok() {
                        sent.fetch_add(1, Ordering::SeqCst);
                    }
                    Ok(())
                });
            }
            // 300 responses of 10,000 bytes. Of the pool, a stalled stream may keep a ninth of 8 MiB.
            "/t.T/Queue" => call.server_streaming(async move |_: KeyValue, responses: &mut Responses| {
                let mut sender = ResponseSender::new(responses, &Pool::new(16 << 20));
                for number in 0..300 {
                    sender.queue(vec![Response::of(&pair(10_000 + number)).into()]).await?;
                    sent.fetch_add(1, Ordering::SeqCst);
                }
                Ok(())
            }),
            "/t.T/Chat" => call.streaming(async |requests: &mut Requests, responses: &mut Responses| {
                while let Some(message) = requests.next::<KeyValue>().await? {
                    let _ = responses.send(Response::of(&message)).await;
                }
                Err(Status::new(Code::Aborted, "bye"))
            }),
            "/grpc.health.v1.Health/Watch" => {
                call.server_streaming(async |_: KeyValue, responses: &mut Responses| {
                    let _ = responses.send(Response::of(&HealthCheckResponse { status: 1 })).await;
                    std::future::pending().await
                })
            }
            other => call.refuse(super::no_such_method(other)),
        }
    }
}

/// The result of a call as the client sees it.
#[derive(Debug, PartialEq, Eq)]
struct Outcome {
    http: u16,
    code: u16,
    message: String,
    responses: Vec<Bytes>,
}

struct Client(SendRequest<Bytes>);

impl Client {
    async fn connect(address: SocketAddr) -> Client {
        Client::over(TcpStream::connect(address).await.unwrap()).await
    }

    async fn over(io: impl AsyncRead + AsyncWrite + Unpin + 'static) -> Client {
        // By default, h2 takes a burst of small responses for an attack.
        let (send, connection) =
            h2::client::Builder::new().data_frame_budget(1 << 30).handshake(io).await.unwrap();
        tokio::task::spawn_local(async move {
            let _ = connection.await;
        });
        Client(send)
    }

    async fn start(&mut self, path: &str, headers: &[(&str, &str)]) -> (ResponseFuture, SendStream<Bytes>) {
        let mut request = Request::post(format!("http://h{path}"));
        if !headers.iter().any(|(name, _)| *name == "content-type") {
            request = request.header("content-type", "application/grpc");
        }
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let mut ready = self.0.clone().ready().await.unwrap();
        ready.send_request(request.body(()).unwrap(), false).unwrap()
    }

    async fn call(&mut self, path: &str, headers: &[(&str, &str)], body: Bytes) -> Outcome {
        let (response, mut stream) = self.start(path, headers).await;
        // The server may have answered and closed the stream before it saw the body.
        let _ = send_all(&mut stream, body).await;
        finish(response).await
    }
}

async fn send_all(stream: &mut SendStream<Bytes>, mut body: Bytes) -> Result<(), h2::Error> {
    while !body.is_empty() {
        stream.reserve_capacity(body.len());
        match std::future::poll_fn(|cx| stream.poll_capacity(cx)).await {
            Some(granted) => stream.send_data(body.split_to(granted?.min(body.len())), false)?,
            None => return Ok(()),
        }
    }
    stream.send_data(Bytes::new(), true)
}

async fn finish(response: ResponseFuture) -> Outcome {
    let (head, mut body) = response.await.unwrap().into_parts();
    let mut bytes = BytesMut::new();
    while let Some(chunk) = body.data().await {
        let chunk = chunk.unwrap();
        body.flow_control().release_capacity(chunk.len()).unwrap();
        bytes.extend_from_slice(&chunk);
    }
    let trailers = body.trailers().await.unwrap().unwrap_or_else(|| head.headers.clone());
    let text = |headers: &HeaderMap, name: &str| {
        headers.get(name).map_or(String::new(), |value| value.to_str().unwrap().to_owned())
    };
    assert_eq!(text(&head.headers, "content-type"), "application/grpc");
    let mut responses = Vec::new();
    while !bytes.is_empty() {
        let len = u32::from_be_bytes(bytes[1..5].try_into().unwrap()) as usize;
        // The last message may be truncated.
        responses.push(bytes.split_to((5 + len).min(bytes.len())).freeze());
    }
    Outcome {
        http: head.status.as_u16(),
        code: text(&trailers, "grpc-status").parse().unwrap(),
        message: text(&trailers, "grpc-message"),
        responses,
    }
}

/// Runs a server and a test against it, on one thread; the server must end after the test.
fn with_server<F: Future<Output = ()>>(
    io_threads: usize,
    test: impl FnOnce(SocketAddr, TestRoutes, watch::Sender<bool>) -> F,
) {
    with_options(Options { io_threads, ..options() }, test);
}

fn with_options<F: Future<Output = ()>>(
    options: Options,
    test: impl FnOnce(SocketAddr, TestRoutes, watch::Sender<bool>) -> F,
) {
    let routes = TestRoutes::default();
    with_routes(routes.clone(), options, |address, stop| test(address, routes, stop));
}

fn with_routes<F: Future<Output = ()>>(
    routes: impl Routes,
    options: Options,
    test: impl FnOnce(SocketAddr, watch::Sender<bool>) -> F,
) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    LocalSet::new().block_on(&runtime, async {
        let server = Server::bind(vec![(Url::parse("http://127.0.0.1:0").unwrap(), None)], false).unwrap();
        let address = server.local_addrs().unwrap()[0];
        let (stop, stopped) = Stop::new();
        let running = tokio::task::spawn_local(server.run(routes, options, stopped));
        tokio::time::timeout(Duration::from_secs(300), test(address, stop.clone())).await.unwrap();
        stop.send_replace(true);
        tokio::time::timeout(Duration::from_secs(10), running).await.unwrap().unwrap().unwrap();
    });
}

fn message(value: usize) -> Bytes {
    Response::of(&pair(value)).0
}

fn refused(code: Code, message: &str) -> Outcome {
    Outcome { http: 200, code: code as u16, message: message.to_owned(), responses: vec![] }
}

/// Yields to other tasks until the condition holds.
async fn until(condition: impl Fn() -> bool) {
    while !condition() {
        tokio::task::yield_now().await;
    }
}

#[test]
fn unary_calls_on_one_and_on_several_threads() {
    for io_threads in [1, 3] {
        with_server(io_threads, async |address, _, _| {
            for _ in 0..io_threads {
                let mut client = Client::connect(address).await;
                for size in [0, 1, 20_000, 99_000] {
                    let outcome = client.call("/t.T/Echo", &[], message(size)).await;
                    assert_eq!(outcome, Outcome { responses: vec![message(size)], ..refused(Code::Ok, "") });
                }
                let outcome = client.call("/t.T/Fail", &[], message(0)).await;
                assert_eq!(outcome, refused(Code::NotFound, "100%25 gone: %C3%A9"));
            }
        });
    }
}

#[test]
fn calls_from_within_the_process_need_no_socket() {
    with_server(1, async |_, routes, _| {
        let (near, far) = tokio::io::duplex(1 << 16);
        let (_stop, stopped) = Stop::new();
        let serving = tokio::task::spawn_local(serve_local(far, routes, None, options(), stopped));
        let mut client = Client::over(near).await;
        let outcome = client.call("/t.T/Echo", &[], message(90_000)).await;
        assert_eq!(outcome.responses, [message(90_000)]);
        drop(client);
        serving.await.unwrap();
    });
}

#[test]
fn a_response_in_parts_is_one_message() {
    with_server(1, async |address, routes, _| {
        let mut client = Client::connect(address).await;
        let outcome = client.call("/t.T/Parts", &[], message(99_000)).await;
        assert_eq!(outcome, Outcome { responses: vec![message(99_000)], ..refused(Code::Ok, "") });
        assert_eq!(routes.sent.load(Ordering::SeqCst), 20);
    });
}

#[test]
fn a_sender_queues_its_allowance_without_waiting_for_the_window() {
    with_server(1, async |address, routes, _| {
        let mut client = Client::connect(address).await;
        let (response, mut stream) = client.start("/t.T/Queue", &[]).await;
        send_all(&mut stream, message(0)).await.unwrap();
        let sent = || routes.sent.load(Ordering::SeqCst);
        until(|| sent() > 0).await;
        // The client's window takes six responses.
        assert!((85..100).contains(&sent()), "{} responses in one turn", sent());

        let expected: Vec<_> = (0..300).map(|number| message(10_000 + number)).collect();
        assert!(finish(response).await.responses == expected);
    });
}

#[test]
fn a_failed_part_ends_the_response_with_an_error() {
    with_server(1, async |address, _, _| {
        let mut client = Client::connect(address).await;
        let fails = Response::of(&KeyValue { lease: 1, ..pair(99_000) }).0;
        let outcome = client.call("/t.T/Parts", &[], fails.clone()).await;
        assert_eq!(
            outcome,
            Outcome {
                responses: vec![fails.slice(..15_000)],
                ..refused(Code::DataLoss, "page 7 is damaged")
            }
        );
    });
}

#[test]
fn parts_follow_flow_control() {
    with_server(1, async |address, routes, _| {
        let mut client = Client::connect(address).await;
        // In the second round, `pass_deadline` drops one more handler.
        for (end, dropped) in [("canceled", 1), ("late", 3)] {
            routes.sent.store(0, Ordering::SeqCst);
            let headers: &[(&str, &str)] = if end == "late" { &[DEADLINE] } else { &[] };
            let (response, mut stream) = client.start("/t.T/Parts", headers).await;
            let large = message(95_000);
            send_all(&mut stream, large.clone()).await.unwrap();
            // The server may fill the window of 65,535 bytes, send one more part and prepare another.
            until(|| routes.sent.load(Ordering::SeqCst) >= 15).await;
            for _ in 0..1000 {
                tokio::task::yield_now().await;
            }
            assert!(routes.sent.load(Ordering::SeqCst) <= 16, "it runs ahead of its client");
            if end == "canceled" {
                drop((response.await.unwrap(), stream));
            } else {
                // A message that has begun is sent to its end. A client whose deadline has passed cancels.
                pass_deadline(&mut client).await;
                let outcome = finish(response).await;
                assert_eq!(outcome, Outcome { responses: vec![large], ..refused(Code::Ok, "") });
            }
            until(|| routes.dropped.load(Ordering::SeqCst) == dropped).await;
        }
    });
}

const DEADLINE: (&str, &str) = ("grpc-timeout", "1S");

/// Waits until the deadlines of all earlier calls have passed, by letting a new call time out.
async fn pass_deadline(client: &mut Client) {
    let late = client.call("/t.T/Hang", &[DEADLINE], message(0)).await;
    assert_eq!(late, refused(Code::DeadlineExceeded, "context deadline exceeded"));
}

#[test]
fn a_stream_whose_deadline_passes_ends_after_a_whole_message() {
    with_server(1, async |address, routes, _| {
        let mut client = Client::connect(address).await;
        let (response, mut stream) = client.start("/t.T/Flood", &[DEADLINE]).await;
        send_all(&mut stream, message(0)).await.unwrap();
        // The window is 65,535 bytes: the seventh response is on its way.
        until(|| routes.sent.load(Ordering::SeqCst) == 6).await;
        pass_deadline(&mut client).await;
        let outcome = finish(response).await;
        let late = refused(Code::DeadlineExceeded, "context deadline exceeded");
        assert_eq!(outcome, Outcome { responses: vec![message(10_000); 7], ..late });
    });
}

/// Z1: an oversized message gets gRPC's own error, as do other invalid calls.
#[test]
fn invalid_calls_get_standard_grpc_errors() {
    with_server(1, async |address, _, _| {
        let mut client = Client::connect(address).await;
        for (path, text) in [
            ("/t.T/Nope", "unknown service t.T"),
            ("/etcdserverpb.KV/Nope", "unknown method Nope for service etcdserverpb.KV"),
            ("/Nope", "malformed method name: \"/Nope\""),
        ] {
            assert_eq!(client.call(path, &[], message(0)).await, refused(Code::Unimplemented, text));
        }
        let outcome = client.call("/t.T/Echo", &[("content-type", "text/html")], message(0)).await;
        let text = "invalid gRPC request content-type \"text/html\"";
        assert_eq!(outcome, Outcome { http: 415, ..refused(Code::InvalidArgument, text) });
        let outcome = client.call("/t.T/Echo", &[("grpc-encoding", "snappy")], message(0)).await;
        assert_eq!(
            outcome,
            refused(Code::Unimplemented, "grpc: Decompressor is not installed for grpc-encoding \"snappy\"")
        );
        let outcome = client.call("/t.T/Echo", &[("grpc-timeout", "soon")], message(0)).await;
        assert_eq!(
            outcome,
            Outcome { http: 400, ..refused(Code::Internal, "malformed grpc-timeout: \"soon\"") }
        );
        let outcome = client.call("/t.T/Echo", &[], message(LIMIT)).await;
        let len = message(LIMIT).len() - 5;
        let text = format!("grpc: received message larger than max ({len} vs. {LIMIT})");
        assert_eq!(outcome, refused(Code::ResourceExhausted, &text));
        let outcome = client.call("/t.T/Echo", &[], Bytes::from_static(&[0, 0, 0, 0, 2, 0xff, 0xff])).await;
        assert_eq!(outcome.code, Code::Internal as u16);
        assert!(outcome.message.starts_with("grpc: error unmarshalling request: "), "{}", outcome.message);
        let outcome = client.call("/t.T/Echo", &[], Bytes::from_static(&[0, 0, 0])).await;
        assert_eq!(outcome, refused(Code::Internal, "unexpected EOF"));
        // The connection still works.
        assert_eq!(client.call("/t.T/Echo", &[], message(3)).await.responses, [message(3)]);
    });
}

/// Z9: an expired deadline is reported with gRPC's own status.
#[test]
fn deadline_and_cancel_drop_the_handler() {
    with_server(1, async |address, routes, _| {
        let mut client = Client::connect(address).await;
        let outcome = client.call("/t.T/Hang", &[DEADLINE], message(0)).await;
        assert_eq!(outcome, refused(Code::DeadlineExceeded, "context deadline exceeded"));
        assert_eq!(routes.dropped.load(Ordering::SeqCst), 1);

        let (response, mut stream) = client.start("/t.T/Hang", &[]).await;
        send_all(&mut stream, message(0)).await.unwrap();
        until(|| routes.sent.load(Ordering::SeqCst) == 2).await;
        stream.send_reset(h2::Reason::CANCEL);
        drop(response);
        until(|| routes.dropped.load(Ordering::SeqCst) == 2).await;

        let (_response, mut stream) = client.start("/t.T/Hang", &[]).await;
        send_all(&mut stream, message(0)).await.unwrap();
        until(|| routes.sent.load(Ordering::SeqCst) == 3).await;
        drop((client, _response, stream));
        until(|| routes.dropped.load(Ordering::SeqCst) == 3).await;
    });
}

#[test]
fn bidirectional_stream_runs_until_half_close() {
    with_server(1, async |address, _, _| {
        let mut client = Client::connect(address).await;
        let (response, mut stream) = client.start("/t.T/Chat", &[]).await;
        for size in [1, 2, 30_000] {
            let mut body = message(size);
            while !body.is_empty() {
                stream.send_data(body.split_to(body.len().min(7000)), false).unwrap();
            }
        }
        stream.send_data(Bytes::new(), true).unwrap();
        let outcome = finish(response).await;
        let responses = vec![message(1), message(2), message(30_000)];
        assert_eq!(outcome, Outcome { responses, ..refused(Code::Aborted, "bye") });
    });
}

#[test]
fn slow_reader_blocks_only_its_stream_with_bounded_memory() {
    with_server(1, async |address, routes, _| {
        let mut client = Client::connect(address).await;
        let (response, mut stream) = client.start("/t.T/Flood", &[]).await;
        send_all(&mut stream, message(0)).await.unwrap();
        let mut body: RecvStream = response.await.unwrap().into_body();
        // The client does not read, so the handler can send only one window of 64 KiB.
        let mut other = Client::connect(address).await;
        for _ in 0..50 {
            assert_eq!(other.call("/t.T/Echo", &[], message(5)).await.responses, [message(5)]);
        }
        let sent = routes.sent.load(Ordering::SeqCst);
        assert!((1..=7).contains(&sent), "{sent} responses sent to a client that does not read");
        // The handler resumes when the client reads, and is dropped when it disconnects.
        let mut read = 0;
        while read < 1_000_000 {
            let chunk = body.data().await.unwrap().unwrap();
            body.flow_control().release_capacity(chunk.len()).unwrap();
            read += chunk.len();
        }
        assert!(routes.sent.load(Ordering::SeqCst) * 10_000 >= 900_000);
        drop((body, stream, client));
        until(|| routes.dropped.load(Ordering::SeqCst) == 1).await;
    });
}

#[test]
fn hostile_bytes_end_their_own_connection_only() {
    const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    with_server(1, async |address, _, _| {
        let mut good = Client::connect(address).await;
        let frames: [&[u8]; 6] = [
            // A length beyond all limits.
            &[0xff, 0xff, 0xff, 0, 0, 0, 0, 0, 1],
            // DATA on stream 0; HEADERS with broken HPACK; an even stream id; WINDOW_UPDATE of 0; SETTINGS of 5 bytes.
            &[0, 0, 1, 0, 0, 0, 0, 0, 0, 7],
            &[0, 0, 3, 1, 5, 0, 0, 0, 1, 0xff, 0xff, 0xff],
            &[0, 0, 1, 1, 5, 0, 0, 0, 2, 0x82],
            &[0, 0, 4, 8, 0, 0, 0, 0, 0, 0, 0, 0, 0],
            &[0, 0, 5, 4, 0, 0, 0, 0, 0, 1, 2, 3, 4, 5],
        ];
        for frame in frames {
            let mut socket = TcpStream::connect(address).await.unwrap();
            let mut bytes = PREFACE.to_vec();
            bytes.extend_from_slice(&[0, 0, 0, 4, 0, 0, 0, 0, 0]);
            bytes.extend_from_slice(frame);
            socket.write_all(&bytes).await.unwrap();
            // The server may send GOAWAY before it closes.
            let mut received = Vec::new();
            let _ = socket.read_to_end(&mut received).await;
            assert_eq!(good.call("/t.T/Echo", &[], message(1)).await.responses, [message(1)]);
        }
        for bytes in [&b"PRI * HTTP/1.0\r\n\r\n0123456789"[..], b"\x16\x03\x01\x02\x00", b"\0\0\0"] {
            let mut socket = TcpStream::connect(address).await.unwrap();
            socket.write_all(bytes).await.unwrap();
            let mut received = Vec::new();
            let _ = socket.read_to_end(&mut received).await;
            assert!(!received.starts_with(b"HTTP"), "{bytes:?}");
        }
        assert_eq!(good.call("/t.T/Echo", &[], message(1)).await.responses, [message(1)]);
    });
}

/// O4: the listener detects HTTP/1.1, which a gRPC-only port does not serve.
#[test]
fn grpc_only_port_closes_http1_connections() {
    with_server(1, async |address, _, _| {
        let mut socket = TcpStream::connect(address).await.unwrap();
        socket.write_all(b"GET /version HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
        let mut received = Vec::new();
        // The server closes with unread input, which may reset the connection.
        let _ = socket.read_to_end(&mut received).await;
        assert_eq!(received, b"");
    });
}

#[test]
fn a_stop_finishes_calls_and_ends_streams() {
    with_server(2, async |address, _, stop| {
        let watching = Rc::new(RefCell::new(Vec::new()));
        for _ in 0..2 {
            let mut client = Client::connect(address).await;
            let (response, mut stream) = client.start("/grpc.health.v1.Health/Watch", &[]).await;
            send_all(&mut stream, Response::of(&KeyValue::default()).0).await.unwrap();
            let body = response.await.unwrap().into_body();
            watching.borrow_mut().push((client, body));
        }
        stop.send_replace(true);
        for (_client, mut body) in watching.take() {
            let status = body.data().await.unwrap().unwrap();
            assert_eq!(&status[..], [0, 0, 0, 0, 2, 8, 1]);
            assert!(body.data().await.is_none());
            let trailers = body.trailers().await.unwrap().unwrap();
            assert_eq!(trailers["grpc-status"], "14");
            assert_eq!(trailers["grpc-message"], "etcdserver: server stopped");
        }
    });
}

#[test]
fn keepalive_timeout_closes_the_connection() {
    let (keepalive_interval, keepalive_timeout) = (Duration::from_millis(20), Duration::from_secs(2));
    let options = Options { keepalive_interval, keepalive_timeout, ..options() };
    with_options(options, async |address, _, _| {
        let mut good = Client::connect(address).await;
        let mut silent = TcpStream::connect(address).await.unwrap();
        let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
        silent.write_all(preface).await.unwrap();
        let mut received = Vec::new();
        silent.read_to_end(&mut received).await.unwrap();
        // SETTINGS, then a PING of 8 bytes among what followed.
        assert!(received.windows(5).any(|head| head == [0, 0, 8, 6, 0]), "{received:?}");
        assert_eq!(good.call("/t.T/Echo", &[], message(1)).await.responses, [message(1)]);
    });
}

/// The preface and empty settings, as a client opens a connection.
const OPENING: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// Z6: frequent pings get a GOAWAY with `too_many_pings`.
#[test]
fn too_many_pings_close_the_connection() {
    with_server(1, async |address, _, _| {
        let mut eager = TcpStream::connect(address).await.unwrap();
        eager.write_all(OPENING).await.unwrap();
        eager.write_all(&b"\0\0\x08\x06\0\0\0\0\0pingping".repeat(8)).await.unwrap();
        let mut received = Vec::new();
        eager.read_to_end(&mut received).await.unwrap();
        let why = b"\0\0\0\x0btoo_many_pings";
        assert!(received.ends_with(why), "{received:?}");

        // A client that receives data between its pings is not limited.
        let socket = TcpStream::connect(address).await.unwrap();
        let (send, mut connection) = h2::client::handshake(socket).await.unwrap();
        let mut pings = connection.ping_pong().unwrap();
        tokio::task::spawn_local(async move { connection.await.unwrap() });
        let mut client = Client(send);
        for _ in 0..20 {
            assert_eq!(client.call("/t.T/Echo", &[], message(1)).await.responses, [message(1)]);
            pings.ping(h2::Ping::opaque()).await.unwrap();
        }
    });
}

#[test]
fn clients_beyond_the_connection_limit_wait() {
    with_options(Options { max_connections: 2, io_threads: 2, ..options() }, async |address, _, _| {
        let (mut first, mut second) = (Client::connect(address).await, Client::connect(address).await);
        assert_eq!(second.call("/t.T/Echo", &[], message(1)).await.responses, [message(1)]);
        let mut third = Client::connect(address).await;
        let mut waiting = std::pin::pin!(third.call("/t.T/Echo", &[], message(3)));
        for _ in 0..100 {
            tokio::select! {
                biased;
                outcome = &mut waiting => panic!("served beyond the limit: {outcome:?}"),
                outcome = first.call("/t.T/Echo", &[], message(2)) => assert_eq!(outcome.responses, [message(2)]),
            }
        }
        drop(first);
        assert_eq!(waiting.await.responses, [message(3)]);
    });
}

#[test]
fn silent_connections_leave_their_memory_to_others() {
    let pools = &*Box::leak(Box::new(Pools::new(1 << 20)));
    with_options(Options { pools, ..options() }, async |address, _, _| {
        let mut silent = Vec::new();
        for _ in 0..pools.connections.limit() / (12 << 10) {
            silent.push(TcpStream::connect(address).await.unwrap());
        }

        let mut late = Client::over(silent.swap_remove(0)).await;
        assert_eq!(late.call("/t.T/Echo", &[], message(1)).await.responses, [message(1)]);
        let newcomer = async { Client::connect(address).await.call("/t.T/Echo", &[], message(2)).await };
        let outcome = tokio::time::timeout(Duration::from_secs(30), newcomer).await.unwrap();
        assert_eq!(outcome.responses, [message(2)]);
    });
}

/// Has no pages.
#[derive(Debug)]
struct EmptySite;

impl Site for EmptySite {
    fn page<'a>(&'a self, _: &'a http::request::Parts, _: bool) -> Option<Page<'a>> {
        None
    }

    fn authenticates_by_certificate(&self) -> bool {
        false
    }
}

#[test]
fn idle_connections_are_closed_only_when_their_port_is_full() {
    const IDLE_TIMEOUT: Duration = Duration::from_millis(20);
    async fn ask(socket: &mut TcpStream) {
        socket.write_all(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
        let mut response = Vec::new();
        while !response.ends_with(b"404 page not found\n") {
            assert_ne!(socket.read_buf(&mut response).await.unwrap(), 0);
        }
    }

    let options = Options { idle_timeout: IDLE_TIMEOUT, max_connections: 3, ..options() };
    with_routes(Pages::for_monitoring(EmptySite), options, async |address, _| {
        let connect = async || TcpStream::connect(address).await.unwrap();
        let (mut first, mut second) = (connect().await, connect().await);
        // Idle before the first request, and between two.
        for _ in 0..2 {
            tokio::time::timeout(5 * IDLE_TIMEOUT, first.read(&mut [0])).await.unwrap_err();
            ask(&mut first).await;
        }

        let _third = connect().await;
        assert_eq!(second.read(&mut [0]).await.unwrap(), 0);
    });
}
