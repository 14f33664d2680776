//! Writes under overload: few large ones are in flight, and one that is refused was never proposed.

use std::pin::Pin;
use std::time::Duration;

use trilith_member::config::{Config, MemorySizes};
use trilith_member::service;
use trilith_proto::etcdserverpb::PutResponse;
use trilith_rpc::scope::Scope;
use trilith_rpc::status;
use trilith_sim::{World, small_config};
use trilith_state::apply::Answer;

use crate::messages::{decode, put, revision_of};

const MIB: usize = 1 << 20;

type Call = Pin<Box<dyn Future<Output = Answer>>>;

/// Returns a cluster whose members never run out of memory or elect another leader by themselves, and its leader.
fn cluster(members: u64) -> (World, u64) {
    let mut world = World::empty(5, false);
    for number in 1..=members {
        let config = Config {
            memory_budget: 256 * MIB,
            raft_tail_bytes: 64 * MIB,
            wal_segment_bytes: 32 << 20,
            checkpoint_log_bytes: 256 << 10,
            snapshot_count: 10_000,
            ..small_config(number, members, 5)
        };
        world.add(number, config);
    }
    let leader = world.elect();
    world.agree();
    (world, leader)
}

fn start_put(world: &mut World, member: u64, connection: u64, value_bytes: usize) -> Call {
    let request = put("k", &"v".repeat(value_bytes));
    let mut call: Call = Box::pin(service::kv::put(&world.handle(member), request));
    assert!(Scope::new(connection).enter(|| world.poll(call.as_mut())).is_none());
    call
}

/// Polls all calls until they end.
fn answers(world: &mut World, mut calls: Vec<Call>) -> Vec<Answer> {
    let mut answers = vec![None; calls.len()];
    while answers.iter().any(Option::is_none) {
        for (call, answer) in calls.iter_mut().zip(&mut answers).filter(|(_, answer)| answer.is_none()) {
            *answer = world.poll(call.as_mut());
        }
        world.run_for(Duration::from_millis(10));
    }
    answers.into_iter().flatten().collect()
}

#[test]
fn a_write_waits_only_for_a_few_large_writes_of_another_connection() {
    let (mut world, leader) = cluster(1);
    let mut calls: Vec<_> = (0..8).map(|_| start_put(&mut world, leader, 1, MIB)).collect();
    calls.push(start_put(&mut world, leader, 2, 10_000));
    calls.push(start_put(&mut world, leader, 3, 100));
    let answers = answers(&mut world, calls).into_iter();
    let revisions = answers.map(|answer| revision_of(&decode::<PutResponse>(answer.unwrap()).header));
    assert_eq!(Vec::from_iter(revisions), [2, 3, 4, 7, 8, 9, 10, 11, 5, 6]);
}

#[test]
fn a_large_write_keeps_its_turn_after_its_client_has_gone_but_not_under_a_new_leader() {
    let (mut world, leader) = cluster(3);
    let last_index = |world: &World| world.handle(leader).status().last_index;
    let before = last_index(&world);
    world.isolated = vec![leader];
    let abandoned: Vec<_> = (0..3).map(|_| start_put(&mut world, leader, 1, MIB)).collect();
    world.run_for(Duration::from_millis(10));
    drop(abandoned);
    world.run_for(Duration::from_millis(250));
    let next = start_put(&mut world, leader, 1, MIB);
    world.run_for(Duration::from_millis(10));
    assert_eq!(last_index(&world), before + 3);

    world.run_for(Duration::from_secs(3));
    world.isolated.clear();
    world.run_for(Duration::from_secs(1));
    let mut next = next;
    assert!(world.poll(next.as_mut()).is_none());
    world.run_for(Duration::from_secs(1));
    assert!(world.poll(next.as_mut()).is_some_and(|answer| answer.is_ok()));
}

#[test]
fn a_smaller_budget_holds_writes_back_and_those_that_time_out_were_never_proposed() {
    let (mut world, leader) = cluster(1);
    let sizes = |memory_budget| MemorySizes {
        memory_budget,
        os_cache_bytes: u64::MAX,
        raft_tail_bytes: MIB,
        checkpoint_log_bytes: 256 << 10,
    };
    world.handle(leader).resize(sizes(2 * MIB));
    // The checkpoint never ends.
    world.members.get_mut(&leader).unwrap().disk_faults.sync_time = Duration::MAX;
    let mut applied = 0;
    let refusal = loop {
        let call = start_put(&mut world, leader, 1, 50_000);
        match world.run(call) {
            Ok(_) => applied += 1,
            Err(refusal) => break refusal,
        }
        assert!(applied * 50_000 < 2 * MIB);
    };
    assert_eq!(refusal, status::TOO_MANY_REQUESTS);

    world.handle(leader).resize(sizes(256 * MIB));
    let call = start_put(&mut world, leader, 1, 50_000);
    assert_eq!(revision_of(&decode::<PutResponse>(world.run(call).unwrap()).header), applied as i64 + 2);
}
