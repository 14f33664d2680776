//! Membership changes: adding and removing members, deferring concurrent changes, and restarting after a change.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod sim;

use bytes::Bytes;
use prost::Message as _;
use sim::Sim;
use trilith_proto::raftpb::{self, ConfChangeType};
use trilith_raft::{Body, Output};

fn change(kind: ConfChangeType, id: u64) -> raftpb::ConfChange {
    raftpb::ConfChange {
        id: Some(77),
        r#type: Some(kind as i32),
        node_id: Some(id),
        context: Some(Bytes::from_static(b"{}")),
    }
}

fn conf_state(voters: &[u64], learners: &[u64]) -> raftpb::ConfState {
    raftpb::ConfState {
        voters: voters.to_vec(),
        learners: learners.to_vec(),
        auto_leave: Some(false),
        ..Default::default()
    }
}

#[test]
fn members_are_added_and_removed_one_at_a_time() {
    use ConfChangeType::*;
    let mut sim = Sim::new(1, 6);
    sim.elect();
    let steps = [
        (change(ConfChangeAddLearnerNode, 9), conf_state(&[1], &[9])),
        (change(ConfChangeUpdateNode, 9), conf_state(&[1], &[9])),
        (change(ConfChangeAddLearnerNode, 4), conf_state(&[1], &[4, 9])),
        (change(ConfChangeRemoveNode, 9), conf_state(&[1], &[4])),
    ];
    for (change, expected) in steps {
        sim.node(1).propose_conf_change(change.clone()).unwrap();
        sim.settle();
        assert_eq!(sim.members[&1].store.conf_state, expected, "after {change:?}");
    }
}

#[test]
fn a_change_is_pending_until_it_is_applied() {
    let mut sim = Sim::new(1, 6);
    sim.elect();
    let mut out = Output::default();
    let node = sim.node(1);
    assert!(!node.has_pending_conf_change());
    node.propose_conf_change(change(ConfChangeType::ConfChangeAddLearnerNode, 2)).unwrap();
    assert!(node.has_pending_conf_change());
    node.poll(&mut out).unwrap();
    let [committed] = out.committed.as_slice() else { panic!("{out:?}") };
    let Body::ConfChange(first) = &committed.body else { panic!("{out:?}") };
    assert_eq!((first.node_id(), first.id(), first.context()), (2, 77, &b"{}"[..]));
    // If the owner rejects the change, the membership stays the same.
    assert_eq!(node.apply_conf_change(None), conf_state(&[1], &[]));
    assert!(node.has_pending_conf_change());
    node.applied(committed.index);
    assert!(!node.has_pending_conf_change());
}

/// A forwarded proposal with these changes, each followed by a normal entry.
fn forwarded(changes: &[raftpb::ConfChange]) -> raftpb::Message {
    let entry = |kind, data: Bytes| raftpb::Entry {
        r#type: Some(kind as i32),
        data: Some(data),
        ..raftpb::Entry::default()
    };
    let entries = changes.iter().flat_map(|change| {
        let change = entry(raftpb::EntryType::EntryConfChange, change.encode_to_vec().into());
        [change, entry(raftpb::EntryType::EntryNormal, Bytes::from_static(b"normal"))]
    });
    raftpb::Message {
        r#type: Some(raftpb::MessageType::MsgProp as i32),
        from: Some(9),
        to: Some(1),
        entries: entries.collect(),
        ..raftpb::Message::default()
    }
}

#[test]
fn forwarded_changes_wait_until_the_previous_one_is_applied() {
    let mut sim = Sim::new(1, 6);
    sim.elect();
    let log = sim.log(1);
    log.stall(true);
    let add = |id| change(ConfChangeType::ConfChangeAddLearnerNode, id);
    sim.node(1).step(forwarded(&[add(2), add(3)])).unwrap();
    sim.node(1).step(forwarded(&[add(4)])).unwrap();
    sim.run(1);
    assert_eq!(sim.members[&1].store.conf_state, conf_state(&[1], &[]), "the disk has none of them");
    log.stall(false);
    sim.settle();
    assert_eq!(sim.members[&1].store.conf_state, conf_state(&[1], &[2, 3, 4]));
    assert_eq!(sim.normal(1), ["normal"; 3]);
}

#[test]
fn a_forwarded_change_expires_before_its_proposer_times_out() {
    let mut sim = Sim::new(1, 6);
    sim.elect();
    let log = sim.log(1);
    log.stall(true);
    let add = |id| change(ConfChangeType::ConfChangeAddLearnerNode, id);
    sim.node(1).step(forwarded(&[add(2), add(3)])).unwrap();
    for _ in 0..20 {
        sim.node(1).tick();
        sim.run(1);
    }
    log.stall(false);
    sim.settle();
    assert_eq!(sim.members[&1].store.conf_state, conf_state(&[1], &[2]), "one was in the log already");
}

#[test]
fn a_leader_that_removes_itself_steps_down() {
    let mut sim = Sim::new(3, 2);
    let leader = sim.elect();
    let log = sim.log(leader);
    sim.node(leader).propose_conf_change(change(ConfChangeType::ConfChangeRemoveNode, leader)).unwrap();
    sim.run(leader);
    // Another write is in flight when the removal is applied.
    log.stall(true);
    sim.propose(leader, "a");
    sim.settle();
    log.sync(9);
    sim.settle();
    assert!(!sim.node(leader).status().is_leader);
    assert!(!sim.members[&leader].store.conf_state.voters.contains(&leader));
    sim.isolated = vec![leader];
    let next = sim.elect();
    sim.propose(next, "b");
    sim.settle();
    assert_eq!(sim.normal(next), ["a", "b"]);
}

#[test]
fn a_removed_leader_repeats_its_commit_index_to_all_voters() {
    let mut sim = Sim::new(4, 2);
    let leader = sim.elect();
    let down = leader % 4 + 1;
    sim.isolated = vec![down];
    sim.node(leader).propose_conf_change(change(ConfChangeType::ConfChangeRemoveNode, leader)).unwrap();
    sim.settle();

    let node = sim.node(leader);
    let commit = node.status().commit;
    let mut out = Output::default();
    node.tick();
    node.poll(&mut out).unwrap();
    let mut told: Vec<_> = out.messages.iter().map(|message| (message.to(), message.commit())).collect();
    told.sort_unstable();

    // A voter may commit only the entries that it has.
    let expected = (1..=4).filter(|id| *id != leader).map(|id| (id, commit - u64::from(id == down)));
    assert_eq!(told, Vec::from_iter(expected));
}

#[test]
fn removing_the_last_voter_is_fatal() {
    let mut sim = Sim::new(1, 2);
    sim.elect();
    let node = sim.node(1);
    let mut out = Output::default();
    let same = node.apply_conf_change(Some(&change(ConfChangeType::ConfChangeRemoveNode, 1)));
    assert_eq!(same, conf_state(&[1], &[]));
    assert_eq!(node.poll(&mut out).unwrap_err().to_string(), "raft configuration: removed all voters");
}

#[test]
fn the_last_remaining_voter_syncs_its_log_before_it_leads() {
    let mut sim = Sim::new(2, 1);
    let leader = sim.elect();
    let other = 3 - leader;
    sim.node(leader).propose_conf_change(change(ConfChangeType::ConfChangeRemoveNode, leader)).unwrap();
    sim.settle();
    // The removal is committed; the member that stays learns of it, and of a further entry, with a slow disk.
    let members =
        (sim.members[&leader].store.conf_state.clone(), sim.members[&other].store.conf_state.clone());
    assert_eq!(members.0, conf_state(&[other], &[]));
    let append = raftpb::Message {
        r#type: Some(raftpb::MessageType::MsgApp as i32),
        from: Some(leader),
        to: Some(other),
        term: Some(sim.node(other).status().term),
        index: Some(sim.node(other).status().last),
        log_term: Some(sim.node(other).status().term),
        entries: vec![raftpb::Entry {
            r#type: Some(0),
            term: Some(sim.node(other).status().term),
            index: Some(sim.node(other).status().last + 1),
            data: Some(Bytes::from_static(b"late")),
        }],
        commit: Some(sim.node(other).status().last),
        ..Default::default()
    };
    sim.log(other).stall(true);
    sim.node(other).step(append).unwrap();
    sim.run(other);
    assert_eq!(sim.members[&other].store.conf_state, conf_state(&[other], &[]));
    for _ in 0..50 {
        sim.node(other).tick();
        sim.run(other);
    }
    assert!(!sim.node(other).status().is_leader);
    sim.log(other).stall(false);
    for _ in 0..50 {
        sim.node(other).tick();
        sim.run(other);
    }
    assert!(sim.node(other).status().is_leader);
    assert_eq!(sim.normal(other), ["late"]);
}

#[test]
fn a_change_survives_a_restart_without_a_later_entry() {
    let mut sim = Sim::new(2, 6);
    let leader = sim.elect();
    let other = 3 - leader;
    sim.node(leader).propose_conf_change(change(ConfChangeType::ConfChangeRemoveNode, other)).unwrap();
    sim.settle();
    assert_eq!(sim.members[&leader].store.conf_state, conf_state(&[leader], &[]));
    // The removed member never returns, and no entry follows the change.
    sim.crash(other);
    sim.isolated.push(other);
    sim.crash(leader);
    sim.restart(leader);
    assert_eq!(sim.elect(), leader, "it needs no other vote");
}

#[test]
fn the_leader_keeps_older_entries_in_memory_only_while_a_member_lacks_them() {
    let mut sim = Sim::new(1, 6);
    sim.elect();
    let keeps_first = |sim: &mut Sim| {
        let (node, mut out) = (sim.node(1), Output::default());
        let entries: Vec<Bytes> = (0..50).map(|_| vec![7; 10_000].into()).collect();
        entries.iter().for_each(|data| node.propose(data.clone()).unwrap());
        node.poll(&mut out).unwrap();
        node.applied(out.committed.last().unwrap().index);
        drop(out);
        !entries[0].is_unique()
    };
    assert!(!keeps_first(&mut sim));

    sim.node(1).apply_conf_change(Some(&change(ConfChangeType::ConfChangeAddLearnerNode, 9)));
    assert!(keeps_first(&mut sim));
}

/// The smaller quorum commits another entry, so raft sends to all followers while the removal is being applied.
#[test]
fn a_snapshot_that_raft_creates_during_a_removal_is_replaced_by_a_current_one() {
    let mut sim = Sim::new(4, 6);
    let leader = sim.elect();
    let [lagging, removed, healthy] = [0, 1, 2].map(|n| (leader + n) % 4 + 1);
    sim.isolated = vec![lagging];
    sim.propose(leader, "compacted");
    sim.settle();
    let applied = sim.node(leader).status().applied;
    sim.node(leader).compact(applied);

    // Three members get the removal, and two the entry after it.
    sim.node(leader).propose_conf_change(change(ConfChangeType::ConfChangeRemoveNode, removed)).unwrap();
    sim.run(leader);
    let at = sim.network.iter().position(|message| message.to() == removed).unwrap();
    sim.deliver(at);
    let acknowledgement = sim.network.pop().unwrap();
    sim.isolated.push(removed);
    sim.propose(leader, "next");
    sim.settle();
    sim.node(leader).step(acknowledgement).unwrap();
    sim.node(leader).report_unreachable(lagging);
    sim.settle();

    sim.isolated = vec![removed];
    sim.tick_all();
    sim.settle();
    assert_eq!(sim.installed, 1);
    assert_eq!(sim.normal(lagging), ["compacted", "next"]);
    assert_eq!(sim.members[&lagging].store, sim.members[&healthy].store);
}
