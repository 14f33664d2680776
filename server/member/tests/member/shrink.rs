//! The store's file shrinks on its own after data was deleted, and on request, while reads and writes go on.

use std::pin::pin;
use std::time::Duration;

use trilith_disk::sim::SimDisk;
use trilith_disk::{Disk, Open};
use trilith_member::config::Config;
use trilith_member::service;
use trilith_proto::etcdserverpb as pb;
use trilith_rpc::response::Response;
use trilith_testkit::Rng;

use crate::harness::{TestNode, config};
use crate::messages::{decode, delete, get_range};

const KEYS: usize = 700;
const VALUE_BYTES: usize = 16 << 10;

/// A member that does not compress values.
fn member() -> TestNode {
    let disk = SimDisk::new();
    TestNode::with(Config { compress_values: false, ..config(&disk) }, disk).unwrap()
}

fn value(n: usize) -> String {
    let mut rng = Rng::new(n as u64);
    (0..VALUE_BYTES).map(|_| char::from(b'!' + rng.below(90) as u8)).collect()
}

/// Fills the member, then deletes nine tenths of its data. Returns the size of the remaining values in bytes.
fn fill_and_delete(node: &mut TestNode) -> u64 {
    for n in 0..KEYS {
        node.put(&format!("k{n:05}"), &value(n));
    }
    node.advance(Duration::from_secs(6));
    assert!(node.handle.status().db_size > (KEYS * VALUE_BYTES) as u64);
    let mut remaining = 0;
    for n in 0..KEYS {
        if n % 10 == 0 {
            remaining += VALUE_BYTES as u64;
        } else {
            node.delete(delete(&format!("k{n:05}"), "")).unwrap();
        }
    }
    let revision = node.revision();
    node.compact(revision, true).unwrap();
    remaining
}

fn assert_content(node: &mut TestNode) {
    let found = node.range(get_range("k", "l")).unwrap();
    assert_eq!(found.kvs.len(), KEYS / 10);
    for (i, kv) in found.kvs.iter().enumerate() {
        assert_eq!(kv.key, format!("k{:05}", i * 10));
        assert_eq!(kv.value, value(i * 10));
    }
}

#[test]
fn the_file_shrinks_automatically_within_two_minutes() {
    let mut node = member();
    let remaining = fill_and_delete(&mut node);
    // A reader holds an old root for a while.
    let root = node.handle.root();
    let before = node.handle.status().db_size;
    for n in 0..60 {
        node.put("busy", &n.to_string());
        node.advance(Duration::from_millis(500));
    }
    assert!(root.view().revision() > 0);
    drop(root);
    for n in 0..90 {
        node.put("busy", &n.to_string());
        node.advance(Duration::from_secs(1));
    }
    let status = node.handle.status();
    println!("{before} bytes, now {} for {remaining}", status.db_size);
    // The store tolerates two MiB of free space.
    assert!(status.db_size < remaining * 13 / 10 + (2 << 20), "{} bytes for {remaining}", status.db_size);
    assert!(status.db_size_in_use <= status.db_size);
    assert_content(&mut node);

    // After a restart the free space is known at once.
    let mut node = node.restart();
    assert!(node.handle.status().db_size <= status.db_size);
    assert_content(&mut node);
}

#[test]
fn a_stalled_snapshot_pins_only_its_own_pages() {
    let mut node = member();
    // Overwrites everything and compacts the old values, several times. Returns the largest size of the file.
    let rewrite = |node: &mut TestNode, rounds: std::ops::Range<usize>| {
        let sizes = rounds.map(|round| {
            for n in 0..100 {
                node.put(&format!("k{n}"), &value(round * 100 + n));
            }
            let revision = node.revision();
            node.compact(revision, true).unwrap();
            node.advance(Duration::from_secs(6));
            node.handle.status().db_size
        });
        sizes.max().unwrap()
    };
    let baseline = rewrite(&mut node, 0..10);
    let (handle, in_use) = (node.handle.clone(), node.handle.status().db_size_in_use);
    let (mut stream, first) = node.run(async move {
        let mut stream = service::snapshot::begin(&handle, pb::SnapshotRequest {}).unwrap();
        let first = stream.next_part().await.unwrap();
        (stream, first)
    });
    let peak = rewrite(&mut node, 10..50);
    println!("{baseline} bytes, {peak} with a snapshot of {in_use}");
    assert!(peak <= baseline + in_use + in_use / 4, "{baseline} bytes, {peak} with a snapshot of {in_use}");

    let (mut remaining, mut chunk) = (0, first);
    while !chunk.is_empty() {
        remaining = chunk
            .into_iter()
            .map(Response::from)
            .map(decode::<pb::SnapshotResponse>)
            .last()
            .unwrap()
            .remaining_bytes;
        let next;
        (stream, next) = node.run(async move {
            let next = stream.next_part().await.unwrap();
            (stream, next)
        });
        chunk = next;
    }
    assert_eq!(remaining, 0, "the snapshot is complete");
}

/// Covers --bootstrap-defrag-threshold-megabytes.
#[test]
fn a_start_defragments_only_above_the_threshold() {
    let mut node = member();
    let remaining = fill_and_delete(&mut node);
    let mut node = node.restart();
    let (handle, before) = (node.handle.clone(), node.handle.status());
    let free = before.db_size - before.db_size_in_use;
    assert!(free > 5 << 20, "{before:?}");
    node.run(handle.defragment_if_it_frees(free + 1));
    assert_eq!(handle.status().db_size, before.db_size);
    let mut call = pin!(handle.defragment_if_it_frees(free));
    while node.poll(call.as_mut()).is_none() {
        node.advance(Duration::from_millis(1));
    }
    assert!(
        handle.status().db_size < remaining * 13 / 10 + (256 << 10),
        "{} bytes for {remaining}",
        handle.status().db_size
    );
    assert_content(&mut node);
}

#[test]
fn x13_defragment_shrinks_the_file_without_blocking_requests() {
    let mut node = member();
    let remaining = fill_and_delete(&mut node);
    let handle = node.handle.clone();
    let defragment = || service::maintenance::defragment(&handle, pb::DefragmentRequest {});
    let (mut first, mut second) = (pin!(defragment()), pin!(defragment()));
    let (mut responses, mut puts) = (Vec::new(), 0);
    while responses.len() < 2 {
        for call in [first.as_mut(), second.as_mut()].into_iter().skip(responses.len()) {
            match node.poll(call) {
                Some(response) => responses.push(response),
                None => break,
            }
        }
        node.put("busy", &puts.to_string());
        node.advance(Duration::from_millis(1));
        puts += 1;
        assert!(puts < 60_000, "the defragmentation does not end");
    }
    for response in responses {
        let response: pb::DefragmentResponse = decode(response.unwrap());
        assert_eq!(response.header, None, "H5");
    }
    let status = node.handle.status();
    // A quarter of a MiB allows for the puts made meanwhile.
    assert!(status.db_size < remaining * 13 / 10 + (256 << 10), "{} bytes for {remaining}", status.db_size);
    assert_content(&mut node);
}

fn file_has_secret(node: &TestNode) -> bool {
    let file = node.disk.open(&config(&node.disk).snap_dir().join("db"), Open::ReadOnly).unwrap();
    let mut bytes = vec![0; file.len().unwrap() as usize];
    file.read_exact_at(&mut bytes, 0).unwrap();
    String::from_utf8_lossy(&bytes).contains("SECRET")
}

/// A member with a dictionary that was trained on secrets.
fn with_secrets() -> TestNode {
    let (mut node, text) = (TestNode::new(), value(0).to_lowercase());
    let template: String =
        text.as_bytes().chunks(200).map(|part| format!("SECRET{}", part.escape_ascii())).collect();
    (0..300).for_each(|n| _ = node.put(&format!("SECRET/{n}"), &format!("{n}{template}")));
    node.advance(Duration::from_secs(60));
    node
}

fn remove_secrets(node: &mut TestNode) {
    node.delete(delete("SECRET/", "SECRET0")).unwrap();
    node.put("other", "x");
    node.compact(node.revision(), false).unwrap();
}

fn defragment(node: &mut TestNode) {
    let handle = node.handle.clone();
    let mut call = pin!(handle.defragment());
    while node.poll(call.as_mut()).transpose().unwrap().is_none() {
        node.advance(Duration::from_millis(1));
    }
}

#[test]
fn defragment_erases_what_a_running_compaction_removes() {
    let mut node = with_secrets();
    remove_secrets(&mut node);
    assert!(file_has_secret(&node));
    defragment(&mut node);
    assert!(!file_has_secret(&node));
}

#[test]
fn the_erasure_follows_the_end_of_a_stalled_reader() {
    for restarts in [false, true] {
        let mut node = with_secrets();
        let root = node.handle.root();
        remove_secrets(&mut node);
        defragment(&mut node);
        assert!(file_has_secret(&node));

        drop(root);
        let mut node = if restarts { node.restart() } else { node };
        node.advance(Duration::from_secs(60));
        assert!(!file_has_secret(&node), "restarts: {restarts}");
    }
}

#[test]
fn a_dictionary_outlives_its_samples_by_a_day_despite_restarts() {
    let mut node = with_secrets();
    remove_secrets(&mut node);
    node.advance(Duration::from_secs(60));

    for hours in [8, 16, 23, 24] {
        assert!(file_has_secret(&node), "before hour {hours}");
        let disk = node.disk.fork();
        let unix_ms = config(&disk).unix_ms + hours * 3_600_000;
        node = TestNode::with(Config { unix_ms, ..config(&disk) }, disk).unwrap();
        node.advance(Duration::from_secs(120));
    }
    assert!(!file_has_secret(&node));
}
