//! Reads the requests of a watch stream in batches, and holds each batch until the member's revision is current.

use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesOrdered;
use futures_util::{FutureExt, StreamExt};
use trilith_member::core::Handle;
use trilith_net::grpc::server::Requests;
use trilith_proto::etcdserverpb::watch_request::RequestUnion;
use trilith_proto::etcdserverpb::{WatchCreateRequest, WatchRequest};
use trilith_rpc::status::Status;
use trilith_watch::{Created, Refused, Stream};

/// A stream handles this many requests between two batches of events, which takes about a millisecond.
const BATCH_REQUESTS_MAX: usize = 512;
/// A stream reads no further requests while its held ones take this much memory.
const HELD_BYTES_MAX: usize = 256 << 10;
/// The memory of a held batch besides its requests: its future, its provisional stream and its waits in the core.
const BATCH_OVERHEAD_BYTES: usize = 2 << 10;

/// Requests that have arrived together. Only the last one may ask for progress.
#[derive(Default)]
pub(super) struct RequestBatch {
    pub(super) requests: Vec<RequestUnion>,
    /// Set if the client's half-close, or an error, follows the requests.
    pub(super) end: Option<Result<(), Status>>,
    /// More requests may have arrived already.
    pub(super) is_full: bool,
    /// Set if the batch was held.
    pub(super) provisional: Option<Box<Provisional>>,
}

/// Watchers that stand in for those of a held batch, so that the wait costs them no event.
pub(super) struct Provisional {
    stream: Stream,
    /// For each request: the id of its provisional watcher, if it asks for the present.
    ids: Vec<Option<i64>>,
    /// The revision after which the watchers start.
    revision: i64,
}

impl Provisional {
    /// Watches for the requests until the member has caught up with its followers.
    async fn hold(core: &Handle, requests: &[RequestUnion]) -> Provisional {
        let mut stream = core.hub().open();
        // Nothing polls the stream, so it gets only the memory of a stalled one.
        stream.give_back(Vec::new());

        let watch = |request: &RequestUnion| match request {
            RequestUnion::CreateRequest(create) if create.start_revision == 0 => {
                let created = stream.create(&WatchCreateRequest { watch_id: 0, ..create.clone() });
                created.ok().map(|created| created.watch_id)
            }
            _ => None,
        };
        let ids = requests.iter().map(watch).collect();
        Provisional { stream, ids, revision: core.catch_up_with_followers().await }
    }

    /// Creates the watcher of the request at this position of the batch.
    pub(super) fn create(
        &self,
        position: usize,
        stream: &mut Stream,
        request: &WatchCreateRequest,
    ) -> Result<Created, Refused> {
        match self.ids[position] {
            Some(id) => stream.create_after(request, self.revision, &self.stream, id),
            None => stream.create(request),
        }
    }
}

impl RequestBatch {
    fn bytes(&self) -> usize {
        let requests = self.requests.iter().map(|request| size_of::<RequestUnion>() + request.encoded_len());
        BATCH_OVERHEAD_BYTES + requests.sum::<usize>()
    }
}

pub(super) struct RequestBatches<'s> {
    core: &'s Handle,
    requests: &'s mut Requests,
    /// The batches that wait for [`Handle::catch_up_with_followers`]. The stream delivers events meanwhile.
    held: FuturesOrdered<LocalBoxFuture<'s, RequestBatch>>,
    held_bytes: usize,
    has_ended: bool,
}

impl<'s> RequestBatches<'s> {
    pub(super) fn new(core: &'s Handle, requests: &'s mut Requests) -> RequestBatches<'s> {
        RequestBatches { core, requests, held: FuturesOrdered::new(), held_bytes: 0, has_ended: false }
    }

    /// Waits for the next batch. Must not be called after one with an end. Cancel safe.
    pub(super) async fn next(&mut self) -> RequestBatch {
        loop {
            // Reading goes on while batches are held, so that each watcher starts where its request has arrived.
            let first = tokio::select! {
                biased;
                Some(batch) = self.held.next() => {
                    self.held_bytes -= batch.bytes();
                    return batch;
                }
                first = self.requests.next(), if !self.has_ended && self.held_bytes < HELD_BYTES_MAX => first,
            };

            let batch = self.gather(first);
            let core = self.core;
            let must_wait = core.may_trail_followers() && batch.requests.iter().any(needs_current_revision);
            if !must_wait && self.held.is_empty() {
                return batch;
            }

            self.has_ended = batch.end.is_some();
            self.held_bytes += batch.bytes();
            self.held.push_back(Box::pin(async move {
                let provisional = Provisional::hold(core, &batch.requests).await;
                RequestBatch { provisional: Some(Box::new(provisional)), ..batch }
            }));
        }
    }

    /// Adds the requests that have already arrived to the first one.
    fn gather(&mut self, first: Result<Option<WatchRequest>, Status>) -> RequestBatch {
        let mut left = if self.core.pools().budget().is_short() { 1 } else { BATCH_REQUESTS_MAX };
        let mut batch = RequestBatch::default();
        let mut next = Some(first);

        while let Some(received) = next {
            let Ok(Some(WatchRequest { request_union })) = received else {
                batch.end = Some(received.map(drop));
                break;
            };

            // A progress response applies only to the watchers that precede its request.
            let is_progress = matches!(request_union, Some(RequestUnion::ProgressRequest(_)));
            batch.requests.extend(request_union);
            left -= 1;
            batch.is_full = left == 0 || is_progress;
            next = if batch.is_full { None } else { self.requests.next().now_or_never() };
        }
        batch
    }
}

fn needs_current_revision(request: &RequestUnion) -> bool {
    match request {
        RequestUnion::CreateRequest(create) => create.start_revision == 0,
        RequestUnion::ProgressRequest(_) => true,
        RequestUnion::CancelRequest(_) => false,
    }
}
