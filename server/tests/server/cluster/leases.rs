//! Lease calls between members that are far apart, and during a long entry.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};
use trilith_proto::etcdserverpb as pb;
use trilith_testkit::grpc::frame;

use crate::proxy::support::ProxyProcess;
use crate::support::cluster::{Cluster, new_launches, until};
use crate::support::{Client, Stream, block_on};

const TTL: i64 = 600;
/// A client that needs longer to renew all its leases cannot keep leases of this TTL.
const SHORT_TTL: Duration = Duration::from_secs(10);
/// The proxy lets a response overtake earlier ones after this time. A member waits longer.
const ORDER_TIMEOUT: Duration = Duration::from_millis(750);

/// The network between the members.
#[derive(Clone, Copy)]
struct Network {
    round_trip: Duration,
    /// Misspells the path for batches, so that the leader responds like one that does not know it.
    hides_batches: bool,
}

impl Network {
    fn start_cluster(self, test: &str, election_ms: [u32; 3]) -> Cluster {
        let mut launches = new_launches(test, 3);
        for launch in &mut launches {
            launch.proxy_peer_port(async move |port, to| self.relay(port, to.peer).await).unwrap();
        }
        Cluster::new(launches).start_each(|at| {
            let advances = election_ms[at] == election_ms[0];
            vec![
                format!("--election-timeout={}", election_ms[at]),
                format!("--initial-election-tick-advance={advances}"),
            ]
        })
    }

    async fn relay(self, listener: TcpListener, target: SocketAddr) {
        while let Ok((near, _)) = listener.accept().await {
            let Ok(far) = TcpStream::connect(target).await else { continue };
            let ((near_read, near_write), (far_read, far_write)) = (near.into_split(), far.into_split());
            tokio::spawn(self.delay(near_read, far_write));
            tokio::spawn(self.delay(far_read, near_write));
        }
    }

    async fn delay(self, mut from: OwnedReadHalf, mut to: OwnedWriteHalf) {
        let (sender, mut in_flight) = mpsc::unbounded_channel::<(Instant, Vec<u8>)>();
        tokio::spawn(async move {
            to.as_ref().set_nodelay(true)?;
            while let Some((due, bytes)) = in_flight.recv().await {
                sleep_until(due).await;
                to.write_all(&bytes).await?;
            }
            to.shutdown().await
        });

        let mut buffer = vec![0; 64 << 10];
        while let Ok(count @ 1..) = from.read(&mut buffer).await {
            if self.hides_batches && buffer.starts_with(b"POST /leases/batch") {
                buffer["POST /leases/".len()] = b'x';
            }
            drop(sender.send((Instant::now() + self.round_trip / 2, buffer[..count].to_vec())));
        }
    }
}

async fn grant(address: SocketAddr, ids: RangeInclusive<i64>) {
    let (client, mut calls) = (Client::connect(address).await, JoinSet::new());
    for id in ids {
        if calls.len() == 500 {
            calls.join_next().await.unwrap().unwrap();
        }
        let (client, request) = (client.clone(), pb::LeaseGrantRequest { id, ttl: TTL });
        calls.spawn(async move { client.call::<_, ()>("/etcdserverpb.Lease/LeaseGrant", &request).await });
    }
    calls.join_all().await;
}

async fn response(stream: &mut Stream) -> Result<(i64, i64), String> {
    stream.next().await.map(|response: pb::LeaseKeepAliveResponse| (response.id, response.ttl))
}

/// Opens a stream by renewing lease 1.
async fn open(address: SocketAddr) -> Stream {
    let (client, first) = (Client::connect(address).await, pb::LeaseKeepAliveRequest { id: 1 });
    let mut stream = client.open("/etcdserverpb.Lease/LeaseKeepAlive", &first, false).await;
    assert_eq!(response(&mut stream).await, Ok((1, TTL)));
    stream
}

/// Renews the leases up to `last` on a half-closed stream. The first, 0, does not exist, and so takes longest.
async fn assert_renews_in_order(address: SocketAddr, last: i64, place: &str) {
    let mut stream = open(address).await;
    let began = Instant::now();
    stream.send_bytes((0..=last).flat_map(|id| frame(&pb::LeaseKeepAliveRequest { id })).collect(), true);

    let mut pending = BTreeSet::from_iter(0..=last);
    while let Some(&oldest) = pending.first() {
        let (id, ttl) = response(&mut stream).await.unwrap();
        assert!(pending.remove(&id) && ttl == if id == 0 { 0 } else { TTL }, "{place}: {id} has TTL {ttl}");
        let may_overtake = place == "proxy" && began.elapsed() >= ORDER_TIMEOUT;
        assert!(id == oldest || may_overtake, "{place}: {id} has overtaken {oldest}");
    }
    assert_eq!(response(&mut stream).await, Err("0 ".into()));
    assert!(began.elapsed() < SHORT_TTL, "too slow at the {place}: {:?}", began.elapsed());
    println!("{last} renewals at the {place}: {:?}", began.elapsed());
}

#[test]
fn one_stream_renews_ten_thousand_leases_at_a_round_trip_of_50_ms() {
    let network = Network { round_trip: Duration::from_millis(50), hides_batches: false };
    // On a busy machine, the followers neither campaign nor give up a call. `SHORT_TTL` judges their speed.
    let cluster = network.start_cluster("leases-many", [5000, 50_000, 50_000]);
    block_on(async {
        let at = cluster.leader().await;
        let (leader, follower) = (cluster.client(at), cluster.client((at + 1) % 3));
        let proxy = ProxyProcess::start(&[follower.to_string()], &[]);
        grant(leader, 1..=10_000).await;
        for (address, place) in [(leader, "leader"), (follower, "follower"), (proxy.address(), "proxy")] {
            assert_renews_in_order(address, 10_000, place).await;
        }
    });
}

#[test]
fn renewals_overlap_under_a_leader_without_batches() {
    let network = Network { round_trip: Duration::from_millis(50), hides_batches: true };
    let cluster = network.start_cluster("leases-single", [3000; 3]);
    block_on(async {
        let follower = cluster.client((cluster.leader().await + 1) % 3);
        grant(follower, 1..=300).await;
        assert_renews_in_order(follower, 300, "follower").await;
    });
}

#[test]
fn lease_calls_work_at_a_round_trip_of_520_ms() {
    let network = Network { round_trip: Duration::from_millis(520), hides_batches: false };
    let cluster = network.start_cluster("leases-far", [3000; 3]);
    block_on(async {
        let follower = cluster.client((cluster.leader().await + 1) % 3);
        grant(follower, 1..=1).await;
        assert_renews_in_order(follower, 1, "follower").await;

        let (client, request) =
            (Client::connect(follower).await, pb::LeaseTimeToLiveRequest { id: 1, keys: false });
        let left: pb::LeaseTimeToLiveResponse =
            client.call("/etcdserverpb.Lease/LeaseTimeToLive", &request).await;
        assert_eq!(left.granted_ttl, TTL);
    });
}

#[test]
fn a_renewal_that_waits_for_a_long_entry_is_overtaken() {
    let cluster = Cluster::start("leases-long", 3, &["--max-txn-ops=10000", "--election-timeout=3000"]);
    block_on(async {
        let leader = cluster.leader().await;
        grant(cluster.client(leader), 1..=2).await;
        let client = Client::connect(cluster.client(leader)).await;
        for batch in 0..6 {
            let put =
                |n| pb::PutRequest { key: format!("{batch}/{n}").into(), lease: 2, ..Default::default() };
            let op = |n| pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put(n))) };
            let request = pb::TxnRequest { success: (0..10_000).map(op).collect(), ..Default::default() };
            // A busy machine may exceed the request timeout. A repetition attaches the same keys.
            for attempt in 1..=10 {
                let Err(error) = client.try_call::<_, ()>("/etcdserverpb.KV/Txn", &request).await else {
                    break;
                };
                assert!(attempt < 10, "the last attempt has failed too: {error}");
                assert_eq!(error, "14 etcdserver: request timed out");
            }
        }
        let mut streams = [open(cluster.client(leader)).await, open(cluster.client((leader + 1) % 3)).await];

        let before = cluster.status(leader).await.raft_index;
        let request = pb::LeaseRevokeRequest { id: 2 };
        tokio::spawn(
            async move { client.try_call::<_, ()>("/etcdserverpb.Lease/LeaseRevoke", &request).await },
        );
        until(async || (cluster.status(leader).await.raft_index > before).then_some(())).await;

        for id in [2, 1] {
            streams.iter_mut().for_each(|stream| stream.send(&pb::LeaseKeepAliveRequest { id }));
        }
        let began = Instant::now();
        for expected in [(1, TTL), (2, 0)] {
            for stream in &mut streams {
                assert_eq!(response(stream).await, Ok(expected));
                println!("{expected:?} after {:?}", began.elapsed());
            }
        }
    });
}
