//! The fast quorum: how many message delays a request takes, and what the leader says while a follower is ahead.

use std::time::Duration;

use trilith_member::config::Config;
use trilith_member::core::Witness;
use trilith_member::service::{auth, kv, lease};
use trilith_proto::etcdserverpb::{
    AuthRoleAddRequest, LeaseGrantRequest, LeaseRevokeRequest, WatchCreateRequest,
};
use trilith_rpc::status;
use trilith_sim::{World, small_config};
use trilith_state::apply::auth::role;

use crate::messages::put;

/// One way between two members. Everything else takes a small part of this.
const DELAY: Duration = Duration::from_millis(20);
const LEASE: i64 = 7;
const TTL: i64 = 600;

/// Returns a cluster with a lease, its leader and two followers.
fn cluster(count: u64) -> (World, [u64; 3]) {
    let mut world = World::empty(1, false);
    for number in 1..=count {
        let small = small_config(number, count, 1);
        world.add(number, Config { raft_tail_bytes: 1 << 20, wal_segment_bytes: 1 << 20, ..small });
    }
    let leader = world.elect();
    world.run(lease::grant(&world.handle(leader), LeaseGrantRequest { id: LEASE, ttl: TTL })).unwrap();
    world.net.distance = DELAY;
    world.agree();
    (world, [leader, leader % count + 1, (leader + 1) % count + 1])
}

fn delays<T, E: std::fmt::Debug>(world: &mut World, call: impl Future<Output = Result<T, E>>) -> u128 {
    let began = world.now;
    world.run(call).unwrap();
    (world.now - began).as_millis() / DELAY.as_millis()
}

/// The delays of a put, a get and a renewal at a follower, and until it has the event of a put at the leader.
fn delays_at(world: &mut World, follower: u64) -> [u128; 4] {
    world.agree();
    let (handle, leader) = (world.handle(follower), world.handle(world.leader().unwrap()));
    let write = delays(world, kv::put(&handle, put("k", "v")));
    let read = delays(world, handle.read_point());
    // The simulated response takes no time.
    let renewal = delays(world, handle.keep_alive(LEASE)) + 1;

    let mut stream = handle.hub().open();
    stream.create(&WatchCreateRequest { key: "watched".into(), ..Default::default() }).unwrap();
    let mut watched = Box::pin(kv::put(&leader, put("watched", "v")));
    assert!(world.poll(watched.as_mut()).is_none());
    [write, read, renewal, delays(world, std::future::poll_fn(|cx| stream.poll_deliveries(cx)))]
}

#[test]
fn a_request_at_a_follower_of_three_takes_one_round_trip() {
    let (mut world, [leader, one, other]) = cluster(3);
    assert_eq!([one, other].map(|follower| delays_at(&mut world, follower)), [[2, 2, 2, 1]; 2]);
    let handle = world.handle(leader);
    assert_eq!(delays(&mut world, kv::put(&handle, put("k", "v"))), 2);
    assert_eq!(delays(&mut world, handle.read_point()), 2);
}

#[test]
fn five_voters_and_members_without_the_flag_take_the_ordinary_path() {
    const ORDINARY: [u128; 4] = [4, 4, 4, 3];
    let (mut world, [_, follower, _]) = cluster(5);
    assert_eq!(delays_at(&mut world, follower), ORDINARY);
    let added = auth::role_add(&world.handle(follower), AuthRoleAddRequest { name: "new".into() });
    assert_eq!(delays(&mut world, added), 4);

    let (mut world, [leader, one, other]) = cluster(3);
    world.disable_fast_quorum(one);
    assert_eq!([one, other].map(|follower| delays_at(&mut world, follower)), [ORDINARY, [2, 2, 2, 1]]);
    world.disable_fast_quorum(leader);
    assert_eq!(delays_at(&mut world, other), ORDINARY);
}

#[test]
fn neither_writes_in_flight_nor_a_slow_disk_delay_the_reads_of_other_members() {
    for slow in 0..3 {
        let (mut world, members) = cluster(3);
        world.members[&members[slow]].disk.set_sync_time(20 * DELAY);
        let leader = world.handle(members[0]);
        for at in (0..3).filter(|at| *at != slow) {
            let handle = world.handle(members[at]);
            for is_renewal in [false, true] {
                let mut write = Box::pin(kv::put(&leader, put("k", "v")));
                assert!(world.poll(write.as_mut()).is_none());
                let taken = match is_renewal {
                    true => delays(&mut world, handle.keep_alive(LEASE)) + u128::from(at > 0),
                    false => delays(&mut world, handle.read_point()),
                };
                assert_eq!(taken, 2, "slow: {slow}, at: {at}, renewal: {is_renewal}");
                world.run(write).unwrap();
            }
        }
    }
}

#[test]
fn the_leader_knows_of_each_grant_and_revocation_that_a_follower_has_acknowledged() {
    let (mut world, [leader, follower, _]) = cluster(3);
    let (leader, follower) = (world.handle(leader), world.handle(follower));
    for (id, call) in (100..).zip(["renewal", "witnessed renewal", "time to live"]) {
        let granted_ttl = async || match call {
            "renewal" => leader.keep_alive_local(id).await,
            "witnessed renewal" => leader.keep_alive_witnessed(id, follower.witness()).await,
            _ => Ok(leader.time_to_live(id, false).await?.map_or(0, |left| left.granted_ttl)),
        };

        world.run(lease::grant(&follower, LeaseGrantRequest { id, ttl: TTL })).unwrap();
        assert!(!leader.leases().contains(&id), "the leader is behind");
        assert_eq!(world.run(granted_ttl()), Ok(TTL), "{call}");

        world.run(lease::revoke(&follower, LeaseRevokeRequest { id })).unwrap();
        assert!(leader.leases().contains(&id), "the leader is behind");
        assert_eq!(world.run(granted_ttl()), Ok(0), "{call}");
    }
}

#[test]
fn the_leader_has_applied_a_change_of_roles_that_a_follower_has_acknowledged() {
    let (mut world, [leader, follower, _]) = cluster(3);
    let (leader, follower) = (world.handle(leader), world.handle(follower));
    let request = AuthRoleAddRequest { name: "new".into() };
    assert_eq!(delays(&mut world, auth::role_add(&follower, request)), 4);
    assert!(role(leader.root().view(), "new").unwrap().is_some());
}

#[test]
fn only_another_voter_in_the_leaders_term_is_a_witness() {
    for case in 0..4 {
        let (mut world, [leader, follower, _]) = cluster(3);
        let (handle, valid) = (world.handle(leader), world.handle(follower).witness().unwrap());
        let invalid = [
            Witness { term: valid.term + 1, ..valid },
            Witness { term: valid.term - 1, ..valid },
            Witness { member: 99, ..valid },
            handle.witness().unwrap(),
        ];
        world.isolated = vec![leader];
        assert_eq!(world.run(handle.keep_alive_witnessed(LEASE, Some(valid))), Ok(TTL));
        assert_eq!(world.run(handle.keep_alive_witnessed(LEASE, Some(invalid[case]))), Err(status::TIMEOUT));
    }
}

#[test]
fn the_leader_catches_up_with_an_acknowledged_write_and_otherwise_does_not_wait() {
    let (mut world, [leader, follower, _]) = cluster(3);
    let leader = world.handle(leader);
    world.run(lease::grant(&world.handle(follower), LeaseGrantRequest { id: 100, ttl: TTL })).unwrap();
    assert!(!leader.leases().contains(&100), "the leader is behind");

    world.run(leader.catch_up_with_followers());
    assert!(leader.leases().contains(&100));
    assert!(world.poll(std::pin::pin!(leader.catch_up_with_followers())).is_some());
}

#[test]
fn the_revision_of_a_catch_up_precedes_later_writes() {
    let (mut world, [leader, follower, _]) = cluster(3);
    let leader = world.handle(leader);
    world.run(kv::put(&world.handle(follower), put("k", "earlier"))).unwrap();
    let acknowledged = world.handle(follower).root().view().revision();

    let mut catch_up = Box::pin(leader.catch_up_with_followers());
    assert!(world.poll(catch_up.as_mut()).is_none());
    world.run(kv::put(&leader, put("k", "later"))).unwrap();
    assert_eq!(world.run(catch_up), acknowledged);
}

#[test]
fn a_silent_follower_does_not_make_reads_wait_for_a_slow_write() {
    let (mut world, [leader, slow, silent]) = cluster(3);
    world.net.stall(silent, leader, world.now + Duration::from_secs(60));
    world.run_for(Duration::from_millis(500));
    world.members[&slow].disk.set_sync_time(20 * DELAY);

    let leader = world.handle(leader);
    let mut write = Box::pin(kv::put(&leader, put("k", "v")));
    assert!(world.poll(write.as_mut()).is_none());
    world.run_for(DELAY);
    assert_eq!(delays(&mut world, leader.read_point()), 2);
}
