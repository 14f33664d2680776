//! A member keeps a bounded amount of entries that are not yet applied or durable, and the bound costs no write.

use std::pin::Pin;
use std::time::Duration;

use trilith_member::config::{Config, MemorySizes};
use trilith_member::service::kv;
use trilith_sim::{World, small_config};
use trilith_state::apply::Answer;

use crate::messages::{delete, put};

const BUDGET_BYTES: usize = 2 << 20;
const VALUE_BYTES: usize = 4000;
/// The puts that fill half the budget, with their headers. Those that are not durable count for more.
const HELD_PUTS: std::ops::Range<u64> = 160..262;
const FAST_SYNC: Duration = Duration::from_micros(150);

type Call = Pin<Box<dyn Future<Output = Answer>>>;

/// Returns a cluster in which deleting all keys is a long entry, its leader and its followers.
fn cluster() -> (World, u64, [u64; 2]) {
    let mut world = World::empty(5, false);
    for number in 1..=3 {
        let config = Config {
            memory_budget: BUDGET_BYTES,
            wal_segment_bytes: 4 << 20,
            checkpoint_log_bytes: 256 << 10,
            snapshot_count: 10_000,
            catchup_entries: 10_000,
            long_entry_bytes: 8 << 10,
            ..small_config(number, 3, 5)
        };
        world.add(number, config);
    }
    let leader = world.elect();
    let handle = world.handle(leader);
    for n in 0..40 {
        world.run(kv::put(&handle, put(&format!("k{n}"), "v"))).unwrap();
    }
    world.agree();
    (world, leader, [leader % 3 + 1, (leader + 1) % 3 + 1])
}

fn start_puts(world: &mut World, through: u64, count: usize) -> Vec<Call> {
    let handle = world.handle(through);
    let start = |_| {
        let mut call: Call = Box::pin(kv::put(&handle, put("other", &"v".repeat(VALUE_BYTES))));
        assert!(world.poll(call.as_mut()).is_none());
        world.run_for(Duration::from_millis(2));
        call
    };
    (0..count).map(start).collect()
}

fn assert_all_succeed(world: &mut World, calls: Vec<Call>) {
    let errors = Vec::from_iter(calls.into_iter().filter_map(|call| world.run(call).err()));
    assert_eq!(errors, []);
    assert_members_agree(world);
}

fn assert_members_agree(world: &mut World) {
    world.agree();
    let hashes = world.hashes();
    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");
}

#[track_caller]
fn assert_is_at_its_bound(world: &World, number: u64, index_before: u64) {
    let held = world.handle(number).status().last_index - index_before;
    assert!(HELD_PUTS.contains(&held), "member {number} has taken {held} entries");
}

/// Suspends or resumes a member's jobs. Its log stays fast.
fn suspend_jobs(world: &mut World, number: u64, suspend: bool) {
    world.members.get_mut(&number).unwrap().disk_faults.sync_time =
        if suspend { Duration::MAX } else { Duration::ZERO };
}

#[test]
fn a_follower_whose_log_hangs_stops_taking_entries() {
    let (mut world, leader, [follower, _]) = cluster();
    let index = world.agree();
    world.members[&follower].disk.set_sync_time(Duration::MAX);
    let calls = start_puts(&mut world, leader, 1000);
    world.run_for(Duration::from_secs(2));
    assert_is_at_its_bound(&world, follower, index);

    world.members[&follower].disk.set_sync_time(FAST_SYNC);
    assert_all_succeed(&mut world, calls);
}

#[test]
fn a_leader_that_cannot_commit_keeps_further_writes_waiting() {
    let (mut world, leader, [hung, down]) = cluster();
    let index = world.agree();
    world.stop(down);
    world.members[&hung].disk.set_sync_time(Duration::MAX);
    let calls = start_puts(&mut world, leader, 400);
    assert_is_at_its_bound(&world, leader, index);

    world.members[&hung].disk.set_sync_time(FAST_SYNC);
    assert_all_succeed(&mut world, calls);
}

#[test]
fn a_follower_keeps_its_own_bound_beside_a_larger_leader_that_cannot_commit() {
    let (mut world, leader, [follower, down]) = cluster();
    let index = world.agree();
    world.handle(leader).resize(MemorySizes {
        memory_budget: 16 * BUDGET_BYTES,
        os_cache_bytes: u64::MAX,
        raft_tail_bytes: 2 << 10,
        checkpoint_log_bytes: 256 << 10,
    });
    world.stop(down);
    world.members[&leader].disk.set_sync_time(Duration::MAX);
    let calls = start_puts(&mut world, leader, 400);
    assert_is_at_its_bound(&world, follower, index);

    world.members[&leader].disk.set_sync_time(FAST_SYNC);
    assert_all_succeed(&mut world, calls);
}

#[test]
fn a_new_leader_commits_the_entries_that_fill_its_follower() {
    let (mut world, leader, [hung, down]) = cluster();
    let index = world.agree();
    world.stop(down);
    world.members[&hung].disk.set_sync_time(Duration::MAX);
    drop(start_puts(&mut world, leader, 400));
    assert_is_at_its_bound(&world, hung, index);

    world.stop(leader);
    world.members[&hung].disk.set_sync_time(FAST_SYNC);
    world.run_for(Duration::from_secs(1));
    world.start(leader);
    let leader = world.elect();
    let calls = start_puts(&mut world, leader, 1);
    assert_all_succeed(&mut world, calls);
}

#[test]
fn a_follower_at_its_bound_repeats_a_lost_acknowledgement() {
    let (mut world, leader, [hung, down]) = cluster();
    let index = world.agree();
    // The fast quorum would tell the follower of the commit.
    world.disable_fast_quorum(leader);
    world.disable_fast_quorum(hung);
    world.stop(down);
    world.members[&hung].disk.set_sync_time(Duration::MAX);
    let calls = start_puts(&mut world, leader, 400);
    assert_is_at_its_bound(&world, hung, index);

    world.isolated = vec![hung];
    world.members[&hung].disk.set_sync_time(FAST_SYNC);
    world.run_for(Duration::from_millis(300));
    world.handle(hung).resize(MemorySizes {
        memory_budget: BUDGET_BYTES / 2,
        os_cache_bytes: u64::MAX,
        raft_tail_bytes: 2 << 10,
        checkpoint_log_bytes: 256 << 10,
    });
    world.isolated.clear();
    assert_all_succeed(&mut world, calls);
}

#[test]
fn a_paused_follower_completes_the_quorum_until_it_is_at_its_bound() {
    let (mut world, leader, [paused, down]) = cluster();
    let index = world.agree();
    world.stop(down);
    suspend_jobs(&mut world, paused, true);
    let handle = world.handle(leader);
    world.run(kv::delete_range(&handle, delete("k", "l"))).unwrap();

    let calls = start_puts(&mut world, leader, 400);
    assert_is_at_its_bound(&world, paused, index);
    assert_eq!(handle.status().applied, world.handle(paused).status().last_index);

    suspend_jobs(&mut world, paused, false);
    assert_all_succeed(&mut world, calls);
}

#[test]
fn a_paused_leader_holds_the_writes_of_its_followers() {
    let (mut world, leader, [follower, _]) = cluster();
    let index = world.agree();
    suspend_jobs(&mut world, leader, true);
    let handle = world.handle(follower);
    world.run(kv::delete_range(&handle, delete("k", "l"))).unwrap();

    let calls = start_puts(&mut world, follower, 300);
    assert_is_at_its_bound(&world, leader, index);
    world.run_for(Duration::from_millis(200));
    assert!(world.handle(leader).is_at_entry_bound());

    suspend_jobs(&mut world, leader, false);
    assert_all_succeed(&mut world, calls);
    world.run_for(Duration::from_millis(200));
    assert!(!world.handle(leader).is_at_entry_bound());
}
