//! The state of the hub: streams with their watchers and queues. It has no lock, thread or clock, and does not access
//! the store.
//!
//! Invariants:
//!
//! - A watcher is either in `synced` or in its stream's `lagging`, never in both.
//! - A watcher's queued deliveries are older than all that it still has to catch up. A round begins only when the
//!   queue has none for a lagging watcher, and none is added for one.
//! - A round continues exactly where its watcher stands, so no revision is skipped or repeated.

pub(super) mod compaction;
pub(super) mod listing;
pub(super) mod rounds;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::task::Waker;

use bytes::Bytes;
use trilith_engine::Change;
use trilith_proto::etcdserverpb::WatchCreateRequest;
use trilith_rpc::activity::CallerName;
use trilith_rpc::lasting::LastingHolder;
use trilith_rpc::pool::{Pool, Reservation};

use self::compaction::UncheckedCompactions;
use super::allowance::{self, STALLED_BYTES_MIN};
use super::delivery::{Delivery, NO_WATCHER, OVERHEAD_BYTES, Payload, Selector, change_bytes};
use super::matcher::Matcher;

/// The largest delivery that is queued. An empty queue always accepts it: a put of the default maximum size fits.
const DELIVERY_BYTES_MAX: usize = 3 << 20;
/// The writer distributes a transaction only up to this many matches with watchers, and this many comparisons. Each
/// limit stands for a few milliseconds. Beyond them, streams read the transaction from the store.
const TXN_HITS_MAX: usize = 1 << 16;
const TXN_COMPARISONS_MAX: usize = 1 << 20;
/// The memory of a watcher besides its keys, measured as the growth of the resident set with distinct keys.
const WATCHER_OVERHEAD_BYTES: usize = 600;

/// The id and the revision with which the client learns that its watcher was created.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Created {
    /// The watcher's id, which is unique within the stream.
    pub watch_id: i64,
    /// The store's revision at that moment.
    pub revision: i64,
}

/// Why a watcher could not be created.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Refused {
    /// The cancel reason, with etcd's text.
    pub reason: &'static str,
    /// The store's revision at that moment.
    pub revision: i64,
}

/// The size of the hub, for metrics.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    /// The number of open streams.
    pub streams: usize,
    /// The number of watchers on all streams.
    pub watchers: usize,
    /// The number of lagging watchers.
    pub lagging: usize,
    /// The number of queued changes.
    pub queued: usize,
}

#[derive(Debug)]
struct Watcher {
    /// Unique among all watchers. An id is not enough, because it can be reused while a round runs.
    serial: u64,
    selector: Selector,
    /// The start revision that the client requested; 0 for none.
    start: i64,
    /// The next revision to deliver. Older changes were delivered before, or precede the watcher's start.
    next: i64,
    prev_kv: bool,
    fragment: bool,
    progress_notify: bool,
    /// No change was queued since the last progress tick.
    quiet: bool,
    /// What rounds have found since the watcher began to lag. It tells a replay from a small gap.
    replayed_bytes: usize,
}

impl Watcher {
    /// Whether the watcher starts after this revision or has passed it, so that progress at it would take the client
    /// back in time. A watcher on another thread than the writer's can read changes before the hub has them.
    fn is_ahead_of(&self, revision: i64) -> bool {
        self.start > revision || self.next > revision + 1
    }

    /// The estimated memory that the watcher takes, in bytes.
    fn bytes(&self) -> usize {
        watcher_bytes(&self.selector)
    }
}

#[derive(Debug)]
struct Stream {
    watchers: BTreeMap<i64, Watcher>,
    lagging: BTreeSet<i64>,
    /// Watchers that ended because their history was compacted. As in etcd, their ids stay in use until the client
    /// cancels them.
    compacted: BTreeSet<i64>,
    next_id: i64,
    queue: Vec<Delivery>,
    /// Canceled watchers that may still have deliveries in the queue. One pass over it drops those of all.
    canceled: BTreeSet<i64>,
    queue_memory: Reservation,
    /// The memory of the deliveries that the stream's task took last.
    taken_memory: Reservation,
    /// The memory of the watchers and of the ids in `compacted`.
    watcher_memory: Reservation,
    /// The client that pays for them. None for the single watcher of a handler, such as that of a lock.
    holder: Option<LastingHolder>,
    /// The task waits for its client instead of taking deliveries.
    is_stalled: bool,
    /// Counts the turns of the lagging watchers.
    rounds: u64,
    /// Counts the turns of the replays among them.
    replay_rounds: usize,
    /// The id at which [`Stream::next_candidates`] goes on.
    next_candidate: i64,
    /// The entries of the index that rounds have visited since no watcher lagged.
    searched_entries: usize,
    waker: Option<Waker>,
    caller: Option<Arc<CallerName>>,
}

/// The stream and the id of a watcher.
type WatcherKey = (u64, i64);

#[derive(Debug)]
pub(super) struct State {
    /// The latest revision that was published to the hub.
    revision: i64,
    streams: HashMap<u64, Stream>,
    next_stream: u64,
    next_serial: u64,
    synced: Matcher<WatcherKey>,
    unchecked: UncheckedCompactions,
    /// A buffer that `publish` reuses: pairs of a watcher and the index of a change in the transaction.
    hits: Vec<(WatcherKey, usize)>,
    budget: Arc<Pool>,
}

impl State {
    pub(super) fn new(revision: i64, pool: Arc<Pool>) -> State {
        State {
            revision,
            streams: HashMap::new(),
            next_stream: 0,
            next_serial: 0,
            synced: Matcher::new(),
            unchecked: UncheckedCompactions::default(),
            hits: Vec::new(),
            budget: pool,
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
        let (watchers, lagging, compacted, canceled, queue) = Default::default();
        let stream = Stream {
            watchers,
            lagging,
            compacted,
            next_id: 0,
            queue,
            canceled,
            queue_memory: self.budget.charge(0),
            taken_memory: self.budget.charge(0),
            watcher_memory: self.budget.charge(0),
            holder: None,
            is_stalled: false,
            rounds: 0,
            replay_rounds: 0,
            next_candidate: 0,
            searched_entries: 0,
            waker: None,
            caller: None,
        };
        self.streams.insert(key, stream);
        key
    }

    /// Charges the watchers of a new stream to a client.
    pub(super) fn set_holder(&mut self, key: u64, holder: LastingHolder) {
        let stream = self.stream(key);
        assert!(stream.watchers.is_empty(), "a stream has its holder before its first watcher");
        stream.watcher_memory = holder.charge(0);
        stream.holder = Some(holder);
    }

    pub(super) fn close(&mut self, key: u64) {
        let Some(stream) = self.streams.remove(&key) else { return };
        for (&id, watcher) in &stream.watchers {
            if !stream.lagging.contains(&id) {
                self.synced.remove((key, id), &watcher.selector.interval);
            }
        }

        if self.streams.is_empty() {
            assert!(self.synced.is_empty(), "a synced watcher has a stream");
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
        let selector = Selector::of(request);
        let interval = selector.interval.clone();
        if let Some(end) = &interval.end
            && !end.is_empty()
            && interval.start >= end
        {
            return Err(refused("mvcc: watcher range is empty"));
        }

        // The proxy repeats a create request to check a token, so this error precedes a lack of memory.
        let stream = self.stream(key);
        if request.watch_id != 0 && stream.has(request.watch_id) {
            return Err(refused("mvcc: duplicate watch ID provided on the WatchStream"));
        }
        let bytes = watcher_bytes(&selector);
        if stream.holder.as_ref().is_some_and(|holder| !holder.admits(bytes)) {
            return Err(refused("etcdserver: too many requests"));
        }

        let published = self.revision;
        self.next_serial += 1;
        let serial = self.next_serial;
        let stream = self.stream(key);
        let mut watch_id = request.watch_id;
        // Id 0 asks for an automatic id, which must avoid those that the client has chosen.
        if watch_id == 0 {
            while stream.has(stream.next_id) {
                stream.next_id += 1;
            }
            watch_id = stream.next_id;
            stream.next_id += 1;
        }

        let next = if request.start_revision == 0 { revision + 1 } else { request.start_revision };
        let watcher = Watcher {
            serial,
            selector,
            start: request.start_revision,
            next,
            prev_kv: request.prev_kv,
            fragment: request.fragment,
            progress_notify: request.progress_notify,
            quiet: true,
            replayed_bytes: 0,
        };

        // Even an ended watcher can have a delivery queued, which a new watcher with its id must not get.
        if stream.canceled.contains(&watch_id) {
            stream.drop_canceled();
        }
        stream.watchers.insert(watch_id, watcher);
        stream.watcher_memory.resize(stream.watcher_memory.bytes() + bytes);
        // A watcher that needs only future revisions has nothing to catch up.
        if next > published {
            self.synced.insert((key, watch_id), &interval);
        } else {
            stream.lagging.insert(watch_id);
        }
        Ok(Created { watch_id, revision })
    }

    /// Lets a new watcher continue where a provisional one stands, with its changes after `revision`.
    pub(super) fn adopt(&mut self, (key, watch_id): WatcherKey, provisional: WatcherKey, revision: i64) {
        let (from_key, from_id) = provisional;
        let from = self.stream(from_key);
        let Watcher { serial, next, .. } = from.watchers[&from_id];
        let was_lagging = from.lagging.contains(&from_id);
        let mut queued: Vec<_> = from.queue.extract_if(.., |delivery| delivery.watch_id == from_id).collect();
        queued.retain(|delivery| delivery.first_revision() > Some(revision));
        self.cancel(from_key, from_id);

        let stream = self.streams.get_mut(&key).expect("a stream is closed only by the drop of its owner");
        let next = next.max(revision + 1);
        let watcher = stream.watchers.get_mut(&watch_id).expect("the watcher has just been created");
        watcher.serial = serial;
        watcher.next = next;
        if was_lagging && next <= self.revision {
            stream.fall_behind((key, watch_id), next, &mut self.synced);
        }

        let bytes: usize = queued.iter().map(Delivery::bytes).sum();
        stream.queue_memory.resize(stream.queue_memory.bytes() + bytes);
        stream.queue.extend(queued.into_iter().map(|delivery| Delivery { watch_id, ..delivery }));
    }

    /// Cancels a watcher. Its queued deliveries are never taken.
    pub(super) fn cancel(&mut self, key: u64, watch_id: i64) -> Option<i64> {
        let revision = self.revision;
        let known = self.remove_watcher(key, watch_id) || self.stream(key).compacted.remove(&watch_id);
        if known {
            self.stream(key).canceled.insert(watch_id);
            self.forget_watcher_bytes(key, WATCHER_OVERHEAD_BYTES);
        }
        known.then_some(revision)
    }

    /// Removes a watcher. Its id still counts as memory, until the client cancels it.
    fn remove_watcher(&mut self, key: u64, watch_id: i64) -> bool {
        let stream = self.stream(key);
        let Some(watcher) = stream.watchers.remove(&watch_id) else { return false };
        if !stream.lagging.remove(&watch_id) {
            self.synced.remove((key, watch_id), &watcher.selector.interval);
        }
        self.forget_watcher_bytes(key, watcher.bytes() - WATCHER_OVERHEAD_BYTES);
        true
    }

    fn forget_watcher_bytes(&mut self, key: u64, bytes: usize) {
        let memory = &mut self.stream(key).watcher_memory;
        memory.resize(memory.bytes() - bytes);
    }

    /// The rule that selects a watcher's changes.
    pub(super) fn selector(&mut self, key: u64, watch_id: i64) -> Option<Selector> {
        self.stream(key).watchers.get(&watch_id).map(|watcher| watcher.selector.clone())
    }

    /// Queues changes for synced watchers. Returns the wakers of the tasks that must continue.
    pub(super) fn publish(&mut self, changes: &mut [Change]) -> Vec<Waker> {
        debug_assert!(changes.is_sorted_by_key(|change| change.revision), "changes are published in order");

        let mut wakers = Vec::new();
        let mut hits = std::mem::take(&mut self.hits);
        for txn in changes.chunk_by_mut(|a, b| a.revision.main == b.revision.main) {
            let revision = txn[0].revision.main;
            assert!(revision > self.revision, "revision {revision} published after {}", self.revision);
            // Streams read a transaction from the store if matching it would delay the writer.
            if !self.find_hits(txn, &mut hits) {
                wakers.extend(self.skip(revision, key_bounds(txn).as_ref()));
                continue;
            }

            self.revision = revision;
            for watcher_hits in hits.chunk_by(|a, b| a.0 == b.0) {
                let changes = watcher_hits.iter().map(|&(_, n)| &txn[n]);
                wakers.extend(self.deliver(watcher_hits[0].0, revision, changes));
            }
        }

        self.hits = hits;
        wakers
    }

    /// Matches a transaction with the synced watchers, ordered by watcher. Returns false if that takes too long.
    fn find_hits(&self, txn: &mut [Change], hits: &mut Vec<(WatcherKey, usize)>) -> bool {
        hits.clear();
        if self.synced.is_empty() {
            return true;
        }
        if (txn.len() - 1) * self.synced.cost() > TXN_COMPARISONS_MAX {
            return false;
        }

        for (n, change) in txn.iter_mut().enumerate() {
            let before = hits.len();
            if before > TXN_HITS_MAX {
                return false;
            }
            self.synced.matches(&change.key, |watcher| hits.push((watcher, n)));
            // A queued change must not keep a buffer alive that is much larger than it is accounted for.
            if hits.len() > before && change.kv.len() < Change::OWN_BUFFER_BYTES_MIN {
                *change = change.as_ref().to_change();
            }
        }
        if txn.len() > 1 {
            hits.sort_unstable();
        }
        true
    }

    /// Advances to `revision` without its changes: the watchers that need them become lagging, and read them from the
    /// store. `keys` bounds those changes, if that is known. Returns the wakers of the tasks that must continue.
    pub(super) fn skip(&mut self, revision: i64, keys: Option<&RangeInclusive<Bytes>>) -> Vec<Waker> {
        let published = self.revision;
        self.revision = published.max(revision);

        let mut wakers = Vec::new();
        for (&key, stream) in &mut self.streams {
            for (&id, watcher) in &mut stream.watchers {
                let next = watcher.next.max(published + 1);
                let may_be_concerned = keys.is_none_or(|keys| watcher.selector.interval.overlaps(keys));
                if next > revision || !may_be_concerned || stream.lagging.contains(&id) {
                    continue;
                }
                watcher.next = next;
                self.synced.remove((key, id), &watcher.selector.interval);
                stream.lagging.insert(id);
                wakers.extend(stream.waker.take());
            }
        }
        wakers
    }

    /// Queues the changes of one transaction for a synced watcher. If its stream's queue is full or memory is short,
    /// the watcher becomes lagging instead.
    fn deliver<'c>(
        &mut self,
        (key, watch_id): WatcherKey,
        revision: i64,
        changes: impl Iterator<Item = &'c Change> + Clone,
    ) -> Option<Waker> {
        let stream = self.streams.get_mut(&key).expect("a synced watcher has a stream");
        let watcher = stream.watchers.get_mut(&watch_id).expect("a synced watcher is in its stream");
        // The watcher starts later, or a round has read this revision before it was published.
        if revision < watcher.next {
            return None;
        }

        let passes = [false, true].map(|deleted| watcher.selector.passes(deleted));
        let changes = changes.filter(|change| passes[usize::from(change.deleted)]);
        let (count, bytes) =
            changes.clone().fold((0, 0), |sum, change| (sum.0 + 1, sum.1 + change_bytes(change)));
        if count == 0 {
            return None;
        }

        watcher.quiet = false;
        let (prev_kv, fragment) = (watcher.prev_kv, watcher.fragment);
        let budget = &self.budget;
        let queue_bytes = stream.queue_memory.bytes() + bytes;
        let fits = stream.queue.is_empty() || queue_bytes <= allowance::queue(budget.limit());
        if fits && bytes <= DELIVERY_BYTES_MAX && stream.has_room(budget, bytes) {
            let mut selected = Vec::with_capacity(count);
            selected.extend(changes.cloned());
            let payload = Payload::Changes { revision, changes: selected };
            stream.queue.push(Delivery { watch_id, prev_kv, fragment, payload });
            stream.queue_memory.resize(queue_bytes);
        } else {
            stream.fall_behind((key, watch_id), revision, &mut self.synced);
        }
        stream.waker.take()
    }

    /// Puts deliveries that the task has not sent back before the queue, and marks the stream as stalled until the
    /// task takes work again. Returns false if memory is short: then the watchers read the changes again later.
    pub(super) fn give_back(&mut self, key: u64, mut deliveries: Vec<Delivery>) -> bool {
        let stream = self.stream(key);
        deliveries.append(&mut stream.queue);
        deliveries.shrink_to_fit();
        (stream.queue, stream.is_stalled) = (deliveries, true);
        stream.taken_memory.resize(0);
        stream.recount_queue();

        let has_room = self.streams[&key].has_room(&self.budget, 0);
        if !has_room {
            self.rewind(key, None);
        }
        has_room
    }

    /// Drops the queued changes of one watcher, or of all, so that they read them from the store.
    pub(super) fn rewind(&mut self, key: u64, only: Option<i64>) {
        let stream = self.streams.get_mut(&key).expect("a stream is closed only by the drop of its owner");
        let mut rewound = BTreeSet::new();
        for delivery in std::mem::take(&mut stream.queue) {
            let id = delivery.watch_id;
            // A stored delivery holds no events, so dropping it frees little. Its revision may not concern the watcher
            // at all, and a compaction would then end the rewound watcher needlessly.
            if only.is_none() && matches!(delivery.payload, Payload::Stored { .. }) && !rewound.contains(&id)
            {
                stream.queue.push(delivery);
                continue;
            }

            match delivery.first_revision().filter(|_| only.is_none_or(|only| only == id)) {
                Some(revision) if rewound.insert(id) => {
                    stream.fall_behind((key, id), revision, &mut self.synced)
                }
                Some(_) => {}
                // It would confirm changes that the client has not received.
                None if matches!(delivery.payload, Payload::Progress { .. }) && !rewound.is_empty() => {}
                None => stream.queue.push(delivery),
            }
        }
        stream.recount_queue();
    }

    /// Whether a progress response for the whole stream is queued.
    pub(super) fn owes_progress(&mut self, key: u64) -> bool {
        self.stream(key).queue.iter().any(is_stream_progress)
    }

    /// Queues one progress response for the whole stream if all its watchers are synced. Watchers that a compaction
    /// has ended never are. Returns whether it was queued.
    pub(super) fn request_progress(&mut self, key: u64) -> bool {
        let revision = self.revision;
        let stream = self.stream(key);
        let all_synced =
            stream.lagging.is_empty() && stream.compacted.is_empty() && !stream.watchers.is_empty();
        let is_queued = all_synced && stream.watchers.values().all(|watcher| !watcher.is_ahead_of(revision));
        if is_queued {
            self.queue_progress(key, NO_WATCHER);
        }
        is_queued
    }

    /// Queues a progress response for each synced watcher that wants them and had no change since the last tick.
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
            self.queue_progress(key, id);
        }
    }

    fn queue_progress(&mut self, key: u64, watch_id: i64) {
        let payload = Payload::Progress { revision: self.revision };
        let stream = self.stream(key);
        stream.queue.push(Delivery { watch_id, prev_kv: false, fragment: false, payload });
        stream.queue_memory.resize(stream.queue_memory.bytes() + OVERHEAD_BYTES);
    }

    /// Takes the queue of a stream. If it is empty, stores the waker of the stream's task.
    pub(super) fn take_queue(&mut self, key: u64, waker: &Waker) -> Vec<Delivery> {
        let stream = self.stream(key);
        let queued = stream.take_queue();
        if queued.is_empty() {
            match &mut stream.waker {
                Some(kept) => kept.clone_from(waker),
                None => stream.waker = Some(waker.clone()),
            }
        }
        queued
    }

    /// Whether a stream's next work may take much more memory than its queue does. Its task has sent the deliveries
    /// that it took before.
    pub(super) fn has_costly_work(&mut self, key: u64) -> bool {
        let stream = self.stream(key);
        stream.taken_memory.resize(0);
        !stream.lagging.is_empty()
            || stream.queue_memory.bytes() > allowance::CHEAP_STEP_BYTES_MAX
            || stream.queue.iter().any(Delivery::reads_store)
    }
}

impl Stream {
    /// Whether the id is in use.
    fn has(&self, watch_id: i64) -> bool {
        self.watchers.contains_key(&watch_id) || self.compacted.contains(&watch_id)
    }

    fn take_queue(&mut self) -> Vec<Delivery> {
        self.drop_canceled();
        self.is_stalled = false;
        self.taken_memory.resize(0);
        std::mem::swap(&mut self.taken_memory, &mut self.queue_memory);
        std::mem::take(&mut self.queue)
    }

    /// Whether the queue may grow by `more` bytes. Stalled streams get only the first half of the budget.
    fn has_room(&self, budget: &Pool, more: usize) -> bool {
        let limit = if self.is_stalled { budget.limit() / 2 } else { budget.limit() / 4 * 3 };
        self.queue_memory.bytes() + more <= STALLED_BYTES_MIN || budget.used() + more <= limit
    }

    fn recount_queue(&mut self) {
        self.queue_memory.resize(self.queue.iter().map(Delivery::bytes).sum());
    }

    fn drop_canceled(&mut self) {
        if !self.canceled.is_empty() {
            let canceled = std::mem::take(&mut self.canceled);
            // A client may choose the id of the whole stream for a watcher.
            self.queue
                .retain(|delivery| is_stream_progress(delivery) || !canceled.contains(&delivery.watch_id));
            self.recount_queue();
        }
    }

    /// Makes a watcher read its changes from `revision` on from the store.
    fn fall_behind(&mut self, (key, watch_id): WatcherKey, revision: i64, synced: &mut Matcher<WatcherKey>) {
        let Some(watcher) = self.watchers.get_mut(&watch_id) else { return };
        watcher.next = revision;
        if self.lagging.insert(watch_id) {
            synced.remove((key, watch_id), &watcher.selector.interval);
        }
    }
}

/// The smallest and the largest key of these changes.
pub(super) fn key_bounds(changes: &[Change]) -> Option<RangeInclusive<Bytes>> {
    let keys = changes.iter().map(|change| &change.key);
    Some(keys.clone().min()?.clone()..=keys.max()?.clone())
}

fn is_stream_progress(delivery: &Delivery) -> bool {
    delivery.watch_id == NO_WATCHER && matches!(delivery.payload, Payload::Progress { .. })
}

fn watcher_bytes(selector: &Selector) -> usize {
    let interval = &selector.interval;
    WATCHER_OVERHEAD_BYTES + interval.start.len() + interval.end.as_ref().map_or(0, |end| end.len())
}
