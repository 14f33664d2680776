//! Errors that the simulator once found, each as a fixed scenario. So they stay covered when random scripts change.
#![allow(clippy::unwrap_used)]

#[path = "shared/late_ack.rs"]
mod late_ack;

use std::time::Duration;

use trilith_disk::sim::SimDisk;
use trilith_member::core::PeerEvent;
use trilith_member::service;
use trilith_proto::etcdserverpb::alarm_request::AlarmAction;
use trilith_proto::etcdserverpb::{AlarmRequest, AlarmType, LeaseGrantRequest, PutRequest};
use trilith_proto::raftpb::{ConfChange, ConfChangeType};
use trilith_sim::{World, peer_urls};
use trilith_state::apply::members::{self, Member};

const MS: Duration = Duration::from_millis(1);

/// Lets the leader start a transfer to an isolated member. The transfer cannot succeed, and remains pending for an
/// election timeout. Returns its future, which must stay alive.
fn start_stalled_transfer(world: &mut World, leader: u64) -> impl Future + use<> {
    let other = *world.members.keys().find(|number| **number != leader).unwrap();
    world.isolated = vec![other];
    let (handle, to) = (world.handle(leader), world.members[&other].id);
    let mut transfer = Box::pin(async move { handle.transfer_leader(to).await });
    assert!(world.poll(transfer.as_mut()).is_none());
    transfer
}

/// While a leadership transfer is pending, raft refuses proposals. The leader must not retry its own within the same
/// step, or that step never ends.
#[test]
fn a_step_terminates_during_a_leadership_transfer() {
    let mut world = World::new(3, 1);
    while world.leader().is_none() {
        world.run_for(MS);
    }
    let leader = world.leader().unwrap();
    let _transfer = start_stalled_transfer(&mut world, leader);
    // The leader now wants to propose the cluster version.
    world.handle(leader).peer_event(PeerEvent::Versions { lowest: Some("3.7.4".into()) }).unwrap();
    world.run_for(3000 * MS);
    world.isolated.clear();
    world.elect();
    world.agree();
}

/// The same holds for the revocation of leases that expire during a pending transfer.
#[test]
fn a_lease_may_expire_during_a_leadership_transfer() {
    let mut world = World::new(3, 3);
    let leader = world.elect();
    let handle = world.handle(leader);
    let request = LeaseGrantRequest { id: 7, ttl: 2 };
    world.run(async move { service::lease::grant(&handle, request).await }).unwrap();
    world.run_for(1800 * MS);
    let _transfer = start_stalled_transfer(&mut world, leader);
    world.run_for(900 * MS);
    assert!(world.handle(leader).leases().contains(&7), "a pending transfer blocks revocations");
    world.isolated.clear();
    world.elect();
    world.run_for(6000 * MS);
    world.agree();
    assert!(world.members.keys().all(|number| !world.handle(*number).leases().contains(&7)));
}

/// A former leader that was paused must not renew a lease for longer than its successor knows.
#[test]
fn a_deposed_leader_renews_no_lease() {
    let mut world = World::new(3, 2);
    let leader = world.elect();
    let handle = world.handle(leader);
    let request = LeaseGrantRequest { id: 7, ttl: 5 };
    world.run(async move { service::lease::grant(&handle, request).await }).unwrap();
    world.agree();
    world.pause(leader, 5000 * MS);
    world.run_for(4900 * MS);
    let handle = world.handle(leader);
    let ttl = world.run(async move { handle.keep_alive(7).await }).unwrap();
    assert_eq!(ttl, 5);
    world.run_for(4500 * MS);
    let next = world.elect();
    assert_ne!(next, leader);
    assert!(world.handle(next).leases().contains(&7), "the lease was renewed for 5 seconds");
}

/// A deposed leader must not take the acknowledgement of an old heartbeat as proof that it still leads: neither for a
/// read, nor for the renewal of a lease or a query of its TTL.
#[test]
fn a_late_acknowledgement_confirms_no_read_and_no_lease_call() {
    for seed in 1..=3 {
        assert_eq!(late_ack::run(seed), late_ack::CORRECT, "seed {seed}");
    }
}

/// While an alarm reports corrupt data, the leader must not revoke expired leases: each attempt would be refused, and
/// fill the log with another entry.
#[test]
fn expired_leases_do_not_fill_the_log_during_a_corrupt_alarm() {
    let mut world = World::new(3, 4);
    let leader = world.elect();
    let alarm = |action: AlarmAction| AlarmRequest {
        action: action.into(),
        member_id: 1,
        alarm: AlarmType::Corrupt.into(),
    };
    let handle = world.handle(leader);
    world
        .run(async move {
            service::lease::grant(&handle, LeaseGrantRequest { id: 7, ttl: 2 }).await?;
            service::maintenance::alarm(&handle, alarm(AlarmAction::Activate)).await
        })
        .unwrap();
    world.agree();
    let applied = world.handle(leader).status().applied;
    world.run_for(9000 * MS);
    assert_eq!(world.handle(leader).status().applied, applied);
    assert!(world.handle(leader).leases().contains(&7));
    let handle = world.handle(leader);
    world
        .run(async move { service::maintenance::alarm(&handle, alarm(AlarmAction::Deactivate)).await })
        .unwrap();
    world.run_for(1000 * MS);
    assert!(!world.handle(leader).leases().contains(&7));
}

/// A receiver must not acknowledge a snapshot before it has installed it. An etcd leader keeps its log for only 30
/// seconds after the acknowledgement. A receiver that is slower would need another snapshot, again and again.
#[test]
fn a_snapshot_is_acknowledged_only_after_installation() {
    let mut world = World::new(3, 6);
    let leader = world.elect();
    let lagging = leader % 3 + 1;
    let put = |world: &mut World| {
        let handle = world.handle(leader);
        let request = PutRequest { key: "key".into(), value: vec![7; 100].into(), ..PutRequest::default() };
        world.run(async move { service::kv::put(&handle, request).await }).unwrap();
    };
    world.isolated = vec![lagging];
    (0..200).for_each(|_| put(&mut world));
    let missed = world.handle(leader).status().applied;
    // Background jobs of this member hang.
    world.members.get_mut(&lagging).unwrap().disk_faults.sync_time = Duration::MAX;
    world.isolated.clear();
    for _ in 0..200 {
        put(&mut world);
        world.run_for(300 * MS);
    }
    assert_eq!((world.snapshots_acknowledged, world.snapshots_installed), (0, 0));
    assert!(world.handle(lagging).status().applied < missed);
    world.members.get_mut(&lagging).unwrap().disk_faults.sync_time = Duration::ZERO;
    world.agree();
    assert_eq!((world.snapshots_acknowledged, world.snapshots_installed), (1, 1), "one snapshot is enough");
}

/// With swapped addresses, a message reaches its sender or the wrong member. Neither may conclude that it was removed,
/// and end.
#[test]
fn members_with_swapped_addresses_keep_running() {
    let mut world = World::new(3, 5);
    for other in 1..=3 {
        let leader = world.elect();
        let other = if other == leader { leader % 3 + 1 } else { other };
        world.misrouted = [(leader, other), (other, leader)].into();
        let before = world.messages_misdelivered;
        world.run_for(10_000 * MS);
        assert!(world.messages_misdelivered > before, "all messages reached the right member");
        assert!((1..=3).all(|number| world.is_up(number)));
        world.misrouted.clear();
    }
    world.elect();
    world.agree();
}

/// A member is removed and added again with a new id, but has lost its data. It starts with its original id, learns
/// that this one was removed, and ends. The others receive messages for the new id, and must continue.
#[test]
fn a_wiped_removed_member_exits_without_stopping_its_peers() {
    let mut world = World::new(3, 7);
    let leader = world.elect();
    let lost = leader % 3 + 1;
    let (old, new) = (world.members[&lost].id, 7);
    let readded = Member { id: new, peer_urls: peer_urls(lost), ..Member::default() };
    for (kind, id, context) in [
        (ConfChangeType::ConfChangeRemoveNode, old, None),
        (ConfChangeType::ConfChangeAddNode, new, Some(members::encode(&readded).into())),
    ] {
        let change =
            ConfChange { r#type: Some(kind.into()), node_id: Some(id), context, ..ConfChange::default() };
        let handle = world.handle(leader);
        world.run(async move { handle.propose_conf_change(change).await }).unwrap();
    }
    for _ in 0..5 {
        world.run_for(10_000 * MS);
        assert!(!world.is_up(lost), "the removed member must exit");
        world.members.get_mut(&lost).unwrap().disk = SimDisk::new();
        world.start(lost);
    }
    assert!(world.messages_misdelivered > 0);
    assert!((1..=3).all(|number| number == lost || world.is_up(number)));
    let handle = world.handle(leader);
    let put = PutRequest { key: "key".into(), ..PutRequest::default() };
    world.run(async move { service::kv::put(&handle, put).await }).unwrap();
}
