//! The first member of a grown cluster counts itself as the sole voter while it is refilled. It must not lead.

use std::time::Duration;

use prost::Message as _;
use trilith_disk::sim::SimDisk;
use trilith_member::config::{Config, Join};
use trilith_member::core::PeerEvent;
use trilith_proto::raftpb::{ConfChange, ConfChangeType, Entry, EntryType, Message, MessageType};
use trilith_state::apply::members::{self, Member};

use crate::harness::{TestNode, config};

const LEADER: u64 = 2;
const TERM: u64 = 5;

/// A message that continues the member's log.
fn message(node: &TestNode, kind: MessageType, from: u64, term: u64) -> Message {
    let status = node.handle.status();
    Message {
        r#type: Some(kind.into()),
        from: Some(from),
        to: Some(status.member_id),
        term: Some(term),
        index: Some(status.last_index),
        log_term: Some(status.applied_term),
        ..Message::default()
    }
}

fn deliver(node: &mut TestNode, event: PeerEvent) {
    node.handle.peer_event(event).unwrap();
    node.advance(Duration::from_millis(150));
}

fn commit(node: &mut TestNode, entry: Entry) {
    commit_with_lag(node, entry, 0);
}

/// The leader has committed `missing` further entries.
fn commit_with_lag(node: &mut TestNode, entry: Entry, missing: u64) {
    let mut append = message(node, MessageType::MsgApp, LEADER, TERM);
    append.commit = Some(append.index() + 1 + missing);
    append.entries.push(Entry { index: Some(append.index() + 1), term: Some(TERM), ..entry });
    deliver(node, PeerEvent::Message(append));
}

fn change_of(id: u64, kind: ConfChangeType) -> Entry {
    let member = Member { id, peer_urls: vec![format!("http://m{id}:2380")], ..Member::default() };
    let context = Some(members::encode(&member).into());
    let change = ConfChange { r#type: Some(kind.into()), node_id: Some(id), context, id: None };
    let data = Some(change.encode_to_vec().into());
    Entry { r#type: Some(EntryType::EntryConfChange.into()), data, ..Entry::default() }
}

/// A member that follows a leader whose addition it has not received yet.
fn half_refilled() -> TestNode {
    let mut node = TestNode::new();
    commit(&mut node, Entry::default());
    assert_eq!(node.handle.status().leader, LEADER);
    node
}

#[test]
fn it_votes_but_never_campaigns_when_its_leader_fails() {
    for is_reported in [false, true] {
        let mut node = half_refilled();
        if is_reported {
            deliver(&mut node, PeerEvent::Down(LEADER));
        }
        node.advance(Duration::from_secs(5));
        assert!(!node.core.is_leader());

        let request = message(&node, MessageType::MsgVote, 3, TERM + 1);
        deliver(&mut node, PeerEvent::Message(request));
        let sent = node.core.take_outgoing().unwrap().messages;
        assert!(sent.iter().any(|message| message.r#type() == MessageType::MsgVoteResp && !message.reject()));
        assert!(!node.core.is_leader());
    }
}

#[test]
fn it_leads_once_its_leader_is_removed() {
    let mut node = half_refilled();
    commit(&mut node, change_of(LEADER, ConfChangeType::ConfChangeAddNode));
    commit(&mut node, change_of(LEADER, ConfChangeType::ConfChangeRemoveNode));
    node.advance(Duration::from_secs(3));
    assert!(node.core.is_leader());
}

#[test]
fn after_a_restart_it_leads_only_by_force() {
    for force_new_cluster in [false, true] {
        let disk = half_refilled().disk.fork();
        let mut node =
            TestNode::unready(Config { force_new_cluster, fast_first_election: true, ..config(&disk) }, disk);
        node.advance(Duration::from_secs(5));
        assert_eq!(node.core.is_leader(), force_new_cluster);
    }
}

#[test]
fn its_store_has_a_new_member_at_once() {
    let mut node = half_refilled();
    commit(&mut node, change_of(LEADER, ConfChangeType::ConfChangeAddNode));
    let disk = node.disk.fork();
    let header = trilith_engine::Header::read(&disk, &config(&disk).store_path()).unwrap().unwrap();
    assert_eq!(header.members, 2);
}

fn campaigns_without_its_leader(node: &mut TestNode) -> bool {
    node.advance(Duration::from_secs(5));
    assert_eq!(node.handle.status().leader, 0);
    let sent = node.core.take_outgoing().unwrap().messages;
    sent.iter().any(|message| message.r#type() == MessageType::MsgPreVote)
}

/// A member that began empty, and has the additions of its leader and of itself.
fn refilled_except(missing: u64) -> TestNode {
    let disk = SimDisk::new();
    let ids = Join { cluster_id: 7, member_id: 1 };
    let mut node = TestNode::unready(Config { existing: true, join: Some(ids), ..config(&disk) }, disk);
    commit_with_lag(&mut node, change_of(LEADER, ConfChangeType::ConfChangeAddNode), missing + 1);
    commit_with_lag(&mut node, change_of(ids.member_id, ConfChangeType::ConfChangeAddNode), missing);
    node
}

/// Another emptied member would give it a majority of that old configuration.
#[test]
fn beside_other_voters_it_campaigns_only_after_its_refill() {
    assert!(!campaigns_without_its_leader(&mut refilled_except(1)));
    assert!(campaigns_without_its_leader(&mut refilled_except(0)));
}

/// It may be the only member that still has data.
#[test]
fn it_campaigns_if_it_lags_after_its_refill() {
    let mut node = refilled_except(0);
    commit_with_lag(&mut node, Entry::default(), 1);
    assert!(campaigns_without_its_leader(&mut node));
}
