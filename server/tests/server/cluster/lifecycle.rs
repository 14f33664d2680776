//! Cluster bootstrap, member failures, leader changes and recovery from a lost quorum.

use std::time::Instant;

use rustix::process::Signal;
use trilith_proto::{etcdserverpb as pb, ids};

use super::failover::start_with_patient_followers;
use crate::support::cluster::{
    Cluster, Launch, TOKEN, call, get, hash, initial_cluster_of, member_list, new_launch, new_launches, put,
    until,
};
use crate::support::{Client, TERMINATED, block_on, frame};

#[test]
fn a_killed_member_catches_up_after_a_restart() {
    let mut cluster = Cluster::start("u12", 3, &[]);
    block_on(async {
        let members = member_list(cluster.client(0)).await;
        let mut names: Vec<_> = members.iter().map(|member| member.name.as_str()).collect();
        names.sort_unstable();
        assert_eq!(names, ["infra0", "infra1", "infra2"]);
        assert_eq!(members[0].client_ur_ls.len(), 1);
        put(cluster.client(1), "before", "1").await.unwrap();

        cluster.kill(2);
        until(async || put(cluster.client(0), "while", "2").await.ok()).await;
        assert_eq!(get(cluster.client(1), "while").await.unwrap().as_deref(), Some("2"));
        let gone = get(cluster.client(2), "while").await.unwrap_err();
        assert!(gone.contains("refused"), "{gone}");

        cluster.restart(2, &[]);
        let found = until(async || get(cluster.client(2), "while").await.ok()).await;
        assert_eq!(found.as_deref(), Some("2"), "the member has caught up");
        let revision = put(cluster.client(2), "after", "3").await.unwrap();
        for at in 0..3 {
            assert_eq!(get(cluster.client(at), "after").await.unwrap().as_deref(), Some("3"));
        }
        let hashes = [hash(cluster.client(0), revision).await, hash(cluster.client(1), revision).await];
        assert_eq!(hashes, [hash(cluster.client(2), revision).await; 2]);
    });
}

#[test]
fn static_bootstrap_gives_etcds_ids() {
    let cluster = Cluster::start("r2", 3, &[]);
    block_on(async {
        let id = |launch: &Launch| ids::member_id(&[launch.peer_url()], TOKEN, None);
        let mut expected: Vec<u64> = cluster.launches.iter().map(id).collect();
        expected.sort_unstable();
        for at in 0..3 {
            let members = member_list(cluster.client(at)).await;
            assert_eq!(members.iter().map(|member| member.id).collect::<Vec<_>>(), expected, "M1, M13");
            let header = cluster.status(at).await.header.unwrap();
            assert_eq!(header.cluster_id, ids::cluster_id(&expected), "M2");
            assert_eq!(header.member_id, id(&cluster.launches[at]));
        }
        let version = cluster.status(0).await.storage_version;
        assert_eq!(version, "3.7.0");
    });
}

#[test]
fn an_inconsistent_initial_cluster_fails_startup() {
    let launch = new_launch("r3", "infra0");
    let url = launch.peer_url();
    for (initial_cluster, expected) in [
        (
            format!("other={url}"),
            "couldn't find local name \\\"infra0\\\" in the initial cluster configuration",
        ),
        (
            "infra0=http://127.0.0.1:1".to_owned(),
            "--initial-cluster has infra0=http://127.0.0.1:1 but missing from",
        ),
        (format!("infra0={url},b={url}"), "has duplicate url"),
    ] {
        let (code, lines) = launch.spawn_in(&initial_cluster, &[]).wait();
        assert_eq!(code, Some(1), "{initial_cluster}: {lines:#?}");
        assert!(lines.iter().any(|line| line.contains(expected)), "{initial_cluster}: {lines:#?}");
    }
}

#[test]
fn members_of_another_cluster_are_refused() {
    let launches = [new_launch("r3id", "a"), new_launch("r3id", "b")];
    let initial_cluster = initial_cluster_of(&launches);
    let _first = launches[0].spawn_in(&initial_cluster, &[]);
    let second = launches[1].spawn_in(&initial_cluster, &["--initial-cluster-token", "another"]);
    second.wait_for(r#""error":"cluster ID mismatch""#);
}

#[test]
fn m6_a_dead_leader_is_replaced_and_nothing_is_lost() {
    let mut cluster = Cluster::start("m6", 3, &[]);
    block_on(async {
        let leader = cluster.leader().await;
        let other = (leader + 1) % 3;
        let grant = pb::LeaseGrantRequest { id: 77, ttl: 60 };
        let _: pb::LeaseGrantResponse =
            call(cluster.client(leader), "/etcdserverpb.Lease/LeaseGrant", &grant).await.unwrap();
        put(cluster.client(leader), "key", "acknowledged").await.unwrap();
        let ttl_request = pb::LeaseTimeToLiveRequest { id: 77, keys: false };
        let lease = async |address| {
            let path = "/etcdserverpb.Lease/LeaseTimeToLive";
            call::<_, pb::LeaseTimeToLiveResponse>(address, path, &ttl_request).await.ok()
        };
        let (old, next) = (cluster.client(leader), cluster.client(other));
        let ttl_before =
            until(async || lease(old).await.map(|lease| lease.ttl).filter(|ttl| *ttl <= 56)).await;
        let seen = Instant::now();
        cluster.kill(leader);
        until(async || put(cluster.client(other), "next", "1").await.ok()).await;
        assert_eq!(get(cluster.client(other), "key").await.unwrap().as_deref(), Some("acknowledged"));
        let renewed = until(async || lease(next).await).await;
        assert_eq!(renewed.granted_ttl, 60);
        // The expiry has moved by more than the one second that rounding could explain.
        let end = renewed.ttl + seen.elapsed().as_secs() as i64;
        assert!(
            end > ttl_before + 1,
            "prolonged by the new leader: {renewed:?}, {ttl_before} {:?} before",
            seen.elapsed()
        );
        cluster.restart(leader, &[]);
        assert_eq!(get(cluster.client(leader), "next").await.unwrap().as_deref(), Some("1"));
    });
}

#[test]
fn m6_without_a_majority_nothing_is_written() {
    let mut cluster = Cluster::start("m6most", 3, &["--election-timeout=1500"]);
    block_on(async {
        put(cluster.client(0), "key", "1").await.unwrap();
        // A follower would notice at once that its leader is gone, and never propose the write.
        let leader = cluster.leader().await;
        let other = (leader + 1) % 3;
        cluster.kill(other);
        cluster.kill((leader + 2) % 3);
        let refused = put(cluster.client(leader), "key", "2").await.unwrap_err();
        assert!(refused.starts_with("14 etcdserver: request timed out"), "{refused}");
        let require_leader: &[(&str, &[u8])] = &[("hasleader", b"true")];
        let client = Client::connect(cluster.client(leader)).await;
        for path in ["/etcdserverpb.KV/Put", "/etcdserverpb.Watch/Watch"] {
            let refused = client.status_of(path, frame(&pb::PutRequest::default()), require_leader).await;
            assert_eq!(refused, "14 etcdserver: no leader", "G5: {path}");
        }
        // Two members are a majority, so the restarted one must not wait for the third.
        cluster.restart(other, &[]);
        until(async || put(cluster.client(leader), "key", "3").await.ok()).await;
        assert_eq!(get(cluster.client(other), "key").await.unwrap().as_deref(), Some("3"));
    });
}

#[test]
fn m7_a_stopping_leader_transfers_leadership() {
    let mut cluster = start_with_patient_followers(Cluster::new(new_launches("m7", 3)));
    block_on(async {
        let leader = cluster.leader().await;
        let other = (leader + 1) % 3;
        let stopping = cluster.members[leader].take().unwrap();
        stopping.signal(Signal::TERM);
        let (code, lines) = stopping.wait();
        assert_eq!(code, TERMINATED, "{lines:#?}");
        until(async || put(cluster.client(other), "key", "1").await.ok()).await;

        // The followers would also replace a dead leader. After a transfer, the old one sees itself step down.
        let mut after_transfer =
            lines.iter().skip_while(|line| !line.contains("leadership transfer starting"));
        let steps_down = |line: &String| line.contains("lost leader") || line.contains("changed leader");
        assert!(after_transfer.any(steps_down), "{lines:#?}");
    });
}

#[test]
fn peer_j10_a_survivor_forces_a_new_cluster() {
    let mut cluster = Cluster::start("j10", 3, &[]);
    block_on(async {
        put(cluster.client(0), "key", "kept").await.unwrap();
        // Possibly no member has persisted the commit index of this put yet.
        (0..3).for_each(|at| cluster.kill(at));
        cluster.restart(0, &["--force-new-cluster"]);
        assert_eq!(get(cluster.client(0), "key").await.unwrap().as_deref(), Some("kept"));
        let members = member_list(cluster.client(0)).await;
        let names: Vec<_> = members.iter().map(|member| member.name.as_str()).collect();
        assert_eq!(names, ["infra0"]);
        put(cluster.client(0), "key", "alone").await.unwrap();

        cluster.kill(0);
        cluster.restart(0, &[]);
        assert_eq!(get(cluster.client(0), "key").await.unwrap().as_deref(), Some("alone"));
        // The other members were removed, and learn this when they restart.
        let other = cluster.spawn(1, &[]);
        other.wait_for("removed from the cluster");
        let (code, lines) = other.wait();
        assert_eq!(code, Some(0), "{lines:#?}");
    });
}
