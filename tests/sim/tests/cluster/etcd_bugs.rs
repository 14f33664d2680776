//! Scenarios in which clusters of etcd once failed. `proto/reference/etcd-bugs.md` says where each comes from.

use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use trilith_disk::sim::{SimDisk, Survivors};
use trilith_disk::{Disk, Open};
use trilith_member::config::Config;
use trilith_member::core::Core;
use trilith_member::service::cluster::{self, Peers, Promoting};
use trilith_member::service::{kv, lease, maintenance};
use trilith_proto::etcdserverpb as pb;
use trilith_proto::etcdserverpb::request_op::Request as Op;
use trilith_proto::raftpb::{ConfChange, ConfChangeType};
use trilith_rpc::status;
use trilith_sim::{World, peer_urls};
use trilith_state::apply::members::{self, Member};
use trilith_watch::{Payload, Stream};

use crate::messages::{bytes, decode, get, op, op_put, put, revision_of, txn};

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

/// Puts the key `k` this many times. Returns the last revision.
fn write(world: &mut World, through: u64, count: usize) -> i64 {
    let handle = world.handle(through);
    let mut revision = 0;
    for _ in 0..count {
        let reply = world.run(kv::put(&handle, put("k", &"v".repeat(100)))).unwrap();
        revision = revision_of(&decode::<pb::PutResponse>(reply).header);
    }
    revision
}

fn grant(world: &mut World, through: u64, id: i64, ttl: i64) {
    let handle = world.handle(through);
    world.run(lease::grant(&handle, pb::LeaseGrantRequest { id, ttl })).unwrap();
}

fn assert_equal_hashes(world: &mut World) {
    world.agree();
    let hashes = world.hashes();
    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");
}

/// Returns a cluster with an isolated member that needs a snapshot, that member, and the others' revision.
fn with_lagging_member(seed: u64) -> (World, u64, i64) {
    let mut world = World::new(3, seed);
    let leader = world.elect();
    world.agree();
    let lagging = leader % 3 + 1;
    world.isolated = vec![lagging];
    let revision = write(&mut world, leader, 120);
    (world, lagging, revision)
}

/// Everything that a stream has to deliver now, after a request for progress.
fn drain(stream: &mut Stream) -> Vec<String> {
    stream.request_progress();
    stream.tick_progress();
    let mut seen = Vec::new();
    while let Poll::Ready(deliveries) = stream.poll_deliveries(&mut Context::from_waker(Waker::noop())) {
        for delivery in deliveries.unwrap() {
            match delivery.payload {
                Payload::Changes { changes, .. } => {
                    seen.extend(changes.iter().map(|change| format!("event {}", change.revision.main)));
                }
                Payload::Progress { revision } => seen.push(format!("progress {revision}")),
                Payload::Stored { .. } => seen.push("stored".to_owned()),
                Payload::Compacted { .. } => seen.push("compacted".to_owned()),
            }
        }
    }
    seen
}

/// A client resumes its watch at a member that is behind, and then installs a snapshot.
#[test]
fn a_watcher_ahead_of_its_member_gets_nothing_before_its_start() {
    let (mut world, lagging, last) = with_lagging_member(71);
    let hub = world.handle(lagging).hub();
    let [mut within, mut beyond] = [last - 1, last + 2].map(|start_revision| {
        let request = pb::WatchCreateRequest {
            key: bytes("k"),
            start_revision,
            progress_notify: true,
            ..Default::default()
        };
        let mut stream = hub.open();
        stream.create(&request).unwrap();
        assert_eq!(drain(&mut stream), [""; 0]);
        stream
    });

    world.isolated.clear();
    world.agree();
    assert_eq!(world.snapshots_installed, 1);
    assert_eq!(drain(&mut within), [format!("event {}", last - 1), format!("event {last}")]);
    assert_eq!(drain(&mut beyond), [""; 0]);

    write(&mut world, lagging, 2);
    assert_eq!(drain(&mut beyond), [format!("event {}", last + 2), format!("progress {}", last + 2)]);
}

#[test]
fn defragmentations_and_hashes_may_overlap_a_snapshot_installation() {
    let (mut world, lagging, last) = with_lagging_member(72);
    let handle = world.handle(lagging);
    let old_root = handle.root();
    let old_hash = old_root.view().hash().unwrap();

    world.isolated.clear();
    let mut calls = Vec::new();
    while handle.root().view().revision() < last {
        assert!(calls.len() < 10_000, "the snapshot is not installed");
        let mut call = Box::pin(maintenance::defragment(&handle, pb::DefragmentRequest {}));
        assert!(world.poll(call.as_mut()).is_none());
        calls.push(call);
        world.run_for(MS);
    }
    for call in calls {
        world.run(call).unwrap();
    }
    assert_eq!(old_root.view().hash().unwrap(), old_hash);

    world.crash(lagging, Survivors::None);
    world.start(lagging);
    assert_equal_hashes(&mut world);
    assert_eq!(world.snapshots_installed, 1);
}

/// Only the member whose client waits executes the range, but all must refuse the put.
#[test]
fn all_members_refuse_a_transaction_that_reads_a_compacted_revision() {
    let mut world = World::new(3, 73);
    let leader = world.elect();
    let revision = write(&mut world, leader, 3);
    let handle = world.handle(leader % 3 + 1);
    world.run(kv::compact(&handle, pb::CompactionRequest { revision, physical: false })).unwrap();

    let compacted = op(Op::RequestRange(pb::RangeRequest { revision: revision - 1, ..get("k") }));
    let refused = world.run(kv::txn(&handle, txn(vec![op_put("new", "1"), compacted], vec![])));
    assert_eq!(refused.unwrap_err(), status::COMPACTED);
    world.agree();
    assert_eq!([1, 2, 3].map(|number| world.handle(number).root().view().revision()), [revision; 3]);
}

/// When the old leader wakes up, the lease has expired by its own clock.
#[test]
fn a_paused_leader_revokes_no_lease_that_its_successor_renews() {
    // If it is isolated, it proposes the revocation before it learns of its successor.
    for wakes_isolated in [false, true] {
        let mut world = World::new(3, 74);
        let old = world.elect();
        grant(&mut world, old, 7, 5);
        world.agree();
        world.pause(old, 8 * SECOND);
        world.isolated = vec![old];
        let wakes_at = world.now + 8 * SECOND;
        let successor = world.elect();
        let handle = world.handle(successor);

        while world.now < wakes_at + 4 * SECOND {
            if world.now > if wakes_isolated { wakes_at + 200 * MS } else { wakes_at - SECOND } {
                world.isolated.clear();
            }
            world.run_for(100 * MS);
            assert_eq!(world.run(handle.keep_alive(7)), Ok(5));
        }
        world.agree();
        assert_eq!(world.handle(old).leases(), [7]);
    }
}

/// A member that does not lead knows only the granted TTL.
#[test]
fn a_leader_that_is_deposed_during_the_call_reports_no_ttl_of_its_own() {
    let mut world = World::new(3, 75);
    let old = world.elect();
    grant(&mut world, old, 7, 60);
    world.agree();
    let handle = world.handle(old);
    world.isolated = vec![old];
    let mut call = Box::pin(handle.time_to_live(7, false));
    assert!(world.poll(call.as_mut()).is_none());
    world.elect();
    world.isolated.clear();
    assert_eq!(world.run(call), Err(status::LEADER_CHANGED));
}

/// The renewal of a checkpointed lease goes through the log, behind the revocation.
#[test]
fn a_renewal_that_a_revocation_overtakes_fails() {
    let mut world = World::new(1, 76);
    world.elect();
    grant(&mut world, 1, 7, 1000);
    let handle = world.handle(1);
    world.run_for(290 * SECOND);
    let applied = handle.status().applied;
    world.run_for(20 * SECOND);
    assert_eq!(handle.status().applied, applied + 1, "the lease has a checkpoint");

    let mut revocation = Box::pin(lease::revoke(&handle, pb::LeaseRevokeRequest { id: 7 }));
    let mut renewal = Box::pin(handle.keep_alive(7));
    assert!(world.poll(revocation.as_mut()).is_none() && world.poll(renewal.as_mut()).is_none());
    world.run(revocation).unwrap();
    assert_eq!(world.run(renewal), Ok(0));
}

#[test]
fn a_renewal_during_a_pause_of_the_sole_voter_lasts_its_whole_ttl() {
    let mut world = World::new(1, 78);
    world.elect();
    grant(&mut world, 1, 7, 6);
    let handle = world.handle(1);
    world.pause(1, 4 * SECOND);
    world.run_for(3 * SECOND);
    assert_eq!(world.run(handle.keep_alive(7)), Ok(6));
    world.run_for(5 * SECOND);
    assert_eq!(handle.leases(), [7]);
}

/// The learner is only in the log, or in a checkpoint too. The log's commit index lags behind the last put.
#[test]
fn force_new_cluster_removes_voters_and_learners_and_keeps_all_writes() {
    for puts in [1, 120] {
        let mut world = World::new(3, 77);
        let leader = world.elect();
        let learner = Member { id: 9, peer_urls: peer_urls(9), is_learner: true, ..Member::default() };
        let change = ConfChange {
            id: None,
            r#type: Some(ConfChangeType::ConfChangeAddLearnerNode.into()),
            node_id: Some(learner.id),
            context: Some(members::encode(&learner).into()),
        };
        let handle = world.handle(leader);
        world.run(handle.propose_conf_change(change)).unwrap();
        let revision = write(&mut world, leader, puts);
        world.agree();
        (1..=3).for_each(|number| world.crash(number, Survivors::None));

        world.members.get_mut(&leader).unwrap().config.force_new_cluster = true;
        world.start(leader);
        world.elect();
        assert_eq!(write(&mut world, leader, 1), revision + 1);
        let root = world.handle(leader).root();
        let ids: Vec<u64> = members::list(root.view()).unwrap().iter().map(|member| member.id).collect();
        let raft = members::conf_state(root.view()).unwrap();
        let own = vec![world.members[&leader].id];
        assert_eq!((ids, raft.voters, raft.learners), (own.clone(), own, vec![]));
    }
}

fn copy_store(from: &SimDisk, to: &SimDisk, config: &Config) {
    let path = config.snap_dir().join("db");
    let (from, to) = (from.open(&path, Open::Existing).unwrap(), to.open(&path, Open::Existing).unwrap());
    let mut content = vec![0; from.len().unwrap() as usize];
    from.read_exact_at(&mut content, 0).unwrap();
    to.set_len(0).unwrap();
    to.write_all_at(&content, 0).unwrap();
}

/// Conf changes after a gap would make the log unusable for good.
#[test]
fn force_new_cluster_refuses_a_store_that_is_ahead_of_the_log() {
    for missing in [1, 5] {
        let mut world = World::new(3, 78);
        let leader = world.elect();
        let follower = leader % 3 + 1;
        world.agree();
        let (older, config) = (world.members[&follower].disk.fork(), world.members[&follower].config.clone());
        write(&mut world, leader, missing);
        world.agree();
        world.stop(follower);

        let disk = older.fork();
        copy_store(&world.members[&follower].disk, &disk, &config);
        let open = |force_new_cluster| {
            Core::open(Config { disk: Arc::new(disk.clone()), force_new_cluster, ..config.clone() })
        };
        let error = open(true).unwrap_err().to_string();
        assert!(error.contains("but the write-ahead log ends with entry"), "{error}");

        copy_store(&older, &disk, &config);
        open(false).expect("the log still fits the older store");
    }
}

/// Connections to all members but the one with this id.
#[derive(Debug)]
struct AllBut(u64);

impl Peers for AllBut {
    fn active_since(&self, id: u64) -> Option<Duration> {
        (id != self.0).then_some(60 * SECOND)
    }

    fn promote(&self, _: Vec<String>, _: u64, _: Option<String>) -> Promoting {
        unreachable!("the test promotes no learner")
    }
}

/// The three that remain of four are also a quorum of five.
#[test]
fn a_member_is_added_while_another_is_down() {
    let mut world = World::new(4, 79);
    let leader = world.elect();
    world.agree();
    let down = leader % 4 + 1;
    world.stop(down);

    let (handle, peers) = (world.handle(leader), AllBut(world.members[&down].id));
    let request = pb::MemberAddRequest { peer_ur_ls: peer_urls(5), is_learner: false };
    let added = world.run(cluster::member_add(&handle, &peers, request)).unwrap();
    assert_eq!(decode::<pb::MemberAddResponse>(added).members.len(), 5);
    write(&mut world, leader, 1);
}
