//! Reads the requests of a watch stream in batches, and holds each batch until the member's revision is current.

use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use trilith_member::core::Handle;
use trilith_net::grpc::server::Requests;
use trilith_proto::etcdserverpb::WatchRequest;
use trilith_proto::etcdserverpb::watch_request::RequestUnion;
use trilith_rpc::status::Status;

/// A stream handles this many requests between two batches of events, which takes about a millisecond.
const BATCH_REQUESTS_MAX: usize = 512;

/// Requests that have arrived together. Only the last one may ask for progress.
#[derive(Default)]
pub(super) struct RequestBatch {
    pub(super) requests: Vec<RequestUnion>,
    /// Set if the client's half-close, or an error, follows the requests.
    pub(super) end: Option<Result<(), Status>>,
    /// More requests may have arrived already.
    pub(super) is_full: bool,
}

pub(super) struct RequestBatches<'s> {
    core: &'s Handle,
    requests: &'s mut Requests,
    /// The batch that waits for [`Handle::catch_up_with_followers`]. The stream delivers events meanwhile.
    held: Option<LocalBoxFuture<'s, RequestBatch>>,
}

impl<'s> RequestBatches<'s> {
    pub(super) fn new(core: &'s Handle, requests: &'s mut Requests) -> RequestBatches<'s> {
        RequestBatches { core, requests, held: None }
    }

    /// Waits for the next batch. Cancel safe.
    pub(super) async fn next(&mut self) -> RequestBatch {
        if self.held.is_none() {
            let first = self.requests.next().await;
            let batch = self.gather(first);
            let core = self.core;
            self.held = Some(Box::pin(async move {
                if batch.requests.iter().any(needs_current_revision) {
                    core.catch_up_with_followers().await;
                }
                batch
            }));
        }

        let batch = self.held.as_mut().expect("a batch is held").await;
        self.held = None;
        batch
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
