//! Read-index requests: only a quorum that follows the leader after a request has arrived confirms it, whichever
//! context the requester has chosen. With the fast quorum, a read index also covers what a follower has committed
//! ahead of the leader.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod sim;

use std::collections::BTreeSet;

use bytes::Bytes;
use sim::{Member, Sim, SimLog, Store};
use trilith_proto::raftpb::ConfChangeType::{self, *};
use trilith_proto::raftpb::MessageType::{self, *};
use trilith_proto::raftpb::{ConfChange, Entry, Message};
use trilith_raft::Node;

/// Returns a cluster of three, its leader and the followers.
fn cluster() -> (Sim, u64, u64, u64) {
    let mut sim = Sim::new(3, 1);
    let leader = sim.elect();
    (sim, leader, leader % 3 + 1, (leader + 1) % 3 + 1)
}

fn request(from: u64, to: u64, context: &'static [u8]) -> Message {
    Message {
        r#type: Some(MsgReadIndex as i32),
        from: Some(from),
        to: Some(to),
        entries: vec![Entry { data: Some(Bytes::from_static(context)), ..Entry::default() }],
        ..Message::default()
    }
}

/// Removes the messages of one type for one member from the network.
fn take(sim: &mut Sim, kind: MessageType, to: u64) -> Vec<Message> {
    sim.network.extract_if(.., |message| message.r#type() == kind && message.to() == to).collect()
}

fn deliver(sim: &mut Sim, messages: Vec<Message>) {
    for message in messages {
        sim.network.push(message);
        sim.deliver(sim.network.len() - 1);
    }
}

/// Delivers the heartbeats for a follower, and returns its acknowledgements.
fn acknowledge(sim: &mut Sim, follower: u64, leader: u64) -> Vec<Message> {
    let heartbeats = take(sim, MsgHeartbeat, follower);
    deliver(sim, heartbeats);
    take(sim, MsgHeartbeatResp, leader)
}

fn change(sim: &mut Sim, leader: u64, kind: ConfChangeType, id: u64) {
    let change = ConfChange { r#type: Some(kind as i32), node_id: Some(id), ..ConfChange::default() };
    sim.node(leader).propose_conf_change(change).unwrap();
    sim.settle();
}

/// Adds a learner with an empty log.
fn add_learner(sim: &mut Sim, leader: u64, id: u64) {
    let log = SimLog::default();
    let node = Node::restart(sim::config(id, 1), log.clone(), log.crash(), 0, 0, Default::default());
    let (store, checkpoint) = (Store::default(), Store::default());
    sim.members.insert(id, Member { node: Some(node.unwrap()), log, store, checkpoint, reads: Vec::new() });
    change(sim, leader, ConfChangeAddLearnerNode, id);
    assert_eq!(sim.elect(), leader);
}

/// An older member retries with the same context, a network may duplicate a request, and two members may choose the
/// same context.
#[test]
fn a_late_acknowledgement_confirms_no_newer_read_when_a_context_is_repeated() {
    for is_same_requester in [true, false] {
        let (mut sim, leader, slow, fast) = cluster();
        deliver(&mut sim, vec![request(slow, leader, b"repeated")]);
        let late = acknowledge(&mut sim, slow, leader);
        assert_eq!(late.len(), 1);
        sim.settle();
        assert_eq!(sim.members[&slow].reads.len(), 1, "the other follower has confirmed the request");

        // The leader does not notice that it is replaced.
        sim.isolated = vec![leader];
        let deposed = sim.members.get_mut(&leader).unwrap().node.take();
        let successor = sim.elect();
        sim.propose(successor, "new");
        sim.settle();
        sim.members.get_mut(&leader).unwrap().node = deposed;
        sim.isolated.clear();

        sim.node(leader).read_index(1);
        let requester = if is_same_requester { slow } else { fast };
        deliver(&mut sim, vec![request(requester, leader, b"repeated")]);
        deliver(&mut sim, late);
        assert!(sim.node(leader).status().is_leader);
        assert_eq!(take(&mut sim, MsgReadIndexResp, requester), []);
        sim.settle();
        assert!(!sim.node(leader).status().is_leader);
        assert_eq!(sim.members[&leader].reads, []);
    }
}

#[test]
fn the_leader_uses_each_context_once_and_returns_that_of_the_requester() {
    let (mut sim, leader, one, other) = cluster();
    let (commit, mut used) = (sim.node(leader).status().commit, BTreeSet::new());
    for context in [&b"8 bytes."[..], b"8 bytes.", b"", b"x", b"longer than two numbers"] {
        deliver(&mut sim, vec![request(one, leader, context), request(other, leader, context)]);
        let acknowledgements = acknowledge(&mut sim, one, leader);
        assert_eq!(acknowledgements.len(), 2);
        assert!(acknowledgements.iter().all(|echo| used.insert(echo.context.clone().unwrap())));

        deliver(&mut sim, acknowledgements);
        for requester in [one, other] {
            let [response] = &take(&mut sim, MsgReadIndexResp, requester)[..] else { panic!("one response") };
            assert_eq!((response.index(), response.entries[0].data()), (commit, context));
        }
        sim.settle();
    }
}

#[test]
fn acknowledgements_of_learners_confirm_nothing() {
    let (mut sim, leader, one, other) = cluster();
    add_learner(&mut sim, leader, 4);
    add_learner(&mut sim, leader, 5);
    sim.isolated = vec![one, other];
    sim.node(leader).read_index(1);
    sim.node(4).read_index(2);
    sim.settle();
    assert!(sim.trace.iter().rev().take(4).any(|line| line.starts_with("5 sends MsgHeartbeatResp")));
    assert_eq!((sim.members[&leader].reads.len(), sim.members[&4].reads.len()), (0, 0));

    sim.isolated = vec![other];
    sim.tick_all();
    sim.settle();
    let commit = sim.node(leader).status().commit;
    assert_eq!(sim.members[&leader].reads, [(1, commit)]);
    assert_eq!(sim.members[&4].reads, [(2, commit)]);
}

#[test]
fn a_sole_voter_answers_itself_and_its_learner_at_once() {
    let mut sim = Sim::new(1, 1);
    sim.elect();
    add_learner(&mut sim, 1, 2);
    let commit = sim.node(1).status().commit;
    sim.node(1).read_index(1);
    sim.run(1);
    assert_eq!((&sim.members[&1].reads[..], sim.network.len()), (&[(1, commit)][..], 0));

    sim.node(2).read_index(2);
    sim.settle();
    assert_eq!(sim.members[&2].reads, [(2, commit)]);
}

/// raft-rs confirms a read without heartbeats if there is one voter, even if that voter is another member.
#[test]
fn a_leader_that_is_no_longer_a_voter_answers_no_read() {
    for kind in [ConfChangeRemoveNode, ConfChangeAddLearnerNode] {
        let mut sim = Sim::new(2, 1);
        let leader = sim.elect();
        change(&mut sim, leader, kind, leader);
        assert_eq!(sim.members[&leader].store.conf_state.voters, [3 - leader]);
        sim.node(leader).read_index(1);
        sim.settle();
        assert_eq!(sim.members[&leader].reads, [], "{kind:?}");
    }
}

#[test]
fn a_leader_without_acknowledgements_keeps_only_the_first_and_the_last_requests() {
    let (mut sim, leader, one, other) = cluster();
    sim.isolated = vec![one, other];
    (0..3000).for_each(|context| sim.node(leader).read_index(context));
    sim.run(leader);
    assert_eq!(std::mem::take(&mut sim.network).len(), 2 * 1024);

    sim.isolated.clear();
    sim.tick_all();
    sim.settle();
    let answered = sim.members[&leader].reads.iter().map(|(context, _)| *context);
    assert!(answered.eq((0..1024).chain(3000 - 1024..3000)));
}

/// Like `cluster`, after the leader has learned that its followers take notices.
fn fast_cluster() -> (Sim, u64, u64, u64) {
    let (mut sim, leader, one, other) = cluster();
    sim.tick_all();
    sim.settle();
    (sim, leader, one, other)
}

/// Has the leader write an entry. Only `follower` gets its messages, and the responses are lost. Returns the index.
fn write_unacknowledged(sim: &mut Sim, leader: u64, follower: u64) -> u64 {
    sim.propose(leader, "write");
    sim.run(leader);
    // The notice overtakes the entry.
    let messages = [take(sim, MsgHeartbeat, follower), take(sim, MsgApp, follower)].concat();
    deliver(sim, messages);
    sim.network.clear();
    sim.node(leader).status().last
}

/// Delivers all messages, except that appends and their acknowledgements are lost.
fn settle_without_appends(sim: &mut Sim) {
    sim.run_all();
    while let Some(next) = sim.network.first() {
        match next.r#type() {
            MsgApp | MsgAppResp => drop(sim.network.remove(0)),
            _ => sim.deliver(0),
        }
    }
}

#[test]
fn every_read_covers_what_a_follower_has_committed_ahead_of_the_leader() {
    for (restarts, is_disabled) in [(false, false), (true, false), (true, true)] {
        let (mut sim, leader, ahead, _) = fast_cluster();
        add_learner(&mut sim, leader, 4);
        let index = write_unacknowledged(&mut sim, leader, ahead);
        assert_eq!([ahead, leader].map(|id| sim.members[&id].store.applied), [index, index - 1]);
        if restarts {
            sim.crash(ahead);
            sim.restart(ahead);
            assert!(sim.node(ahead).status().commit < index);
        }
        if is_disabled {
            sim.node(ahead).disable_fast_quorum();
        }
        sim.tick_all();
        settle_without_appends(&mut sim);

        (1..=4).for_each(|id| sim.node(id).read_index(id));
        settle_without_appends(&mut sim);
        assert!((1..=4).all(|id| (id == ahead && !restarts) || sim.members[&id].reads.is_empty()));
        sim.tick_all();
        sim.settle();
        (1..=4).for_each(|id| assert_eq!(sim.members[&id].reads[0], (id, index)));
    }
}

#[test]
fn reads_do_not_wait_for_an_announced_entry_that_no_follower_has_synced() {
    let (mut sim, leader, one, other) = fast_cluster();
    let commit = sim.node(leader).status().commit;
    [one, other].iter().for_each(|id| sim.log(*id).stall(true));
    sim.propose(leader, "write");
    sim.settle();
    for id in 1..=3 {
        sim.node(id).read_index(id);
        sim.settle();
        assert_eq!(
            (sim.node(id).status().commit, &sim.members[&id].reads[..]),
            (commit, &[(id, commit)][..])
        );
    }
}

#[test]
fn the_index_of_a_lost_entry_never_reaches_a_reader_and_its_notice_commits_nothing() {
    let (mut sim, leader, one, _) = fast_cluster();
    let commit = sim.node(leader).status().commit;
    (0..3).for_each(|_| sim.propose(leader, "lost"));
    sim.node(one).read_index(1);
    sim.run_all();
    let (notice, request) = (take(&mut sim, MsgHeartbeat, one), take(&mut sim, MsgReadIndex, leader));
    deliver(&mut sim, request);
    let response = take(&mut sim, MsgReadIndexResp, one);
    // An older build commits up to `index` of a response, and up to `commit` of a heartbeat.
    assert_eq!((response[0].index(), response[0].reject_hint(), notice[0].commit()), (commit, commit + 3, 0));
    let late = [notice, response].concat();
    deliver(&mut sim, late.clone());

    sim.isolated = vec![leader];
    let successor = sim.elect();
    sim.log(6 - leader - one).stall(true);
    sim.propose(successor, "uncommitted");
    sim.settle();
    sim.isolated.clear();
    deliver(&mut sim, late);
    assert_eq!((sim.node(one).status().commit, sim.members[&one].reads.len()), (commit + 1, 0));
}

#[test]
fn a_leader_with_a_lower_commit_index_keeps_what_a_follower_has_committed() {
    let (mut sim, leader, ahead, other) = fast_cluster();
    let index = write_unacknowledged(&mut sim, leader, ahead);
    sim.crash(leader);
    sim.restart(leader);
    sim.isolated = vec![ahead];
    assert_eq!(sim.elect(), leader);
    sim.isolated.clear();
    sim.elect();
    sim.node(other).read_index(1);
    sim.settle();
    assert_eq!(sim.members[&other].reads, [(1, index + 1)]);
    (1..=3).for_each(|id| assert_eq!(sim.normal(id), ["write"]));
}

/// Whether a follower's read, and whether a write, ends without a response of any member to the leader.
fn takes_fast_paths(sim: &mut Sim, leader: u64, follower: u64) -> [bool; 2] {
    sim.node(follower).read_index(1);
    sim.run(follower);
    let request = take(sim, MsgReadIndex, leader);
    deliver(sim, request);
    let has_response = !take(sim, MsgReadIndexResp, follower).is_empty();
    [has_response, write_unacknowledged(sim, leader, follower) == sim.node(follower).status().commit]
}

#[test]
fn learners_four_voters_and_changes_of_membership_take_the_ordinary_path() {
    for case in ["voter", "learner", "pending change", "four voters"] {
        let (mut sim, leader, voter, _) = fast_cluster();
        add_learner(&mut sim, leader, 4);
        let promotion = ConfChange { node_id: Some(4), ..ConfChange::default() };
        match case {
            "pending change" => sim.node(leader).propose_conf_change(promotion).unwrap(),
            "four voters" => change(&mut sim, leader, ConfChangeAddNode, 4),
            _ => {}
        }
        let follower = if case == "learner" { 4 } else { voter };
        assert_eq!(takes_fast_paths(&mut sim, leader, follower), [case == "voter"; 2], "{case}");
    }
}

#[test]
fn a_forwarded_request_keeps_the_term_of_its_sender() {
    let (mut sim, leader, one, other) = fast_cluster();
    let term = sim.node(leader).status().term;
    // etcd and older builds name no term.
    for log_term in [None, Some(term - 1), Some(term), Some(term + 1)] {
        deliver(&mut sim, vec![Message { log_term, ..request(one, other, b"8 bytes.") }]);
        let forwarded = take(&mut sim, MsgReadIndex, leader);
        deliver(&mut sim, forwarded);
        assert_eq!(take(&mut sim, MsgReadIndexResp, one).len(), usize::from(log_term == Some(term)));
    }
}

#[test]
fn notices_add_no_messages_to_a_write() {
    let [fast, ordinary] = [false, true].map(|is_disabled| {
        let (mut sim, leader, ..) = fast_cluster();
        if is_disabled {
            sim.node(leader).disable_fast_quorum();
        }
        sim.trace.clear();
        sim.propose(leader, "write");
        sim.settle();
        (1..=3).for_each(|id| assert_eq!(sim.normal(id), ["write"]));
        sim.trace.iter().filter(|line| line.contains("sends")).count()
    });
    assert_eq!((fast, ordinary), (8, 8));
}
