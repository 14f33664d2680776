//! Fuzzes the peer port with mutated HTTP requests. It must keep serving.

use std::net::SocketAddr;

use prost::Message as _;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use trilith_proto::raftpb::MessageType;
use trilith_server::peer::Remote;
use trilith_testkit::{Rng, fuzz, mutate};

use crate::support::WAIT_TIMEOUT;
use crate::support::peers::{Node, append, fetch, files, message};

/// Sends raw bytes and returns the response. Reads until the server closes or begins an endless stream.
async fn send_raw(address: SocketAddr, bytes: &[u8]) -> Vec<u8> {
    let mut socket = TcpStream::connect(address).await.unwrap();
    // A port that refuses early may close before it has read all.
    let _ = socket.write_all(bytes).await;
    let _ = socket.shutdown().await;
    let mut read = Vec::new();
    while !read.windows(9).any(|nine| nine == b": chunked") {
        let more = timeout(WAIT_TIMEOUT, socket.read_buf(&mut read)).await.expect("the port closes");
        if !more.is_ok_and(|more| more > 0) {
            break;
        }
    }
    read
}

fn request(rng: &mut Rng) -> Vec<u8> {
    let vote = message(MessageType::MsgVote, 2, 1).encode_to_vec();
    let snapshot = message(MessageType::MsgSnap, 2, 1).encode_to_vec();
    let mut with_database = (snapshot.len() as u64).to_be_bytes().to_vec();
    with_database.extend(&snapshot);
    with_database.extend(rng.bytes(3000));
    let (line, body) = match rng.below(9) {
        0 => ("POST /raft", vote),
        1 => ("POST /raft", append(2, 1, 5, 500).encode_to_vec()),
        2 => ("POST /raft/snapshot", with_database),
        3 => ("GET /raft/stream/msgapp/2", vec![]),
        4 => ("GET /raft/stream/message/2", vec![]),
        5 => ("GET /members/hashkv", b"{\"revision\":5}".to_vec()),
        6 => ("POST /leases", vec![8, 7]),
        7 => ("POST /leases/internal", vec![10, 2, 8, 7]),
        _ => ("POST /members/promote/5", vec![]),
    };
    let mut request = format!(
        "{line} HTTP/1.1\r\nHost: x\r\nX-Server-From: 2\r\nX-Server-Version: 3.7.4\r\nX-Min-Cluster-Version: \
         3.0.0\r\nX-Etcd-Cluster-ID: c1\r\nX-Raft-To: 1\r\nX-PeerURLs: http://127.0.0.1:1\r\nConnection: close\r\n"
    )
    .into_bytes();
    if rng.one_in(3) {
        request.extend(format!("Transfer-Encoding: chunked\r\n\r\n{:x}\r\n", body.len()).bytes());
        request.extend(&body);
        request.extend(b"\r\n0\r\n\r\n");
    } else {
        request.extend(format!("Content-Length: {}\r\n\r\n", body.len()).bytes());
        request.extend(&body);
    }
    request
}

#[test]
fn no_request_stops_the_port() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let mut node = runtime.block_on(async {
        let node = Node::new(1);
        node.transport.set_members(vec![Remote { id: 2, urls: vec![] }], [3]);
        node
    });
    let mut answered = 0;
    let rounds = fuzz("requests at the peer port", 5000, 1 << 30, |rng| {
        let mut bytes = request(rng);
        if !rng.one_in(8) {
            mutate(&mut bytes, 32, rng);
        }
        runtime.block_on(async {
            let response = send_raw(node.address, &bytes).await;
            assert!(
                response.is_empty() || response.starts_with(b"HTTP/1."),
                "{:?}",
                String::from_utf8_lossy(&response)
            );
            answered += u64::from(!response.is_empty());
            while node.events.try_recv().is_ok() {}
        });
    });
    assert!(answered > rounds / 4, "{answered} of {rounds} were answered");
    runtime.block_on(async {
        let response = fetch(node.address, "GET", "/version", &[], b"").await;
        assert_eq!(response.code, 200);
        node.transport.stop().await;
        // Partial snapshots are removed asynchronously by the thread that wrote them.
        let whole = || files(&node.dir).iter().all(|name| name.ends_with(".snap.db"));
        let begin = std::time::Instant::now();
        while !whole() {
            assert!(begin.elapsed() < WAIT_TIMEOUT, "{:?}", files(&node.dir));
            tokio::task::yield_now().await;
        }
    });
}
