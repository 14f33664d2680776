//! Watchers behind the proxy that the shared feed cannot serve, because they lag or start in the past.

use std::time::Duration;

use trilith_proto::etcdserverpb::{WatchCreateRequest, WatchResponse};

use super::support::ProxyProcess;
use super::watch_support::{
    PROGRESS, compact, connect, create, expect, metric, next, pair, prefix, revisions, wait_for_watchers,
    watch,
};
use crate::support::block_on;
use crate::support::cluster::{Cluster, until};

#[test]
fn a_replay_does_not_hold_up_a_new_watcher_of_the_same_range() {
    const EVENTS: usize = 120;
    let (cluster, proxy) = pair("proxy-watch-replay-turns", &[]);
    block_on(async {
        let direct = connect(cluster.client(0)).await;
        let mut history = Vec::new();
        for _ in 0..EVENTS {
            history.push(direct.put("a", vec![0; 256 << 10]).await);
        }
        let last = history[EVENTS - 1];

        let (mut stream, _) = watch(&connect(proxy.address()).await, prefix(b'a', 1)).await;
        stream.send(&create(WatchCreateRequest { watch_id: 7, ..prefix(b'a', last) }));
        let mut replayed = Vec::new();
        loop {
            let response = next(&mut stream).await;
            match response.watch_id {
                7 if response.created => {}
                7 => break assert_eq!(revisions(&response), [last]),
                _ => replayed.extend(revisions(&response)),
            }
        }

        assert!(replayed.len() < EVENTS / 2, "{} events came first", replayed.len());
        assert_eq!(replayed, history[..replayed.len()]);
        expect(&mut stream, history.split_off(replayed.len())).await;
    });
}

#[test]
fn a_progress_request_does_not_let_a_replay_hold_up_the_stream() {
    const EVENTS: usize = 100;
    let (cluster, proxy) = pair("proxy-watch-progress-replay", &[]);
    block_on(async {
        let direct = connect(cluster.client(0)).await;
        for _ in 0..EVENTS {
            direct.put("a", vec![0; 256 << 10]).await;
        }

        let (mut stream, _) = watch(&connect(proxy.address()).await, prefix(b'a', 1)).await;
        stream.send(&PROGRESS);
        stream.send(&create(WatchCreateRequest { watch_id: 7, ..prefix(b'b', 0) }));
        let mut replayed = 0;
        loop {
            let response = next(&mut stream).await;
            if response.created {
                break;
            }
            replayed += response.events.len();
            // The client is slower than the replay.
            tokio::time::sleep(Duration::from_millis(50) * response.events.len() as u32).await;
        }
        assert!(replayed < EVENTS / 2, "{replayed} events came first");
    });
}

#[test]
fn the_backlog_of_one_range_does_not_hold_up_another() {
    const EVENTS: usize = 40;
    let (cluster, proxy) = pair("proxy-watch-backlog-turns", &[]);
    block_on(async {
        let direct = connect(cluster.client(0)).await;
        let (mut stalled, _) = watch(&connect(proxy.address()).await, prefix(b'a', 0)).await;
        let (mut reading, _) = watch(&connect(proxy.address()).await, prefix(b'a', 0)).await;
        for stream in [&mut stalled, &mut reading] {
            stream.send(&create(WatchCreateRequest { watch_id: 7, ..prefix(b'b', 0) }));
            assert!(next(stream).await.created);
        }

        // With their previous values, these still fit in the proxy's log.
        for key in [["a"; EVENTS].as_slice(), &["b"]].concat() {
            let revision = direct.put(key, vec![0; 20 << 10]).await;
            expect(&mut reading, [revision]).await;
        }

        let mut earlier = 0;
        while next(&mut stalled).await.watch_id != 7 {
            earlier += 1;
        }
        assert!(earlier < EVENTS / 2, "{earlier} responses came first");
    });
}

#[test]
fn a_replay_that_stalls_in_its_last_events_survives_a_compaction() {
    let (cluster, proxy) = pair("proxy-watch-stalled-replay", &[]);
    block_on(async {
        let direct = connect(cluster.client(0)).await;
        let mut history = Vec::new();
        for _ in 0..2 {
            history.push(direct.put("a", vec![0; 1 << 20]).await);
        }
        direct.put("other", vec![]).await;

        // The catch-up reads one response ahead, and closes its stream when the client has stalled.
        let (mut stalled, _) = watch(&connect(proxy.address()).await, prefix(b'a', history[0])).await;
        let closed = r#"grpc_server_handled_total{grpc_code="Canceled",grpc_method="Watch""#;
        until(async || (metric(cluster.client(0), closed) > 0).then_some(())).await;

        let later = direct.put("other", vec![]).await;
        compact(cluster.client(0), later).await.unwrap();
        history.push(direct.put("a", vec![]).await);
        expect(&mut stalled, history).await;
    });
}

#[test]
fn a_stalled_replay_survives_a_compaction_between_two_of_its_events() {
    let (cluster, proxy) = pair("proxy-watch-replay-gap", &[]);
    block_on(async {
        let direct = connect(cluster.client(0)).await;
        let mut history = Vec::new();
        for _ in 0..2 {
            history.push(direct.put("a", vec![0; 1 << 20]).await);
        }
        direct.put("other", vec![]).await;
        let gap = direct.put("other", vec![]).await;
        history.push(direct.put("a", vec![0; 1 << 20]).await);

        let (mut stalled, _) = watch(&connect(proxy.address()).await, prefix(b'a', history[0])).await;
        let closed = r#"grpc_server_handled_total{grpc_code="Canceled",grpc_method="Watch""#;
        until(async || (metric(cluster.client(0), closed) > 0).then_some(())).await;

        compact(cluster.client(0), gap).await.unwrap();
        expect(&mut stalled, history).await;
    });
}

#[test]
fn two_replays_do_not_hold_up_a_third_watcher() {
    const EVENTS: usize = 160;
    let (cluster, proxy) = pair("proxy-watch-two-replays", &[]);
    block_on(async {
        let direct = connect(cluster.client(0)).await;
        let mut history = Vec::new();
        for _ in 0..EVENTS {
            history.push(direct.put("a", vec![0; 256 << 10]).await);
        }

        // The second replay has begun before the third watcher is created.
        let (mut stream, _) = watch(&connect(proxy.address()).await, prefix(b'a', 1)).await;
        let mut events_before = 0;
        for (watch_id, start) in [(7, history[EVENTS / 4]), (8, history[EVENTS - 1])] {
            stream.send(&create(WatchCreateRequest { watch_id, ..prefix(b'a', start) }));
            loop {
                let response = next(&mut stream).await;
                if response.watch_id == watch_id && !response.created {
                    break assert_eq!(revisions(&response)[0], start);
                }
                events_before += response.events.len();
            }
        }
        assert!(events_before < EVENTS * 3 / 4, "{events_before} events came first");
    });
}

#[test]
fn a_watcher_that_stalls_across_a_reconnect_survives_a_compaction() {
    let (mut cluster, proxy) = pair("proxy-watch-stalled-reconnect", &[]);
    block_on(async {
        let (mut stalled, _) = watch(&connect(proxy.address()).await, prefix(b'a', 0)).await;
        let (mut reading, _) = watch(&connect(proxy.address()).await, prefix(b'a', 0)).await;
        let mut history = vec![connect(cluster.client(0)).await.put("a", vec![0; 1 << 20]).await];
        expect(&mut reading, history.clone()).await;

        cluster.kill(0);
        cluster.restart(0, &[]);
        // The resumed watch repeats that event.
        let sent = "etcd_debugging_mvcc_events_total";
        until(async || (metric(cluster.client(0), sent) > 0).then_some(())).await;

        let direct = connect(cluster.client(0)).await;
        direct.put("other", vec![]).await;
        compact(cluster.client(0), direct.put("other", vec![]).await).await.unwrap();
        // The burst is larger than the proxy's log.
        for _ in 0..6 {
            history.push(direct.put("a", vec![0; 1 << 20]).await);
            expect(&mut reading, history.last().copied()).await;
        }
        expect(&mut stalled, history).await;
    });
}

/// A second cluster stands for one that was restored to a lower revision.
#[test]
fn a_new_watcher_gets_events_at_revisions_that_were_quiet_before_a_restore() {
    let mut original = Cluster::start("proxy-watch-quiet-original", 1, &[]);
    let mut restored = Cluster::start("proxy-watch-quiet-restored", 1, &[]);
    restored.kill(0);
    let proxy = ProxyProcess::start(&[original.client(0).to_string(), restored.client(0).to_string()], &[]);
    block_on(async {
        let client = connect(proxy.address()).await;
        let (mut established, _) = watch(&client, prefix(b'a', 0)).await;
        for _ in 0..20 {
            client.put("other", vec![]).await;
        }
        established.send(&PROGRESS);
        assert_eq!(next(&mut established).await.header.unwrap().revision, 21);

        original.kill(0);
        restored.restart(0, &[]);
        let (mut new, _) = watch(&client, prefix(b'a', 0)).await;

        let error = established.next::<WatchResponse>().await.unwrap_err();
        assert!(error.starts_with("14 grpc-proxy: the cluster was restored to a lower revision"), "{error}");

        // The feed resumes at its position again.
        restored.kill(0);
        restored.restart(0, &[]);
        wait_for_watchers(restored.client(0), 1).await;
        let revision = connect(restored.client(0)).await.put("a", vec![]).await;
        expect(&mut new, [revision]).await;
    });
}

/// Nothing shows this restore, since the cluster has passed its old revision when the proxy reaches it.
#[test]
fn a_replay_after_an_unnoticed_restore_has_the_events_of_the_new_history() {
    let mut original = Cluster::start("proxy-watch-unnoticed-original", 1, &[]);
    let mut restored = Cluster::start("proxy-watch-unnoticed-restored", 1, &[]);
    block_on(async {
        let direct = connect(restored.client(0)).await;
        let mut history = Vec::new();
        for _ in 0..5 {
            history.push(direct.put("a", vec![0; 1 << 20]).await);
        }
        for _ in 0..20 {
            direct.put("other", vec![]).await;
        }
        restored.kill(0);

        let endpoints = [original.client(0), restored.client(0)].map(|address| address.to_string());
        let proxy = ProxyProcess::start(&endpoints, &[]);
        let client = connect(proxy.address()).await;
        let (mut established, _) = watch(&client, prefix(b'a', 0)).await;
        for _ in 0..20 {
            client.put("other", vec![]).await;
        }
        established.send(&PROGRESS);
        assert_eq!(next(&mut established).await.header.unwrap().revision, 21);

        original.kill(0);
        restored.restart(0, &[]);
        let (mut new, _) = watch(&client, prefix(b'a', history[0])).await;
        history.push(client.put("a", vec![]).await);
        expect(&mut new, history).await;
    });
}
