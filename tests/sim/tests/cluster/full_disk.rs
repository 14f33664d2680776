//! A follower cannot refuse committed puts, so its readers must give their disk space to them.

use std::time::Duration;

use trilith_member::config::Config;
use trilith_member::service::kv;
use trilith_proto::etcdserverpb as pb;
use trilith_rpc::pool::Pools;
use trilith_sim::{World, small_config};
use trilith_state::apply::command::Command;
use trilith_testkit::Rng;

use crate::messages::put;

const KEYS: u64 = 100;
const VALUE_BYTES: usize = 100_000;
const MEMORY_BYTES: usize = 16 << 20;

/// Gives a key a new value, and compacts the old one.
fn rewrite(sim: &mut World, leader: u64, key: u64) {
    let handle = sim.handle(leader);
    let revision = handle.root().view().revision() + 1;
    let value = Rng::new(revision as u64).bytes(VALUE_BYTES).into();
    sim.run(handle.propose(&Command::Put(pb::PutRequest { value, ..put(&format!("k{key}"), "") }))).unwrap();
    sim.run(kv::compact(&handle, pb::CompactionRequest { revision, physical: false })).unwrap();
    sim.run_for(Duration::from_millis(200));
}

#[test]
fn a_follower_evicts_the_reader_whose_pages_its_checkpoint_needs() {
    let mut sim = World::empty(1, false);
    for number in 1..=3 {
        // One segment has room for all entries, so that only the store can lack space.
        let sizes =
            Config { wal_segment_bytes: 32 << 20, raft_tail_bytes: 8 << 20, ..small_config(number, 3, 1) };
        sim.add(number, Config { scrub_interval: Duration::ZERO, ..sizes });
    }
    let leader = sim.elect();
    let follower = leader % 3 + 1;
    (0..KEYS).for_each(|key| rewrite(&mut sim, leader, key));
    let disk = &sim.members[&follower].disk;
    disk.set_limit(Some(disk.used() + (4 << 20)));

    let handle = sim.handle(follower);
    let mut pinned = Some(handle.root());
    for key in 0..KEYS {
        rewrite(&mut sim, leader, key);
        pinned.take_if(|_| handle.pools().budget().reader_evictions() > 0);
    }
    assert_eq!(handle.pools().budget().reader_evictions(), 1);
    sim.agree();
    assert_eq!(handle.root().view().revision(), 2 * KEYS as i64 + 1);
}

/// Returns a cluster, its leader and a follower. The log has room for all entries, as if it had a disk of its own.
fn cluster_with_small_memory() -> (World, u64, u64) {
    let mut sim = World::empty(1, false);
    for number in 1..=3 {
        let config = Config {
            pools: Pools::new(MEMORY_BYTES),
            memory_budget: MEMORY_BYTES / 4,
            wal_segment_bytes: 32 << 20,
            scrub_interval: Duration::ZERO,
            catchup_entries: 10_000,
            ..small_config(number, 3, 1)
        };
        sim.add(number, config);
    }
    let leader = sim.elect();
    (sim, leader, leader % 3 + 1)
}

fn fill_disk(sim: &World, number: u64) {
    let disk = &sim.members[&number].disk;
    disk.set_limit(Some(disk.used()));
}

fn assert_catches_up_with_space(sim: &mut World, number: u64, revision: i64) {
    sim.members[&number].disk.set_limit(None);
    sim.run_for(Duration::from_secs(10));
    sim.agree();
    assert_eq!(sim.handle(number).root().view().revision(), revision);
}

#[test]
fn a_follower_whose_store_is_full_keeps_no_more_changes_than_its_memory_allows() {
    let (mut sim, leader, follower) = cluster_with_small_memory();
    fill_disk(&sim, follower);

    (0..2 * KEYS).for_each(|key| rewrite(&mut sim, leader, key));
    let bytes = sim.handle(follower).reader().memory_bytes();
    assert!((MEMORY_BYTES / 5..MEMORY_BYTES / 2).contains(&bytes), "the store holds {bytes} bytes");

    assert_catches_up_with_space(&mut sim, follower, 2 * KEYS as i64 + 1);
}

#[test]
fn a_follower_whose_store_is_full_logs_no_more_entries_than_a_restart_can_hold() {
    const REWRITTEN_KEYS: u64 = 20;
    let (mut sim, leader, follower) = cluster_with_small_memory();
    let index = sim.agree();
    fill_disk(&sim, follower);

    // The compactions keep the changes small.
    (0..2 * KEYS).for_each(|round| rewrite(&mut sim, leader, round % REWRITTEN_KEYS));
    let puts = (sim.handle(follower).status().last_index - index) / 2;
    let bytes = puts as usize * VALUE_BYTES;
    assert!((MEMORY_BYTES / 3..MEMORY_BYTES / 3 * 2).contains(&bytes), "the log has {bytes} bytes");

    assert_catches_up_with_space(&mut sim, follower, 2 * KEYS as i64 + 1);
}
