//! Shares v3 watches between waiting clients, and keeps their recent events.
//!
//! A *feed* is a v3 watch on a scope. Clients share it only if they have the same credentials. It has every event from
//! `first` up to `next` in memory, and passes each later one to the clients that wait for it. A client with an older
//! index starts another feed, which closes when it has reached the events of a sibling.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::{Notify, oneshot};
use tokio::task::AbortHandle;
use trilith_net::http::v2::Lasting;

use crate::logins::Fingerprint;
use crate::path::Path;

/// The memory of a feed's recent events.
const RECENT_BYTES_MAX: usize = 512 << 10;
/// While there are more feeds, one closes with its last client instead of waiting for the next request.
const LINGERING_FEEDS_MAX: usize = 64;

/// An event, ready to be sent.
#[derive(Debug)]
pub(super) struct Notice {
    pub(super) index: i64,
    pub(super) path: Path,
    pub(super) removes_directory: bool,
    pub(super) json: String,
    /// None if memory is short. The event is then not kept.
    pub(super) memory: Option<Lasting>,
}

impl Notice {
    pub(super) fn bytes(&self) -> usize {
        size_of::<Notice>() + self.path.as_bytes().len() + self.json.capacity()
    }
}

/// The events that a client waits for.
#[derive(Debug, Clone)]
pub(super) struct Interest {
    pub(super) path: Path,
    pub(super) recursive: bool,
    pub(super) since: i64,
}

impl Interest {
    fn wants(&self, notice: &Notice) -> bool {
        let is_below = self.recursive && self.path.shows(&notice.path);
        let is_above = notice.removes_directory && notice.path.contains(&self.path);
        notice.index >= self.since && (notice.path == self.path || is_below || is_above)
    }
}

/// What clients must have in common to share a feed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Group {
    pub(super) fingerprint: Option<Fingerprint>,
    pub(super) scope: Path,
}

/// The end of a wait.
#[derive(Debug)]
pub(super) enum Outcome {
    Event(Arc<Notice>),
    /// The feed has closed. The client has missed nothing before this index, and must ask again.
    Moved(i64),
}

#[derive(Debug)]
struct Feed {
    first: i64,
    next: i64,
    recent: VecDeque<Arc<Notice>>,
    recent_bytes: usize,
    /// By path and id.
    waiters: BTreeMap<(Path, u64), (Interest, oneshot::Sender<Outcome>)>,
    /// Whether a client has come or gone since the feed's task last checked.
    is_used: bool,
    has_waiter: Arc<Notify>,
    task: AbortHandle,
}

impl Drop for Feed {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Feed {
    /// Wakes the clients that want an event. Only those on its path or below it can.
    fn deliver(&mut self, notice: &Arc<Notice>) {
        let mut woken = Vec::new();
        for path in (0..=notice.path.depth()).map(|depth| notice.path.ancestor(depth)) {
            let has_subtree = notice.removes_directory && path == notice.path;
            let from_here = self.waiters.range((path.clone(), 0)..);
            let near = from_here
                .take_while(|((other, _), _)| *other == path || (has_subtree && path.contains(other)));
            woken
                .extend(near.filter(|(_, (interest, _))| interest.wants(notice)).map(|(key, _)| key.clone()));
        }
        for (_, sender) in woken.iter().filter_map(|key| self.waiters.remove(key)) {
            // Fails only if the client has just left.
            let _ = sender.send(Outcome::Event(Arc::clone(notice)));
            self.is_used = true;
        }
    }

    fn keep(&mut self, notice: Arc<Notice>) {
        let bytes_max = if notice.memory.is_some() { RECENT_BYTES_MAX } else { 0 };
        self.recent_bytes += notice.bytes();
        self.recent.push_back(notice);
        while self.recent_bytes > bytes_max
            && let Some(oldest) = self.recent.pop_front()
        {
            self.recent_bytes -= oldest.bytes();
            self.first = oldest.index + 1;
        }
    }

    /// Sends the clients to other feeds, from `next` on. Those that need earlier events fail.
    fn move_waiters(mut self, next: i64) {
        for (interest, sender) in std::mem::take(&mut self.waiters).into_values() {
            if interest.since.max(self.next) >= next {
                let _ = sender.send(Outcome::Moved(next));
            }
        }
    }
}

type FeedKey = (Group, u64);

#[derive(Debug, Default)]
struct State {
    feeds: BTreeMap<FeedKey, Feed>,
    last_id: u64,
}

impl State {
    /// The feed that has got furthest among those that have not dropped the events from `index` on.
    fn best_feed(&self, group: &Group, index: i64, except: Option<u64>) -> Option<(u64, &Feed)> {
        let siblings = self.feeds.range((group.clone(), 0)..=(group.clone(), u64::MAX));
        let usable = siblings.filter(|((_, id), feed)| feed.first <= index && Some(*id) != except);
        usable.map(|((_, id), feed)| (*id, feed)).max_by_key(|(_, feed)| feed.next)
    }
}

/// The feeds of a process. Clones share them.
#[derive(Debug, Clone, Default)]
pub(crate) struct Hub(Arc<Mutex<State>>);

impl Hub {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The number of waiting clients.
    pub(crate) fn waiters(&self) -> usize {
        self.lock().feeds.values().map(|feed| feed.waiters.len()).sum()
    }

    /// Waits for the first event of an interest. If no feed has it, `start` starts the task of one that begins at
    /// `first`. Returns None if the events are compacted or no longer permitted.
    pub(super) async fn next(
        &self,
        group: &Group,
        interest: &Interest,
        first: i64,
        start: impl FnOnce(Handle) -> AbortHandle,
    ) -> Option<Outcome> {
        let (sender, receiver) = oneshot::channel();
        let _registration = {
            let mut state = self.lock();
            state.last_id += 1;
            let id = state.last_id;
            let key = (group.clone(), state.best_feed(group, interest.since, None).map_or(id, |(id, _)| id));
            let feed = state.feeds.entry(key.clone()).or_insert_with(|| {
                let has_waiter = Arc::new(Notify::new());
                let task = start(Handle {
                    hub: self.clone(),
                    key: key.clone(),
                    has_waiter: Arc::clone(&has_waiter),
                });
                let (recent, waiters) = Default::default();
                Feed { first, next: first, recent, recent_bytes: 0, waiters, is_used: true, has_waiter, task }
            });

            feed.is_used = true;
            let older = feed.recent.partition_point(|notice| notice.index < interest.since);
            if let Some(notice) = feed.recent.range(older..).find(|notice| interest.wants(notice)) {
                return Some(Outcome::Event(Arc::clone(notice)));
            }
            let waiter = (interest.path.clone(), id);
            feed.waiters.insert(waiter.clone(), (interest.clone(), sender));
            feed.has_waiter.notify_one();
            Registration { hub: self, feed: key, waiter }
        };
        receiver.await.ok()
    }
}

/// Removes a client from its feed when its wait ends.
struct Registration<'a> {
    hub: &'a Hub,
    feed: FeedKey,
    waiter: (Path, u64),
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        let mut state = self.hub.lock();
        let may_linger = state.feeds.len() <= LINGERING_FEEDS_MAX;
        let Some(feed) = state.feeds.get_mut(&self.feed) else { return };
        feed.waiters.remove(&self.waiter);
        if feed.waiters.is_empty() && !may_linger {
            state.feeds.remove(&self.feed);
        }
    }
}

/// A feed, for its task. Closing the feed ends the task.
#[derive(Debug)]
pub(super) struct Handle {
    hub: Hub,
    key: FeedKey,
    has_waiter: Arc<Notify>,
}

impl Handle {
    pub(super) fn scope(&self) -> &Path {
        &self.key.0.scope
    }

    pub(super) fn is_idle(&self) -> bool {
        self.hub.lock().feeds.get(&self.key).is_none_or(|feed| feed.waiters.is_empty())
    }

    /// Waits until the feed has a client. So it replays the history no faster than its clients take the events.
    pub(super) async fn wanted(&self) {
        while self.is_idle() {
            self.has_waiter.notified().await;
        }
    }

    /// Records that all events before `next` have been passed, of which `notice` is the last.
    pub(super) fn advance(&self, next: i64, notice: Option<Notice>) {
        let mut state = self.hub.lock();
        let Some(feed) = state.feeds.get_mut(&self.key) else { return };
        feed.next = next;
        if let Some(notice) = notice.map(Arc::new) {
            feed.deliver(&notice);
            feed.keep(notice);
        }

        let sibling = state.best_feed(&self.key.0, next, Some(self.key.1));
        if sibling.is_some_and(|(_, sibling)| sibling.next >= next)
            && let Some(feed) = state.feeds.remove(&self.key)
        {
            feed.move_waiters(next);
        }
    }

    /// Closes the feed. Its clients fail if they need an event before `next`, and move to other feeds otherwise.
    pub(super) fn close(&self, next: i64) {
        if let Some(feed) = self.hub.lock().feeds.remove(&self.key) {
            feed.move_waiters(next);
        }
    }

    /// Closes the feed, and makes all its clients fail.
    pub(super) fn fail(&self) {
        self.hub.lock().feeds.remove(&self.key);
    }

    /// Closes the feed if no client has used it since the previous call.
    pub(super) fn close_if_unused(&self) {
        let mut state = self.hub.lock();
        let Some(feed) = state.feeds.get_mut(&self.key) else { return };
        if !std::mem::take(&mut feed.is_used) && feed.waiters.is_empty() {
            state.feeds.remove(&self.key);
        }
    }
}
