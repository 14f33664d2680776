//! A full disk: requests that need space are rejected, all others are served, and the member recovers once there is
//! space.

use std::time::Duration;

use trilith_disk::sim::{SimDisk, Survivors};
use trilith_member::config::Config;
use trilith_member::maintenance::JobKind;
use trilith_member::service;
use trilith_proto::etcdserverpb as pb;
use trilith_rpc::status;

use crate::harness::{TestNode, config};
use crate::messages::{decode, delete, get_range, op_delete, op_put, op_txn, put, text, txn};

fn errors(node: &mut TestNode) -> Vec<String> {
    let handle = node.handle.clone();
    let call = async move { service::maintenance::status(&handle, pb::StatusRequest {}).await };
    decode::<pb::StatusResponse>(node.run(call).unwrap()).errors
}

/// Writes until a checkpoint finds the disk full. Returns the number of keys written.
fn fill(node: &mut TestNode) -> usize {
    node.disk.set_limit(Some(node.disk.used() + (64 << 10)));
    for n in 0..2000 {
        let full = node.handle.is_disk_full();
        match node.try_put(put(&format!("k{n:04}"), &"v".repeat(2000))) {
            Ok(_) => assert!(!full),
            Err(error) => {
                assert_eq!((error, node.handle.is_disk_full()), (status::NO_SPACE, true));
                return n;
            }
        }
        node.now += Duration::from_millis(1);
    }
    panic!("the disk never filled up");
}

/// Limits the effect of a full disk to the store: the log has preallocated enough space, and values are not
/// compressed.
fn large_log_config(disk: &SimDisk) -> Config {
    Config {
        wal_segment_bytes: 8 << 20,
        checkpoint_log_bytes: 100 << 10,
        compress_values: false,
        ..config(disk)
    }
}

fn count(node: &mut TestNode) -> usize {
    node.range(get_range("k", "l")).unwrap().kvs.len()
}

#[test]
fn a_full_disk_rejects_writes_until_space_is_freed() {
    let disk = SimDisk::new();
    let mut node = TestNode::with(large_log_config(&disk), disk.clone()).unwrap();
    node.grant(7, 60).unwrap();
    let keys = fill(&mut node);
    assert!(keys > 10);
    assert_eq!(errors(&mut node), ["trilith: no space left on the disk"]);
    for _ in 0..3 {
        node.advance(Duration::from_secs(5));
        assert_eq!(node.try_put(put("k0000", "x")).unwrap_err(), status::NO_SPACE);
        assert_eq!(node.grant(8, 60).unwrap_err(), status::NO_SPACE);
        let nested = op_txn(vec![], vec![op_put("a", "b")]);
        assert_eq!(node.txn(txn(vec![nested], vec![])).unwrap_err(), status::NO_SPACE);
        assert_eq!(count(&mut node), keys, "reads are served");
        assert_eq!(node.keep_alive(7).ttl, 60);
    }
    node.delete(delete("k0000", "")).unwrap();
    node.txn(txn(vec![op_delete("k0001", "")], vec![])).unwrap();
    node.revoke(7).unwrap();
    let revision = node.revision();
    node.compact(revision, false).unwrap();
    node.disk.set_limit(None);
    node.advance(Duration::from_secs(9));
    assert_eq!(errors(&mut node), [""; 0]);
    node.put("k0000", "again");
    assert_eq!(count(&mut node), keys - 1);
    let cut = node.disk.crash(node.disk.op_count(), Survivors::None);
    drop(node);
    let mut node = TestNode::with(large_log_config(&cut), cut.clone()).unwrap();
    assert_eq!(count(&mut node), keys - 1);
    let first = &node.range(get_range("k0000", "k0001")).unwrap().kvs[0];
    assert_eq!(text(&first.value), "again");
}

#[test]
fn acknowledged_writes_survive_power_cuts_on_a_full_disk() {
    let disk = SimDisk::new();
    let mut node = TestNode::with(large_log_config(&disk), disk.clone()).unwrap();
    let mut acknowledged = Vec::new();
    for round in 0..3 {
        let from = disk.op_count();
        disk.set_limit(Some(disk.used() + (32 << 10)));
        for n in 0..1500 {
            if node.try_put(put(&format!("k{round}-{n:04}"), &"v".repeat(2000))).is_err() {
                break;
            }
            acknowledged.push(disk.op_count());
            node.now += Duration::from_millis(1);
        }
        assert!(disk.op_count() > from, "round {round}");
        assert!(node.handle.is_disk_full(), "round {round}: the disk never filled up");
        disk.set_limit(None);
        node.advance(Duration::from_secs(9));
        assert!(!node.handle.is_disk_full());
    }
    let step = disk.op_count() / 60;
    for cut in (0..=disk.op_count()).step_by(step.max(1)) {
        let min_keys = acknowledged.iter().filter(|ops| **ops <= cut).count();
        let cut_disk = disk.crash(cut, Survivors::Random(cut as u64));
        let mut node = TestNode::with(large_log_config(&cut_disk), cut_disk.clone()).unwrap();
        let found = count(&mut node);
        assert!(found >= min_keys, "cut at {cut}: {found} of {min_keys}");
    }
}

#[test]
fn a_member_stopped_on_a_full_disk_restarts() {
    let disk = SimDisk::new();
    let mut node = TestNode::with(large_log_config(&disk), disk.clone()).unwrap();
    let keys = fill(&mut node) - 1;
    node.delete(delete("k0000", "")).unwrap();
    node.core.close(node.now).unwrap();
    let job = node.core.begin_last_checkpoint().expect("there are changes to checkpoint");
    node.core.finish_job(job.run()).unwrap();
    node.core.flush().unwrap();
    drop(node);
    disk.set_limit(None);
    let mut node = TestNode::with(large_log_config(&disk), disk.clone()).unwrap();
    assert_eq!(count(&mut node), keys);
    node.put("k", "v");
}

/// Proposals that no longer fit into the log do not prevent a clean stop with a last checkpoint, and no acknowledged
/// write is lost.
#[test]
fn a_member_stopped_with_a_full_log_writes_its_last_checkpoint() {
    let disk = SimDisk::new();
    let small_config = || Config { wal_segment_bytes: 64 << 10, ..config(&disk) };
    let mut node = TestNode::with(small_config(), disk.clone()).unwrap();
    node.put("k-acknowledged", "v");
    disk.set_limit(Some(disk.used() + (8 << 10)));
    let value = "v".repeat(50_000);
    let mut calls: Vec<_> =
        (0..20).map(|n| Box::pin(service::kv::put(&node.handle, put(&format!("k{n}"), &value)))).collect();
    calls.retain_mut(|call| node.poll(call.as_mut()).is_none());
    for _ in 0..20 {
        node.step().unwrap();
    }
    let before = calls.len();
    calls.retain_mut(|call| node.poll(call.as_mut()).is_none());
    let acknowledged = before - calls.len();
    assert!(!calls.is_empty(), "the log never filled up");
    node.core.close(node.now).unwrap();
    disk.set_limit(None);
    let job = node.core.begin_last_checkpoint().expect("there are changes to checkpoint");
    node.core.finish_job(job.run()).unwrap();
    node.core.flush().unwrap();
    let cut = disk.crash(disk.op_count(), Survivors::None);
    drop((calls, node));
    let mut node =
        TestNode::with(Config { wal_segment_bytes: 64 << 10, ..config(&cut) }, cut.clone()).unwrap();
    assert!(count(&mut node) > acknowledged);
    assert_eq!(node.get("k-acknowledged").unwrap(), "v");
}

/// If a checkpoint is slower than the writers, they wait, and memory stays within the budget.
#[test]
fn proposals_wait_for_the_memory_that_a_checkpoint_frees() {
    let disk = SimDisk::new();
    let budget = 16 << 20;
    let config = Config { memory_budget: budget, checkpoint_log_bytes: 1 << 20, ..config(&disk) };
    let mut node = TestNode::with(config, disk).unwrap();
    let (mut job, mut pending, mut acknowledged) = (None, Vec::new(), 0);
    node.put("small", "x");
    let started = node.now;
    for n in 0..200u32 {
        let value = "v".repeat(100_000);
        let mut call = Box::pin(service::kv::put(&node.handle, put(&format!("k{n:03}"), &value)));
        assert!(node.poll(call.as_mut()).is_none());
        pending.push(call);
        for _ in 0..4 {
            node.core.step(node.now).unwrap();
            job = job.or_else(|| node.core.begin_job(JobKind::Checkpoint).unwrap());
        }
        pending.retain_mut(|call| node.poll(call.as_mut()).is_none());
        acknowledged = n + 1 - pending.len() as u32;
        node.now += Duration::from_millis(1);
    }
    assert!(job.is_some() && (50..190).contains(&acknowledged), "{acknowledged} puts were acknowledged");
    // Reads do not wait.
    let handle = node.handle.clone();
    let call = service::kv::range(&handle, crate::messages::get("small"));
    let mut call = std::pin::pin!(call);
    let read = (0..10_000).find_map(|_| {
        node.core.step(node.now).unwrap();
        node.poll(call.as_mut())
    });
    assert!(matches!(read, Some(Ok(_))));
    node.core.finish_job(job.take().unwrap().run()).unwrap();
    for mut call in pending {
        node.run(call.as_mut()).unwrap();
    }
    assert!(node.now - started < Duration::from_secs(5), "no request timed out");
}

#[test]
fn the_reserve_makes_room_for_the_second_segment_of_the_log() {
    let disk = SimDisk::new();
    disk.set_limit(Some(15 << 20));
    let config = Config { compress_values: true, ..large_log_config(&disk) };
    let mut node = TestNode::with(config, disk.clone()).unwrap();

    // Two segments now fit beside the small reserve, but not beside the large one.
    disk.set_limit(Some(20 << 20));
    for _ in 0..200 {
        node.put("k", &"v".repeat(100_000));
        node.advance(Duration::from_millis(200));
    }
    assert!(!node.handle.is_disk_full());
}

#[test]
fn the_reserve_stays_if_it_is_too_small_for_the_second_segment() {
    let disk = SimDisk::new();
    disk.set_limit(Some(15 << 20));
    let config = Config { compress_values: true, ..large_log_config(&disk) };
    let mut node = TestNode::with(config, disk.clone()).unwrap();
    node.advance(Duration::from_secs(5));
    let held = disk.used();

    // The log asks for its next segment after a quarter of the first.
    for _ in 0..30 {
        node.put("k", &"v".repeat(100_000));
        node.advance(Duration::from_millis(200));
    }
    assert!(disk.used() >= held, "{} of {held}", disk.used());
}

#[test]
fn a_segment_with_one_entry_releases_the_one_before_it() {
    let mut node = TestNode::new();
    node.advance(Duration::from_secs(1));
    node.disk.set_limit(Some(node.disk.used()));

    // Each put takes more than half of a segment.
    for n in 0..6 {
        node.put(&format!("k{n}"), &"v".repeat(150_000));
        node.advance(Duration::from_secs(1));
    }
    assert_eq!(count(&mut node.kill()), 6);
}
