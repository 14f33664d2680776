//! Transports through a network that delays, cuts and stalls: what arrives is whole, what is urgent arrives soon, and
//! nothing piles up without bound.

use std::os::unix::fs::MetadataExt;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use trilith_disk::STEP_MAX;
use trilith_engine::Store;
use trilith_engine::bolt::Export;
use trilith_member::core::PeerEvent;
use trilith_member::url::Url;
use trilith_proto::raftpb::{Message, MessageType};
use trilith_server::peer::{Listener, Options, Remote, Transport};
use trilith_testkit::{Rng, TempDir};

use crate::support::PATIENCE;
use crate::support::peers::{
    Bound, CLUSTER, Mood, Node, Proxy, append, beat, block_on, files, heartbeat, message, pair, snapshot,
    store, url_of,
};

#[test]
fn a_connection_that_is_lost_is_back_within_a_second() {
    block_on(async {
        let (mut a, mut b, to_a, to_b) = pair().await;
        let mut best = Duration::MAX;
        for round in 1..=5 {
            for proxy in [&to_a, &to_b] {
                proxy.mood.send_modify(|mood| mood.closes = round);
            }
            let begin = Instant::now();
            // What is sent before the loss is noticed is lost.
            let mut arrived = false;
            while !arrived {
                a.transport.send(vec![append(1, 2, round, 1000)]);
                let hears = async { while b.message().await != append(1, 2, round, 1000) {} };
                arrived = tokio::time::timeout(Duration::from_millis(50), hears).await.is_ok();
            }
            a.is_read_by(&mut b).await;
            b.is_read_by(&mut a).await;
            best = best.min(begin.elapsed());
        }
        assert!(best < Duration::from_secs(1), "the fastest of five took {best:?}");
        // T4: no more than ten dials a second for each of the two streams, and the posts in between.
        assert!(to_b.connections.load(Ordering::Relaxed) < 200);
    });
}

#[test]
fn what_arrives_through_cuts_and_delays_is_whole() {
    let seed = std::env::var("TRILITH_FUZZ_SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(11);
    println!("TRILITH_FUZZ_SEED={seed}");
    block_on(async move {
        let mut rng = Rng::new(seed);
        let (mut a, mut b, to_a, _to_b) = pair().await;
        let mut sent = 0;
        for round in 0..25 {
            to_a.mood.send_replace(Mood {
                delay: Duration::from_millis(rng.below(4) as u64),
                cut_after: rng.one_in(2).then(|| 1 + rng.below(40_000)),
                piece: rng.one_in(2).then(|| 1 + rng.below(300)),
                closes: round,
                ..Mood::default()
            });
            // Streams to 2 are dialed by 2, through the proxy to 1.
            for _ in 0..20 {
                a.transport.send(vec![append(1, 2, sent, rng.below(4000)), heartbeat(sent)]);
                sent += 1;
            }
            tokio::time::timeout(Duration::from_millis(30), async {
                loop {
                    whole(&b.message().await, sent);
                }
            })
            .await
            .unwrap_err();
        }
        to_a.mood.send_replace(Mood { closes: 1000, ..Mood::default() });
        // What is sent before the last loss is noticed is lost. A whole row that comes in order ends the test.
        let mut arrived = false;
        while !arrived {
            a.is_read_by(&mut b).await;
            let mut next = sent;
            sent += 100;
            a.transport.send((next..sent).map(|number| append(1, 2, number, 100)).collect());
            let hears = async {
                while next < sent {
                    let heard = b.message().await;
                    whole(&heard, sent);
                    next += u64::from(heard == append(1, 2, next, 100));
                }
            };
            arrived = tokio::time::timeout(Duration::from_millis(500), hears).await.is_ok();
        }
    });
}

/// One of those that were sent, as it was sent.
fn whole(heard: &Message, sent: u64) {
    if heard.r#type() == MessageType::MsgApp {
        assert!(heard.index() < sent);
        let bytes = heard.entries[0].data().len();
        assert_eq!(*heard, append(1, 2, heard.index(), bytes));
    } else {
        assert_eq!(*heard, heartbeat(heard.commit()));
    }
}

/// --raft-read-timeout
#[test]
fn a_silent_stream_ends_after_the_read_timeout() {
    block_on(async {
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let read_timeout = Duration::from_millis(300);
        let a = Bound::new(1).start_with(CLUSTER, |options| Options { read_timeout, ..options });
        let urls = vec![url_of(silent.local_addr().unwrap())];
        a.transport.set_members(vec![Remote { id: 2, urls }], []);
        let (mut socket, _) = silent.accept().await.unwrap();
        let mut request = [0; 4096];
        assert!(socket.read(&mut request).await.unwrap() > 0);
        let begin = Instant::now();
        socket.write_all(b"HTTP/1.1 200 OK\r\nX-Server-Version: 3.7.4\r\n\r\n").await.unwrap();
        assert_eq!(socket.read(&mut request).await.unwrap(), 0, "the reader closes");
        assert!((read_timeout..Duration::from_secs(4)).contains(&begin.elapsed()), "{:?}", begin.elapsed());
    });
}

/// --raft-write-timeout
#[test]
fn a_stream_that_nobody_reads_ends_after_the_write_timeout() {
    block_on(async {
        let write_timeout = Duration::from_millis(300);
        let mut a = Bound::new(1).start_with(CLUSTER, |options| Options { write_timeout, ..options });
        let (mut b, to_a) = (Node::new(2), Proxy::new(a.address).await);
        a.transport.set_members(vec![b.remote()], []);
        b.transport.set_members(vec![to_a.remote(1)], []);
        a.is_read_by(&mut b).await;
        to_a.mood.send_replace(Mood { head: "GET /raft/stream/msgapp", stalls: true, ..Mood::default() });
        let begin = Instant::now();
        while a.transport.is_read_by(2) {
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

        let (mut a, mut b, _to_a, to_b) = pair().await;
        to_b.mood.send_replace(Mood { head: "POST /raft/snapshot", stalls: true, ..Mood::default() });
        a.transport.send_snapshot(snapshot(1, 2, 0x1f), store.reader().root());
        let (median, slowest) = beat(&a, &mut b, 200).await;
        assert!(median < Duration::from_millis(100), "stalled: {median:?}, {slowest:?} at most");
        assert!(files(&b.folder).iter().all(|name| name.ends_with(".part")));

        to_b.mood.send_replace(Mood::default());
        let mut took = Vec::new();
        loop {
            let begin = Instant::now();
            a.transport.send(vec![heartbeat(7)]);
            let heard = b.message().await;
            if heard == snapshot(1, 2, 0x1f) {
                break;
            }
            took.push(begin.elapsed());
        }
        took.sort();
        let median = took[took.len() / 2];
        assert!(median < Duration::from_millis(100), "{median:?} of {}", took.len());
        a.hears_of(PeerEvent::SnapshotSent { to: 2, delivered: true }).await;
        let path = b.folder.join("000000000000001f.snap.db");
        assert!(std::fs::metadata(path).unwrap().len() > 100_000_000);
    });
}

#[test]
fn a_snapshot_that_is_cut_off_leaves_nothing() {
    block_on(async {
        let store = store(100);
        let (mut a, b, _to_a, to_b) = pair().await;
        // Less than what is kept to go on with.
        for cut in [30, 200, 500, 5_000, STEP_MAX as usize / 2] {
            to_b.mood.send_replace(Mood {
                head: "POST /raft/snapshot",
                cut_after: Some(cut),
                ..Mood::default()
            });
            a.transport.send_snapshot(snapshot(1, 2, 0x1f), store.reader().root());
            a.hears_of(PeerEvent::SnapshotSent { to: 2, delivered: false }).await;
            // The receiver's thread may still be removing it.
            let begin = Instant::now();
            while !files(&b.folder).is_empty() && begin.elapsed() < PATIENCE {
                tokio::task::yield_now().await;
            }
            assert!(files(&b.folder).is_empty(), "cut after {cut}");
        }
    });
}

/// What a snapshot of a store's root is on its way.
fn database(store: &Store) -> Vec<u8> {
    let mut export = Export::new(store.reader().root()).unwrap().without_hash();
    let mut bytes = Vec::new();
    while let Some(chunk) = export.next_chunk().unwrap() {
        bytes.extend_from_slice(&chunk);
    }
    bytes
}

#[test]
fn a_snapshot_goes_on_where_it_broke_off() {
    block_on(async {
        let store = store(1000);
        let expected = database(&store);
        let (mut a, mut b, _to_a, to_b) = pair().await;
        let most = expected.len() / 4;
        let (head, cut_after) = ("POST /raft/snapshot", Some(most));
        to_b.mood.send_replace(Mood { head, cut_after, ..Mood::default() });
        a.transport.send_snapshot(snapshot(1, 2, 0x1f), store.reader().root());
        assert_eq!(b.message().await, snapshot(1, 2, 0x1f));
        a.hears_of(PeerEvent::SnapshotSent { to: 2, delivered: true }).await;
        assert_eq!(files(&b.folder), ["000000000000001f.snap.db"]);
        assert!(std::fs::read(b.folder.join("000000000000001f.snap.db")).unwrap() == expected);
    });
}

/// The receiver dies on the way; another process finds what it has left.
#[test]
fn a_snapshot_goes_on_after_a_restart() {
    block_on(async {
        let store = store(1000);
        let expected = database(&store);
        let (mut a, mut b, _to_a, to_b) = pair().await;
        let (head, delay) = ("POST /raft/snapshot", Duration::from_millis(10));
        to_b.mood.send_replace(Mood { head, delay, ..Mood::default() });
        a.transport.send_snapshot(snapshot(1, 2, 0x1f), store.reader().root());
        let name = "000000000000001f.snap.db.0000000000000001.part";
        let came = || std::fs::metadata(b.folder.join(name)).map_or(0, |file| file.len());
        while came() < 4 << 20 {
            tokio::task::yield_now().await;
        }
        let folder = TempDir::new("peer");
        std::fs::copy(b.folder.join(name), folder.join(name)).unwrap();
        let begun = std::fs::metadata(folder.join(name)).unwrap().ino();
        let listener = Listener::bind(&[Url::parse("http://127.0.0.1:0").unwrap()], None, false).unwrap();
        let urls = vec![url_of(listener.local_addrs().unwrap()[0])];
        let options = Options::new(2, CLUSTER, urls.clone(), folder.to_path_buf());
        let _next = Transport::start(options, listener, b.core.clone());
        a.transport.set_members(vec![Remote { id: 2, urls }], []);
        to_b.mood.send_replace(Mood { closes: 1, ..Mood::default() });
        assert_eq!(b.message().await, snapshot(1, 2, 0x1f));
        a.hears_of(PeerEvent::SnapshotSent { to: 2, delivered: true }).await;
        let path = folder.join("000000000000001f.snap.db");
        assert_eq!(std::fs::metadata(&path).unwrap().ino(), begun, "the same file goes on");
        assert!(std::fs::read(path).unwrap() == expected);
    });
}

/// Messages between the two go on for a while. Nothing becomes known of a snapshot that `a` has sent.
async fn go_on_without_an_answer(a: &mut Node, b: &mut Node) {
    let answer = message(MessageType::MsgHeartbeatResp, 2, 1);
    for _ in 0..100 {
        a.transport.send(vec![heartbeat(7)]);
        assert_eq!(b.message().await, heartbeat(7));
        b.transport.send(vec![answer.clone()]);
        loop {
            match a.hears().await {
                PeerEvent::Message(message) if message == answer => break,
                other => assert!(!matches!(other, PeerEvent::SnapshotSent { .. }), "{other:?}"),
            }
        }
    }
}

/// The sender keeps the log after a snapshot only until a little while after the answer.
#[test]
fn n4_a_snapshot_is_answered_when_a_store_is_made_of_it() {
    block_on(async {
        let store = store(10);
        let (mut a, mut b, _to_a, _to_b) = pair().await;
        let making = b.core.installing.clone().lock_owned().await;
        a.transport.send_snapshot(snapshot(1, 2, 0x1f), store.reader().root());
        assert_eq!(b.message().await, snapshot(1, 2, 0x1f));
        go_on_without_an_answer(&mut a, &mut b).await;
        drop(making);
        a.hears_of(PeerEvent::SnapshotSent { to: 2, delivered: true }).await;
    });
}

/// A sender that has lost its connection meanwhile sends another snapshot. It waits, and is not sent in vain.
#[test]
fn a_snapshot_waits_while_a_store_is_made_of_another_one() {
    block_on(async {
        let store = store(10);
        let (mut a, mut b, _to_a, to_b) = pair().await;
        let making = b.core.installing.clone().lock_owned().await;
        a.transport.send_snapshot(snapshot(1, 2, 0x1f), store.reader().root());
        assert_eq!(b.message().await, snapshot(1, 2, 0x1f));
        let head = "POST /raft/snapshot";
        to_b.mood.send_replace(Mood { head, closes: 1, ..Mood::default() });
        a.hears_of(PeerEvent::SnapshotSent { to: 2, delivered: false }).await;
        a.transport.send_snapshot(snapshot(1, 2, 0x20), store.reader().root());
        go_on_without_an_answer(&mut a, &mut b).await;
        assert_eq!(files(&b.folder), ["000000000000001f.snap.db"]);
        drop(making);
        assert_eq!(b.message().await, snapshot(1, 2, 0x20));
        a.hears_of(PeerEvent::SnapshotSent { to: 2, delivered: true }).await;
    });
}
