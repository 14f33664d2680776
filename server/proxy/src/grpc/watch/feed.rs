//! Shared watches. A feed broadcasts the batches of one topic, and resumes its watch when the stream breaks.
//!
//! A feed runs while it has subscribers. If it fails, all of them learn why, and new subscribers get a new feed.

use std::collections::HashMap;
use std::convert::Infallible;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{Notify, oneshot};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep};
use trilith_rpc::allowance;
use trilith_rpc::status::Status;

use super::batch::Batch;
use super::queue::Queue;
use super::source::{Admission, Context, End, PROGRESS_RETRY_DELAY, RETRY_DELAY, Source, Topic, Update};

/// The time between routine progress requests. They keep the position of a quiet range ahead of compactions.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// The size of a queue while memory is plentiful.
const QUEUE_BYTES_MAX: usize = 4 << 20;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The running feeds.
#[derive(Debug)]
pub(super) struct Feeds {
    pub(super) context: Arc<Context>,
    /// Locked before the state of a feed.
    running: Mutex<HashMap<Arc<Topic>, Arc<Feed>>>,
}

#[derive(Debug, Default)]
struct Feed {
    state: Mutex<State>,
    /// Signals a change of `unasked` or `wanted`.
    work: Notify,
}

#[derive(Debug, Default)]
struct State {
    task: Option<AbortHandle>,
    queues: HashMap<u64, Arc<Queue>>,
    last_subscriber: u64,
    watchers: usize,
    /// The first revision of the next batch; 0 before the watch exists.
    next: i64,
    /// The highest revision that a progress request waits for.
    wanted: i64,
    /// Subscribers that wait for the admission request in flight.
    asked: HashMap<u64, oneshot::Sender<Admission>>,
    /// Subscribers that came after that request was sent, and need the next one.
    unasked: HashMap<u64, oneshot::Sender<Admission>>,
    end: Option<End>,
}

impl Feeds {
    pub(super) fn new(context: Context) -> Feeds {
        Feeds { context: Arc::new(context), running: Mutex::default() }
    }

    pub(super) fn is_running(&self, topic: &Topic) -> bool {
        lock(&self.running).contains_key(topic)
    }

    /// Adds a queue to the feed of its topic. Also returns the feed's position.
    pub(super) fn subscribe(self: &Arc<Self>, queue: Arc<Queue>) -> (Subscription, i64) {
        let topic = queue.topic.clone();
        let mut running = lock(&self.running);

        let feed = running.entry(topic.clone()).or_default();
        if lock(&feed.state).end.is_some() {
            *feed = Arc::default();
        }

        let mut state = lock(&feed.state);
        state.task.get_or_insert_with(|| {
            tokio::spawn(feed.clone().run(self.context.clone(), topic.clone())).abort_handle()
        });

        state.last_subscriber += 1;
        let id = state.last_subscriber;
        state.queues.insert(id, queue);
        (Subscription { feeds: self.clone(), feed: feed.clone(), topic, id, watchers: 0 }, state.next)
    }
}

impl Feed {
    async fn run(self: Arc<Self>, context: Arc<Context>, topic: Arc<Topic>) {
        let mut compacted = 0;
        let end = loop {
            let mut switches = context.upstream.switches();
            let Err(end) = tokio::select! {
                outcome = self.follow(&context, &topic, compacted) => outcome,
                _ = switches.changed() => Err(End::Interrupted),
            };

            match end {
                End::Interrupted => sleep(RETRY_DELAY).await,
                // Watchers that needed the skipped revisions learn of the compaction when they try to catch up.
                End::Compacted(_, revision) => compacted = revision,
                End::Refused(_) | End::Failed(_) => break end,
            }

            // The admission request in flight was lost with the stream. Its subscribers need another one.
            let state = &mut *lock(&self.state);
            state.unasked.extend(state.asked.drain());
        };

        // Closing the channels and scheduling the queues makes every subscriber look at `end`.
        let mut state = lock(&self.state);
        state.end = Some(end);
        state.asked.clear();
        state.unasked.clear();
        state.queues.values().for_each(|queue| queue.schedule());
    }

    /// Opens the watch and broadcasts its batches until it ends.
    async fn follow(&self, context: &Context, topic: &Topic, compacted: i64) -> Result<Infallible, End> {
        let next = lock(&self.state).next.max(compacted);
        self.begin_admission();
        // Overlap by one revision: a member reports no progress to a watcher that starts in its future.
        let (mut source, position) = Source::open(context, topic, (next - 1).max(compacted), next).await?;
        let admission = Admission { header: position.header, cancel_reason: None };
        self.publish(context, position);
        self.finish_admission(&admission);

        let mut admitting = false;
        let mut requested = 0;
        let mut progress = pin!(sleep(PROGRESS_INTERVAL));
        loop {
            if !admitting && self.begin_admission() {
                admitting = true;
                source.request_admission().await?;
            }

            let wanted = self.wanted();
            if progress.is_elapsed() || wanted.is_some_and(|wanted| wanted > requested) {
                requested = wanted.unwrap_or(requested);
                source.request_progress().await?;
                let delay = if wanted.is_some() { PROGRESS_RETRY_DELAY } else { PROGRESS_INTERVAL };
                progress.as_mut().reset(Instant::now() + delay);
            }

            tokio::select! {
                update = source.next() => match update? {
                    Update::Batch(batch) => self.publish(context, batch),
                    Update::Admission(admission) => {
                        admitting = false;
                        self.finish_admission(&admission);
                    }
                },
                () = self.work.notified() => {}
                () = &mut progress => {}
            }
        }
    }

    fn wanted(&self) -> Option<i64> {
        let state = lock(&self.state);
        (state.wanted >= state.next).then_some(state.wanted)
    }

    /// Assigns the waiting subscribers to the next admission request. Returns whether there are any.
    fn begin_admission(&self) -> bool {
        let mut state = lock(&self.state);
        state.asked = std::mem::take(&mut state.unasked);
        !state.asked.is_empty()
    }

    fn finish_admission(&self, admission: &Admission) {
        for (_, subscriber) in lock(&self.state).asked.drain() {
            let _ = subscriber.send(admission.clone());
        }
    }

    fn publish(&self, context: &Context, batch: Batch) {
        let batch = Arc::new(batch);
        let mut state = lock(&self.state);
        state.next = batch.revisions.end;

        context
            .metrics
            .events_coalescing
            .inc_by((batch.events.len() * state.watchers.saturating_sub(1)) as u64);

        let bytes_max = (2 * allowance::stalled(&context.budget.buffers)).min(QUEUE_BYTES_MAX);
        state.queues.values().for_each(|queue| queue.push(batch.clone(), bytes_max));
    }
}

/// Keeps a queue subscribed to a feed.
pub(super) struct Subscription {
    feeds: Arc<Feeds>,
    feed: Arc<Feed>,
    topic: Arc<Topic>,
    id: u64,
    watchers: usize,
}

impl Subscription {
    /// Asks the member for its revision, and whether it would create a watcher. Concurrent callers share a request,
    /// which is sent after they call.
    pub(super) async fn admit(&self) -> Result<Admission, Status> {
        loop {
            let (sender, receiver) = oneshot::channel();
            {
                let mut state = lock(&self.feed.state);
                match state.end.clone() {
                    Some(End::Refused(admission)) => return Ok(admission),
                    Some(end) => return Err(end.status()),
                    None => state.unasked.insert(self.id, sender),
                };
            }

            self.feed.work.notify_one();
            if let Ok(admission) = receiver.await {
                return Ok(admission);
            }
        }
    }

    /// Makes the feed advance beyond a revision even if it has no events.
    pub(super) fn want(&self, revision: i64) {
        let mut state = lock(&self.feed.state);
        state.wanted = state.wanted.max(revision);
        self.feed.work.notify_one();
    }

    /// Fails if the feed has ended.
    pub(super) fn check(&self) -> Result<(), Status> {
        lock(&self.feed.state).end.clone().map_or(Ok(()), |end| Err(end.status()))
    }

    /// Sets the number of the subscriber's watchers, for the metrics.
    pub(super) fn count(&mut self, watchers: usize) {
        let mut state = lock(&self.feed.state);
        let before = state.watchers;
        state.watchers = before + watchers - std::mem::replace(&mut self.watchers, watchers);
        self.feeds
            .context
            .metrics
            .watchers_coalescing
            .add(state.watchers.max(1) as i64 - before.max(1) as i64);
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.count(0);

        let mut running = lock(&self.feeds.running);
        let mut state = lock(&self.feed.state);
        state.queues.remove(&self.id);
        state.unasked.remove(&self.id);
        if state.queues.is_empty()
            && let Some(task) = state.task.take()
        {
            assert_eq!(state.watchers, 0, "a feed without subscribers has no watchers");
            task.abort();
            // A feed that has failed may have been replaced already.
            if running.get(&self.topic).is_some_and(|feed| Arc::ptr_eq(feed, &self.feed)) {
                running.remove(&self.topic);
            }
        }
    }
}
