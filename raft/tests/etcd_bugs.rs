//! Cases that etcd-io/raft has fixed and raft-rs has not. `proto/reference/etcd-bugs.md` says where each comes from.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod sim;

use bytes::Bytes;
use sim::{Member, Sim, SimLog, Store, config};
use trilith_proto::raftpb::{self, ConfChangeType, MessageType};
use trilith_raft::Node;
use trilith_wal::Replay;

fn change(sim: &mut Sim, leader: u64, kind: ConfChangeType, id: u64) {
    let change = raftpb::ConfChange { r#type: Some(kind.into()), node_id: Some(id), ..Default::default() };
    sim.node(leader).propose_conf_change(change).unwrap();
    sim.settle();
}

fn message(kind: MessageType, from: u64, to: u64, term: u64) -> raftpb::Message {
    let (from, to, term) = (Some(from), Some(to), Some(term));
    raftpb::Message { r#type: Some(kind.into()), from, to, term, ..Default::default() }
}

fn run_ticks(sim: &mut Sim, ticks: usize) {
    for _ in 0..ticks {
        sim.tick_all();
        sim.settle();
    }
}

/// Returns a cluster of three, its leader and one of its followers.
fn elected() -> (Sim, u64, u64) {
    let mut sim = Sim::new(3, 1);
    let leader = sim.elect();
    (sim, leader, leader % 3 + 1)
}

/// Restarts member 1 with a disk that syncs nothing, and lets it campaign.
fn campaign_with_stalled_disk(sim: &mut Sim) {
    sim.crash(1);
    sim.restart(1);
    sim.log(1).stall(true);
    sim.node(1).campaign().unwrap();
    sim.run(1);
    assert!(sim.node(1).status().is_leader);
}

/// A sole voter wins without a message, so nothing makes it wait until its term is durable. If it lost that term, it
/// would lead it again, and a learner would take the entries of the first time for those of the second.
#[test]
fn a_sole_voter_sends_nothing_before_its_term_is_durable() {
    let mut sim = Sim::new(1, 1);
    sim.elect();
    let log = SimLog::default();
    let node = Node::restart(config(2, 1), log.clone(), Replay::default(), 0, 0, Default::default()).unwrap();
    let (store, checkpoint) = (Store::default(), Store::default());
    sim.members.insert(2, Member { node: Some(node), log, store, checkpoint, reads: Vec::new() });
    change(&mut sim, 1, ConfChangeType::ConfChangeAddLearnerNode, 2);
    run_ticks(&mut sim, 2);

    campaign_with_stalled_disk(&mut sim);
    sim.propose(1, "lost");
    run_ticks(&mut sim, 2);

    campaign_with_stalled_disk(&mut sim);
    sim.propose(1, "kept");
    sim.settle();
    sim.log(1).stall(false);
    run_ticks(&mut sim, 2);
    assert_eq!(sim.normal(1), ["kept"]);
    assert_eq!(sim.normal(2), ["kept"]);
}

/// One leader replaces an entry and the next one brings it back, all while the first write is in flight. The end of
/// that write must not count for the third: the second still overwrites it.
#[test]
fn an_entry_is_not_durable_while_a_write_that_replaces_it_is_in_flight() {
    let mut sim = Sim::new(5, 1);
    let log = sim.log(1);
    log.stall(true);
    let append = |leader, term, entry_term, data: &'static str, commit| {
        let data = Some(Bytes::from(data));
        let entries = vec![raftpb::Entry { index: Some(6), term: Some(entry_term), data, r#type: None }];
        let (index, log_term, commit) = (Some(5), Some(1), Some(commit));
        raftpb::Message { index, log_term, commit, entries, ..message(MessageType::MsgApp, leader, 1, term) }
    };
    let heartbeat = message(MessageType::MsgHeartbeat, 4, 1, 4);
    for message in [append(2, 2, 2, "a", 5), append(3, 3, 3, "b", 5), heartbeat, append(4, 4, 2, "a", 6)] {
        sim.node(1).step(message).unwrap();
        sim.run(1);
    }

    while log.unsynced() > 1 {
        log.sync(1);
        sim.run(1);
    }
    assert_eq!(sim.normal(1), ["a"]);
    assert!(!sim.node(1).is_durable(6), "the disk holds the entry of term 3");

    log.sync(1);
    sim.run(1);
    assert!(sim.node(1).is_durable(6));
}

/// The commit index that a restart recovers may lag behind acknowledged writes.
#[test]
fn a_restarted_sole_voter_answers_no_read_before_its_first_commit() {
    let mut sim = Sim::new(1, 1);
    sim.elect();
    sim.propose(1, "a");
    sim.settle();
    let acknowledged = sim.node(1).status().commit;

    campaign_with_stalled_disk(&mut sim);
    assert!(sim.node(1).status().commit < acknowledged);
    sim.node(1).read_index(7);
    sim.settle();
    assert_eq!(sim.members[&1].reads, []);

    sim.log(1).stall(false);
    sim.settle();
    assert_eq!(sim.members[&1].reads, [(7, acknowledged + 1)]);
}

/// One voter remains, so raft would answer at once and without a quorum.
#[test]
fn a_leader_that_removed_itself_answers_no_read() {
    let mut sim = Sim::new(2, 1);
    let removed = sim.elect();
    change(&mut sim, removed, ConfChangeType::ConfChangeRemoveNode, removed);
    sim.isolated = vec![removed];
    let leader = sim.elect();
    sim.propose(leader, "a");
    sim.settle();
    assert_eq!(sim.normal(leader), ["a"]);

    sim.node(removed).read_index(7);
    sim.settle();
    assert_eq!(sim.members[&removed].reads, []);
}

/// The rejection makes raft-rs probe below what the follower has acknowledged.
#[test]
fn a_late_rejection_does_not_stall_a_follower() {
    let (mut sim, leader, follower) = elected();
    sim.propose(leader, "a");
    sim.settle();
    let status = sim.node(leader).status();
    sim.node(leader).report_unreachable(follower);
    let rejection = raftpb::Message {
        index: Some(status.last),
        reject: Some(true),
        reject_hint: Some(1),
        log_term: Some(1),
        ..message(MessageType::MsgAppResp, follower, leader, status.term)
    };
    sim.node(leader).step(rejection).unwrap();
    sim.propose(leader, "b");
    run_ticks(&mut sim, 2);
    assert_eq!(sim.normal(follower), ["a", "b"]);
}

/// raft-rs keeps probing such a follower until the next entry.
#[test]
fn a_follower_that_was_unreachable_gets_the_next_entries_without_a_tick() {
    let (mut sim, leader, follower) = elected();
    sim.node(leader).report_unreachable(follower);
    run_ticks(&mut sim, 2);
    for data in ["a", "b"] {
        sim.propose(leader, data);
        sim.run(leader);
    }
    sim.settle();
    assert_eq!(sim.normal(follower), ["a", "b"]);
}

#[test]
fn a_follower_that_missed_a_commit_learns_it_with_the_next_heartbeat() {
    let (mut sim, leader, follower) = elected();
    sim.propose(leader, "a");
    sim.run(leader);
    sim.deliver(sim.network.iter().position(|message| message.to() == follower).unwrap());
    sim.isolated = vec![follower];
    sim.settle();
    assert_eq!((sim.normal(leader).len(), sim.normal(follower).len()), (1, 0));

    sim.isolated.clear();
    run_ticks(&mut sim, 1);
    assert_eq!(sim.normal(follower), ["a"]);
}

#[test]
fn a_follower_catches_up_after_a_whole_window_of_appends_was_lost() {
    for compacted in [false, true] {
        let (mut sim, leader, follower) = elected();
        sim.isolated = vec![follower];
        for _ in 0..40 {
            sim.propose(leader, &"x".repeat(128 << 10));
            sim.settle();
        }
        if compacted {
            let applied = sim.node(leader).status().applied;
            sim.node(leader).compact(applied);
        }

        sim.isolated.clear();
        run_ticks(&mut sim, 3);
        assert_eq!((sim.normal(follower).len(), sim.installed), (40, u64::from(compacted)));
    }
}

/// Lets the leader send a heartbeat, and takes the snapshot that follows off the network.
fn intercept_snapshot(sim: &mut Sim, leader: u64) -> raftpb::Message {
    sim.node(leader).tick();
    sim.run(leader);
    while sim.network[0].r#type() != MessageType::MsgSnap {
        sim.deliver(0);
    }
    sim.network.remove(0)
}

/// raft-rs ignores the follower's acknowledgement, and waits for the transport's report.
#[test]
fn a_follower_continues_from_an_older_snapshot_than_the_leader_expects() {
    let (mut sim, leader, follower) = elected();
    sim.isolated = vec![follower];
    sim.propose(leader, "a");
    sim.settle();
    let applied = sim.node(leader).status().applied;
    sim.node(leader).compact(applied);
    sim.isolated.clear();
    let older = intercept_snapshot(&mut sim, leader);
    sim.node(leader).report_snapshot(follower, false);
    sim.propose(leader, "b");
    sim.settle();
    intercept_snapshot(&mut sim, leader);

    sim.network.push(older);
    sim.settle();
    sim.node(leader).report_snapshot(follower, false);
    run_ticks(&mut sim, 2);
    assert_eq!(sim.normal(follower), ["a", "b"]);
    assert_eq!(sim.installed, 1);
}
