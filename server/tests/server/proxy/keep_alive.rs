//! Lease renewals through the proxy.

use trilith_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseRevokeRequest,
};

use super::support::ProxyProcess;
use super::watch_support::{metric, pair};
use crate::support::cluster::Cluster;
use crate::support::{Client, Stream, block_on};

const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";

async fn grant(client: &Client, id: i64, ttl: i64) {
    client.call::<_, ()>("/etcdserverpb.Lease/LeaseGrant", &LeaseGrantRequest { id, ttl }).await;
}

async fn answer(stream: &mut Stream) -> Result<(i64, i64), String> {
    stream.next().await.map(|response: LeaseKeepAliveResponse| (response.id, response.ttl))
}

#[test]
fn renewals_share_a_stream_survive_a_restart_and_are_never_stale() {
    let (mut cluster, proxy) = pair("proxy-keep-alive-shared", &[]);
    block_on(async {
        let client = Client::connect(proxy.address()).await;
        grant(&client, 1, 100).await;
        let request = LeaseKeepAliveRequest { id: 1 };
        let mut streams = Vec::new();
        for _ in 0..20 {
            let mut stream = client.open(KEEP_ALIVE, &request, false).await;
            assert_eq!(answer(&mut stream).await, Ok((1, 100)));
            streams.push(stream);
        }
        assert_eq!(metric(cluster.client(0), "grpc_server_started_total{grpc_method=\"LeaseKeepAlive\""), 1);
        let mut renew_all = async |ttl| {
            streams.iter_mut().for_each(|stream| stream.send(&request));
            for stream in &mut streams {
                assert_eq!(answer(stream).await, Ok((1, ttl)));
            }
        };
        cluster.kill(0);
        cluster.restart(0, &[]);
        renew_all(100).await;
        let direct = Client::connect(cluster.client(0)).await;
        direct.call::<_, ()>("/etcdserverpb.Lease/LeaseRevoke", &LeaseRevokeRequest { id: 1 }).await;
        renew_all(0).await;
    });
}

#[test]
fn only_some_leases_keep_a_stream_to_the_member() {
    const LEASES: i64 = 1100;
    let (cluster, proxy) = pair("proxy-keep-alive-kept", &[]);
    block_on(async {
        let client = Client::connect(proxy.address()).await;
        for id in 1..=LEASES {
            grant(&client, id, 100).await;
        }
        let mut stream = client.open(KEEP_ALIVE, &LeaseKeepAliveRequest { id: 1 }, false).await;
        assert_eq!(answer(&mut stream).await, Ok((1, 100)));
        for id in 2..=LEASES {
            stream.send(&LeaseKeepAliveRequest { id });
            assert_eq!(answer(&mut stream).await, Ok((id, 100)));
        }

        let started =
            || metric(cluster.client(0), "grpc_server_started_total{grpc_method=\"LeaseKeepAlive\"");
        let before = started();
        for id in 1..=1050 {
            stream.send(&LeaseKeepAliveRequest { id });
            assert_eq!(answer(&mut stream).await, Ok((id, 100)));
        }
        assert_eq!(started() - before, 1050 - 1024);
    });
}

#[test]
fn each_request_is_answered_in_order_before_the_stream_ends() {
    let (_cluster, proxy) = pair("proxy-keep-alive-order", &[]);
    block_on(async {
        let client = Client::connect(proxy.address()).await;
        grant(&client, 1, 100).await;
        grant(&client, 2, 200).await;
        let mut stream = client.open(KEEP_ALIVE, &LeaseKeepAliveRequest { id: 0 }, false).await;
        for n in 1..300 {
            stream.send(&LeaseKeepAliveRequest { id: n % 3 });
        }
        stream.send_bytes("".into(), true);
        for n in 0..300 {
            assert_eq!(answer(&mut stream).await, Ok((n % 3, n % 3 * 100)));
        }
        assert_eq!(answer(&mut stream).await, Err("0 ".into()));
    });
}

/// The TTL shows which of two clusters has answered.
#[test]
fn renewals_follow_a_switch_of_endpoint() {
    let mut former = Cluster::start("proxy-keep-alive-former", 2, &[]);
    let other = Cluster::start("proxy-keep-alive-other", 1, &[]);
    block_on(async {
        grant(&Client::connect(other.client(0)).await, 1, 200).await;
        grant(&Client::connect(former.client(0)).await, 1, 100).await;
        let proxy = ProxyProcess::start(&[former.client(0).to_string(), other.client(0).to_string()], &[]);
        let request = LeaseKeepAliveRequest { id: 1 };
        let mut stream = Client::connect(proxy.address()).await.open(KEEP_ALIVE, &request, false).await;
        assert_eq!(answer(&mut stream).await, Ok((1, 100)));
        former.kill(1);
        proxy.wait_for("switching to another endpoint");
        stream.send(&request);
        assert_eq!(answer(&mut stream).await, Ok((1, 200)));
    });
}
