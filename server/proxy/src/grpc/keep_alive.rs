//! LeaseKeepAlive: renewals of one lease with the same credentials share one stream to the cluster.
//!
//! One renewal answers all requests that arrived before it was sent, and no later ones. A client can therefore count
//! on the whole TTL from the time of its request.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use http::HeaderMap;
use tokio::sync::{Notify, Semaphore, oneshot};
use tokio::time::timeout;
use trilith_net::grpc::client::{Receiver, Sender};
use trilith_net::grpc::server::{Call, KeepAliveStreams, Requests, Responses};
use trilith_proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use trilith_rpc::pool::Pool;
use trilith_rpc::response::Response;
use trilith_rpc::status::{self, Code, Status};

use super::identity::Identity;
use super::leader::Leader;
use super::upstream::Upstream;
use super::watermark::Watermark;

/// How long a response waits for earlier ones. The proxy cannot see whether they wait for a long entry.
const ORDER_TIMEOUT: Duration = Duration::from_millis(750);
/// An unused stream to the cluster is closed after the lease's TTL, or at the latest after this time.
const IDLE_SECONDS_MAX: i64 = 60;
/// The estimated memory of an unused stream with its task.
const IDLE_STREAM_BYTES: usize = 6 << 10;
/// The member pays for these streams too, and may have much less memory than the proxy. This many take 5 MiB there.
/// Further leases get a new stream for each renewal.
const KEPT_STREAMS_MAX: usize = 1024;

/// Credentials and the id of a lease.
type Key = (Identity, i64);
/// The encoded response to a renewal.
type Renewal = Result<Response, Status>;

/// The requests that wait for the next renewal of a lease.
#[derive(Debug, Default)]
struct Waiting {
    requests: Vec<oneshot::Sender<Renewal>>,
    arrived: Arc<Notify>,
}

/// State shared by all keep-alive streams.
#[derive(Debug, Clone)]
pub(super) struct KeepAlives {
    upstream: Upstream,
    watermark: Watermark,
    leader: Leader,
    /// Unused streams stay open only within the first quarter of the budget, which leaves room for events.
    pool: Arc<Pool>,
    /// A task needs a permit to keep its stream between renewals.
    kept_streams: Arc<Semaphore>,
    streams: KeepAliveStreams,
    /// Each entry has a task, which removes it.
    leases: Arc<Mutex<HashMap<Key, Waiting>>>,
}

impl KeepAlives {
    pub(super) fn new(
        upstream: Upstream,
        watermark: Watermark,
        leader: Leader,
        pool: Arc<Pool>,
    ) -> KeepAlives {
        let streams = KeepAliveStreams::of(IDLE_STREAM_BYTES);
        let kept_streams = Arc::new(Semaphore::new(KEPT_STREAMS_MAX));
        KeepAlives { upstream, watermark, leader, pool, kept_streams, streams, leases: Arc::default() }
    }

    /// Starts the handler of a LeaseKeepAlive call.
    pub(super) fn serve(&self, call: Call) {
        let (this, metadata) = (self.clone(), call.headers().clone());
        call.streaming(async move |requests: &mut Requests, replies: &mut Responses| {
            this.leader.guard(&metadata, this.serve_stream(&metadata, requests, replies)).await
        });
    }

    /// Passes on the renewals of one client's stream.
    async fn serve_stream(
        &self,
        metadata: &HeaderMap,
        requests: &mut Requests,
        replies: &mut Responses,
    ) -> Result<(), Status> {
        let identity = &Identity::of(metadata);
        let renew = |request: Result<LeaseKeepAliveRequest, Status>| async move {
            self.enqueue((identity.clone(), request?.id)).await.unwrap_or(Err(status::STOPPED))
        };
        self.streams.serve(requests, replies, renew, |waited| waited >= ORDER_TIMEOUT).await
    }

    fn leases(&self) -> MutexGuard<'_, HashMap<Key, Waiting>> {
        self.leases.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn enqueue(&self, key: Key) -> oneshot::Receiver<Renewal> {
        let (sender, receiver) = oneshot::channel();
        let mut leases = self.leases();
        let waiting = leases.entry(key).or_insert_with_key(|key| {
            let waiting = Waiting::default();
            tokio::spawn(self.clone().run(key.clone(), waiting.arrived.clone()));
            waiting
        });

        waiting.requests.push(sender);
        waiting.arrived.notify_one();
        receiver
    }

    /// Renews one lease on request, until it is idle.
    async fn run(self, key: Key, arrived: Arc<Notify>) {
        let mut stream = None;
        let _small_call = self.upstream.count_small_call();
        let mut switches = self.upstream.switches();
        let mut ttl = 0_i64;
        let permit = self.kept_streams.try_acquire();

        loop {
            // Keep the stream for the lease's next renewal, if there is memory to spare.
            let idle = {
                let _memory = self.pool.charge(IDLE_STREAM_BYTES);
                let has_room = permit.is_ok() && self.pool.used() <= self.pool.limit() / 4;
                let seconds = if has_room { ttl } else { 0 };
                let limit = Duration::from_secs(seconds.clamp(0, IDLE_SECONDS_MAX).unsigned_abs());
                timeout(limit, arrived.notified()).await.is_err()
            };

            // The check and the removal share one lock, so no request is left in an entry without a task.
            let mut requests = {
                let mut leases = self.leases();
                let Some(waiting) = leases.get_mut(&key) else { return };
                if idle && waiting.requests.is_empty() {
                    leases.remove(&key);
                    return;
                }
                std::mem::take(&mut waiting.requests)
            };

            // Requests that arrive from here on wait for the next renewal.
            let abandoned = async {
                for request in &mut requests {
                    request.closed().await;
                }
            };
            let renewal = async {
                loop {
                    tokio::select! {
                        biased;
                        Ok(()) = switches.changed() => stream = None,
                        outcome = self.renew(&key, &mut stream) => break outcome,
                    }
                }
            };
            let outcome = tokio::select! {
                biased;
                // A late renewal would extend the lease of a client that is gone.
                () = abandoned => continue,
                outcome = renewal => outcome,
            };

            ttl = outcome.as_ref().map_or(0, |response| response.ttl);
            let encoded = outcome.map(|response| Response::of(&response));
            for request in requests {
                let _ = request.send(encoded.clone());
            }
        }
    }

    /// Renews a lease once. The stream is kept only after a response, so that none is ever left unread on it.
    async fn renew(
        &self,
        (identity, id): &Key,
        stream: &mut Option<(Sender, Receiver)>,
    ) -> Result<LeaseKeepAliveResponse, Status> {
        loop {
            let reused = stream.is_some();
            let (mut sender, mut receiver) = match stream.take() {
                Some(stream) => stream,
                None => {
                    self.upstream.open("/etcdserverpb.Lease/LeaseKeepAlive", &identity.metadata()).await?
                }
            };

            // If sending fails, the receiver has the reason.
            let _ = sender.send(&LeaseKeepAliveRequest { id: *id }).await;
            match receiver.next::<LeaseKeepAliveResponse>().await.and_then(|next| next.ok_or(status::STOPPED))
            {
                Ok(response) => {
                    self.watermark.observe(response.header.unwrap_or_default().revision);
                    *stream = Some((sender, receiver));
                    return Ok(response);
                }
                // The stream may have broken while it was idle. Try once more on a new one.
                Err(status) if reused && status.code == Code::Unavailable => {}
                Err(status) => return Err(status),
            }
        }
    }
}
