//! One watch on the cluster, on a stream of its own, read as batches with adjacent intervals of revisions.
//!
//! Only events and progress responses advance the position. The header of other responses may be ahead of the events.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::encoding::{DecodeContext, decode_key, message};
use prost::{DecodeError, Message};
use trilith_net::grpc::client::Sender;
use trilith_proto::etcdserverpb::watch_request::RequestUnion;
use trilith_proto::etcdserverpb::{
    ResponseHeader, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use trilith_proto::mvccpb;
use trilith_rpc::allowance::STALLED_BYTES_MIN;
use trilith_rpc::holder::Holder;
use trilith_rpc::pool::{Pool, Reservation};
use trilith_rpc::status::{self, Code, Status};

use super::batch::{Batch, EVENTS_FIELD, Event};
use crate::grpc::identity::Identity;
use crate::grpc::leader::Leader;
use crate::grpc::messages::{MessageStart, Messages};
use crate::grpc::metrics::ProxyMetrics;
use crate::grpc::namespace::Namespace;
use crate::grpc::rewrite::{Rewriter, Shape};
use crate::grpc::upstream::Upstream;
use crate::grpc::watermark::Watermark;

/// The watcher id in responses that refer to no single watcher.
pub(super) const NO_WATCHER: i64 = -1;
/// The cancel reason for a watcher id that is in use.
pub(super) const DUPLICATE_ID: &str = "mvcc: duplicate watch ID provided on the WatchStream";
/// The pause before a broken watch is opened again.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The time between progress requests while a response is needed. A member ignores them while a watcher lags.
pub(super) const PROGRESS_RETRY_DELAY: Duration = Duration::from_millis(50);
pub(super) const WATCH: &str = "/etcdserverpb.Watch/Watch";
const WATCH_ID: i64 = 1;
/// A batch may take an eighth of the free memory, within these limits.
const BATCH_BYTES_MIN: usize = 8 << 10;
const BATCH_BYTES_MAX: usize = 16 << 20;

/// The parts of the proxy that watches use.
#[derive(Debug)]
pub(in crate::grpc) struct Context {
    pub(in crate::grpc) upstream: Upstream,
    pub(in crate::grpc) watermark: Watermark,
    pub(in crate::grpc) leader: Leader,
    pub(in crate::grpc) namespace: Namespace,
    pub(in crate::grpc) metrics: Arc<ProxyMetrics>,
    pub(in crate::grpc) budget: Arc<Pool>,
    /// The account of all watchers, with their watches on the cluster.
    pub(in crate::grpc) watchers: Holder,
}

/// What watchers must have in common to share a watch. The keys include the namespace.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) struct Topic {
    pub(super) identity: Identity,
    pub(super) key: Bytes,
    pub(super) range_end: Bytes,
    pub(super) filters: Vec<i32>,
}

/// The member's response to a create request: its revision, and the cancel reason if it refuses.
#[derive(Debug, Clone)]
pub(super) struct Admission {
    pub(super) header: ResponseHeader,
    pub(super) cancel_reason: Option<String>,
}

/// Why a watch on the cluster has ended.
#[derive(Debug, Clone)]
pub(super) enum End {
    /// The stream broke, and another one can resume the watch.
    Interrupted,
    /// The history before this revision is gone.
    Compacted(ResponseHeader, i64),
    Refused(Admission),
    Failed(Status),
}

impl From<Status> for End {
    fn from(status: Status) -> End {
        match status.code {
            Code::Unavailable | Code::Canceled | Code::Internal => End::Interrupted,
            _ => End::Failed(status),
        }
    }
}

impl End {
    /// The status for clients whose watchers cannot continue. After a refusal, such as that of an expired token, it
    /// makes them reconnect and log in again, as they would after losing their own connection to a member.
    pub(super) fn status(self) -> Status {
        match self {
            End::Failed(status) => status,
            End::Refused(Admission { cancel_reason: Some(reason), .. }) => Status {
                code: Code::Unavailable,
                message: format!("grpcproxy: cannot resume a watch ({reason}); open a new stream").into(),
            },
            _ => status::STOPPED,
        }
    }
}

pub(super) enum Update {
    Batch(Batch),
    /// The response to [`Source::request_admission`].
    Admission(Admission),
}

pub(super) struct Source<'c> {
    context: &'c Context,
    create: WatchCreateRequest,
    sender: Sender,
    messages: Messages,
    /// The message that is arriving. With a rewriter, it is only scanned.
    current: Option<(MessageStart, Option<Rewriter>)>,
    /// The first revision of the next batch.
    next: i64,
    series: Series,
    /// After events that do not fit, the source reads on to learn where they end. Otherwise it yields a dropped batch
    /// for its next revision at once, and cannot continue.
    pub(super) continues_after_drop: bool,
}

/// The events of a response, or of a series of fragments, as far as they have arrived.
struct Series {
    events: Vec<Event>,
    memory: Reservation,
    /// The revision of the last event, even if that was dropped.
    last_revision: Option<i64>,
    is_dropped: bool,
}

impl Series {
    fn new(context: &Context) -> Series {
        let memory = context.budget.charge(0);
        Series { events: Vec::new(), memory, last_revision: None, is_dropped: false }
    }

    fn drop_events(&mut self) {
        (self.events, self.is_dropped) = (Vec::new(), true);
        self.memory.resize(0);
    }

    /// Decodes a response, and moves its events to the series while they fit in `bytes_max`. Goes one event at a time,
    /// because small events take ten times their length once they are decoded.
    fn decode(
        &mut self,
        mut bytes: Bytes,
        bytes_max: usize,
        namespace: &Namespace,
    ) -> Result<WatchResponse, DecodeError> {
        let mut response = WatchResponse::default();
        let (fragment, mut held) = (self.events.len(), self.memory.bytes());
        while !bytes.is_empty() {
            let (number, wire_type) = decode_key(&mut bytes)?;
            if number != EVENTS_FIELD {
                response.merge_field(number, wire_type, &mut bytes, DecodeContext::default())?;
                continue;
            }

            let mut event = mvccpb::Event::default();
            message::merge(wire_type, &mut event, &mut bytes, DecodeContext::default())?;
            let event = Event::new(event, fragment, namespace);
            self.last_revision = Some(event.revision);
            held += event.bytes();
            if self.is_dropped || held > bytes_max {
                self.drop_events();
            } else {
                self.events.push(event);
            }
        }

        if !self.is_dropped {
            self.memory.resize(held);
        }
        Ok(response)
    }
}

impl<'c> Source<'c> {
    /// Watches from `start`, and yields the revisions from `next`. Both are 0 to begin after the member's revision.
    /// Also returns an empty batch that marks the position.
    pub(super) async fn open(
        context: &'c Context,
        topic: &Topic,
        start: i64,
        next: i64,
    ) -> Result<(Source<'c>, Batch), End> {
        let (sender, receiver) = context.upstream.open(WATCH, &topic.identity.metadata()).await?;
        let create = WatchCreateRequest {
            key: topic.key.clone(),
            range_end: topic.range_end.clone(),
            filters: topic.filters.clone(),
            start_revision: start,
            watch_id: WATCH_ID,
            progress_notify: true,
            prev_kv: true,
            fragment: true,
        };

        let (messages, series) = (Messages::new(receiver), Series::new(context));
        let mut source = Source {
            context,
            create,
            sender,
            messages,
            current: None,
            next,
            series,
            continues_after_drop: true,
        };

        source.request_admission().await?;
        let Update::Admission(admission) = source.next().await? else { return Err(End::Interrupted) };
        if admission.cancel_reason.is_some() {
            return Err(End::Refused(admission));
        }

        if next == 0 {
            source.next = admission.header.revision.saturating_add(1);
        }
        let position =
            Batch::new(admission.header, source.next..source.next, Vec::new(), context.budget.charge(0));
        Ok((source, position))
    }

    /// Sends the create request. If it is repeated, the member checks token and permission, reports its revision and
    /// only then refuses the duplicate id. This needs no second watcher, no read and no quorum.
    pub(super) async fn request_admission(&mut self) -> Result<(), Status> {
        send_request(&mut self.sender, RequestUnion::CreateRequest(self.create.clone())).await
    }

    pub(super) async fn request_progress(&mut self) -> Result<(), Status> {
        send_request(&mut self.sender, RequestUnion::ProgressRequest(WatchProgressRequest {})).await
    }

    /// The memory that a batch may take now.
    fn bytes_max(&self) -> usize {
        let pool = &self.context.budget;
        (pool.limit().saturating_sub(pool.used()) / 8).clamp(BATCH_BYTES_MIN, BATCH_BYTES_MAX)
    }

    /// Waits for the next response, and moves its events to the series. Cancel safe.
    async fn receive(&mut self) -> Result<WatchResponse, End> {
        let Context { namespace, budget, .. } = self.context;
        let (start, scanner) = match &mut self.current {
            Some(current) => current,
            None => {
                let start = self.messages.start().await?.ok_or(End::Interrupted)?;
                // Only responses with events are long.
                let is_kept = start.len <= STALLED_BYTES_MIN
                    || (!self.series.is_dropped
                        && self.series.memory.bytes() + start.len <= self.bytes_max());
                let scanner =
                    (!is_kept).then(|| Rewriter::new(&Namespace::default(), Shape::Watch, start.len));
                self.current.insert((start, scanner))
            }
        };

        let Some(scanner) = scanner else {
            let reply = self.messages.whole(budget).await?;
            self.current = None;
            let decoded = self.series.decode(reply.message(), self.bytes_max(), namespace);
            return Ok(decoded.map_err(Status::internal)?);
        };

        // The response does not fit. Scan it only for the revision of its last event.
        self.series.drop_events();
        while self.continues_after_drop
            && let Some(part) = self.messages.part().await?
        {
            scanner.rewrite(&part)?;
        }
        self.series.last_revision = Some(scanner.last_revision);
        let response =
            WatchResponse { header: Some(start.header), fragment: scanner.is_fragment, ..Default::default() };
        self.current = None;
        Ok(response)
    }

    /// Waits for the next update. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<Update, End> {
        loop {
            let response = self.receive().await?;
            let header = response.header.unwrap_or_default();
            self.context.watermark.observe(header.revision);

            if response.compact_revision != 0 {
                return Err(End::Compacted(header, response.compact_revision));
            }
            if response.created {
                let refused = response.canceled && response.cancel_reason != DUPLICATE_ID;
                return Ok(Update::Admission(Admission {
                    header,
                    cancel_reason: refused.then_some(response.cancel_reason),
                }));
            }
            if response.canceled {
                return Err(End::Interrupted);
            }

            // Fragments accumulate in the series until the last one arrives.
            if self.series.is_dropped && !self.continues_after_drop {
                self.series.last_revision = Some(self.next);
            } else if response.fragment {
                continue;
            }

            let Series { events, memory, last_revision, is_dropped } =
                std::mem::replace(&mut self.series, Series::new(self.context));
            let end = last_revision.unwrap_or(header.revision).saturating_add(1);
            // A lagging member reports progress that is behind the position.
            if end >= self.next {
                let revisions = std::mem::replace(&mut self.next, end)..end;
                let mut batch = Batch::new(header, revisions, events, memory);
                batch.notification = last_revision.is_none() && response.watch_id != NO_WATCHER;
                batch.is_dropped = is_dropped;
                return Ok(Update::Batch(batch));
            }
        }
    }
}

pub(super) async fn send_request(sender: &mut Sender, request: RequestUnion) -> Result<(), Status> {
    match sender.send(&WatchRequest { request_union: Some(request) }).await {
        // The call has ended, and the receiver has the reason.
        Err(Status { code: Code::Unavailable, .. }) => Ok(()),
        outcome => outcome,
    }
}
