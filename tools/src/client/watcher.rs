//! Watches that survive the loss of their endpoint. They share a single stream.
//!
//! On a new stream, each watch continues after its last delivered revision, so no event is repeated or lost. If the
//! next events have been compacted meanwhile, the server cancels the watch.

use std::collections::BTreeMap;

use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::codegen::BoxFuture;
use tonic::metadata::MetadataValue;
use tonic::{Status, Streaming};
use trilith_proto::etcdserverpb as pb;
use trilith_proto::etcdserverpb::watch_request::RequestUnion;
use trilith_rpc::status::NO_LEADER;

use super::{Client, status_text};

/// The watch id of a progress notification for all watches.
const BROADCAST_ID: i64 = -1;
const COMPACTED_ERROR: &str = "etcdserver: mvcc: required revision has been compacted";
const FUTURE_REVISION_ERROR: &str = "etcdserver: mvcc: required revision is a future revision";

struct Watch {
    request: pb::WatchCreateRequest,
    /// None until the server has created the watch on the current stream.
    id: Option<i64>,
}

/// A set of watches, numbered from 0 in the order of their addition.
pub(crate) struct Watcher {
    client: Client,
    watches: BTreeMap<usize, Watch>,
    added: usize,
    stream: Option<Stream>,
}

impl Watcher {
    pub(crate) fn new(client: Client) -> Watcher {
        Watcher { client, watches: BTreeMap::new(), added: 0, stream: None }
    }

    pub(crate) fn add(&mut self, request: pb::WatchCreateRequest) {
        self.stream().send(RequestUnion::CreateRequest(request.clone()));
        self.watches.insert(self.added, Watch { request, id: None });
        self.added += 1;
    }

    pub(crate) fn request_progress(&mut self) {
        self.stream().send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
    }

    /// Whether all watches have ended.
    pub(crate) fn is_empty(&self) -> bool {
        self.watches.is_empty()
    }

    /// Waits without a time limit for events, progress or a cancellation. Also returns the numbers of the watches
    /// that the response is for. Dropping the future loses no response.
    ///
    /// # Errors
    /// The server refused the stream, or still has no leader at the outage limit. All watches have ended.
    pub(crate) async fn next(&mut self) -> Result<(pb::WatchResponse, Vec<usize>), Status> {
        loop {
            let status = match self.stream().receive().await {
                Ok(response) if self.client.service.needs_login(&response.cancel_reason) => {
                    Status::unavailable(response.cancel_reason)
                }
                Ok(response) => {
                    self.client.service.channel.end_outage();
                    let numbers = self.advance(&response);
                    if numbers.is_empty() {
                        continue;
                    }
                    return Ok((response, numbers));
                }
                Err(status) => status,
            };

            self.stream = None;
            if status.message() == NO_LEADER.message && self.client.service.is_exhausted() {
                self.watches.clear();
                return Err(status);
            }
            self.client.fail_over(status).await.inspect_err(|_| self.watches.clear())?;
        }
    }

    fn stream(&mut self) -> &mut Stream {
        self.stream.get_or_insert_with(|| {
            let stream = Stream::new(&self.client);
            for watch in self.watches.values_mut() {
                watch.id = None;
                stream.send(RequestUnion::CreateRequest(watch.request.clone()));
            }
            stream
        })
    }

    /// Records where the watches of a response resume. Returns the numbers of those that receive it.
    fn advance(&mut self, response: &pb::WatchResponse) -> Vec<usize> {
        let last = response.events.last().and_then(|event| event.kv.as_ref()).map(|kv| kv.mod_revision);
        let next = last.or(response.header.map(|header| header.revision)).unwrap_or(0).saturating_add(1);

        let mut numbers = Vec::new();
        if response.created {
            // The server confirms watches in the order of the requests.
            if let Some((number, watch)) = self.watches.iter_mut().find(|(_, watch)| watch.id.is_none()) {
                watch.id = Some(response.watch_id);
                if watch.request.start_revision == 0 {
                    watch.request.start_revision = next;
                }
                numbers.extend(response.canceled.then_some(*number));
            }
        } else {
            for (number, watch) in &mut self.watches {
                if watch.id.is_some_and(|id| [id, BROADCAST_ID].contains(&response.watch_id)) {
                    watch.request.start_revision = watch.request.start_revision.max(next);
                    numbers.push(*number);
                }
            }
        }

        if response.canceled {
            self.watches.retain(|number, _| !numbers.contains(number));
        }
        numbers
    }
}

struct Stream {
    requests: mpsc::UnboundedSender<pb::WatchRequest>,
    /// Yields `responses`, but only after the first request: the server sends no headers before it.
    opening: BoxFuture<tonic::Response<Streaming<pb::WatchResponse>>, Status>,
    responses: Option<Streaming<pb::WatchResponse>>,
}

impl Stream {
    fn new(client: &Client) -> Stream {
        let (requests, queue) = mpsc::unbounded_channel();
        let (mut service, request) = (client.watch(), require_leader(UnboundedReceiverStream::new(queue)));
        Stream { requests, opening: Box::pin(async move { service.watch(request).await }), responses: None }
    }

    fn send(&self, request: RequestUnion) {
        // Fails if the stream is broken, which `receive` reports.
        let _ = self.requests.send(pb::WatchRequest { request_union: Some(request) });
    }

    /// After an error, the stream must be dropped.
    async fn receive(&mut self) -> Result<pb::WatchResponse, Status> {
        let responses = match &mut self.responses {
            Some(responses) => responses,
            none => none.insert(self.opening.as_mut().await?.into_inner()),
        };
        responses.message().await?.ok_or_else(|| Status::unavailable("the server ended the stream"))
    }
}

/// A request that a member without a leader refuses. A stream ends when its member loses the leader.
fn require_leader<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
    request
}

/// Why the server cancelled a watch, in the words of etcd's client.
pub(crate) fn cancel_text(response: &pb::WatchResponse) -> String {
    if response.compact_revision != 0 {
        COMPACTED_ERROR.to_owned()
    } else if response.cancel_reason.is_empty() {
        FUTURE_REVISION_ERROR.to_owned()
    } else {
        status_text(&Status::failed_precondition(&response.cancel_reason))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_canceled_watch_reports_the_reason() {
        let response = |compact_revision, reason: &str| pb::WatchResponse {
            compact_revision,
            cancel_reason: reason.into(),
            canceled: true,
            ..Default::default()
        };
        assert_eq!(cancel_text(&response(5, "")), COMPACTED_ERROR);
        assert_eq!(cancel_text(&response(0, "")), FUTURE_REVISION_ERROR);
        assert_eq!(
            cancel_text(&response(0, "etcdserver: permission denied")),
            "etcdserver: permission denied"
        );
        let text = "rpc error: code = FailedPrecondition desc = mvcc: watcher range is empty";
        assert_eq!(cancel_text(&response(0, "mvcc: watcher range is empty")), text);
    }
}
