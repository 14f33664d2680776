//! Network partitions and reset connections, simulated by a proxy in front of each peer port.

use std::time::Duration;

use trilith_proto::etcdserverpb as pb;
use trilith_testkit::cluster::{self, Network};
use trilith_testkit::links::Links;

use super::failover::start_with_patient_followers;
use crate::support::block_on;
use crate::support::cluster::{Cluster, call, get, hash, new_launches, put, until};

/// Prepares three members, and returns the links between them too.
pub(super) fn linked(test: &str) -> (Cluster, Links) {
    let links = Links::default();
    (Cluster(cluster::Cluster::of(new_launches(test, 3), Network::Proxies(links.clone())).unwrap()), links)
}

#[test]
fn m6_only_the_majoritys_side_of_a_partition_writes() {
    let (cluster, network) = linked("m6cut");
    let cluster = cluster.start_each(|_| vec!["--election-timeout=1500".into()]);
    block_on(async {
        let leader = cluster.leader().await;
        let (other, third) = ((leader + 1) % 3, (leader + 2) % 3);
        put(cluster.client(leader), "key", "1").await.unwrap();
        cluster.isolate(leader).unwrap();
        // Requests that do not name their sender count as those of the receiver.
        network.cut(cluster.ids[leader], cluster.ids[leader]);
        let (lost, kept) = tokio::join!(
            put(cluster.client(leader), "key", "lost"),
            until(async || put(cluster.client(other), "key", "2").await.ok()),
        );
        let lost = lost.unwrap_err();
        assert!(lost.starts_with("14 etcdserver: request timed out"), "{lost}");
        assert_eq!(get(cluster.client(third), "key").await.unwrap().as_deref(), Some("2"));
        let stale = get(cluster.client(leader), "key").await.unwrap_err();
        assert!(stale.starts_with("14 etcdserver: "), "{stale}");
        let local = pb::RangeRequest { key: "key".into(), serializable: true, ..pb::RangeRequest::default() };
        let response: pb::RangeResponse =
            call(cluster.client(leader), "/etcdserverpb.KV/Range", &local).await.unwrap();
        assert_eq!(response.kvs[0].value, "1", "a serializable read returns the stale value");

        network.heal();
        let found = until(async || get(cluster.client(leader), "key").await.ok()).await;
        assert_eq!(found.as_deref(), Some("2"));
        let revision = put(cluster.client(leader), "key", "3").await.unwrap();
        assert_eq!(revision, kept + 1, "the minority's put was not applied");
        let hashes =
            [hash(cluster.client(leader), revision).await, hash(cluster.client(other), revision).await];
        assert_eq!(hashes[0], hashes[1]);
    });
}

/// A member reconnects ten times a second, with eight streams. `TRILITH_RESETS` sets the number of connections.
#[test]
fn resetting_a_followers_connections_causes_no_election_and_repeats_no_write() {
    let resets = std::env::var("TRILITH_RESETS").map_or(1000, |text| text.parse().unwrap());
    let (cluster, network) = linked("resets");
    let cluster = start_with_patient_followers(cluster);
    let (follower, before) = (cluster.ids[1], block_on(cluster.status(0)));

    for round in (0..).take_while(|_| network.connections_reset() < resets) {
        assert!(round < 10 * resets, "the follower does not reconnect");
        let key = format!("key{round}");
        let pause = Duration::from_millis(50);
        block_on(async {
            let write = tokio::time::timeout(pause, put(cluster.client(1), &key, ""));
            let reset = async {
                tokio::time::sleep(pause * (round % 10) as u32 / 10).await;
                network.reset(follower);
            };
            // A write may be lost with its connection.
            let _ = tokio::join!(write, reset, tokio::time::sleep(pause));
        });
    }

    block_on(async {
        let all = pb::RangeRequest { key: "key".into(), range_end: "kez".into(), ..Default::default() };
        let found: pb::RangeResponse = call(cluster.client(1), "/etcdserverpb.KV/Range", &all).await.unwrap();
        assert!(found.count > 0 && found.kvs.iter().all(|kv| kv.version == 1), "{found:?}");
        for at in 0..3 {
            let after = cluster.status(at).await;
            assert_eq!((after.leader, after.raft_term), (before.leader, before.raft_term));
        }
    });
}
