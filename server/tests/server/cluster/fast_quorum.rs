//! The fast quorum is not visible at a leader that is far from its followers.

use std::time::Duration;

use trilith_proto::etcdserverpb as pb;
use trilith_proto::etcdserverpb::watch_request::RequestUnion;
use trilith_testkit::grpc::path;

use super::partition::linked;
use crate::process::backup::spans;
use crate::support::cluster::{put, until};
use crate::support::{Client, block_on, new_data_dir};

#[test]
fn calls_without_a_read_index_see_what_a_follower_has_acknowledged_and_need_no_quorum() {
    let (cluster, _links) = linked("acknowledged");
    let cluster = cluster.start_each(|_| vec!["--election-timeout=5000".into(), "--unsafe-no-fsync".into()]);
    block_on(async {
        let at = cluster.leader().await;
        let leader = Client::connect(cluster.client(at)).await;
        let follower = Client::connect(cluster.client((at + 1) % 3)).await;
        cluster.slow_down(at, Duration::from_millis(60)).unwrap();

        for round in 1..=3 {
            let revision = follower.put("k", "v").await;
            let status: pb::StatusResponse = leader.call(path::STATUS, &pb::StatusRequest {}).await;
            assert_eq!(status.header.unwrap().revision, revision);

            let revision = follower.put("k", "v").await;
            let hash: pb::HashKvResponse = leader.call(path::HASH_KV, &pb::HashKvRequest { revision }).await;
            assert_eq!(hash.hash_revision, revision);

            let revision = follower.put("k", "v").await;
            let target_union = Some(pb::compare::TargetUnion::ModRevision(revision));
            let target = pb::compare::CompareTarget::Mod.into();
            let compare = vec![pb::Compare { key: "k".into(), target, target_union, ..Default::default() }];
            let comparison = pb::TxnRequest { compare, ..Default::default() };
            assert!(leader.call::<_, pb::TxnResponse>(path::TXN, &comparison).await.succeeded);

            follower.call::<_, ()>(path::LEASE_GRANT, &pb::LeaseGrantRequest { id: round, ttl: 600 }).await;
            let list: pb::LeaseLeasesResponse =
                leader.call(path::LEASE_LEASES, &pb::LeaseLeasesRequest {}).await;
            assert_eq!(list.leases.len() as i64, round);

            let revision = follower.put("k", "v").await;
            let create = pb::WatchCreateRequest { key: "k".into(), ..Default::default() };
            let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
            let created: pb::WatchResponse =
                leader.open(path::WATCH, &request, false).await.next().await.unwrap();
            assert_eq!(created.header.unwrap().revision, revision);

            follower.call::<_, ()>(path::COMPACT, &pb::CompactionRequest { revision, physical: false }).await;
            let create = pb::WatchCreateRequest {
                key: "k".into(),
                start_revision: revision - 1,
                ..Default::default()
            };
            let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
            let mut stream = leader.open(path::WATCH, &request, false).await;
            assert!(stream.next::<pb::WatchResponse>().await.unwrap().created);
            assert_eq!(stream.next::<pb::WatchResponse>().await.unwrap().compact_revision, revision);

            let key = format!("marker-{round}");
            follower.put(&key, "v").await;
            let mut parts = leader.open(path::SNAPSHOT, &pb::SnapshotRequest {}, true).await;
            let mut snapshot = Vec::new();
            while let Ok(part) = parts.next::<pb::SnapshotResponse>().await {
                snapshot.extend_from_slice(&part.blob);
            }
            assert!(snapshot.windows(key.len()).any(|bytes| bytes == key.as_bytes()));
        }

        // This write is announced, and never committed. The status must come before the leader steps down.
        cluster.isolate(at).unwrap();
        let statuses = async {
            for _ in 0..2 {
                let status: pb::StatusResponse = leader.call(path::STATUS, &pb::StatusRequest {}).await;
                assert_eq!(status.leader, cluster.ids[at]);
            }
        };
        tokio::select! {
            biased;
            _ = leader.put("k", "lost") => panic!("a write has succeeded without a quorum"),
            () = statuses => {}
        }
    });
}

#[test]
fn a_shutdown_backs_up_what_a_follower_has_acknowledged() {
    let folder = new_data_dir("acknowledged-backup-target");
    std::fs::create_dir_all(&*folder).unwrap();
    let (cluster, _links) = linked("acknowledged-backup");
    // The first member wins the only election.
    let mut cluster = cluster.start_each(|at| {
        vec![
            format!("--election-timeout={}", if at == 0 { 3000 } else { 50_000 }),
            format!("--initial-election-tick-advance={}", at == 0),
            format!("--trilith-backup-url={}", folder.display()),
        ]
    });
    block_on(put(cluster.client(0), "key", "first")).unwrap();
    block_on(until(async || (!spans(&folder).is_empty()).then_some(())));
    cluster.slow_down(0, Duration::from_millis(200)).unwrap();

    let revision = block_on(put(cluster.client(1), "key", "second")).unwrap();
    cluster.kill(1);
    cluster.kill(2);
    cluster.stop(0);
    assert_eq!(spans(&folder).last().unwrap().1, revision);
}
