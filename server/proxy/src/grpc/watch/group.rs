//! The watchers of one topic on one client stream, and the delivery of batches to them.
//!
//! A watcher lags if the feed has passed its next revision. The group has a catch-up exactly while a watcher lags.
//! A second one serves the lagging watcher that is furthest ahead, so that a long replay does not hold it up.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashSet};
use std::future::poll_fn;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Poll, Wake, Waker};

use tokio::sync::mpsc::UnboundedSender;
use trilith_net::feed::Reader;
use trilith_net::grpc::server::{ResponseSender, StreamTurn};
use trilith_proto::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchResponse};
use trilith_rpc::allowance;
use trilith_rpc::lasting::LastingHolder;
use trilith_rpc::pool::Reservation;
use trilith_rpc::response::Response;
use trilith_rpc::status::{self, Status};

use super::batch::{Batch, Format, QuietRevisions, head, send_events};
use super::catch_up::catch_up;
use super::feed::{Feeds, Subscription, UpstreamWatch};
use super::relay::Relay;
use super::source::{Context, End, Topic};
use crate::grpc::windows::STALLED_CALL_BYTES;

/// A group yields to the requests and the other groups of its stream after this many bytes from its feed, or after as
/// many as a replay sends in one turn.
const BYTES_PER_RUN_MIN: usize = 128 << 10;
/// The catch-up that begins with the oldest missing revision.
const OLDEST: usize = 0;
/// The catch-up for watchers that are ahead of the other one.
const NEWER: usize = 1;

/// Makes the client's stream run a group.
pub(super) struct Schedule {
    pub(super) topic: Arc<Topic>,
    /// The groups of the stream that have work. Holds each group at most once.
    ready: UnboundedSender<Arc<Topic>>,
    is_ready: AtomicBool,
}

impl Wake for Schedule {
    fn wake(self: Arc<Self>) {
        if !self.is_ready.swap(true, Ordering::SeqCst) {
            // Fails only if the client is gone.
            let _ = self.ready.send(self.topic.clone());
        }
    }
}

/// The response side of a client's stream.
pub(super) struct Output<'r> {
    pub(super) sender: ResponseSender<'r>,
    pub(super) turn: &'r StreamTurn,
    pub(super) holder: LastingHolder,
    /// Events from this revision on are held back, because a progress response must precede them.
    pub(super) hold_from: i64,
    /// The revision of the last event that a relay has delivered. A relay cannot hold events back.
    pub(super) relayed: i64,
    /// The size of the last batch with events that a catch-up has delivered.
    pub(super) replay_turn_bytes: usize,
    /// The watchers that were canceled because the member had no memory for their history. Their ids are free again.
    pub(super) refused: Vec<i64>,
}

impl Output<'_> {
    pub(super) async fn send(&mut self, reply: Response) -> Result<(), Status> {
        self.sender.send(reply).await
    }
}

struct Watcher {
    /// The start revision that the client requested; 0 for none.
    start: i64,
    /// The next revision to deliver.
    next: i64,
    /// The watcher starts in the past, and the cluster has not yet shown that this history still exists.
    unconfirmed: bool,
    /// The feed serves the watcher only from this revision on. What it knows about earlier ones may be from a history
    /// that a restore had replaced before the watcher was created.
    shared_from: i64,
    progress_notify: bool,
    format: Format,
}

impl Watcher {
    fn lags(&self, feed_next: i64) -> bool {
        !self.may_use_feed() || self.next < feed_next
    }

    /// A watcher that starts in the past must first learn of a compaction.
    fn may_use_feed(&self) -> bool {
        !self.unconfirmed && self.next >= self.shared_from
    }
}

/// A reader of the history.
struct CatchUp {
    reader: Reader<Topic>,
    /// The first revision that it has still to deliver.
    position: i64,
}

/// The topics of a stream's groups. They can be read while the stream is busy with a group.
pub(super) type Topics = Rc<RefCell<HashSet<Arc<Topic>>>>;

pub(super) struct Group {
    topics: Topics,
    context: Arc<Context>,
    pub(super) schedule: Arc<Schedule>,
    pub(super) subscription: Subscription,
    watchers: BTreeMap<i64, Watcher>,
    /// The first revision that the feed can still deliver.
    feed_next: i64,
    /// Indexed by [`OLDEST`] and [`NEWER`].
    catch_ups: [Option<CatchUp>; 2],
    /// The feed's watch when the last watcher was added.
    upstream: UpstreamWatch,
    /// The quiet revisions that follow the last batch that the group has taken from the feed.
    quiet: Option<Arc<QuietRevisions>>,
    /// The charge for the group, and for a feed that it has started.
    _memory: Reservation,
}

impl Group {
    pub(super) fn new(
        context: Arc<Context>,
        feeds: &Feeds,
        topic: &Arc<Topic>,
        ready: UnboundedSender<Arc<Topic>>,
        topics: Topics,
        memory: Reservation,
    ) -> Group {
        topics.borrow_mut().insert(topic.clone());
        let schedule = Arc::new(Schedule { topic: topic.clone(), ready, is_ready: false.into() });
        let subscription = Subscription::new(context.clone(), feeds, topic);
        let feed_next = subscription.reader.feed().position();
        Group {
            topics,
            context,
            schedule,
            subscription,
            watchers: BTreeMap::new(),
            feed_next,
            catch_ups: [None, None],
            upstream: UpstreamWatch::default(),
            quiet: None,
            _memory: memory,
        }
    }

    /// Adds a watcher that was created at a revision.
    pub(super) fn add(&mut self, id: i64, request: &WatchCreateRequest, revision: i64) {
        let waker = Waker::from(self.schedule.clone());
        let upstream = self.subscription.upstream_watch();
        if std::mem::replace(&mut self.upstream, upstream) != upstream
            && self.catch_ups.iter().any(Option::is_some)
        {
            // What they have read ahead may be from a history that a restore has replaced.
            self.catch_ups = [None, None];
            waker.wake_by_ref();
        }

        let start = request.start_revision;
        let watcher = Watcher {
            start,
            next: if start == 0 { revision.saturating_add(1) } else { start },
            unconfirmed: (1..=revision).contains(&start),
            shared_from: upstream.start,
            progress_notify: request.progress_notify,
            format: Format::of(request),
        };

        if watcher.lags(self.feed_next) || self.subscription.reader.peek(&waker).is_ready() {
            waker.wake();
        }
        self.watchers.insert(id, watcher);
        self.quiet = self.quiet.take().or_else(|| self.subscription.quiet_revisions());
        self.subscription.count(self.watchers.len());
    }

    pub(super) fn remove(&mut self, id: i64) {
        self.watchers.remove(&id);
        self.subscription.count(self.watchers.len());
    }

    pub(super) fn watchers(&self) -> usize {
        self.watchers.len()
    }

    pub(super) fn is_catching_up(&self) -> bool {
        self.oldest_missing().is_some()
    }

    /// Whether a watcher starts after a revision.
    pub(super) fn starts_after(&self, revision: i64) -> bool {
        self.watchers.values().any(|watcher| watcher.start > revision)
    }

    /// Whether all watchers have received all events up to a revision.
    pub(super) fn has_reached(&self, revision: i64) -> bool {
        self.watchers.values().all(|watcher| watcher.next > revision)
    }

    /// Delivers the batches that have arrived.
    pub(super) async fn run(&mut self, output: &mut Output<'_>) -> Result<(), Status> {
        self.schedule.is_ready.store(false, Ordering::SeqCst);
        let waker = Waker::from(self.schedule.clone());

        // History comes first, so that a watcher can rejoin before the feed moves on.
        for slot in [NEWER, OLDEST] {
            self.deliver_history(slot, &waker, output).await?;
            self.skip_quiet_revisions(self.feed_next);
        }

        let mut room = BYTES_PER_RUN_MIN.max(output.replay_turn_bytes);
        while let Poll::Ready(Ok(batch)) = self.subscription.reader.peek(&waker) {
            if room == 0 {
                waker.wake_by_ref();
                break;
            }

            self.skip_quiet_revisions(batch.revisions.start);
            self.deliver(&batch, false, output).await?;
            room = if batch.is_dropped { 0 } else { room.saturating_sub(self.copied_bytes(&batch)) };

            // Keep the batch for lagging watchers, or under steady writes the feed would always be ahead of them.
            let all_lag = self.watchers.values().all(|watcher| watcher.lags(batch.revisions.start));
            if all_lag || batch.revisions.end > output.hold_from {
                self.feed_next = batch.revisions.start;
                break;
            }
            self.feed_next = batch.revisions.end;
            self.quiet.clone_from(&batch.quiet_after);
            self.subscription.reader.advance();
        }

        self.arrange_catch_ups(&waker, &output.holder);
        self.subscription.reader.feed().end().map_or(Ok(()), |end| Err(end.status()))
    }

    /// Starts the catch-ups that lagging watchers need, and drops the others.
    fn arrange_catch_ups(&mut self, waker: &Waker, holder: &LastingHolder) {
        let Some(oldest) = self.oldest_missing() else {
            self.catch_ups = [None, None];
            return;
        };
        let start = |position| {
            waker.wake_by_ref();
            let reader = catch_up(self.context.clone(), holder.clone(), &self.schedule.topic, position);
            CatchUp { reader, position }
        };

        let [first, second] = &mut self.catch_ups;
        if first.as_ref().is_some_and(|first| first.position > oldest) {
            // Its watchers go on beside the replay of an older one.
            *second = first.take();
        } else if first.is_none() {
            *first = second.take_if(|second| second.position <= oldest);
        }
        let reached = first.get_or_insert_with(|| start(oldest)).position;

        let lagging = self.watchers.values().filter(|watcher| watcher.lags(self.feed_next));
        let newest = lagging.map(|watcher| watcher.next).max().filter(|next| *next > oldest.max(reached));
        if second.as_ref().map(|second| second.position) != newest {
            *second = newest.map(start);
        }
    }

    /// Moves the watchers past revisions that have had no event, on their way to the feed's batch at `feed_next`.
    fn skip_quiet_revisions(&mut self, feed_next: i64) {
        let Some(quiet) = &self.quiet else { return };
        let revisions = quiet.start..quiet.end.get().copied().unwrap_or(feed_next);

        for watcher in self.watchers.values_mut().filter(|watcher| watcher.may_use_feed()) {
            if revisions.contains(&watcher.next) {
                watcher.next = revisions.end;
            }
        }
    }

    fn oldest_missing(&self) -> Option<i64> {
        self.watchers
            .values()
            .filter(|watcher| watcher.lags(self.feed_next))
            .map(|watcher| watcher.next)
            .min()
    }

    async fn deliver_history(
        &mut self,
        slot: usize,
        waker: &Waker,
        output: &mut Output<'_>,
    ) -> Result<(), Status> {
        let Some(CatchUp { reader, position }) = &mut self.catch_ups[slot] else { return Ok(()) };
        match reader.peek(waker) {
            Poll::Pending => Ok(()),
            Poll::Ready(Ok(batch)) => {
                // A batch that is cut short for a progress response is delivered again afterwards.
                if batch.revisions.end <= output.hold_from {
                    *position = batch.revisions.end;
                    reader.advance();
                    // Lets the catch-up read the next batch while this one is sent.
                    let _ = reader.peek(waker);
                    self.catch_ups[slot].take_if(|_| batch.is_dropped);
                    waker.wake_by_ref();
                }
                if !batch.events.is_empty() {
                    output.replay_turn_bytes = batch.bytes();
                }
                self.deliver(&batch, true, output).await
            }
            Poll::Ready(Err(End::Compacted(header, revision))) => {
                let lost = *position..revision;
                self.catch_ups[slot] = None;
                self.cancel_compacted(header, lost, output).await
            }
            Poll::Ready(Err(End::Refused(refusal))) if refusal.lacks_memory() && self.has_unconfirmed() => {
                self.catch_ups[slot] = None;
                self.refuse_unconfirmed(refusal.header, output).await
            }
            // The other catch-up will reach its watchers.
            Poll::Ready(Err(End::Refused(refusal))) if refusal.lacks_memory() && slot == NEWER => {
                self.catch_ups[slot] = None;
                Ok(())
            }
            Poll::Ready(Err(end)) => Err(end.status()),
        }
    }

    fn has_unconfirmed(&self) -> bool {
        self.watchers.values().any(|watcher| watcher.unconfirmed)
    }

    /// Cancels the new watchers that start in the past. The established ones of the stream go on.
    async fn refuse_unconfirmed(
        &mut self,
        header: ResponseHeader,
        output: &mut Output<'_>,
    ) -> Result<(), Status> {
        let revision = self.context.watermark.revision();
        let unconfirmed = self.watchers.iter().filter(|(_, watcher)| watcher.unconfirmed);
        for id in Vec::from_iter(unconfirmed.map(|(id, _)| *id)) {
            self.remove(id);
            output.refused.push(id);

            let cancel_reason = status::TOO_MANY_REQUESTS.to_string();
            let response = WatchResponse { canceled: true, cancel_reason, ..head(header, revision, id) };
            output.send(Response::of(&response)).await?;
        }
        Ok(())
    }

    /// Cancels the lagging watchers that need one of these revisions, which end at the compaction.
    async fn cancel_compacted(
        &mut self,
        header: ResponseHeader,
        revisions: Range<i64>,
        output: &mut Output<'_>,
    ) -> Result<(), Status> {
        let is_lost = |watcher: &Watcher| watcher.lags(self.feed_next) && revisions.contains(&watcher.next);
        let lost: Vec<i64> =
            self.watchers.iter().filter(|(_, watcher)| is_lost(watcher)).map(|(id, _)| *id).collect();
        self.cancel(lost, header, revisions.end, output).await
    }

    async fn cancel(
        &mut self,
        lost: Vec<i64>,
        header: ResponseHeader,
        compact_revision: i64,
        output: &mut Output<'_>,
    ) -> Result<(), Status> {
        for id in lost {
            self.remove(id);
            let response =
                WatchResponse { canceled: true, compact_revision, ..head(header, header.revision, id) };
            output.send(Response::of(&response)).await?;
        }
        Ok(())
    }

    /// The size of a batch's events, counted once for each watcher.
    fn copied_bytes(&self, batch: &Batch) -> usize {
        batch.bytes().saturating_mul(self.watchers.len())
    }

    /// Sends a batch as one step of the stream. While memory is scarce, a costly step waits for its turn.
    async fn deliver(
        &mut self,
        batch: &Batch,
        is_history: bool,
        output: &mut Output<'_>,
    ) -> Result<(), Status> {
        let copied_bytes = self.copied_bytes(batch);
        poll_fn(|cx| match batch.is_dropped {
            true => output.turn.poll_begin_large(cx, STALLED_CALL_BYTES),
            false => output.turn.poll_begin(cx, || copied_bytes > allowance::CHEAP_STEP_BYTES_MAX),
        })
        .await;

        self.send_batch(batch, is_history, output).await?;
        if output.turn.is_needed() || allowance::needs_turns(&output.sender.pool) {
            output.sender.written().await;
        }
        output.turn.end();
        Ok(())
    }

    /// Sends a batch to each watcher that it continues without a gap.
    async fn send_batch(
        &mut self,
        batch: &Batch,
        is_history: bool,
        output: &mut Output<'_>,
    ) -> Result<(), Status> {
        let end = batch.revisions.end.min(output.hold_from);
        let revision = batch.header.revision.min(output.hold_from - 1);
        let notifies = batch.notification && end == batch.revisions.end && !is_history;
        let (mut lost, mut compaction) = (Vec::new(), 0);

        for (&id, watcher) in &mut self.watchers {
            let is_usable = is_history || watcher.may_use_feed();
            if !is_usable || !(batch.revisions.start..=end).contains(&watcher.next) {
                continue;
            }

            let revisions = watcher.next.max(batch.events_from)..end;
            watcher.next = end;
            watcher.unconfirmed = false;

            // The proxy could not hold these events, so the watcher gets them straight from the cluster.
            if batch.is_dropped && !revisions.is_empty() {
                let mut relay =
                    Relay::new(&self.context, &self.schedule.topic, id, watcher.format, revisions);
                match Box::pin(relay.run(&mut output.sender)).await {
                    Ok(()) => watcher.next = relay.revisions.start,
                    Err(End::Compacted(_, revision)) => {
                        lost.push(id);
                        compaction = revision;
                    }
                    Err(end) => return Err(end.status()),
                }
                output.relayed = output.relayed.max(relay.last_event);
                continue;
            }

            let head = head(batch.header, revision, id);
            if notifies && watcher.progress_notify && watcher.start < end {
                output.send(Response::of(&head)).await?;
            }
            send_events(head, batch.select(revisions, watcher.format), watcher.format, &mut output.sender)
                .await?;
        }
        self.cancel(lost, batch.header, compaction, output).await
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        self.topics.borrow_mut().remove(&self.schedule.topic);
    }
}
