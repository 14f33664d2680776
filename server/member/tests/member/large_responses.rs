//! Responses that are built after their request, from a root, equal those that are built on the way.

use trilith_disk::sim::SimDisk;
use trilith_engine::StoreError;
use trilith_member::config::Config;
use trilith_member::service::{kv, lease};
use trilith_proto::etcdserverpb as pb;
use trilith_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use trilith_proto::etcdserverpb::request_op::Request as Op;
use trilith_rpc::response::Body;
use trilith_state::apply::chunked::{Extent, Outline};
use trilith_testkit::{Rng, seed};

use crate::harness::{TestNode, config};
use crate::messages::{
    decode, delete, get_range, inner_range, keys, op, op_get, op_put, op_txn, put, txn, whole,
};

fn node(change: impl FnOnce(Config) -> Config) -> TestNode {
    let disk = SimDisk::new();
    TestNode::with(change(config(&disk)), disk).unwrap()
}

fn run_txn(node: &mut TestNode, request: pb::TxnRequest) -> Result<Body, trilith_rpc::status::Status> {
    let handle = node.handle.clone();
    node.run(async move { kv::txn(&handle, request).await })
}

fn random_op(rng: &mut Rng, depth: usize) -> pb::RequestOp {
    let [key, end] = [(); 2].map(|()| format!("k{:02}", rng.below(40)));
    let end = if rng.one_in(3) { "" } else { &end };
    match rng.below(if depth < 2 { 8 } else { 7 }) {
        0..=2 => op(Op::RequestPut(pb::PutRequest { prev_kv: rng.one_in(2), ..put(&key, end) })),
        3 => op(Op::RequestDeleteRange(pb::DeleteRangeRequest {
            prev_kv: !rng.one_in(4),
            ..delete(&key, end)
        })),
        4..=6 => op(Op::RequestRange(pb::RangeRequest {
            limit: rng.below(4) as i64,
            revision: rng.below(8) as i64 / 7,
            sort_order: rng.below(3) as i32,
            sort_target: rng.below(5) as i32,
            keys_only: rng.one_in(4),
            count_only: rng.one_in(6),
            ..get_range(&key, end)
        })),
        _ => op_txn((0..rng.below(4)).map(|_| random_op(rng, depth + 1)).collect(), vec![]),
    }
}

#[test]
fn long_entries_give_the_same_responses_and_the_same_store() {
    let mut rng = Rng::new(seed(7));
    let mut usual = node(|config| config);
    let mut long = node(|config| Config { long_entry_bytes: 1, spill_bytes: 0, ..config });
    let mut streamed = 0;
    for _ in 0..400 {
        let request = txn((0..1 + rng.below(6)).map(|_| random_op(&mut rng, 0)).collect(), vec![]);
        let [expected, found] = [&mut usual, &mut long].map(|node| run_txn(node, request.clone()));
        assert!(!matches!(expected, Ok(Body::Parts(_))));
        streamed += usize::from(matches!(found, Ok(Body::Parts(_))));
        assert_eq!(found.map(|body| whole(body).0), expected.map(|body| whole(body).0), "{request:?}");
    }
    assert!(streamed > 100, "{streamed}");

    let everything = pb::DeleteRangeRequest { prev_kv: true, ..delete("k", "l") };
    let deleted = long.delete(everything.clone()).unwrap();
    assert!(deleted.prev_kvs.len() > 3);
    assert_eq!(deleted, usual.delete(everything).unwrap());
    let [long, usual] = [long.kill(), usual].map(|node| node.handle.root().view().hash_kv(0).unwrap());
    assert_eq!(long, usual);
}

#[test]
fn large_values_are_streamed_from_deletes_and_transactions() {
    let mut node = node(|config| config);
    let value = "v".repeat(400_000);
    (0..8).for_each(|n| drop(node.put(&format!("k{n}"), &value)));
    let chunked = |body: Body| {
        let Body::Parts(mut parts) = body else { panic!("the response is held in one piece") };
        let chunks: Vec<_> = std::iter::from_fn(|| parts.next()).map(Result::unwrap).collect();
        assert!(chunks.iter().all(|chunk| chunk.len() < 700_000));
        trilith_rpc::response::Response(chunks.concat().into())
    };

    let list = || op(Op::RequestRange(get_range("k", "l")));
    let read: pb::TxnResponse =
        decode(chunked(run_txn(&mut node, txn(vec![list(), list()], vec![])).unwrap()));
    assert_eq!([0, 1].map(|at| inner_range(&read, at).kvs.len()), [8, 8]);

    let request = txn(vec![list(), op_put("k9", ""), list()], vec![]);
    let written: pb::TxnResponse = decode(chunked(run_txn(&mut node, request).unwrap()));
    assert_eq!([0, 2].map(|at| inner_range(&written, at).kvs.len()), [8, 9]);

    // The response keeps its root, so a later compaction takes nothing from it.
    let call = kv::delete_range(&node.handle, pb::DeleteRangeRequest { prev_kv: true, ..delete("k", "k9") });
    let body = node.run(call).unwrap();
    node.put("later", "");
    let revision = node.revision();
    node.compact(revision, true).unwrap();
    let deleted: pb::DeleteRangeResponse = decode(chunked(body));
    assert_eq!((deleted.deleted, deleted.prev_kvs.len()), (8, 8));
    assert!(deleted.prev_kvs.iter().all(|pair| pair.value == value));
}

#[test]
fn a_sort_that_exceeds_its_memory_takes_several_passes() {
    // A batch holds 64 pairs.
    let mut nodes = [node(|config| Config { memory_budget: 64 << 10, ..config }), node(|config| config)];
    let mut rng = Rng::new(1);
    for _ in 0..12 {
        let first = rng.below(700);
        let puts = (first..first + 100).map(|n| op_put(&format!("k{n}"), &format!("{:020}", rng.below(50))));
        let request = txn(puts.collect(), vec![]);
        nodes.iter_mut().for_each(|node| drop(node.txn(request.clone()).unwrap()));
    }
    for target in [SortTarget::Key, SortTarget::Version, SortTarget::Mod, SortTarget::Value] {
        for (order, limit) in [(SortOrder::Descend, 0), (SortOrder::Ascend, 150), (SortOrder::Descend, 1)] {
            let (sort_target, sort_order) = (target.into(), order.into());
            let request = pb::RangeRequest { sort_target, sort_order, limit, ..get_range("k", "l") };
            let [passes, one_pass] = nodes.each_mut().map(|node| node.range(request.clone()).unwrap());
            assert!(one_pass.count > 400);
            assert_eq!((keys(&passes), passes.more), (keys(&one_pass), one_pass.more), "{request:?}");
        }
    }
}

#[test]
fn the_keys_of_a_large_lease_are_streamed() {
    let mut node = node(|config| Config { max_txn_ops: 3000, ..config });
    let handle = node.handle.clone();
    node.run(lease::grant(&handle, pb::LeaseGrantRequest { id: 5, ttl: 100 })).unwrap();
    let mut expected = Vec::new();
    // The second size ends exactly with a chunk.
    for count in [2047, 2048, 4500] {
        let new: Vec<_> = (expected.len()..count).map(|n| format!("k{n:05}")).collect();
        let puts = new.iter().map(|key| op(Op::RequestPut(pb::PutRequest { lease: 5, ..put(key, "") })));
        node.txn(txn(puts.collect(), vec![])).unwrap();
        expected.extend(new);

        let body =
            node.run(lease::time_to_live(&handle, pb::LeaseTimeToLiveRequest { id: 5, keys: true })).unwrap();
        assert_eq!(matches!(body, Body::Parts(_)), count >= 2048);
        let response: pb::LeaseTimeToLiveResponse = decode(body);
        assert!(response.keys == expected && response.granted_ttl == 100);
    }
}

/// Encodes a message whose first read found three items of nine bytes in all, and whose second read finds `items`.
fn second_read(items: &[&str], chunk_bytes: usize, cuts_items: bool) -> Result<Vec<u8>, StoreError> {
    let mut outline = Outline::new(|buf| buf.extend_from_slice(b"head"));
    outline.put_stored(0, Extent { items: 3, bytes: 9 });
    let (mut frame, mut sent) = (outline.framed().unwrap(), Vec::new());

    while frame.unsent() > 0 {
        let bytes = frame.next_chunk::<StoreError>(chunk_bytes, |next: &mut usize, chunk| {
            for item in items[*next..].iter().map(|item| item.as_bytes()) {
                let is_taken = match cuts_items {
                    true => chunk.put_part(|put| item.chunks(2).for_each(put))?,
                    false => chunk.put::<StoreError>(item.len(), |buf| {
                        buf.extend_from_slice(item);
                        Ok(())
                    })?,
                };
                if !is_taken {
                    return Ok(true);
                }
                *next += 1;
            }
            Ok(false)
        })?;
        assert!(!bytes.is_empty() && (!cuts_items || bytes.len() <= chunk_bytes));
        sent.extend(bytes);
    }
    Ok(sent)
}

#[test]
fn a_chunked_message_is_completed_only_if_it_has_the_announced_length() {
    for (chunk_bytes, cuts_items) in (1..20).flat_map(|bytes| [(bytes, false), (bytes, true)]) {
        let read = |items: &str| second_read(&Vec::from_iter(items.split(' ')), chunk_bytes, cuts_items);
        assert_eq!(read("a bcdef ghi").unwrap(), b"\0\0\0\0\x0dheadabcdefghi");
        for changed in ["a bcdef gh", "a bcdef ghij", "a bcdef", "a bcdefghi j", "a b c defghi"] {
            assert!(matches!(read(changed), Err(StoreError::Inconsistent(_))), "{changed}, {chunk_bytes}");
        }
    }
}

#[test]
fn the_writer_builds_no_large_responses_while_their_handlers_fall_behind() {
    let mut node = TestNode::new();
    node.put("large", &"v".repeat(500_000));
    let handle = node.handle.clone();
    let request = txn(vec![op_put("k", "v"), op_get("large")], vec![]);
    let mut calls = Vec::from_iter((0..20).map(|_| Box::pin(kv::txn(&handle, request.clone()))));
    assert!(calls.iter_mut().all(|call| node.poll(call.as_mut()).is_none()));
    for _ in 0..2 * calls.len() {
        node.step().unwrap();
    }

    let is_whole = |body: &Body| matches!(body, Body::Whole(_));
    let bodies = Vec::from_iter(calls.into_iter().map(|call| node.run(call).unwrap()));
    assert_eq!(bodies.iter().take_while(|body| is_whole(body)).count(), 9);
    assert_eq!(bodies.iter().filter(|body| is_whole(body)).count(), 9);
    assert!(is_whole(&node.run(kv::txn(&handle, request)).unwrap()), "the handlers have caught up");
}

#[test]
fn a_put_leaves_a_large_previous_value_to_its_handler() {
    let mut node = TestNode::new();
    let handle = node.handle.clone();
    let mut values = Vec::from_iter((0..21).map(|n| format!("{n:02}").repeat(250_000)));
    values.push(String::new());
    let first_revision = node.put("k", &values[0]).header.unwrap().revision;

    let swap =
        |value: &String| kv::put_in_parts(&handle, pb::PutRequest { prev_kv: true, ..put("k", value) });
    let mut calls = Vec::new();
    for value in &values[1..] {
        calls.push(swap(value));
        node.step().unwrap();
        node.step().unwrap();
    }

    let mut whole_responses = 0;
    for (n, call) in calls.into_iter().enumerate() {
        let body = node.run(call).unwrap();
        whole_responses += usize::from(matches!(body, Body::Whole(_)));
        let response: pb::PutResponse = decode(whole(body));
        let header = response.header.unwrap();
        assert_eq!(
            (header.revision, header.member_id),
            (first_revision + 1 + n as i64, handle.status().member_id)
        );
        assert!(response.prev_kv.unwrap().value == values[n]);
    }
    assert_eq!(whole_responses, 9);
}

#[test]
fn the_writer_builds_no_large_responses_while_it_is_behind_the_log() {
    let mut node = node(|config| Config { raft_tail_bytes: 64 << 10, ..config });
    node.put("large", &"v".repeat(10_000));
    let handle = node.handle.clone();
    let request = txn(vec![op_put("k", &"v".repeat(3000)), op_get("large")], vec![]);
    let mut calls = Vec::from_iter((0..40).map(|_| Box::pin(kv::txn(&handle, request.clone()))));
    assert!(calls.iter_mut().all(|call| node.poll(call.as_mut()).is_none()));

    let is_whole = |body: &Body| matches!(body, Body::Whole(_));
    let bodies = Vec::from_iter(calls.into_iter().map(|call| node.run(call).unwrap()));
    assert!(!is_whole(&bodies[0]));
    assert!(is_whole(&node.run(kv::txn(&handle, request)).unwrap()), "the writer has caught up");
}
