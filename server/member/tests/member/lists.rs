//! Range responses that are too large to be built in one piece.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use trilith_disk::sim::SimDisk;
use trilith_disk::{Disk, slice};
use trilith_member::config::Config;
use trilith_member::service;
use trilith_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use trilith_proto::etcdserverpb::request_op::Request as Op;
use trilith_proto::etcdserverpb::{RangeRequest, RangeResponse, RequestOp};
use trilith_rpc::pool::Pool;
use trilith_rpc::response::{Body, Response};
use trilith_rpc::scope::Scope;
use trilith_state::apply::list;
use trilith_state::apply::range::{self, Budget, ReadError};
use trilith_testkit::{Rng, seed};

use crate::harness::TestNode;
use crate::messages::{decode, get_range, op_put, put, txn, whole};

/// The maximum size of a chunk without its last pair.
const MAX_CHUNK_BYTES: usize = (256 << 10) + 4096;
const MAX_VALUE_BYTES: usize = 40_000;

fn key(i: usize) -> String {
    format!("k{i:04}")
}

/// A member with a history and about 400 current keys, whose values are 7 MB in total. Some values are equal, others
/// share a prefix.
fn node(rng: &mut Rng) -> TestNode {
    let mut node = TestNode::new();
    node.grant(9, 600).unwrap();
    for _ in 0..800 {
        let key = key(rng.below(500));
        if rng.one_in(8) {
            node.delete(crate::messages::delete(&key, "")).unwrap();
            continue;
        }
        let len = rng.below(MAX_VALUE_BYTES);
        let prefixes = ["", "a", "the same beginning of all ", "the same beginning of all but one "];
        let mut value = prefixes[rng.below(4)].to_owned();
        if rng.below(4) > 0 {
            value += &format!("{}", rng.below(3));
            value += &"v".repeat(len);
        }
        let lease = if rng.one_in(3) { 9 } else { 0 };
        node.try_put(trilith_proto::etcdserverpb::PutRequest { lease, ..put(&key, &value) }).unwrap();
    }
    node
}

fn request(rng: &mut Rng, revision: i64) -> RangeRequest {
    let mut sometimes = |n: i64| if rng.one_in(3) { rng.below(n as usize) as i64 } else { 0 };
    let (limit, at) = (sometimes(500), sometimes(revision));
    let filters = [sometimes(revision), sometimes(revision), sometimes(revision), sometimes(revision)];
    let start = rng.below(100);
    let ends = [key(start + rng.below(500)), "\0".to_owned(), key(start + 450)];
    RangeRequest {
        key: key(start).into(),
        range_end: Bytes::from(ends[rng.below(3)].clone()),
        limit,
        revision: at,
        sort_order: rng.below(3) as i32,
        sort_target: rng.below(5) as i32,
        keys_only: rng.one_in(4),
        count_only: rng.one_in(16),
        min_mod_revision: filters[0] / 4,
        max_mod_revision: if filters[1] > 0 { revision - filters[1] / 4 } else { 0 },
        min_create_revision: filters[2] / 4,
        max_create_revision: if filters[3] > 0 { revision - filters[3] / 4 } else { 0 },
        serializable: true,
    }
}

#[test]
fn chunks_concatenate_to_the_unchunked_response() {
    let seed = seed(20_261_125);
    let mut rng = Rng::new(seed);
    let mut node = node(&mut rng);
    let revision = node.revision();
    let (mut chunked, mut max_bytes) = (0, 0);
    for n in 0..250 {
        let request = request(&mut rng, revision);
        let root = node.handle.root();
        let header = node.handle.header(revision, root.applied().1);
        let mut budget = Budget::UNLIMITED;
        let expected =
            Response::try_build(0, |buf| range::range(root.view(), &request, header, &mut budget, buf));
        let expected = expected.map_err(|error: ReadError| error.into());
        let (handle, sent) = (node.handle.clone(), request.clone());
        let response = node.run(async move { service::kv::range(&handle, sent).await });
        let response = match response {
            Ok(Body::Parts(mut chunks)) => {
                chunked += 1;
                let mut bytes = Vec::new();
                while let Some(chunk) = chunks.next() {
                    let chunk = chunk.unwrap();
                    assert!(
                        chunk.len() <= MAX_CHUNK_BYTES + MAX_VALUE_BYTES,
                        "seed {seed}, request {n}: {}",
                        chunk.len()
                    );
                    bytes.extend_from_slice(&chunk);
                }
                assert!(chunks.next().is_none());
                Ok(Response(bytes.into()))
            }
            other => other.map(whole),
        };
        max_bytes = max_bytes.max(response.as_ref().map_or(0, |reply| reply.0.len()));
        let same = response.as_ref().map(|reply| &reply.0) == expected.as_ref().map(|reply| &reply.0);
        assert!(same, "seed {seed}, request {n}: {request:?}");
    }
    assert!(chunked > 50 && max_bytes > 4 << 20, "{chunked} chunked responses, up to {max_bytes} bytes");
}

#[test]
fn a_chunked_range_stays_at_its_initial_revision() {
    let mut node = node(&mut Rng::new(5));
    let all = RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
    let before = node.range(all.clone()).unwrap();
    let (handle, sent) = (node.handle.clone(), all.clone());
    let Body::Parts(mut chunks) = node.run(async move { service::kv::range(&handle, sent).await }).unwrap()
    else {
        panic!("7 MB must be chunked")
    };
    let mut bytes = chunks.next().unwrap().unwrap().to_vec();
    let revision = node.revision();
    for i in 0..500 {
        node.put(&key(i), "new");
    }
    node.compact(revision + 400, true).unwrap();
    node.advance(std::time::Duration::from_secs(20));
    while let Some(chunk) = chunks.next() {
        bytes.extend_from_slice(&chunk.unwrap());
    }
    assert_eq!(decode::<RangeResponse>(Response(bytes.into())), before);
    assert_ne!(node.range(all).unwrap(), before);
}

#[test]
fn a_chunked_range_over_a_damaged_value_ends_with_an_error() {
    let mut rng = Rng::new(77);
    // Without compression, the value can be found in the file.
    let disk = SimDisk::new();
    let config = Config { compress_values: false, ..crate::harness::config(&disk) };
    let mut node = TestNode::with(config, disk).unwrap();
    let mut needle = String::new();
    for i in 0..200 {
        let value: String = (0..10_000).map(|_| char::from(b' ' + rng.below(95) as u8)).collect();
        node.put(&key(i), &value);
        if i == 190 {
            needle = value[5000..5100].to_owned();
        }
    }
    // After a restart, the values are read from the disk.
    let mut node = node.restart();
    let path = std::path::Path::new("data/member/snap/db");
    let file = node.disk.open(path, trilith_disk::Open::Existing).unwrap();
    let mut bytes = vec![0; file.len().unwrap() as usize];
    file.read_exact_at(&mut bytes, 0).unwrap();
    let at = bytes.windows(needle.len()).position(|window| window == needle.as_bytes());
    let all = RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
    let handle = node.handle.clone();
    let Body::Parts(mut chunks) = node.run(async move { service::kv::range(&handle, all).await }).unwrap()
    else {
        panic!("2 MB must be chunked")
    };
    node.disk.corrupt(path, at.unwrap() as u64, 1).unwrap();
    let (mut received, mut error) = (0, None);
    while let Some(chunk) = chunks.next() {
        match chunk {
            Ok(chunk) => received += chunk.len(),
            Err(status) => error = Some(status),
        }
    }
    let error = error.unwrap().to_string();
    assert!(
        error.contains("checksum") && received > 1 << 20 && received < 1_910_000,
        "{received} bytes, then: {error}"
    );
}

/// Reads a range as a long read does. Also returns its work, in bytes of a slice.
fn measured(node: &TestNode, request: &RangeRequest, memory: &Arc<Pool>) -> (RangeResponse, usize) {
    let slices = Rc::new(Cell::new(0));
    let counter = Rc::clone(&slices);
    let may_continue = move || counter.replace(counter.get() + 1) < usize::MAX;
    slice::run(may_continue, || {
        let body =
            list::respond_within(node.handle.root(), request.clone(), Default::default(), Some(memory));
        assert!(memory.used() <= memory.limit() / 2);
        let response = decode(whole(body.unwrap()));
        assert_eq!(memory.used(), 0);

        let last = slices.get();
        let unused = (0..).step_by(1024).find(|_| slice::spend(1024) && slices.get() > last).unwrap();
        (response, slices.get() * slice::SLICE_BYTES - unused)
    })
}

#[test]
fn sorts_equal_a_stable_sort_with_any_amount_of_memory() {
    let (mut node, mut rng) = (TestNode::new(), Rng::new(seed(3)));
    let words = ["", "\0", "a", "nineteen characters", "a word that is longer than a block of 32 bytes"];
    for _ in 0..30 {
        let first = rng.below(1500);
        let puts = (first..first + 100).map(|n| {
            let value: String = (0..rng.below(6)).map(|_| words[rng.below(5)]).collect();
            op_put(&(key(n) + &"k".repeat(if n % 97 == 0 { 1100 } else { 0 })), &value)
        });
        node.txn(txn(puts.collect(), vec![])).unwrap();
    }

    let (revision, pools) = (node.revision(), [Pool::new(64 << 10), Pool::new(1 << 30)]);
    for _ in 0..60 {
        let (sort_order, sort_target) = (1 + rng.below(2) as i32, rng.below(8).min(4) as i32);
        let random = RangeRequest { range_end: "l".into(), count_only: false, ..request(&mut rng, revision) };
        let sorted = RangeRequest { sort_order, sort_target, ..random.clone() };
        let plain = RangeRequest { sort_order: 0, sort_target: 0, limit: 0, keys_only: false, ..random };

        let mut expected = measured(&node, &plain, &pools[1]).0;
        expected.kvs.sort_by(|a, b| {
            let (a, b) = if sorted.sort_order() == SortOrder::Descend { (b, a) } else { (a, b) };
            match sorted.sort_target() {
                SortTarget::Key => a.key.cmp(&b.key),
                SortTarget::Version => a.version.cmp(&b.version),
                SortTarget::Create => a.create_revision.cmp(&b.create_revision),
                SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
                SortTarget::Value => a.value.cmp(&b.value),
            }
        });
        expected.more = (1..expected.kvs.len()).contains(&(sorted.limit as usize));
        expected.kvs.truncate(if expected.more { sorted.limit as usize } else { usize::MAX });
        expected.kvs.iter_mut().filter(|_| sorted.keys_only).for_each(|pair| pair.value.clear());
        for pool in &pools {
            assert!(measured(&node, &sorted, pool).0 == expected, "{sorted:?} in {} bytes", pool.limit());
        }
    }
}

#[test]
fn a_sort_reads_no_more_than_it_needs() {
    let (mut node, mut rng) = (TestNode::new(), Rng::new(4));
    for first in (0..3000).step_by(100) {
        let puts = (first..first + 100).map(|n| op_put(&key(n), &format!("{:01000}", rng.below(1 << 30))));
        node.txn(txn(puts.collect(), vec![])).unwrap();
    }
    let cost = |target: SortTarget, limit, memory| {
        let (sort_target, sort_order) = (target.into(), SortOrder::Descend.into());
        let request = RangeRequest { sort_target, sort_order, limit, keys_only: true, ..get_range("k", "l") };
        measured(&node, &request, &Pool::new(memory)).1
    };

    // The first read fills the cache.
    cost(SortTarget::Value, 1, 1 << 30);
    let values_once = cost(SortTarget::Value, 1, 1 << 30);
    assert!((3_000_000..6_000_000).contains(&values_once), "{values_once}");
    assert!(cost(SortTarget::Value, 0, 1 << 30) < values_once * 3 / 2);
    assert!(cost(SortTarget::Value, 0, 256 << 10) > values_once * 3, "little memory takes several passes");
    assert!(cost(SortTarget::Mod, 0, 1 << 30) < values_once / 3);

    // The first count sums the dirty nodes.
    cost(SortTarget::Key, 1, 1 << 30);
    assert!(cost(SortTarget::Key, 1, 1 << 30) < 10 * 4096);
}

#[test]
fn a_paused_sort_is_charged_for_the_values_that_it_keeps_and_keeps_none_beyond_the_budget() {
    const VALUE_BYTES: usize = 128 << 10;
    const KEYS: usize = 3 * slice::SLICE_BYTES / VALUE_BYTES;
    let mut node = TestNode::new();
    // Half of the values differ only at their end.
    let value = |n: usize| format!("{}{}{}", n % 2 * n, "v".repeat(VALUE_BYTES), n * 37 % 20);
    for n in 0..KEYS {
        node.txn(txn(vec![op_put(&key(n), &value(n))], vec![])).unwrap();
    }
    let mut expected = Vec::from_iter(0..KEYS);
    expected.sort_by_cached_key(|n| value(*n));

    for (budget, limit, kept_values) in [(1 << 30, KEYS, 1), (VALUE_BYTES, KEYS, 0), (VALUE_BYTES, 9, 0)] {
        let (memory, peak) = (Pool::new(budget), Rc::new(Cell::new(0)));
        let (pool, seen) = (Arc::clone(&memory), Rc::clone(&peak));
        let pause = move || {
            seen.set(pool.used().max(seen.get()));
            true
        };
        let (sort_target, sort_order) = (SortTarget::Value.into(), SortOrder::Ascend.into());
        let request = RangeRequest {
            sort_target,
            sort_order,
            limit: limit as i64,
            keys_only: true,
            ..get_range("k", "l")
        };
        let read = || list::respond_within(node.handle.root(), request, Default::default(), Some(&memory));
        let response: RangeResponse = decode(whole(slice::run(pause, read).unwrap()));

        assert!(response.kvs.into_iter().map(|pair| pair.key).eq(expected[..limit].iter().map(|n| key(*n))));
        assert!(peak.get() > 0);
        assert_eq!((peak.get() / VALUE_BYTES, memory.used()), (kept_values, 0));
    }
}

#[test]
fn a_long_read_needs_no_memory_in_advance_and_builds_only_what_fits() {
    let mut node = TestNode::new();
    for first in (0..2000).step_by(100) {
        node.txn(txn((first..first + 100).map(|n| op_put(&key(n), "v")).collect(), vec![])).unwrap();
    }
    let (handle, all) = (node.handle.clone(), get_range("k", "l"));
    let mut read = |request: &RangeRequest, in_txn: bool| {
        let (handle, request, mut scope) = (handle.clone(), request.clone(), Scope::new(1));
        scope.defers_long_reads = true;
        let mut read = Box::pin(async move {
            match in_txn {
                true => {
                    service::kv::txn(
                        &handle,
                        txn(vec![RequestOp { request: Some(Op::RequestRange(request)) }], vec![]),
                    )
                    .await
                }
                false => service::kv::range(&handle, request).await,
            }
        });
        let body = node.run(std::future::poll_fn(move |cx| {
            let polled = scope.enter(|| read.as_mut().poll(cx));
            assert!(!scope.is_in_long_read, "the read waits for a reservation");
            polled
        }));
        (matches!(body, Ok(Body::Whole(_))), body.unwrap().into_whole().unwrap().0)
    };

    let (budget, keys) = (handle.pools().budget(), RangeRequest { keys_only: true, ..all.clone() });
    for (request, in_txn) in [(&all, false), (&keys, false), (&all, true)] {
        let (is_whole, response) = read(request, in_txn);
        let _others = budget.charge(budget.limit() / 2);
        assert!(is_whole && read(request, in_txn) == (false, response));
    }

    // Keys that fit are found once. The first read fills the cache.
    let [_, once, twice] = [1 << 30, 1 << 30, 0].map(|memory| measured(&node, &keys, &Pool::new(memory)).1);
    assert!(once < twice * 2 / 3, "{once} and {twice}");
}
