//! Peer transports on a healthy network: message delivery, snapshots, membership changes and forwarded calls.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::time::timeout;
use trilith_disk::sim::SimDisk;
use trilith_disk::{Disk, Open};
use trilith_engine::bolt::{BoltFile, Export, Import, import};
use trilith_member::core::PeerEvent;
use trilith_net::tls::Connector;
use trilith_proto::raftpb::{Message, MessageType};
use trilith_rpc::url::Url;
use trilith_server::peer::{
    Listener, Options, PeerError, Remote, Transport, fetch_downgrade_enabled, fetch_members, fetch_version,
};
use trilith_state::apply::members::Member;
use trilith_testkit::{TempDir, free_address};

use crate::support::WAIT_TIMEOUT;
use crate::support::cluster::until;
use crate::support::peers::{
    BoundNode, CLUSTER, Faults, Node, append, block_on, connect, files, image, message, proxied_pair,
    snapshot, store, url_of,
};

/// The message types used between members (fact peer-R2), except MsgSnap, which has its own endpoint.
const KINDS: [i32; 13] = [2, 3, 4, 5, 6, 8, 9, 13, 14, 15, 16, 17, 18];

fn message_of_kind(kind: i32, from: u64, to: u64) -> Message {
    let mut full = append(from, to, 40, 100);
    full.r#type = Some(kind);
    full.context = Some(Bytes::from_static(b"context"));
    full.reject = Some(true);
    full.reject_hint = Some(kind as u64);
    full
}

#[test]
fn every_message_type_reaches_every_peer() {
    block_on(async {
        let mut nodes: Vec<Node> = (1..=3).map(Node::new).collect();
        connect(&mut nodes).await;
        for from in &nodes {
            let all = nodes.iter().filter(|to| to.id != from.id);
            let sent = all.flat_map(|to| KINDS.map(|kind| message_of_kind(kind, from.id, to.id)));
            from.transport.send(sent.collect());
        }
        for node in &mut nodes {
            let mut received = Vec::new();
            while received.len() < 2 * KINDS.len() {
                received.push(node.message().await);
            }
            for from in (1..=3).filter(|from| *from != node.id) {
                let mut mine: Vec<_> = received.iter().filter(|m| m.from() == from).cloned().collect();
                mine.sort_by_key(|message| message.r#type);
                assert_eq!(mine, KINDS.map(|kind| message_of_kind(kind, from, node.id)));
            }
        }
        for node in &nodes {
            node.transport.stop().await;
        }
    });
}

#[test]
fn each_stream_keeps_its_order() {
    block_on(async {
        let mut nodes = [Node::new(1), Node::new(2)];
        connect(&mut nodes).await;
        let [a, b] = &mut nodes;
        for index in 0..3000 {
            let heartbeat = Message { commit: Some(index), ..message(MessageType::MsgHeartbeat, 1, 2) };
            a.transport.send(vec![append(1, 2, index, 300), heartbeat]);
        }
        let (mut appends, mut heartbeats) = (0, 0);
        while appends < 3000 || heartbeats < 3000 {
            let received = b.message().await;
            if received.r#type() == MessageType::MsgApp {
                assert_eq!(received, append(1, 2, appends, 300));
                appends += 1;
            } else {
                assert_eq!(received.commit(), heartbeats);
                heartbeats += 1;
            }
        }
    });
}

#[test]
fn peer_h3_j6_without_streams_messages_are_posted() {
    block_on(async {
        let (a, mut b) = (Node::new(1), Node::new(2));
        a.transport.add_remotes(vec![b.remote()]);
        a.transport.send(KINDS.map(|kind| message_of_kind(kind, 1, 2)).to_vec());
        let mut received = Vec::new();
        while received.len() < KINDS.len() {
            received.push(b.message().await);
        }
        received.sort_by_key(|message| message.r#type);
        assert_eq!(received, KINDS.map(|kind| message_of_kind(kind, 1, 2)));
        // The receiver knows no members, but learned the sender's URL from the request.
        let mut a = a;
        b.transport.send(vec![message(MessageType::MsgAppResp, 2, 1)]);
        assert_eq!(a.message().await, message(MessageType::MsgAppResp, 2, 1));
    });
}

#[test]
fn a_remote_that_becomes_a_peer_keeps_its_queued_messages() {
    block_on(async {
        let (a, mut b) = (Node::new(1), Node::new(2));
        a.transport.add_remotes(vec![b.remote()]);
        a.transport.send(vec![message(MessageType::MsgProp, 1, 2)]);
        a.transport.set_members(vec![a.remote(), b.remote()], []);
        assert_eq!(b.message().await, message(MessageType::MsgProp, 1, 2));
    });
}

#[test]
fn a_follower_dials_a_leader_that_it_does_not_list_yet() {
    block_on(async {
        let leader = Node::new(1);
        let mut follower = Node::new(2);
        leader.transport.set_members(vec![leader.remote(), follower.remote()], []);
        follower.transport.add_remotes(vec![leader.remote()]);

        follower.transport.send(vec![message(MessageType::MsgAppResp, 2, 1)]);
        until(async || leader.transport.has_streams(2).then_some(())).await;
        leader.transport.send(vec![message(MessageType::MsgHeartbeat, 1, 2)]);
        assert_eq!(follower.message().await, message(MessageType::MsgHeartbeat, 1, 2));

        follower.transport.set_members(vec![leader.remote(), follower.remote()], []);
        until(async || follower.transport.has_streams(1).then_some(())).await;
    });
}

#[test]
fn a_peer_is_active_as_soon_as_it_opens_a_stream() {
    block_on(async {
        let a = Node::new(1);
        let b = Node::new(2);
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let urls = vec![url_of(silent.local_addr().unwrap())];
        a.transport.set_members(vec![a.remote(), Remote { id: 2, urls }], []);
        b.transport.set_members(vec![a.remote(), b.remote()], []);

        while b.transport.active_since(1).is_none() {
            tokio::task::yield_now().await;
        }
        assert!(a.transport.active_since(2).is_some());
    });
}

#[test]
fn peers_are_added_updated_and_removed() {
    block_on(async {
        let (mut a, mut b) = (Node::new(1), Node::new(2));
        let both = [a.remote(), b.remote()];
        assert_eq!(a.transport.active_since(2), None);
        // The peer's first URL is unreachable.
        let dead = free_address();
        let urls = vec![url_of(dead), url_of(b.address)];
        a.transport.set_members(vec![both[0].clone(), Remote { id: 2, urls }], []);
        b.transport.set_members(both.to_vec(), []);
        a.wait_until_read_by(&mut b).await;
        b.wait_until_read_by(&mut a).await;
        while a.transport.active_since(2).is_none() {
            tokio::task::yield_now().await;
        }

        // The peer restarts on another port.
        b.transport.stop().await;
        a.wait_for_event(PeerEvent::Unreachable(2)).await;
        drop(b);
        let mut b = Node::new(2);
        b.transport.set_members(both.to_vec(), []);
        a.transport.set_members(vec![both[0].clone(), b.remote()], []);
        a.wait_until_read_by(&mut b).await;
        b.wait_until_read_by(&mut a).await;
        a.transport.send(vec![append(1, 2, 1, 10)]);
        assert_eq!(b.message().await, append(1, 2, 1, 10));

        // The peer is removed: its streams end, and it learns the reason.
        a.transport.set_members(vec![a.remote()], [2]);
        b.wait_for_event(PeerEvent::Removed).await;
        assert!(a.transport.active_since(2).is_none() && !a.transport.has_streams(2));
        a.transport.send(vec![append(1, 2, 2, 10)]);
    });
}

/// Starts a server that responds to every request with `head`. Returns its address and the requested paths.
async fn canned_server(head: &'static str) -> (SocketAddr, mpsc::UnboundedReceiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (requested, paths) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        loop {
            let (socket, _) = listener.accept().await.unwrap();
            let mut socket = BufReader::new(socket);
            let mut request = String::new();
            while socket.read_line(&mut request).await.is_ok_and(|bytes| bytes > 2) {}
            let path = request.split(' ').nth(1).unwrap_or_default().to_owned();
            let lines = request.lines().filter_map(|line| line.split_once(": "));
            let mut lengths = lines.filter(|(name, _)| name.eq_ignore_ascii_case("content-length"));
            let length = lengths.next().map_or(0, |(_, length)| length.parse().unwrap());
            let _ = socket.read_exact(&mut vec![0; length]).await;
            let response = format!("HTTP/1.1 {head}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
            let _ = socket.write_all(response.as_bytes()).await;
            let _ = requested.send(path);
        }
    });
    (address, paths)
}

/// A message that reaches the wrong member, or another program at its address, must never look like a removal. Earlier
/// builds of this server respond with 403 to a post for another member.
#[test]
fn peer_p4_s3_only_a_member_of_this_cluster_can_report_a_removal() {
    block_on(async {
        for (head, is_removed) in [
            ("403 Forbidden\r\nX-Etcd-Cluster-Id: c1", false),
            ("410 Gone", false),
            ("410 Gone\r\nX-Etcd-Cluster-Id: c2", false),
            ("410 Gone\r\nX-Etcd-Cluster-Id: c1", true),
        ] {
            let (address, mut paths) = canned_server(head).await;
            let mut node = Node::new(1);
            node.transport.set_members(vec![Remote { id: 2, urls: vec![url_of(address)] }], []);
            // Waits for two requests on each path: by then the first response has been handled.
            let mut left = ["/raft", "/raft/stream/msgapp/1", "/raft/stream/message/1"].map(|path| (path, 2));
            while left.iter().any(|(_, left)| *left > 0) {
                if left[0].1 > 0 {
                    node.transport.send(vec![message(MessageType::MsgVote, 1, 2)]);
                }
                let path = timeout(WAIT_TIMEOUT, paths.recv()).await.unwrap().unwrap();
                if let Some((_, left)) = left.iter_mut().find(|(expected, _)| *expected == path) {
                    *left = i32::max(*left - 1, 0);
                }
            }
            let mut received = Vec::new();
            while let Ok(event) = node.events.try_recv() {
                received.push(event);
            }
            assert_eq!(received.contains(&PeerEvent::Removed), is_removed, "{head}: {received:?}");
            assert!(received.contains(&PeerEvent::Unreachable(2)), "{head}: {received:?}");
        }
    });
}

/// The peer reads the second message on a connection, and closes it without a response.
#[test]
fn a_proposal_whose_response_is_lost_is_not_posted_again() {
    block_on(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut node = Node::new(1);
        node.transport
            .add_remotes(vec![Remote { id: 2, urls: vec![url_of(listener.local_addr().unwrap())] }]);
        let (received, mut posts) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            loop {
                let (mut socket, received) =
                    (BufReader::new(listener.accept().await.unwrap().0), received.clone());
                tokio::spawn(async move {
                    for is_answered in [true, false] {
                        let mut line = Vec::new();
                        while !line.ends_with(b"\r\n\r\n") {
                            if socket.read_until(b'\n', &mut line).await.unwrap() == 0 {
                                return;
                            }
                        }
                        received.send(is_answered).unwrap();
                        if is_answered {
                            socket.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
                        }
                    }
                });
            }
        });

        // Each of the pipeline's senders has a connection of its own.
        loop {
            node.transport.send(vec![message(MessageType::MsgProp, 1, 2)]);
            if !posts.recv().await.unwrap() {
                break;
            }
        }
        tokio::select! {
            biased;
            _ = posts.recv() => panic!("the proposal was posted again"),
            () = node.wait_for_event(PeerEvent::Unreachable(2)) => {}
        }
    });
}

#[test]
fn undeliverable_messages_are_reported() {
    block_on(async {
        let mut a = Node::new(1);
        let dead = free_address();
        a.transport.add_remotes(vec![Remote { id: 2, urls: vec![url_of(dead)] }]);
        a.transport.send(vec![message(MessageType::MsgVote, 1, 2)]);
        a.wait_for_event(PeerEvent::Unreachable(2)).await;
        // Missing or unusable URLs, then an unknown member.
        for urls in [vec![], vec!["nonsense".to_owned()], vec!["https://127.0.0.1:1".to_owned()]] {
            a.transport.set_members(vec![Remote { id: 3, urls }], []);
            a.transport.send(vec![message(MessageType::MsgVote, 1, 3)]);
            a.wait_for_event(PeerEvent::Unreachable(3)).await;
        }
        a.transport.send(vec![message(MessageType::MsgVote, 1, 99)]);
        // A snapshot without a store, one for an unknown member, and one for an unreachable member.
        a.transport.send(vec![message(MessageType::MsgSnap, 1, 3)]);
        a.wait_for_event(PeerEvent::SnapshotSent { to: 3, delivered: false }).await;
        let root = store(1).reader().root();
        for to in [99, 2] {
            a.transport.add_remotes(vec![Remote { id: 2, urls: vec![url_of(dead)] }]);
            a.transport.send_snapshot(snapshot(1, to, 5), root.clone());
            a.wait_for_event(PeerEvent::SnapshotSent { to, delivered: false }).await;
        }
    });
}

#[test]
fn peer_n1_n4_n5_a_snapshot_arrives_intact() {
    block_on(async {
        let (mut a, mut b, _to_a, to_b) = proxied_pair().await;
        let built = store(300);
        a.transport.send_snapshot(snapshot(1, 2, 0x1f), built.reader().root());
        assert_eq!(b.message().await, snapshot(1, 2, 0x1f));
        a.wait_for_event(PeerEvent::SnapshotSent { to: 2, delivered: true }).await;
        assert!(std::fs::read(b.dir.join("000000000000001f.snap.db")).unwrap() == image(&built));

        // A peer that names no image version, such as etcd, gets a bbolt file.
        let faults = Faults { head: "GET /raft/image", cut_after: Some(1), ..Faults::default() };
        to_b.faults.send_replace(faults);
        a.transport.send_snapshot(snapshot(1, 2, 0x1f), built.reader().root());
        assert_eq!(b.message().await, snapshot(1, 2, 0x1f));
        a.wait_for_event(PeerEvent::SnapshotSent { to: 2, delivered: true }).await;
        assert_eq!(files(&b.dir), ["000000000000001f.snap.db"]);

        // The file equals an export of the root without the trailing hash.
        let mut export = Export::new(built.reader().root()).unwrap();
        let mut expected = Vec::new();
        while let Some(chunk) = export.next_chunk().unwrap() {
            expected.extend_from_slice(&chunk);
        }
        let read = std::fs::read(b.dir.join("000000000000001f.snap.db")).unwrap();
        assert!(read == expected[..expected.len() - 32] && read.len() > 6_000_000);
        let disk = SimDisk::new();
        disk.create_dir_all(Path::new("d")).unwrap();
        disk.open(Path::new("d/snap"), Open::CreateNew).unwrap().write_all_at(&read, 0).unwrap();
        let disk: Arc<dyn Disk> = Arc::new(disk);
        let file = BoltFile::open(&*disk, Path::new("d/snap")).unwrap();
        let options = Import { skip_hash_check: true, ..Import::new(disk, "d/db".into()) };
        import(&file, &options, &mut |_, _| ()).unwrap();
    });
}

#[test]
fn stale_partial_snapshots_are_removed_at_startup() {
    block_on(async {
        let dir = TempDir::new("peer");
        for name in ["0000000000000005.snap.db.3.part", "0000000000000005.snap.db", "db", "db.part"] {
            std::fs::write(dir.join(name), b"x").unwrap();
        }
        let listener = Listener::bind(&[Url::parse("http://127.0.0.1:0").unwrap()], None, false).unwrap();
        let node = Node::new(9);
        let options = Options::new(1, CLUSTER, vec![], dir.to_path_buf());
        let _transport = Transport::start(options, listener, node.core.clone());
        assert_eq!(files(&dir), ["0000000000000005.snap.db", "db", "db.part"]);
    });
}

#[test]
fn the_transport_works_over_unix_sockets() {
    block_on(async {
        let dir = TempDir::new("peer");
        let url = format!("unix://{}/peer.sock", dir.display());
        let mut b = Node::new(2);
        // A stale socket file does not prevent the bind.
        drop(std::os::unix::net::UnixListener::bind(dir.join("peer.sock")).unwrap());
        let listener = Listener::bind(&[Url::parse(&url).unwrap()], None, false).unwrap();
        let options = Options::new(3, CLUSTER, vec![url.clone()], dir.join("snap"));
        let c = Transport::start(options, listener, b.core.clone());
        let mut a = Node::new(1);
        a.transport.set_members(vec![Remote { id: 3, urls: vec![url.clone()] }], []);
        a.transport.send(vec![message(MessageType::MsgVote, 1, 3)]);
        assert_eq!(b.message().await, message(MessageType::MsgVote, 1, 3));
        // The reply goes to the URL that the request advertised.
        c.send(vec![message(MessageType::MsgVoteResp, 3, 1)]);
        assert_eq!(a.message().await, message(MessageType::MsgVoteResp, 3, 1));
        assert_eq!(fetch_version(&dialer(), &url, WAIT_TIMEOUT).await.unwrap().etcdserver, "3.7.4");
    });
}

/// A connector without certificates.
fn dialer() -> Connector {
    Connector::default()
}

#[test]
fn bind_errors_name_the_address() {
    block_on(async {
        let error = Listener::bind(&[Url::parse("https://127.0.0.1:0").unwrap()], None, false).unwrap_err();
        let text = "cannot listen on TLS for https://127.0.0.1:0: KeyFile and CertFile are not presented";
        assert_eq!(error.to_string(), text);
        let bound = BoundNode::new(1);
        let url = url_of(bound.address);
        let error = Listener::bind(&[Url::parse(&url).unwrap()], None, false).unwrap_err().to_string();
        assert!(error.starts_with(&format!("listen tcp {}: bind: ", bound.address)), "{error}");
        // A file that is not a socket is never removed.
        let dir = TempDir::new("peer");
        let path = dir.join("precious");
        std::fs::write(&path, "x").unwrap();
        let url = Url::parse(&format!("unix://{}", path.display())).unwrap();
        let error = Listener::bind(&[url], None, false).unwrap_err().to_string();
        assert!(error.starts_with(&format!("listen unix {}: bind: ", path.display())), "{error}");
        assert_eq!(std::fs::read(&path).unwrap(), b"x");
    });
}

fn member(id: u64) -> Member {
    Member { id, peer_urls: vec![format!("http://m{id}:2380")], name: format!("m{id}"), ..Member::default() }
}

#[test]
fn peer_j1_j4_a_joining_member_queries_its_peers() {
    block_on(async {
        let (a, empty) = (Node::new(1), Node::new(2));
        let members = vec![member(1), member(u64::MAX)];
        *a.core.members.lock().unwrap() = members.clone();
        let dead = free_address();
        let urls = [url_of(dead), url_of(empty.address), url_of(a.address)];
        assert_eq!(fetch_members(&dialer(), &urls, WAIT_TIMEOUT).await.unwrap(), (CLUSTER, members));
        let error = fetch_members(&dialer(), &urls[..2], WAIT_TIMEOUT).await.unwrap_err();
        assert!(matches!(error, PeerError::Answer { .. }), "{error}");
        assert!(matches!(fetch_members(&dialer(), &[], WAIT_TIMEOUT).await, Err(PeerError::NoUrls)));
        let versions = fetch_version(&dialer(), &urls[2], WAIT_TIMEOUT).await.unwrap();
        assert_eq!((&*versions.etcdcluster, &*versions.storage), ("3.7.0", "3.7.0"));
        assert!(matches!(
            fetch_version(&dialer(), &urls[0], WAIT_TIMEOUT).await,
            Err(PeerError::Connect { .. })
        ));
        assert!(fetch_downgrade_enabled(&dialer(), &urls, WAIT_TIMEOUT).await.unwrap());
        // A peer that accepts but never responds causes a timeout.
        let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = url_of(silent.local_addr().unwrap());
        let error = fetch_version(&dialer(), &url, Duration::from_millis(50)).await.unwrap_err();
        assert!(matches!(error, PeerError::Timeout { .. }), "{error}");
    });
}

#[test]
fn l7_l8_m9_calls_are_forwarded_to_the_leader() {
    block_on(async {
        let (a, b) = (Node::new(1), Node::new(2));
        *b.core.members.lock().unwrap() = vec![member(5)];
        let dead = free_address();
        let urls = [url_of(dead), url_of(b.address)];
        let refusal = |error| match error {
            PeerError::Refused { code, text, .. } => (code, text),
            other => panic!("{other}"),
        };
        let t = &a.transport;
        assert_eq!(t.lease_keep_alive(&urls, 7, WAIT_TIMEOUT).await.unwrap(), 60);
        let error = t.lease_keep_alive(&urls, 8, WAIT_TIMEOUT).await.unwrap_err();
        assert_eq!(refusal(error), (404, "lease not found".to_owned()));
        let error = t.lease_keep_alive(&urls, 9, WAIT_TIMEOUT).await.unwrap_err();
        assert_eq!(refusal(error), (400, "not a primary lessor".to_owned()));
        let error = t.lease_keep_alive(&urls[..1], 7, Duration::from_millis(200)).await.unwrap_err();
        assert!(matches!(error, PeerError::Timeout { .. } | PeerError::Connect { .. } | PeerError::NoUrls));
        let found = t.lease_time_to_live(&urls, 7, true, WAIT_TIMEOUT).await.unwrap();
        let found = found.lease_time_to_live_response.unwrap();
        assert_eq!((found.id, found.ttl, found.granted_ttl, found.keys.len()), (7, 33, 60, 1));
        assert_eq!(refusal(t.lease_time_to_live(&urls, 8, true, WAIT_TIMEOUT).await.unwrap_err()).0, 404);
        assert_eq!(t.promote(&urls, 5, Some("secret"), WAIT_TIMEOUT).await.unwrap(), [member(5)]);
        let error = t.promote(&urls, 5, None, WAIT_TIMEOUT).await.unwrap_err();
        assert_eq!(refusal(error), (404, "membership: ID not found".to_owned()));
    });
}
