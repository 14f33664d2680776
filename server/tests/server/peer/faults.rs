//! The peer transport under delays, disconnects and stalls: messages arrive intact, heartbeats stay fast, and snapshot
//! transfers resume.

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use trilith_disk::sim::SimDisk;
use trilith_engine::{Store, TreeId};
use trilith_member::core::PeerEvent;
use trilith_member::priority::Policy;
use trilith_proto::raftpb::{Message, MessageType};
use trilith_rpc::url::Url;
use trilith_server::peer::{Listener, Options, Remote, Transport};
use trilith_testkit::{Rng, TempDir, seed, under_load};

use crate::support::WAIT_TIMEOUT;
use crate::support::peers::{
    BoundNode, CLUSTER, Faults, Node, Proxy, append, block_on, files, heartbeat, heartbeat_latency, image,
    message, proxied_pair, snapshot, store, url_of,
};

#[test]
fn a_lost_connection_is_restored_within_a_second() {
    block_on(async {
        let (mut a, mut b, to_a, to_b) = proxied_pair().await;
        let mut best = Duration::MAX;
        for round in 1..=5 {
            for proxy in [&to_a, &to_b] {
                proxy.faults.send_modify(|faults| faults.generation = round);
            }
            let begin = Instant::now();
            // Messages sent before the disconnect is noticed are lost.
            let mut arrived = false;
            while !arrived {
                a.transport.send(vec![append(1, 2, round, 1000)]);
                let receive = async { while b.message().await != append(1, 2, round, 1000) {} };
                arrived = tokio::time::timeout(Duration::from_millis(50), receive).await.is_ok();
            }
            a.wait_until_read_by(&mut b).await;
            b.wait_until_read_by(&mut a).await;
            best = best.min(begin.elapsed());
        }
        assert!(best < under_load(Duration::from_secs(1)), "the fastest of five took {best:?}");
        // peer-T4: at most ten dials a second for each of the two streams, plus the posts in between.
        assert!(to_b.connections.load(Ordering::Relaxed) < 200);
    });
}

#[test]
fn messages_arrive_intact_despite_disconnects_and_delays() {
    block_on(async move {
        let mut rng = Rng::new(seed(11));
        let (mut a, mut b, to_a, _to_b) = proxied_pair().await;
        let mut sent = 0;
        for round in 0..25 {
            to_a.faults.send_replace(Faults {
                delay: Duration::from_millis(rng.below(4) as u64),
                cut_after: rng.one_in(2).then(|| 1 + rng.below(40_000)),
                piece: rng.one_in(2).then(|| 1 + rng.below(300)),
                generation: round,
                ..Faults::default()
            });
            // Streams to 2 are dialed by 2, through the proxy to 1.
            for _ in 0..20 {
                a.transport.send(vec![append(1, 2, sent, rng.below(4000)), heartbeat(sent)]);
                sent += 1;
            }
            tokio::time::timeout(Duration::from_millis(30), async {
                loop {
                    assert_intact(&b.message().await, sent);
                }
            })
            .await
            .unwrap_err();
        }
        to_a.faults.send_replace(Faults { generation: 1000, ..Faults::default() });
        // Messages sent before the last disconnect is noticed are lost. Retry until a whole batch arrives in order.
        let mut arrived = false;
        while !arrived {
            a.wait_until_read_by(&mut b).await;
            let mut next = sent;
            sent += 100;
            a.transport.send((next..sent).map(|number| append(1, 2, number, 100)).collect());
            let receive = async {
                while next < sent {
                    let received = b.message().await;
                    assert_intact(&received, sent);
                    next += u64::from(received == append(1, 2, next, 100));
                }
            };
            arrived = tokio::time::timeout(Duration::from_millis(500), receive).await.is_ok();
        }
    });
}

/// Asserts that a received message equals one that was sent.
fn assert_intact(received: &Message, sent: u64) {
    if received.r#type() == MessageType::MsgApp {
        assert!(received.index() < sent);
        let bytes = received.entries[0].data().len();
        assert_eq!(*received, append(1, 2, received.index(), bytes));
    } else {
        assert_eq!(*received, heartbeat(received.commit()));
    }
}

/// --raft-read-timeout
#[test]
fn a_silent_stream_ends_after_the_read_timeout() {
    block_on(async {
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let read_timeout = Duration::from_millis(300);
        let a = BoundNode::new(1).start_with(CLUSTER, |options| Options { read_timeout, ..options });
        let urls = vec![url_of(silent.local_addr().unwrap())];
        a.transport.set_members(vec![Remote { id: 2, urls }], []);
        let begin = Instant::now();
        let (mut socket, _) = silent.accept().await.unwrap();
        let mut request = [0; 4096];
        assert!(socket.read(&mut request).await.unwrap() > 0);
        socket.write_all(b"HTTP/1.1 200 OK\r\nX-Server-Version: 3.7.4\r\n\r\n").await.unwrap();
        assert_eq!(socket.read(&mut request).await.unwrap(), 0, "the reader closes");
        assert!((read_timeout..Duration::from_secs(4)).contains(&begin.elapsed()), "{:?}", begin.elapsed());
    });
}

/// --raft-write-timeout
#[test]
fn an_unread_stream_ends_after_the_write_timeout() {
    block_on(async {
        let write_timeout = Duration::from_millis(300);
        let mut a = BoundNode::new(1).start_with(CLUSTER, |options| Options { write_timeout, ..options });
        let (mut b, to_a) = (Node::new(2), Proxy::new(a.address).await);
        a.transport.set_members(vec![b.remote()], []);
        b.transport.set_members(vec![to_a.remote(1)], []);
        a.wait_until_read_by(&mut b).await;
        to_a.faults.send_replace(Faults {
            head: "GET /raft/stream/msgapp",
            stalls: true,
            ..Faults::default()
        });
        let begin = Instant::now();
        while a.transport.has_streams(2) {
            a.transport.send(vec![append(1, 2, 1, 1 << 20)]);
            tokio::task::yield_now().await;
        }
        assert!((write_timeout..Duration::from_secs(4)).contains(&begin.elapsed()), "{:?}", begin.elapsed());
    });
}

#[test]
fn heartbeats_do_not_wait_for_a_large_snapshot_or_one_that_stalls() {
    block_on(async {
        let store = store(5000);

        let (mut a, mut b, _to_a, to_b) = proxied_pair().await;
        to_b.faults.send_replace(Faults { head: "POST /raft/snapshot", stalls: true, ..Faults::default() });
        a.transport.send_snapshot(snapshot(1, 2, 0x1f), store.reader().root());
        let (median, slowest) = heartbeat_latency(&a, &mut b, 200).await;
        assert!(median < under_load(Duration::from_millis(100)), "stalled: {median:?}, {slowest:?} at most");
        assert!(files(&b.dir).iter().all(|name| name.ends_with(".part")));

        to_b.faults.send_replace(Faults::default());
        let mut took = Vec::new();
        loop {
            let begin = Instant::now();
            a.transport.send(vec![heartbeat(7)]);
            let received = b.message().await;
            if received == snapshot(1, 2, 0x1f) {
                break;
            }
            took.push(begin.elapsed());
        }
        took.sort();
        let median = took[took.len() / 2];
        assert!(median < under_load(Duration::from_millis(100)), "{median:?} of {}", took.len());
        a.wait_for_event(PeerEvent::SnapshotSent { to: 2, delivered: true }).await;
        let path = b.dir.join("000000000000001f.snap.db");
        assert!(std::fs::metadata(path).unwrap().len() > 100_000_000);
    });
}

#[test]
fn a_snapshot_interrupted_early_leaves_no_file() {
    block_on(async {
        let store = store(100);
        let (mut a, b, _to_a, to_b) = proxied_pair().await;
        // All of these are too short to be kept for resuming.
        for cut in [30, 200, 500, 5_000, 256 << 10] {
            to_b.faults.send_replace(Faults {
                head: "POST /raft/snapshot",
                cut_after: Some(cut),
                ..Faults::default()
            });
            a.transport.send_snapshot(snapshot(1, 2, 0x1f), store.reader().root());
            a.wait_for_event(PeerEvent::SnapshotSent { to: 2, delivered: false }).await;
            // The receiver's thread may still be removing it.
            let begin = Instant::now();
            while !files(&b.dir).is_empty() && begin.elapsed() < WAIT_TIMEOUT {
                tokio::task::yield_now().await;
            }
            assert!(files(&b.dir).is_empty(), "cut after {cut}");
        }
    });
}

#[test]
fn an_interrupted_snapshot_resumes() {
    block_on(async {
        let store = store(1000);
        let expected = image(&store);
        let (mut a, mut b, _to_a, to_b) = proxied_pair().await;
        let limit = expected.len() / 4;
        let (head, cut_after) = ("POST /raft/snapshot", Some(limit));
        to_b.faults.send_replace(Faults { head, cut_after, ..Faults::default() });
        a.transport.send_snapshot(snapshot(1, 2, 0x1f), store.reader().root());
        assert_eq!(b.message().await, snapshot(1, 2, 0x1f));
        a.wait_for_event(PeerEvent::SnapshotSent { to: 2, delivered: true }).await;
        assert_eq!(files(&b.dir), ["000000000000001f.snap.db"]);
        assert!(std::fs::read(b.dir.join("000000000000001f.snap.db")).unwrap() == expected);
    });
}

#[test]
fn a_sent_snapshot_gives_its_pages_to_writes_while_the_receiver_installs_it() {
    block_on(async {
        let mut store = store(100);
        store.checkpoint().unwrap();
        let (mut a, mut b, _to_a, _to_b) = proxied_pair().await;
        let installing = b.core.installing.clone().lock_owned().await;
        a.transport.send_snapshot(snapshot(1, 2, 0x1f), store.reader().root());
        assert_eq!(b.message().await, snapshot(1, 2, 0x1f));

        let mut pinned_bytes_after_write = || {
            store.insert(TreeId::Cluster, b"later", b"").unwrap();
            store.publish();
            store.checkpoint().unwrap();
            store.pinned_bytes()
        };
        assert!((0..4).map(|_| pinned_bytes_after_write()).max() > Some(0));

        a.core.needs_pinned_space.store(true, Ordering::Relaxed);
        let begin = Instant::now();
        while pinned_bytes_after_write() > 0 {
            assert!(begin.elapsed() < WAIT_TIMEOUT, "the root stays pinned");
            tokio::task::yield_now().await;
        }
        drop(installing);
        a.wait_for_event(PeerEvent::SnapshotSent { to: 2, delivered: true }).await;
    });
}

/// Replaces the store, and evicts the node's readers until its transfer has released the old one.
async fn evict_until_released(node: &Node, old: Store) {
    let mut new = store(1);
    new.take_over_from(&old);
    old.retire();

    // After 30 seconds, a timeout could end the transfer too.
    let deadline = Instant::now() + Duration::from_secs(20);
    while new.is_replaced_file_pinned() {
        assert!(Instant::now() < deadline, "the root stays pinned");
        node.core.reader_evictions.fetch_add(1, Ordering::Relaxed);
        tokio::task::yield_now().await;
    }
}

#[test]
fn an_eviction_ends_a_stalled_snapshot_and_releases_its_root() {
    block_on(async {
        let old = store(2000);
        let (mut a, _b, _to_a, to_b) = proxied_pair().await;
        to_b.faults.send_replace(Faults { head: "POST /raft/snapshot", stalls: true, ..Faults::default() });
        a.transport.send_snapshot(snapshot(1, 2, 0x1f), old.reader().root());

        evict_until_released(&a, old).await;
        a.wait_for_event(PeerEvent::SnapshotSent { to: 2, delivered: false }).await;
    });
}

#[test]
fn an_eviction_releases_the_root_of_a_snapshot_that_the_receiver_installs() {
    block_on(async {
        let old = store(100);
        let (mut a, mut b, _to_a, _to_b) = proxied_pair().await;
        let installing = b.core.installing.clone().lock_owned().await;
        a.transport.send_snapshot(snapshot(1, 2, 0x1f), old.reader().root());
        assert_eq!(b.message().await, snapshot(1, 2, 0x1f));

        evict_until_released(&a, old).await;
        drop(installing);
        a.wait_for_event(PeerEvent::SnapshotSent { to: 2, delivered: true }).await;
    });
}

#[test]
fn an_eviction_ends_a_snapshot_that_waits_to_resume() {
    block_on(async {
        let old = store(100);
        let (mut a, mut b, _to_a, to_b) = proxied_pair().await;
        let _installing = b.core.installing.clone().lock_owned().await;
        a.transport.send_snapshot(snapshot(1, 2, 0x1f), old.reader().root());
        assert_eq!(b.message().await, snapshot(1, 2, 0x1f));

        // The sender dials again only after it has noticed the loss of its connections.
        let connections_before = to_b.connections.load(Ordering::Relaxed);
        to_b.faults.send_replace(Faults { stalls: true, generation: 1, ..Faults::default() });
        while to_b.connections.load(Ordering::Relaxed) == connections_before {
            tokio::task::yield_now().await;
        }

        evict_until_released(&a, old).await;
        a.wait_for_event(PeerEvent::SnapshotSent { to: 2, delivered: false }).await;
    });
}

/// Raft then tries again with a later root, which has the repair.
#[test]
fn a_snapshot_that_meets_damage_is_not_resumed() {
    let disk = SimDisk::new();
    let path = PathBuf::from("db");
    let mut store = Store::open(trilith_engine::Options {
        path: path.clone(),
        disk: Arc::new(disk.clone()),
        cache_bytes: 0,
        os_cache_bytes: u64::MAX,
        dirty_bytes_max: 1 << 30,
        compress: false,
    })
    .unwrap();
    (0..16).for_each(|key| store.txn().put(&[key], &vec![key; 1 << 20], 0).unwrap());
    store.checkpoint().unwrap();
    disk.corrupt(&path, 15 << 20, 1).unwrap();

    block_on(async {
        let (mut a, _b, _to_a, _to_b) = proxied_pair().await;
        let began = Instant::now();
        a.transport.send_snapshot(snapshot(1, 2, 0x1f), store.reader().root());
        a.wait_for_event(PeerEvent::SnapshotSent { to: 2, delivered: false }).await;
        assert!(began.elapsed() < Duration::from_secs(40), "resuming would go on for a minute");
    });
}

/// The receiver dies during the transfer, and its successor finds the partial file.
#[test]
fn a_snapshot_resumes_after_a_restart() {
    block_on(async {
        let store = store(1000);
        let expected = image(&store);
        let (mut a, mut b, _to_a, to_b) = proxied_pair().await;
        let (head, delay) = ("POST /raft/snapshot", Duration::from_millis(10));
        to_b.faults.send_replace(Faults { head, delay, ..Faults::default() });
        a.transport.send_snapshot(snapshot(1, 2, 0x1f), store.reader().root());
        let name = "000000000000001f.snap.db.0000000000000001.part";
        let received_bytes = || std::fs::metadata(b.dir.join(name)).map_or(0, |file| file.len());
        while received_bytes() < 4 << 20 {
            tokio::task::yield_now().await;
        }
        let dir = TempDir::new("peer");
        std::fs::copy(b.dir.join(name), dir.join(name)).unwrap();
        let inode = std::fs::metadata(dir.join(name)).unwrap().ino();
        let listener = Listener::bind(&[Url::parse("http://127.0.0.1:0").unwrap()], None, false).unwrap();
        let urls = vec![url_of(listener.local_addrs().unwrap()[0])];
        let options = Options::new(2, CLUSTER, urls.clone(), dir.to_path_buf());
        let _next = Transport::start(options, listener, b.core.clone());
        a.transport.set_members(vec![Remote { id: 2, urls }], []);
        to_b.faults.send_replace(Faults { generation: 1, ..Faults::default() });
        assert_eq!(b.message().await, snapshot(1, 2, 0x1f));
        a.wait_for_event(PeerEvent::SnapshotSent { to: 2, delivered: true }).await;
        let path = dir.join("000000000000001f.snap.db");
        assert_eq!(std::fs::metadata(&path).unwrap().ino(), inode, "the partial file is reused");
        assert!(std::fs::read(path).unwrap() == expected);
    });
}

/// Exchanges heartbeats for a while, and asserts that the snapshot sent by `a` gets no response meanwhile.
async fn assert_snapshot_pending(a: &mut Node, b: &mut Node) {
    let response = message(MessageType::MsgHeartbeatResp, 2, 1);
    for _ in 0..100 {
        a.transport.send(vec![heartbeat(7)]);
        assert_eq!(b.message().await, heartbeat(7));
        b.transport.send(vec![response.clone()]);
        loop {
            match a.next_event().await {
                PeerEvent::Message(message) if message == response => break,
                other => assert!(!matches!(other, PeerEvent::SnapshotSent { .. }), "{other:?}"),
            }
        }
    }
}

/// The response must not come earlier: soon after it, the sender discards the log that follows the snapshot.
#[test]
fn peer_n4_a_snapshot_is_acknowledged_after_its_store_is_built() {
    block_on(async {
        let store = store(10);
        let (mut a, mut b, _to_a, _to_b) = proxied_pair().await;
        let installing = b.core.installing.clone().lock_owned().await;
        a.transport.send_snapshot(snapshot(1, 2, 0x1f), store.reader().root());
        assert_eq!(b.message().await, snapshot(1, 2, 0x1f));
        assert_snapshot_pending(&mut a, &mut b).await;
        drop(installing);
        a.wait_for_event(PeerEvent::SnapshotSent { to: 2, delivered: true }).await;
    });
}

/// A sender that lost its connection sends a second snapshot. That one waits instead of being discarded.
#[test]
fn a_snapshot_waits_while_another_one_is_installed() {
    block_on(async {
        let store = store(10);
        let (mut a, mut b, _to_a, to_b) = proxied_pair().await;
        let installing = b.core.installing.clone().lock_owned().await;
        a.transport.send_snapshot(snapshot(1, 2, 0x1f), store.reader().root());
        assert_eq!(b.message().await, snapshot(1, 2, 0x1f));
        let head = "POST /raft/snapshot";
        to_b.faults.send_replace(Faults { head, generation: 1, ..Faults::default() });
        a.wait_for_event(PeerEvent::SnapshotSent { to: 2, delivered: false }).await;
        a.transport.send_snapshot(snapshot(1, 2, 0x20), store.reader().root());
        assert_snapshot_pending(&mut a, &mut b).await;
        assert_eq!(files(&b.dir), ["000000000000001f.snap.db"]);
        drop(installing);
        assert_eq!(b.message().await, snapshot(1, 2, 0x20));
        a.wait_for_event(PeerEvent::SnapshotSent { to: 2, delivered: true }).await;
    });
}

/// In Kubernetes, a new pod can get the address that another member's name still has.
#[test]
fn a_probe_does_not_keep_its_connection_to_another_member() {
    block_on(async {
        let node = Node::new(1);
        let other = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let urls = vec![url_of(other.local_addr().unwrap())];
        node.transport.set_members(vec![Remote { id: 2, urls }], []);

        let mut socket = loop {
            let (mut socket, _) = other.accept().await.unwrap();
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") {
                head.push(socket.read_u8().await.unwrap());
            }
            if head.starts_with(b"GET /raft/probing") {
                break socket;
            }
        };
        let report = serde_json::to_string(&Policy::new(3).report(Duration::ZERO, true, &[])).unwrap();
        let response =
            format!("HTTP/1.1 200 OK\r\nContent-Length: 0\r\nX-Trilith-Leadership: {report}\r\n\r\n");
        socket.write_all(response.as_bytes()).await.unwrap();

        assert_eq!(socket.read(&mut [0]).await.unwrap(), 0, "the next probe has used the same connection");
    });
}
