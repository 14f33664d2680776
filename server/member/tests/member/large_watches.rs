//! Watchers and revisions that are too large for memory.

use std::future::poll_fn;
use std::pin::pin;
use std::task::{Context, Waker};
use std::time::Duration;

use bytes::{Buf, Bytes};
use prost::Message;
use trilith_disk::sim::SimDisk;
use trilith_member::config::Config;
use trilith_member::service::{election, kv, lock};
use trilith_proto::etcdserverpb as pb;
use trilith_proto::mvccpb::Event;
use trilith_proto::v3electionpb::{LeaderRequest, LeaderResponse};
use trilith_proto::v3lockpb::{LockRequest, LockResponse};
use trilith_rpc::response::Pieces;
use trilith_rpc::scope::Scope;
use trilith_testkit::Rng;
use trilith_watch::{Delivery, Encoder, Payload, Stream, Transfer};

use crate::harness::{TestNode, config};
use crate::messages::{bytes, decode, delete, op_delete, op_put, put, text, txn};

/// More than a round of catching up reads.
const KEYS: usize = 2500;
const FRAGMENT_BYTES: usize = 20_000;

fn encoder(stream: &Stream) -> Encoder {
    stream.encoder(Default::default(), FRAGMENT_BYTES)
}

fn key(number: usize) -> String {
    format!("k{number:05}")
}

/// A member with [`KEYS`] keys, whose values are their names.
fn filled(memory: usize) -> TestNode {
    let disk = SimDisk::new();
    let config: Config = config(&disk);
    config.pools.watches.set_limit(memory);
    let mut node = TestNode::with(config, disk).unwrap();
    fill(&mut node);
    node
}

fn fill(node: &mut TestNode) {
    for first in (0..KEYS).step_by(125) {
        node.txn(txn((first..first + 125).map(|n| op_put(&key(n), &key(n))).collect(), vec![])).unwrap();
    }
}

fn watch(node: &TestNode, key: &str, end: &str, request: pb::WatchCreateRequest) -> Stream {
    let mut stream = node.handle.hub().open();
    stream.create(&pb::WatchCreateRequest { key: bytes(key), range_end: bytes(end), ..request }).unwrap();
    stream
}

fn from_last_revision(node: &TestNode) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { start_revision: node.revision(), prev_kv: true, ..Default::default() }
}

fn poll(node: &mut TestNode, stream: &mut Stream) -> Vec<Delivery> {
    node.run(poll_fn(|cx| stream.poll_deliveries(cx))).unwrap()
}

fn begin(node: &mut TestNode, stream: &mut Stream) -> Transfer {
    let delivery = poll(node, stream).remove(0);
    stream.transfer(&encoder(stream), delivery, Vec::new()).unwrap()
}

/// Runs up to `steps` steps of a transfer. Returns the output and the number of steps.
fn run(node: &mut TestNode, transfer: &mut Transfer, chunk_bytes: usize, steps: usize) -> (Vec<u8>, usize) {
    let (hub, mut output, mut taken) = (node.handle.hub(), Vec::new(), 0);
    while taken < steps && transfer.has_more().unwrap() {
        let chunk = node.run(hub.step(transfer, chunk_bytes)).unwrap();
        assert!(chunk.bytes.len() <= chunk_bytes);
        output.extend_from_slice(&chunk.bytes);
        taken += 1;
    }
    (output, taken)
}

fn responses(output: Vec<u8>) -> Vec<pb::WatchResponse> {
    let (mut output, mut responses) = (Bytes::from(output), Vec::new());
    while output.has_remaining() {
        assert_eq!(output.get_u8(), 0);
        let len = output.get_u32() as usize;
        responses.push(pb::WatchResponse::decode(output.split_to(len)).unwrap());
    }
    responses
}

/// Asserts that the events are the deletions of these keys, with their previous values.
fn assert_deletions(events: &[Event], numbers: std::ops::Range<usize>) {
    let describe = |event: &Event| {
        (event.r#type, text(&event.kv.as_ref().unwrap().key), text(&event.prev_kv.as_ref().unwrap().value))
    };
    assert!(events.iter().map(describe).eq(numbers.map(|n| (1, key(n), key(n)))));
}

#[test]
fn a_large_revision_is_one_response_that_outlasts_a_compaction() {
    let mut node = filled(1 << 20);
    node.delete(delete("k", "l")).unwrap();
    let mut stream = watch(&node, "k", "l", from_last_revision(&node));
    let mut transfer = begin(&mut node, &mut stream);
    let (start, _) = run(&mut node, &mut transfer, 999, 20);
    assert!(!start.is_empty() && transfer.unsent() > 0);
    assert!(node.handle.pools().watches.used() < 1000, "a paused transfer holds no events");

    node.put("k", "later");
    node.compact(node.revision(), true).unwrap();
    node.put("other", "");
    let responses = responses([start, run(&mut node, &mut transfer, 9999, usize::MAX).0].concat());
    assert_eq!(responses.len(), 1);
    assert_deletions(&responses[0].events, 0..KEYS);
    assert_eq!(poll(&mut node, &mut stream)[0].events(), 1, "the later put follows");
}

#[test]
fn a_long_delete_makes_only_the_watchers_of_its_keys_lag() {
    let mut node = filled(1 << 20);
    for first in (0..KEYS).step_by(125) {
        node.txn(txn((first..first + 125).map(|n| op_put(&key(KEYS + n), "")).collect(), vec![])).unwrap();
    }
    let last = key(2 * KEYS - 1);
    let _concerned = [("a", "k00001"), ("k01", "k02"), (&last, ""), ("\0", "\0")]
        .map(|(key, end)| watch(&node, key, end, Default::default()));
    let _others = [("a", "k00000"), ("k", ""), ("k05", "\0")]
        .map(|(key, end)| watch(&node, key, end, Default::default()));

    node.delete(delete("k", "l")).unwrap();
    assert_eq!(node.handle.hub().counts().lagging, 4);
}

#[test]
fn a_watcher_that_resumes_before_a_long_delete_of_other_keys_does_not_search_it() {
    let mut node = filled(1 << 20);
    for first in (0..KEYS).step_by(125) {
        node.txn(txn((first..first + 125).map(|n| op_put(&key(KEYS + n), "")).collect(), vec![])).unwrap();
    }
    // So many that the index does not rule the delete out at once.
    node.txn(txn((0..100).map(|n| op_put(&format!("m{n}"), "")).collect(), vec![])).unwrap();
    node.delete(delete("k", "l")).unwrap();
    let request = from_last_revision(&node);
    node.put("m0", "later");

    let mut other = watch(&node, "m", "n", request.clone());
    assert!(matches!(poll(&mut node, &mut other)[..], [Delivery { payload: Payload::Changes { .. }, .. }]));
    let mut concerned = watch(&node, "k01", "k02", request);
    assert!(matches!(
        poll(&mut node, &mut concerned)[..],
        [Delivery { payload: Payload::Stored { .. }, .. }]
    ));
}

#[test]
fn an_eviction_takes_compacted_history_from_transfers_and_queues_but_spares_current_history() {
    let mut node = filled(1 << 20);
    let slow_readers = node.handle.pools().budget().slow_readers().clone();
    node.delete(delete("k", "l")).unwrap();
    let mut sending = watch(&node, "k", "l", from_last_revision(&node));
    let mut transfer = begin(&mut node, &mut sending);
    let mut waiting = watch(&node, "k", "l", from_last_revision(&node));
    let deliveries = poll(&mut node, &mut waiting);
    waiting.give_back(deliveries);

    node.put("other", "");
    assert_eq!(slow_readers.evict_oldest(Duration::ZERO), 0);

    node.compact(node.revision(), true).unwrap();
    node.put("other", "");
    assert_eq!(slow_readers.evict_oldest(Duration::ZERO), 1);

    let hub = node.handle.hub();
    assert!(node.run(hub.step(&mut transfer, 999)).unwrap().bytes.is_empty());
    assert_eq!(transfer.has_more().unwrap_err().code, trilith_rpc::status::Code::Unavailable);

    let queued = poll(&mut node, &mut waiting).remove(0);
    assert!(waiting.transfer(&encoder(&waiting), queued, Vec::new()).is_none());
    assert!(matches!(poll(&mut node, &mut waiting)[0].payload, Payload::Compacted { .. }));
}

#[test]
fn a_full_disk_takes_compacted_history_from_a_paused_stream_before_puts_are_refused() {
    let disk = SimDisk::new();
    let config = Config { wal_segment_bytes: 1 << 20, ..config(&disk) };
    let mut node = TestNode::with(config, disk.clone()).unwrap();
    let mut rng = Rng::new(1);
    let mut overwrite = |node: &mut TestNode| {
        for number in 0..200 {
            let value = rng.bytes(100_000).into();
            node.try_put(pb::PutRequest { value, ..put(&format!("large{number}"), "") }).unwrap();
            if number % 10 == 0 {
                node.compact(node.revision(), true).unwrap();
                node.advance(Duration::from_secs(20));
            }
        }
    };
    overwrite(&mut node);
    fill(&mut node);
    node.delete(delete("k", "l")).unwrap();
    let mut stream = watch(&node, "k", "l", from_last_revision(&node));
    let deliveries = poll(&mut node, &mut stream);
    stream.give_back(deliveries);

    // There is no room for a second copy of the values.
    disk.set_limit(Some(disk.used() + (10 << 20)));
    overwrite(&mut node);

    let queued = poll(&mut node, &mut stream).remove(0);
    assert!(stream.transfer(&encoder(&stream), queued, Vec::new()).is_none());
    assert!(matches!(poll(&mut node, &mut stream)[0].payload, Payload::Compacted { .. }));
}

#[test]
fn a_shortage_does_not_expose_a_queued_large_revision_to_a_compaction() {
    let mut node = filled(1 << 20);
    node.delete(delete("k", "l")).unwrap();
    let mut stream = watch(&node, "k", "l", from_last_revision(&node));
    let deliveries = poll(&mut node, &mut stream);
    stream.give_back(deliveries);

    node.put("other", "");
    node.compact(node.revision(), true).unwrap();
    stream.shed_queue();

    let mut transfer = begin(&mut node, &mut stream);
    assert_deletions(&responses(run(&mut node, &mut transfer, 9999, usize::MAX).0)[0].events, 0..KEYS);
}

#[test]
fn many_streams_catch_up_in_the_queue_of_long_reads() {
    let mut node = filled(64 << 20);
    node.put("k", "new");
    let is_inline = |stream: &mut Stream| {
        let mut scope = Scope::new(1);
        scope.defers_long_reads = true;
        scope.enter(|| stream.poll_deliveries(&mut Context::from_waker(Waker::noop()))).is_ready()
    };

    let mut streams = [(); 100].map(|()| watch(&node, "k", "", from_last_revision(&node)));
    assert_eq!(streams.iter_mut().map(is_inline).filter(|is_inline| *is_inline).count(), 64);
    assert_eq!(poll(&mut node, &mut streams[99])[0].events(), 1);
    drop(streams);
    assert!(is_inline(&mut watch(&node, "k", "", from_last_revision(&node))));
}

#[test]
fn a_transfer_yields_the_bytes_of_the_encoder_at_any_chunk_size() {
    let mut node = filled(1 << 20);
    for (fragment, chunk_bytes, first) in [(false, 1, 0), (true, 7, 1), (true, 5000, 2), (false, 1 << 20, 3)]
    {
        let request = pb::WatchCreateRequest { prev_kv: true, fragment, ..Default::default() };
        let mut stream = watch(&node, &key(1), "l", request);
        let (first, large) = (first * 500, "v".repeat(chunk_bytes.min(3000) * 10));
        let deletion = op_delete(&key(first), &key(first + chunk_bytes.clamp(3, 400)));
        node.txn(txn(vec![deletion, op_put(&key(KEYS - 1), &large), op_put("l", "")], vec![])).unwrap();

        let delivery = poll(&mut node, &mut stream).remove(0);
        assert!(matches!(delivery.payload, Payload::Changes { .. }));
        let root = node.handle.root();
        assert!(encoder(&stream).delivery_within(&delivery, root.view(), 50).unwrap().is_none());
        let expected = encoder(&stream).delivery(&delivery, &root).unwrap();
        assert_eq!(expected.len() > 1, chunk_bytes == 5000);
        let mut transfer = stream.transfer(&encoder(&stream), delivery, Vec::new()).unwrap();
        let (output, _) = run(&mut node, &mut transfer, chunk_bytes, usize::MAX);
        assert!(
            output == expected.into_iter().flat_map(|response| response.0).collect::<Vec<u8>>(),
            "{chunk_bytes}"
        );
    }
}

#[test]
fn streams_share_large_pairs_but_each_gets_its_own_event() {
    let mut node = filled(1 << 20);
    let old = "o".repeat(10_000);
    node.put(&key(1), &old);
    // In the file the pair is compressed, so each read would give another buffer.
    node.core.flush().unwrap();
    node.step().unwrap();
    let handle = node.handle.clone();
    let mut streams = [true, true, false, true]
        .map(|prev_kv| watch(&node, &key(1), "", pb::WatchCreateRequest { prev_kv, ..Default::default() }));
    let large = "v".repeat(10_000);
    node.put(&key(1), &large);
    let mut encode = |node: &mut TestNode, stream: usize| {
        let (delivery, root) = (poll(node, &mut streams[stream]).remove(0), node.handle.root());
        let encoded = encoder(&streams[stream]).delivery_within(&delivery, root.view(), usize::MAX);
        Pieces::gather(encoded.unwrap().unwrap())
    };

    let mut outputs: Vec<_> = (0..3).map(|stream| encode(&mut node, stream)).collect();
    let request = pb::CompactionRequest { revision: node.revision(), physical: false };
    node.run(kv::compact(&handle, request)).unwrap();
    outputs.push(encode(&mut node, 3));

    assert!(outputs.iter().all(|pieces| pieces[1].as_ptr() == outputs[0][1].as_ptr()));
    assert_eq!(outputs[0][3].as_ptr(), outputs[1][3].as_ptr());
    for (pieces, previous) in outputs.iter().zip([Some(old.clone()), Some(old), None, None]) {
        let event = responses(pieces.concat()).remove(0).events.remove(0);
        assert_eq!(event.kv.unwrap().value, large);
        assert_eq!(event.prev_kv.map(|pair| pair.value), previous.map(Bytes::from));
    }
}

#[test]
fn a_watcher_reads_only_its_part_of_a_large_revision() {
    let mut node = filled(1 << 20);
    node.txn(txn((0..50).map(|n| op_put(&format!("m{n}"), "")).collect(), vec![])).unwrap();
    node.delete(delete("k", "l")).unwrap();
    let request = from_last_revision(&node);
    for (key, end) in [("a", ""), ("a", "k"), ("m1", ""), ("m4", "m5")] {
        let mut stream = watch(&node, key, end, request.clone());
        assert!(poll(&mut node, &mut stream).is_empty(), "{key}");
        assert_eq!(node.handle.hub().counts().lagging, 0);
    }

    // One step to begin and one to search. Reading the whole revision would take two more.
    let mut stream = watch(&node, "m", "n", request.clone());
    let mut transfer = begin(&mut node, &mut stream);
    assert_eq!(run(&mut node, &mut transfer, 1 << 20, usize::MAX), (Vec::new(), 2));

    let mut stream = watch(&node, &key(2400), &key(2410), request);
    let mut transfer = begin(&mut node, &mut stream);
    let (output, steps) = run(&mut node, &mut transfer, 1 << 20, usize::MAX);
    assert_deletions(&responses(output)[0].events, 2400..2410);
    assert_eq!(steps, 4);
}

#[test]
fn changes_that_are_compacted_before_their_transfer_end_the_watcher() {
    let mut node = TestNode::new();
    let mut stream = watch(&node, "k", "", Default::default());
    node.put("k", "1");
    node.put("k", "2");
    let mut deliveries = poll(&mut node, &mut stream);
    node.compact(node.revision(), true).unwrap();
    assert!(stream.transfer(&encoder(&stream), deliveries.remove(0), deliveries).is_none());
    let ended = poll(&mut node, &mut stream);
    assert!(matches!(ended[..], [Delivery { payload: Payload::Compacted { compact_revision: 3 }, .. }]));
}

#[test]
fn locks_and_observers_follow_a_large_revision() {
    let mut node = filled(64 << 10);
    let handle = node.handle.clone();
    node.grant(1, 3600).unwrap();
    node.put("k/first", "a");
    let mut observer = election::Observer::new(&handle, LeaderRequest { name: bytes("k") });
    let mut observe = |node: &mut TestNode| {
        let kv = decode::<LeaderResponse>(node.run(observer.next()).unwrap()).kv.unwrap();
        (text(&kv.key), kv.value.len())
    };
    assert_eq!(observe(&mut node), ("k/first".into(), 1));
    let mut waiter = pin!(lock::lock(&handle, LockRequest { name: bytes("k"), lease: 1 }));
    while handle.hub().counts().watchers < 2 {
        assert!(node.poll(waiter.as_mut()).is_none());
        node.step().unwrap();
    }

    // Neither value fits in the pool.
    node.put("k/first", &"b".repeat(100_000));
    node.put("k/first", &"c".repeat(100_001));
    node.txn(txn(vec![op_delete("k0", "l"), op_delete("k/first", "")], vec![])).unwrap();
    assert_eq!(decode::<LockResponse>(node.run(waiter).unwrap()).key, "k/1");
    let expected = [("k/first", 100_000), ("k/first", 100_001), ("k/1", 0)];
    assert_eq!(expected.map(|_| observe(&mut node)), expected.map(|(key, len)| (key.to_owned(), len)));
}

#[test]
fn a_compaction_ends_only_the_lagging_watchers_that_lose_an_event() {
    let mut node = filled(64 << 20);
    let from_now = from_last_revision(&node);
    let mut quiet = watch(&node, "quiet", "", from_now.clone());
    let mut affected = watch(&node, "other", "", from_now.clone());

    node.delete(delete("k", "l")).unwrap();
    for _ in 0..2 {
        node.put("other", "");
        node.compact(node.revision(), true).unwrap();
    }
    node.put("quiet", "");
    let mut late = watch(&node, "quiet", "", from_now);

    assert_eq!(poll(&mut node, &mut quiet)[0].events(), 1);
    for stream in [&mut affected, &mut late] {
        assert!(matches!(poll(&mut node, stream)[0].payload, Payload::Compacted { .. }));
    }
}

#[test]
fn a_response_ends_before_the_revision_that_would_make_it_too_long() {
    let mut node = TestNode::new();
    for (prefix, count) in [("a", 9), ("b", 35)] {
        for number in 0..count {
            node.put(&format!("{prefix}{number}"), &"v".repeat(100_000));
        }
    }
    node.delete(delete("a", "b")).unwrap();
    let request = from_last_revision(&node);
    node.delete(delete("b", "c")).unwrap();

    let mut stream = watch(&node, "a", "c", request);
    let mut transfer = begin(&mut node, &mut stream);
    let responses = responses(run(&mut node, &mut transfer, 1 << 20, usize::MAX).0);
    assert_eq!(Vec::from_iter(responses.iter().map(|response| response.events.len())), [9, 35]);
}

#[test]
fn the_last_fragment_of_a_revision_takes_no_later_revision_along() {
    let mut node = TestNode::new();
    for key in ["a1", "a2", "a3", "b"] {
        node.put(key, &"v".repeat(FRAGMENT_BYTES * 2 / 5));
    }
    node.delete(delete("a", "b")).unwrap();
    let request = pb::WatchCreateRequest { fragment: true, ..from_last_revision(&node) };
    node.delete(delete("b", "c")).unwrap();

    let mut stream = watch(&node, "a", "c", request);
    let mut transfer = begin(&mut node, &mut stream);
    let responses = responses(run(&mut node, &mut transfer, 1 << 20, usize::MAX).0);
    let shapes = responses.iter().map(|response| (response.events.len(), response.fragment));
    assert_eq!(Vec::from_iter(shapes), [(2, true), (1, false), (1, false)]);
}

#[test]
fn a_watcher_of_few_keys_skips_the_history_of_others() {
    let mut node = TestNode::new();
    node.txn(txn((0..128).map(|n| op_put(&format!("w/quiet/{n}"), "")).collect(), vec![])).unwrap();
    node.put("w/gone", "");
    node.delete(delete("w/gone", "")).unwrap();
    let start_revision = node.revision();
    // Each of these takes a whole round of catching up.
    for step in 0..8 {
        for first in (0..1000).step_by(125) {
            node.txn(txn((first..first + 125).map(|n| op_put(&key(n), "")).collect(), vec![])).unwrap();
        }
        node.put(&format!("w/{}", step % 2), "");
    }
    node.delete(delete("w/1", "")).unwrap();
    node.compact(start_revision, true).unwrap();

    let request = pb::WatchCreateRequest { start_revision, ..Default::default() };
    for (key, end, events) in [("w/gone", "", 1), ("w/0", "", 4), ("w/1", "", 5), ("w/", "w0", 10)] {
        let mut stream = watch(&node, key, end, request.clone());
        let first_round = poll(&mut node, &mut stream);
        assert_eq!(first_round.iter().map(Delivery::events).sum::<usize>(), events, "{key}");
    }

    // So does a transfer, which sends the events if they do not fit in memory.
    let mut stream = watch(&node, "w/", "w0", request);
    let mut transfer = begin(&mut node, &mut stream);
    let (output, steps) = run(&mut node, &mut transfer, 1 << 20, usize::MAX);
    assert_eq!(responses(output)[0].events.len(), 10);
    assert_eq!(steps, 3, "it begins, measures and sends");
}
