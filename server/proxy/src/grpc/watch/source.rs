//! Reads a watch stream from the cluster. Each of its watches yields batches with adjacent intervals of revisions.
//!
//! Only events and progress responses advance the position. The header of other responses may be ahead of the events.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::encoding::{DecodeContext, decode_key, message};
use prost::{DecodeError, Message};
use trilith_net::grpc::client::{Receiver, Sender};
use trilith_proto::etcdserverpb::watch_request::RequestUnion;
use trilith_proto::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse};
use trilith_proto::mvccpb;
use trilith_rpc::allowance::STALLED_BYTES_MIN;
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
    /// Counts turns instead of bytes.
    pub(in crate::grpc) catch_up_turns: Arc<Pool>,
}

/// What watchers must have in common to share a watch. The keys include the namespace.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) struct Topic {
    pub(super) identity: Identity,
    pub(super) key: Bytes,
    pub(super) range_end: Bytes,
    pub(super) filters: Vec<i32>,
    /// Previous values can make a response too large to keep, and only a watcher that wants them may pay for that.
    pub(super) prev_kv: bool,
}

impl Topic {
    /// The request for a watch that serves all watchers of the topic, whatever their other options.
    pub(super) fn create_request(&self, watch_id: i64, start_revision: i64) -> RequestUnion {
        RequestUnion::CreateRequest(WatchCreateRequest {
            key: self.key.clone(),
            range_end: self.range_end.clone(),
            filters: self.filters.clone(),
            start_revision,
            watch_id,
            progress_notify: true,
            prev_kv: self.prev_kv,
            fragment: true,
        })
    }
}

/// The member's response to a create request: its revision, and the cancel reason if it refuses.
#[derive(Debug, Clone)]
pub(super) struct Admission {
    pub(super) header: ResponseHeader,
    pub(super) cancel_reason: Option<String>,
}

impl Admission {
    /// Whether the member has refused the watch for lack of memory.
    pub(super) fn lacks_memory(&self) -> bool {
        self.cancel_reason.as_deref() == Some(&*status::TOO_MANY_REQUESTS.message)
    }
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
            _ if status == status::TOO_MANY_REQUESTS => End::Refused(Admission {
                header: ResponseHeader::default(),
                cancel_reason: Some(status.to_string()),
            }),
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
    /// The response to a create request.
    Admission(Admission),
}

/// The responses of a stream.
pub(super) struct Source<'c> {
    context: &'c Context,
    messages: Messages,
    /// The message that is arriving. With a rewriter, it is only scanned.
    current: Option<(MessageStart, Option<Rewriter>)>,
    /// A member sends the fragments of a response one after the other, so all watches share this.
    series: Series,
    /// After events that do not fit, the source reads on to learn where they end. Otherwise it yields a dropped batch
    /// for its next revision at once, and cannot continue.
    pub(super) continues_after_drop: bool,
}

/// A response with all of its fragments.
pub(super) struct Received {
    /// Has no events.
    pub(super) response: WatchResponse,
    series: Series,
}

/// The events of a response, or of a series of fragments, as far as they have arrived.
struct Series {
    events: Vec<Event>,
    memory: Reservation,
    /// The revision of the first event, even if that was dropped.
    first_revision: Option<i64>,
    /// The same for the last event.
    last_revision: Option<i64>,
    is_dropped: bool,
    /// A message exceeds `--max-recv-bytes`. That ends its watch, but not the others on the stream.
    error: Option<Status>,
}

impl Series {
    fn new(context: &Context) -> Series {
        let memory = context.budget.charge(0);
        Series {
            events: Vec::new(),
            memory,
            first_revision: None,
            last_revision: None,
            is_dropped: false,
            error: None,
        }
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
            self.first_revision.get_or_insert(event.revision);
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
    pub(super) fn new(context: &'c Context, receiver: Receiver) -> Source<'c> {
        Source {
            context,
            messages: Messages::unlimited(receiver),
            current: None,
            series: Series::new(context),
            continues_after_drop: true,
        }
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
                if let Err(error) = self.messages.check_len() {
                    self.series.error = Some(error);
                    self.series.drop_events();
                }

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

        // The response does not fit. Scan it only for the revisions of its first and last events.
        self.series.drop_events();
        while self.continues_after_drop
            && let Some(part) = self.messages.part().await?
        {
            scanner.rewrite(&part)?;
        }
        self.series.first_revision = self.series.first_revision.or(scanner.first_revision);
        self.series.last_revision = Some(scanner.last_revision);
        let response = WatchResponse {
            header: Some(start.header),
            watch_id: scanner.watch_id,
            fragment: scanner.is_fragment,
            ..Default::default()
        };
        self.current = None;
        Ok(response)
    }

    /// Waits for the next response. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<Received, End> {
        loop {
            let response = self.receive().await?;
            self.context.watermark.observe(response.header.unwrap_or_default().revision);

            // Fragments accumulate in the series until the last one arrives.
            if self.series.is_dropped && !self.continues_after_drop {
                self.series.first_revision = None;
                self.series.last_revision = None;
            } else if response.fragment {
                continue;
            }
            let series = std::mem::replace(&mut self.series, Series::new(self.context));
            return Ok(Received { response, series });
        }
    }
}

impl Received {
    /// A copy of a progress response, for one of the watches that it applies to.
    pub(super) fn copy_progress(&self, context: &Context) -> Received {
        Received { response: self.response.clone(), series: Series::new(context) }
    }

    /// What the response means for a watch whose next batch begins at the revision `next`. None if it is outdated.
    pub(super) fn into_update(self, next: i64) -> Result<Option<Update>, End> {
        let Received { response, mut series } = self;
        let header = response.header.unwrap_or_default();
        if let Some(error) = series.error {
            return Err(End::Failed(error));
        }
        if response.compact_revision != 0 {
            return Err(End::Compacted(header, response.compact_revision));
        }
        if response.created {
            let is_refused = response.canceled && response.cancel_reason != DUPLICATE_ID;
            let cancel_reason = is_refused.then_some(response.cancel_reason);
            return Ok(Some(Update::Admission(Admission { header, cancel_reason })));
        }
        if response.canceled {
            return Err(End::Interrupted);
        }

        let last_revision = series.last_revision.or(series.is_dropped.then_some(next));
        let end = last_revision.unwrap_or(header.revision).saturating_add(1);
        // A lagging member reports progress that is behind the position.
        if end < next {
            return Ok(None);
        }

        // A resumed watch repeats the revision before the position.
        series.events.retain(|event| event.revision >= next);
        let mut batch = Batch::new(header, next..end, series.events, series.memory);
        batch.notification = last_revision.is_none() && response.watch_id != NO_WATCHER;
        batch.is_dropped = series.is_dropped;
        if series.is_dropped {
            batch.events_from = series.first_revision.map_or(next, |first| first.max(next));
        }
        Ok(Some(Update::Batch(batch)))
    }

    /// Reads the first response of a watch. Fails unless the member has created it.
    pub(super) fn into_created(self) -> Result<Admission, End> {
        match self.into_update(0)? {
            Some(Update::Admission(admission)) if admission.cancel_reason.is_none() => Ok(admission),
            Some(Update::Admission(refusal)) => Err(End::Refused(refusal)),
            _ => Err(End::Interrupted),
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
