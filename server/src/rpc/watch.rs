//! The Watch call: passes requests to a stream of the watch hub, and sends its events to the client.

use std::future::poll_fn;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, MissedTickBehavior, interval_at};
use trilith_engine::Root;
use trilith_member::blocking;
use trilith_member::core::Handle;
use trilith_member::metrics::Stopwatch;
use trilith_member::reply::Reply;
use trilith_member::service::watch::refusal;
use trilith_member::status::{Code, Status};
use trilith_member::watch::{Delivery, Encoder, Hub, Refused, Stream};
use trilith_proto::etcdserverpb::watch_request::RequestUnion;
use trilith_proto::etcdserverpb::{ResponseHeader, WatchRequest};

use super::{Replies, Requests};
use crate::runtime::Tokio;

/// State shared by all watch streams.
#[derive(Debug, Clone)]
pub(super) struct Watches {
    pub(super) hub: Arc<Hub>,
    /// Responses of at least this size are fragmented if the client allows it.
    pub(super) fragment_bytes: usize,
    /// Time between progress notifications. Each stream adds up to 10% jitter.
    pub(super) progress_interval: Duration,
}

impl Watches {
    fn encoder(&self, core: &Handle) -> Encoder {
        let facts = core.facts();
        let header = ResponseHeader {
            cluster_id: facts.cluster_id,
            member_id: facts.member_id,
            revision: 0,
            raft_term: facts.applied_term,
        };
        Encoder { header, fragment_bytes: self.fragment_bytes }
    }

    /// Serves one stream until the client is gone. Events continue after a half-close.
    pub(super) async fn serve(
        &self,
        core: &Handle,
        requests: &mut Requests,
        replies: &mut Replies,
    ) -> Result<(), Status> {
        let mut stream = self.hub.open();
        let jitter = RandomState::new().hash_one(0) % 1000;
        let interval = self.progress_interval + self.progress_interval.mul_f64(jitter as f64 / 10_000.0);
        let mut progress = interval_at(Instant::now() + interval, interval);
        progress.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut reading = true;
        let mut damaged_since = None;
        // Sending fails only if the client is gone, so the status does not matter.
        if replies.open().is_err() {
            return Ok(());
        }
        loop {
            tokio::select! {
                request = requests.next::<WatchRequest>(), if reading && !stream.owes_progress() => {
                    let failed = |status: &Status| core.metrics().receive_failed("watch", status);
                    let Some(request) = request.inspect_err(failed)? else {
                        reading = false;
                        continue;
                    };
                    let mut stopwatch = Stopwatch::start();
                    if let Some(reply) = self.answer(core, &mut stream, request)
                        && replies.send(reply).await.is_err()
                    {
                        return Ok(());
                    }
                    core.metrics().observe_watch_control(stopwatch.lap());
                }
                deliveries = poll_fn(|cx| stream.poll_deliveries(cx)) => {
                    let deliveries = match deliveries {
                        Ok(deliveries) => deliveries,
                        Err(error) => {
                            let since = *damaged_since.get_or_insert_with(|| core.now());
                            core.wait_for_repair(since, error.into()).await.map_err(read_failed)?;
                            continue;
                        }
                    };
                    damaged_since = None;
                    let encoder = self.encoder(core);
                    let root = stream.root();
                    // Encoding meets any damage again.
                    let _ = self.hub.load_previous(&deliveries, &root).await;
                    for delivery in &deliveries {
                        let mut stopwatch = Stopwatch::start();
                        for reply in self.encode(core, &encoder, delivery, &root).await? {
                            blocking::failpoint(&Tokio, "beforeSendWatchResponse").await;
                            if replies.send(reply).await.is_err() {
                                return Ok(());
                            }
                        }
                        core.metrics().observe_watch_delivery(delivery.events(), stopwatch.lap());
                    }
                    // A watcher that is catching up is always ready, and would starve other tasks.
                    tokio::task::yield_now().await;
                }
                _ = progress.tick() => stream.tick_progress(),
            }
        }
    }

    /// Encodes a delivery. If a previous pair is damaged, waits for its repair.
    async fn encode(
        &self,
        core: &Handle,
        encoder: &Encoder,
        delivery: &Delivery,
        root: &Root,
    ) -> Result<Vec<Reply>, Status> {
        if let Ok(replies) = self.hub.encode(encoder, delivery, root).await {
            return Ok(replies);
        }
        let again = || async { Ok(self.hub.encode(encoder, delivery, &core.root()).await?) };
        Box::pin(core.with_repair(again)).await.map_err(read_failed)
    }

    fn answer(&self, core: &Handle, stream: &mut Stream, request: WatchRequest) -> Option<Reply> {
        match request.request_union? {
            RequestUnion::CreateRequest(create) => {
                let created = match refusal(core, &create) {
                    None => stream.create(&create),
                    Some(reason) => Err(Refused { reason, revision: stream.root().view().revision() }),
                };
                Some(self.encoder(core).created(created))
            }
            RequestUnion::CancelRequest(cancel) => {
                let revision = stream.cancel(cancel.watch_id)?;
                Some(self.encoder(core).canceled(cancel.watch_id, revision))
            }
            RequestUnion::ProgressRequest(_) => {
                trilith_failpoint::hit("beforeProgressIfSync");
                stream.request_progress();
                None
            }
        }
    }
}

/// Logs a failed store read and returns the status that ends the stream. After Unavailable, clients resume elsewhere.
fn read_failed(error: Status) -> Status {
    log::error!(error:% = error; "failed to read the history for a watch stream");
    if error.code == Code::Unavailable { error } else { Status { code: Code::Unknown, ..error } }
}
