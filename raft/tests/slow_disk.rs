//! One member's disk is slow: it applies what a majority has, within limits, and may lose power in that state.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod sim;

use sim::Sim;
use trilith_proto::raftpb::{ConfChange, ConfChangeType, Message, MessageType};

/// Runs a test once with a stalled leader and once with a stalled follower. The test gets that member's id.
fn with_stalled_member(tail_bytes: usize, test: impl Fn(&mut Sim, u64)) {
    for offset in [0, 1] {
        let mut sim = Sim::with_tail(3, 7, tail_bytes);
        let slow = (sim.elect() - 1 + offset) % 3 + 1;
        sim.log(slow).stall(true);
        test(&mut sim, slow);
    }
}

fn write(sim: &mut Sim, through: u64, count: usize, bytes: usize) {
    for _ in 0..count {
        sim.propose(through, &"x".repeat(bytes));
        sim.settle();
    }
}

fn resume(sim: &mut Sim, id: u64) {
    sim.log(id).stall(false);
    sim.settle();
}

#[test]
fn writes_and_reads_do_not_wait_for_the_local_disk() {
    with_stalled_member(1 << 20, |sim, slow| {
        for count in 1..=500 {
            write(sim, slow, 1, 10);
            assert_eq!(sim.normal(slow).len(), count);
        }
        sim.node(slow).read_index(9);
        sim.settle();
        assert_eq!(sim.members[&slow].reads, [(9, 504)]);
        let status = sim.node(slow).status();
        assert_eq!((status.persisted, status.applied), (4, 504));
        assert!(sim.node(slow).is_durable(4) && !sim.node(slow).is_durable(5));
        resume(sim, slow);
        assert!(sim.node(slow).is_durable(504));
    });
}

#[test]
fn entries_that_were_applied_ahead_return_after_a_power_failure() {
    with_stalled_member(1 << 20, |sim, slow| {
        write(sim, slow, 3, 1);
        assert_eq!(sim.normal(slow), ["x"; 3]);
        sim.crash(slow);
        sim.restart(slow);
        assert_eq!(sim.node(slow).status().last, 4);
        sim.elect();
        assert_eq!(sim.normal(slow), ["x"; 3]);
    });
}

#[test]
fn the_tail_limit_bounds_how_far_a_member_runs_ahead() {
    with_stalled_member(30_000, |sim, slow| {
        write(sim, slow, 10, 10_000);
        assert_eq!(sim.normal(slow).len(), 3);
        sim.log(slow).sync(2);
        sim.settle();
        assert_eq!(sim.normal(slow).len(), 5);
        assert_eq!(sim.node(slow).compact(9), 6, "entries that are not durable stay");
        resume(sim, slow);
        assert_eq!(sim.normal(slow).len(), 10);
    });
}

#[test]
fn a_membership_change_waits_for_the_local_disk() {
    with_stalled_member(1 << 20, |sim, slow| {
        write(sim, slow, 1, 1);
        let kind = Some(ConfChangeType::ConfChangeAddLearnerNode.into());
        let change = ConfChange { r#type: kind, node_id: Some(9), ..ConfChange::default() };
        sim.node(slow).propose_conf_change(change).unwrap();
        sim.settle();
        write(sim, slow, 1, 1);
        let status = sim.node(slow).status();
        assert_eq!((status.applied, status.commit), (5, 7));
        sim.log(slow).sync(2);
        sim.settle();
        let store = &sim.members[&slow].store;
        assert_eq!((store.applied, &store.conf_state.learners[..]), (7, &[9][..]));
    });
}

#[test]
fn commits_of_a_new_term_wait_until_that_term_is_durable() {
    let mut sim = Sim::new(3, 7);
    let first = sim.elect();
    let second = first % 3 + 1;
    let slow = second % 3 + 1;
    sim.log(slow).stall(true);
    sim.node(first).transfer_leader(second);
    sim.settle();
    sim.tick_all();
    sim.settle();
    let status = sim.node(slow).status();
    assert_eq!((status.applied, status.commit), (4, 5));
    sim.log(slow).sync(1);
    sim.settle();
    let status = sim.node(slow).status();
    assert_eq!((status.applied, status.persisted), (5, 4));
}

#[test]
fn a_member_with_a_full_log_does_not_run_ahead() {
    with_stalled_member(1 << 20, |sim, slow| {
        sim.log(slow).set_full(true);
        write(sim, slow, 2, 1);
        sim.log(slow).sync(1);
        sim.settle();
        assert_eq!(sim.normal(slow), ["x"]);
        sim.log(slow).set_full(false);
        sim.settle();
        assert_eq!(sim.normal(slow), ["x"; 2]);
    });
}

#[test]
fn appends_in_flight_are_limited_by_number_and_by_bytes() {
    for (count, bytes, expected) in [(1100, 1, 990..=1024), (150, 40 << 10, 96..=102)] {
        let mut sim = Sim::with_tail(3, 7, 16 << 20);
        let leader = sim.elect();
        let slow = leader % 3 + 1;
        sim.log(slow).stall(true);
        write(&mut sim, leader, count, bytes);
        let received = sim.node(slow).status().last - 4;
        assert!(expected.contains(&received), "{received} entries of {bytes} bytes");
        sim.log(slow).stall(false);
        sim.run(slow);
        let sent: Vec<_> = sim.network.iter().map(|message| (message.r#type(), message.index())).collect();
        assert_eq!(sent, [(MessageType::MsgAppResp, received + 4)], "one acknowledgement covers all");
        sim.settle();
        assert_eq!(sim.normal(slow).len(), count);
    }
}

#[test]
fn a_new_term_waits_for_the_log_like_an_entry() {
    let mut sim = Sim::new(3, 7);
    let follower = sim.elect() % 3 + 1;
    assert_eq!(sim.node(follower).awaited_log_position(), None);

    sim.log(follower).stall(true);
    let term = sim.node(follower).status().term + 1;
    let heartbeat = Message {
        r#type: Some(MessageType::MsgHeartbeat as i32),
        from: Some(follower % 3 + 1),
        to: Some(follower),
        term: Some(term),
        ..Message::default()
    };
    sim.node(follower).step(heartbeat).unwrap();
    sim.run(follower);

    let status = sim.node(follower).status();
    assert_eq!((status.term, status.persisted), (term, status.last));
    assert!(sim.node(follower).awaited_log_position().is_some());

    resume(&mut sim, follower);
    assert_eq!(sim.node(follower).awaited_log_position(), None);
}

#[test]
fn reads_add_nothing_to_the_memory_of_a_follower_whose_log_hangs() {
    let mut sim = Sim::with_tail(3, 7, 1 << 20);
    let leader = sim.elect();
    let slow = leader % 3 + 1;
    sim.log(slow).stall(true);
    write(&mut sim, leader, 1, 10);

    let bytes = sim.node(slow).held_bytes();
    for context in 1..=1000 {
        sim.node(leader).read_index(context);
        sim.settle();
    }
    assert_eq!(sim.members[&leader].reads.len(), 1000);
    assert_eq!(sim.node(slow).held_bytes(), bytes);

    resume(&mut sim, slow);
    assert_eq!(sim.node(slow).status().persisted, sim.node(leader).status().last);
}

#[test]
fn reads_repeat_a_dropped_probe_only_once_in_a_tick() {
    let mut sim = Sim::with_tail(3, 7, 1 << 20);
    let leader = sim.elect();
    let full = leader % 3 + 1;
    sim.node(leader).report_unreachable(full);
    let count_dropped_probes = |sim: &mut Sim| {
        let is_probe = |message: &Message| {
            message.r#type() == MessageType::MsgApp && message.to() == full && !message.entries.is_empty()
        };
        let mut probes = 0;
        sim.run_all();
        while let Some(next) = sim.network.first() {
            if is_probe(next) {
                sim.network.remove(0);
                probes += 1;
            } else {
                sim.deliver(0);
            }
        }
        probes
    };
    sim.propose(leader, "value");
    assert_eq!(count_dropped_probes(&mut sim), 1);

    let mut repeats = 0;
    for context in 1..=100 {
        sim.node(leader).read_index(context);
        repeats += count_dropped_probes(&mut sim);
    }
    assert_eq!(repeats, 1);

    sim.tick_all();
    sim.settle();
    assert_eq!(sim.node(full).status().last, sim.node(leader).status().last);
}
