//! A follower cannot refuse committed puts, so its readers must give their disk space to them.

use std::time::Duration;

use trilith_member::config::Config;
use trilith_member::service::kv;
use trilith_proto::etcdserverpb as pb;
use trilith_rpc::lasting;
use trilith_rpc::pool::Pools;
use trilith_sim::{World, small_config};
use trilith_state::apply::command::Command;
use trilith_testkit::Rng;

use crate::messages::{delete, put};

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

/// A member that takes no entries must show a wait for its store that does not advance, or no leader hands over.
fn assert_reports_standstill(sim: &mut World, number: u64) {
    let store_waits = [(); 10].map(|()| {
        sim.run_for(Duration::from_secs(1));
        let [_, store_wait] = sim.handle(number).disk_waits();
        store_wait
    });
    assert!(store_waits[0].is_some(), "the member must report that it is stalled");
    assert_eq!(store_waits, [store_waits[0]; 10]);
}

fn assert_catches_up_with_space(sim: &mut World, number: u64, revision: i64) {
    sim.members[&number].disk.set_limit(None);
    sim.run_for(Duration::from_secs(10));
    sim.agree();
    assert_eq!(sim.handle(number).root().view().revision(), revision);
}

#[test]
fn a_follower_whose_store_is_full_logs_no_more_entries_than_a_restart_can_hold() {
    /// The file has room for about this many.
    const RESERVED_VALUES: u64 = 20;
    const REWRITTEN_KEYS: u64 = 45;
    let (mut sim, leader, follower) = cluster_with_small_memory();
    let handle = sim.handle(follower);
    fill_disk(&sim, follower);

    (0..RESERVED_VALUES).for_each(|key| rewrite(&mut sim, leader, key));
    let written_index = sim.agree();

    // The compactions keep the changes from growing.
    (RESERVED_VALUES..2 * KEYS).for_each(|round| rewrite(&mut sim, leader, round % REWRITTEN_KEYS));
    let puts = (handle.status().last_index - written_index) / 2;
    let bytes = puts as usize * VALUE_BYTES;
    assert!((MEMORY_BYTES / 4..MEMORY_BYTES / 5 * 2).contains(&bytes), "a restart needs {bytes} bytes");
    assert_reports_standstill(&mut sim, follower);
    assert_catches_up_with_space(&mut sim, follower, 2 * KEYS as i64 + 1);
}

#[test]
fn a_follower_whose_store_hangs_logs_no_more_entries_than_a_restart_can_hold() {
    let (mut sim, leader, follower) = cluster_with_small_memory();
    let index = sim.agree();
    sim.members.get_mut(&follower).unwrap().disk_faults.sync_time = Duration::MAX;

    // These entries change nothing, so the store's memory stops none.
    let handle = sim.handle(leader);
    let delete = Command::DeleteRange(delete(&"k".repeat(VALUE_BYTES), ""));
    for _ in 0..2 * KEYS {
        sim.run(handle.propose(&delete)).unwrap();
        sim.run_for(Duration::from_millis(10));
    }
    let status = sim.handle(follower).status();
    let bytes = (status.last_index - index) as usize * VALUE_BYTES;
    assert!((MEMORY_BYTES / 5..MEMORY_BYTES / 3).contains(&bytes), "a restart needs {bytes} bytes");
    assert_eq!(status.applied, status.last_index);
    assert_reports_standstill(&mut sim, follower);

    sim.members.get_mut(&follower).unwrap().disk_faults.sync_time = Duration::ZERO;
    assert_eq!(sim.agree(), index + 2 * KEYS);
}

#[test]
fn a_full_store_takes_changes_until_its_process_is_nearly_out_of_memory() {
    const PUTS: u64 = 35;
    let (mut sim, leader, follower) = cluster_with_small_memory();
    let handle = sim.handle(follower);
    fill_disk(&sim, follower);
    (0..PUTS).for_each(|key| rewrite(&mut sim, leader, key));
    assert_eq!(handle.root().view().revision(), PUTS as i64 + 1);

    lasting::set_nearly_exhausted(&handle.pools().connections, true);
    let index = handle.status().last_index;
    (0..10).for_each(|key| rewrite(&mut sim, leader, key));
    assert_eq!(handle.root().view().revision(), PUTS as i64 + 1);
    assert_eq!(handle.status().last_index, index);
    assert_reports_standstill(&mut sim, follower);
    assert_catches_up_with_space(&mut sim, follower, PUTS as i64 + 11);
}

#[test]
fn a_compaction_of_a_full_store_waits_while_its_process_is_nearly_out_of_memory() {
    const PUTS: u64 = 26;
    let (mut sim, leader, follower) = cluster_with_small_memory();
    let handle = sim.handle(follower);
    fill_disk(&sim, follower);
    (0..PUTS).for_each(|key| rewrite(&mut sim, leader, key));

    // The compaction begins with a job.
    sim.members.get_mut(&follower).unwrap().disk_faults.sync_time = Duration::MAX;
    (0..PUTS / 2).for_each(|key| rewrite(&mut sim, leader, key));
    let bytes_before = handle.reader().memory_bytes();
    let removed_values = || bytes_before.saturating_sub(handle.reader().memory_bytes()) / VALUE_BYTES;
    lasting::set_nearly_exhausted(&handle.pools().connections, true);
    sim.members.get_mut(&follower).unwrap().disk_faults.sync_time = Duration::ZERO;
    sim.run_for(Duration::from_secs(10));
    assert_eq!(removed_values(), 0);

    lasting::set_nearly_exhausted(&handle.pools().connections, false);
    sim.run_for(Duration::from_secs(10));
    assert!(removed_values() > 0);
}
