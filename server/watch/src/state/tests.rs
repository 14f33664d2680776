//! Tests of the hub's state.

use bytes::Bytes;
use trilith_engine::Revision;

use super::rounds::{CANDIDATES_MAX, Work};
use super::*;
use crate::catchup::{Advance, RoundResult};

fn request(key: &'static str, end: &'static [u8]) -> WatchCreateRequest {
    WatchCreateRequest {
        key: Bytes::from_static(key.as_bytes()),
        range_end: Bytes::from_static(end),
        ..WatchCreateRequest::default()
    }
}

fn change(main: i64, sub: i64, key: &'static str, bytes: usize) -> Change {
    let kv = Bytes::from(vec![0; bytes]);
    Change { revision: Revision { main, sub }, deleted: false, key: Bytes::from_static(key.as_bytes()), kv }
}

fn deliveries(state: &mut State, stream: u64) -> Vec<(i64, String)> {
    let Work::Deliveries(deliveries) = state.take_work(stream, Waker::noop()) else { return vec![] };
    describe(deliveries)
}

fn describe(deliveries: Vec<Delivery>) -> Vec<(i64, String)> {
    let text = |delivery: Delivery| match delivery.payload {
        Payload::Changes { revision, changes } => {
            let subs: Vec<_> = changes.iter().map(|c| c.revision.sub.to_string()).collect();
            (delivery.watch_id, format!("{revision}:{}", subs.join(",")))
        }
        Payload::Stored { span, .. } => (delivery.watch_id, format!("stored {}", span.first.main)),
        Payload::Progress { revision } => (delivery.watch_id, format!("progress {revision}")),
        Payload::Compacted { compact_revision } => {
            (delivery.watch_id, format!("compacted {compact_revision}"))
        }
    };
    deliveries.into_iter().map(text).collect()
}

#[test]
fn w1_ids_count_from_zero_and_skip_used_ids() {
    let mut state = State::new(1, Pool::new(1 << 30));
    let stream = state.open();
    let mut id = |wanted: i64| {
        let request = WatchCreateRequest { watch_id: wanted, ..request("k", b"") };
        state.create(stream, &request, 1).map(|created| created.watch_id).map_err(|refused| refused.reason)
    };
    assert_eq!([id(0), id(1), id(2), id(0), id(7), id(0)], [0, 1, 2, 3, 7, 4].map(Ok));
    assert_eq!(id(7), Err("mvcc: duplicate watch ID provided on the WatchStream"));
    // Ids are per stream.
    let other = state.open();
    assert_eq!(state.create(other, &request("k", b""), 1).unwrap().watch_id, 0);
}

#[test]
fn w2_w3_invalid_ranges_and_start_revisions_are_refused() {
    let mut state = State::new(5, Pool::new(1 << 30));
    let stream = state.open();
    for (key, end, start, reason) in [
        ("b", &b"a"[..], 0, "mvcc: watcher range is empty"),
        ("b", b"b", 0, "mvcc: watcher range is empty"),
        ("b", b"", -1, "etcdserver: mvcc: required revision has been compacted"),
    ] {
        let request = WatchCreateRequest { start_revision: start, ..request(key, end) };
        assert_eq!(state.create(stream, &request, 5), Err(Refused { reason, revision: 5 }));
    }
    // An empty key is the smallest one, a zero byte as the end is no end.
    state.create(stream, &request("", b"\0"), 5).unwrap();
    state.create(stream, &request("", b""), 5).unwrap();
    state.publish(&mut [change(6, 0, "x", 0), change(6, 1, "\0", 0)]);
    assert_eq!(deliveries(&mut state, stream), [(0, "6:0,1".to_owned()), (1, "6:1".to_owned())]);
}

#[test]
fn w4_a_start_in_the_future_waits_for_its_revision() {
    let mut state = State::new(5, Pool::new(1 << 30));
    let stream = state.open();
    let request = WatchCreateRequest { start_revision: 8, ..request("k", b"") };
    state.create(stream, &request, 5).unwrap();
    state.request_progress(stream);
    for revision in 6..10 {
        state.publish(&mut [change(revision, 0, "k", 0)]);
    }
    // W18: no progress for a watcher that has not begun.
    assert_eq!(deliveries(&mut state, stream), [(0, "8:0".to_owned()), (0, "9:0".to_owned())]);
    state.request_progress(stream);
    assert_eq!(deliveries(&mut state, stream), [(-1, "progress 9".to_owned())]);
}

#[test]
fn w15_filters() {
    let mut state = State::new(5, Pool::new(1 << 30));
    let stream = state.open();
    for filters in [vec![0], vec![1], vec![0, 1], vec![77]] {
        let request = WatchCreateRequest { filters, ..request("k", b"") };
        state.create(stream, &request, 5).unwrap();
    }
    state.publish(&mut [change(6, 0, "k", 0), Change { deleted: true, ..change(7, 0, "k", 0) }]);
    let mut got = deliveries(&mut state, stream);
    got.sort();
    let seen = |watcher: i64, revision: &str| (watcher, format!("{revision}:0"));
    assert_eq!(got, [seen(0, "7"), seen(1, "6"), seen(3, "6"), seen(3, "7")]);
}

#[test]
fn w17_w18_progress() {
    let mut state = State::new(5, Pool::new(1 << 30));
    let stream = state.open();
    state.request_progress(stream);
    assert_eq!(deliveries(&mut state, stream), [], "no watchers, no answer");
    let notify = WatchCreateRequest { progress_notify: true, ..request("k", b"") };
    state.create(stream, &notify, 5).unwrap();
    state.create(stream, &request("k", b""), 5).unwrap();
    state.tick_progress(stream);
    assert_eq!(deliveries(&mut state, stream), [(0, "progress 5".to_owned())]);
    state.publish(&mut [change(6, 0, "k", 0)]);
    state.tick_progress(stream);
    let got = deliveries(&mut state, stream);
    assert_eq!(
        got,
        [(0, "6:0".to_owned()), (1, "6:0".to_owned())],
        "an event replaces the progress response"
    );
    state.publish(&mut [change(7, 0, "other", 0)]);
    state.tick_progress(stream);
    assert_eq!(deliveries(&mut state, stream), [(0, "progress 7".to_owned())]);
    // One watcher that lags keeps the whole stream quiet.
    let past = WatchCreateRequest { start_revision: 2, ..request("z", b"") };
    state.create(stream, &past, 7).unwrap();
    state.request_progress(stream);
    assert_eq!(deliveries(&mut state, stream), []);
}

#[test]
fn a_full_queue_makes_watchers_lag_at_a_whole_revision() {
    const QUEUE_BYTES_MAX: usize = 1 << 20;
    let mut state = State::new(1, Pool::new(32 * QUEUE_BYTES_MAX));
    let stream = state.open();
    state.create(stream, &request("a", b"z"), 1).unwrap();
    let half = QUEUE_BYTES_MAX / 2;
    state.publish(&mut [change(2, 0, "k", half)]);
    state.publish(&mut [change(3, 0, "k", half / 2), change(3, 1, "l", half / 2)]);
    state.publish(&mut [change(4, 0, "k", 1)]);
    assert_eq!(deliveries(&mut state, stream), [(0, "2:0".to_owned())]);
    let Work::Round(round) = state.take_work(stream, Waker::noop()) else { panic!("not lagging") };
    assert!(format!("{round:?}").contains("next: 3"), "{round:?}");
    // A single put is let through an empty queue.
    let other = state.open();
    state.create(other, &request("k", b""), 4).unwrap();
    state.publish(&mut [change(5, 0, "k", 2 * QUEUE_BYTES_MAX)]);
    assert_eq!(deliveries(&mut state, other), [(0, "5:0".to_owned())]);
}

#[test]
fn with_enough_memory_a_batch_of_large_objects_is_queued() {
    let mut state = State::new(1, Pool::new(1 << 30));
    let stream = state.open();
    state.create(stream, &request("k", b""), 1).unwrap();
    state.publish(&mut Vec::from_iter((2..802).map(|main| change(main, 0, "k", 10_000))));
    assert_eq!((state.counts().lagging, state.counts().queued), (0, 800));
    state.publish(&mut Vec::from_iter((802..902).map(|main| change(main, 0, "k", 10_000))));
    assert_eq!(state.counts().lagging, 1);
}

#[test]
fn canceling_a_watcher_with_the_id_of_the_stream_keeps_its_progress_response() {
    let mut state = State::new(1, Pool::new(1 << 30));
    let stream = state.open();
    state.create(stream, &request("a", b""), 1).unwrap();
    state.create(stream, &WatchCreateRequest { watch_id: NO_WATCHER, ..request("b", b"") }, 1).unwrap();
    state.cancel(stream, NO_WATCHER).unwrap();
    assert!(state.request_progress(stream));
    assert_eq!(deliveries(&mut state, stream), [(NO_WATCHER, "progress 1".to_owned())]);
}

#[test]
fn w21_watchers_catch_up_from_a_restored_store() {
    let mut state = State::new(1, Pool::new(1 << 30));
    let stream = state.open();
    state.create(stream, &request("k", b""), 1).unwrap();
    let future = WatchCreateRequest { start_revision: 30, ..request("k", b"") };
    state.create(stream, &future, 1).unwrap();
    state.publish(&mut [change(2, 0, "k", 0)]);
    assert!(state.skip(20, None).is_empty(), "no task is waiting");
    assert_eq!(deliveries(&mut state, stream), [(0, "2:0".to_owned())], "queued changes come first");
    let Work::Round(round) = state.take_work(stream, Waker::noop()) else { panic!("not lagging") };
    let round = format!("{round:?}");
    assert!(round.contains("next: 3") && !round.contains("next: 30"), "{round}");
    state.publish(&mut [change(21, 0, "k", 0), change(30, 0, "k", 0)]);
    let during_round = state.take_queue(stream, Waker::noop());
    assert_eq!(describe(during_round), [(1, "30:0".to_owned())]);
}

#[test]
fn w8_a_canceled_watcher_gets_nothing_more() {
    let mut state = State::new(1, Pool::new(1 << 30));
    let stream = state.open();
    state.create(stream, &request("k", b""), 1).unwrap();
    state.publish(&mut [change(2, 0, "k", 0)]);
    assert_eq!(state.cancel(stream, 0), Some(2));
    assert_eq!(state.cancel(stream, 0), None);
    state.publish(&mut [change(3, 0, "k", 0)]);
    assert_eq!(deliveries(&mut state, stream), []);
    assert!(state.synced.is_empty());
}

#[test]
fn w8_a_compacted_watcher_keeps_its_id_until_canceled() {
    let mut state = State::new(9, Pool::new(1 << 30));
    let stream = state.open();
    let create = |state: &mut State, watch_id| {
        let request = WatchCreateRequest { watch_id, start_revision: 2, ..request("k", b"") };
        state.create(stream, &request, 9).map(|created| created.watch_id).map_err(|refused| refused.reason)
    };
    assert_eq!(create(&mut state, 0), Ok(0));
    let serial = state.streams[&stream].watchers[&0].serial;
    state.finish_round(
        stream,
        RoundResult {
            searched_entries: 0,
            advances: vec![Advance { watch_id: 0, serial, from: 2, next: None, deliveries: Vec::new() }],
        },
    );
    assert_eq!(state.counts().watchers, 0);
    state.create(stream, &request("k", b""), 9).unwrap();
    state.request_progress(stream);
    assert_eq!(deliveries(&mut state, stream), [], "a compacted watcher is never synced");
    assert_eq!(create(&mut state, 0), Ok(2), "its id is not reused");
    assert_eq!(state.cancel(stream, 0), Some(9));
    assert_eq!(state.cancel(stream, 0), None);
    assert_eq!(create(&mut state, 5), Ok(5));
}

#[test]
fn a_new_watcher_does_not_get_the_end_of_a_canceled_one_with_its_id() {
    let mut state = State::new(9, Pool::new(1 << 30));
    let stream = state.open();
    let old = WatchCreateRequest { watch_id: 7, start_revision: 2, ..request("k", b"") };
    state.create(stream, &old, 9).unwrap();
    let serial = state.streams[&stream].watchers[&7].serial;
    let payload = Payload::Compacted { compact_revision: 5 };
    let delivery = Some(Delivery { watch_id: 7, prev_kv: false, fragment: false, payload });
    let advances =
        vec![Advance { watch_id: 7, serial, from: 2, next: None, deliveries: Vec::from_iter(delivery) }];
    let unsent = state.finish_round(stream, RoundResult { advances, searched_entries: 0 });
    state.give_back(stream, unsent);

    assert_eq!(state.cancel(stream, 7), Some(9));
    state.create(stream, &WatchCreateRequest { start_revision: 0, ..old }, 9).unwrap();
    state.publish(&mut [change(10, 0, "k", 0)]);
    assert_eq!(deliveries(&mut state, stream), [(7, "10:0".to_owned())]);
}

#[test]
fn stalled_streams_leave_half_of_the_pool_to_those_that_read() {
    let pool = Pool::new(1 << 20);
    let mut state = State::new(1, Arc::clone(&pool));
    let streams: Vec<u64> = (0..100).map(|_| state.open()).collect();
    for &stream in &streams {
        state.create(stream, &request("k", b""), 1).unwrap();
        state.give_back(stream, Vec::new());
    }
    let reader = streams[99];
    assert_eq!(deliveries(&mut state, reader), []);

    for revision in 2..50 {
        state.publish(&mut [change(revision, 0, "k", 100_000)]);
        assert_eq!(deliveries(&mut state, reader), [(0, format!("{revision}:0"))]);
        assert_eq!(deliveries(&mut state, reader), []);
        assert!(pool.used() <= pool.limit() / 2);
    }
    assert_eq!(state.counts().lagging, 99);
}

#[test]
fn a_stream_that_stalls_when_memory_is_short_reads_its_changes_again() {
    let pool = Pool::new(1 << 20);
    let mut state = State::new(1, Arc::clone(&pool));
    let stream = state.open();
    state.create(stream, &request("k", b""), 1).unwrap();
    state.publish(&mut [2, 3, 4].map(|revision| change(revision, 0, "k", 100_000)));
    assert!(state.request_progress(stream));
    let unsent = state.take_queue(stream, Waker::noop()).split_off(1);
    assert!(state.give_back(stream, unsent) && state.owes_progress(stream));

    let others = pool.charge(pool.limit() / 2);
    assert!(!state.give_back(stream, Vec::new()) && !state.owes_progress(stream));
    assert_eq!(pool.used(), others.bytes() + state.stream(stream).watcher_memory.bytes());
    let Work::Round(round) = state.take_work(stream, Waker::noop()) else { panic!("not lagging") };
    assert!(format!("{round:?}").contains("next: 3"), "{round:?}");
}

#[test]
fn the_writer_leaves_a_transaction_with_too_many_matches_to_the_streams() {
    let mut state = State::new(1, Pool::new(1 << 30));
    let stream = state.open();
    for _ in 0..300 {
        state.create(stream, &request("k", b"l"), 1).unwrap();
    }
    state.publish(&mut Vec::from_iter((0..300).map(|sub| change(2, sub, "k", 0))));
    assert_eq!(state.counts(), Counts { streams: 1, watchers: 300, lagging: 300, queued: 0 });
}

#[test]
fn only_the_client_with_too_many_watchers_is_refused() {
    let pool = Pool::new(8000 * (WATCHER_OVERHEAD_BYTES + 1));
    let mut state = State::new(1, Pool::new(0));
    let [greedy, modest] = [(); 2].map(|()| state.open());
    state.set_holder(greedy, LastingHolder::new(&pool, None));
    state.set_holder(modest, LastingHolder::new(&pool, None));

    let created = (0..8000).take_while(|_| state.create(greedy, &request("k", b""), 1).is_ok()).count();
    assert_eq!(created, 7000);
    let refused = state.create(greedy, &request("k", b""), 1).unwrap_err();
    assert_eq!(refused.reason, trilith_rpc::status::TOO_MANY_REQUESTS.message);
    state.cancel(greedy, 7).unwrap();
    state.create(greedy, &request("k", b""), 1).unwrap();
    for _ in 0..200 {
        state.create(modest, &request("k", b""), 1).unwrap();
    }

    state.close(greedy);
    state.close(modest);
    assert_eq!(pool.used(), 0);
}

#[test]
fn a_held_watcher_is_synced_and_has_the_changes_after_its_revision_without_the_store() {
    let mut state = State::new(5, Pool::new(1 << 30));
    let [stream, provisional] = [(); 2].map(|()| state.open());
    state.create(provisional, &request("k", b""), 5).unwrap();
    state.publish(&mut [change(6, 0, "k", 0), change(7, 0, "k", 0), change(8, 0, "other", 0)]);

    state.create(stream, &WatchCreateRequest { watch_id: 3, ..request("k", b"") }, 6).unwrap();
    state.adopt((stream, 3), (provisional, 0), 6);
    state.request_progress(stream);
    state.publish(&mut [change(9, 0, "k", 0)]);
    let expected = [(3, "7:0"), (-1, "progress 8"), (3, "9:0")].map(|(id, text)| (id, text.to_owned()));
    assert_eq!(deliveries(&mut state, stream), expected);
}

#[test]
fn only_small_events_without_previous_values_need_no_turn() {
    for (bytes, prev_kv, is_costly) in [(100, false, false), (100, true, true), (3000, false, true)] {
        let mut state = State::new(1, Pool::new(1 << 30));
        let stream = state.open();
        state.create(stream, &WatchCreateRequest { prev_kv, ..request("k", b"") }, 1).unwrap();
        state.publish(&mut [change(2, 0, "k", bytes)]);
        assert_eq!(state.has_costly_work(stream), is_costly, "{bytes} bytes, prev_kv {prev_kv}");
    }
}

#[test]
fn thousands_of_lagging_watchers_are_candidates_in_turn() {
    let mut state = State::new(1, Pool::new(1 << 30));
    let key = state.open();
    for _ in 0..CANDIDATES_MAX * 3 / 2 {
        state.create(key, &request("k", b""), 1).unwrap();
    }
    state.skip(2, None);

    let stream = state.streams.get_mut(&key).unwrap();
    let turns = [(); 3].map(|()| stream.next_candidates(&state.unchecked));
    let half = CANDIDATES_MAX as i64 / 2;
    assert_eq!(
        turns.map(|ids| (ids[0], ids.len())),
        [0, 2 * half, half].map(|first| (first, CANDIDATES_MAX))
    );
}
