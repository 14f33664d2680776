//! Failovers that do not wait for an election timeout, and wrong hints that the leader is down.

use std::time::Duration;

use trilith_disk::sim::Survivors;
use trilith_member::config::Config;
use trilith_member::service;
use trilith_rpc::status;
use trilith_sim::{Crash, World, small_config};

use crate::messages::put;

const MS: Duration = Duration::from_millis(1);

fn followers(world: &World, leader: u64) -> Vec<u64> {
    let mut followers: Vec<u64> = world.members.keys().copied().filter(|number| *number != leader).collect();
    followers.sort_by_key(|number| world.members[number].id);
    followers
}

fn term(world: &World, number: u64) -> u64 {
    world.handle(number).status().term
}

/// Returns the time until a member has seen a leader of a later term, and has written through it.
fn time_to_write(world: &mut World, number: u64, old_term: u64) -> Duration {
    let (began, handle) = (world.now, world.handle(number));
    while handle.status().applied_term <= old_term {
        assert!(world.now < began + 60_000 * MS, "seed {}: no new leader", world.seed);
        world.run_for(MS);
    }
    world.run(service::kv::put(&handle, put("after", "1"))).unwrap();
    world.now - began
}

/// The follower whose turn comes first may lack entries, and so cannot win.
#[test]
fn a_killed_leader_is_replaced_at_once_in_a_single_term() {
    for (seed, count, first_lags) in [(1, 3, false), (2, 3, true), (3, 5, false), (4, 5, true)] {
        let mut world = World::new(count, seed);
        let leader = world.elect();
        world.agree();
        let (first, before) = (followers(&world, leader)[0], term(&world, leader));

        world.isolated = if first_lags { vec![first] } else { Vec::new() };
        world.run(service::kv::put(&world.handle(leader), put("before", "1"))).unwrap();
        world.run_for(5 * MS);
        world.isolated.clear();
        world.crash(leader, Crash::Killed);

        let took = time_to_write(&mut world, first, before);
        assert!(took < 20 * MS, "seed {seed}: {took:?}");
        assert_eq!(
            (term(&world, first), world.leader() != Some(first)),
            (before + 1, first_lags),
            "seed {seed}"
        );
    }
}

#[test]
fn the_next_follower_campaigns_if_the_first_is_down() {
    let mut world = World::new(5, 5);
    let leader = world.elect();
    let order = followers(&world, leader);
    world.agree();
    world.stop(order[0]);

    let before = term(&world, leader);
    world.crash(leader, Crash::Killed);
    assert!(time_to_write(&mut world, order[1], before) < 250 * MS);
    assert_eq!(world.leader(), Some(order[1]));
}

#[test]
fn a_follower_that_gets_its_hint_late_still_grants_the_vote() {
    let mut world = World::new(3, 6);
    let leader = world.elect();
    world.agree();
    let (order, before) = (followers(&world, leader), term(&world, leader));
    world.crash(leader, Survivors::Random(6));

    world.refuse_dial_to_leader(order[0]);
    world.run_for(30 * MS);
    assert_eq!(world.leader(), None);
    world.refuse_dial_to_leader(order[1]);
    assert!(time_to_write(&mut world, order[1], before) < 20 * MS);
}

/// After a power failure no port refuses. The followers' election timeout is far longer than the leader's.
#[test]
fn a_restarted_leader_that_asks_for_votes_is_forgotten() {
    let mut world = World::empty(7, false);
    for (number, election) in [(1, 1000 * MS), (2, 50_000 * MS), (3, 50_000 * MS)] {
        world.add(number, Config { election, ..small_config(number, 3, 7) });
    }
    assert_eq!(world.elect(), 1);
    world.agree();

    let before = term(&world, 1);
    world.crash(1, Survivors::Random(7));
    world.start(1);
    assert!(time_to_write(&mut world, 2, before) < 2500 * MS);
}

#[test]
fn requests_that_the_killed_leader_never_answered_end_at_once() {
    let mut world = World::new(3, 8);
    let leader = world.elect();
    world.agree();
    world.pause(leader, 1000 * MS);

    // One of these members becomes the leader.
    let handles =
        followers(&world, leader).into_iter().map(|number| world.handle(number)).collect::<Vec<_>>();
    let calls = handles
        .iter()
        .map(|one| (Box::pin(service::kv::put(one, put("k", "1"))), Box::pin(one.read_point())));
    let mut calls: Vec<_> = calls.collect();
    for (write, read) in &mut calls {
        assert!(world.poll(write.as_mut()).is_none() && world.poll(read.as_mut()).is_none());
    }
    world.run_for(5 * MS);

    world.crash(leader, Crash::Killed);
    world.run_for(20 * MS);
    for (write, read) in &mut calls {
        assert_eq!(world.poll(write.as_mut()).and_then(Result::err), Some(status::TIMEOUT_LEADER_FAIL));
        assert_eq!(world.poll(read.as_mut()), Some(Ok(())));
    }

    world.start(leader);
    world.run_for(10_000 * MS);
    world.agree();
    assert_eq!(world.handle(leader).root().view().revision(), 1, "no member proposes the writes again");
}

#[test]
fn a_forwarded_write_that_survives_its_leader_succeeds() {
    let mut world = World::new(3, 9);
    let leader = world.elect();
    // Otherwise the follower would commit the write before the leader fails.
    world.disable_fast_quorum(leader);
    world.agree();
    let handle = world.handle(followers(&world, leader)[0]);

    let last = handle.status().last_index;
    let mut write = Box::pin(service::kv::put(&handle, put("key", "1")));
    while handle.status().last_index == last {
        assert!(world.poll(write.as_mut()).is_none());
        world.run_for(Duration::from_micros(20));
    }
    assert_eq!(handle.status().commit, last);
    world.crash(leader, Crash::Killed);
    world.run(write).unwrap();
    assert_eq!(handle.root().view().revision(), 2);
}

#[test]
fn a_thousand_wrong_hints_at_a_minority_cause_no_election() {
    for (count, pre_vote, misled) in [(3, true, 1), (5, true, 2), (3, false, 2)] {
        let mut world = World::empty(10, false);
        for number in 1..=count {
            world.add(number, Config { pre_vote, ..small_config(number, count, 10) });
        }
        let leader = world.elect();
        world.agree();
        let (order, before) = (followers(&world, leader), term(&world, leader));

        for round in 0..1000 {
            order[..misled].iter().for_each(|number| world.refuse_dial_to_leader(*number));
            world.run_for(MS);
            // This makes the leader known again sooner than its next heartbeat.
            world.run(world.handle(leader).read_point()).unwrap();
            assert_eq!(term(&world, order[0]), before, "round {round}");
        }
        assert_eq!((world.elect(), term(&world, leader)), (leader, before));
    }
}
