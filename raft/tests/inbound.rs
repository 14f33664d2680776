//! Messages from peers: an invalid one is an error that names its sender, and never a panic.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod sim;

use bytes::Bytes;
use prost::Message as _;
use sim::{Sim, config, peers};
use trilith_proto::raftpb::{self, MessageType};
use trilith_raft::{Body, Node, Output, RaftError};
use trilith_testkit::{Rng, seeds};

fn message(kind: MessageType, from: u64, term: u64) -> raftpb::Message {
    raftpb::Message {
        r#type: Some(kind as i32),
        from: Some(from),
        to: Some(1),
        term: Some(term),
        ..Default::default()
    }
}

fn entry(index: u64, term: u64) -> raftpb::Entry {
    raftpb::Entry { r#type: Some(0), term: Some(term), index: Some(index), data: None }
}

#[test]
fn invalid_messages_are_refused_with_a_reason() {
    use MessageType::*;
    let mut sim = Sim::new(3, 0);
    let append = |index, log_term, entries| raftpb::Message {
        index: Some(index),
        log_term: Some(log_term),
        entries,
        ..message(MsgApp, 2, 3)
    };
    let cases = [
        (raftpb::Message { to: Some(4), ..message(MsgApp, 2, 3) }, "it is meant for member 4"),
        (message(MsgApp, 0, 3), "it has no sender"),
        (message(MsgApp, 1, 3), "it has no sender"),
        (message(MsgHup, 2, 0), "members do not exchange this type"),
        (message(MsgStorageAppend, 2, 3), "members do not exchange this type"),
        (message(MsgApp, 2, 0), "it has no term"),
        (message(MsgVote, 2, u64::MAX), "a term or index is out of range"),
        (message(MsgSnap, 2, 3), "a snapshot arrived without its data"),
        (message(MsgProp, 2, 0), "it proposes nothing"),
        (message(MsgReadIndex, 2, 0), "0 entries instead of one"),
        (append(9, 0, vec![]), "entry 9 cannot have term 0"),
        (append(0, 0, vec![entry(1, 0)]), "entry 1 of term 0 after term 1"),
        (append(3, 1, vec![entry(5, 3)]), "entry 5 where 4 is expected"),
        (append(3, 1, vec![entry(4, 4)]), "entry 4 of term 4 after term 1"),
        (append(3, 1, vec![entry(4, 3), entry(5, 2)]), "entry 5 of term 2 after term 3"),
        (
            append(3, 1, vec![raftpb::Entry { r#type: Some(2), ..entry(4, 3) }]),
            "entry 4 has type 2, which is not supported",
        ),
    ];
    for (invalid, expected) in cases {
        match sim.node(1).step(invalid.clone()) {
            Err(RaftError::Message { from, kind, reason }) => {
                assert_eq!(
                    (from, kind, reason.as_str()),
                    (invalid.from(), invalid.r#type() as i32, expected)
                );
            }
            other => panic!("{expected}: {other:?}"),
        }
    }
    assert_eq!(sim.node(1).status().term, 1, "nothing happened");
    let error = sim.node(1).step(message(MsgHup, 0xab, 0)).unwrap_err();
    assert_eq!(
        error.to_string(),
        "raft message of type 0 from member ab refused: members do not exchange this type"
    );
}

fn snapshot(from: u64, term: u64, index: u64, snapshot_term: u64, voters: &[u64]) -> raftpb::Message {
    let conf_state = raftpb::ConfState { voters: voters.to_vec(), ..Default::default() };
    let metadata = raftpb::SnapshotMetadata {
        conf_state: Some(conf_state),
        index: Some(index),
        term: Some(snapshot_term),
    };
    let snapshot = raftpb::Snapshot { data: None, metadata: Some(metadata) };
    raftpb::Message { snapshot: Some(snapshot), ..message(MessageType::MsgSnap, from, term) }
}

#[test]
fn invalid_snapshots_are_refused_with_a_reason() {
    let mut sim = Sim::new(3, 0);
    let cases = [
        (message(MessageType::MsgApp, 2, 3), "it is not a snapshot"),
        (snapshot(2, 3, 0, 2, &[1]), "its snapshot has an invalid position: entry 0 of term 0"),
        (snapshot(2, 3, 9, 4, &[1]), "its snapshot has an invalid position: entry 9 of term 4"),
        (
            snapshot(2, 3, u64::MAX, 2, &[1]),
            "its snapshot has an invalid position: entry 18446744073709551615 of term 2",
        ),
        (snapshot(2, 3, 9, 2, &[2, 3]), "its snapshot's configuration does not include this member"),
        (snapshot(2, 3, 9, 2, &[1, 1]), "raft configuration: member 1 is listed twice or has an invalid id"),
    ];
    for (invalid, expected) in cases {
        for outcome in
            [sim.node(1).needs_snapshot(&invalid).map(|_| ()), sim.node(1).offer_snapshot(invalid.clone())]
        {
            match outcome {
                Err(RaftError::Message { from: 2, reason, .. }) => assert_eq!(reason, expected),
                other => panic!("{expected}: {other:?}"),
            }
        }
    }
    assert_eq!(sim.node(1).status().term, 1, "nothing happened");
    for (message, needed) in [
        (snapshot(2, 3, 9, 2, &[1, 2]), true),
        (snapshot(2, 3, 3, 1, &[1, 2]), false),
        (snapshot(2, 1, 9, 1, &[1, 2]), true),
    ] {
        assert_eq!(sim.node(1).needs_snapshot(&message).unwrap(), needed, "{message:?}");
    }
    // A former leader's snapshot is offered as the current leader's, so its state is still needed.
    sim.node(1).step(message(MessageType::MsgHeartbeat, 3, 5)).unwrap();
    assert_eq!(sim.node(1).status().term, 5);
    assert!(sim.node(1).needs_snapshot(&snapshot(2, 3, 9, 2, &[1, 2])).unwrap(), "from a former leader");
}

#[test]
fn a_leader_reveals_lost_and_conflicting_entries() {
    use MessageType::*;
    let mut sim = Sim::new(3, 0);
    let append = |term, index, log_term, entries, commit| raftpb::Message {
        index: Some(index),
        log_term: Some(log_term),
        entries,
        commit: Some(commit),
        ..message(MsgApp, 2, term)
    };
    let heartbeat = |term, commit| raftpb::Message { commit: Some(commit), ..message(MsgHeartbeat, 2, term) };
    // Entries 1 to 3 have term 1. Entries 4 and 5 are committed, and entry 6 is not.
    sim.node(1).step(append(3, 3, 1, vec![entry(4, 2), entry(5, 3), entry(6, 3)], 5)).unwrap();

    for (message, acknowledged) in [(heartbeat(3, 7), (7, 3)), (heartbeat(4, 6), (6, 4))] {
        match sim.node(1).step(message) {
            Err(RaftError::LostEntries { leader: 2, acknowledged: found, found: (6, 3) }) => {
                assert_eq!(found, acknowledged);
            }
            other => panic!("{acknowledged:?}: {other:?}"),
        }
    }
    for (message, entries) in [
        (append(4, 5, 4, vec![], 0), ((5, 4), (5, 3))),
        (append(4, 9, 2, vec![], 0), ((9, 2), (5, 3))),
        (append(4, 4, 1, vec![], 0), ((4, 1), (4, 2))),
        (append(4, 3, 1, vec![entry(4, 2), entry(5, 2)], 0), ((5, 2), (5, 3))),
        (snapshot(2, 2, 9, 2, &[1, 2]), ((9, 2), (5, 3))),
    ] {
        let node = sim.node(1);
        match if message.snapshot.is_some() { node.offer_snapshot(message) } else { node.step(message) } {
            Err(RaftError::Conflict { leader: 2, found, committed }) => {
                assert_eq!((found, committed), entries)
            }
            other => panic!("{entries:?}: {other:?}"),
        }
    }

    // A deposed leader proves nothing, and a new one may replace what is not committed.
    for message in [heartbeat(2, 9), append(2, 5, 2, vec![], 0), heartbeat(4, 0), append(4, 6, 4, vec![], 0)]
    {
        sim.node(1).step(message).unwrap();
    }
}

#[test]
fn a_heartbeat_commits_no_entries_whose_replacement_the_disk_has_lost() {
    use MessageType::*;
    let mut sim = Sim::new(3, 0);
    let append = |term, index, log_term, entries| raftpb::Message {
        index: Some(index),
        log_term: Some(log_term),
        entries,
        commit: Some(3),
        ..message(MsgApp, 2, term)
    };
    let heartbeat = |commit| raftpb::Message { commit: Some(commit), ..message(MsgHeartbeat, 2, 3) };
    sim.node(1).step(append(2, 3, 1, vec![entry(4, 2), entry(5, 2), entry(6, 2)])).unwrap();
    // A new leader may probe the log.
    sim.node(1).step(heartbeat(0)).unwrap();
    sim.node(1).step(append(3, 5, 3, vec![])).unwrap();

    // It has an acknowledgement of its own entries 4 and 5.
    sim.node(1).step(heartbeat(5)).unwrap();
    assert_eq!(sim.node(1).status().commit, 3);
    sim.node(1).step(append(3, 6, 3, vec![])).unwrap();
    let result = sim.node(1).step(append(3, 5, 3, vec![]));
    assert!(matches!(result, Err(RaftError::LostEntries { acknowledged: (5, 3), .. })), "{result:?}");
}

#[test]
fn late_messages_are_dropped() {
    use MessageType::*;
    let mut sim = Sim::new(3, 0);
    sim.node(1).step(message(MsgAppResp, 9, 1)).unwrap();
    sim.node(1).step(message(MsgTransferLeader, 2, 1)).unwrap();
    let forwarded = raftpb::Message { entries: vec![entry(0, 0)], ..message(MsgProp, 2, 5) };
    assert!(matches!(sim.node(1).step(forwarded), Err(RaftError::Dropped)));
}

fn random_message(rng: &mut Rng) -> raftpb::Message {
    let term = rng.below(6) as u64;
    let mut message = raftpb::Message {
        r#type: Some(rng.below(20) as i32),
        from: Some(rng.below(5) as u64),
        to: Some(1),
        term: Some(term),
        log_term: Some(rng.below(4) as u64),
        index: Some(rng.below(9) as u64),
        commit: Some(rng.below(9) as u64),
        reject: Some(rng.one_in(2)),
        reject_hint: Some(rng.below(9) as u64),
        context: (rng.one_in(3)).then(|| Bytes::from_static(&[0, 0, 0, 0, 0, 0, 0, 1])),
        ..Default::default()
    };
    let mut entry_term = message.log_term();
    for at in 0..rng.below(4) as u64 {
        entry_term = (entry_term + rng.below(2) as u64).min(term.max(1));
        let mut entry = entry(message.index() + 1 + at, entry_term);
        match rng.below(6) {
            0 => {
                let change = raftpb::ConfChange {
                    id: None,
                    r#type: Some(rng.below(4) as i32),
                    node_id: Some(rng.below(5) as u64),
                    context: None,
                };
                entry.r#type = Some(1);
                entry.data = Some(change.encode_to_vec().into());
            }
            1 => entry.data = Some(Bytes::from_static(&[1; 8])),
            _ => {}
        }
        message.entries.push(entry);
    }
    message
}

/// After any input, the node either continues or returns an error.
#[test]
fn no_message_causes_a_panic() {
    let mut ended = 0;
    for seed in seeds(0..400) {
        let mut rng = Rng::new(seed);
        let log = sim::SimLog::default();
        let mut node = Node::bootstrap(config(1, seed), log.clone(), &peers(1 + seed % 3)).unwrap();
        let (mut out, mut pending_snapshot) = (Output::default(), None);
        for _ in 0..300 {
            match rng.below(10) {
                0..2 => node.tick(),
                2 => log.stall(rng.one_in(2)),
                3 => log.sync(1),
                4 => drop(node.propose(Bytes::from_static(b"x"))),
                5 => node.read_index(rng.below(3) as u64),
                6 => node.campaign().unwrap(),
                7 if rng.one_in(4) => {
                    let term = 1 + rng.below(5) as u64;
                    let voters = [1, 2, 3, 4].map(|id| id * (1 + rng.below(6) as u64 / 5));
                    let (index, snapshot_term) = (rng.below(9) as u64, rng.below(6) as u64);
                    drop(node.offer_snapshot(snapshot(2, term, index, snapshot_term, &voters)));
                }
                _ => drop(node.step(random_message(&mut rng))),
            }
            if node.poll(&mut out).is_err() {
                ended += 1;
                break;
            }
            if node.begin_fetch().is_some() {
                node.fetched(None);
            }
            pending_snapshot = out.snapshot.take().map(|metadata| metadata.index()).or(pending_snapshot);
            if rng.one_in(3)
                && let Some(index) = pending_snapshot.take()
            {
                node.applied(index);
            }
            if node.is_installing_snapshot() {
                out.committed.clear();
            }
            for entry in out.committed.drain(..) {
                if let Body::ConfChange(change) = entry.body {
                    node.apply_conf_change((rng.below(4) > 0).then_some(&change));
                }
                node.applied(entry.index);
            }
            out.clear();
        }
    }
    assert!(ended < 200, "{ended} of 400 runs ended early");
}

#[test]
fn a_request_that_returns_to_its_sender_is_dropped_without_an_error() {
    let mut sim = Sim::new(3, 0);
    for kind in [MessageType::MsgProp, MessageType::MsgReadIndex] {
        let returned = raftpb::Message { entries: vec![entry(0, 0)], ..message(kind, 1, 0) };
        sim.node(1).step(returned).unwrap();
    }
    sim.run(1);
    assert_eq!(sim.network, []);
}
