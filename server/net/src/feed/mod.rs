//! Shares watches on a cluster among clients, for the gRPC proxy and the v2 API.
//!
//! A [`Feed`] is the log of one watch. A task of the caller follows the watch, and appends its events in batches. Each
//! [`Reader`] has a cursor in the log. A reader that needs older revisions than any log has starts another feed.
//!
//! - Only readers with equal [`Topic`]s share a feed.
//! - A reader gets each batch that it wants once and in order, unless the log exceeds [`Limits::unread_bytes`].
//! - A feed is in its registry exactly while it is open. The registry is locked before any log.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::fmt::Debug;
use std::hash::Hash;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};

use tokio::sync::Notify;
use tokio::task::AbortHandle;

/// The capacity that an empty log keeps.
const IDLE_ENTRIES: usize = 8;

/// The readers at the end of a log, by filter and id.
pub type Waiting<F> = BTreeMap<(F, u64), Waker>;

/// What readers must have in common to share a feed. It must include their credentials.
pub trait Topic: Debug + Eq + Hash {
    /// The events of an interval of revisions.
    type Batch: Debug;
    /// Selects the batches of one reader.
    type Filter: Debug + Ord + Clone;
    /// What else the readers share with the task of their feed.
    type State: Debug + Default;
    /// Why a feed has closed.
    type End: Debug + Clone;
    /// While at most this many feeds are open, one outlives its readers until [`Feed::close_if_unused`].
    const LINGERING_FEEDS_MAX: usize = 0;

    /// Whether a filter selects a batch.
    fn wants(_: &Self::Filter, _: &Self::Batch) -> bool {
        true
    }

    /// Removes and wakes at least those readers that want a batch.
    fn wake(waiting: &mut Waiting<Self::Filter>, _: &Self::Batch) {
        std::mem::take(waiting).into_values().for_each(Waker::wake);
    }
}

/// The sizes beyond which a log evicts its oldest batches.
#[derive(Debug, Clone, Copy, Default)]
pub struct Limits {
    /// Applies while all readers wait. The batches that stay serve later readers.
    pub read_bytes: usize,
    /// Applies otherwise, so slow readers skip batches. The newest one stays, and must reveal the gap. Without this
    /// limit, the task bounds the log by waiting for [`Feed::demand`].
    pub unread_bytes: Option<usize>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[derive(Debug)]
struct Log<T: Topic> {
    /// The log has every batch that was published for these revisions.
    revisions: Range<i64>,
    /// Each batch, with the first revision after it and its size in bytes.
    entries: VecDeque<(Arc<T::Batch>, i64, usize)>,
    /// The number of evicted entries, and so the cursor of the first one.
    evicted: u64,
    bytes: usize,
    limits: Limits,
    readers: usize,
    waiting: Waiting<T::Filter>,
    /// Whether a reader has left since the last [`Feed::close_if_unused`].
    was_used: bool,
    /// None once the feed has closed.
    task: Option<AbortHandle>,
    end: Option<T::End>,
}

impl<T: Topic> Log<T> {
    fn evict(&mut self) {
        assert!(self.waiting.len() <= self.readers, "a reader that has left does not wait");
        let (entries_min, bytes_max) = match self.waiting.len() == self.readers {
            true => (0, self.limits.read_bytes),
            false => (1, self.limits.unread_bytes.unwrap_or(usize::MAX)),
        };

        while self.bytes > bytes_max && self.entries.len() > entries_min {
            let (_, end, bytes) = self.entries.pop_front().expect("the log is not empty");
            (self.evicted, self.bytes, self.revisions.start) = (self.evicted + 1, self.bytes - bytes, end);
        }
        if self.entries.is_empty() {
            assert_eq!(self.bytes, 0, "an empty log holds no bytes");
            self.entries.shrink_to(IDLE_ENTRIES);
        }
    }
}

#[derive(Debug)]
struct OpenFeeds<T: Topic> {
    by_topic: HashMap<Arc<T>, Vec<Arc<Feed<T>>>>,
    count: usize,
    last_reader: u64,
}

/// The feeds that new readers can join.
#[derive(Debug)]
pub struct Registry<T: Topic>(Mutex<OpenFeeds<T>>);

impl<T: Topic> Registry<T> {
    /// A registry without feeds.
    pub fn new() -> Arc<Self> {
        Arc::new(Registry(Mutex::new(OpenFeeds { by_topic: HashMap::new(), count: 0, last_reader: 0 })))
    }

    /// Whether a topic has an open feed.
    pub fn has(&self, topic: &T) -> bool {
        lock(&self.0).by_topic.contains_key(topic)
    }

    /// One reader's part of the bytes that the logs of a topic hold for readers that are behind.
    pub fn unread_bytes(&self, topic: &T) -> usize {
        let open = lock(&self.0);
        let logs = open.by_topic.get(topic).into_iter().flatten().map(|feed| lock(&feed.log));
        logs.filter_map(|log| log.bytes.checked_div(log.readers - log.waiting.len())).sum()
    }

    /// The number of readers that wait for a batch.
    pub fn waiters(&self) -> usize {
        lock(&self.0).by_topic.values().flatten().map(|feed| lock(&feed.log).waiting.len()).sum()
    }

    /// Reads from the revision `since` on, in the most advanced feed that has not evicted it. Without such a feed,
    /// `spawn` starts the task of one that begins at `first`. Only that task may call the feed's methods, not `spawn`.
    pub fn subscribe(
        self: &Arc<Self>,
        topic: &Arc<T>,
        filter: T::Filter,
        since: i64,
        first: i64,
        spawn: impl FnOnce(Arc<Feed<T>>) -> AbortHandle,
    ) -> Reader<T> {
        assert!(first <= since, "a new feed has the events of its first reader");
        let OpenFeeds { by_topic, count, last_reader } = &mut *lock(&self.0);
        *last_reader += 1;
        let (feeds, key) = (by_topic.entry(Arc::clone(topic)).or_default(), (filter, *last_reader));

        // The chosen log stays locked, so it cannot evict the revision before the reader has joined.
        let logs = feeds.iter().map(|feed| (feed, lock(&feed.log)));
        let usable = logs.filter(|(_, log)| log.revisions.start <= since);
        if let Some((feed, mut log)) = usable.max_by_key(|(_, log)| log.revisions.end) {
            log.readers += 1;
            let cursor = log.evicted + log.entries.partition_point(|(_, end, _)| *end <= since) as u64;
            return Reader { feed: Arc::clone(feed), key, cursor };
        }

        let log = Mutex::new(Log {
            revisions: first..first,
            entries: VecDeque::new(),
            evicted: 0,
            bytes: 0,
            limits: Limits::default(),
            readers: 1,
            waiting: Waiting::new(),
            was_used: false,
            task: None,
            end: None,
        });
        let (topic, registry) = (Arc::clone(topic), Arc::clone(self));
        let feed =
            Arc::new(Feed { topic, state: T::State::default(), registry, log, drained: Notify::new() });
        // The task must not find its feed closed, so it starts under the lock.
        lock(&feed.log).task.get_or_insert_with(|| spawn(Arc::clone(&feed)));
        feeds.push(Arc::clone(&feed));
        *count += 1;
        Reader { feed, key, cursor: 0 }
    }
}

/// The log of one watch. Closing it aborts its task.
#[derive(Debug)]
pub struct Feed<T: Topic> {
    /// What the feed watches.
    pub topic: Arc<T>,
    /// See [`Topic::State`].
    pub state: T::State,
    registry: Arc<Registry<T>>,
    log: Mutex<Log<T>>,
    /// Signals that a reader has reached the end of the log, or has left.
    drained: Notify,
}

impl<T: Topic> Feed<T> {
    /// The first revision that is still to be published.
    pub fn position(&self) -> i64 {
        lock(&self.log).revisions.end
    }

    /// Whether no reader waits for the next batch.
    pub fn is_idle(&self) -> bool {
        lock(&self.log).waiting.is_empty()
    }

    /// Waits until a reader needs the next batch, and the log has room. Until then the backlog stays in the cluster.
    pub async fn demand(&self) {
        // The margin lets the task publish a burst before the readers that it has woken run.
        let has_demand = |log: &Log<T>| !log.waiting.is_empty() && log.bytes <= 2 * log.limits.read_bytes;
        while !has_demand(&lock(&self.log)) {
            self.drained.notified().await;
        }
    }

    /// Advances to the revision `end`. Any batch up to there comes with its size in bytes, and the log's new limits.
    pub fn publish(&self, end: i64, batch: Option<(T::Batch, usize, Limits)>) {
        let log = &mut *lock(&self.log);
        // An aborted task runs until it waits.
        if log.task.is_none() {
            return;
        }

        log.revisions.end = end;
        if let Some((batch, bytes, limits)) = batch {
            T::wake(&mut log.waiting, &batch);
            log.entries.push_back((Arc::new(batch), end, bytes));
            (log.bytes, log.limits) = (log.bytes + bytes, limits);
            log.evict();
        }
    }

    /// Why the feed has closed, if it has.
    pub fn end(&self) -> Option<T::End> {
        lock(&self.log).end.clone()
    }

    /// Closes the feed, and wakes its readers. They can still read the log. New readers get another feed.
    pub fn close(&self, end: T::End) {
        self.close_if(Some(end), |_, _| true);
    }

    /// Closes the feed if another one can serve its readers from its position on.
    pub fn close_if_caught_up(&self, end: T::End) {
        self.close_if(Some(end), |log, open| {
            let others = open.by_topic[&self.topic].iter().filter(|feed| !std::ptr::eq(feed.as_ref(), self));
            let mut kept = others.map(|feed| lock(&feed.log).revisions.clone());
            kept.any(|kept| (kept.start..=kept.end).contains(&log.revisions.end))
        });
    }

    /// Closes the feed if it has had no reader since the previous call.
    pub fn close_if_unused(&self) {
        self.close_if(None, |log, _| !std::mem::take(&mut log.was_used) && log.readers == 0);
    }

    fn close_if(&self, end: Option<T::End>, is_due: impl FnOnce(&mut Log<T>, &OpenFeeds<T>) -> bool) {
        let (mut open, mut log) = (lock(&self.registry.0), lock(&self.log));
        let is_due = log.task.is_some() && is_due(&mut log, &open);
        let Some(task) = log.task.take_if(|_| is_due) else { return };

        task.abort();
        log.end = end;
        std::mem::take(&mut log.waiting).into_values().for_each(Waker::wake);

        open.count -= 1;
        let feeds = open.by_topic.get_mut(&self.topic).expect("an open feed is registered");
        feeds.retain(|feed| !std::ptr::eq(feed.as_ref(), self));
        if feeds.is_empty() {
            open.by_topic.remove(&self.topic);
        }
    }
}

/// A cursor in a feed, which it keeps open.
#[derive(Debug)]
pub struct Reader<T: Topic> {
    feed: Arc<Feed<T>>,
    key: (T::Filter, u64),
    cursor: u64,
}

impl<T: Topic> Reader<T> {
    /// The feed that is read.
    pub fn feed(&self) -> &Feed<T> {
        &self.feed
    }

    /// Returns the next batch that the reader wants, without consuming it. Fails at the end of a closed feed.
    pub fn peek(&mut self, waker: &Waker) -> Poll<Result<Arc<T::Batch>, T::End>> {
        let mut log = lock(&self.feed.log);
        self.cursor = self.cursor.max(log.evicted);
        while let Some((batch, ..)) = log.entries.get((self.cursor - log.evicted) as usize) {
            if T::wants(&self.key.0, batch) {
                return Poll::Ready(Ok(Arc::clone(batch)));
            }
            self.cursor += 1;
        }
        if let Some(end) = &log.end {
            return Poll::Ready(Err(end.clone()));
        }

        log.waiting.insert(self.key.clone(), waker.clone());
        log.evict();
        self.feed.drained.notify_one();
        Poll::Pending
    }

    /// Consumes the batch that [`Reader::peek`] has returned, even if that was evicted since.
    pub fn advance(&mut self) {
        self.cursor += 1;
    }
}

impl<T: Topic> Drop for Reader<T> {
    fn drop(&mut self) {
        let mut log = lock(&self.feed.log);
        log.waiting.remove(&self.key);
        (log.readers, log.was_used) = (log.readers - 1, true);
        log.evict();
        drop(log);

        self.feed.drained.notify_one();
        self.feed.close_if(None, |log, open| log.readers == 0 && open.count > T::LINGERING_FEEDS_MAX);
    }
}
