//! A member whose checkpoint is slow stays within its memory budget while clients write through another member.

use std::time::Duration;

use trilith_member::config::Config;
use trilith_member::service;
use trilith_sim::{World, small_config};

use crate::messages::put;

const BUDGET_BYTES: usize = 2 << 20;
const VALUE_BYTES: usize = 20_000;
const PUTS: usize = 150;

/// Returns a cluster, its leader and a follower.
fn cluster() -> (World, u64, u64) {
    let mut world = World::empty(5, false);
    for number in 1..=3 {
        let config = Config {
            memory_budget: BUDGET_BYTES,
            raft_tail_bytes: 8 << 20,
            wal_segment_bytes: 4 << 20,
            checkpoint_log_bytes: 256 << 10,
            snapshot_count: 10_000,
            ..small_config(number, 3, 5)
        };
        world.add(number, config);
    }
    let leader = world.elect();
    world.agree();
    (world, leader, leader % 3 + 1)
}

/// Suspends or resumes a member's background jobs. The fault is not applied to the disk, so the log stays fast.
fn suspend_jobs(world: &mut World, number: u64, suspend: bool) {
    world.members.get_mut(&number).unwrap().disk_faults.sync_time =
        if suspend { Duration::MAX } else { Duration::ZERO };
}

/// Writes more than the budget during one checkpoint of `slow`, then calls `recover`. Returns how many puts `slow` had
/// applied by then, and how many succeed in the end.
fn overload(world: &mut World, slow: u64, through: u64, recover: impl FnOnce(&mut World)) -> (usize, usize) {
    suspend_jobs(world, slow, true);
    let (handle, mut calls) = (world.handle(through), Vec::new());
    for n in 0..PUTS {
        let mut call = Box::pin(service::kv::put(&handle, put(&format!("k{n}"), &"v".repeat(VALUE_BYTES))));
        assert!(world.poll(call.as_mut()).is_none());
        calls.push(call);
        world.run_for(Duration::from_millis(20));
    }
    let applied = world.handle(slow).root().view().revision() as usize - 1;
    assert!(
        (BUDGET_BYTES / 4..BUDGET_BYTES).contains(&(applied * VALUE_BYTES)),
        "{applied} puts are in memory"
    );
    recover(world);
    let succeeded = calls.into_iter().filter_map(|call| world.run(call).ok()).count();
    world.agree();
    let hashes = world.hashes();
    assert_eq!(hashes, [hashes[0]; 3]);
    (applied, succeeded)
}

#[test]
fn a_follower_out_of_memory_catches_up_after_its_checkpoint() {
    let (mut world, leader, follower) = cluster();
    let (_, succeeded) = overload(&mut world, follower, leader, |world| suspend_jobs(world, follower, false));
    assert_eq!((succeeded, world.leader()), (PUTS, Some(leader)));
}

#[test]
fn a_leader_out_of_memory_holds_a_bounded_amount_of_forwarded_proposals() {
    let (mut world, leader, follower) = cluster();
    let (applied, succeeded) =
        overload(&mut world, leader, follower, |world| suspend_jobs(world, leader, false));
    let held_bytes = (succeeded - applied) * VALUE_BYTES;
    assert!(held_bytes.abs_diff(BUDGET_BYTES / 8) <= VALUE_BYTES, "{held_bytes} bytes were held");
}

#[test]
fn a_leader_out_of_memory_shuts_down() {
    let (mut world, leader, follower) = cluster();
    let (applied, succeeded) = overload(&mut world, leader, follower, |world| {
        world.stop(leader);
        suspend_jobs(world, leader, false);
        world.start(leader);
    });
    assert_eq!(succeeded, applied);
}
