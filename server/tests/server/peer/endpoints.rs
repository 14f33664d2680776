//! The HTTP endpoints of the peer port: paths, methods, validation and error texts.

use std::sync::atomic::Ordering;

use prost::Message as _;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use trilith_member::core::PeerEvent;
use trilith_proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseTimeToLiveRequest};
use trilith_proto::leasepb::{LeaseInternalRequest, LeaseInternalResponse};
use trilith_proto::raftpb::{Message, MessageType, Snapshot, SnapshotMetadata};
use trilith_state::apply::members::Member;

use crate::support::peers::{HttpResponse, Node, Proxy, block_on, fetch, files, message, parse};

const FROM: (&str, &str) = ("X-Server-From", "2");
const VERSION: (&str, &str) = ("X-Server-Version", "3.7.4");
const MIN_VERSION: (&str, &str) = ("X-Min-Cluster-Version", "3.0.0");
const ID: (&str, &str) = ("X-Etcd-Cluster-ID", "c1");
const TO: (&str, &str) = ("X-Raft-To", "1");
const VALID: [(&str, &str); 5] = [FROM, VERSION, MIN_VERSION, ID, TO];

/// The valid headers, with one of them replaced or removed.
fn headers_with<'h>(name: &'h str, value: Option<&'h str>) -> Vec<(&'h str, &'h str)> {
    let mut headers: Vec<_> = VALID.into_iter().filter(|(other, _)| *other != name).collect();
    headers.extend(value.map(|value| (name, value)));
    headers
}

async fn node() -> Node {
    let node = Node::new(1);
    let nowhere = Proxy::new(node.address).await;
    node.transport.set_members(vec![nowhere.remote(2)], [3]);
    *node.core.members.lock().unwrap() =
        vec![Member { id: 1, peer_urls: vec!["http://a:1".into()], name: "a".into(), ..Member::default() }];
    node
}

fn assert_response(response: &HttpResponse, code: u16, body: &str, what: &str) {
    assert_eq!((response.code, response.text().as_str()), (code, body), "{what}");
    if code >= 400 && !body.starts_with('{') {
        assert_eq!(response.header("Content-Type"), Some("text/plain; charset=utf-8"), "{what}");
        assert_eq!(response.header("X-Content-Type-Options"), Some("nosniff"), "{what}");
    }
}

#[test]
fn paths_and_methods() {
    block_on(async {
        let node = node().await;
        for path in ["/", "/raft/", "/raft/x", "/members/", "/leases/", "/leases/x", "/version/", "/health"] {
            assert_response(
                &fetch(node.address, "GET", path, &[], b"").await,
                404,
                "404 page not found\n",
                path,
            );
        }
        for (path, wrong, allow) in [
            ("/raft", "GET", Some("POST")),
            ("/raft/snapshot", "PUT", Some("POST")),
            ("/raft/stream/msgapp/2", "POST", Some("GET")),
            ("/members", "POST", Some("GET")),
            ("/members/promote/1", "GET", Some("POST")),
            ("/members/hashkv", "POST", Some("GET")),
            ("/version", "POST", Some("GET")),
            ("/downgrade/enabled", "DELETE", Some("GET")),
            ("/leases", "GET", None),
            ("/leases/internal", "GET", None),
        ] {
            let response = fetch(node.address, wrong, path, &[], b"").await;
            assert_response(&response, 405, "Method Not Allowed\n", path);
            assert_eq!(response.header("Allow"), allow, "{path}");
            assert_eq!(response.header("X-Etcd-Cluster-Id"), None, "{path}");
        }
    });
}

#[test]
fn peer_h1_h2_h5_versions_and_cluster_ids() {
    block_on(async {
        let mut node = node().await;
        let vote = message(MessageType::MsgVote, 2, 1).encode_to_vec();
        for (method, path) in
            [("POST", "/raft"), ("POST", "/raft/snapshot"), ("GET", "/raft/stream/message/2")]
        {
            for (headers, text) in [
                (vec![], "incompatible version\n"),
                (headers_with("X-Server-Version", None), "incompatible version\n"),
                (headers_with("X-Server-Version", Some("2.3.8")), "incompatible version\n"),
                (headers_with("X-Server-Version", Some("nonsense")), "incompatible version\n"),
                (headers_with("X-Min-Cluster-Version", Some("3.8.0")), "incompatible version\n"),
                (headers_with("X-Min-Cluster-Version", Some("x")), "incompatible version\n"),
                (headers_with("X-Etcd-Cluster-ID", Some("c2")), "cluster ID mismatch\n"),
                (headers_with("X-Etcd-Cluster-ID", Some("0")), "cluster ID mismatch\n"),
                (headers_with("X-Etcd-Cluster-ID", None), "cluster ID mismatch\n"),
            ] {
                let response = fetch(node.address, method, path, &headers, &vote).await;
                assert_response(&response, 412, text, &format!("{path} {headers:?}"));
                assert_eq!(response.header("X-Etcd-Cluster-Id"), Some("c1"));
                let version = response.header("X-Server-Version");
                assert_eq!(version, path.starts_with("/raft/stream").then_some("3.7.4"));
            }
        }
        // From the oldest compatible version to one newer than this member.
        for version in ["3.0.0", "3.4.23", "4.1.0"] {
            let headers = headers_with("X-Server-Version", Some(version));
            assert_response(&fetch(node.address, "POST", "/raft", &headers, &vote).await, 204, "", version);
            assert_eq!(node.message().await, message(MessageType::MsgVote, 2, 1));
        }
    });
}

#[test]
fn peer_s3_streams_are_refused_in_this_order() {
    block_on(async {
        let node = node().await;
        for (path, headers, code, text) in [
            ("/raft/stream/other/2", VALID.to_vec(), 404, "invalid path\n"),
            ("/raft/stream/2", VALID.to_vec(), 404, "invalid path\n"),
            ("/raft/stream/", VALID.to_vec(), 404, "invalid path\n"),
            ("/raft/stream/msgapp/2/2", VALID.to_vec(), 404, "invalid path\n"),
            ("/raft/stream/msgapp/xyz", VALID.to_vec(), 404, "invalid from\n"),
            ("/raft/stream/message/", VALID.to_vec(), 404, "invalid from\n"),
            ("/raft/stream/message/11111111111111111", VALID.to_vec(), 404, "invalid from\n"),
            ("/raft/stream/msgapp/3", VALID.to_vec(), 410, "removed member\n"),
            ("/raft/stream/msgapp/3", headers_with("X-Raft-To", Some("9")), 410, "removed member\n"),
            ("/raft/stream/msgapp/4", VALID.to_vec(), 404, "error sender not found\n"),
            ("/raft/stream/msgapp/4", headers_with("X-Raft-To", Some("9")), 404, "error sender not found\n"),
            ("/raft/stream/msgapp/2", headers_with("X-Raft-To", Some("9")), 412, "to field mismatch\n"),
            ("/raft/stream/msgapp/2", headers_with("X-Raft-To", None), 412, "to field mismatch\n"),
        ] {
            let response = fetch(node.address, "GET", path, &headers, b"").await;
            assert_response(&response, code, text, path);
            assert_eq!(response.header("X-Etcd-Cluster-Id"), Some("c1"), "{path}");
            assert_eq!(response.header("X-Server-Version"), Some("3.7.4"), "{path}");
        }
    });
}

/// Opens a stream and reads the response head.
async fn stream(node: &Node, kind: &str) -> TcpStream {
    let mut socket = TcpStream::connect(node.address).await.unwrap();
    let mut request = format!("GET /raft/stream/{kind}/2 HTTP/1.1\r\nHost: x\r\n");
    for (name, value) in VALID {
        request.push_str(&format!("{name}: {value}\r\n"));
    }
    socket.write_all(format!("{request}\r\n").as_bytes()).await.unwrap();
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(socket.read_u8().await.unwrap());
    }
    let response = parse(&head);
    assert_eq!(response.code, 200);
    assert_eq!(response.header("Transfer-Encoding"), Some("chunked"));
    assert_eq!(response.header("X-Server-Version"), Some("3.7.4"));
    assert_eq!(response.header("X-Etcd-Cluster-Id"), Some("c1"));
    socket
}

#[test]
fn peer_s2_s5_a_stream_begins_at_once_keeps_alive_and_is_replaced_by_a_newer_one() {
    block_on(async {
        let mut node = node().await;
        let mut appends = stream(&node, "msgapp").await;
        let mut first = stream(&node, "message").await;
        let begin = std::time::Instant::now();
        for _ in 0..2 {
            let mut chunk = [0; 6];
            appends.read_exact(&mut chunk).await.unwrap();
            assert_eq!(&chunk, b"1\r\n\0\r\n");
            let mut chunk = [0; 15];
            first.read_exact(&mut chunk).await.unwrap();
            assert_eq!(&chunk, b"A\r\n\0\0\0\0\0\0\0\x02\x08\x08\r\n");
        }
        assert!(
            begin.elapsed() < std::time::Duration::from_secs(5),
            "peer-T3: heartbeats precede the read timeout"
        );
        let mut second = stream(&node, "message").await;
        let mut rest = Vec::new();
        first.read_to_end(&mut rest).await.unwrap_or_default();
        let mut chunk = [0; 15];
        second.read_exact(&mut chunk).await.unwrap();
        assert!(node.transport.has_streams(2));
        drop(second);
        node.wait_for_event(PeerEvent::Unreachable(2)).await;
        while node.transport.has_streams(2) {
            tokio::task::yield_now().await;
        }
    });
}

#[test]
fn peer_p1_p2_p3_posts() {
    block_on(async {
        let mut node = node().await;
        let address = node.address;
        let post = |body: Vec<u8>| async move { fetch(address, "POST", "/raft", &VALID, &body).await };
        assert_response(&post(vec![0xff, 0xff]).await, 400, "error unmarshalling raft message\n", "broken");
        // A sender treats 403 as its own removal and exits. Only the response to a stream may signal a removal.
        for (from, to, what) in [(3, 1, "removed"), (2, 9, "another member's"), (3, 9, "both")] {
            let response = post(message(MessageType::MsgVote, from, to).encode_to_vec()).await;
            assert_response(&response, 500, "error processing raft message\n", what);
            assert_eq!(response.header("Connection"), Some("close"), "{what}");
        }
        let snapshot = message(MessageType::MsgSnap, 2, 1).encode_to_vec();
        assert_response(
            &post(snapshot).await,
            500,
            "error processing raft message\n",
            "a snapshot without its database",
        );
        let vote = message(MessageType::MsgVote, 2, 1).encode_to_vec();
        node.core.full.store(true, Ordering::Relaxed);
        let response = post(vote.clone()).await;
        assert_response(&response, 500, "error processing raft message\n", "overflow");
        node.core.full.store(false, Ordering::Relaxed);
        let response = post(vote).await;
        assert_response(&response, 204, "", "good");
        assert_eq!(response.header("X-Etcd-Cluster-Id"), Some("c1"));
        assert_eq!(node.message().await, message(MessageType::MsgVote, 2, 1));
    });
}

fn snapshot_body(message: &Message, database: &[u8]) -> Vec<u8> {
    let bytes = message.encode_to_vec();
    let mut body = (bytes.len() as u64).to_be_bytes().to_vec();
    body.extend(bytes);
    body.extend(database);
    body
}

#[test]
fn peer_n1_n4_snapshots() {
    block_on(async {
        let mut node = node().await;
        let metadata = SnapshotMetadata { index: Some(0xabc), ..SnapshotMetadata::default() };
        let snapshot = Some(Snapshot { data: None, metadata: Some(metadata) });
        let good = Message { snapshot, ..message(MessageType::MsgSnap, 2, 1) };
        let address = node.address;
        let post =
            |body: Vec<u8>| async move { fetch(address, "POST", "/raft/snapshot", &VALID, &body).await };
        for (body, text) in [
            (vec![], "failed to decode raft message (unexpected EOF)\n"),
            (vec![0; 7], "failed to decode raft message (unexpected EOF)\n"),
            (snapshot_body(&good, b"")[..20].to_vec(), "failed to decode raft message (unexpected EOF)\n"),
            (
                vec![0xff; 8],
                "failed to decode raft message (a message of 18446744073709551615 bytes is longer than 67108864)\n",
            ),
            (snapshot_body(&message(MessageType::MsgApp, 2, 1), b""), "wrong raft message type\n"),
        ] {
            assert_response(&post(body).await, 400, text, text);
        }
        let broken = post(vec![0, 0, 0, 0, 0, 0, 0, 1, 0xff]).await;
        assert!(broken.code == 400 && broken.text().starts_with("failed to decode raft message ("));
        for (from, to, text) in [
            (2, 7, "failed to process raft message (cannot process message to mismatch member)\n"),
            (3, 1, "failed to process raft message (cannot process message from removed member)\n"),
        ] {
            let other = Message { from: Some(from), to: Some(to), ..good.clone() };
            assert_response(&post(snapshot_body(&other, b"x")).await, 500, text, text);
        }
        node.core.full.store(true, Ordering::Relaxed);
        let response = post(snapshot_body(&good, b"x")).await;
        let text = "failed to process raft message (etcdserver: the queue of peers' messages is full)\n";
        assert_response(&response, 500, text, "the core drops it");
        node.core.full.store(false, Ordering::Relaxed);
        let database = vec![7; 300_000];
        assert_response(&post(snapshot_body(&good, &database)).await, 204, "", "good");
        assert_eq!(node.message().await, good);
        assert_eq!(files(&node.dir), ["0000000000000abc.snap.db"]);
        assert_eq!(std::fs::read(node.dir.join("0000000000000abc.snap.db")).unwrap(), database);
        // Saving fails without the directory.
        std::fs::remove_dir_all(&node.dir).unwrap();
        let response = post(snapshot_body(&good, &database)).await;
        assert!(response.code == 500 && response.text().starts_with("failed to save KV snapshot ("));
    });
}

#[test]
fn peer_o1_o3_probing_version_and_members() {
    block_on(async {
        let node = node().await;
        let get = |path: &'static str| async move { fetch(node.address, "GET", path, &[], b"").await };
        let response = get("/raft/probing").await;
        let text = response.text();
        assert_eq!(response.header("Content-Type"), Some("text/plain; charset=utf-8"));
        assert!(text.starts_with("{\"OK\":true,\"Now\":\"20") && text.ends_with("Z\"}\n"), "{text}");
        let response = get("/version").await;
        let text = r#"{"etcdserver":"3.7.4","etcdcluster":"3.7.0","storage":"3.7.0"}"#;
        assert_response(&response, 200, text, "/version");
        assert_eq!(response.header("Content-Type"), Some("application/json"));
        let response = get("/members").await;
        assert_response(
            &response,
            200,
            "[{\"id\":1,\"peerURLs\":[\"http://a:1\"],\"name\":\"a\"}]\n",
            "/members",
        );
        assert_eq!(response.header("X-Etcd-Cluster-Id"), Some("c1"));
        assert_eq!(response.header("Content-Type"), Some("application/json"));
        let response = get("/downgrade/enabled").await;
        assert_response(&response, 200, "true", "/downgrade/enabled");
        assert_eq!(response.header("X-Etcd-Cluster-Id"), Some("c1"));
    });
}

#[test]
fn x8_hashes() {
    block_on(async {
        let node = node().await;
        let get = |headers: &'static [(&'static str, &'static str)], body: &'static [u8]| async move {
            fetch(node.address, "GET", "/members/hashkv", headers, body).await
        };
        let text = r#"{"header":{"revision":12},"hash":77,"compact_revision":4,"hash_revision":12}"#;
        assert_response(&get(&[], b"{\"revision\":0}").await, 200, text, "any cluster");
        assert_response(&get(&[ID], b"{}").await, 200, text, "this cluster");
        let response = get(&[("X-Etcd-Cluster-ID", "c2")], b"{}").await;
        assert_response(&response, 412, "cluster ID mismatch\n", "another cluster");
        assert_response(&get(&[], b"x").await, 400, "error unmarshalling request\n", "no JSON");
        let text = "mvcc: required revision has been compacted\n";
        assert_response(&get(&[], b"{\"revision\":3}").await, 400, text, "compacted");
        let text = "mvcc: required revision is a future revision\n";
        assert_response(&get(&[], b"{\"revision\":13}").await, 400, text, "future");
    });
}

#[test]
fn m9_promotions() {
    block_on(async {
        let node = node().await;
        for (id, code, text) in [
            ("abc", 404, "member abc not found in cluster\n"),
            ("1/2", 404, "member 1/2 not found in cluster\n"),
            ("", 404, "member  not found in cluster\n"),
            ("1", 404, "membership: ID not found\n"),
            ("6", 412, "membership: can only promote a learner member\n"),
            ("7", 412, "etcdserver: can only promote a learner member which is in sync with leader\n"),
            ("8", 500, "{\"message\":\"Internal Server Error\"}"),
        ] {
            let response = fetch(node.address, "POST", &format!("/members/promote/{id}"), &[], b"").await;
            assert_response(&response, code, text, id);
            assert_eq!(response.header("X-Etcd-Cluster-Id"), Some("c1"));
        }
        let response =
            fetch(node.address, "POST", "/members/promote/5", &[("Authorization", "secret")], b"").await;
        assert_response(
            &response,
            200,
            "[{\"id\":1,\"peerURLs\":[\"http://a:1\"],\"name\":\"a\"}]\n",
            "promoted",
        );
    });
}

#[test]
fn l7_l8_peer_o2_leases() {
    block_on(async {
        let node = node().await;
        let post = |path: &'static str, body: Vec<u8>| async move {
            fetch(node.address, "POST", path, &[], &body).await
        };
        let renew = |id| LeaseKeepAliveRequest { id }.encode_to_vec();
        let response = post("/leases", renew(7)).await;
        assert_eq!(response.header("Content-Type"), Some("application/protobuf"));
        let renewed = LeaseKeepAliveResponse::decode(&*response.body).unwrap();
        assert_eq!(renewed, LeaseKeepAliveResponse { header: None, id: 7, ttl: 60 });
        let late = "waiting for node to catch up its applied index has timed out\n";
        assert_response(&post("/leases", renew(8)).await, 404, "lease not found\n", "missing");
        assert_response(&post("/leases", vec![]).await, 404, "lease not found\n", "none");
        assert_response(&post("/leases", renew(9)).await, 400, "not a primary lessor\n", "no leader");
        assert_response(&post("/leases", renew(10)).await, 408, late, "late");
        assert_response(&post("/leases", vec![0xff]).await, 400, "error unmarshalling request\n", "broken");
        assert_response(&post("/leases", vec![0; 65 << 10]).await, 413, "request body too large\n", "long");
        let ttl_request = |id| {
            let request = Some(LeaseTimeToLiveRequest { id, keys: true });
            LeaseInternalRequest { lease_time_to_live_request: request }.encode_to_vec()
        };
        let response = post("/leases/internal", ttl_request(7)).await;
        let found = LeaseInternalResponse::decode(&*response.body).unwrap();
        let found = found.lease_time_to_live_response.unwrap();
        assert_eq!((found.id, found.ttl, found.granted_ttl, found.keys.len()), (7, 33, 60, 1));
        assert!(found.header.is_some());
        assert_response(&post("/leases/internal", ttl_request(8)).await, 404, "lease not found\n", "missing");
        assert_response(
            &post("/leases/internal", ttl_request(9)).await,
            500,
            "not a primary lessor\n",
            "no leader",
        );
        assert_response(&post("/leases/internal", ttl_request(10)).await, 408, late, "late");
        assert_response(
            &post("/leases/internal", vec![]).await,
            400,
            "error unmarshalling request\n",
            "empty",
        );
    });
}

#[test]
fn only_members_of_the_cluster_get_content_for_a_repair() {
    block_on(async {
        let node = node().await;
        for (headers, code, body) in [
            (VALID.to_vec(), 200, "echo"),
            (headers_with(ID.0, Some("c2")), 412, "cluster ID mismatch\n"),
            (headers_with(FROM.0, Some("3")), 404, "error sender not found\n"),
            (headers_with(FROM.0, None), 404, "error sender not found\n"),
        ] {
            let response = fetch(node.address, "POST", "/raft/repair", &headers, b"echo").await;
            assert_response(&response, code, body, &format!("{headers:?}"));
        }
    });
}
