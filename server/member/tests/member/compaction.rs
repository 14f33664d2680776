//! Compaction while clients write: which revisions it removes, when a physical compaction responds, and how it slows
//! down on a slow machine.

use std::pin::pin;
use std::time::Duration;

use trilith_disk::sim::SimDisk;
use trilith_member::config::{Config, Retention};
use trilith_member::service;
use trilith_proto::etcdserverpb as pb;

use crate::harness::{TestNode, config};
use crate::messages::decode;

/// All revisions in the history, with their keys.
fn history(node: &TestNode) -> Vec<(i64, String)> {
    let root = node.handle.root();
    let changes = root.view().changes(0, i64::MAX).unwrap();
    let changes = changes.map(|change| change.unwrap());
    changes.map(|change| (change.revision.main, String::from_utf8(change.key.to_vec()).unwrap())).collect()
}

fn finished_compaction(node: &TestNode) -> i64 {
    node.handle.root().view().finished_compaction().unwrap()
}

/// Puts `revisions` values to 50 keys.
fn load(node: &mut TestNode, revisions: usize) -> i64 {
    for i in 0..revisions {
        node.put(&format!("key{}", i % 50), "value");
    }
    node.revision()
}

/// The part of a history that a compaction keeps, if there is no tombstone at `revision`.
fn kept(before: &[(i64, String)], revision: i64) -> Vec<(i64, String)> {
    let newer = |at: i64, key: &str| before.iter().any(|(r, k)| *r > at && *r <= revision && k == key);
    before.iter().filter(|(at, key)| *at > revision || !newer(*at, key)).cloned().collect()
}

#[test]
fn c3_a_physical_compaction_under_load_responds_after_the_removal() {
    let mut node = TestNode::new();
    // Simulates a machine on which each slice takes ten milliseconds.
    node.slice_time = Duration::from_millis(10);
    let revision = load(&mut node, 2000);
    let before = history(&node);
    let request = pb::CompactionRequest { revision, physical: true };
    let handle = node.handle.clone();
    let mut call = pin!(service::kv::compact(&handle, request));
    let (mut sizes, mut puts) = (Vec::new(), 0);
    let response = loop {
        if let Some(response) = node.poll(call.as_mut()) {
            break response;
        }
        assert!(finished_compaction(&node) < revision, "the compaction finished without a response");
        let size = history(&node).len();
        node.put("other", "value");
        puts += 1;
        sizes.push(size + 1 - history(&node).len());
        node.now += Duration::from_millis(10);
        assert!(puts < 10_000, "the compaction does not end");
    };
    let header = decode::<pb::CompactionResponse>(response.unwrap()).header.unwrap();
    assert_eq!((header.revision, finished_compaction(&node)), (revision, revision));
    let found: Vec<_> = history(&node).into_iter().filter(|(_, key)| key != "other").collect();
    assert_eq!(found, kept(&before, revision));
    // The first slices have the initial size, then they shrink.
    assert!(sizes.len() > 20, "{sizes:?}");
    assert!(sizes[sizes.len() / 2..].iter().all(|size| *size <= 100), "{sizes:?}");
    // Between two slices of 10 ms, requests have the core for a multiple of that time.
    let pauses = sizes.iter().filter(|size| **size == 0).count();
    assert!(pauses > sizes.len() / 2, "{sizes:?}");
}

/// Covers --compaction-batch-limit and --compaction-sleep-interval.
#[test]
fn batch_limit_and_sleep_interval_throttle_compaction() {
    let disk = SimDisk::new();
    let config = Config { compaction_batch: 100, compaction_pause: Duration::from_secs(1), ..config(&disk) };
    let mut node = TestNode::with(config, disk).unwrap();
    let revision = load(&mut node, 1000);
    node.compact(revision, false).unwrap();
    let mut seconds = 0;
    while finished_compaction(&node) < revision {
        let before = history(&node).len();
        node.advance(Duration::from_secs(1));
        let removed = before - history(&node).len();
        assert!(removed <= 300, "{removed} in a second: no more than a page beyond the limit");
        seconds += 1;
        assert!(seconds < 100, "the compaction does not end");
    }
    assert!(seconds >= 9, "{seconds}");
    assert_eq!(history(&node).len(), 50);
}

#[test]
fn consecutive_compactions_all_finish() {
    let mut node = TestNode::new();
    load(&mut node, 1000);
    let before = history(&node);
    let handle = node.handle.clone();
    let mut calls: Vec<_> = [300, 600, 900]
        .into_iter()
        .map(|revision| {
            let request = pb::CompactionRequest { revision, physical: true };
            Box::pin(service::kv::compact(&handle, request))
        })
        .collect();
    for call in &mut calls {
        // Proposes the compaction without waiting for it.
        assert!(node.poll(call.as_mut()).is_none());
    }
    for (call, revision) in calls.iter_mut().zip([300, 600, 900]) {
        let response = loop {
            if let Some(response) = node.poll(call.as_mut()) {
                break response;
            }
            node.now += Duration::from_millis(1);
            node.step().unwrap();
        };
        decode::<pb::CompactionResponse>(response.unwrap());
        assert!(finished_compaction(&node) >= revision);
    }
    assert_eq!(finished_compaction(&node), 900);
    assert_eq!(history(&node), kept(&before, 900));
}

#[test]
fn a_compaction_interrupted_at_any_slice_resumes_after_a_restart() {
    for slices in [0, 1, 2, 5, 9] {
        let mut node = TestNode::new();
        node.slice_time = Duration::from_millis(10);
        let revision = load(&mut node, 1500);
        let before = history(&node);
        node.compact(revision, false).unwrap();
        for _ in 0..slices {
            node.now += Duration::from_millis(200);
            node.step().unwrap();
        }
        // First a clean restart, whose checkpoint contains the unfinished compaction; then a kill.
        let mut node = node.restart().kill();
        for _ in 0..1000 {
            node.now += Duration::from_millis(200);
            node.step().unwrap();
        }
        assert_eq!(finished_compaction(&node), revision, "after {slices} slices");
        assert_eq!(history(&node), kept(&before, revision), "after {slices} slices");
    }
}

/// C7: automatic compaction.
#[test]
fn c7_auto_compaction() {
    let disk = SimDisk::new();
    let config_with = |retention| Config { retention, ..config(&disk.clone()) };
    let mut node = TestNode::with(config_with(Retention::Revisions(100)), disk.clone()).unwrap();
    let revision = load(&mut node, 300);
    node.advance(Duration::from_secs(299));
    assert_eq!(finished_compaction(&node), -1);
    node.advance(Duration::from_secs(10));
    assert_eq!((finished_compaction(&node), node.revision()), (revision - 100, revision));
    assert_eq!(history(&node).first().unwrap().0, revision - 149);
    drop(node);
    let disk = SimDisk::new();
    let config = Config { retention: Retention::Period(Duration::from_secs(100)), ..config(&disk) };
    let mut node = TestNode::with(config, disk).unwrap();
    let old = load(&mut node, 200);
    node.advance(Duration::from_secs(50));
    load(&mut node, 20);
    node.advance(Duration::from_secs(60));
    // The first sample was taken when the store was empty.
    assert!(finished_compaction(&node) <= 1, "{}", finished_compaction(&node));
    node.advance(Duration::from_secs(100));
    assert!((old..=old + 20).contains(&finished_compaction(&node)), "{}", finished_compaction(&node));
}
