//! The watchers of one topic on one client stream, and the delivery of batches to them.
//!
//! A watcher lags if the feed has passed its next revision. The group has a catch-up exactly while a watcher lags.

use std::collections::BTreeMap;
use std::sync::Arc;

use trilith_net::grpc::server::Outlet;
use trilith_proto::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchResponse};
use trilith_rpc::reply::Reply;
use trilith_rpc::status::Status;

use super::batch::{Batch, Format, head, send_events};
use super::catch_up::CatchUp;
use super::feed::{Feeds, Subscription};
use super::queue::Queue;
use super::relay::Relay;
use super::source::{Context, End};

/// The response side of a client's stream.
pub(super) struct Output<'r> {
    pub(super) outlet: Outlet<'r>,
    /// Events from this revision on are held back, because a progress response must precede them.
    pub(super) hold_from: i64,
    /// The revision of the last event that a relay has delivered. A relay cannot hold events back.
    pub(super) relayed: i64,
}

impl Output<'_> {
    pub(super) async fn send(&mut self, reply: Reply) -> Result<(), Status> {
        self.outlet.send(reply).await
    }
}

struct Watcher {
    /// The start revision that the client requested; 0 for none.
    start: i64,
    /// The next revision to deliver.
    next: i64,
    /// The watcher starts in the past, and the cluster has not yet shown that this history still exists.
    unconfirmed: bool,
    progress_notify: bool,
    format: Format,
}

impl Watcher {
    fn lags(&self, feed_next: i64) -> bool {
        self.unconfirmed || self.next < feed_next
    }
}

pub(super) struct Group {
    context: Arc<Context>,
    pub(super) queue: Arc<Queue>,
    pub(super) subscription: Subscription,
    watchers: BTreeMap<i64, Watcher>,
    /// The first revision that the feed can still deliver.
    feed_next: i64,
    /// A batch of the feed that is not yet delivered in full.
    unfinished: Option<Arc<Batch>>,
    catch_up: Option<CatchUp>,
}

impl Group {
    pub(super) fn new(feeds: &Arc<Feeds>, queue: Queue) -> Group {
        let (context, queue) = (feeds.context.clone(), Arc::new(queue));
        let (subscription, feed_next) = feeds.subscribe(queue.clone());
        Group {
            context,
            queue,
            subscription,
            watchers: BTreeMap::new(),
            feed_next,
            unfinished: None,
            catch_up: None,
        }
    }

    /// Adds a watcher that was created at a revision.
    pub(super) fn add(&mut self, id: i64, request: &WatchCreateRequest, revision: i64) {
        let start = request.start_revision;
        let watcher = Watcher {
            start,
            next: if start == 0 { revision.saturating_add(1) } else { start },
            unconfirmed: (1..=revision).contains(&start),
            progress_notify: request.progress_notify,
            format: Format::of(request),
        };

        if watcher.lags(self.feed_next) || self.unfinished.is_some() {
            self.queue.schedule();
        }
        self.watchers.insert(id, watcher);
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
        let queued = self.queue.begin_run() + usize::from(self.unfinished.is_some());

        // History comes first, so that a watcher can rejoin before the feed moves on.
        self.deliver_history(output).await?;

        for _ in 0..queued {
            let Some(batch) = self.unfinished.take().or_else(|| self.queue.pop()) else { break };
            self.deliver(&batch, false, output).await?;
            // Keep the queue for lagging watchers, or under steady writes the feed would always be ahead of them.
            let all_lag = self.watchers.values().all(|watcher| watcher.lags(batch.revisions.start));
            if all_lag || batch.revisions.end > output.hold_from {
                self.feed_next = batch.revisions.start;
                self.unfinished = Some(batch);
                break;
            }
            self.feed_next = batch.revisions.end;
        }

        // Keep the catch-up unless it is already past the oldest missing revision.
        match self.oldest_missing() {
            None => self.catch_up = None,
            Some(next) if self.catch_up.as_ref().is_some_and(|catch_up| catch_up.next <= next) => {}
            Some(next) => {
                self.catch_up = Some(CatchUp::start(self.context.clone(), self.queue.clone(), next))
            }
        }
        self.subscription.check()
    }

    fn oldest_missing(&self) -> Option<i64> {
        self.watchers
            .values()
            .filter(|watcher| watcher.lags(self.feed_next))
            .map(|watcher| watcher.next)
            .min()
    }

    async fn deliver_history(&mut self, output: &mut Output<'_>) -> Result<(), Status> {
        let Some(mut catch_up) = self.catch_up.take() else { return Ok(()) };
        match catch_up.take() {
            None => {}
            Some(Ok(batch)) => {
                self.deliver(&batch, true, output).await?;
                // A batch that was cut short for a progress response is delivered again afterwards.
                if batch.revisions.end > output.hold_from {
                    catch_up.unfinished = Some(batch);
                } else if batch.is_dropped {
                    self.queue.schedule();
                    return Ok(());
                } else {
                    catch_up.next = batch.revisions.end;
                    self.queue.schedule();
                }
            }
            Some(Err(End::Compacted(header, revision))) => {
                return self.cancel_compacted(header, revision, output).await;
            }
            Some(Err(end)) => return Err(end.status()),
        }
        self.catch_up = Some(catch_up);
        Ok(())
    }

    async fn cancel_compacted(
        &mut self,
        header: ResponseHeader,
        compact_revision: i64,
        output: &mut Output<'_>,
    ) -> Result<(), Status> {
        let is_lost = |watcher: &Watcher| watcher.lags(self.feed_next) && watcher.next < compact_revision;
        let lost: Vec<i64> =
            self.watchers.iter().filter(|(_, watcher)| is_lost(watcher)).map(|(id, _)| *id).collect();
        self.cancel(lost, header, compact_revision, output).await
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
            output.send(Reply::of(&response)).await?;
        }
        Ok(())
    }

    /// Sends a batch to each watcher that it continues without a gap.
    async fn deliver(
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
            if !(batch.revisions.start..=end).contains(&watcher.next) || (watcher.unconfirmed && !is_history)
            {
                continue;
            }

            let revisions = std::mem::replace(&mut watcher.next, end)..end;
            watcher.unconfirmed = false;

            // The proxy could not hold these events, so the watcher gets them straight from the cluster.
            if batch.is_dropped && !revisions.is_empty() {
                let mut relay = Relay::new(&self.context, &self.queue.topic, id, watcher.format, revisions);
                match Box::pin(relay.run(&mut output.outlet)).await {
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
                output.send(Reply::of(&head)).await?;
            }
            send_events(head, batch.select(revisions, watcher.format), watcher.format, &mut output.outlet)
                .await?;
        }
        self.cancel(lost, batch.header, compaction, output).await
    }
}
