//! Responses that are too large for memory, from a member and through a proxy.

use std::net::SocketAddr;

use trilith_proto::etcdserverpb::{self as pb, WatchCreateRequest};
use trilith_proto::mvccpb::KeyValue;

use super::watch_support::{PROGRESS, connect, create, expect, next, prefix, proxy_for, watch};
use crate::support::cluster::{Cluster, until};
use crate::support::{Stream, block_on};

const VALUES: u8 = 20;
const VALUE_BYTES: usize = 1 << 20;
const STALLED_CLIENTS: usize = 8;
/// Less than two of the stalled responses.
const GROWTH_BYTES_MAX: u64 = 36 << 20;

async fn fill(member: SocketAddr) {
    let client = connect(member).await;
    for number in 0..VALUES {
        client.put(&format!("ns/a{number:02}"), vec![number; VALUE_BYTES]).await;
    }
}

fn assert_pairs<'a>(pairs: impl IntoIterator<Item = &'a KeyValue>, key_prefix: &str) {
    let mut pairs = pairs.into_iter();
    for number in 0..VALUES {
        let pair = pairs.next().unwrap();
        assert_eq!(pair.key, format!("{key_prefix}{number:02}"));
        assert!(pair.value == vec![number; VALUE_BYTES]);
    }
    assert!(pairs.next().is_none());
}

async fn delete_all(member: SocketAddr) -> i64 {
    let delete = pb::DeleteRangeRequest { key: "ns/a".into(), range_end: "ns/b".into(), prev_kv: false };
    let response: pb::DeleteRangeResponse =
        connect(member).await.call("/etcdserverpb.KV/DeleteRange", &delete).await;
    response.header.unwrap().revision
}

/// Reads one response, or one series of fragments, with the previous values of all keys.
async fn expect_deletions(stream: &mut Stream, watch_id: i64, key_prefix: &str) -> usize {
    let mut responses = vec![next(stream).await];
    while responses.last().unwrap().fragment {
        responses.push(next(stream).await);
    }
    assert!(responses.iter().all(|response| response.watch_id == watch_id));
    let events = responses.iter().flat_map(|response| &response.events);
    assert_pairs(events.flat_map(|event| &event.prev_kv), key_prefix);
    responses.len()
}

/// Opens watchers that read nothing, each on its own connection.
async fn stall(address: SocketAddr, request: &WatchCreateRequest) -> Vec<Stream> {
    let mut streams = Vec::new();
    for _ in 0..STALLED_CLIENTS {
        streams.push(watch(&connect(address).await, request.clone()).await.0);
    }
    streams
}

#[test]
fn a_member_streams_large_previous_values_to_its_watchers() {
    let cluster = Cluster::start("large-watch", 1, &[]);
    let member = cluster.client(0);
    block_on(async {
        fill(member).await;
        let request = WatchCreateRequest { prev_kv: true, ..prefix(b'n', 0) };
        let mut stalled = stall(member, &request).await;
        let fragments = WatchCreateRequest { fragment: true, ..request };
        let (mut reader, _) = watch(&connect(member).await, fragments).await;
        let before = cluster.members[0].as_ref().unwrap().anonymous_bytes();

        delete_all(member).await;
        assert_eq!(expect_deletions(&mut reader, 0, "ns/a").await, usize::from(VALUES));
        let growth = cluster.members[0].as_ref().unwrap().anonymous_bytes().saturating_sub(before);
        assert!(growth < GROWTH_BYTES_MAX, "{growth} bytes");

        let later = connect(member).await.put("ns/later", "").await;
        assert_eq!(expect_deletions(&mut stalled[0], 0, "ns/a").await, 1);
        expect(&mut stalled[0], [later]).await;
    });
}

#[test]
fn a_proxy_relays_a_large_revision_with_the_options_of_each_watcher() {
    let cluster = Cluster::start("proxy-large-watch", 1, &[]);
    let (member, proxy) = (cluster.client(0), proxy_for(&cluster, &["--namespace=ns/"]));
    block_on(async {
        fill(member).await;
        let request = WatchCreateRequest { prev_kv: true, ..prefix(b'a', 0) };
        let mut stalled = stall(proxy.address(), &request).await;
        let client = connect(proxy.address()).await;
        let (mut reader, _) =
            watch(&client, WatchCreateRequest { fragment: true, watch_id: 7, ..request }).await;
        let (mut filtered, _) =
            watch(&client, WatchCreateRequest { filters: vec![1], ..prefix(b'a', 0) }).await;
        let before = proxy.anonymous_bytes();

        let deleted = delete_all(member).await;
        assert_eq!(expect_deletions(&mut reader, 7, "a").await, usize::from(VALUES));
        // What the reader has taken is free, but the allocator returns it only once a second.
        until(async || (proxy.anonymous_bytes().saturating_sub(before) < GROWTH_BYTES_MAX).then_some(()))
            .await;

        let later = client.put("a", "").await;
        assert_eq!(expect_deletions(&mut stalled[0], 0, "a").await, 1);
        for stream in [&mut reader, &mut filtered, &mut stalled[0]] {
            expect(stream, [later]).await;
            stream.send(&PROGRESS);
            assert_eq!(next(stream).await.header.unwrap().revision, later);
        }

        // A watcher that starts in the past meets the revision while it catches up.
        filtered.send(&create(prefix(b'a', deleted)));
        assert!(next(&mut filtered).await.created);
        expect(&mut filtered, vec![deleted; VALUES.into()].into_iter().chain([later])).await;
    });
}

#[test]
fn a_proxy_with_a_namespace_does_not_hold_large_replies() {
    let cluster = Cluster::start("proxy-large-list", 1, &[]);
    let flags =
        ["--namespace=ns/", "--experimental-serializable-ordering", "--experimental-leasing-prefix=l/"];
    let proxy = proxy_for(&cluster, &flags);
    block_on(async {
        fill(cluster.client(0)).await;
        let list = pb::RangeRequest {
            key: "a".into(),
            range_end: "b".into(),
            serializable: true,
            ..Default::default()
        };
        let before = proxy.anonymous_bytes();
        let mut stalled = Vec::new();
        for _ in 0..STALLED_CLIENTS {
            stalled.push(connect(proxy.address()).await.open("/etcdserverpb.KV/Range", &list, true).await);
        }
        let growth = proxy.anonymous_bytes().saturating_sub(before);
        assert!(growth < GROWTH_BYTES_MAX, "{growth} bytes");

        assert_pairs(&stalled[0].next::<pb::RangeResponse>().await.unwrap().kvs, "a");
        assert_eq!(stalled[0].next::<()>().await.unwrap_err(), "0 ");

        let delete = pb::DeleteRangeRequest { key: list.key, range_end: list.range_end, prev_kv: true };
        let deleted: pb::DeleteRangeResponse =
            connect(proxy.address()).await.call("/etcdserverpb.KV/DeleteRange", &delete).await;
        assert_eq!((deleted.deleted, deleted.header.unwrap().revision), (20, 22));
        assert_pairs(&deleted.prev_kvs, "a");
    });
}
