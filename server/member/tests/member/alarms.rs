//! Quota and alarms of a single member (X1 to X6 of `proto/reference/behaviours.md`).

use std::pin::pin;
use std::time::Duration;

use trilith_disk::sim::SimDisk;
use trilith_member::config::Config;
use trilith_member::service;
use trilith_proto::etcdserverpb as pb;
use trilith_proto::etcdserverpb::alarm_request::AlarmAction;
use trilith_proto::etcdserverpb::{AlarmMember, AlarmType};
use trilith_rpc::status;
use trilith_state::apply::command::Command;
use trilith_state::apply::quota::Quota;
use trilith_testkit::Rng;

use crate::harness::{TestNode, config};
use crate::messages::{decode, delete, get, op_delete, op_get, op_put, put, txn};

fn alarm(node: &mut TestNode, action: AlarmAction, member_id: u64, alarm: AlarmType) -> Vec<AlarmMember> {
    let handle = node.handle.clone();
    let request = pb::AlarmRequest { action: action as i32, member_id, alarm: alarm as i32 };
    let call = async move { service::maintenance::alarm(&handle, request).await };
    let response: pb::AlarmResponse = decode(node.run(call).unwrap());
    assert_eq!(response.header.unwrap().revision, node.revision());
    response.alarms
}

fn alarms(node: &mut TestNode) -> Vec<AlarmMember> {
    alarm(node, AlarmAction::Get, 0, AlarmType::None)
}

fn member_status(node: &mut TestNode) -> pb::StatusResponse {
    let handle = node.handle.clone();
    decode(
        node.run(async move { service::maintenance::status(&handle, pb::StatusRequest {}).await }).unwrap(),
    )
}

/// A member whose store may grow by `bytes` before it reaches its quota.
fn with_free_quota(bytes: u64) -> TestNode {
    let disk = SimDisk::new();
    let size = TestNode::on(disk.fork()).handle.status().db_size;
    let quota = Quota::new((size + bytes) as i64);
    // Avoids checkpoints, which would compress the values.
    let config = Config { quota, checkpoint_log_bytes: 1 << 20, ..config(&disk) };
    let mut node = TestNode::with(config, disk).unwrap();
    assert_eq!(node.handle.status().db_size, size);
    assert_eq!(member_status(&mut node).db_size_quota, quota.bytes());
    node
}

/// P8: a request that the handler rejects does not reach the log.
#[test]
fn x4_x5_a_full_store_refuses_writes_until_the_alarm_is_disarmed() {
    let mut node = with_free_quota(256 << 10);
    let id = node.handle.status().member_id;
    let value = "v".repeat(4 << 10);
    let mut written = 0;
    let refused = loop {
        let incompressible = Rng::new(written as u64).bytes(value.len()).into();
        match node.try_put(pb::PutRequest { value: incompressible, ..put(&format!("k{written:04}"), "") }) {
            Ok(_) => written += 1,
            Err(refused) => break refused,
        }
        assert!(written < 100, "the quota allows about 60 values");
    };
    assert_eq!(refused, status::NO_SPACE);
    assert!(written > 30, "{written} times 4 KiB fit into 256 KiB");
    let raised = vec![AlarmMember { member_id: id, alarm: AlarmType::Nospace as i32 }];
    assert_eq!(alarms(&mut node), raised, "the alarm is active before the caller gets the error");
    let reported = member_status(&mut node);
    assert_eq!(reported.errors, [format!("memberID:{id} alarm:NOSPACE")]);
    assert!(reported.db_size + 4096 + 300 >= reported.db_size_quota, "{reported:?}");
    let applied = node.handle.status().applied;
    assert_eq!(node.try_put(put("", &value)), Err(status::NO_SPACE), "the quota is checked first");
    assert_eq!(node.handle.status().applied, applied, "the alarm is not proposed again");

    assert_eq!(node.txn(txn(vec![op_put("a", "b")], vec![])), Err(status::NO_SPACE));
    assert_eq!(node.grant(5, 60), Err(status::NO_SPACE));
    node.txn(txn(vec![op_get("k0000")], vec![])).unwrap();
    node.txn(txn(vec![op_delete("k0000", "")], vec![op_get("k0000")])).unwrap();
    assert_eq!(node.range(get("k0001")).unwrap().count, 1);
    assert_eq!(node.delete(delete("k", "l")).unwrap().deleted, written - 1);
    let revision = node.revision();
    node.compact(revision, true).unwrap();

    // The alarm stays after a restart with a larger quota, until it is disarmed.
    let (quota, disk) = (Quota::new(-1), node.disk.fork());
    drop(node);
    let mut node = TestNode::with(Config { quota, ..config(&disk) }, disk).unwrap();
    assert_eq!(alarms(&mut node), raised);
    assert_eq!(node.try_put(put("a", "b")), Err(status::NO_SPACE));
    assert_eq!(alarm(&mut node, AlarmAction::Deactivate, 0, AlarmType::Nospace), []);
    assert_eq!(alarm(&mut node, AlarmAction::Deactivate, id, AlarmType::Nospace), raised);
    node.put("a", "b");
    assert_eq!(alarms(&mut node), []);
    assert_eq!(member_status(&mut node).errors, [""; 0]);
}

/// Follows a test of etcd with a quota of 13 pages, of which an empty store takes five.
#[test]
fn x4_defragmentation_frees_a_small_quota() {
    let disk = SimDisk::new();
    let quota = Quota::new(13 * 4096);
    let mut node = TestNode::with(Config { quota, ..config(&disk) }, disk).unwrap();
    let size = |node: &mut TestNode| (member_status(node).db_size, member_status(node).db_size_in_use);
    assert_eq!(size(&mut node), (5 * 4096, 5 * 4096));
    node.put("1st", &"a".repeat(64));
    let value = "b".repeat(4096);
    let written = (0..100).take_while(|_| node.try_put(put("2nd", &value)).is_ok()).count();
    assert!((5..=8).contains(&written), "{written} times 4 KiB fit into 32 KiB");
    let revision = node.revision();
    node.compact(revision, true).unwrap();
    let handle = node.handle.clone();
    let mut call = pin!(service::maintenance::defragment(&handle, pb::DefragmentRequest {}));
    while node.poll(call.as_mut()).transpose().unwrap().is_none() {
        node.advance(Duration::from_millis(1));
    }
    let (size, in_use) = size(&mut node);
    assert!(in_use <= size && size <= 7 * 4096, "{size} bytes; etcd has one large value in 7 pages");
    let id = node.handle.status().member_id;
    alarm(&mut node, AlarmAction::Deactivate, id, AlarmType::Nospace);
    node.put("4th", &"a".repeat(64));
    assert_eq!(alarms(&mut node), []);
}

#[test]
fn a_write_right_after_a_compaction_does_not_raise_the_alarm_again() {
    let mut node = with_free_quota(1 << 20);
    let mut rng = Rng::new(1);
    let mut rewrite = |node: &mut TestNode| {
        node.try_put(pb::PutRequest { value: rng.bytes(64 << 10).into(), ..put("hot", "") }).is_ok()
    };
    while rewrite(&mut node) {
        node.advance(Duration::from_secs(1));
    }

    node.compact(node.revision(), true).unwrap();
    let id = node.handle.status().member_id;
    alarm(&mut node, AlarmAction::Deactivate, id, AlarmType::Nospace);
    assert!(rewrite(&mut node));
    assert_eq!(alarms(&mut node), []);

    // The quota applies again once the compaction is written.
    let accepted = (0..100).take_while(|_| {
        node.advance(Duration::from_secs(1));
        rewrite(&mut node)
    });
    assert!(accepted.count() < 16);
}

#[test]
fn tombstones_above_the_quota_can_be_compacted() {
    let mut node = with_free_quota(64 << 10);
    let key = [b"k", &Rng::new(1).bytes(100 << 10)[..]].concat().into();
    let call = node.handle.propose(&Command::Put(pb::PutRequest { key, ..put("", "v") }));
    assert_eq!(node.run(call).unwrap_err(), status::NO_SPACE);
    node.delete(delete("k", "l")).unwrap();

    for has_room in [false, true] {
        node.compact(node.revision(), true).unwrap();
        node.advance(Duration::from_secs(10));
        let id = node.handle.status().member_id;
        alarm(&mut node, AlarmAction::Deactivate, id, AlarmType::Nospace);
        node.try_put(put("x", "")).unwrap();
        assert_eq!(node.try_put(put("x", "")).is_ok(), has_room);
    }
}

#[test]
fn x5_an_entry_over_the_quota_is_applied_and_returns_no_space() {
    let mut node = with_free_quota(8 << 10);
    let id = node.handle.status().member_id;
    // Another member may have accepted this request, or this one before it knew its size.
    let request = put("big", &"v".repeat(64 << 10));
    let call = node.handle.propose(&Command::Put(request));
    assert_eq!(node.run(call).unwrap_err(), status::NO_SPACE);
    assert_eq!(alarms(&mut node), [AlarmMember { member_id: id, alarm: AlarmType::Nospace as i32 }]);
    assert_eq!(node.get("big").unwrap().len(), 64 << 10);
    let revision = node.revision();
    let call = node.handle.propose(&Command::Put(put("more", "")));
    assert_eq!(node.run(call).unwrap_err(), status::NO_SPACE);
    assert_eq!(node.revision(), revision, "X2: no put is applied during the alarm");
}

#[test]
fn x3_the_corrupt_alarm_blocks_writes_but_not_reads() {
    let mut node = TestNode::new();
    node.put("a", "b");
    let id = node.handle.status().member_id;
    let applied = node.handle.status().applied;
    node.core.raise_alarm(AlarmType::Corrupt);
    node.core.raise_alarm(AlarmType::Corrupt);
    node.step().unwrap();
    node.advance(Duration::from_millis(100));
    node.core.raise_alarm(AlarmType::Corrupt);
    node.advance(Duration::from_millis(100));
    assert_eq!(node.handle.status().applied, applied + 1, "the alarm is proposed once");
    assert_eq!(alarms(&mut node), [AlarmMember { member_id: id, alarm: AlarmType::Corrupt as i32 }]);
    assert_eq!(node.try_put(put("a", "c")), Err(status::CORRUPT));
    assert_eq!(node.delete(delete("a", "")), Err(status::CORRUPT));
    assert_eq!(node.compact(2, false), Err(status::CORRUPT));
    assert_eq!(node.get("a").unwrap(), "b");
    let mut node = node.restart();
    assert_eq!(node.grant(5, 60), Err(status::CORRUPT));
    assert_eq!(member_status(&mut node).errors, [format!("memberID:{id} alarm:CORRUPT")]);
    alarm(&mut node, AlarmAction::Deactivate, id, AlarmType::Corrupt);
    node.put("a", "c");
    // The alarm can be raised again.
    node.core.raise_alarm(AlarmType::Corrupt);
    node.advance(Duration::from_millis(100));
    assert_eq!(alarms(&mut node).len(), 1);
}
