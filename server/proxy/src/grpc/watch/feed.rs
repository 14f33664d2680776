//! The tasks of the proxy's shared [feeds](trilith_net::feed). Each resumes its watch when the stream breaks.
//!
//! A shared feed never waits for its readers. If it fails, all of them learn why, and new ones get a new feed.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use tokio::sync::{Notify, broadcast};
use tokio::time::{Instant, sleep};
use trilith_net::feed::{self, Feed, Limits, Reader, Registry};
use trilith_rpc::allowance;
use trilith_rpc::status::Status;

use super::batch::{Batch, QuietRevisions};
use super::multiplex::Multiplexer;
use super::retries::Retries;
use super::source::{Admission, Context, End, PROGRESS_RETRY_DELAY, Received, Topic, Update};

/// The size of a log while memory is plentiful.
const LOG_BYTES_MAX: usize = 4 << 20;

impl feed::Topic for Topic {
    type Batch = Batch;
    type Filter = ();
    type State = Inbox;
    type End = End;
}

/// The shared feeds of a proxy, and their streams to the cluster.
#[derive(Debug, Clone)]
pub(super) struct Feeds {
    pub(super) registry: Arc<Registry<Topic>>,
    pub(super) streams: Arc<Multiplexer>,
}

impl Feeds {
    pub(super) fn new(context: Arc<Context>) -> Feeds {
        Feeds { registry: Registry::new(), streams: Arc::new(Multiplexer::new(context)) }
    }
}

/// What subscribers tell the task of a shared feed.
#[derive(Debug, Default)]
pub(super) struct Inbox {
    state: Mutex<State>,
    /// Signals a change of `unasked` or `wanted`.
    work: Notify,
}

#[derive(Debug, Default)]
struct State {
    watchers: usize,
    /// The highest revision that a progress request waits for.
    wanted: i64,
    /// Reaches the subscribers that need the next admission request. If it is dropped, they ask again.
    unasked: Option<broadcast::Sender<Admission>>,
    /// The revisions since the last event. None until the feed has a position.
    quiet: Option<Arc<QuietRevisions>>,
    upstream: UpstreamWatch,
}

/// A feed's current watch on the cluster. The cluster may have been restored from a snapshot before it began.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) struct UpstreamWatch {
    /// Counts the watches of the feed.
    number: u64,
    /// The feed's position at its beginning.
    pub(super) start: i64,
}

impl State {
    /// Ends the quiet revisions if a batch has events, or does not continue at the feed's `position`. Returns
    /// those that follow the batch.
    fn track_quiet_revisions(&mut self, batch: &Batch, position: i64) -> Arc<QuietRevisions> {
        let end = if batch.revisions.start != position {
            Some(position)
        } else {
            (batch.events_from < batch.revisions.end).then_some(batch.events_from)
        };

        if let Some(end) = end
            && let Some(quiet) = self.quiet.take()
        {
            quiet.end.get_or_init(|| end);
        }
        let begin = || Arc::new(QuietRevisions { start: batch.revisions.end, end: OnceLock::new() });
        Arc::clone(self.quiet.get_or_insert_with(begin))
    }
}

fn lock(feed: &Feed<Topic>) -> MutexGuard<'_, State> {
    feed.state.state.lock().unwrap_or_else(PoisonError::into_inner)
}

async fn run_shared(streams: Arc<Multiplexer>, feed: Arc<Feed<Topic>>) {
    let mut compacted = 0;
    let mut retries = Retries::default();
    loop {
        let Err(end) = follow(&streams, &feed, compacted).await;
        // Watchers that needed the skipped revisions learn of the compaction when they try to catch up.
        if let End::Compacted(_, revision) = end {
            compacted = revision;
        } else if let Err(end) = retries.after(end).await {
            return close(&feed, end);
        }
    }
}

/// Ends a shared feed, and the waits for its admissions.
pub(super) fn close(feed: &Feed<Topic>, end: End) {
    feed.close(end);
    lock(feed).unasked = None;
}

/// Opens the watch and publishes its batches until it fails.
async fn follow(streams: &Multiplexer, feed: &Feed<Topic>, compacted: i64) -> Result<Infallible, End> {
    let context = &streams.context;
    let next = feed.position().max(compacted);
    let mut asked = lock(feed).unasked.take();
    // Overlap by one revision: a member reports no progress to a watcher that starts in its future.
    let mut watch = streams.watch(&feed.topic, (next - 1).max(compacted));
    let admission = match watch.next().await.and_then(Received::into_created) {
        Err(End::Refused(refusal)) => {
            // New watchers are refused at once, while established ones may wait for another attempt.
            for waiting in asked.into_iter().chain(lock(feed).unasked.take()) {
                let _ = waiting.send(refusal.clone());
            }
            return Err(End::Refused(refusal));
        }
        created => created?,
    };

    // An empty batch marks the position.
    let next = if next == 0 { admission.header.revision.saturating_add(1) } else { next };
    let number = lock(feed).upstream.number + 1;
    lock(feed).upstream = UpstreamWatch { number, start: next };
    publish(context, feed, Batch::new(admission.header, next..next, Vec::new(), context.budget.charge(0)));
    let _ = asked.take().map(|asked| asked.send(admission));

    let mut requested = 0;
    let mut retry = pin!(sleep(PROGRESS_RETRY_DELAY));
    loop {
        let unasked = lock(feed).unasked.take_if(|_| asked.is_none());
        if unasked.is_some() {
            asked = unasked;
            watch.request_admission();
        }

        let wanted = lock(feed).wanted;
        let awaits_progress = wanted >= feed.position();
        if awaits_progress && (wanted > requested || retry.is_elapsed()) {
            requested = wanted;
            watch.request_progress();
            retry.as_mut().reset(Instant::now() + PROGRESS_RETRY_DELAY);
        }

        tokio::select! {
            received = watch.next() => match received?.into_update(feed.position())? {
                Some(Update::Batch(batch)) => publish(context, feed, batch),
                Some(Update::Admission(admission)) => drop(asked.take().map(|asked| asked.send(admission))),
                None => {}
            },
            () = feed.state.work.notified() => {}
            () = &mut retry, if awaits_progress => {}
        }
    }
}

pub(super) fn publish(context: &Context, feed: &Feed<Topic>, mut batch: Batch) {
    let saved_deliveries = batch.events.len() * lock(feed).watchers.saturating_sub(1);
    context.metrics.events_coalescing.inc_by(saved_deliveries as u64);
    let position = feed.position();
    batch.quiet_after = Some(lock(feed).track_quiet_revisions(&batch, position));

    let unread_bytes = Some((2 * allowance::stalled(&context.budget)).min(LOG_BYTES_MAX));
    let (end, bytes) = (batch.revisions.end, batch.bytes());
    feed.publish(end, Some((batch, bytes, Limits { read_bytes: 0, unread_bytes })));
}

/// A group's reader of a shared feed.
pub(super) struct Subscription {
    context: Arc<Context>,
    pub(super) reader: Reader<Topic>,
    watchers: usize,
}

impl Subscription {
    /// Joins the feed of a topic at its end. The position of a new feed is 0 until its watch exists.
    pub(super) fn new(context: Arc<Context>, feeds: &Feeds, topic: &Arc<Topic>) -> Subscription {
        let spawn = |feed| tokio::spawn(run_shared(Arc::clone(&feeds.streams), feed)).abort_handle();
        Subscription { reader: feeds.registry.subscribe(topic, (), i64::MAX, 0, spawn), context, watchers: 0 }
    }

    /// Asks the member for its revision, and whether it would create a watcher. Concurrent callers share a request,
    /// which is sent after they call.
    pub(super) async fn admit(&self) -> Result<Admission, Status> {
        let feed = self.reader.feed();
        loop {
            // Subscribe before the check: `close` drops the sender after it has closed the feed.
            let mut response =
                lock(feed).unasked.get_or_insert_with(|| broadcast::Sender::new(1)).subscribe();
            match feed.end() {
                Some(End::Refused(admission)) => return Ok(admission),
                Some(end) => return Err(end.status()),
                None => feed.state.work.notify_one(),
            }
            if let Ok(admission) = response.recv().await {
                return Ok(admission);
            }
        }
    }

    pub(super) fn upstream_watch(&self) -> UpstreamWatch {
        lock(self.reader.feed()).upstream
    }

    pub(super) fn quiet_revisions(&self) -> Option<Arc<QuietRevisions>> {
        lock(self.reader.feed()).quiet.clone()
    }

    /// Makes the feed advance beyond a revision even if it has no events.
    pub(super) fn want(&self, revision: i64) {
        let mut state = lock(self.reader.feed());
        state.wanted = state.wanted.max(revision);
        self.reader.feed().state.work.notify_one();
    }

    /// Sets the number of the subscriber's watchers, for the metrics.
    pub(super) fn count(&mut self, watchers: usize) {
        let mut state = lock(self.reader.feed());
        let before = state.watchers;
        state.watchers = before + watchers - std::mem::replace(&mut self.watchers, watchers);
        self.context.metrics.watchers_coalescing.add(state.watchers.max(1) as i64 - before.max(1) as i64);
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.count(0);
    }
}
