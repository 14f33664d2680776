//! Model test of the hub with random changes, watchers and reading speeds. Every watcher must receive exactly its part
//! of the history, in order and by whole transactions. A failing run prints its seed.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::task::Waker;

use bytes::Bytes;
use trilith_engine::{Change, ChangeRef, Revision, StoreError};
use trilith_proto::etcdserverpb::WatchCreateRequest;
use trilith_rpc::pool::Pool;
use trilith_testkit::{Rng, seed};

use super::delivery::{Delivery, Payload};
use super::history::History;
use super::matcher::Interval;
use super::quiet::QuietRevisions;
use super::state::compaction::CompactionCheck;
use super::state::rounds::Work;
use super::state::{Counts, State};

/// A pool for a few large values.
const SHORT_POOL_BYTES: usize = 400_000;

/// A store that keeps all changes. `visible` may be ahead of what was published to the hub.
struct Log {
    quiet: QuietRevisions,
    changes: Vec<Change>,
    visible: i64,
    compacted: i64,
}

impl Log {
    fn between(&self, from: i64, to: i64) -> &[Change] {
        let position = |main| self.changes.partition_point(|change| change.revision.main < main);
        &self.changes[position(from)..position(to + 1)]
    }
}

impl History for Log {
    fn revision(&self) -> i64 {
        self.visible
    }

    fn compact_revision(&self) -> i64 {
        self.compacted
    }

    fn scan(
        &self,
        from: i64,
        to: i64,
        each: &mut dyn FnMut(ChangeRef<'_>) -> bool,
    ) -> Result<(), StoreError> {
        assert!(from >= self.compacted && to <= self.visible, "scan of [{from}, {to}]");
        for change in self.between(from, to) {
            if !each(change.as_ref()) {
                break;
            }
        }
        Ok(())
    }

    fn last_sub(&self, main: i64) -> Result<i64, StoreError> {
        Ok(self.between(main, main).last().map_or(0, |c| c.revision.sub))
    }

    fn may_change(&self, main: i64, interval: &Interval) -> Result<bool, StoreError> {
        Ok(self.between(main, main).iter().any(|c| interval.contains(&c.key)))
    }

    fn revisions_of(&self, interval: &Interval, from: i64, entries: &mut usize) -> Option<Vec<i64>> {
        let listed = self.between(from.max(self.compacted + 1).min(self.visible + 1), self.visible);
        let revisions = listed.iter().filter(|c| interval.contains(&c.key)).map(|c| c.revision.main);
        let revisions = Vec::from_iter(revisions);
        // Cheaper than in a store, so that the short histories here are searched too.
        *entries = entries.checked_sub(revisions.len() / 8)?;
        Some(revisions)
    }
}

/// A client's view of a watcher.
struct Client {
    start: i64,
    /// The start was compacted when the watcher was created.
    starts_too_early: bool,
    range: (u8, Option<u8>),
    no_put: bool,
    got: Vec<Change>,
    /// The watcher was canceled, so its client may lack the last changes, or ended by a compaction.
    ended: bool,
    progress: i64,
    /// The compacted revision at the round that ended the watcher. The client may hear of it after later compactions.
    compacted: Option<i64>,
}

struct World {
    rng: Rng,
    log: Log,
    state: State,
    published: i64,
    /// By stream and watcher id.
    clients: BTreeMap<(u64, i64), Client>,
    ended: Vec<Client>,
    streams: Vec<u64>,
    value_bytes: usize,
    pool: Arc<Pool>,
    /// Clients replace watchers while rounds run.
    replaces_watchers: bool,
    /// The compacted revision before each compaction that is not checked yet.
    unchecked: VecDeque<i64>,
    check: Option<CompactionCheck>,
}

impl World {
    fn new(seed: u64, value_bytes: usize) -> World {
        // Every third run is short of memory.
        let pool = Pool::new(if seed.is_multiple_of(3) { SHORT_POOL_BYTES } else { 32 << 20 });
        let mut state = State::new(1, Arc::clone(&pool));
        let streams = (0..3).map(|_| state.open()).collect();
        let log = Log { quiet: QuietRevisions::default(), changes: Vec::new(), visible: 1, compacted: -1 };
        World {
            rng: Rng::new(seed),
            log,
            state,
            published: 1,
            clients: BTreeMap::new(),
            ended: Vec::new(),
            streams,
            value_bytes,
            pool,
            replaces_watchers: true,
            unchecked: VecDeque::new(),
            check: None,
        }
    }

    fn write(&mut self) {
        self.log.visible += 1;
        let main = self.log.visible;
        let subs = if self.rng.below(4) == 0 { 1 + self.rng.below(6) } else { 1 };
        for sub in 0..subs {
            let key = Bytes::copy_from_slice(&[b'a' + self.rng.below(8) as u8]);
            let deleted = self.rng.below(4) == 0;
            let kv = Bytes::from(vec![0; self.rng.below(self.value_bytes)]);
            self.log.changes.push(Change { revision: Revision { main, sub: sub as i64 }, deleted, key, kv });
        }
    }

    fn publish(&mut self) {
        let to = self.published + 1 + self.rng.below_u64((self.log.visible - self.published) as u64) as i64;
        let (from, changes) = (self.published, &self.log.changes);
        let mut batch: Vec<_> =
            changes.iter().filter(|c| c.revision.main > from && c.revision.main <= to).cloned().collect();
        // A long entry's changes are not published.
        if self.rng.below(30) == 0 {
            let keys = crate::state::key_bounds(&batch).filter(|_| to % 2 == 0);
            self.state.skip(to, keys.as_ref());
        } else {
            self.state.publish(&mut batch);
        }
        self.published = to;
    }

    fn compact(&mut self) {
        let room = self.published - self.log.compacted.max(0);
        let revision = self.published - self.rng.between(0, room) / self.rng.pick(&[1, 20]);
        if revision > self.log.compacted {
            self.state.expect_compaction(self.log.compacted..revision);
            self.unchecked.push_back(self.log.compacted);
            self.log.compacted = revision;
        }
    }

    /// Runs a check of the oldest compactions, or applies its result.
    fn advance_check(&mut self) {
        if let Some(check) = self.check.take() {
            self.unchecked.drain(..check.compactions());
            self.state.finish_check(check);
        } else if let Some(&earlier) = self.unchecked.front() {
            let compacted = std::mem::replace(&mut self.log.compacted, earlier);
            let roots = 1 + self.rng.below(self.unchecked.len());
            self.check.insert(self.state.begin_check(roots)).run(&vec![&self.log; roots]);
            self.log.compacted = compacted;
        }
    }

    fn create(&mut self) {
        let stream = self.streams[self.rng.below(3)];
        let key = b'a' + self.rng.below(8) as u8;
        let end = match self.rng.below(3) {
            0 => None,
            1 => Some(0),
            _ => Some(key + 1 + self.rng.below(5) as u8),
        };
        let start = if self.rng.below(2) == 0 {
            0
        } else {
            1 + self.rng.below_u64(self.log.visible as u64 + 5) as i64
        };
        let no_put = self.rng.below(5) == 0;
        let request = WatchCreateRequest {
            key: Bytes::copy_from_slice(&[key]),
            range_end: end.map_or(Bytes::new(), |end| Bytes::copy_from_slice(&[end])),
            start_revision: start,
            filters: if no_put { vec![0] } else { vec![] },
            progress_notify: true,
            ..WatchCreateRequest::default()
        };
        for delivery in self.state.take_queue(stream, Waker::noop()) {
            self.receive(stream, delivery);
        }
        let created = self.state.create(stream, &request, self.log.visible).unwrap();
        assert_eq!(created.revision, self.log.visible);
        let start = if start == 0 { created.revision + 1 } else { start };
        let client = Client {
            start,
            starts_too_early: start < self.log.compacted,
            range: (key, end),
            no_put,
            got: vec![],
            ended: false,
            progress: 0,
            compacted: None,
        };
        assert!(self.clients.insert((stream, created.watch_id), client).is_none());
    }

    fn cancel(&mut self) {
        let n = self.rng.below(self.clients.len() + 1);
        let Some(&(stream, id)) = self.clients.keys().nth(n) else { return };
        assert!(self.state.cancel(stream, id).is_some());
        assert!(self.state.cancel(stream, id).is_none());
        let mut client = self.clients.remove(&(stream, id)).unwrap();
        client.ended = true;
        self.ended.push(client);
    }

    /// Runs one step of a stream's task. Returns whether there was work.
    fn step(&mut self, stream: u64) -> bool {
        let deliveries = match self.state.take_work(stream, Waker::noop()) {
            Work::None => return false,
            Work::Deliveries(deliveries) => deliveries,
            Work::Round(round) => {
                let done = round.run(&self.log, &self.log.quiet, self.pool.limit() / 8).unwrap();
                // The writer continues while a round runs.
                if self.log.visible > self.published && self.rng.below(2) == 0 {
                    self.publish();
                }
                if self.rng.below(8) == 0 {
                    self.advance_check();
                }
                // So does the client: it cancels watchers and creates others with the same ids.
                if self.replaces_watchers && self.rng.below(8) == 0 {
                    self.cancel();
                    self.create();
                }
                let deliveries = self.state.finish_round(stream, done);
                for ended in
                    deliveries.iter().filter(|found| matches!(found.payload, Payload::Compacted { .. }))
                {
                    // The queue may have had this delivery from an earlier round.
                    let client = self.clients.get_mut(&(stream, ended.watch_id)).unwrap();
                    client.compacted.get_or_insert(self.log.compacted);
                }
                deliveries
            }
        };
        let mut deliveries = crate::batch::Batch::new(deliveries, &self.pool).deliveries;
        // Sometimes the client stops reading.
        if self.rng.below(8) == 0 {
            let unsent = deliveries.split_off(self.rng.below(deliveries.len() + 1));
            self.state.give_back(stream, unsent);
        }
        for delivery in deliveries {
            self.receive(stream, delivery);
        }
        true
    }

    fn receive(&mut self, stream: u64, delivery: Delivery) {
        let key = (stream, delivery.watch_id);
        match delivery.payload {
            Payload::Changes { revision, changes } => {
                assert!(changes.last().unwrap().revision.main <= revision);
                let client = self.clients.get_mut(&key).expect("changes for an unknown watcher");
                assert!(
                    changes[0].revision.main > client.progress,
                    "a change at or below announced progress"
                );
                client.got.extend(changes);
            }
            Payload::Stored { revision, span } => {
                let within = self
                    .log
                    .between(span.first.main, span.last.main)
                    .iter()
                    .filter(|c| (span.first..=span.last).contains(&c.revision));
                let changes: Vec<_> = within.filter(|c| span.selector.selects(c.as_ref())).cloned().collect();
                if !changes.is_empty() {
                    self.receive(
                        stream,
                        Delivery { payload: Payload::Changes { revision, changes }, ..delivery },
                    );
                }
            }
            Payload::Compacted { compact_revision } => {
                let client = &self.clients[&key];
                assert_eq!(Some(compact_revision), client.compacted);
                let lost_an_event =
                    expected(&self.log.changes, client, compact_revision - 1).len() > client.got.len();
                assert!(lost_an_event || client.starts_too_early, "a watcher has ended without need");
                if self.rng.below(2) == 0 {
                    assert!(self.state.cancel(key.0, key.1).is_some(), "the client can still cancel it");
                }
                let mut client = self.clients.remove(&key).unwrap();
                client.ended = true;
                self.ended.push(client);
            }
            Payload::Progress { revision } => {
                let all = self.clients.iter_mut().filter(|(k, _)| k.0 == stream);
                let named = all.filter(|(k, _)| delivery.watch_id == -1 || k.1 == delivery.watch_id);
                for (_, client) in named {
                    client.progress = revision;
                    // A client resumes after this revision, so it must not have received any later change.
                    assert!(revision >= client.start - 1, "progress before the watcher's start");
                    let expected = expected(&self.log.changes, client, revision);
                    assert_same(&client.got, &expected, "at a progress answer");
                }
            }
        }
    }
}

fn expected(log: &[Change], client: &Client, to: i64) -> Vec<Change> {
    let matches = |key: u8| match client.range {
        (start, None) => key == start,
        (start, Some(0)) => key >= start,
        (start, Some(end)) => key >= start && key < end,
    };
    let wanted = log.iter().filter(|c| c.revision.main >= client.start && c.revision.main <= to);
    wanted.filter(|c| matches(c.key[0]) && (c.deleted || !client.no_put)).cloned().collect()
}

fn assert_same(got: &[Change], expected: &[Change], when: &str) {
    let key = |c: &Change| (c.revision, c.key.clone(), c.deleted);
    for (n, (got, expected)) in got.iter().zip(expected).enumerate() {
        assert_eq!(key(got), key(expected), "change {n}, {when}");
    }
    assert_eq!(got.len(), expected.len(), "number of changes, {when}");
}

fn run(seed: u64, steps: usize, value_bytes: usize) -> (usize, usize) {
    let mut world = World::new(seed, value_bytes);
    for _ in 0..steps {
        match world.rng.below(100) {
            0..40 => world.write(),
            40..60 if world.log.visible > world.published => world.publish(),
            60..64 if world.clients.len() < 12 => world.create(),
            64 => world.cancel(),
            65 => {
                let stream = world.streams[world.rng.below(3)];
                world.state.request_progress(stream);
                world.state.tick_progress(stream);
            }
            66 if world.rng.below(4) == 0 => (0..world.rng.pick(&[1, 1, 3])).for_each(|_| world.compact()),
            67 => world.advance_check(),
            // Stream 0 reads at once, the others more and more slowly.
            n => {
                for (i, stream) in world.streams.clone().into_iter().enumerate() {
                    if i == 0 || (n == 70 && i == 1) || (n == 71 && world.rng.below(12) == 0) {
                        world.step(stream);
                    }
                }
            }
        }
    }
    while world.published < world.log.visible {
        world.publish();
    }
    while !world.unchecked.is_empty() {
        world.advance_check();
    }
    // With a small pool, catching up takes so many rounds that this loop would never end if it added watchers.
    world.replaces_watchers = world.pool.limit() > SHORT_POOL_BYTES;
    // A step can create new watchers, also on streams that had finished.
    let streams = world.streams.clone();
    while streams.iter().filter(|stream| world.step(**stream)).count() > 0 {}
    let mut changes = 0;
    for client in world.clients.values() {
        assert_same(&client.got, &expected(&world.log.changes, client, world.log.visible), "at the end");
        changes += client.got.len();
    }
    for client in &world.ended {
        let all = expected(&world.log.changes, client, world.log.visible);
        assert!(client.ended && client.got.len() <= all.len());
        assert_same(&client.got, &all[..client.got.len()], "of an ended watcher");
    }
    for stream in world.streams {
        world.state.close(stream);
    }
    assert_eq!(world.state.counts(), Counts::default());
    assert_eq!(world.pool.used(), 0);
    (changes, world.ended.len())
}

#[test]
fn a_round_with_enough_memory_finds_several_responses() {
    let change = |main| {
        let (key, kv) = (Bytes::from_static(b"k"), Bytes::from(vec![0; 10_000]));
        Change { revision: Revision { main, sub: 0 }, deleted: false, key, kv }
    };
    let log = Log {
        quiet: QuietRevisions::default(),
        changes: (2..2000).map(change).collect(),
        visible: 1999,
        compacted: -1,
    };
    for (bytes_max, responses) in [(2 << 20, 1), (8 << 20, 6)] {
        let mut state = State::new(log.visible, Pool::new(1 << 30));
        let stream = state.open();
        let request = WatchCreateRequest { key: "k".into(), start_revision: 2, ..Default::default() };
        state.create(stream, &request, log.visible).unwrap();

        let Work::Round(round) = state.take_work(stream, Waker::noop()) else { panic!("not lagging") };
        let deliveries = state.finish_round(stream, round.run(&log, &log.quiet, bytes_max).unwrap());
        let found: Vec<_> =
            deliveries.iter().map(|delivery| (delivery.first_revision(), delivery.events())).collect();
        assert_eq!(found, Vec::from_iter((0..responses).map(|n| (Some(2 + 103 * n), 103))));
    }
}

/// A history with a put of the key `k` in each revision from 2 to 300.
fn puts_of_one_key(pair_bytes: usize) -> Log {
    let kv = Bytes::from(vec![0; pair_bytes]);
    let change = |main| Change {
        revision: Revision { main, sub: 0 },
        deleted: false,
        key: Bytes::from_static(b"k"),
        kv: kv.clone(),
    };
    Log {
        quiet: QuietRevisions::default(),
        changes: (2..=300).map(change).collect(),
        visible: 300,
        compacted: -1,
    }
}

#[test]
fn streams_that_resume_one_quiet_prefix_read_the_history_once() {
    let change = |main| Change {
        revision: Revision { main, sub: 0 },
        deleted: false,
        key: "a".into(),
        kv: Bytes::new(),
    };
    let changes = Vec::from_iter((2..10_002).map(change));
    let log = Log { quiet: QuietRevisions::default(), changes, visible: 10_001, compacted: -1 };
    let mut state = State::new(log.visible, Pool::new(1 << 30));

    // The watchers filter out puts, so the index does not help.
    let request = WatchCreateRequest {
        key: "a".into(),
        range_end: "b".into(),
        start_revision: 2,
        filters: vec![0],
        ..Default::default()
    };
    let streams = [(); 20].map(|()| state.open());
    for stream in streams {
        state.create(stream, &request, log.visible).unwrap();
    }

    for stream in streams {
        let Work::Round(round) = state.take_work(stream, Waker::noop()) else { panic!("not lagging") };
        assert!(state.finish_round(stream, round.run(&log, &log.quiet, 1 << 20).unwrap()).is_empty());
    }
    assert_eq!(state.counts().lagging, 9, "ten rounds have read the history");
}

#[test]
fn new_watchers_take_turns_with_a_long_replay() {
    let log = puts_of_one_key(100_000);
    let mut state = State::new(log.visible, Pool::new(1 << 30));
    let stream = state.open();
    for (key, start_revision) in [("k", 2), ("k", 300), ("quiet", 2)] {
        let request = WatchCreateRequest { key: key.into(), start_revision, ..Default::default() };
        state.create(stream, &request, log.visible).unwrap();
    }

    let mut served = Vec::new();
    while state.counts().lagging > 1 {
        let Work::Round(round) = state.take_work(stream, Waker::noop()) else { panic!("not lagging") };
        let deliveries = state.finish_round(stream, round.run(&log, &log.quiet, 1 << 20).unwrap());
        served.extend(deliveries.iter().map(|delivery| delivery.watch_id));
    }
    assert_eq!(served, [0, 1], "the other watchers are synced after one round of the replay");
}

#[test]
fn a_new_watcher_takes_turns_with_a_replay_whose_rounds_find_little() {
    let log = puts_of_one_key(10_000);
    let mut state = State::new(log.visible, Pool::new(1 << 30));
    let stream = state.open();
    for start_revision in [2, 300] {
        let request = WatchCreateRequest { key: "k".into(), start_revision, ..Default::default() };
        state.create(stream, &request, log.visible).unwrap();
    }

    // Each round finds one change.
    let serving_round = (1..).find(|_| {
        let Work::Round(round) = state.take_work(stream, Waker::noop()) else { panic!("not lagging") };
        let deliveries = state.finish_round(stream, round.run(&log, &log.quiet, 9000).unwrap());
        deliveries.iter().any(|delivery| delivery.watch_id == 1)
    });
    assert_eq!(serving_round, Some(5));
}

#[test]
fn a_replay_and_a_backlog_take_turns() {
    let log = puts_of_one_key(100_000);
    let mut state = State::new(250, Pool::new(1 << 30));
    let stream = state.open();
    for start_revision in [0, 2] {
        let request = WatchCreateRequest { key: "k".into(), start_revision, ..Default::default() };
        state.create(stream, &request, 250).unwrap();
    }
    state.publish(&mut log.between(251, 252).to_vec());

    // The client reads one delivery for each put, so the queue is never empty.
    let mut served = Vec::new();
    for revision in 253..261 {
        let mut deliveries = match state.take_work(stream, Waker::noop()) {
            Work::Round(round) => state.finish_round(stream, round.run(&log, &log.quiet, 1 << 20).unwrap()),
            Work::Deliveries(deliveries) => deliveries,
            Work::None => panic!("the stream has a backlog"),
        };
        served.push(deliveries.remove(0).watch_id);
        state.give_back(stream, deliveries);
        state.publish(&mut log.between(revision, revision).to_vec());
    }
    assert_eq!(served, [0, 0, 1, 0, 0, 0, 1, 0]);
}

#[test]
fn replays_take_turns_with_each_other() {
    let log = puts_of_one_key(100_000);
    let mut state = State::new(log.visible, Pool::new(1 << 30));
    let stream = state.open();
    for start_revision in [2, 100, 200] {
        let request = WatchCreateRequest { key: "k".into(), start_revision, ..Default::default() };
        state.create(stream, &request, log.visible).unwrap();
    }

    let mut served = Vec::new();
    for _ in 0..11 {
        let Work::Round(round) = state.take_work(stream, Waker::noop()) else { panic!("not lagging") };
        let deliveries = state.finish_round(stream, round.run(&log, &log.quiet, 1 << 20).unwrap());
        served.extend(deliveries.iter().map(|delivery| delivery.watch_id));
    }
    assert_eq!(served, [0, 1, 2, 0, 2, 0, 1, 0, 2, 0, 1]);
}

#[test]
fn a_new_watcher_takes_turns_with_a_replay_that_many_watchers_share() {
    let key = |number: i64| Bytes::from(format!("k{}", number % 200));
    let change = |main| Change {
        revision: Revision { main, sub: 0 },
        deleted: false,
        key: key(main),
        kv: Bytes::from_static(&[0; 1000]),
    };
    let log = Log {
        quiet: QuietRevisions::default(),
        changes: (2..=30_000).map(change).collect(),
        visible: 30_000,
        compacted: -1,
    };
    let mut state = State::new(log.visible, Pool::new(1 << 30));
    let stream = state.open();
    for number in 0..=200 {
        let start_revision = if number < 200 { 2 } else { log.visible };
        let request = WatchCreateRequest { key: key(number), start_revision, ..Default::default() };
        state.create(stream, &request, log.visible).unwrap();
    }

    let serving_round = (1..).find(|_| {
        let Work::Round(round) = state.take_work(stream, Waker::noop()) else { panic!("not lagging") };
        let deliveries = state.finish_round(stream, round.run(&log, &log.quiet, 1 << 20).unwrap());
        deliveries.iter().any(|delivery| delivery.watch_id == 200)
    });
    assert_eq!(serving_round, Some(2));
}

#[test]
fn every_watcher_gets_exactly_its_history() {
    let seed = seed(1);
    let (mut changes, mut ended) = (0, 0);
    for n in 0..40 {
        // Large values overflow the queues of the slow streams, small ones do not.
        let value_bytes = if n % 2 == 0 { 60_000 } else { 20 };
        let (got, gone) = run(seed.wrapping_add(n), 3000, value_bytes);
        changes += got;
        ended += gone;
    }
    assert!(changes > 1000 && ended > 10, "the run did too little: {changes} changes, {ended} ended");
}

#[test]
fn one_check_takes_all_waiting_compactions_up_to_a_gap() {
    let mut state = State::new(1, Pool::new(32 << 20));
    for revisions in [-1..5, 5..7, 7..9, 20..30] {
        state.expect_compaction(revisions);
    }

    for (roots, expected) in [(4, 3), (1, 1)] {
        let check = state.begin_check(roots);
        assert_eq!(check.compactions(), expected);
        state.finish_check(check);
    }
}
