//! One watch on the cluster, on a stream of its own, read as batches with adjacent intervals of revisions.
//!
//! Only events and progress responses advance the position. The header of other responses may be ahead of the events.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use trilith_member::status::{self, Code, Status};
use trilith_proto::etcdserverpb::watch_request::RequestUnion;
use trilith_proto::etcdserverpb::{
    ResponseHeader, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};

use super::batch::{Batch, Event};
use crate::grpc_client::{Receiver, Sender};
use crate::proxy::identity::Identity;
use crate::proxy::leader::Leader;
use crate::proxy::metrics::ProxyMetrics;
use crate::proxy::namespace::Namespace;
use crate::proxy::seen::Seen;
use crate::proxy::upstream::Upstream;

/// The watcher id in responses that refer to no single watcher.
pub(super) const NO_WATCHER: i64 = -1;
/// The cancel reason for a watcher id that is in use.
pub(super) const DUPLICATE_ID: &str = "mvcc: duplicate watch ID provided on the WatchStream";
/// The pause before a broken watch is opened again.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The time between progress requests while an answer is needed. A member ignores them while a watcher lags.
pub(super) const PROGRESS_RETRY_DELAY: Duration = Duration::from_millis(50);
const WATCH_ID: i64 = 1;

/// The parts of the proxy that watches use.
#[derive(Debug)]
pub(in crate::proxy) struct Context {
    pub(in crate::proxy) upstream: Upstream,
    pub(in crate::proxy) seen: Seen,
    pub(in crate::proxy) leader: Leader,
    pub(in crate::proxy) namespace: Namespace,
    pub(in crate::proxy) metrics: Arc<ProxyMetrics>,
}

/// What watchers must have in common to share a watch. The keys include the namespace.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) struct Topic {
    pub(super) identity: Identity,
    pub(super) key: Bytes,
    pub(super) range_end: Bytes,
    pub(super) filters: Vec<i32>,
}

/// The member's answer to a create request: its revision, and the cancel reason if it refuses.
#[derive(Debug, Clone)]
pub(super) struct Admission {
    pub(super) header: ResponseHeader,
    pub(super) refusal: Option<String>,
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
            End::Refused(Admission { refusal: Some(reason), .. }) => Status {
                code: Code::Unavailable,
                message: format!("grpcproxy: cannot resume a watch ({reason}); open a new stream").into(),
            },
            _ => status::STOPPED,
        }
    }
}

pub(super) enum Update {
    Batch(Batch),
    /// The answer to [`Source::request_admission`].
    Admission(Admission),
}

pub(super) struct Source<'c> {
    context: &'c Context,
    create: WatchCreateRequest,
    sender: Sender,
    receiver: Receiver,
    /// The first revision of the next batch.
    next: i64,
    /// The events of an incomplete series of fragments.
    events: Vec<Event>,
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
        let (sender, receiver) =
            context.upstream.open("/etcdserverpb.Watch/Watch", &topic.identity.metadata()).await?;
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
        let mut source = Source { context, create, sender, receiver, next, events: Vec::new() };
        source.request_admission().await?;
        let Update::Admission(admission) = source.next().await? else { return Err(End::Interrupted) };
        if admission.refusal.is_some() {
            return Err(End::Refused(admission));
        }
        if next == 0 {
            source.next = admission.header.revision.saturating_add(1);
        }
        let position = Batch::new(admission.header, source.next..source.next, Vec::new());
        Ok((source, position))
    }

    /// Sends the create request. If it is repeated, the member checks token and permission, reports its revision and
    /// only then refuses the duplicate id. This needs no second watcher, no read and no quorum.
    pub(super) async fn request_admission(&mut self) -> Result<(), Status> {
        self.send(RequestUnion::CreateRequest(self.create.clone())).await
    }

    pub(super) async fn request_progress(&mut self) -> Result<(), Status> {
        self.send(RequestUnion::ProgressRequest(WatchProgressRequest {})).await
    }

    async fn send(&mut self, request: RequestUnion) -> Result<(), Status> {
        match self.sender.send(&WatchRequest { request_union: Some(request) }).await {
            // The call has ended, and the receiver has the reason.
            Err(Status { code: Code::Unavailable, .. }) => Ok(()),
            outcome => outcome,
        }
    }

    /// Waits for the next update. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<Update, End> {
        loop {
            let response: WatchResponse = self.receiver.next().await?.ok_or(End::Interrupted)?;
            let header = response.header.unwrap_or_default();
            self.context.seen.observe(header.revision);
            if response.compact_revision != 0 {
                return Err(End::Compacted(header, response.compact_revision));
            }
            if response.created {
                let refused = response.canceled && response.cancel_reason != DUPLICATE_ID;
                return Ok(Update::Admission(Admission {
                    header,
                    refusal: refused.then_some(response.cancel_reason),
                }));
            }
            if response.canceled {
                return Err(End::Interrupted);
            }
            let fragment = self.events.len();
            let encode = |event| Event::new(event, fragment, &self.context.namespace);
            self.events.extend(response.events.into_iter().map(encode));
            if response.fragment {
                continue;
            }
            let events = std::mem::take(&mut self.events);
            let end = events.last().map_or(header.revision, |event| event.revision).saturating_add(1);
            // A lagging member reports progress that is behind the position.
            if end >= self.next {
                let notification = events.is_empty() && response.watch_id != NO_WATCHER;
                let revisions = std::mem::replace(&mut self.next, end)..end;
                return Ok(Update::Batch(Batch { notification, ..Batch::new(header, revisions, events) }));
            }
        }
    }
}
