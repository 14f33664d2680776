//! Waiting clients: their events, the history, and the v3 watches that they share.

use serde_json::Value;
use trilith_proto::etcdserverpb as pb;
use trilith_testkit::grpc::path;

use super::support::{V2, V3_EVENTS, eventually, rewrite, start_v2, summary, v3};

const V3_WATCHERS: &str = "etcd_debugging_mvcc_watcher_total";

/// Polls for `count` events from an index on, each with a request of its own.
fn poll(v2: &V2, path: &str, mut index: u64, count: usize) -> Vec<Value> {
    let next = || {
        let event = v2.wait(path, &format!("recursive=true&waitIndex={index}")).event();
        index = event["node"]["modifiedIndex"].as_u64().unwrap() + 1;
        event
    };
    std::iter::repeat_with(next).take(count).collect()
}

#[test]
fn watchers_get_what_the_writer_got_both_live_and_from_the_history() {
    let (_member, v2, _dir) = start_v2("v2-actions", &[]);
    let mut live = v2.wait("/d", "recursive=true&stream=true");
    let mut expected = Vec::new();
    for (method, target, wakes) in [
        ("PUT", "/d/k?value=1&prevExist=false", true),
        ("PUT", "/d/k?value=2&ttl=900", true),
        ("PUT", "/d/k?refresh=true&ttl=800", false),
        ("PUT", "/d/k?value=3&prevExist=true&ttl=700", true),
        ("PUT", "/d/_hidden?value=1", false),
        ("PUT", "/dd?value=1", false),
        ("DELETE", "/d/k", true),
        ("PUT", "/d/k?value=4", true),
        ("PUT", "/d/k?value=5&prevValue=4", true),
        ("DELETE", "/d/k?prevValue=5", true),
        ("POST", "/d/queue?value=6", true),
        ("PUT", "/d/queue?dir=true&prevExist=true&ttl=900", true),
        ("DELETE", "/d/queue?recursive=true", true),
        ("DELETE", "/d?recursive=true", true),
        ("PUT", "/d?value=7&ttl=0", true),
    ] {
        let event = v2.send(method, &format!("/v2/keys{target}"), "").ok();
        expected.extend(wakes.then_some(event));
    }

    let mut events: Vec<Value> = (0..=expected.len()).map(|_| live.event()).collect();
    assert_eq!(poll(&v2, "/d", 1, events.len()), events);
    assert_eq!(summary(&events.pop().unwrap()), "expire /d - 7");
    assert_eq!(events, expected);
}

#[test]
fn a_wait_without_recursive_sees_its_node_and_the_removal_of_ancestors() {
    let (_member, v2, _dir) = start_v2("v2-exact", &[]);
    let (mut directory, mut hidden) = (v2.wait("/a/d", "stream=true"), v2.wait("/a/d/_k", "stream=true"));
    v2.put("/a/d/_k", "value=1").ok();
    v2.delete("/a?recursive=true").ok();
    assert_eq!(summary(&directory.event()), "delete /a - -");
    assert_eq!([(); 2].map(|()| summary(&hidden.event())), ["set /a/d/_k 1 -", "delete /a - -"]);
}

#[test]
fn polls_and_unread_streams_miss_and_repeat_nothing() {
    let (_member, v2, _dir) = start_v2("v2-polls", &[]);
    // These values exceed the events that a shared watch keeps, and the buffers of a connection.
    let (count, padding) = (150, "v".repeat(10_000));
    let mut unread = v2.wait("/d", "recursive=true&stream=true");
    let (written, polled) = std::thread::scope(|scope| {
        let pollers = [(); 3].map(|()| scope.spawn(|| poll(&v2, "/d", 1, count)));
        let write = |n| v2.put(&format!("/d/{}", n % 7), &format!("value={n}{padding}")).ok();
        ((0..count).map(write).collect::<Vec<_>>(), pollers.map(|poller| poller.join().unwrap()))
    });

    assert!(polled.iter().all(|events| *events == written));
    assert!(poll(&v2, "/d", 1, count) == written);
    assert!((0..count).map(|_| unread.event()).eq(written));
}

#[test]
fn an_old_index_skips_the_history_without_events_for_its_client() {
    let (_member, v2, _dir) = start_v2("v2-old-index", &[]);
    v2.put("/above/k", "value=1").ok();
    let index = v2.put("/d/quiet", "value=1").index() + 1;
    rewrite(v2.address, "/d/_hidden", "x", 150);
    rewrite(v2.address, "/d/quiet", "{\"action\":\"update\",\"refresh\":true,\"time\":1}\n1", 150);
    for path in ["/d/z", "/d/a"] {
        v2.put(path, "value=2").ok();
        v2.delete(path).ok();
    }
    v2.delete("/above?recursive=true").ok();

    let wait = |path, recursive| v2.wait(path, &format!("waitIndex={index}&recursive={recursive}"));
    assert_eq!(summary(&wait("/d", true).event()), "set /d/z 2 -");
    assert_eq!(summary(&wait("/d/a", false).event()), "set /d/a 2 -");
    assert_eq!(summary(&wait("/above/missing", false).event()), "delete /above - -");
    for path in ["/d/quiet", "/missing"] {
        let mut waiter = wait(path, false);
        assert_eq!(v2.put(path, "value=3").index(), waiter.event()["node"]["modifiedIndex"]);
    }
    assert!((1..100).contains(&v2.metric(V3_EVENTS)), "{}", v2.metric(V3_EVENTS));
    assert_eq!(wait("/d/_hidden", false).event()["node"]["modifiedIndex"], index);
}

#[test]
fn an_old_index_skips_the_history_of_a_directory_with_many_old_nodes() {
    let (_member, v2, _dir) = start_v2("v2-old-nodes", &["--unsafe-no-fsync", "--max-txn-ops=3000"]);
    let put = |n| pb::PutRequest { key: format!("/v2/keys/queue/{n}/").into(), ..Default::default() };
    let op = |n| pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put(n))) };
    let fill = pb::TxnRequest { success: (0..3000).map(op).collect(), ..Default::default() };
    v3::<()>(v2.address, "/etcdserverpb.KV/Txn", &fill);

    let index = v2.put("/busy", "value=1").index();
    rewrite(v2.address, "/busy", "x", 127);
    let written = ["/queue/z", "/queue/0"].map(|path| v2.put(path, "value=1").ok());
    assert_eq!(poll(&v2, "/queue", index, 2), written);
    assert!(v2.metric(V3_EVENTS) < 100);
}

#[test]
fn a_feed_stays_through_v3_writes_but_does_not_replay_a_long_backlog() {
    let (_member, v2, _dir) = start_v2("v2-resting", &["--unsafe-no-fsync"]);
    // Counts the v3 events for repeating a poll after writes to another key. A feed that has stayed needs none.
    let replayed_after = |key: &'static str| {
        let index = v2.put("/k", "value=1").index();
        let first = poll(&v2, "/k", index, 1);
        for _ in 0..110 {
            v3::<()>(v2.address, path::PUT, &pb::PutRequest { key: key.into(), ..Default::default() });
            assert_eq!(poll(&v2, "/k", index, 1), first);
        }
        let second = v2.put("/k", "value=2").ok();
        assert_eq!(poll(&v2, "/k", index + 1, 1), [second]);

        let before = v2.metric(V3_EVENTS);
        assert_eq!(poll(&v2, "/k", index, 1), first);
        v2.metric(V3_EVENTS) - before
    };
    // On a busy machine, a feed may close as unused between two polls.
    assert!((0..5).any(|_| replayed_after("v3") == 0));
    assert!((0..5).any(|_| replayed_after("/v2/keys/busy/") > 0));
}

#[test]
fn the_deletion_of_a_large_directory_is_one_event() {
    // The previous values then fill several fragments.
    let (_member, v2, _dir) = start_v2("v2-fragments", &["--max-request-bytes=200000"]);
    for n in 0..12 {
        v2.put(&format!("/d/{n}?noValueOnSuccess=true"), &format!("value={}", "v".repeat(150_000))).ok();
    }
    let mut all = v2.wait("/", "recursive=true&stream=true");
    v2.delete("/d?recursive=true").ok();
    v2.put("/end", "value=1").ok();
    assert_eq!([(); 2].map(|()| summary(&all.event())), ["delete /d - -", "set /end 1 -"]);
}

#[test]
fn a_compacted_index_gets_error_401() {
    let (_member, v2, _dir) = start_v2("v2-compacted", &[]);
    let indexes = [1, 2, 3].map(|n| v2.put("/k", &format!("value={n}")).index());
    let request = pb::CompactionRequest { revision: indexes[1] as i64, physical: true };
    let _: pb::CompactionResponse = v3(v2.address, path::COMPACT, &request);

    let reply = v2.get(&format!("/k?wait=true&waitIndex={}", indexes[1]));
    assert_eq!((reply.error(), reply.header("X-Etcd-Index")), ((400, 401), Some("4")));
    assert_eq!(reply.json()["cause"], "the requested history has been cleared [4/3]");
    assert_eq!(summary(&poll(&v2, "/k", indexes[2], 1)[0]), "set /k 3 2");

    let mut future = v2.wait("/k", &format!("waitIndex={}", indexes[2] + 2));
    v2.put("/k", "value=4").ok();
    v2.put("/k", "value=5").ok();
    assert_eq!(summary(&future.event()), "set /k 5 4");
}

#[test]
fn waiting_clients_share_one_watch_which_ends_after_them() {
    let (_member, v2, _dir) = start_v2("v2-shared", &[]);
    let waiting = || v2.send("GET", "/v2/stats/store", "").ok()["watchers"].as_u64().unwrap();
    let mut waiters: Vec<_> = (0..100).map(|n| v2.wait(&format!("/k{n}"), "")).collect();
    eventually((100, 1), || (waiting(), v2.metric(V3_WATCHERS)));

    v2.put("/k7", "value=1").ok();
    assert_eq!(summary(&waiters[7].event()), "set /k7 1 -");
    drop(waiters);
    eventually((0, 0), || (waiting(), v2.metric(V3_WATCHERS)));
}

#[test]
fn a_shutdown_aborts_waiting_clients() {
    let (member, v2, _dir) = start_v2("v2-shutdown", &[]);
    let waiters = [v2.wait("/k", ""), v2.wait("/", "stream=true&recursive=true")];
    member.stop();
    assert!(waiters.into_iter().all(|mut waiter| waiter.is_aborted()));
}
