//! A long entry delays only later writes, and the reads that must see it.

use std::time::Duration;

use trilith_disk::sim::Survivors;
use trilith_member::config::Config;
use trilith_member::service::{kv, lease};
use trilith_proto::etcdserverpb as pb;
use trilith_sim::{World, small_config};

use crate::messages::{decode, delete, get, get_range, put};

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
const KEYS: i64 = 40;
const RENEWED: i64 = 1;
const OF_KEYS: i64 = 2;

/// Returns a cluster in which deleting all keys is a long entry, its leader and a follower.
fn cluster() -> (World, u64, u64) {
    let mut world = World::empty(9, false);
    for number in 1..=3 {
        world.add(number, Config { long_entry_bytes: 8 << 10, spill_bytes: 0, ..small_config(number, 3, 9) });
    }
    let leader = world.elect();
    let handle = world.handle(leader);
    for (id, ttl) in [(RENEWED, 3), (OF_KEYS, 1000)] {
        world.run(lease::grant(&handle, pb::LeaseGrantRequest { id, ttl })).unwrap();
    }
    for n in 0..KEYS {
        world.run(kv::put(&handle, pb::PutRequest { lease: OF_KEYS, ..put(&format!("k{n}"), "v") })).unwrap();
    }
    world.agree();
    (world, leader, leader % 3 + 1)
}

/// Suspends or resumes a member's jobs. Its log stays fast.
fn suspend_jobs(world: &mut World, number: u64, suspend: bool) {
    world.members.get_mut(&number).unwrap().disk_faults.sync_time =
        if suspend { Duration::MAX } else { Duration::ZERO };
}

fn at_once<F: Future>(world: &mut World, call: F) -> F::Output {
    let began = world.now;
    let output = world.run(call);
    assert!(world.now < began + 20 * MS, "waited {:?}", world.now - began);
    output
}

fn count(world: &mut World, number: u64) -> i64 {
    let request = pb::RangeRequest { serializable: true, ..get_range("k", "l") };
    let handle = world.handle(number);
    decode::<pb::RangeResponse>(at_once(world, kv::range(&handle, request)).unwrap()).count
}

fn assert_all_deleted(world: &mut World) {
    world.agree();
    let hashes = world.hashes();
    assert_eq!(hashes, [hashes[0]; 3]);
    assert_eq!([1, 2, 3].map(|number| count(world, number)), [0; 3]);
}

#[test]
fn renewals_health_checks_and_serializable_reads_continue() {
    let (mut world, leader, follower) = cluster();
    let handles = [leader, follower].map(|number| world.handle(number));
    let term = handles[0].facts().term;
    (1..=3).for_each(|number| suspend_jobs(&mut world, number, true));
    let mut deleting = Box::pin(kv::delete_range(&handles[0], delete("k", "l")));
    assert!(world.poll(deleting.as_mut()).is_none());
    world.run_for(100 * MS);
    let mut reading = Box::pin(kv::range(&handles[1], get("k1")));

    // Longer than the TTL and than the timeout of requests.
    for round in 0..10 {
        assert!(round > 5 || world.poll(reading.as_mut()).is_none(), "a linearizable read waits");
        for handle in &handles {
            assert_eq!(at_once(&mut world, handle.keep_alive(RENEWED)), Ok(3));
            at_once(&mut world, handle.read_point_of_core()).unwrap();
        }
        assert_eq!([leader, follower].map(|number| count(&mut world, number)), [KEYS; 2]);
        world.run_for(SECOND);
    }

    (1..=3).for_each(|number| suspend_jobs(&mut world, number, false));
    assert_eq!(decode::<pb::DeleteRangeResponse>(world.run(deleting).unwrap()).deleted, KEYS);
    assert_all_deleted(&mut world);
    assert_eq!((world.run(handles[0].keep_alive(RENEWED)), handles[0].facts().term), (Ok(3), term));
}

#[test]
fn a_renewal_waits_for_the_revocation_of_its_lease() {
    let (mut world, leader, follower) = cluster();
    let [slow, fast] = [leader, follower].map(|number| world.handle(number));
    suspend_jobs(&mut world, leader, true);
    for id in [OF_KEYS, RENEWED] {
        world.run(lease::revoke(&fast, pb::LeaseRevokeRequest { id })).unwrap();
    }

    // One revocation is the long entry, and the other is queued behind it. Clients have seen both.
    let mut renewals = [OF_KEYS, RENEWED].map(|id| Box::pin(slow.keep_alive(id)));
    for _ in 0..10 {
        assert!(renewals.iter_mut().all(|renewal| world.poll(renewal.as_mut()).is_none()));
        world.run_for(50 * MS);
    }
    suspend_jobs(&mut world, leader, false);
    assert_eq!(renewals.map(|renewal| world.run(renewal)), [Ok(0), Ok(0)]);
    assert_all_deleted(&mut world);
}

#[test]
fn a_member_that_crashes_during_a_long_entry_applies_it_again() {
    let (mut world, leader, follower) = cluster();
    suspend_jobs(&mut world, follower, true);
    let handle = world.handle(leader);
    world.run(kv::delete_range(&handle, delete("k", "l"))).unwrap();
    world.run_for(SECOND);
    assert_eq!(count(&mut world, follower), KEYS);
    suspend_jobs(&mut world, follower, false);
    world.crash(follower, Survivors::Random(1));
    world.start(follower);
    assert_all_deleted(&mut world);
}
