//! KV calls through the proxy: namespaces, the cache and ordering.

use std::cell::Cell;

use bytes::Bytes;
use trilith_proto::etcdserverpb::request_op::Request;
use trilith_proto::etcdserverpb::response_op::Response;
use trilith_proto::mvccpb::KeyValue;
use trilith_proto::{etcdserverpb as pb, v3electionpb as election, v3lockpb as lock};

use super::support::ProxyProcess;
use crate::support::cluster::{Cluster, until};
use crate::support::{Client, block_on};

pub(super) const RANGE: &str = "/etcdserverpb.KV/Range";
pub(super) const PUT: &str = "/etcdserverpb.KV/Put";
pub(super) const DELETE: &str = "/etcdserverpb.KV/DeleteRange";
pub(super) const TXN: &str = "/etcdserverpb.KV/Txn";

pub(super) async fn member(test: &str) -> (Cluster, Client) {
    let cluster = Cluster::start(test, 1, &[]);
    let client = Client::connect(cluster.client(0)).await;
    (cluster, client)
}

pub(super) async fn proxy(clusters: &[&Cluster], flags: &[&str]) -> (ProxyProcess, Client) {
    let endpoints: Vec<_> = clusters.iter().map(|cluster| cluster.client(0).to_string()).collect();
    let proxy = ProxyProcess::start(&endpoints, flags);
    let client = Client::connect(proxy.address()).await;
    (proxy, client)
}

pub(super) fn range(key: &str, end: &'static str) -> pb::RangeRequest {
    pb::RangeRequest { key: key.to_owned().into(), range_end: end.into(), ..Default::default() }
}

fn serializable(key: &str) -> pb::RangeRequest {
    pb::RangeRequest { serializable: true, ..range(key, "") }
}

pub(super) fn put(key: &str, value: &'static str, lease: i64) -> pb::PutRequest {
    pb::PutRequest {
        key: key.to_owned().into(),
        value: value.into(),
        lease,
        prev_kv: true,
        ..Default::default()
    }
}

pub(super) fn txn(ops: Vec<Request>) -> pb::TxnRequest {
    let success = ops.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect();
    pb::TxnRequest { success, ..Default::default() }
}

pub(super) async fn pairs(client: &Client, request: pb::RangeRequest) -> Vec<KeyValue> {
    client.call::<_, pb::RangeResponse>(RANGE, &request).await.kvs
}

/// The value of a key; empty if there is none.
pub(super) async fn value(client: &Client, request: pb::RangeRequest) -> Bytes {
    pairs(client, request).await.pop().unwrap_or_default().value
}

pub(super) fn keys(pairs: &[KeyValue]) -> Vec<Bytes> {
    pairs.iter().map(|pair| pair.key.clone()).collect()
}

pub(super) async fn grant(client: &Client, id: i64) {
    let () = client.call("/etcdserverpb.Lease/LeaseGrant", &pb::LeaseGrantRequest { id, ttl: 600 }).await;
}

pub(super) async fn revoke(client: &Client, id: i64) {
    let () = client.call("/etcdserverpb.Lease/LeaseRevoke", &pb::LeaseRevokeRequest { id }).await;
}

/// Writes a key while several readers check that they get every write that was acknowledged before their read.
pub(super) async fn assert_reads_follow_writes(
    writer: &Client,
    reader: &Client,
    request: pb::RangeRequest,
    writes: usize,
) {
    let key = std::str::from_utf8(&request.key).unwrap();
    let (written, done) = (Cell::new(writer.put(key, "").await), Cell::new(false));
    let read = async || {
        while !done.get() {
            let floor = written.get();
            let revision = pairs(reader, request.clone()).await[0].mod_revision;
            assert!(revision >= floor, "read revision {revision} after {floor}");
            written.set(written.get().max(revision));
        }
    };
    let write = async {
        for _ in 0..writes {
            written.set(writer.put(key, "").await);
            assert_eq!(pairs(reader, request.clone()).await[0].mod_revision, written.get());
        }
        done.set(true);
    };
    tokio::join!(read(), read(), read(), write);
}

#[test]
fn a_namespace_confines_keys() {
    block_on(async {
        let (cluster, direct) = member("proxy-namespace").await;
        let (_proxy, client) = proxy(&[&cluster], &["--namespace=n/"]).await;
        grant(&client, 7).await;
        for (client, key) in [(&direct, "a"), (&direct, "n0"), (&client, "k")] {
            let () = client.call(PUT, &put(key, "1", 7)).await;
        }
        let all = || range("\0", "\0");
        assert_eq!(keys(&pairs(&direct, all()).await), ["a", "n/k", "n0"]);
        assert_eq!(keys(&pairs(&client, all()).await), ["k"]);
        assert_eq!(keys(&pairs(&client, serializable("k")).await), ["k"]);
        let part: pb::RangeStreamResponse = client.call("/etcdserverpb.KV/RangeStream", &all()).await;
        assert_eq!(keys(&part.range_response.unwrap().kvs), ["k"]);
        let request = pb::LeaseTimeToLiveRequest { id: 7, keys: true };
        let lease: pb::LeaseTimeToLiveResponse =
            client.call("/etcdserverpb.Lease/LeaseTimeToLive", &request).await;
        assert_eq!(lease.keys, ["k"]);
        for path in [RANGE, DELETE, PUT] {
            let refused = client.try_call::<_, ()>(path, &range("", "\0")).await;
            assert_eq!(refused.unwrap_err(), "3 etcdserver: key is not provided");
        }

        // The comparison holds only if the key does not exist.
        let absent = pb::Compare { key: "k".into(), ..Default::default() };
        let failure = txn(vec![Request::RequestPut(put("k", "2", 0))]).success;
        let inner = pb::TxnRequest { compare: vec![absent], success: vec![], failure };
        let outer: pb::TxnResponse = client.call(TXN, &txn(vec![Request::RequestTxn(inner)])).await;
        let Some(Response::ResponseTxn(inner)) = &outer.responses[0].response else { panic!("{outer:?}") };
        let Some(Response::ResponsePut(put)) = &inner.responses[0].response else { panic!("{inner:?}") };
        assert_eq!(keys(put.prev_kv.as_slice()), ["k"]);

        let delete = pb::DeleteRangeRequest { key: "\0".into(), range_end: "\0".into(), prev_kv: true };
        let deleted: pb::DeleteRangeResponse = client.call(DELETE, &delete).await;
        assert_eq!(keys(&deleted.prev_kvs), ["k"]);
        assert_eq!(keys(&pairs(&direct, all()).await), ["a", "n0"]);
    });
}

#[test]
fn a_namespace_confines_locks_and_elections() {
    block_on(async {
        let (cluster, direct) = member("proxy-namespace-locks").await;
        let (_proxy, client) = proxy(&[&cluster], &["--namespace=n/"]).await;
        grant(&client, 7).await;
        direct.put("l/7", "foreign").await;
        let request = lock::LockRequest { name: "l".into(), lease: 7 };
        let lock::LockResponse { key, .. } = client.call("/v3lockpb.Lock/Lock", &request).await;
        assert_eq!(key, "l/7");
        let path = |method| format!("/v3electionpb.Election/{method}");
        let request = election::CampaignRequest { name: "e".into(), lease: 7, value: "1".into() };
        let election::CampaignResponse { leader, .. } = client.call(&path("Campaign"), &request).await;
        assert_eq!(keys(&pairs(&direct, range("\0", "\0")).await), ["l/7", "n/e/7", "n/l/7"]);

        let request = election::ProclaimRequest { leader: leader.clone(), value: "2".into() };
        let () = client.call(&path("Proclaim"), &request).await;
        for method in ["Leader", "Observe"] {
            let mut stream =
                client.open(&path(method), &election::LeaderRequest { name: "e".into() }, true).await;
            let pair = stream.next::<election::LeaderResponse>().await.unwrap().kv.unwrap();
            assert_eq!([pair.key, pair.value], ["e/7", "2"]);
        }
        let () = client.call(&path("Resign"), &election::ResignRequest { leader }).await;
        let () = client.call("/v3lockpb.Lock/Unlock", &lock::UnlockRequest { key }).await;
        assert_eq!(keys(&pairs(&direct, range("\0", "\0")).await), ["l/7"]);
    });
}

#[test]
fn the_cache_never_hides_a_write_that_a_client_has_seen() {
    block_on(async {
        let (cluster, direct) = member("proxy-cache").await;
        let (_proxy, client) = proxy(&[&cluster], &[]).await;
        let cached = async || value(&client, serializable("k")).await;
        // Only a cache can miss a write that bypasses the proxy, and not for long.
        until(async || {
            client.put("k", "old").await;
            assert_eq!(cached().await, "old");
            direct.put("k", "new").await;
            (cached().await == "old").then_some(())
        })
        .await;
        until(async || (cached().await == "new").then_some(())).await;

        direct.put("k", "read").await;
        assert_eq!(value(&client, range("k", "")).await, "read");
        assert_eq!(cached().await, "read");

        let create = pb::WatchCreateRequest { key: "k".into(), ..Default::default() };
        let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
        let mut watch =
            client.open("/etcdserverpb.Watch/Watch", &pb::WatchRequest { request_union }, false).await;
        assert!(watch.next::<pb::WatchResponse>().await.unwrap().created);
        direct.put("k", "watched").await;
        assert_eq!(watch.next::<pb::WatchResponse>().await.unwrap().events.len(), 1);
        assert_eq!(cached().await, "watched");
        drop(watch);

        // A client learns of a lease's end from its own revocation, or by asking.
        for revoker in [&client, &direct] {
            grant(&client, 7).await;
            let () = client.call(PUT, &put("k", "leased", 7)).await;
            assert_eq!(cached().await, "leased");
            revoke(revoker, 7).await;
            if std::ptr::eq(revoker, &direct) {
                let request = pb::LeaseTimeToLiveRequest { id: 7, keys: false };
                let () = client.call("/etcdserverpb.Lease/LeaseTimeToLive", &request).await;
            }
            assert_eq!(cached().await, "");
        }

        assert_reads_follow_writes(&client, &client, serializable("k"), 200).await;
        let large = Bytes::from(vec![7; 1_200_000]);
        client.put("k", large.clone()).await;
        assert!(cached().await == large);
    });
}

#[test]
fn a_cached_reply_is_only_for_the_same_credentials() {
    block_on(async {
        let (cluster, direct) = member("proxy-cache-auth").await;
        let (_proxy, client) = proxy(&[&cluster], &[]).await;
        let (path, root) = (|method| format!("/etcdserverpb.Auth/{method}"), || "root".to_owned());
        direct.put("k", "secret").await;
        let user = pb::AuthUserAddRequest { name: root(), password: root(), ..Default::default() };
        let () = direct.call(&path("UserAdd"), &user).await;
        let role = pb::AuthUserGrantRoleRequest { user: root(), role: root() };
        let () = direct.call(&path("UserGrantRole"), &role).await;
        assert_eq!(value(&client, serializable("k")).await, "secret");
        let () = client.call(&path("AuthEnable"), &()).await;
        let anonymous = async || client.try_call::<_, ()>(RANGE, &serializable("k")).await.unwrap_err();
        assert_eq!(anonymous().await, "3 etcdserver: user name is empty");
        let login = pb::AuthenticateRequest { name: root(), password: root() };
        let pb::AuthenticateResponse { token, .. } = client.call(&path("Authenticate"), &login).await;
        assert_eq!(value(&client.with("token", &token), serializable("k")).await, "secret");
        assert_eq!(anonymous().await, "3 etcdserver: user name is empty");
    });
}

#[test]
fn an_error_that_reveals_a_write_ends_cached_replies() {
    block_on(async {
        let (cluster, direct) = member("proxy-cache-error").await;
        let (_proxy, client) = proxy(&[&cluster], &[]).await;
        direct.put("k", "old").await;
        assert_eq!(value(&client, serializable("k")).await, "old");
        let delete = pb::DeleteRangeRequest { key: "k".into(), ..Default::default() };
        let () = direct.call("/etcdserverpb.KV/DeleteRange", &delete).await;
        let touch = pb::PutRequest { key: "k".into(), ignore_value: true, ..Default::default() };
        let refused = client.try_call::<_, ()>("/etcdserverpb.KV/Put", &touch).await;
        assert_eq!(refused.unwrap_err(), "3 etcdserver: key not found");
        let reply: pb::RangeResponse = client.call(RANGE, &serializable("k")).await;
        assert_eq!(reply.kvs, []);
    });
}

/// Separate clusters stand in for members at different revisions.
#[test]
fn ordering_skips_a_lagging_member_and_survives_a_restore() {
    block_on(async {
        let mut clusters = Vec::new();
        for (name, writes) in [("first", 5), ("lagging", 1), ("last", 5)] {
            let (cluster, direct) = member(&format!("proxy-ordering-{name}")).await;
            for _ in 0..writes {
                direct.put("k", name).await;
            }
            clusters.push(cluster);
        }
        let (_proxy, client) =
            proxy(&Vec::from_iter(&clusters), &["--experimental-serializable-ordering"]).await;
        assert_eq!(value(&client, serializable("k")).await, "first");
        // Each limit makes a request that is not in the cache.
        for (killed, limit, expected) in [(0, 1, "last"), (2, 2, "lagging")] {
            clusters[killed].kill(0);
            let request = pb::RangeRequest { limit, ..serializable("k") };
            let reply: pb::RangeResponse = until(async || client.try_call(RANGE, &request).await.ok()).await;
            assert_eq!(reply.kvs[0].value, expected);
        }
        assert_reads_follow_writes(&client, &client, serializable("restored"), 10).await;
    });
}
