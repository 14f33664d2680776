//! What the quota counts, and how large the file becomes, under updates and compactions.

use std::time::Duration;

use trilith_disk::sim::SimDisk;
use trilith_disk::{Disk, Open};
use trilith_member::config::Config;
use trilith_proto::etcdserverpb as pb;
use trilith_rpc::status;
use trilith_state::apply::quota::Quota;
use trilith_testkit::Rng;

use crate::harness::{TestNode, config};
use crate::messages::{op_put, put, txn};

const MIB: u64 = 1 << 20;

fn with_quota(bytes: u64, change: impl FnOnce(&mut Config)) -> TestNode {
    let disk = SimDisk::new();
    let mut config = Config { quota: Quota::new(bytes as i64), ..config(&disk) };
    (config.wal_segment_bytes, config.checkpoint_log_bytes) = (8 << 20, 64 << 20);
    change(&mut config);
    TestNode::with(config, disk).unwrap()
}

fn file_bytes(node: &TestNode) -> u64 {
    node.disk.open("data/member/snap/db".as_ref(), Open::ReadOnly).unwrap().len().unwrap()
}

/// Each of these pairs takes 150 bytes in etcd.
fn put_small(node: &mut TestNode, numbers: impl Iterator<Item = u64>) {
    let put = |number| op_put(&format!("{:016x}", Rng::new(number).next()).repeat(6), "10.0.0.1:80");
    node.txn(txn(numbers.map(put).collect(), vec![])).unwrap();
}

/// Puts 64 KiB that do not compress. Returns whether the quota allowed it.
fn put_large(node: &mut TestNode, number: u64) -> bool {
    let mut request = put(&number.to_string(), "");
    request.value = Rng::new(number).bytes(64 << 10).into();
    node.try_put(request).inspect_err(|refusal| assert_eq!(*refusal, status::NO_SPACE)).is_ok()
}

#[test]
fn copy_on_write_takes_none_of_the_quota_and_little_of_the_file() {
    // etcd has 5.7 MiB of pairs. With the index, this file has 13 MiB.
    let mut node = with_quota(7 * MIB, |_| {});
    // Slices of the intended duration keep their size.
    node.slice_time = Duration::from_micros(250);
    (0..400).for_each(|i| put_small(&mut node, i * 100..(i + 1) * 100));

    for round in 0..3 {
        node.advance(Duration::from_secs(2));
        // These updates, and then the compaction, change nearly every page.
        (0..20).for_each(|i| put_small(&mut node, (0..100).map(|j| (i * 100 + j) * 20 + round)));
        let revision = node.revision();
        node.compact(revision, true).unwrap();
        node.advance(Duration::from_secs(2));

        assert!(node.handle.status().db_size < 6 * MIB + MIB / 4, "{:?}", node.handle.status());
        assert!(file_bytes(&node) < 19 * MIB, "{} bytes", file_bytes(&node));
    }
}

#[test]
fn writes_may_use_the_space_that_a_slow_compaction_will_free() {
    let mut node = with_quota(2 * MIB, |config| {
        (config.compaction_batch, config.compaction_pause) = (1, Duration::from_secs(3600));
    });
    (0..120).for_each(|_| put_small(&mut node, 0..100));
    node.advance(Duration::from_secs(2));
    let revision = node.revision();
    node.compact(revision, false).unwrap();

    // These alone fill the quota.
    assert_eq!((0..100).take_while(|number| put_large(&mut node, *number)).count(), 31);
}

#[test]
fn only_a_burst_exceeds_the_quota() {
    for (pause, accepted) in [(Duration::from_millis(200), 47), (Duration::ZERO, 63)] {
        let mut node = with_quota(3 * MIB, |_| {});
        let puts = (0..100).take_while(|number| {
            node.advance(pause);
            put_large(&mut node, *number)
        });
        assert_eq!(puts.count(), accepted, "{pause:?}");
    }
}

#[test]
fn values_that_compress_fit_however_fast_they_arrive() {
    let mut node = with_quota(MIB, |_| {});
    node.txn(txn(vec![op_put("first", &"v".repeat(900 << 10))], vec![])).unwrap();
    for number in 0..40 {
        node.put(&number.to_string(), &"v".repeat(200 << 10));
    }
}

#[test]
fn a_leader_near_the_quota_trains_on_the_values_that_it_has_now() {
    let mut node = with_quota(10 * MIB, |_| {});
    let mut rng = Rng::new(1);
    // The first training sees only these values, and gains nothing.
    assert!((0..70).all(|number| put_large(&mut node, number)));
    node.advance(Duration::from_secs(5));

    // Without a dictionary, these shrink only by half, and exceed the quota. They are too few for another training.
    let common: Vec<u8> = rng.bytes(4000).iter().map(|byte| b'a' + byte % 16).collect();
    for number in 0..3500 {
        let value = [&common[..], &rng.bytes(20)].concat().into();
        node.try_put(pb::PutRequest { value, ..put(&format!("document/{number}"), "") }).unwrap();
        node.advance(Duration::from_millis(20));
    }
}
