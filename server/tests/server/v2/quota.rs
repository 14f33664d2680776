//! The quota: when the history of v2 nodes is compacted, and when the data has outgrown etcd.

use super::support::{V2, start_v2};
use crate::support::block_on;
use crate::support::cluster::{Cluster, put, until};

const SMALL_QUOTA: &str = "--quota-backend-bytes=262144";

/// Rewrites four nodes concurrently, with values that are too short to be compressed.
fn send_heartbeats(v2: &V2, rounds: usize) {
    let form = &format!("value={}", "x".repeat(800));
    std::thread::scope(|scope| {
        for node in 0..4 {
            scope.spawn(move || (0..rounds).for_each(|_| drop(v2.put(&format!("/{node}"), form).ok())));
        }
    });
}

#[test]
fn heartbeats_at_the_only_member_with_v2_never_fill_the_quota() {
    let mut cluster = Cluster::start("v2-quota", 3, &[SMALL_QUOTA, "--unsafe-no-fsync"]);
    let follower = (block_on(cluster.leader()) + 1) % 3;
    let v2 = V2::new(cluster.client(follower));
    for rounds in [40, 120] {
        cluster.kill(follower);
        cluster.restart(follower, &[SMALL_QUOTA, "--unsafe-no-fsync", "--enable-v2"]);
        send_heartbeats(&v2, rounds);
    }

    let recent = v2.put("/last", "value=1").index() - 120;
    let event = v2.wait("/", &format!("recursive=true&waitIndex={recent}")).event();
    assert_eq!(event["node"]["modifiedIndex"], recent);
    assert_eq!(v2.get("/0?wait=true&waitIndex=2").error(), (400, 401));
}

#[test]
fn a_history_of_v3_keys_stays_until_the_quota_is_full() {
    let (member, v2, _dir) = start_v2("v2-quota-v3", &[SMALL_QUOTA]);
    let first = v2.put("/k", "value=1").index();
    v2.put("/k", "value=2").ok();
    let refusal = (0..400).find_map(|_| {
        v2.get("/k").ok();
        block_on(put(member.address, "k", &"x".repeat(900))).err()
    });
    assert!(refusal.unwrap().contains("database space exceeded"));
    assert_eq!(v2.wait("/k", &format!("waitIndex={first}")).event()["node"]["value"], "1");
}

#[test]
fn compressed_data_that_would_exceed_the_quota_in_etcd_is_reported() {
    let (member, v2, _dir) = start_v2("v2-quota-etcd", &["--quota-backend-bytes=1500000"]);
    let value = "x".repeat(1_000_000);
    block_on(put(member.address, "a", &value)).unwrap();
    block_on(until(async || {
        let is_compressed = v2.metric("etcd_mvcc_db_total_size_in_use_in_bytes") < 400_000;
        (is_compressed && v2.metric("trilith_etcd_db_size_bytes") > 1_000_000).then_some(())
    }));
    block_on(put(member.address, "b", &value)).unwrap();

    member.wait_for("the data would exceed the quota in etcd");
    assert!((2_000_000..2_400_000).contains(&v2.metric("trilith_etcd_db_size_bytes")));
}
