//! The Watch call: passes requests to a stream of the watch hub, and sends its events to the client.
//!
//! A stream passes all its queued events to the connection at once, up to about 4 MiB, and less when memory is short.
//! It takes more when most of them are written. Events that queue up meanwhile are merged into fewer responses.

use std::future::poll_fn;
use std::hash::{BuildHasher, RandomState};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::task::yield_now;
use tokio::time::{Instant, MissedTickBehavior, interval_at};
use trilith_engine::StoreError;
use trilith_member::core::Handle;
use trilith_member::service::watch::refusal;
use trilith_net::grpc::frame::HEADER_BYTES;
use trilith_net::grpc::server::{CHUNK_BYTES_MAX, Requests, ResponseSender, Responses, StreamTurn};
use trilith_net::overload;
use trilith_process::runtime::Tokio;
use trilith_proto::etcdserverpb::ResponseHeader;
use trilith_proto::etcdserverpb::watch_request::RequestUnion;
use trilith_rpc::lasting::LastingHolder;
use trilith_rpc::response::{Pieces, Response};
use trilith_rpc::status::{self, Code, Status};
use trilith_rpc::{activity, blocking};
use trilith_telemetry::metrics::Stopwatch;
use trilith_watch::{Batch, Delivery, Encoder, Hub, Payload, Refused, Stream, Transfer, allowance};

use super::precedence::{Precedence, ReadBy};
use super::watch_requests::{Provisional, RequestBatch, RequestBatches};

/// State shared by all watch streams.
#[derive(Debug, Clone)]
pub(super) struct Watches {
    pub(super) hub: Arc<Hub>,
    /// Responses of at least this size are fragmented if the client allows it.
    pub(super) fragment_bytes: usize,
    /// Time between progress notifications. Each stream adds up to 10% jitter.
    pub(super) progress_interval: Duration,
    pub(super) read_by: ReadBy,
}

impl Watches {
    fn encoder(&self, core: &Handle, stream: &Stream) -> Encoder {
        let member = core.status();
        let header = ResponseHeader {
            cluster_id: member.cluster_id,
            member_id: member.member_id,
            revision: 0,
            raft_term: member.applied_term,
        };
        stream.encoder(header, self.fragment_bytes)
    }

    /// Serves one stream until the client is gone. Events continue after a half-close.
    pub(super) async fn serve(
        &self,
        core: &Handle,
        holder: LastingHolder,
        requests: &mut Requests,
        responses: &mut Responses,
    ) -> Result<(), Status> {
        // Sending fails only if the client is gone, so the status does not matter.
        if responses.open().is_err() {
            return Ok(());
        }
        let mut sender = ResponseSender::new(responses, core.pools().budget());
        let precedence = Precedence::new(Arc::clone(&self.read_by));
        let turn = StreamTurn::new(core.pools().budget(), holder.clone());
        let task = pin!(self.run(core, holder, requests, &mut sender, &precedence, &turn));
        match precedence.run(pin!(turn.run(task))).await {
            Err(status) if status == status::CANCELED => Ok(()),
            outcome => outcome,
        }
    }

    async fn run(
        &self,
        core: &Handle,
        holder: LastingHolder,
        requests: &mut Requests,
        sender: &mut ResponseSender<'_>,
        precedence: &Precedence,
        turn: &StreamTurn,
    ) -> Result<(), Status> {
        let mut stream = self.hub.open_for(holder);
        let jitter = RandomState::new().hash_one(0) % 1000;
        let interval = self.progress_interval + self.progress_interval.mul_f64(jitter as f64 / 10_000.0);
        let mut progress = interval_at(Instant::now() + interval, interval);
        progress.set_missed_tick_behavior(MissedTickBehavior::Delay);

        let mut requests = RequestBatches::new(core, requests);
        let mut reading = true;
        let mut damaged_since = None;
        loop {
            let may_read = reading && !stream.owes_progress();
            let next_deliveries = poll_fn(|cx| {
                let polled = poll_in_turn(turn, &mut stream, cx);
                if polled.is_pending() && (stream.is_catching_up() || turn.is_needed()) {
                    precedence.wait_for_round();
                } else if polled.is_pending() {
                    precedence.end();
                }
                polled
            });

            tokio::select! {
                batch = requests.next(), if may_read => {
                    reading = self.handle_requests(core, &mut stream, batch, sender, precedence).await?;
                }
                deliveries = next_deliveries => {
                    let deliveries = match deliveries {
                        Ok(deliveries) => deliveries,
                        Err(error) => {
                            let since = *damaged_since.get_or_insert_with(|| core.now());
                            core.wait_for_repair(since, error.into()).await.map_err(read_failed)?;
                            continue;
                        }
                    };

                    damaged_since = None;
                    let batch = Batch::new(deliveries, &sender.pool);
                    precedence.begin(&batch, stream.is_catching_up(), |writes| core.limit_writes(writes));
                    self.deliver(core, &mut stream, batch.deliveries, sender, precedence).await?;

                    let is_scarce = turn.is_needed() || allowance::needs_turns(&sender.pool);
                    let drained = async {
                        if is_scarce { sender.written().await } else { sender.drained().await }
                        Ok(())
                    };
                    send(core, drained, &mut stream, Vec::new(), precedence).await?;
                    turn.end();
                    // A watcher that is catching up is always ready, and would starve other tasks.
                    yield_now().await;
                }
                _ = progress.tick() => stream.tick_progress(),
            }
        }
    }

    /// Sends deliveries until the client stalls, or one needs a transfer. The rest returns to the stream.
    async fn deliver(
        &self,
        core: &Handle,
        stream: &mut Stream,
        mut deliveries: Vec<Delivery>,
        sender: &mut ResponseSender<'_>,
        precedence: &Precedence,
    ) -> Result<(), Status> {
        let encoder = self.encoder(core, stream);
        while !deliveries.is_empty() {
            let (count, chunk) = self.encode_chunk(core, &encoder, &deliveries, sender).await?;
            precedence.count_sent(count.max(1));
            if count == 0 {
                let first = deliveries.remove(0);
                let Some(transfer) = stream.transfer(&encoder, first, deliveries) else { break };
                let sending = Box::pin(self.send_transfer(core, transfer, sender));
                return wait_for_client(core, sending, stream, precedence).await;
            }

            deliveries.drain(..count);
            deliveries = send(core, sender.queue(chunk), stream, deliveries, precedence).await?;
        }
        Ok(())
    }

    /// Encodes as many deliveries as the stream has memory for. Returns their number and their responses.
    async fn encode_chunk(
        &self,
        core: &Handle,
        encoder: &Encoder,
        deliveries: &[Delivery],
        sender: &mut ResponseSender<'_>,
    ) -> Result<(usize, Vec<Pieces>), Status> {
        let mut root = core.root();
        let mut limit = allowance::stalled(&sender.pool);
        if limit < CHUNK_BYTES_MAX {
            limit = limit.max(sender.open_window().await);
        }

        let (mut count, mut bytes, mut frames) = (0, 0, Vec::new());
        for delivery in deliveries {
            let mut stopwatch = Stopwatch::start();
            let responses = match encoder.delivery_within(delivery, root.view().nonblocking(), limit - bytes)
            {
                Ok(responses) => responses,
                // The responses that are already encoded go out first, instead of waiting for the disk.
                Err(_) if count > 0 => None,
                Err(_) => {
                    // Thousands of streams may wait for the disk, and nothing could evict their roots.
                    drop(root);
                    let responses = Box::pin(self.encode_cold(core, encoder, deliveries)).await?;
                    root = core.root();
                    responses
                }
            };
            let Some(responses) = responses else { break };

            if let Payload::Changes { changes, .. } = &delivery.payload {
                let sent = responses.iter().map(Pieces::message_len).sum();
                activity::note_events(stopwatch, sent, changes, |change| (&change.key, change.kv.len()));
            }

            for response in responses {
                blocking::failpoint(&Tokio, "beforeSendWatchResponse").await;
                bytes += HEADER_BYTES + response.message_len();
                frames.push(response);
            }

            core.metrics().observe_watch_delivery(delivery.events(), stopwatch.lap());
            count += 1;
            if bytes >= limit.min(CHUNK_BYTES_MAX) {
                break;
            }
        }
        Ok((count, frames))
    }

    /// Encodes the first delivery, whose previous pairs are on the disk. If one is damaged, waits for its repair.
    async fn encode_cold(
        &self,
        core: &Handle,
        encoder: &Encoder,
        deliveries: &[Delivery],
    ) -> Result<Option<Vec<Pieces>>, Status> {
        // An error is ignored here, because the encoding reads the same pages and reports it.
        let _ = self.hub.prefetch_previous(deliveries).await;
        let encode = || async { Ok(self.hub.encode_latest(encoder, &deliveries[0]).await?) };
        core.with_repair(encode).await.map_err(read_failed)
    }

    /// Sends responses from the store. Each chunk is read when the client's window has room for it.
    async fn send_transfer(
        &self,
        core: &Handle,
        mut transfer: Transfer,
        sender: &mut ResponseSender<'_>,
    ) -> Result<(), Status> {
        let (mut stopwatch, mut events, mut damaged_since) = (Stopwatch::start(), 0, None);
        // Otherwise all streams could begin a transfer before the first chunk is charged.
        let mut first_chunk_memory = Some(sender.pool.charge(allowance::ACTIVE_BYTES_MIN));
        while transfer.has_more()? {
            first_chunk_memory.take_if(|_| transfer.unsent() > 0);
            let window = sender.window(transfer.unsent()).await?;
            let chunk = match self.hub.step(&mut transfer, window).await {
                Ok(chunk) => chunk,
                Err(error) => {
                    sender.window(0).await?;
                    let since = *damaged_since.get_or_insert_with(|| core.now());
                    core.wait_for_repair(since, error.into()).await.map_err(read_failed)?;
                    continue;
                }
            };
            damaged_since = None;

            if let Some((len, count)) = chunk.begins {
                blocking::failpoint(&Tokio, "beforeSendWatchResponse").await;
                sender.replies.count(len);
                activity::note_events(Stopwatch::start(), len, &[transfer.key()], |key| (key, len));
                events += count;
            }
            sender.send_chunk(chunk.bytes).await?;
            yield_now().await;
        }
        if events > 0 {
            core.metrics().observe_watch_delivery(events, stopwatch.lap());
        }
        Ok(())
    }

    /// Handles a batch of requests, and sends their responses together. Returns false after the client's half-close.
    async fn handle_requests(
        &self,
        core: &Handle,
        stream: &mut Stream,
        batch: RequestBatch,
        sender: &mut ResponseSender<'_>,
        precedence: &Precedence,
    ) -> Result<bool, Status> {
        let mut responses = Vec::new();
        let provisional = batch.provisional;
        for (position, request) in batch.requests.into_iter().enumerate() {
            let mut stopwatch = Stopwatch::start();
            responses.extend(
                self.handle_request(core, stream, request, position, provisional.as_deref())
                    .map(Pieces::from),
            );
            core.metrics().observe_watch_control(stopwatch.lap());
        }
        drop(provisional);

        send(core, sender.queue(responses), stream, Vec::new(), precedence).await?;
        if batch.is_full {
            yield_now().await;
        }

        let Some(end) = batch.end else { return Ok(true) };
        end.inspect_err(|status| core.metrics().receive_failed("watch", status))?;
        Ok(false)
    }

    /// Creates or cancels a watcher, or requests progress. Returns the response, if one is due at once.
    fn handle_request(
        &self,
        core: &Handle,
        stream: &mut Stream,
        request: RequestUnion,
        position: usize,
        provisional: Option<&Provisional>,
    ) -> Option<Response> {
        match request {
            RequestUnion::CreateRequest(create) => {
                let created = match (refusal(core, &create), provisional) {
                    (None, Some(provisional)) => provisional.create(position, stream, &create),
                    (None, None) => stream.create(&create),
                    (Some(reason), _) => Err(Refused { reason, revision: stream.root().view().revision() }),
                };
                activity::note_watch(
                    &create,
                    created.map(|created| created.revision).map_err(|refused| refused.reason),
                );
                Some(self.encoder(core, stream).created(created))
            }
            RequestUnion::CancelRequest(cancel) => {
                let revision = stream.cancel(cancel.watch_id)?;
                Some(self.encoder(core, stream).canceled(cancel.watch_id, revision))
            }
            RequestUnion::ProgressRequest(_) => {
                trilith_failpoint::hit("beforeProgressIfSync");
                stream.request_progress();
                None
            }
        }
    }
}

/// Like [`Stream::poll_deliveries`], once it is the stream's turn. The caller ends that when it has sent them.
pub(super) fn poll_in_turn(
    turn: &StreamTurn,
    stream: &mut Stream,
    cx: &mut Context<'_>,
) -> Poll<Result<Vec<Delivery>, StoreError>> {
    ready!(turn.poll_begin(cx, || stream.has_costly_work()));
    let polled = stream.poll_deliveries(cx);
    if polled.is_pending() && !stream.is_catching_up() {
        turn.end();
    }
    polled
}

/// Waits until bytes are sent. If that depends on the client, the stream gets the `unsent` deliveries back meanwhile.
/// Otherwise they are returned.
async fn send(
    core: &Handle,
    sending: impl Future<Output = Result<(), Status>>,
    stream: &mut Stream,
    unsent: Vec<Delivery>,
    precedence: &Precedence,
) -> Result<Vec<Delivery>, Status> {
    let mut sending = pin!(sending);
    tokio::select! {
        biased;
        sent = &mut sending => return sent.map(|()| unsent),
        // The connection's task gets one turn to write.
        () = yield_now() => {}
    }
    stream.give_back(unsent);
    wait_for_client(core, sending, stream, precedence).await.map(|()| Vec::new())
}

async fn wait_for_client(
    core: &Handle,
    sending: impl Future<Output = Result<(), Status>>,
    stream: &mut Stream,
    precedence: &Precedence,
) -> Result<(), Status> {
    let sending = overload::shedding(core.pools().budget(), sending, || stream.shed_queue());
    precedence.wait_for_client(sending).await
}

/// Logs a failed store read and returns the status that ends the stream. After Unavailable, clients resume elsewhere.
fn read_failed(error: Status) -> Status {
    log::error!(error:% = error; "failed to read the history for a watch stream");
    if error.code == Code::Unavailable { error } else { Status { code: Code::Unknown, ..error } }
}
