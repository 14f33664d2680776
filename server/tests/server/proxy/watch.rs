//! Watchers behind the proxy: sharing, options, and the cases in which a proxy could lose, repeat or stall events.

use std::net::SocketAddr;

use prost::Message;
use trilith_proto::etcdserverpb::{self as pb, WatchCreateRequest, WatchResponse};

use super::support::ProxyProcess;
use super::watch_support::{
    PROGRESS, WATCH, cancel, compact, connect, create, expect, metric, next, pair, prefix, proxy_for,
    revisions, wait_for_watchers, watch,
};
use crate::support::cluster::{Cluster, put, until};
use crate::support::{Client, block_on, frame, new_data_dir, start_real_etcd};

#[test]
fn ten_thousand_concurrent_watchers_cost_one_watch_until_the_last_leaves() {
    let (cluster, proxy) = pair("proxy-watch-many", &[]);
    block_on(async {
        let mut streams = Vec::new();
        for _ in 0..100 {
            let request = create(prefix(b'a', 0));
            let mut stream = connect(proxy.address()).await.open(WATCH, &request, false).await;
            stream.send_bytes(frame(&request).repeat(99).into(), false);
            streams.push(stream);
        }
        for stream in &mut streams {
            for id in 0..100 {
                assert_eq!(next(stream).await.watch_id, id);
            }
        }
        assert_eq!(metric(cluster.client(0), "etcd_debugging_mvcc_watcher_total"), 1);
        assert_eq!(proxy.metric("etcd_grpc_proxy_watchers_coalescing_total") as u64, 9999);
        put(proxy.address(), "a", "").await.unwrap();
        for stream in &mut streams {
            for id in 0..100 {
                let response = next(stream).await;
                assert_eq!((response.watch_id, revisions(&response)), (id, vec![2]));
            }
        }
        assert_eq!(proxy.metric("etcd_grpc_proxy_events_coalescing_total") as u64, 9999);
        drop(streams);
        wait_for_watchers(cluster.client(0), 0).await;
        assert_eq!(proxy.metric("etcd_grpc_proxy_watchers_coalescing_total") as u64, 0);
    });
}

/// Sends the same requests to a member and through a proxy, and compares the responses.
async fn compare_with_member(member: SocketAddr) {
    let proxy = ProxyProcess::start(&[member.to_string()], &[]);
    let client = connect(member).await;
    let all = || prefix(b'a', 0);
    let mut streams = Vec::new();
    for address in [member, proxy.address()] {
        streams.push(watch(&connect(address).await, all()).await.0);
    }
    let mut compare = async |request: Option<pb::WatchRequest>, count| {
        let mut answers = [Vec::new(), Vec::new()];
        for (stream, answers) in streams.iter_mut().zip(&mut answers) {
            request.iter().for_each(|request| stream.send(request));
            for _ in 0..count {
                answers.push(next(stream).await);
            }
            answers.sort_by_key(|response| response.watch_id);
        }
        assert_eq!(answers[1], answers[0], "{request:?}");
    };
    client.put("other", "").await;
    for request in [
        WatchCreateRequest { watch_id: 1, prev_kv: true, ..all() },
        WatchCreateRequest { watch_id: 1, ..all() },
        WatchCreateRequest { filters: vec![0], ..all() },
        WatchCreateRequest { filters: vec![1, 77], ..all() },
        WatchCreateRequest { range_end: "a".into(), ..all() },
        prefix(b'a', -1),
        prefix(b'a', 4),
        prefix(b'q', 0),
        WatchCreateRequest::default(),
    ] {
        compare(Some(create(request)), 1).await;
    }
    // A watcher in the future suppresses the answer.
    compare(Some(PROGRESS), 0).await;
    compare(Some(cancel(99)), 0).await;
    compare(Some(cancel(6)), 1).await;
    for count in [3, 4] {
        client.put("a", count.to_string()).await;
        compare(None, count).await;
    }
    let delete = pb::DeleteRangeRequest { key: "a".into(), ..Default::default() };
    client.call::<_, ()>("/etcdserverpb.KV/DeleteRange", &delete).await;
    compare(None, 4).await;
    client.put("other", "").await;
    compare(Some(PROGRESS), 1).await;
    compare(Some(create(WatchCreateRequest { prev_kv: true, ..prefix(b'a', 4) })), 2).await;
    compare(Some(PROGRESS), 1).await;
    compact(member, 5).await.unwrap();
    compare(Some(create(WatchCreateRequest { watch_id: 50, ..prefix(b'a', 4) })), 2).await;
    compare(Some(cancel(50)), 1).await;
}

#[test]
fn responses_equal_those_of_a_member() {
    let cluster = Cluster::start("proxy-watch-equal", 1, &[]);
    block_on(compare_with_member(cluster.client(0)));
}

#[test]
#[ignore = "needs etcd 3.7"]
fn responses_equal_those_of_real_etcd() {
    let dir = new_data_dir("proxy-watch-real");
    let member = start_real_etcd(&dir, &[]);
    block_on(compare_with_member(member.address));
}

#[test]
fn fragments_in_a_namespace_arrive_after_a_half_close() {
    let cluster = Cluster::start("proxy-watch-fragments", 1, &["--max-request-bytes=300000"]);
    let proxy = proxy_for(&cluster, &["--namespace=n/"]);
    block_on(async {
        let direct = connect(cluster.client(0)).await;
        for key in ["a", "n/a", "n/b", "n/c", "n/d", "z"] {
            direct.put(key, vec![0; 250_000]).await;
        }
        let mut streams = Vec::new();
        for fragment in [false, true] {
            let request =
                WatchCreateRequest { range_end: "\0".into(), prev_kv: true, fragment, ..Default::default() };
            let mut stream = connect(proxy.address()).await.open(WATCH, &create(request), true).await;
            assert!(next(&mut stream).await.created);
            streams.push(stream);
        }
        let delete = pb::DeleteRangeRequest { key: "a".into(), range_end: "\0".into(), prev_kv: false };
        direct.call::<_, ()>("/etcdserverpb.KV/DeleteRange", &delete).await;
        let whole = next(&mut streams[0]).await;
        let pairs = whole.events.iter().flat_map(|event| [&event.kv, &event.prev_kv]).flatten();
        assert_eq!(pairs.flat_map(|kv| kv.key.to_vec()).collect::<Vec<_>>(), b"aabbccdd");
        let (first, last) = (next(&mut streams[1]).await, next(&mut streams[1]).await);
        assert_eq!([whole.fragment, first.fragment, last.fragment], [false, true, false]);
        assert!([first.events, last.events].concat() == whole.events);
    });
}

#[test]
fn only_watchers_that_ask_get_progress_notifications() {
    let (_cluster, proxy) = pair("proxy-watch-notify", &["--watch-progress-notify-interval=100ms"]);
    block_on(async {
        let client = connect(proxy.address()).await;
        let (mut silent, _) = watch(&client, prefix(b'a', 0)).await;
        let (mut notified, _) =
            watch(&client, WatchCreateRequest { progress_notify: true, ..prefix(b'a', 0) }).await;
        let revision = client.put("other", "").await;
        while next(&mut notified).await.header.unwrap().revision != revision {}
        expect(&mut silent, [client.put("a", "").await]).await;
    });
}

#[test]
fn a_stalled_watcher_delays_no_other_takes_bounded_memory_and_rejoins() {
    let (cluster, proxy) = pair("proxy-watch-slow", &[]);
    block_on(async {
        let direct = connect(cluster.client(0)).await;
        let (mut slow, _) = watch(&connect(proxy.address()).await, prefix(b'a', 0)).await;
        let (mut fast, _) = watch(&connect(proxy.address()).await, prefix(b'a', 0)).await;
        let before = proxy.anonymous_bytes();
        for n in 0..128 {
            expect(&mut fast, [direct.put(&format!("a{n}"), vec![0; 512 << 10]).await]).await;
        }
        let growth = proxy.anonymous_bytes().saturating_sub(before);
        assert!(growth < 40 << 20, "{growth} bytes for a backlog of 64 MiB");
        expect(&mut slow, 2..130).await;
        wait_for_watchers(cluster.client(0), 1).await;
        expect(&mut slow, [direct.put("a", "").await]).await;
    });
}

#[test]
fn a_compacted_or_canceled_watcher_leaves_its_range_usable() {
    let (cluster, proxy) = pair("proxy-watch-compacted", &[]);
    block_on(async {
        let client = connect(proxy.address()).await;
        for _ in 2..=5 {
            client.put("a", "").await;
        }
        compact(cluster.client(0), 4).await.unwrap();
        let (mut old, _) = watch(&client, prefix(b'a', 3)).await;
        assert_eq!(next(&mut old).await.compact_revision, 4);
        for last in 5..8 {
            let (mut retry, _) = watch(&client, prefix(b'a', 4)).await;
            expect(&mut retry, 4..=last).await;
            expect(&mut retry, [client.put("a", "").await]).await;
            retry.send(&cancel(0));
            assert!(next(&mut retry).await.canceled);
            wait_for_watchers(cluster.client(0), 0).await;
        }
    });
}

#[test]
fn a_quiet_watcher_survives_compaction_and_restart_without_a_second_created_response() {
    let (mut cluster, proxy) = pair("proxy-watch-quiet", &[]);
    block_on(async {
        let (client, member) = (connect(proxy.address()).await, cluster.client(0));
        let (mut old, _) = watch(&client, prefix(b'a', 0)).await;
        for _ in 2..=5 {
            client.put("other", "").await;
        }
        // Wait for a routine progress response. The admission of a second watcher arrives after it.
        let sent = || metric(member, "grpc_server_msg_sent_total{grpc_method=\"Watch\"");
        let before = sent().max(2);
        until(async || (sent() > before).then_some(())).await;
        watch(&client, prefix(b'a', 0)).await;
        compact(member, 5).await.unwrap();
        cluster.kill(0);
        let mut joined_while_down = client.open(WATCH, &create(prefix(b'a', 0)), false).await;
        cluster.restart(0, &[]);
        assert!(next(&mut joined_while_down).await.created);
        put(member, "a", "").await.unwrap();
        expect(&mut old, [6]).await;
        expect(&mut joined_while_down, [6]).await;
    });
}

/// Separate members that receive the same writes stand for replicas with an exactly known lag.
#[test]
fn a_lagging_member_repeats_nothing_and_a_compacted_gap_is_reported() {
    let mut members = ["a", "b", "c"].map(|name| Cluster::start(&format!("proxy-watch-lag-{name}"), 1, &[]));
    let addresses = members.each_ref().map(|member| member.client(0));
    let write = async |at: usize, count| {
        for _ in 0..count {
            put(addresses[at], "a", "").await.unwrap();
        }
    };
    block_on(async {
        write(2, 9).await;
        compact(addresses[2], 10).await.unwrap();
        members[1].kill(0);
        members[2].kill(0);
        let proxy = ProxyProcess::start(&addresses.map(|address| address.to_string()), &[]);
        let client = connect(proxy.address()).await;
        let (mut stream, _) = watch(&client, prefix(b'a', 0)).await;
        let (mut future, _) = watch(&client, prefix(b'a', 10)).await;
        write(0, 3).await;
        expect(&mut stream, 2..=4).await;
        members[0].kill(0);
        members[1].restart(0, &[]);
        wait_for_watchers(addresses[1], 1).await;
        write(1, 5).await;
        expect(&mut stream, 5..=6).await;
        members[1].kill(0);
        members[2].restart(0, &[]);
        assert_eq!(next(&mut stream).await.compact_revision, 10);
        expect(&mut future, [10]).await;
    });
}

#[test]
fn only_streams_that_require_a_leader_end_without_one() {
    let mut cluster = Cluster::start("proxy-watch-leader", 2, &[]);
    let proxy = ProxyProcess::start(&[cluster.client(0).to_string()], &[]);
    block_on(async {
        let client = connect(proxy.address()).await;
        let strict = client.with("hasleader", "true");
        let (mut ended, _) = watch(&strict, prefix(b'a', 0)).await;
        let (mut patient, _) = watch(&client, prefix(b'a', 0)).await;
        cluster.kill(1);
        assert_eq!(ended.next::<WatchResponse>().await.unwrap_err(), "14 etcdserver: no leader");
        for path in [WATCH, "/etcdserverpb.Lease/LeaseKeepAlive"] {
            assert_eq!(
                strict.status_of(path, frame(&()), &[("hasleader", b"true")]).await,
                "14 etcdserver: no leader"
            );
        }
        watch(&client, prefix(b'b', 0)).await;
        cluster.restart(1, &[]);
        until(async || put(cluster.client(0), "a", "").await.ok()).await;
        assert_eq!(revisions(&next(&mut patient).await)[0], 2);
        watch(&strict, prefix(b'a', 0)).await;
    });
}

/// A separate member stands for the majority on the other side of a partition.
#[test]
fn watchers_leave_a_member_that_has_no_leader() {
    let mut minority = Cluster::start("proxy-watch-minority", 2, &[]);
    let mut majority = Cluster::start("proxy-watch-majority", 1, &[]);
    majority.kill(0);
    let proxy = ProxyProcess::start(&[minority.client(0).to_string(), majority.client(0).to_string()], &[]);
    block_on(async {
        let (mut stream, _) = watch(&connect(proxy.address()).await, prefix(b'a', 0)).await;
        minority.kill(1);
        majority.restart(0, &[]);
        expect(&mut stream, [put(majority.client(0), "a", "").await.unwrap()]).await;
    });
}

async fn auth<R: Message + Default>(client: &Client, method: &str, request: impl Message) -> R {
    client.call(&format!("/etcdserverpb.Auth/{method}"), &request).await
}

#[test]
fn sharing_skips_no_token_check_and_a_watch_that_cannot_resume_ends_its_stream() {
    let (mut cluster, proxy) = pair("proxy-watch-auth", &["--bcrypt-cost=4"]);
    block_on(async {
        let direct = connect(cluster.client(0)).await;
        let root = || "root".to_owned();
        let () = auth(
            &direct,
            "UserAdd",
            pb::AuthUserAddRequest { name: root(), password: root(), ..Default::default() },
        )
        .await;
        let () =
            auth(&direct, "UserGrantRole", pb::AuthUserGrantRoleRequest { user: root(), role: root() }).await;
        let () = auth(&direct, "AuthEnable", ()).await;
        let login: pb::AuthenticateResponse =
            auth(&direct, "Authenticate", pb::AuthenticateRequest { name: root(), password: root() }).await;
        let anonymous = connect(proxy.address()).await;
        let client = anonymous.with("token", &login.token);
        let (mut stream, _) = watch(&client, prefix(b'a', 0)).await;
        expect(&mut stream, [client.put("a", "").await]).await;
        let refusal = async |client: &Client| {
            next(&mut client.open(WATCH, &create(prefix(b'a', 0)), false).await).await.cancel_reason
        };
        assert!(refusal(&anonymous).await.ends_with("user name is empty"));
        let change =
            pb::AuthUserChangePasswordRequest { name: root(), password: "new".into(), ..Default::default() };
        let () = auth(&direct.with("token", &login.token), "UserChangePassword", change).await;
        assert!(refusal(&client).await.ends_with("invalid auth token"));
        cluster.kill(0);
        cluster.restart(0, &[]);
        let status = stream.next::<WatchResponse>().await.unwrap_err();
        assert!(status.starts_with("14 ") && status.contains("invalid auth token"), "{status}");
    });
}

#[test]
fn a_key_above_the_send_limit_is_an_error() {
    let cluster = Cluster::start("proxy-watch-limit", 1, &[]);
    let proxy = ProxyProcess::start(&[cluster.client(0).to_string()], &["--max-send-bytes=1000"]);
    block_on(async {
        let request = create(WatchCreateRequest { key: vec![b'a'; 2000].into(), ..Default::default() });
        let mut stream = connect(proxy.address()).await.open(WATCH, &request, false).await;
        let error = stream.next::<WatchResponse>().await.unwrap_err();
        assert!(error.starts_with("8 trying to send message larger than max"), "{error}");
    });
}

/// A second cluster stands for one that was restored to a lower revision.
#[test]
fn no_watcher_starts_at_a_revision_that_the_cluster_cannot_confirm() {
    let mut original = Cluster::start("proxy-watch-original", 1, &[]);
    let mut restored = Cluster::start("proxy-watch-restored", 2, &[]);
    restored.kill(1);
    let proxy = ProxyProcess::start(&[original.client(0).to_string(), restored.client(0).to_string()], &[]);
    block_on(async {
        let client = connect(proxy.address()).await;
        client.put("a", "").await;
        original.kill(0);
        let mut stream = client.open(WATCH, &create(prefix(b'a', 0)), false).await;
        let error = stream.next::<WatchResponse>().await.unwrap_err();
        assert!(error.starts_with("14 grpc-proxy: cannot read the cluster's revision"), "{error}");
    });
}

#[test]
fn a_late_watcher_rejoins_while_writes_continue() {
    let (cluster, proxy) = pair("proxy-watch-rejoin", &[]);
    block_on(async {
        let direct = connect(cluster.client(0)).await;
        direct.put("a", "").await;
        tokio::task::spawn_local(async move {
            loop {
                direct.put("a", "").await;
            }
        });
        let (mut stream, created) = watch(&connect(proxy.address()).await, prefix(b'a', 2)).await;
        let mut received = Vec::new();
        while received.last() < Some(&(created + 100)) {
            received.extend(revisions(&next(&mut stream).await));
        }
        assert_eq!(received, Vec::from_iter((2_i64..).take(received.len())));
        wait_for_watchers(cluster.client(0), 1).await;
    });
}

#[test]
fn many_keys_share_few_streams_and_the_failure_of_one_watch_spares_the_others() {
    const KEYS: i64 = 2000;
    let mut cluster = Cluster::start("proxy-watch-shared", 1, &[]);
    let proxy = ProxyProcess::start(&[cluster.client(0).to_string()], &["--max-recv-bytes=100000"]);
    let key = |number: i64| WatchCreateRequest { key: format!("k{number}").into(), ..Default::default() };

    block_on(async {
        let client = connect(proxy.address()).await;
        let (mut stream, _) = watch(&client, key(0)).await;
        for number in 1..KEYS {
            stream.send(&create(key(number)));
            assert_eq!(next(&mut stream).await.watch_id, number);
        }
        assert!(metric(cluster.client(0), "etcd_debugging_mvcc_watch_stream_total") < 70);

        stream.send(&create(WatchCreateRequest { range_end: "a".into(), ..key(0) }));
        assert_eq!(next(&mut stream).await.cancel_reason, "mvcc: watcher range is empty");
        let (mut failing, _) = watch(&client, key(KEYS)).await;
        client.put(&format!("k{KEYS}"), vec![0; 200_000]).await;
        assert!(failing.next::<WatchResponse>().await.unwrap_err().starts_with("8 "));
        wait_for_watchers(cluster.client(0), KEYS as u64).await;

        cluster.kill(0);
        cluster.restart(0, &[]);
        let mut revision = 0;
        for number in [KEYS - 1, KEYS / 2, 0] {
            revision = put(cluster.client(0), &format!("k{number}"), "v").await.unwrap();
            let response = next(&mut stream).await;
            assert_eq!((response.watch_id, revisions(&response)), (number, vec![revision]));
        }

        wait_for_watchers(cluster.client(0), KEYS as u64).await;
        stream.send(&PROGRESS);
        assert_eq!(next(&mut stream).await.header.unwrap().revision, revision);
    });
}

#[test]
fn a_watcher_is_not_canceled_for_compacted_events_that_it_filters_out() {
    let (cluster, proxy) = pair("proxy-watch-filtered", &[]);
    block_on(async {
        let direct = connect(cluster.client(0)).await;
        let filters = vec![pb::watch_create_request::FilterType::Noput as i32];
        let (mut stream, _) = watch(&connect(proxy.address()).await, prefix(b'a', 0)).await;
        stream.send(&create(WatchCreateRequest { filters, watch_id: 7, ..prefix(b'a', 0) }));
        assert!(next(&mut stream).await.created);

        // The client does not read meanwhile, so its first watcher lags behind the compaction.
        let mut revision = 0;
        for _ in 0..128 {
            revision = direct.put("a", vec![0; 512 << 10]).await;
        }
        compact(cluster.client(0), revision).await.unwrap();
        let delete = pb::DeleteRangeRequest { key: "a".into(), ..Default::default() };
        let _: pb::DeleteRangeResponse = direct.call("/etcdserverpb.KV/DeleteRange", &delete).await;

        let mut response = next(&mut stream).await;
        while response.watch_id != 7 {
            response = next(&mut stream).await;
        }
        assert_eq!((response.compact_revision, revisions(&response)), (0, vec![revision + 1]));
    });
}

#[test]
fn canceled_watchers_leave_no_tables_behind() {
    const WATCHERS: i64 = 1000;
    let (_cluster, proxy) = pair("proxy-watch-tables", &[]);
    block_on(async {
        let client = connect(proxy.address()).await;
        let mut streams = Vec::new();
        let mut before = 0;
        for number in 0..20 {
            if number == 4 {
                before = proxy.anonymous_bytes();
            }
            let (mut stream, _) = watch(&client, prefix(b'a', 0)).await;
            let key = |id| WatchCreateRequest { key: format!("k{id}").into(), ..Default::default() };
            let creates = (1..=WATCHERS).map(|id| create(key(id)));
            for request in creates.chain((1..=WATCHERS).map(cancel)) {
                stream.send(&request);
            }
            for _ in 0..2 * WATCHERS {
                next(&mut stream).await;
            }
            streams.push(stream);
        }

        let growth = proxy.anonymous_bytes().saturating_sub(before);
        assert!(growth < 3 << 20, "{growth} bytes for 16 streams with one watcher each");
    });
}

#[test]
fn a_quiet_watcher_of_a_stalled_stream_survives_a_compaction_before_its_burst() {
    let (cluster, proxy) = pair("proxy-watch-stalled-quiet", &[]);
    block_on(async {
        let direct = connect(cluster.client(0)).await;
        let (mut stalled, _) = watch(&connect(proxy.address()).await, prefix(b'a', 0)).await;
        stalled.send(&create(WatchCreateRequest { watch_id: 7, ..prefix(b'b', 0) }));
        assert!(next(&mut stalled).await.created);

        let mut revision = 0;
        for _ in 0..128 {
            revision = direct.put("a", vec![0; 512 << 10]).await;
        }

        // This makes the proxy learn at once that the quiet range has had no event.
        let (mut reading, _) = watch(&connect(proxy.address()).await, prefix(b'b', 2)).await;
        reading.send(&PROGRESS);
        assert_eq!(next(&mut reading).await.header.unwrap().revision, revision);

        // The burst is larger than the proxy's log.
        compact(cluster.client(0), revision).await.unwrap();
        for _ in 0..12 {
            expect(&mut reading, [direct.put("b", vec![0; 512 << 10]).await]).await;
        }

        let mut response = next(&mut stalled).await;
        while response.watch_id != 7 {
            response = next(&mut stalled).await;
        }
        assert_eq!((response.compact_revision, revisions(&response).first()), (0, Some(&(revision + 1))));
    });
}

#[test]
fn a_watcher_that_stalls_at_one_event_survives_a_compaction_up_to_its_next() {
    let (cluster, proxy) = pair("proxy-watch-stalled-between", &[]);
    block_on(async {
        let direct = connect(cluster.client(0)).await;
        let (mut stalled, _) = watch(&connect(proxy.address()).await, prefix(b'a', 0)).await;
        stalled.send(&create(WatchCreateRequest { watch_id: 7, ..prefix(b'b', 0) }));
        assert!(next(&mut stalled).await.created);
        let (mut reading, _) = watch(&connect(proxy.address()).await, prefix(b'b', 0)).await;
        let mut put_b = async |bytes| {
            let revision = direct.put("b", vec![0; bytes]).await;
            expect(&mut reading, [revision]).await;
            revision
        };

        // Both events of `b` are in the proxy's log before the stalled stream comes to the first.
        let a = direct.put("a", vec![0; 1400 << 10]).await;
        let first = put_b(1 << 20).await;
        direct.put("other", vec![]).await;
        let second = put_b(1).await;
        expect(&mut stalled, [a]).await;

        // The burst is larger than the proxy's log.
        compact(cluster.client(0), second).await.unwrap();
        let mut expected = vec![first, second];
        for _ in 0..12 {
            expected.push(put_b(1 << 20).await);
        }
        expect(&mut stalled, expected).await;
    });
}

#[test]
fn a_quiet_watcher_gets_a_revision_that_exceeds_the_proxys_memory_after_a_compaction() {
    const KEYS: usize = 40;
    let (cluster, proxy) = pair("proxy-watch-large-after-compaction", &[]);
    block_on(async {
        let direct = connect(cluster.client(0)).await;
        for number in 0..KEYS {
            direct.put(&format!("a{number}"), vec![0; 512 << 10]).await;
        }
        let request = WatchCreateRequest { prev_kv: true, ..prefix(b'a', 0) };
        let (mut quiet, _) = watch(&connect(proxy.address()).await, request).await;

        direct.put("other", "").await;
        let compacted = direct.put("other", "").await;
        compact(cluster.client(0), compacted).await.unwrap();

        // The previous values are too large for one batch.
        let delete = pb::DeleteRangeRequest { key: "a".into(), range_end: "b".into(), prev_kv: false };
        let _: pb::DeleteRangeResponse = direct.call("/etcdserverpb.KV/DeleteRange", &delete).await;
        let response = next(&mut quiet).await;
        assert_eq!((response.compact_revision, revisions(&response)), (0, vec![compacted + 1; KEYS]));
    });
}

#[test]
fn the_cluster_sends_no_previous_values_that_no_watcher_wants() {
    let (cluster, proxy) = pair("proxy-watch-unwanted-values", &[]);
    block_on(async {
        let direct = connect(cluster.client(0)).await;
        direct.put("a", vec![0; 1 << 20]).await;
        let (mut stream, _) = watch(&connect(proxy.address()).await, prefix(b'a', 0)).await;
        let revision = direct.put("a", "").await;
        assert_eq!(revisions(&next(&mut stream).await), [revision]);
        assert!(metric(cluster.client(0), "etcd_network_client_grpc_sent_bytes_total") < 100_000);
    });
}

#[test]
fn compacted_watchers_leave_no_keys_behind() {
    const KEY_BYTES: usize = 500_000;
    let (cluster, proxy) = pair("proxy-watch-compacted-keys", &[]);
    block_on(async {
        let client = connect(proxy.address()).await;
        client.put("a", "").await;
        compact(cluster.client(0), client.put("a", "").await).await.unwrap();
        let (mut stream, _) = watch(&client, prefix(b'a', 0)).await;

        let mut before = 0;
        for number in 0..120 {
            if number == 20 {
                before = proxy.anonymous_bytes();
            }
            let key = [vec![number], vec![0; KEY_BYTES]].concat().into();
            stream.send(&create(WatchCreateRequest { key, start_revision: 1, ..Default::default() }));
            assert!(next(&mut stream).await.created);
            assert_eq!(next(&mut stream).await.compact_revision, 3);
        }

        let growth = proxy.anonymous_bytes().saturating_sub(before);
        assert!(growth < 20 << 20, "{growth} bytes for 100 watchers that have ended");
    });
}
