//! The initial, periodic and compaction hash checks each detect a member whose data has diverged.

use std::net::SocketAddr;

use trilith_proto::etcdserverpb as pb;

use crate::support::block_on;
use crate::support::cluster::{Cluster, alarms, alter_value, call, put, until};

const PERIODIC: &str = "--corrupt-check-time=200ms";
const COMPACTIONS: [&str; 2] = ["--feature-gates=CompactHashCheck=true", "--compact-hash-check-time=200ms"];

/// Waits for a CORRUPT alarm for exactly this member, and until all members refuse writes.
async fn wait_for_corrupt_alarm(cluster: &Cluster, member_id: u64) {
    let raised =
        until(async || Some(alarms(cluster.client(0)).await).filter(|raised| !raised.is_empty())).await;
    let expected = pb::AlarmMember { member_id, alarm: pb::AlarmType::Corrupt as i32 };
    assert_eq!(raised, [expected]);
    for at in 0..3 {
        let refused = until(async || put(cluster.client(at), "more", "1").await.err()).await;
        assert_eq!(refused, "15 etcdserver: corrupt cluster");
    }
}

async fn compact(member: SocketAddr, revision: i64) {
    let request = pb::CompactionRequest { revision, physical: true };
    let response: Result<pb::CompactionResponse, String> =
        call(member, "/etcdserverpb.KV/Compact", &request).await;
    response.unwrap();
}

/// Puts, deletes and compactions through all members.
async fn run_workload(cluster: &Cluster) -> i64 {
    let mut revision = 0;
    for n in 0..60 {
        let key = format!("k{}", n % 7);
        revision = put(cluster.client(n % 3), &key, &format!("v{n}")).await.unwrap();
        if n % 20 == 10 {
            compact(cluster.client(0), revision).await;
        }
    }
    revision
}

#[test]
fn a_diverged_member_fails_the_initial_check() {
    let mut cluster = Cluster::start("corrupt-start", 3, &[]);
    block_on(run_workload(&cluster));
    cluster.stop(2);
    let gate = "--feature-gates=InitialCorruptCheck=true";
    let member = cluster.spawn(2, &[gate]);
    member.wait_for("initial corruption checking passed; no corruption");
    member.wait_until_ready();
    cluster.members[2] = Some(member);

    cluster.stop(2);
    alter_value(&cluster.launches[2].data_dir(), "k3");
    let (code, lines) = cluster.spawn(2, &[gate]).wait();
    assert_eq!(code, Some(1), "{lines:#?}");
    assert!(lines.last().unwrap().contains("found data inconsistency with peers"), "{lines:#?}");
    block_on(async {
        put(cluster.client(0), "k", "the others go on").await.unwrap();
        assert!(alarms(cluster.client(0)).await.is_empty());
    });
}

#[test]
fn the_periodic_check_finds_a_diverged_member() {
    let mut cluster = Cluster::start("corrupt-period", 3, &[PERIODIC]);
    let leader = block_on(async {
        run_workload(&cluster).await;
        cluster.leader().await
    });
    let checked = |cluster: &Cluster| {
        // A lagging member is skipped until a later check.
        cluster.members[leader].as_ref().unwrap().wait_for("\"number-of-peers-checked\":2");
    };
    checked(&cluster);
    block_on(run_workload(&cluster));
    checked(&cluster);
    let altered = (leader + 1) % 3;
    let id = block_on(async {
        assert!(alarms(cluster.client(leader)).await.is_empty());
        cluster.ids[altered]
    });
    cluster.stop(altered);
    alter_value(&cluster.launches[altered].data_dir(), "k3");
    cluster.restart(altered, &[PERIODIC]);
    block_on(wait_for_corrupt_alarm(&cluster, id));
    let lines = cluster.members[leader].as_ref().unwrap().wait_for("found hash mismatch");
    assert!(lines.last().unwrap().contains(&format!("\"corrupt-member-id\":\"{id:x}\"")), "{lines:#?}");
}

/// Any member may win the election, including the altered one.
#[test]
fn a_cluster_that_starts_with_an_altered_member_finds_it() {
    let mut cluster = Cluster::start("corrupt-all", 3, &[]);
    let id = block_on(async {
        run_workload(&cluster).await;
        cluster.ids[1]
    });
    for at in [1, 0, 2] {
        cluster.stop(at);
    }
    alter_value(&cluster.launches[1].data_dir(), "k3");
    for at in 0..3 {
        cluster.members[at] = Some(cluster.spawn(at, &[PERIODIC]));
    }
    for member in cluster.members.iter().flatten() {
        member.wait_until_ready();
    }
    block_on(wait_for_corrupt_alarm(&cluster, id));
}

#[test]
fn the_compaction_hash_check_finds_a_diverged_member() {
    let mut cluster = Cluster::start("corrupt-compact", 3, &COMPACTIONS);
    let leader = block_on(async {
        run_workload(&cluster).await;
        cluster.leader().await
    });
    cluster.members[leader].as_ref().unwrap().wait_for("successfully checked hash on whole cluster");
    let altered = (leader + 1) % 3;
    let id = block_on(async {
        assert!(alarms(cluster.client(leader)).await.is_empty());
        cluster.ids[altered]
    });
    cluster.stop(altered);
    alter_value(&cluster.launches[altered].data_dir(), "k3");

    // The healthy follower must have its hash first. With one hash against another, the alarm names no member.
    let healthy = cluster.client((leader + 2) % 3);
    block_on(async { compact(healthy, put(healthy, "one", "more").await.unwrap()).await });
    cluster.restart(altered, &COMPACTIONS);
    block_on(wait_for_corrupt_alarm(&cluster, id));
    let lines = cluster.members[leader].as_ref().unwrap().wait_for("Detected compaction hash mismatch");
    assert!(lines.last().unwrap().contains(&format!("\"corrupt-member-id\":\"{id:x}\"")), "{lines:#?}");
}
