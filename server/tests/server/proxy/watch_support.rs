//! Requests and servers for the tests of the proxy's shared streams.

use std::net::SocketAddr;

use trilith_proto::etcdserverpb::watch_request::RequestUnion;
use trilith_proto::etcdserverpb::{self as pb, WatchCreateRequest, WatchRequest, WatchResponse};

use super::support::{ProxyProcess, page};
use crate::support::cluster::{Cluster, call, until};
use crate::support::{Client, Stream};

pub(super) const WATCH: &str = "/etcdserverpb.Watch/Watch";
pub(super) const PROGRESS: WatchRequest =
    WatchRequest { request_union: Some(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})) };

pub(super) fn proxy_for(cluster: &Cluster, flags: &[&str]) -> ProxyProcess {
    let endpoints: Vec<_> = cluster.launches.iter().map(|spec| spec.client.to_string()).collect();
    ProxyProcess::start(&endpoints, flags)
}

/// One member and a proxy.
pub(super) fn pair(test: &str, member_flags: &[&str]) -> (Cluster, ProxyProcess) {
    let cluster = Cluster::start(test, 1, member_flags);
    let proxy = proxy_for(&cluster, &[]);
    (cluster, proxy)
}

/// A watcher of the keys that begin with a letter.
pub(super) fn prefix(letter: u8, start_revision: i64) -> WatchCreateRequest {
    WatchCreateRequest {
        key: vec![letter].into(),
        range_end: vec![letter + 1].into(),
        start_revision,
        ..Default::default()
    }
}

pub(super) fn create(request: WatchCreateRequest) -> WatchRequest {
    WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) }
}

pub(super) fn cancel(watch_id: i64) -> WatchRequest {
    WatchRequest { request_union: Some(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id })) }
}

pub(super) async fn next(stream: &mut Stream) -> WatchResponse {
    stream.next().await.unwrap()
}

/// Opens a stream with one watcher. Also returns the revision of its creation.
pub(super) async fn watch(client: &Client, request: WatchCreateRequest) -> (Stream, i64) {
    let mut stream = client.open(WATCH, &create(request), false).await;
    let created = next(&mut stream).await;
    assert!(created.created && !created.canceled, "{created:?}");
    (stream, created.header.unwrap().revision)
}

pub(super) fn revisions(response: &WatchResponse) -> Vec<i64> {
    response.events.iter().map(|event| event.kv.as_ref().unwrap().mod_revision).collect()
}

/// Asserts that the next responses hold exactly the events of these revisions.
pub(super) async fn expect(stream: &mut Stream, expected: impl IntoIterator<Item = i64>) {
    let expected = Vec::from_iter(expected);
    let mut received = Vec::new();
    while received.len() < expected.len() {
        let response = next(stream).await;
        assert!(!response.events.is_empty(), "{response:?}");
        received.extend(revisions(&response));
    }
    assert_eq!(received, expected);
}

pub(super) async fn compact(member: SocketAddr, revision: i64) -> Result<pb::CompactionResponse, String> {
    call(member, "/etcdserverpb.KV/Compact", &pb::CompactionRequest { revision, physical: false }).await
}

/// The first value of a member whose name and labels begin with `name`.
pub(super) fn metric(member: SocketAddr, name: &str) -> u64 {
    let text = page(member, "/metrics").text();
    let line = text.lines().find(|line| line.starts_with(name)).unwrap();
    line.rsplit(' ').next().unwrap().parse().unwrap()
}

pub(super) async fn wait_for_watchers(member: SocketAddr, count: u64) {
    until(async || (metric(member, "etcd_debugging_mvcc_watcher_total") == count).then_some(())).await;
}

/// Connects without Nagle's algorithm, which would delay window updates during large transfers.
pub(super) async fn connect(address: SocketAddr) -> Client {
    let socket = tokio::net::TcpStream::connect(address).await.unwrap();
    socket.set_nodelay(true).unwrap();
    Client::over(socket).await.unwrap()
}
