//! Pass-through and failover, in front of real members and of a mock that the test answers by hand.

use std::future::poll_fn;
use std::io::Write;
use std::net::SocketAddr;

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use h2::client::{ResponseFuture, SendRequest};
use h2::server::SendResponse;
use h2::{Reason, RecvStream};
use http::{HeaderMap, Request, Response};
use rustix::process::Signal;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::{JoinSet, spawn_local};
use trilith_proto::etcdserverpb as pb;
use trilith_proto::healthpb::HealthCheckResponse;
use trilith_proto::v3electionpb::LeaderRequest;
use trilith_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest};
use trilith_testkit::{TempDir, free_address};

use super::support::ProxyProcess;
use crate::support::cluster::{Cluster, get, initial_cluster_of, member_add, new_launch, put, until};
use crate::support::{Client, Member, block_on, frame, new_data_dir, start};

const PUT: &str = "/etcdserverpb.KV/Put";
const LOCK: &str = "/v3lockpb.Lock/Lock";
const OBSERVE: &str = "/v3electionpb.Election/Observe";
const SNAPSHOT: &str = "/etcdserverpb.Maintenance/Snapshot";
const RANGE_STREAM: &str = "/etcdserverpb.KV/RangeStream";
const HEALTH: &str = "/grpc.health.v1.Health/Check";
const LOST: &str = "14 grpc-proxy: the connection to the cluster was lost";

type Calls = mpsc::UnboundedReceiver<(Request<RecvStream>, SendResponse<Bytes>)>;

fn headers(pairs: &[(&str, &str)]) -> HeaderMap {
    pairs.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect()
}

fn head(headers: &HeaderMap) -> Response<()> {
    let mut response = Response::new(());
    response.headers_mut().clone_from(headers);
    response
}

/// Starts a proxy in front of a server that has no health service, and hands its puts and observers to the test.
async fn proxied_mock() -> (ProxyProcess, Calls) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let proxy = ProxyProcess::start(&[listener.local_addr().unwrap().to_string()], &[]);
    let (sender, calls) = mpsc::unbounded_channel();
    spawn_local(async move {
        loop {
            let (socket, sender) = (listener.accept().await.unwrap().0, sender.clone());
            spawn_local(async move {
                let Ok(mut connection) = h2::server::handshake(socket).await else { return };
                while let Some(Ok((request, mut respond))) = connection.accept().await {
                    if request.uri().path() == HEALTH {
                        drop(respond.send_response(head(&headers(&[("grpc-status", "12")])), true));
                    } else if [PUT, OBSERVE].contains(&request.uri().path()) {
                        drop(sender.send((request, respond)));
                    }
                }
            });
        }
    });
    (proxy, calls)
}

fn proxied_member(member_flags: &[&str], flags: &[&str]) -> (TempDir, Member, ProxyProcess) {
    let dir = new_data_dir("proxy-forward");
    let member = start(&dir, member_flags);
    let proxy = ProxyProcess::start(&[member.address.to_string()], flags);
    (dir, member, proxy)
}

async fn connect(address: SocketAddr) -> SendRequest<Bytes> {
    let (client, connection) =
        h2::client::handshake(TcpStream::connect(address).await.unwrap()).await.unwrap();
    spawn_local(connection);
    client
}

/// Sends an empty put. Dropping the result cancels it.
fn begin_put(client: &SendRequest<Bytes>, metadata: &HeaderMap) -> ResponseFuture {
    begin(client, PUT, metadata)
}

fn begin(client: &SendRequest<Bytes>, path: &str, metadata: &HeaderMap) -> ResponseFuture {
    let request = Request::post(format!("http://h{path}")).header("content-type", "application/grpc");
    let mut request = request.body(()).unwrap();
    request.headers_mut().extend(metadata.clone());
    let (response, mut body) = client.clone().send_request(request, false).unwrap();
    body.send_data(frame(&()), true).unwrap();
    response
}

fn all_keys() -> pb::RangeRequest {
    pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() }
}

async fn lock(client: Client) -> Result<LockResponse, String> {
    let grant = pb::LeaseGrantRequest { ttl: 600, id: 0 };
    let lease: pb::LeaseGrantResponse = client.call("/etcdserverpb.Lease/LeaseGrant", &grant).await;
    client.try_call(LOCK, &LockRequest { name: "lock".into(), lease: lease.id }).await
}

async fn unlock(client: &Client, held: LockResponse) {
    client.call("/v3lockpb.Lock/Unlock", &UnlockRequest { key: held.key }).await
}

async fn wait_for_keys(client: &Client, count: i64) {
    let range = async || client.call::<_, pb::RangeResponse>("/etcdserverpb.KV/Range", &all_keys()).await;
    until(async || (range().await.count == count).then_some(())).await;
}

#[test]
fn metadata_trailers_and_status_details_pass_unchanged() {
    block_on(async {
        let (proxy, mut calls) = proxied_mock().await;
        let client = connect(proxy.address()).await;
        let metadata = headers(&[("token", "t"), ("x-bin", "AA"), ("x-bin", "AQ"), ("grpc-timeout", "9M")]);
        let initial = headers(&[("content-type", "application/grpc"), ("x", "y")]);
        let trailers =
            headers(&[("grpc-status", "9"), ("grpc-message", "%FF"), ("grpc-status-details-bin", "CAk")]);

        let response = begin_put(&client, &metadata);
        let (request, mut respond) = calls.recv().await.unwrap();
        metadata.keys().for_each(|name| assert_eq!(request.headers().get_all(name), metadata.get_all(name)));
        let mut replies = respond.send_response(head(&initial), false).unwrap();
        let sent = [frame(&"x".repeat(100)), frame(&()), frame(&7)].concat();
        sent.chunks(3).for_each(|chunk| replies.send_data(chunk.to_vec().into(), false).unwrap());
        replies.send_trailers(trailers.clone()).unwrap();
        let (response, mut body) = response.await.unwrap().into_parts();
        let mut received = Vec::new();
        while let Some(chunk) = body.data().await {
            received.extend(chunk.unwrap());
        }
        assert_eq!((response.headers, received), (initial, sent));
        assert_eq!(body.trailers().await.unwrap().unwrap(), trailers);

        let response = begin_put(&client, &metadata);
        calls.recv().await.unwrap().1.send_response(head(&trailers), true).unwrap();
        assert_eq!(response.await.unwrap().headers(), &trailers);
    });
}

#[test]
fn the_cluster_may_send_a_large_response_in_one_round_trip() {
    const BYTES: usize = 400_000;
    block_on(async {
        let (proxy, mut calls) = proxied_mock().await;
        let _response = begin_put(&connect(proxy.address()).await, &headers(&[]));
        let mut replies = calls.recv().await.unwrap().1.send_response(head(&headers(&[])), false).unwrap();
        replies.reserve_capacity(BYTES);
        until(async || (replies.capacity() == BYTES).then_some(())).await;
    });
}

#[test]
fn thousands_of_idle_observers_leave_other_calls_a_large_window() {
    const BYTES: usize = 400_000;
    const OBSERVERS: usize = 2900;
    block_on(async {
        let (proxy, mut calls) = proxied_mock().await;
        let client = connect(proxy.address()).await;
        let mut observers = Vec::new();
        for _ in 0..OBSERVERS {
            observers.push((begin(&client, OBSERVE, &headers(&[])), calls.recv().await.unwrap()));
        }

        // The connection for short calls opens in the background.
        let calls = tokio::sync::Mutex::new(calls);
        until(async || {
            let _response = begin_put(&client, &headers(&[]));
            let (_, mut respond) = calls.lock().await.recv().await.unwrap();
            let mut replies = respond.send_response(head(&headers(&[])), false).unwrap();
            replies.reserve_capacity(BYTES);
            // With much memory, the window is large on any connection. A low id shows one without observers.
            let has_own_connection = replies.stream_id().as_u32() < 1000;
            (has_own_connection && replies.capacity() == BYTES).then_some(())
        })
        .await;
    });
}

#[test]
fn cancellation_and_deadlines_reach_the_cluster_and_no_request_is_repeated() {
    block_on(async {
        let (proxy, mut calls) = proxied_mock().await;
        let client = connect(proxy.address()).await;
        let response = begin_put(&client, &headers(&[]));
        calls.recv().await.unwrap().1.send_reset(Reason::INTERNAL_ERROR);
        assert_eq!(response.await.unwrap().headers()["grpc-status"], "14");

        let response = begin_put(&client, &headers(&[("x", "second")]));
        let (request, mut respond) = calls.recv().await.unwrap();
        assert_eq!(request.headers()["x"], "second");
        drop(response);
        assert_eq!(poll_fn(|cx| respond.poll_reset(cx)).await.unwrap(), Reason::CANCEL);

        let response = begin_put(&client, &headers(&[("grpc-timeout", "1S")]));
        let (_request, mut respond) = calls.recv().await.unwrap();
        assert_eq!(response.await.unwrap().headers()["grpc-status"], "4");
        assert_eq!(poll_fn(|cx| respond.poll_reset(cx)).await.unwrap(), Reason::CANCEL);
    });
}

#[test]
fn gateway_calls_tell_the_member_to_ignore_the_proxys_certificate() {
    block_on(async {
        let (proxy, mut calls) = proxied_mock().await;
        let mut socket = TcpStream::connect(proxy.address()).await.unwrap();
        socket
            .write_all(b"POST /v3/kv/put HTTP/1.1\r\nHost: localhost\r\nContent-Length: 2\r\n\r\n{}")
            .await
            .unwrap();
        assert!(calls.recv().await.unwrap().0.headers().contains_key("grpcgateway-accept"));
    });
}

#[test]
fn services_answer_as_the_member_does_over_a_unix_socket() {
    let (dir, address) = (TempDir::new("proxy-unix"), free_address());
    let socket = format!("unix://{}/s", dir.display());
    let _member = start(&dir.join("data"), &[&format!("--listen-client-urls=http://{address},{socket}")]);
    let proxy = ProxyProcess::start(&[socket], &[]);
    block_on(async {
        let (direct, client) = (Client::connect(address).await, Client::connect(proxy.address()).await);
        assert_eq!(client.put("k", "v".repeat(100_000)).await, 2);
        let range: pb::RangeStreamResponse =
            client.open(RANGE_STREAM, &all_keys(), true).await.next().await.unwrap();
        assert!(range.range_response.unwrap().kvs[0].value == "v".repeat(100_000));
        assert_eq!(client.call::<_, HealthCheckResponse>(HEALTH, &()).await.status, 1);
        for (path, request, code) in [
            (SNAPSHOT, frame(&()), "0 "),
            (PUT, frame(&()), "3 "),
            ("/v3electionpb.Election/Leader", frame(&LeaderRequest { name: "e".into() }), "2 "),
            ("/etcdserverpb.Auth/AuthEnable", frame(&()), "9 "),
            ("/no.Such/Method", frame(&()), "12 "),
        ] {
            let status = client.status_of(path, request.clone(), &[]).await;
            assert!(status.starts_with(code), "{path}: {status}");
            assert_eq!(status, direct.status_of(path, request, &[]).await);
        }
    });
}

#[test]
fn messages_and_metadata_are_limited() {
    let (_dir, member, proxy) = proxied_member(&[], &["--max-send-bytes=1000", "--max-recv-bytes=500"]);
    block_on(async {
        let error = put(proxy.address(), "k", &"v".repeat(995)).await.unwrap_err();
        assert_eq!(error, "8 trying to send message larger than max (1001 vs. 1000)");
        assert_eq!(get(member.address, "k").await, Ok(None));
        assert_eq!(put(proxy.address(), "k", &"v".repeat(994)).await, Ok(2));
        let error = get(proxy.address(), "k").await.unwrap_err();
        assert!(
            error.starts_with("8 grpc: received message larger") && error.ends_with("vs. 500)"),
            "{error}"
        );
        let client = Client::connect(proxy.address()).await;
        let error = client.status_of(PUT, frame(&()), &[("x", &vec![b'x'; 70_000])]).await;
        assert_eq!(error, "8 grpc-proxy: metadata is larger than 64 KiB");
    });
}

#[test]
fn large_replies_take_bounded_memory_and_stalled_ones_block_no_other_client() {
    let (_dir, member, proxy) = proxied_member(&[], &[]);
    block_on(async {
        let direct = Client::connect(member.address).await;
        for key in 0..48 {
            direct.put(&key.to_string(), vec![key; 1 << 20]).await;
        }
        let (slow, client) = (Client::connect(proxy.address()).await, Client::connect(proxy.address()).await);
        client.put("z", "v").await;
        let before = proxy.memory("VmHWM:");
        let mut stalled = Vec::new();
        for path in ["/etcdserverpb.KV/Range", RANGE_STREAM].repeat(4) {
            stalled.push(slow.open(path, &all_keys(), true).await);
        }
        let all: pb::RangeResponse = client.call("/etcdserverpb.KV/Range", &all_keys()).await;
        assert!(all == direct.call("/etcdserverpb.KV/Range", &all_keys()).await);
        let growth = proxy.memory("VmHWM:").saturating_sub(before);
        assert!(growth < 24 << 20, "{growth}");
    });
}

#[test]
fn waiting_calls_beyond_the_members_stream_limit_block_no_others() {
    let (_dir, _member, proxy) = proxied_member(&["--max-concurrent-streams=3"], &[]);
    block_on(async {
        let client = Client::connect(proxy.address()).await;
        let held = lock(client.clone()).await.unwrap();
        let mut waiters: JoinSet<_> = (0..10).map(|_| lock(client.clone())).collect();
        wait_for_keys(&client, 11).await;
        unlock(&client, held).await;
        while let Some(held) = waiters.join_next().await {
            unlock(&client, held.unwrap().unwrap()).await;
        }
    });
}

#[test]
fn mass_cancellation_while_the_member_is_paused_breaks_no_other_call() {
    let (_dir, member, proxy) = proxied_member(&[], &[]);
    block_on(async {
        let (client, impatient) = (Client::connect(proxy.address()).await, connect(proxy.address()).await);
        let held = lock(client.clone()).await.unwrap();
        let waiter = spawn_local(lock(client.clone()));
        wait_for_keys(&client, 2).await;
        member.signal(Signal::STOP);
        let metadata = headers(&[("grpc-timeout", "100m")]);
        for _ in 0..12 {
            let responses: Vec<_> = (0..500).map(|_| begin_put(&impatient, &metadata)).collect();
            for response in responses {
                response.await.unwrap();
            }
        }
        member.signal(Signal::CONT);
        unlock(&client, held).await;
        assert!(waiter.await.unwrap().unwrap().key.starts_with(b"lock/"));
    });
}

#[test]
fn the_first_call_skips_dead_silent_and_leaderless_endpoints_and_learners() {
    let (good, mut leaderless) = (Cluster::start("proxy-good", 1, &[]), Cluster::start("proxy-bad", 2, &[]));
    leaderless.kill(1);
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let spec = new_launch("proxy-good", "learner");
    block_on(async {
        until(async || member_add(good.client(0), &spec.peer_url(), true).await.ok()).await;
        let learner = spec
            .spawn_in(&initial_cluster_of([&good.launches[0], &spec]), &["--initial-cluster-state=existing"]);
        learner.wait_until_ready();
        until(async || (leaderless.status(0).await.leader == 0).then_some(())).await;
        let endpoints =
            [leaderless.client(0), free_address(), silent.local_addr().unwrap(), spec.client, good.client(0)];
        let endpoints = endpoints.map(|address| address.to_string());
        let proxy = ProxyProcess::start(&endpoints, &[]);
        assert_eq!(put(proxy.address(), "k", "v").await, Ok(2));

        // Without a better endpoint, clients get the member's own answer.
        let proxy = ProxyProcess::start(&endpoints[..2], &[]);
        let client = Client::connect(proxy.address()).await;
        assert_eq!(
            client.status_of(PUT, frame(&()), &[("hasleader", b"true")]).await,
            "14 etcdserver: no leader"
        );
    });
}

#[test]
fn a_member_that_falls_silent_is_left_and_its_calls_are_not_repeated() {
    let dirs = ["proxy-first", "proxy-second"].map(new_data_dir);
    let members = dirs.each_ref().map(|dir| start(dir, &[]));
    let proxy = ProxyProcess::start(&members.each_ref().map(|member| member.address.to_string()), &[]);
    block_on(async {
        let client = Client::connect(proxy.address()).await;
        lock(client.clone()).await.unwrap();
        let waiter = spawn_local(lock(client.clone()));
        wait_for_keys(&client, 2).await;
        members[0].signal(Signal::STOP);
        assert_eq!(waiter.await.unwrap().unwrap_err(), LOST);
        assert_eq!(client.put("k", "v").await, 2);
    });
}

#[test]
fn keepalive_pings_detect_that_the_only_member_is_silent() {
    let (_dir, member, proxy) =
        proxied_member(&[], &["--dial-keepalive-time=10s", "--dial-keepalive-timeout=1s"]);
    block_on(async {
        let client = Client::connect(proxy.address()).await;
        let mut health = client.open("/grpc.health.v1.Health/Watch", &(), true).await;
        health.next::<()>().await.unwrap();
        member.signal(Signal::STOP);
        assert_eq!(health.next::<()>().await.unwrap_err(), LOST);
        member.signal(Signal::CONT);
        assert_eq!(client.put("k", "v").await, 2);
    });
}

#[test]
fn the_call_log_has_outcomes_and_no_secrets() {
    let (_dir, _member, proxy) = proxied_member(&[], &["--experimental-enable-grpc-logging"]);
    block_on(async {
        let login = frame(&pb::AuthenticateRequest { name: "root".into(), password: "secret".into() });
        let client = Client::connect(proxy.address()).await;
        client.status_of("/etcdserverpb.Auth/Authenticate", login, &[("token", b"secret")]).await;
    });
    let lines = proxy.wait_for(r#""grpc.code":"FailedPrecondition""#).concat();
    assert!(lines.contains(r#""grpc.method":"Authenticate""#) && !lines.contains("secret"), "{lines}");
}

/// etcd would answer a call that names gzip with compressed messages.
#[test]
fn a_compressed_request_passes_inflated_and_without_its_encoding() {
    block_on(async {
        let (proxy, mut calls) = proxied_mock().await;
        let plain =
            frame(&pb::PutRequest { key: "key".into(), value: "packed".into(), ..Default::default() });
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(&plain[5..]).unwrap();
        let compressed = encoder.finish().unwrap();
        let body = [&[1, 0, 0, 0, compressed.len() as u8][..], &compressed].concat();
        let client = Client::connect(proxy.address()).await;
        spawn_local(
            async move { client.status_of(PUT, body.into(), &[("grpc-encoding", &b"gzip"[..])]).await },
        );

        let (mut request, _respond) = calls.recv().await.unwrap();
        assert_eq!(request.headers().get("grpc-encoding"), None);
        let mut received = Vec::new();
        while let Some(chunk) = request.body_mut().data().await {
            received.extend_from_slice(&chunk.unwrap());
        }
        assert_eq!(received, plain);
    });
}
