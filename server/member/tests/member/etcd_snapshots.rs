//! Installing a snapshot from a leader that runs etcd.

use std::path::Path;

use trilith_disk::sim::{SimDisk, WriteFault};
use trilith_disk::{Disk, Open};
use trilith_engine::{Header, KeyRange, TreeId};
use trilith_member::core::PeerEvent;
use trilith_proto::raftpb;
use trilith_state::apply::members::{self, Member};
use trilith_state::apply::v2_store;

use crate::harness::TestNode;
use crate::takeover::{OTHER_MEMBER_JSON, etcd_directory, learner};

const STORE: &str = "data/member/snap/db";

#[test]
fn a_snapshot_never_takes_the_vote_of_a_listed_member() {
    check_snapshot_without_own_vote(|own| vec![own]);
    check_snapshot_without_own_vote(|_| Vec::new());
}

fn check_snapshot_without_own_vote(learners: fn(u64) -> Vec<u64>) {
    let mut list = Vec::new();
    let (sender, _) = etcd_directory(|store| {
        store.insert(TreeId::Members, b"1", OTHER_MEMBER_JSON).unwrap();
        let leftover = Member { is_learner: false, ..learner(2) };
        members::put(store, &leftover).unwrap();
        list = v2_store::encode(store.view()).unwrap();
        store.set_applied(0x100, 5);
    });
    let mut node = TestNode::new();
    let handle = node.handle.clone();
    let own = handle.status().member_id;
    let conf_state = raftpb::ConfState { voters: vec![1], learners: learners(own), ..Default::default() };
    let message = receive_database(&node, &sender, conf_state, &list);

    node.run(handle.install_snapshot(message)).unwrap();
    node.advance(std::time::Duration::from_millis(500));
    assert_eq!(members::conf_state(handle.root().view()).unwrap().voters, [1, own]);
}

/// Gives the node the database of member 1, which has applied entry 0x100 of term 5. Returns the MsgSnap.
fn receive_database(
    node: &TestNode,
    sender: &SimDisk,
    conf_state: raftpb::ConfState,
    v2_store: &[u8],
) -> raftpb::Message {
    let file = sender.open(Path::new(STORE), Open::ReadOnly).unwrap();
    let mut bytes = vec![0; file.len().unwrap() as usize];
    file.read_exact_at(&mut bytes, 0).unwrap();
    let received = Path::new("data/member/snap/0000000000000100.snap.db");
    node.disk.open(received, Open::CreateNew).unwrap().write_all_at(&bytes, 0).unwrap();

    let own = node.handle.status().member_id;
    let mut message = raftpb::Message { from: Some(1), to: Some(own), term: Some(5), ..Default::default() };
    message.set_type(raftpb::MessageType::MsgHeartbeat);
    node.handle.peer_event(PeerEvent::Message(message.clone())).unwrap();

    let metadata =
        raftpb::SnapshotMetadata { index: Some(0x100), term: Some(5), conf_state: Some(conf_state) };
    message.set_type(raftpb::MessageType::MsgSnap);
    message.snapshot =
        Some(raftpb::Snapshot { metadata: Some(metadata), data: Some(v2_store.to_vec().into()) });
    message
}

fn history_id(disk: &SimDisk) -> u64 {
    Header::read(disk, Path::new(STORE)).unwrap().unwrap().history
}

#[test]
fn a_store_from_a_snapshot_of_etcd_is_not_installed_after_a_lost_write() {
    let value = trilith_testkit::Rng::new(1).bytes(600_000);
    let mut list = Vec::new();
    let (sender, _) = etcd_directory(|store| {
        store.insert(TreeId::Members, b"1", OTHER_MEMBER_JSON).unwrap();
        store.txn().put(b"large", &value, 0).unwrap();
        list = v2_store::encode(store.view()).unwrap();
        store.set_applied(0x100, 5);
    });

    let mut refused = 0;
    for write in 0.. {
        let mut node = TestNode::new();
        let handle = node.handle.clone();
        let conf_state =
            raftpb::ConfState { voters: vec![1, handle.status().member_id], ..Default::default() };
        let message = receive_database(&node, &sender, conf_state, &list);
        let history = history_id(&node.disk);
        node.disk.spoil_write(write, WriteFault::Lost);
        let installed = node.run(handle.install_snapshot(message));
        if node.disk.will_spoil_write() {
            break;
        }
        if installed.is_err() {
            refused += 1;
            continue;
        }

        // A store that falls back on a meta page without the id would not fit its log.
        for meta_page in [0, 4096] {
            let damaged = node.disk.fork();
            damaged.corrupt(Path::new(STORE), meta_page + 100, 1).unwrap();
            assert_eq!(history_id(&damaged), history, "write {write}");
        }

        node.advance(std::time::Duration::from_millis(500));
        let root = handle.root();
        let view = root.view();
        let large = view.keys(KeyRange { start: b"large", end: None }, 0).unwrap().next().unwrap().unwrap();
        assert!(view.pair(&large).unwrap().ends_with(&value), "write {write}");
    }
    assert!(refused > 0);
}
