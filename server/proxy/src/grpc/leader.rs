//! Detects that the proxy's member has lost its leader.
//!
//! Shared streams cannot require a leader, because only some of their clients do. Instead, one Watch stream without
//! watchers requires it for all of them. It is opened on first use.

use std::convert::Infallible;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use http::{HeaderMap, HeaderValue};
use tokio::sync::watch;
use trilith_net::grpc::server::requires_leader;
use trilith_proto::etcdserverpb::watch_request::RequestUnion;
use trilith_proto::etcdserverpb::{WatchCreateRequest, WatchRequest};
use trilith_rpc::status::{self, Status};

use super::upstream::Upstream;

const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Whether the member in use has a leader.
#[derive(Debug, Clone)]
pub(super) struct Leader {
    upstream: Upstream,
    /// Marked as changed after each check.
    present: Arc<OnceLock<watch::Receiver<bool>>>,
}

impl Leader {
    pub(super) fn new(upstream: Upstream) -> Leader {
        Leader { upstream, present: Arc::default() }
    }

    fn subscribe(&self) -> watch::Receiver<bool> {
        let start = || {
            let (sender, receiver) = watch::channel(false);
            tokio::spawn(monitor(self.upstream.clone(), sender));
            receiver
        };
        self.present.get_or_init(start).clone()
    }

    /// Runs a client's stream. If its metadata requires a leader, the stream ends when there is none.
    pub(super) async fn guard(
        &self,
        metadata: &HeaderMap,
        serve: impl Future<Output = Result<(), Status>>,
    ) -> Result<(), Status> {
        if !requires_leader(metadata) {
            return serve.await;
        }

        let mut present = self.subscribe();
        // An election may have ended since the last check.
        if !*present.borrow_and_update() {
            let _ = present.changed().await;
        }

        tokio::select! {
            biased;
            _ = present.wait_for(|present| !present) => Err(status::NO_LEADER),
            outcome = serve => outcome,
        }
    }
}

/// Holds a stream that requires a leader, and opens another when it ends or the endpoint changes.
async fn monitor(upstream: Upstream, present: watch::Sender<bool>) {
    while !present.is_closed() {
        let mut switches = upstream.switches();
        let Err(status) = tokio::select! {
            outcome = hold_stream(&upstream, &present) => outcome,
            _ = switches.changed() => continue,
        };

        if status == status::NO_LEADER {
            present.send_replace(false);
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Opens that stream and reports a leader once the member has accepted it. Returns why it ended.
async fn hold_stream(upstream: &Upstream, present: &watch::Sender<bool>) -> Result<Infallible, Status> {
    let mut metadata = HeaderMap::new();
    metadata.insert("hasleader", HeaderValue::from_static("true"));
    let (mut sender, mut receiver) = upstream.open("/etcdserverpb.Watch/Watch", &metadata).await?;

    // The member refuses this empty range, which shows that it has admitted the stream.
    let create = WatchCreateRequest { key: "a".into(), range_end: "a".into(), ..Default::default() };
    // If sending fails, the receiver has the reason.
    let _ = sender.send(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }).await;

    while receiver.next_bytes().await?.is_some() {
        present.send_replace(true);
    }
    Err(status::STOPPED)
}
