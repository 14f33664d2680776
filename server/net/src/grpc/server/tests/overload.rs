//! Tests the gRPC transport when memory is short: what waits, what goes first, and what is refused.

use tokio::sync::Semaphore;
use tokio::task::{JoinHandle, spawn_local};
use trilith_process::runtime::Tokio;
use trilith_proto::etcdserverpb::{RequestOp, TxnRequest};
use trilith_rpc::blocking;
use trilith_rpc::pool::Pools;

use super::*;
use crate::grpc::server::windows::{NARROW_BYTES, WIDE_BYTES};

const MIB: usize = 1 << 20;
/// The pools of this much memory have 4 MiB for calls, 2 MiB for requests and 3 MiB for responses.
const MEMORY: usize = 32 * MIB;
/// A connection may have one such request at a time, and the server two.
const LARGE: usize = 400_000;
const STATUS: &str = "/etcdserverpb.Maintenance/Status";

#[derive(Debug, Clone)]
struct Service {
    pools: &'static Pools,
    /// The `version` of each request whose handler has started.
    started: Arc<std::sync::Mutex<Vec<i64>>>,
    /// Each `Hold` call takes one permit before it responds.
    release: Arc<Semaphore>,
    others: TestRoutes,
}

impl Service {
    fn started(&self) -> Vec<i64> {
        self.started.lock().unwrap().clone()
    }
}

impl Routes for Service {
    fn route(&self, path: &str, call: Call) {
        let Service { started, release, .. } = self.clone();
        let start = move |request: &KeyValue| started.lock().unwrap().push(request.version);
        match path {
            "/t.T/Hold" | "/v3lockpb.Lock/Lock" => call.unary(async move |request: KeyValue| {
                start(&request);
                release.acquire().await.unwrap().forget();
                Ok(Response::of(&pair(0)))
            }),
            "/t.T/Get" => call.unary(async move |request: KeyValue| {
                start(&request);
                Ok(Response::of(&pair(60_000)))
            }),
            "/t.T/List" => call.unary(async move |request: KeyValue| {
                blocking::read(&Tokio, move || {
                    start(&request);
                    Ok(Response::of(&pair(1_000_000)))
                })
                .await
            }),
            "/etcdserverpb.KV/Txn" => call.unary(async |_: TxnRequest| Ok(Response::of(&pair(0)))),
            STATUS => self.others.route("/t.T/Echo", call),
            _ => self.others.route(path, call),
        }
    }
}

fn with_service<F: Future<Output = ()>>(test: impl FnOnce(SocketAddr, Service) -> F) {
    let pools = Box::leak(Box::new(Pools::new(MEMORY)));
    let release = Arc::new(Semaphore::new(0));
    let service = Service { pools, started: Arc::default(), release, others: TestRoutes::default() };
    let options = Options { pools, receive_limit: 4 * MIB, ..options() };
    with_routes(service.clone(), options, async |address, _| {
        test(address, service.clone()).await;
        // The test has dropped its clients.
        let pools = [&service.pools.calls, &service.pools.requests, &service.pools.responses];
        until(|| pools.iter().all(|pool| pool.used() == 0)).await;
    });
}

/// Connects, and waits until the client knows the server's settings.
async fn connect(address: SocketAddr) -> Client {
    let mut client = Client::connect(address).await;
    echo(&mut client, "/t.T/Echo").await;
    client
}

/// A round trip. Afterwards the server has seen everything that the client had sent before.
async fn echo(client: &mut Client, path: &str) {
    assert_eq!(client.call(path, &[], message(1)).await.responses, [message(1)]);
}

fn request(version: i64, value_bytes: usize) -> Bytes {
    Response::of(&KeyValue { version, ..pair(value_bytes) }).0
}

/// Sends a request as its window allows. Nothing reads the response yet.
async fn send(client: &mut Client, path: &str, headers: &[(&str, &str)], body: Bytes) -> ResponseFuture {
    let (response, mut stream) = client.start(path, headers).await;
    stream.send_data(body, true).unwrap();
    response
}

async fn call(client: &mut Client, path: &str, body: Bytes) -> JoinHandle<Outcome> {
    spawn_local(finish(send(client, path, &[], body).await))
}

async fn assert_all_succeed(calls: Vec<JoinHandle<Outcome>>) {
    for call in calls {
        assert_eq!(call.await.unwrap().code, 0);
    }
}

fn too_many_requests() -> Outcome {
    refused(Code::Unknown, "etcdserver: too many requests")
}

#[test]
fn a_large_request_gets_its_whole_window_once_it_has_memory() {
    with_service(async |address, service| {
        let mut client = connect(address).await;
        let exhausted = service.pools.requests.charge(2 * MIB);
        let (response, mut stream) = client.start("/t.T/Echo", &[]).await;
        let mut body = message(LARGE);
        stream.reserve_capacity(body.len());
        until(|| stream.capacity() > 0).await;
        assert_eq!(stream.capacity(), NARROW_BYTES);
        stream.send_data(body.split_to(NARROW_BYTES), false).unwrap();
        echo(&mut client, "/t.T/Echo").await;
        echo(&mut client, "/t.T/Echo").await;
        assert_eq!(stream.capacity(), 0);

        drop(exhausted);
        until(|| stream.capacity() > 0).await;
        assert_eq!(stream.capacity(), body.len());
        stream.send_data(body, true).unwrap();
        assert_eq!(finish(response).await.responses, [message(LARGE)]);
    });
}

#[test]
fn padding_does_not_use_up_a_window() {
    let frame = |kind: u8, flags: u8, stream: u8, payload: &[u8]| {
        [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags, 0, 0, 0, stream], payload].concat()
    };
    with_service(async |address, _| {
        let headers = frame(1, 4, 1, b"\x83\x86\x04\x09/t.T/Chat\x0f\x10\x10application/grpc");
        let padded = frame(0, 8, 1, &[&[200][..], &message(1), &[0; 200]].concat());
        let mut socket = TcpStream::connect(address).await.unwrap();
        socket.write_all(&[OPENING, &headers, &padded].concat()).await.unwrap();
        let update = frame(8, 0, 1, &((WIDE_BYTES - NARROW_BYTES) as u32).to_be_bytes());
        let mut received = Vec::new();
        while !received.windows(update.len()).any(|bytes| bytes == update) {
            assert_ne!(socket.read_buf(&mut received).await.unwrap(), 0);
        }
    });
}

#[test]
fn streams_work_beyond_their_credit_and_messages_beyond_the_pool() {
    with_service(async |address, _| {
        let mut client = connect(address).await;
        let (response, mut stream) = client.start("/t.T/Chat", &[]).await;
        let sizes = [[10_000; 20].as_slice(), &[LARGE, 5], &[10_000; 150], &[3 * MIB, 5]].concat();
        let messages: Vec<_> = sizes.into_iter().map(message).collect();
        stream.send_data(messages.concat().into(), true).unwrap();
        assert!(finish(response).await.responses == messages);
        assert!(client.call("/t.T/Echo", &[], message(3 * MIB)).await.responses == [message(3 * MIB)]);
    });
}

#[test]
fn connections_take_turns_with_large_requests_and_small_ones_pass() {
    with_service(async |address, service| {
        service.pools.requests.set_limit(1);
        let (mut busy, mut quiet) = (connect(address).await, connect(address).await);
        let mut calls = Vec::new();
        for _ in 0..20 {
            calls.push(call(&mut busy, "/t.T/Hold", request(1, LARGE)).await);
        }
        until(|| service.started() == [1]).await;
        calls.push(call(&mut quiet, "/t.T/Hold", request(2, LARGE)).await);
        for _ in 0..3 {
            echo(&mut busy, "/t.T/Echo").await;
            echo(&mut quiet, "/t.T/Echo").await;
        }
        assert_eq!(service.started(), [1]);

        service.release.add_permits(calls.len());
        assert_all_succeed(calls).await;
        assert_eq!(service.started()[..3], [1, 2, 1]);
    });
}

#[test]
fn calls_that_stay_open_hold_no_memory_of_requests() {
    with_service(async |address, service| {
        let mut client = connect(address).await;
        let mut calls = Vec::new();
        for _ in 0..3 {
            calls.push(call(&mut client, "/v3lockpb.Lock/Lock", request(1, LARGE)).await);
        }
        until(|| service.started().len() == 3).await;
        assert_eq!(service.pools.requests.used(), 0);
        service.release.add_permits(3);
        assert_all_succeed(calls).await;
    });
}

#[test]
fn stalled_uploads_give_way() {
    with_service(async |address, service| {
        let mut stalled = Vec::new();
        for _ in 0..2 {
            let mut client = connect(address).await;
            let (response, mut stream) = client.start("/t.T/Echo", &[]).await;
            stream.send_data(message(LARGE).slice(..100), false).unwrap();
            stalled.push((response, stream));
        }
        until(|| service.pools.requests.used() > 4 * LARGE).await;
        assert_eq!(connect(address).await.call("/t.T/Echo", &[], message(LARGE)).await.code, 0);

        let mut outcomes = Vec::new();
        for (response, mut stream) in stalled {
            let _ = stream.send_data(message(LARGE).slice(100..), true);
            outcomes.push(finish(response).await);
        }
        assert_eq!(outcomes.iter().filter(|outcome| **outcome == too_many_requests()).count(), 1);
        assert_eq!(outcomes.iter().filter(|outcome| outcome.code == 0).count(), 1);
    });
}

#[test]
fn a_queue_in_which_a_call_has_waited_in_vain_is_kept_short() {
    with_service(async |address, service| {
        let mut client = connect(address).await;
        let exhausted = service.pools.requests.charge(2 * MIB);
        let since = std::time::Instant::now();
        let late = send(&mut client, "/t.T/Hold", &[("grpc-timeout", "2S")], request(1, LARGE)).await;
        let patient = call(&mut client, "/t.T/Hold", request(2, LARGE)).await;
        assert_eq!(finish(late).await.code, Code::DeadlineExceeded as u16);
        assert_eq!(patient.await.unwrap(), too_many_requests());
        assert!((2..10).contains(&since.elapsed().as_secs()));

        drop(exhausted);
        assert_eq!(client.call("/t.T/Echo", &[], message(LARGE)).await.code, 0);
        assert!(service.started().is_empty());
    });
}

#[test]
fn a_call_whose_deadline_has_passed_never_starts() {
    with_service(async |address, service| {
        let mut client = connect(address).await;
        let late = send(&mut client, "/t.T/Get", &[("grpc-timeout", "1n")], request(1, 0)).await;
        assert_eq!(finish(late).await.code, Code::DeadlineExceeded as u16);
        assert!(service.started().is_empty());
    });
}

#[test]
fn a_flood_of_calls_is_read_as_fast_as_they_end() {
    with_service(async |address, service| {
        let mut client = connect(address).await;
        let mut calls = Vec::new();
        // Calls end at half the rate at which they arrive. Without a pause, 2,000 would take 8 MiB.
        for number in 0..4000 {
            calls.push(call(&mut client, "/t.T/Hold", request(1, 100)).await);
            service.release.add_permits(number % 2);
            tokio::task::yield_now().await;
            // The pool is short at 3 MiB, and the turn that crosses this mark brings some 300 calls.
            assert!(service.pools.calls.used() <= 5 * MIB, "{}", service.pools.calls.used());
        }
        assert!(service.pools.calls.used() > 2 * MIB);
        service.release.add_permits(2000);
        assert_all_succeed(calls).await;
    });
}

#[test]
fn calls_that_never_end_cause_refusals_only_for_the_ordinary_calls_of_their_connection() {
    with_service(async |address, service| {
        let mut greedy = connect(address).await;
        let mut responses = Vec::new();
        for _ in 0..2000 {
            responses.push(send(&mut greedy, "/t.T/Hold", &[], request(1, 100)).await);
            // Otherwise h2 sends the headers of all calls before any message.
            tokio::task::yield_now().await;
        }
        assert_eq!(finish(responses.pop().unwrap()).await, too_many_requests());
        assert!((700..1300).contains(&service.started().len()), "{}", service.started().len());
        echo(&mut greedy, STATUS).await;
        echo(&mut connect(address).await, "/t.T/Echo").await;
    });
}

#[test]
fn reads_pause_while_their_client_reads_no_responses() {
    with_service(async |address, service| {
        let mut client = connect(address).await;
        let mut responses = Vec::new();
        for _ in 0..100 {
            responses.push(send(&mut client, "/t.T/Get", &[], request(1, 0)).await);
        }
        responses.push(send(&mut client, STATUS, &[], message(1)).await);
        let status = responses.pop().unwrap().await.unwrap();
        assert!((5..=6).contains(&service.started().len()), "{}", service.started().len());

        drop(status);
        assert_all_succeed(responses.into_iter().map(|response| spawn_local(finish(response))).collect())
            .await;
    });
}

#[test]
fn one_stalled_connection_keeps_its_lists_and_leaves_room_for_others() {
    with_service(async |address, service| {
        let mut stalled = connect(address).await;
        let mut responses = Vec::new();
        for _ in 0..5 {
            responses.push(send(&mut stalled, "/t.T/List", &[], request(1, 0)).await);
        }
        until(|| service.started() == [1]).await;
        assert_eq!(connect(address).await.call("/t.T/List", &[], request(2, 0)).await.code, 0);
        assert_eq!(service.started(), [1, 2]);
        assert_all_succeed(responses.into_iter().map(|response| spawn_local(finish(response))).collect())
            .await;
    });
}

#[test]
fn stalled_downloads_give_way() {
    with_service(async |address, service| {
        let mut bodies = Vec::new();
        for _ in 0..3 {
            let response = send(&mut connect(address).await, "/t.T/List", &[], request(1, 0)).await;
            bodies.push(response.await.unwrap().into_body());
        }
        assert_eq!(connect(address).await.call("/t.T/List", &[], request(2, 0)).await.code, 0);
        assert!(service.pools.responses.used() <= 2 * MIB);

        let mut resets = Vec::new();
        for mut body in bodies {
            while let Some(chunk) = body.data().await {
                let Ok(chunk) = chunk.map_err(|error| resets.push(error.reason())) else { break };
                let _ = body.flow_control().release_capacity(chunk.len());
            }
        }
        resets.dedup();
        assert_eq!(resets, [Some(h2::Reason::ENHANCE_YOUR_CALM)]);
    });
}

#[test]
fn a_transaction_that_would_fill_the_memory_is_not_decoded() {
    with_service(async |address, _| {
        let mut client = connect(address).await;
        let txn = |ops| {
            Response::of(&TxnRequest { success: vec![RequestOp::default(); ops], ..Default::default() }).0
        };
        assert_eq!(client.call("/etcdserverpb.KV/Txn", &[], txn(5000)).await.code, 0);
        let outcome = client.call("/etcdserverpb.KV/Txn", &[], txn(50_000)).await;
        assert_eq!(outcome, refused(Code::InvalidArgument, "etcdserver: too many operations in txn request"));
    });
}

#[test]
fn clients_wait_for_the_memory_of_their_connection() {
    with_service(async |address, service| {
        let mut first = connect(address).await;
        service.pools.connections.set_limit(1);
        // The server may have reserved the next connection already.
        let spare = TcpStream::connect(address).await.unwrap();
        let mut waiting = std::pin::pin!(connect(address));
        for _ in 0..100 {
            tokio::select! {
                biased;
                _ = &mut waiting => panic!("served beyond the limit"),
                () = echo(&mut first, "/t.T/Echo") => {}
            }
        }
        service.pools.connections.set_limit(MIB);
        drop((waiting.await, spare));
    });
}
