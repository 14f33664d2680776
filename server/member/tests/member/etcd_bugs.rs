//! Scenarios in which a single member of etcd once failed. `proto/reference/etcd-bugs.md` says where each comes from.

use std::task::{Context, Poll, Waker};
use std::time::Duration;

use trilith_disk::sim::{SimDisk, Survivors};
use trilith_engine::TreeId;
use trilith_member::config::Config;
use trilith_member::service::{auth, maintenance};
use trilith_proto::etcdserverpb as pb;
use trilith_watch::{Payload, Stream};

use crate::harness::{TestNode, config};
use crate::messages::{bytes, delete, get_range, put, revision_of};

/// The revision, the revision of the last compaction, and the current pairs, leases and roles.
fn state_of(node: &mut TestNode) -> String {
    let pairs = node.range(get_range("\0", "\0"));
    let root = node.handle.root();
    let view = root.view();
    let has_role = view.get(TreeId::AuthRoles, b"r").unwrap().is_some();
    let (revision, compacted) = (view.revision(), view.compact_revision());
    format!("{revision} {compacted} {:?} {:?} {has_role}", pairs.unwrap().kvs, node.leases())
}

/// A request that is applied twice or not at all changes the state. So does a revision that goes back because its
/// tombstone was compacted.
#[test]
fn a_power_cut_during_any_kind_of_request_leaves_the_state_before_or_after_it() {
    let defragment: fn(&mut TestNode) = |node| {
        let handle = node.handle.clone();
        let mut call = Box::pin(maintenance::defragment(&handle, pb::DefragmentRequest {}));
        while node.poll(call.as_mut()).map(Result::unwrap).is_none() {
            node.advance(Duration::from_millis(5));
        }
    };
    let requests: &[fn(&mut TestNode)] = &[
        |node| _ = node.put("large", &"0123456789".repeat(3000)),
        |node| _ = node.grant(7, 600).unwrap(),
        |node| _ = node.try_put(pb::PutRequest { lease: 7, ..put("leased", "1") }).unwrap(),
        |node| _ = node.revoke(7).unwrap(),
        |node| _ = node.grant(7, 600).unwrap(),
        |node| {
            let handle = node.handle.clone();
            node.run(auth::role_add(&handle, pb::AuthRoleAddRequest { name: "r".into() })).unwrap();
        },
        |node| {
            let handle = node.handle.clone();
            node.run(maintenance::alarm(&handle, pb::AlarmRequest::default())).unwrap();
        },
        |node| _ = node.put("k", "1"),
        defragment,
        |node| _ = node.delete(delete("large", "")).unwrap(),
        |node| _ = node.compact(node.revision(), true).unwrap(),
        defragment,
        |node| _ = node.put("k", "2"),
    ];
    let disk = SimDisk::new();
    // A checkpoint follows nearly every request.
    let mut node = TestNode::with(Config { checkpoint_log_bytes: 1, ..config(&disk) }, disk.clone()).unwrap();
    for (number, request) in requests.iter().enumerate() {
        let (first, before) = (disk.op_count(), state_of(&mut node));
        request(&mut node);
        let (acknowledged, after) = (disk.op_count(), state_of(&mut node));
        node.advance(Duration::from_millis(200));

        for cut in first..=disk.op_count() {
            for survivors in [Survivors::None, Survivors::Random(cut as u64)] {
                let found = state_of(&mut TestNode::on(disk.crash(cut, survivors)));
                let is_allowed = found == after || (cut < acknowledged && found == before);
                assert!(is_allowed, "request {number}, cut at {cut}, {survivors:?}: {found:.200}");
            }
        }
    }
}

/// The watchers begin before the compaction but read after it, or begin after it, or after a restart.
#[test]
fn a_watcher_from_the_compacted_revision_gets_its_deletion() {
    let mut node = TestNode::new();
    node.put("k", "1");
    let deleted = revision_of(&node.delete(delete("k", "")).unwrap().header);
    let watch = |node: &TestNode| {
        let mut stream = node.handle.hub().open();
        let request =
            pb::WatchCreateRequest { key: bytes("k"), start_revision: deleted, ..Default::default() };
        stream.create(&request).unwrap();
        stream
    };
    let assert_deletion = |node: &TestNode, mut stream: Stream| {
        let _runtime = node.runtime.enter();
        let deliveries = loop {
            // After a restart, another thread reads the pages.
            if let Poll::Ready(deliveries) = stream.poll_deliveries(&mut Context::from_waker(Waker::noop())) {
                break deliveries.unwrap();
            }
            std::thread::yield_now();
        };
        let Payload::Changes { changes, .. } = &deliveries[0].payload else { panic!("{deliveries:?}") };
        let events: Vec<_> = changes.iter().map(|change| (change.revision.main, change.deleted)).collect();
        assert_eq!(events, [(deleted, true)]);
    };

    let early = watch(&node);
    node.compact(deleted, true).unwrap();
    assert_deletion(&node, early);
    assert_deletion(&node, watch(&node));
    let node = node.restart();
    assert_deletion(&node, watch(&node));
}
