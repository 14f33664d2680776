//! A cluster with members of older builds of this server, which report version 3.7.1.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::support::peers::{Node, Proxy, block_on, parse};

/// Requests a stream from member 1 as member 2, and waits for the response head.
async fn open_stream(node: &Node, headers: &str) -> TcpStream {
    let mut socket = TcpStream::connect(node.address).await.unwrap();
    let request = format!(
        "GET /raft/stream/message/2 HTTP/1.1\r\nHost: x\r\nX-Server-From: 2\r\nX-Min-Cluster-Version: 3.0.0\r\n\
         X-Etcd-Cluster-ID: c1\r\nX-Raft-To: 1\r\n{headers}\r\n"
    );
    socket.write_all(request.as_bytes()).await.unwrap();
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(socket.read_u8().await.unwrap());
    }
    assert_eq!(parse(&head).code, 200, "{headers}");
    socket
}

#[test]
fn a6_an_older_build_is_distinguished_from_etcd_of_the_same_version() {
    block_on(async {
        let node = Node::new(1);
        let nowhere = Proxy::new(node.address).await;
        node.transport.set_members(vec![nowhere.remote(2)], []);
        for (headers, older) in [
            ("X-Server-Version: 3.7.1\r\n", true),
            ("X-Server-Version: 3.7.1\r\nUser-Agent: Go-http-client/1.1\r\n", false),
            ("X-Server-Version: 3.7.1\r\n", true),
            ("X-Server-Version: 3.7.4\r\n", false),
        ] {
            let _stream = open_stream(&node, headers).await;
            assert_eq!(node.core.older_builds.lock().unwrap().contains(&2), older, "{headers}");
        }
    });
}
