//! The state of the hub: streams with their watchers and queues. It has no lock, thread or clock, and does not access
//! the store.
//!
//! Invariants: a watcher is either in `synced` or in its stream's `lagging`, never in both. Queued deliveries of a
//! watcher are older than all that it still has to catch up, because a round begins only with an empty queue, and
//! nothing is queued for a lagging watcher.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::task::Waker;

use bytes::Bytes;
use trilith_engine::Change;
use trilith_proto::etcdserverpb::WatchCreateRequest;
use trilith_proto::etcdserverpb::watch_create_request::FilterType;

use super::catchup::{Round, RoundResult, RoundWatcher};
use super::matcher::{Interval, Matcher};

/// If the queue of a stream would exceed this size, its watchers become lagging.
const QUEUE_BYTES_MAX: usize = 1 << 20;
/// The estimated memory of a queued change besides its key and value.
const CHANGE_OVERHEAD_BYTES: usize = 128;
/// The maximum number of watchers in one round of catching up.
const ROUND_WATCHERS_MAX: usize = 512;

/// The watcher id in responses for the whole stream.
const NO_WATCHER: i64 = -1;

/// A watcher was created.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Created {
    /// The watcher's id, which is unique within the stream.
    pub watch_id: i64,
    /// The store's revision at that moment.
    pub revision: i64,
}

/// A watcher could not be created.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Refused {
    /// The cancel reason, with etcd's text.
    pub reason: &'static str,
    /// The store's revision at that moment.
    pub revision: i64,
}

/// The size of the hub.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    /// The number of open streams.
    pub streams: usize,
    /// The number of watchers on them.
    pub watchers: usize,
    /// The number of lagging watchers.
    pub lagging: usize,
    /// The number of queued changes.
    pub queued: usize,
}

/// A message to send for a watcher.
#[derive(Debug, Clone)]
pub struct Delivery {
    /// The watcher's id, or -1 for the whole stream.
    pub watch_id: i64,
    /// The client wants the previous pair of each changed key.
    pub prev_kv: bool,
    /// The client accepts a response in fragments.
    pub fragment: bool,
    /// The content.
    pub payload: Payload,
}

/// The content of a [`Delivery`].
#[derive(Debug, Clone)]
pub enum Payload {
    /// Changes in revision order. All changes of a revision come in the same delivery.
    Changes {
        /// The revision for the header: that of the changes, or the store's if the watcher was catching up.
        revision: i64,
        /// The changes; never empty.
        changes: Vec<Change>,
    },
    /// The watcher needed revisions that were compacted, and has ended.
    Compacted {
        /// The revision of that compaction.
        compact_revision: i64,
    },
    /// All changes up to this revision have been delivered.
    Progress {
        /// The store's revision.
        revision: i64,
    },
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Filters {
    no_put: bool,
    no_delete: bool,
}

impl Filters {
    pub(super) fn pass(self, change: &Change) -> bool {
        if change.deleted { !self.no_delete } else { !self.no_put }
    }
}

#[derive(Debug)]
struct Watcher {
    /// Unique among all watchers. An id is not enough, because it can be reused while a round runs.
    serial: u64,
    interval: Interval,
    filters: Filters,
    /// The start revision that the client requested; 0 for none.
    start: i64,
    /// The next revision to deliver. Older changes were delivered before, or precede the watcher's start.
    next: i64,
    prev_kv: bool,
    fragment: bool,
    progress_notify: bool,
    /// No change was queued since the last progress tick.
    quiet: bool,
}

impl Watcher {
    /// Whether the watcher starts after this revision or has passed it, so that progress at it would take the client
    /// back in time. A watcher on another thread than the writer's can read changes before the hub has them.
    fn is_ahead_of(&self, revision: i64) -> bool {
        self.start > revision || self.next > revision + 1
    }
}

#[derive(Debug, Default)]
struct Stream {
    watchers: BTreeMap<i64, Watcher>,
    lagging: BTreeSet<i64>,
    /// Watchers that ended because their history was compacted. As in etcd, their ids stay in use until the client
    /// cancels them.
    compacted: BTreeSet<i64>,
    next_id: i64,
    queue: Vec<Delivery>,
    queue_bytes: usize,
    waker: Option<Waker>,
}

/// The stream and the id of a watcher.
type WatcherKey = (u64, i64);

/// The next work of a stream's task.
#[derive(Debug)]
pub(super) enum Work {
    None,
    Deliveries(Vec<Delivery>),
    Round(Round),
}

#[derive(Debug)]
pub(super) struct State {
    /// The latest revision that was published to the hub.
    revision: i64,
    streams: HashMap<u64, Stream>,
    next_stream: u64,
    next_serial: u64,
    synced: Matcher<WatcherKey>,
    /// A buffer that `publish` reuses: pairs of a watcher and the index of a change in the transaction.
    hits: Vec<(WatcherKey, usize)>,
}

impl State {
    pub(super) fn new(revision: i64) -> State {
        State {
            revision,
            streams: HashMap::new(),
            next_stream: 0,
            next_serial: 0,
            synced: Matcher::new(),
            hits: Vec::new(),
        }
    }

    pub(super) fn counts(&self) -> Counts {
        let mut counts = Counts { streams: self.streams.len(), ..Counts::default() };
        for stream in self.streams.values() {
            counts.watchers += stream.watchers.len();
            counts.lagging += stream.lagging.len();
            counts.queued += stream.queue.iter().map(Delivery::events).sum::<usize>();
        }
        counts
    }

    pub(super) fn open(&mut self) -> u64 {
        let key = self.next_stream;
        self.next_stream += 1;
        self.streams.insert(key, Stream::default());
        key
    }

    pub(super) fn close(&mut self, key: u64) {
        let Some(stream) = self.streams.remove(&key) else { return };
        for (&id, watcher) in &stream.watchers {
            if !stream.lagging.contains(&id) {
                self.synced.remove((key, id), &watcher.interval);
            }
        }
    }

    fn stream(&mut self, key: u64) -> &mut Stream {
        self.streams.get_mut(&key).expect("a stream is closed only by the drop of its owner")
    }

    /// Creates a watcher. `store_revision` may be ahead of what was published to the hub. No progress response for the
    /// whole stream may be queued, because it would apply to the new watcher too.
    pub(super) fn create(
        &mut self,
        key: u64,
        request: &WatchCreateRequest,
        store_revision: i64,
    ) -> Result<Created, Refused> {
        let revision = store_revision.max(self.revision);
        let refused = |reason| Refused { reason, revision };
        if request.start_revision < 0 {
            return Err(refused("etcdserver: mvcc: required revision has been compacted"));
        }
        let interval = interval_of(request);
        if let Some(end) = &interval.end
            && !end.is_empty()
            && interval.start >= end
        {
            return Err(refused("mvcc: watcher range is empty"));
        }
        let published = self.revision;
        self.next_serial += 1;
        let serial = self.next_serial;
        let stream = self.stream(key);
        let mut watch_id = request.watch_id;
        if watch_id == 0 {
            while stream.has(stream.next_id) {
                stream.next_id += 1;
            }
            watch_id = stream.next_id;
            stream.next_id += 1;
        } else if stream.has(watch_id) {
            return Err(refused("mvcc: duplicate watch ID provided on the WatchStream"));
        }
        let next = if request.start_revision == 0 { revision + 1 } else { request.start_revision };
        let watcher = Watcher {
            serial,
            filters: Filters {
                no_put: request.filters.contains(&(FilterType::Noput as i32)),
                no_delete: request.filters.contains(&(FilterType::Nodelete as i32)),
            },
            start: request.start_revision,
            next,
            prev_kv: request.prev_kv,
            fragment: request.fragment,
            progress_notify: request.progress_notify,
            quiet: true,
            interval: interval.clone(),
        };
        stream.watchers.insert(watch_id, watcher);
        if next > published {
            self.synced.insert((key, watch_id), &interval);
        } else {
            stream.lagging.insert(watch_id);
        }
        Ok(Created { watch_id, revision })
    }

    /// Cancels a watcher and drops its queued deliveries.
    pub(super) fn cancel(&mut self, key: u64, watch_id: i64) -> Option<i64> {
        let revision = self.revision;
        let known = self.remove_watcher(key, watch_id) || self.stream(key).compacted.remove(&watch_id);
        known.then_some(revision)
    }

    fn remove_watcher(&mut self, key: u64, watch_id: i64) -> bool {
        let stream = self.stream(key);
        let Some(watcher) = stream.watchers.remove(&watch_id) else { return false };
        stream.queue.retain(|delivery| delivery.watch_id != watch_id);
        stream.queue_bytes = stream.queue.iter().map(Delivery::bytes).sum();
        if !stream.lagging.remove(&watch_id) {
            self.synced.remove((key, watch_id), &watcher.interval);
        }
        true
    }

    /// Queues changes for synced watchers. Returns the wakers of the tasks that must continue.
    pub(super) fn publish(&mut self, changes: &[Change]) -> Vec<Waker> {
        let mut wakers = Vec::new();
        for txn in changes.chunk_by(|a, b| a.revision.main == b.revision.main) {
            let revision = txn[0].revision.main;
            assert!(revision > self.revision, "revision {revision} published after {}", self.revision);
            self.revision = revision;
            if self.synced.is_empty() {
                continue;
            }
            let mut hits = std::mem::take(&mut self.hits);
            for (n, change) in txn.iter().enumerate() {
                self.synced.matches(&change.key, |watcher| hits.push((watcher, n)));
            }
            if txn.len() > 1 {
                hits.sort_unstable();
            }
            for watcher_hits in hits.chunk_by(|a, b| a.0 == b.0) {
                let changes = watcher_hits.iter().map(|&(_, n)| &txn[n]);
                if let Some(waker) = self.deliver(watcher_hits[0].0, revision, changes) {
                    wakers.push(waker);
                }
            }
            hits.clear();
            self.hits = hits;
        }
        wakers
    }

    /// Makes watchers read all changes up to `revision` that were not published from the store. Returns the wakers of
    /// the tasks that must continue.
    pub(super) fn restore(&mut self, revision: i64) -> Vec<Waker> {
        let published = self.revision;
        self.revision = published.max(revision);
        let mut wakers = Vec::new();
        for (&key, stream) in &mut self.streams {
            for (&id, watcher) in &mut stream.watchers {
                let next = watcher.next.max(published + 1);
                if next > revision || stream.lagging.contains(&id) {
                    continue;
                }
                watcher.next = next;
                self.synced.remove((key, id), &watcher.interval);
                stream.lagging.insert(id);
                wakers.extend(stream.waker.take());
            }
        }
        wakers
    }

    /// Queues the changes of one transaction for a synced watcher. If its stream's queue is full, the watcher becomes
    /// lagging instead.
    fn deliver<'c>(
        &mut self,
        (key, watch_id): WatcherKey,
        revision: i64,
        changes: impl Iterator<Item = &'c Change>,
    ) -> Option<Waker> {
        let stream = self.streams.get_mut(&key).expect("a synced watcher has a stream");
        let watcher = stream.watchers.get_mut(&watch_id).expect("a synced watcher is in its stream");
        if revision < watcher.next {
            return None;
        }
        let changes: Vec<Change> = changes.filter(|change| watcher.filters.pass(change)).cloned().collect();
        if changes.is_empty() {
            return None;
        }
        watcher.quiet = false;
        let delivery = Delivery {
            watch_id,
            prev_kv: watcher.prev_kv,
            fragment: watcher.fragment,
            payload: Payload::Changes { revision, changes },
        };
        let bytes = delivery.bytes();
        // An empty queue accepts a delivery of any size, because catching up could not split it either.
        if stream.queue_bytes > 0 && stream.queue_bytes + bytes > QUEUE_BYTES_MAX {
            watcher.next = revision;
            let interval = watcher.interval.clone();
            stream.lagging.insert(watch_id);
            self.synced.remove((key, watch_id), &interval);
        } else {
            stream.queue_bytes += bytes;
            stream.queue.push(delivery);
        }
        stream.waker.take()
    }

    /// Queues one progress response for the whole stream if all its watchers are synced. Watchers that a compaction
    /// has ended never are. Returns whether it was queued.
    pub(super) fn request_progress(&mut self, key: u64) -> bool {
        let revision = self.revision;
        let stream = self.stream(key);
        let all_synced =
            stream.lagging.is_empty() && stream.compacted.is_empty() && !stream.watchers.is_empty();
        let answered = all_synced && stream.watchers.values().all(|watcher| !watcher.is_ahead_of(revision));
        if answered {
            stream.queue_progress(NO_WATCHER, revision);
        }
        answered
    }

    pub(super) fn tick_progress(&mut self, key: u64) {
        let revision = self.revision;
        let stream = self.stream(key);
        let mut quiet = Vec::new();
        for (&id, watcher) in &mut stream.watchers {
            if !watcher.progress_notify {
                continue;
            }
            if watcher.quiet && !watcher.is_ahead_of(revision) && !stream.lagging.contains(&id) {
                quiet.push(id);
            }
            watcher.quiet = true;
        }
        for id in quiet {
            stream.queue_progress(id, revision);
        }
    }

    /// Takes the queue of a stream. If it is empty, stores the waker of the stream's task.
    pub(super) fn take_queue(&mut self, key: u64, waker: &Waker) -> Vec<Delivery> {
        let stream = self.stream(key);
        if stream.queue.is_empty() {
            match &mut stream.waker {
                Some(kept) => kept.clone_from(waker),
                None => stream.waker = Some(waker.clone()),
            }
        }
        stream.queue_bytes = 0;
        std::mem::take(&mut stream.queue)
    }

    /// Returns the next work of a stream's task. No round may be running.
    pub(super) fn take_work(&mut self, key: u64, waker: &Waker) -> Work {
        let queued = self.take_queue(key, waker);
        if !queued.is_empty() {
            return Work::Deliveries(queued);
        }
        let stream = self.stream(key);
        if stream.lagging.is_empty() {
            return Work::None;
        }
        // The watchers that need the oldest revisions catch up together. The others wait for a later round.
        let mut lagging: Vec<(i64, i64)> =
            stream.lagging.iter().map(|id| (stream.watchers[id].next, *id)).collect();
        lagging.sort_unstable();
        lagging.truncate(ROUND_WATCHERS_MAX);
        let watchers = lagging.into_iter().map(|(next, watch_id)| {
            let watcher = &stream.watchers[&watch_id];
            RoundWatcher {
                watch_id,
                serial: watcher.serial,
                next,
                interval: watcher.interval.clone(),
                filters: watcher.filters,
                prev_kv: watcher.prev_kv,
                fragment: watcher.fragment,
            }
        });
        Work::Round(Round::new(watchers.collect()))
    }

    /// Applies the result of a round. Watchers that have received everything published become synced. Returns the
    /// changes found, except for watchers that ended during the round.
    pub(super) fn finish_round(&mut self, key: u64, result: RoundResult) -> Vec<Delivery> {
        let published = self.revision;
        let mut deliveries = Vec::new();
        for advance in result.advances {
            let stream =
                self.streams.get_mut(&key).expect("a stream is closed only by the drop of its owner");
            let watch_id = advance.watch_id;
            let same = |watcher: &&mut Watcher| watcher.serial == advance.serial;
            let Some(watcher) = stream.watchers.get_mut(&watch_id).filter(same) else { continue };
            let Some(next) = advance.next else {
                self.remove_watcher(key, watch_id);
                self.stream(key).compacted.insert(watch_id);
                deliveries.extend(advance.delivery);
                continue;
            };
            debug_assert!(next >= watcher.next);
            watcher.next = next;
            watcher.quiet &= advance.delivery.is_none();
            if next > published {
                stream.lagging.remove(&watch_id);
                self.synced.insert((key, watch_id), &watcher.interval);
            }
            deliveries.extend(advance.delivery);
        }
        deliveries
    }
}

impl Stream {
    /// Whether the id is in use.
    fn has(&self, watch_id: i64) -> bool {
        self.watchers.contains_key(&watch_id) || self.compacted.contains(&watch_id)
    }

    fn queue_progress(&mut self, watch_id: i64, revision: i64) {
        let payload = Payload::Progress { revision };
        let delivery = Delivery { watch_id, prev_kv: false, fragment: false, payload };
        self.queue_bytes += delivery.bytes();
        self.queue.push(delivery);
    }
}

impl Delivery {
    /// The number of changes.
    pub fn events(&self) -> usize {
        match &self.payload {
            Payload::Changes { changes, .. } => changes.len(),
            Payload::Compacted { .. } | Payload::Progress { .. } => 0,
        }
    }

    /// The estimated memory that the delivery takes, in bytes.
    pub(super) fn bytes(&self) -> usize {
        match &self.payload {
            Payload::Changes { changes, .. } => changes.iter().map(change_bytes).sum(),
            Payload::Compacted { .. } | Payload::Progress { .. } => CHANGE_OVERHEAD_BYTES,
        }
    }
}

pub(super) fn change_bytes(change: &Change) -> usize {
    CHANGE_OVERHEAD_BYTES + change.key.len() + change.kv.len()
}

/// The interval of keys that a request names, copied out of the request's buffer.
fn interval_of(request: &WatchCreateRequest) -> Interval {
    let start = match &*request.key {
        [] => Bytes::from_static(&[0]),
        key => Bytes::copy_from_slice(key),
    };
    let end = match &*request.range_end {
        [] => None,
        [0] => Some(Bytes::new()),
        end => Some(Bytes::copy_from_slice(end)),
    };
    Interval { start, end }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::watch::catchup::Advance;
    use trilith_engine::Revision;

    fn request(key: &'static str, end: &'static [u8]) -> WatchCreateRequest {
        WatchCreateRequest {
            key: Bytes::from_static(key.as_bytes()),
            range_end: Bytes::from_static(end),
            ..WatchCreateRequest::default()
        }
    }

    fn change(main: i64, sub: i64, key: &'static str, bytes: usize) -> Change {
        let kv = Bytes::from(vec![0; bytes]);
        Change {
            revision: Revision { main, sub },
            deleted: false,
            key: Bytes::from_static(key.as_bytes()),
            kv,
        }
    }

    fn deliveries(state: &mut State, stream: u64) -> Vec<(i64, String)> {
        let Work::Deliveries(deliveries) = state.take_work(stream, Waker::noop()) else { return vec![] };
        let text = |delivery: Delivery| match delivery.payload {
            Payload::Changes { revision, changes } => {
                let subs: Vec<_> = changes.iter().map(|c| c.revision.sub.to_string()).collect();
                (delivery.watch_id, format!("{revision}:{}", subs.join(",")))
            }
            Payload::Progress { revision } => (delivery.watch_id, format!("progress {revision}")),
            Payload::Compacted { compact_revision } => {
                (delivery.watch_id, format!("compacted {compact_revision}"))
            }
        };
        deliveries.into_iter().map(text).collect()
    }

    #[test]
    fn w1_ids_count_from_zero_and_skip_used_ids() {
        let mut state = State::new(1);
        let stream = state.open();
        let mut id = |wanted: i64| {
            let request = WatchCreateRequest { watch_id: wanted, ..request("k", b"") };
            state
                .create(stream, &request, 1)
                .map(|created| created.watch_id)
                .map_err(|refused| refused.reason)
        };
        assert_eq!([id(0), id(1), id(2), id(0), id(7), id(0)], [0, 1, 2, 3, 7, 4].map(Ok));
        assert_eq!(id(7), Err("mvcc: duplicate watch ID provided on the WatchStream"));
        // Ids are per stream.
        let other = state.open();
        assert_eq!(state.create(other, &request("k", b""), 1).unwrap().watch_id, 0);
    }

    #[test]
    fn w2_w3_invalid_ranges_and_start_revisions_are_refused() {
        let mut state = State::new(5);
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
        state.publish(&[change(6, 0, "x", 0), change(6, 1, "\0", 0)]);
        assert_eq!(deliveries(&mut state, stream), [(0, "6:0,1".to_owned()), (1, "6:1".to_owned())]);
    }

    #[test]
    fn w4_a_start_in_the_future_waits_for_its_revision() {
        let mut state = State::new(5);
        let stream = state.open();
        let request = WatchCreateRequest { start_revision: 8, ..request("k", b"") };
        state.create(stream, &request, 5).unwrap();
        state.request_progress(stream);
        for revision in 6..10 {
            state.publish(&[change(revision, 0, "k", 0)]);
        }
        // W18: no progress for a watcher that has not begun.
        assert_eq!(deliveries(&mut state, stream), [(0, "8:0".to_owned()), (0, "9:0".to_owned())]);
        state.request_progress(stream);
        assert_eq!(deliveries(&mut state, stream), [(-1, "progress 9".to_owned())]);
    }

    #[test]
    fn w15_filters() {
        let mut state = State::new(5);
        let stream = state.open();
        for filters in [vec![0], vec![1], vec![0, 1], vec![77]] {
            let request = WatchCreateRequest { filters, ..request("k", b"") };
            state.create(stream, &request, 5).unwrap();
        }
        state.publish(&[change(6, 0, "k", 0), Change { deleted: true, ..change(7, 0, "k", 0) }]);
        let mut got = deliveries(&mut state, stream);
        got.sort();
        let seen = |watcher: i64, revision: &str| (watcher, format!("{revision}:0"));
        assert_eq!(got, [seen(0, "7"), seen(1, "6"), seen(3, "6"), seen(3, "7")]);
    }

    #[test]
    fn w17_w18_progress() {
        let mut state = State::new(5);
        let stream = state.open();
        state.request_progress(stream);
        assert_eq!(deliveries(&mut state, stream), [], "no watchers, no answer");
        let notify = WatchCreateRequest { progress_notify: true, ..request("k", b"") };
        state.create(stream, &notify, 5).unwrap();
        state.create(stream, &request("k", b""), 5).unwrap();
        state.tick_progress(stream);
        assert_eq!(deliveries(&mut state, stream), [(0, "progress 5".to_owned())]);
        state.publish(&[change(6, 0, "k", 0)]);
        state.tick_progress(stream);
        let got = deliveries(&mut state, stream);
        assert_eq!(
            got,
            [(0, "6:0".to_owned()), (1, "6:0".to_owned())],
            "an event replaces the progress response"
        );
        state.publish(&[change(7, 0, "other", 0)]);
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
        let mut state = State::new(1);
        let stream = state.open();
        state.create(stream, &request("a", b"z"), 1).unwrap();
        let half = QUEUE_BYTES_MAX / 2;
        state.publish(&[change(2, 0, "k", half)]);
        state.publish(&[change(3, 0, "k", half / 2), change(3, 1, "l", half / 2)]);
        state.publish(&[change(4, 0, "k", 1)]);
        assert_eq!(deliveries(&mut state, stream), [(0, "2:0".to_owned())]);
        let Work::Round(round) = state.take_work(stream, Waker::noop()) else { panic!("not lagging") };
        assert!(format!("{round:?}").contains("next: 3"), "{round:?}");
        // A single delivery of any size is let through an empty queue.
        let other = state.open();
        state.create(other, &request("k", b""), 4).unwrap();
        state.publish(&[change(5, 0, "k", 2 * QUEUE_BYTES_MAX)]);
        assert_eq!(deliveries(&mut state, other), [(0, "5:0".to_owned())]);
    }

    #[test]
    fn w21_watchers_catch_up_from_a_restored_store() {
        let mut state = State::new(1);
        let stream = state.open();
        state.create(stream, &request("k", b""), 1).unwrap();
        let future = WatchCreateRequest { start_revision: 30, ..request("k", b"") };
        state.create(stream, &future, 1).unwrap();
        state.publish(&[change(2, 0, "k", 0)]);
        assert!(state.restore(20).is_empty(), "no task is waiting");
        assert_eq!(deliveries(&mut state, stream), [(0, "2:0".to_owned())], "queued changes come first");
        let Work::Round(round) = state.take_work(stream, Waker::noop()) else { panic!("not lagging") };
        let round = format!("{round:?}");
        assert!(round.contains("next: 3") && !round.contains("next: 30"), "{round}");
        state.publish(&[change(21, 0, "k", 0), change(30, 0, "k", 0)]);
        assert_eq!(deliveries(&mut state, stream), [(1, "30:0".to_owned())]);
    }

    #[test]
    fn w8_a_canceled_watcher_gets_nothing_more() {
        let mut state = State::new(1);
        let stream = state.open();
        state.create(stream, &request("k", b""), 1).unwrap();
        state.publish(&[change(2, 0, "k", 0)]);
        assert_eq!(state.cancel(stream, 0), Some(2));
        assert_eq!(state.cancel(stream, 0), None);
        state.publish(&[change(3, 0, "k", 0)]);
        assert_eq!(deliveries(&mut state, stream), []);
        assert!(state.synced.is_empty());
    }

    #[test]
    fn w8_a_compacted_watcher_keeps_its_id_until_canceled() {
        let mut state = State::new(9);
        let stream = state.open();
        let create = |state: &mut State, watch_id| {
            let request = WatchCreateRequest { watch_id, start_revision: 2, ..request("k", b"") };
            state
                .create(stream, &request, 9)
                .map(|created| created.watch_id)
                .map_err(|refused| refused.reason)
        };
        assert_eq!(create(&mut state, 0), Ok(0));
        let serial = state.streams[&stream].watchers[&0].serial;
        state.finish_round(
            stream,
            RoundResult { advances: vec![Advance { watch_id: 0, serial, next: None, delivery: None }] },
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
}
