//! A follower cannot refuse committed puts, so its readers must give their disk space to them.

use std::time::Duration;

use trilith_member::config::Config;
use trilith_member::service::kv;
use trilith_proto::etcdserverpb as pb;
use trilith_sim::{World, small_config};
use trilith_state::apply::command::Command;
use trilith_testkit::Rng;

use crate::messages::put;

const KEYS: u64 = 100;
const VALUE_BYTES: usize = 100_000;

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

#[test]
fn a_follower_whose_store_is_full_keeps_no_more_puts_than_its_budget() {
    const BUDGET_BYTES: usize = 4 << 20;
    let mut sim = World::empty(1, false);
    for number in 1..=3 {
        let config = Config {
            memory_budget: BUDGET_BYTES,
            wal_segment_bytes: 32 << 20,
            scrub_interval: Duration::ZERO,
            catchup_entries: 1000,
            ..small_config(number, 3, 1)
        };
        sim.add(number, config);
    }
    let leader = sim.elect();
    let follower = leader % 3 + 1;
    let disk = &sim.members[&follower].disk;
    disk.set_limit(Some(disk.used()));

    (0..2 * KEYS).for_each(|key| rewrite(&mut sim, leader, key));
    let bytes = sim.handle(follower).reader().memory_bytes();
    assert!((BUDGET_BYTES..BUDGET_BYTES / 2 * 3).contains(&bytes), "the store holds {bytes} bytes");

    sim.members[&follower].disk.set_limit(None);
    sim.run_for(Duration::from_secs(10));
    sim.agree();
    assert_eq!(sim.handle(follower).root().view().revision(), 2 * KEYS as i64 + 1);
}
