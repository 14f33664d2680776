//! Tests the gRPC transport when memory is short: what waits, what goes first, and what is refused.

use tokio::sync::Semaphore;
use tokio::task::{JoinHandle, spawn_local};
use trilith_process::runtime::Tokio;
use trilith_proto::etcdserverpb::{RequestOp, TxnRequest};
use trilith_rpc::blocking;
use trilith_rpc::pool::Pools;

use super::*;

const MIB: usize = 1 << 20;
/// This much memory has a budget of 4 MiB, which is short from 3 MiB on.
const MEMORY: usize = 4 * MIB * 16 / 5;
/// Four such requests make the budget short.
const LARGE: usize = 400_000;
const RENEWALS: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
const WATCH: &str = "/etcdserverpb.Watch/Watch";
const EVENT_BYTES: usize = 100_000;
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

    /// Serves a call like a watch stream with one large event.
    fn send_event(&self, call: Call) {
        let Service { pools, started, .. } = self.clone();
        call.server_streaming(async move |request: KeyValue, responses: &mut Responses| {
            let mut sender = ResponseSender::new(responses, pools.budget());
            started.lock().unwrap().push(request.version);
            sender.queue(vec![Response::of(&pair(EVENT_BYTES)).into()]).await?;
            sender.written().await;
            Ok(())
        });
    }
}

/// An endless response whose position takes half of the budget, like that of a huge transaction.
#[derive(Debug)]
struct CostlyParts;

impl Parts for CostlyParts {
    fn message_len(&self) -> u64 {
        1 << 30
    }

    fn held_bytes(&self) -> usize {
        2 * MIB
    }

    fn next(&mut self) -> Option<Result<Bytes, Status>> {
        Some(Ok(vec![0; 30_000].into()))
    }
}

/// A response with one item of half the budget. It checks that this is charged before it is built.
#[derive(Debug)]
struct LargeItem(&'static Pools);

impl Parts for LargeItem {
    fn message_len(&self) -> u64 {
        Response::of(&pair(2 * MIB)).message().len() as u64
    }

    fn item_bytes_max(&self) -> usize {
        2 * MIB
    }

    fn next(&mut self) -> Option<Result<Bytes, Status>> {
        (self.0.budget().used() >= 2 * MIB).then(|| Ok(Response::of(&pair(2 * MIB)).0))
    }
}

impl Routes for Service {
    fn route(&self, path: &str, call: Call) {
        let Service { pools, started, release, .. } = self.clone();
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
            "/t.T/Costly" => call.unary_in_parts(async |_: KeyValue| Ok(Body::Parts(Box::new(CostlyParts)))),
            "/t.T/Item" => {
                call.unary_in_parts(async move |_: KeyValue| Ok(Body::Parts(Box::new(LargeItem(pools)))))
            }
            "/etcdserverpb.KV/Txn" => call.unary(async |_: TxnRequest| Ok(Response::of(&pair(0)))),
            // A long read that lasts until it is released.
            "/t.T/Sort" => call.unary(async move |request: KeyValue| {
                start(&request);
                blocking::read(&Tokio, move || {
                    while release.available_permits() == 0 && blocking::spend(MIB) {
                        std::thread::yield_now();
                    }
                    Ok(Response::of(&pair(0)))
                })
                .await
            }),
            // Like a watch stream, which stops waiting for a request whenever it has an event.
            "/t.T/Busy" => call.streaming(async |requests: &mut Requests, _: &mut Responses| {
                loop {
                    if let Ok(next) =
                        tokio::time::timeout(Duration::from_millis(10), requests.next_bytes()).await
                    {
                        return next.map(drop);
                    }
                }
            }),
            // Counts the requests, once it is released.
            "/t.T/Count" => {
                call.streaming(async move |requests: &mut Requests, responses: &mut Responses| {
                    release.acquire().await.unwrap().forget();
                    let mut count = 0;
                    while requests.next_bytes().await?.is_some() {
                        count += 1;
                    }
                    let _ = responses.send(Response(request(count, 0))).await;
                    Ok(())
                })
            }
            // Like a RangeStream of very large values.
            "/t.T/Chunks" => {
                call.server_streaming(async move |request: KeyValue, responses: &mut Responses| {
                    loop {
                        let memory = responses.reserve_chunk(4 * MIB).await?;
                        if responses.send_chunk(vec![Response::of(&pair(LARGE)).into()], memory).is_err() {
                            return Ok(());
                        }
                        start(&request);
                    }
                })
            }
            WATCH => self.send_event(call),
            RENEWALS => self.others.route("/t.T/Chat", call),
            STATUS => self.others.route("/t.T/Echo", call),
            _ => self.others.route(path, call),
        }
    }
}

fn with_service<F: Future<Output = ()>>(test: impl FnOnce(SocketAddr, Service) -> F) {
    let pools: &Pools = Box::leak(Box::new(Pools::new(MEMORY)));
    let release = Arc::new(Semaphore::new(0));
    let service = Service { pools, started: Arc::default(), release, others: TestRoutes::default() };
    let options = Options { pools, receive_limit: 4 * MIB, ..options() };
    with_routes(service.clone(), options, async |address, _| {
        test(address, service.clone()).await;
        // The test has dropped its clients.
        until(|| pools.budget().used() == 0).await;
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

/// Starts a request of [`LARGE`] bytes on a new connection, and sends only its beginning.
async fn begin_upload(address: SocketAddr, bytes: usize) -> (ResponseFuture, SendStream<Bytes>) {
    let (response, mut stream) = connect(address).await.start("/t.T/Echo", &[]).await;
    stream.send_data(message(LARGE).slice(..bytes), false).unwrap();
    (response, stream)
}

#[test]
fn a_large_request_needs_no_window_update() {
    with_service(async |address, _| {
        let (_response, mut stream) = connect(address).await.start("/t.T/Echo", &[]).await;
        stream.reserve_capacity(LARGE);
        until(|| stream.capacity() > 0).await;
        assert_eq!(stream.capacity(), LARGE);
    });
}

#[test]
fn an_upload_is_not_charged_for_what_it_announces() {
    with_service(async |address, service| {
        let mut slow = Vec::new();
        for _ in 0..24 {
            slow.push(begin_upload(address, 5000).await);
        }
        assert_eq!(connect(address).await.call("/t.T/Echo", &[], message(LARGE)).await.code, 0);
        assert!(service.pools.budget().used() < MIB);
        for (response, mut stream) in slow {
            stream.send_data(message(LARGE).slice(5000..), true).unwrap();
            assert_eq!(finish(response).await.code, 0);
        }
    });
}

#[test]
fn a_partial_upload_is_charged_at_most_twice_what_has_arrived() {
    with_service(async |address, service| {
        let (mut client, sent) = (connect(address).await, LARGE * 3 / 10);
        let (_response, mut stream) = client.start("/t.T/Echo", &[]).await;
        stream.send_data(message(LARGE).slice(..sent), false).unwrap();
        // Streams take turns, so the longer request ends last.
        assert_eq!(client.call("/t.T/Busy", &[], message(LARGE)).await.code, 0);
        until(|| (sent..2 * sent).contains(&service.pools.budget().used())).await;
    });
}

#[test]
fn a_pause_ends_with_its_upload() {
    with_service(async |address, service| {
        let mut client = connect(address).await;
        let _exhausted = service.pools.budget().charge(5 * MIB);
        // A pause that ran to its limit would get the second upload refused.
        let (second, mut waiting) = client.start("/t.T/Echo", &[]).await;
        let (first, mut stream) = client.start("/t.T/Echo", &[("grpc-timeout", "100m")]).await;
        stream.send_data(message(LARGE).slice(..20_000), false).unwrap();
        assert_eq!(finish(first).await.code, Code::DeadlineExceeded as u16);

        let budget = service.pools.budget();
        until(|| budget.used() < 5 * MIB + 8000).await;
        waiting.send_data(message(LARGE), true).unwrap();
        until(|| budget.used() > 5 * MIB + 8000).await;
        budget.set_limit(16 * MIB);
        assert_eq!(finish(second).await.code, 0);
    });
}

#[test]
fn a_stalled_upload_on_a_busy_stream_gives_way() {
    with_service(async |address, _| {
        let (response, mut stream) = connect(address).await.start("/t.T/Busy", &[]).await;
        stream.send_data(message(2 * MIB).slice(..2 * MIB), false).unwrap();
        let outcome = finish(response).await;
        assert_eq!((outcome.code, outcome.message), (too_many_requests().code, too_many_requests().message));
    });
}

#[test]
fn long_reads_beyond_the_threads_of_their_connection_are_not_charged() {
    with_service(async |address, service| {
        service.pools.budget().set_limit(80 * MIB);
        let (mut client, mut calls) = (connect(address).await, Vec::new());
        for _ in 0..40 {
            calls.push(call(&mut client, "/t.T/Sort", request(1, 0)).await);
        }
        until(|| service.started().len() == calls.len()).await;
        assert_eq!(service.pools.budget().used() / MIB, blocking::CONNECTION_THREADS_MAX);
        service.release.add_permits(1);
        assert_all_succeed(calls).await;
    });
}

#[test]
fn a_half_read_stream_delays_no_read_of_its_connection() {
    with_service(async |address, service| {
        let mut client = connect(address).await;
        let _stream = send(&mut client, "/t.T/Chunks", &[], request(1, 0)).await;
        until(|| service.started() == [1, 1]).await;
        let list = send(&mut client, "/t.T/List", &[], request(2, 0)).await.await.unwrap();
        assert_eq!(list.headers().get("grpc-status"), None);
    });
}

#[test]
fn many_small_messages_wait_for_their_handler_and_are_charged() {
    with_service(async |address, service| {
        service.pools.budget().set_limit(64 * MIB);
        let (response, mut stream) = connect(address).await.start("/t.T/Count", &[]).await;
        let (small, count) = (message(1), 80_000);
        (1..=count).for_each(|number| stream.send_data(small.clone(), number == count).unwrap());
        until(|| service.pools.budget().used() >= count * small.len()).await;
        service.release.add_permits(1);
        assert_eq!(finish(response).await.responses, [request(count as i64, 0)]);
    });
}

#[test]
fn input_that_no_handler_takes_is_bounded_by_the_budget() {
    with_service(async |address, _| {
        for path in ["/t.T/Count", "/t.T/Hold"] {
            let outcome = call(&mut connect(address).await, path, message(1000).repeat(4000).into()).await;
            assert_eq!(outcome.await.unwrap(), too_many_requests());
        }
    });
}

#[test]
fn padding_does_not_use_up_a_window() {
    let frame = |kind: u8, flags: u8, stream: u8, payload: &[u8]| {
        [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags, 0, 0, 0, stream], payload].concat()
    };
    with_service(async |address, _| {
        let headers = frame(1, 4, 1, b"\x83\x86\x04\x0a/t.T/Count\x0f\x10\x10application/grpc");
        let padded = frame(0, 8, 1, &[&[255][..], &message(1), &[0; 255]].concat()).repeat(10_000);
        let mut socket = TcpStream::connect(address).await.unwrap();
        // The server first widens the window of the connection, and then restores that of the stream.
        for (stream, input) in [(0, OPENING), (1, &[frame(4, 1, 0, &[]), headers, padded].concat())] {
            socket.write_all(input).await.unwrap();
            let (update, mut received) = (frame(8, 0, stream, &[0; 4]), Vec::new());
            while !received.windows(9).any(|header| *header == update[..9]) {
                assert_ne!(socket.read_buf(&mut received).await.unwrap(), 0);
            }
        }
    });
}

#[test]
fn streams_work_beyond_their_window_and_messages_beyond_the_budget() {
    with_service(async |address, service| {
        service.pools.budget().set_limit(32 * MIB);
        let mut client = connect(address).await;
        let (response, mut stream) = client.start("/t.T/Chat", &[]).await;
        let sizes = [[10_000; 20].as_slice(), &[LARGE, 5], &[10_000; 150], &[3 * MIB, 5]].concat();
        let messages: Vec<_> = sizes.into_iter().map(message).collect();
        stream.send_data(messages.concat().into(), true).unwrap();
        assert!(finish(response).await.responses == messages);
        service.pools.budget().set_limit(4 * MIB);
        assert!(client.call("/t.T/Echo", &[], message(3 * MIB)).await.responses == [message(3 * MIB)]);
    });
}

#[test]
fn the_large_requests_of_the_largest_holder_are_refused_first() {
    with_service(async |address, service| {
        service.pools.budget().set_limit(16 * MIB);
        let (mut busy, mut quiet) = (connect(address).await, connect(address).await);
        // Without renewals, the refusal would take half a minute.
        let _renewals = busy.start(RENEWALS, &[]).await;
        let mut calls = Vec::new();
        while !service.pools.budget().is_short() {
            calls.push(call(&mut busy, "/t.T/Hold", request(1, LARGE)).await);
            until(|| service.started().len() == calls.len()).await;
        }
        let excess = call(&mut busy, "/t.T/Hold", request(1, LARGE)).await;
        assert_eq!(quiet.call("/t.T/Echo", &[], message(LARGE)).await.code, 0);
        assert_eq!(excess.await.unwrap(), too_many_requests());

        service.release.add_permits(calls.len());
        assert_all_succeed(calls).await;
        assert_eq!(busy.call("/t.T/Echo", &[], message(LARGE)).await.code, 0);
    });
}

#[test]
fn uploads_of_many_times_the_budget_take_turns() {
    with_service(async |address, service| {
        service.pools.budget().set_limit(16 * MIB);
        let _others = service.pools.budget().charge(12 * MIB);
        let mut calls = Vec::new();
        for _ in 0..30 {
            calls.push(call(&mut connect(address).await, "/t.T/Hold", request(1, LARGE)).await);
        }
        assert!(service.started().len() < 6);
        service.release.add_permits(calls.len());
        assert_all_succeed(calls).await;
    });
}

#[test]
fn interleaved_uploads_beyond_the_budget_all_succeed() {
    for (connections, uploads) in [(1, 100), (25, 4)] {
        with_service(async |address, service| {
            service.pools.budget().set_limit(36 * MIB);
            let (mut clients, mut calls, body) = (Vec::new(), Vec::new(), request(1, LARGE));
            for _ in 0..connections {
                clients.push(connect(address).await);
            }
            service.release.add_permits(connections * uploads);
            for number in 0..connections * uploads {
                let (response, mut stream) = clients[number % connections].start("/t.T/Hold", &[]).await;
                let mut rest = body.clone();
                // Like Go's client, each stream takes only a frame's worth of the connection's window at a time.
                calls.push(spawn_local(async move {
                    while !rest.is_empty() {
                        stream.reserve_capacity(rest.len().min(16 << 10));
                        let Some(Ok(bytes)) = std::future::poll_fn(|cx| stream.poll_capacity(cx)).await
                        else {
                            break;
                        };
                        let _ = stream.send_data(rest.split_to(bytes.min(rest.len())), rest.is_empty());
                    }
                    finish(response).await
                }));
            }
            assert_all_succeed(calls).await;

            // The windows are wide again.
            let (_response, mut stream) = clients[0].start("/t.T/Echo", &[]).await;
            stream.reserve_capacity(LARGE);
            until(|| stream.capacity() == LARGE).await;
        });
    }
}

#[test]
fn a_slow_upload_in_a_short_budget_keeps_only_what_it_has_sent() {
    with_service(async |address, service| {
        let budget = service.pools.budget();
        budget.set_limit(16 * MIB);
        let others = budget.charge(13 * MIB);
        let (response, mut stream) = begin_upload(address, 60_000).await;
        until(|| (60_000..130_000).contains(&(budget.used() - others.bytes()))).await;
        stream.send_data(message(LARGE).slice(60_000..), true).unwrap();
        assert_eq!(finish(response).await.code, 0);
    });
}

#[test]
fn stalled_uploads_give_way() {
    with_service(async |address, service| {
        let mut stalled = vec![(100, begin_upload(address, 100).await)];
        for count in 1..=4 {
            stalled.push((LARGE, begin_upload(address, LARGE).await));
            until(|| service.pools.budget().used() > count * 2 * LARGE).await;
        }
        until(|| !service.pools.budget().is_short()).await;
        assert_eq!(connect(address).await.call("/t.T/Echo", &[], message(LARGE / 2)).await.code, 0);

        let mut outcomes = Vec::new();
        for (sent, (response, mut stream)) in stalled.into_iter().rev() {
            let _ = stream.send_data(message(LARGE).slice(sent..), true);
            outcomes.push(finish(response).await);
        }
        assert_eq!(outcomes.pop().unwrap().code, 0, "the smallest holder stays");
        outcomes.retain(|outcome| outcome.code != 0);
        assert_eq!(outcomes, [too_many_requests()]);
    });
}

#[test]
fn a_large_request_that_has_waited_in_vain_is_refused_and_small_ones_pass() {
    with_service(async |address, service| {
        let mut client = connect(address).await;
        let _other_call = client.start(RENEWALS, &[]).await;
        let exhausted = service.pools.budget().charge(5 * MIB);
        let large = call(&mut client, "/t.T/Hold", request(2, LARGE)).await;
        assert_eq!(large.await.unwrap(), too_many_requests());
        echo(&mut client, "/t.T/Echo").await;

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
            assert!(service.pools.budget().used() <= 5 * MIB, "{}", service.pools.budget().used());
        }
        assert!(service.pools.budget().used() > 2 * MIB);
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
        // The budget is short, and a share is 300 KB.
        service.pools.budget().set_limit(80 * MIB);
        let _others = service.pools.budget().charge(80 * MIB + MIB / 2);
        let mut client = connect(address).await;
        let mut responses = Vec::new();
        for _ in 0..50 {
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
fn a_connection_whose_unread_responses_fill_the_budget_is_closed() {
    with_service(async |address, service| {
        let (mut client, mut unread) = (connect(address).await, Vec::new());
        while let Ok(response) = send(&mut client, "/t.T/Get", &[], request(1, 0)).await.await {
            unread.push(response);
        }
        assert!((45..60).contains(&unread.len()), "{}", unread.len());
        until(|| service.pools.budget().used() == 0).await;
    });
}

#[test]
fn one_stalled_connection_keeps_its_lists_and_leaves_room_for_others() {
    with_service(async |address, service| {
        service.pools.budget().set_limit(16 * MIB);
        let _others = service.pools.budget().charge(12 * MIB);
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

/// Begins an endless response while writes are blocked, and asserts that `event` ends it before its grace is over.
fn assert_ends_late_response(event: fn(&trilith_rpc::pool::Pool)) {
    with_service(async move |_, service| {
        let budget = service.pools.budget();
        budget.set_readers_block_writes(true);
        let endless = async {
            event(budget);
            std::future::pending().await
        };
        let ended = crate::overload::unless_blocking_writes::<()>(budget, endless);
        let ended = tokio::time::timeout(Duration::from_secs(20), ended).await.unwrap();
        assert_eq!(ended.unwrap_err().code, Code::Unavailable);
    });
}

#[test]
fn a_long_response_ends_when_writes_need_its_disk_space() {
    // The response lasts into the next blockage.
    assert_ends_late_response(|budget| {
        budget.set_readers_block_writes(false);
        budget.set_readers_block_writes(true);
    });
}

#[test]
fn an_eviction_ends_a_response_that_began_while_writes_were_blocked() {
    assert_ends_late_response(trilith_rpc::pool::Pool::evict_readers);
}

#[test]
fn stalled_downloads_give_way() {
    with_service(async |address, service| {
        let mut bodies = Vec::new();
        for _ in 0..4 {
            let response = send(&mut connect(address).await, "/t.T/List", &[], request(1, 0)).await;
            bodies.push(response.await.unwrap().into_body());
        }
        assert_eq!(connect(address).await.call("/t.T/List", &[], request(2, 0)).await.code, 0);
        assert!(service.pools.budget().used() <= 3 * MIB);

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
fn a_stalled_response_gives_way_for_the_size_of_its_position() {
    with_service(async |address, service| {
        let mut bodies = Vec::new();
        for _ in 0..2 {
            let response = send(&mut connect(address).await, "/t.T/Costly", &[], request(1, 0)).await;
            bodies.push(response.await.unwrap().into_body());
        }
        until(|| service.pools.budget().used() < 3 * MIB).await;
    });
}

#[test]
fn a_large_item_is_charged_before_it_is_built() {
    with_service(async |address, _| {
        let outcome = connect(address).await.call("/t.T/Item", &[], request(1, 0)).await;
        assert_eq!(outcome.responses.len(), 1);
    });
}

#[test]
fn streams_whose_requests_pile_up_give_way() {
    with_service(async |address, service| {
        let budget = service.pools.budget();
        let mut streams = Vec::new();
        for _ in 0..20 {
            let (response, mut stream) = connect(address).await.start("/t.T/Count", &[]).await;
            stream.send_data(message(1000).repeat(60).into(), false).unwrap();
            streams.push((response, stream));
        }
        until(|| budget.used() > 1_200_000).await;

        let _others = budget.charge(3 * MIB);
        let (ended, ..) =
            futures_util::future::select_all(streams.iter_mut().map(|(response, _)| response)).await;
        assert_eq!(ended.unwrap().headers()["grpc-status"], "2");
    });
}

#[test]
fn the_connection_whose_stalled_streams_fill_the_budget_is_closed() {
    with_service(async |address, service| {
        let mut slow = connect(address).await;
        let slow_stream = send(&mut slow, WATCH, &[], request(1, 0)).await;
        let mut stalled = connect(address).await;
        let mut stalled_streams = Vec::new();
        for _ in 0..50 {
            stalled_streams.push(send(&mut stalled, WATCH, &[], request(2, 0)).await);
        }
        until(|| service.started().len() == 51).await;
        assert!(service.pools.budget().used() > 4 * MIB);

        assert_eq!(connect(address).await.call("/t.T/List", &[], request(3, 0)).await.code, 0);
        until(|| service.pools.budget().used() < 2 * EVENT_BYTES).await;
        assert_eq!(finish(slow_stream).await.responses, [Response::of(&pair(EVENT_BYTES)).0]);
    });
}

#[test]
fn the_request_of_a_call_that_waits_for_a_lock_is_lasting_memory() {
    with_service(async |address, service| {
        let waiting = call(&mut connect(address).await, "/v3lockpb.Lock/Lock", request(1, LARGE)).await;
        until(|| service.started() == [1]).await;
        assert_eq!(service.pools.budget().used(), 0);
        assert!(service.pools.connections.used() > LARGE);

        service.release.add_permits(1);
        assert_all_succeed(vec![waiting]).await;
    });
}

#[test]
fn a_transaction_that_would_fill_the_memory_is_not_decoded() {
    with_service(async |address, service| {
        service.pools.budget().set_limit(10 * MIB);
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
        let pool = &service.pools.connections;
        let leases = pool.charge(pool.limit() - pool.used());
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
        drop(leases);
        drop((waiting.await, spare));
    });
}

#[test]
fn connections_give_way_to_leases_that_other_members_grant() {
    with_service(async |address, service| {
        let (mut clients, pool) = (Vec::new(), &service.pools.connections);
        for _ in 0..40 {
            clients.push(connect(address).await);
        }
        // Each connection takes 32 KiB, and the permit for the next one 24.
        until(|| pool.used() == 40 * (32 << 10) + (24 << 10)).await;
        let _leases = pool.charge(pool.headroom() + 30_000);
        until(|| pool.headroom() > 0).await;

        // No further round may close more than the margin needs.
        tokio::time::sleep(Duration::from_millis(600)).await;
        assert!(pool.headroom() <= pool.limit() / 16 + (32 << 10), "{} bytes are free", pool.headroom());
    });
}
