//! A client's Watch stream: answers its requests in order, and runs its groups of watchers.
//!
//! A progress response follows all events up to its revision and precedes all later ones, for every watcher of the
//! stream. Clients resume from that revision, so any other order would lose or repeat events.

use std::collections::{HashMap, HashSet};
use std::future::ready;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::task::Wake;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use trilith_net::grpc::server::{Requests, ResponseSender, Responses, StreamTurn};
use trilith_proto::etcdserverpb::watch_request::RequestUnion;
use trilith_proto::etcdserverpb::{
    RangeRequest, RangeResponse, ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse,
};
use trilith_rpc::lasting::LastingHolder;
use trilith_rpc::pool::Reservation;
use trilith_rpc::response::Response;
use trilith_rpc::status::{self, Code, Status};

use super::batch::{Format, head};
use super::feed::{Feeds, close};
use super::group::{Group, Output, Topics};
use super::retries::REFUSALS_MAX;
use super::source::{Admission, Context, DUPLICATE_ID, End, NO_WATCHER, RETRY_DELAY, Topic};
use crate::grpc::identity::Identity;
use crate::grpc::upstream::WINDOW_BYTES_MIN;

/// The maximum number of pipelined requests that are answered together.
const REQUESTS_PER_ROUND_MAX: usize = 64;
/// Only the last request of a round stays charged, and a round may wait for any time.
const ROUND_BYTES_MAX: usize = 4 << 10;
/// A progress request stays unanswered if a watcher still lags after this time. A member does not wait at all.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(3);
/// The same limit while a watcher reads history, which may take long and must not stall the others.
const CATCH_UP_PROGRESS_TIMEOUT: Duration = Duration::from_millis(250);
/// The limit on reading the cluster's revision, which needs a quorum.
const REVISION_TIMEOUT: Duration = Duration::from_secs(7);
/// The estimated memory of a watcher, of a group, and of a feed with its watch on the cluster, besides their keys.
const WATCHER_BYTES: usize = 256;
const GROUP_BYTES: usize = 1 << 10;
const FEED_BYTES: usize = 6 << 10;
/// A stream to the cluster, with a full window and the rest of the read buffers that this is a slice of.
const UPSTREAM_BYTES: usize = 2 * WINDOW_BYTES_MIN;
/// A stream's tables shrink when they have room for this many times their entries.
const SPARE_ROOM_FACTOR: usize = 4;
const EVICTED: Status =
    Status::new(Code::Unavailable, "grpc-proxy: the client does not read its events; open a new stream");
const RESTORED: Status = Status::new(
    Code::Unavailable,
    "grpc-proxy: the cluster was restored to a lower revision; open a new stream",
);
const REVISION_UNKNOWN: Status =
    Status::new(Code::Unavailable, "grpc-proxy: cannot read the cluster's revision; open a new stream");

struct Stream<'r> {
    context: Arc<Context>,
    feeds: Feeds,
    identity: Identity,
    output: Output<'r>,
    groups: HashMap<Arc<Topic>, Group>,
    topics: Topics,
    /// The ids in use. As on a member, that of a compacted watcher stays in use until the client cancels it.
    /// Only a group pays for a topic's keys, so an id must not keep them.
    ids: HashMap<i64, (Weak<Topic>, Reservation)>,
    next_id: i64,
    /// The header of the latest admission.
    header: ResponseHeader,
    /// The admissions of the current round of requests. Each was obtained after all those requests had arrived, so it
    /// is current enough for all of them.
    admissions: HashMap<Arc<Topic>, Admission>,
    schedule: UnboundedSender<Arc<Topic>>,
    scheduled: UnboundedReceiver<Arc<Topic>>,
}

/// Serves one stream until the client is gone. Events continue after a half-close.
pub(super) async fn serve(
    context: Arc<Context>,
    feeds: Feeds,
    identity: Identity,
    holder: LastingHolder,
    requests: &mut Requests,
    replies: &mut Responses,
) -> Result<(), Status> {
    if replies.open().is_err() {
        return Ok(());
    }

    let (schedule, scheduled) = unbounded_channel();
    let sender = ResponseSender::new(replies, &context.budget);
    let turn = StreamTurn::new(&context.budget, holder.clone());
    let topics = Topics::default();
    let registry = Arc::clone(&feeds.registry);
    let eviction = sender.eviction(|| topics.borrow().iter().map(|topic| registry.unread_bytes(topic)).sum());
    let mut stream = Stream {
        context,
        feeds,
        identity,
        output: Output {
            sender,
            turn: &turn,
            holder,
            hold_from: i64::MAX,
            relayed: 0,
            replay_turn_bytes: 0,
            refused: Vec::new(),
        },
        groups: HashMap::new(),
        topics: topics.clone(),
        ids: HashMap::new(),
        next_id: 0,
        header: ResponseHeader::default(),
        admissions: HashMap::new(),
        schedule,
        scheduled,
    };
    let serve = pin!(stream.serve(requests));
    tokio::select! {
        biased;
        outcome = turn.run(serve) => outcome,
        () = eviction => {
            log::warn!("ended a watch stream that its client does not read, because others need the memory");
            Err(EVICTED)
        }
    }
}

/// Waits for a request, and adds those that have already arrived. Empty after a half-close. Cancel safe.
async fn next_round(requests: &mut Requests) -> Result<Vec<WatchRequest>, Status> {
    let mut round = Vec::new();
    let mut round_bytes = 0;
    while round.len() < REQUESTS_PER_ROUND_MAX && round_bytes < ROUND_BYTES_MAX {
        let request = tokio::select! {
            biased;
            request = requests.next::<WatchRequest>() => request?,
            () = ready(()), if !round.is_empty() => None,
        };
        let Some(request) = request else { break };
        round_bytes += request.encoded_len();
        round.push(request);
    }
    Ok(round)
}

impl Stream<'_> {
    async fn serve(&mut self, requests: &mut Requests) -> Result<(), Status> {
        let mut reading = true;
        loop {
            tokio::select! {
                round = next_round(requests), if reading => {
                    let round = round?;
                    reading = !round.is_empty();
                    // Boxed, so that idle streams stay small.
                    Box::pin(self.handle_round(round)).await?;
                }
                Some(topic) = self.scheduled.recv() => self.run(&topic).await?,
            }
            self.shrink_tables();
        }
    }

    /// A canceled watcher is no longer charged, so its room in the tables must go too.
    fn shrink_tables(&mut self) {
        let is_sparse = |len: usize, capacity: usize| capacity > SPARE_ROOM_FACTOR * (len + 1);
        if is_sparse(self.ids.len(), self.ids.capacity()) {
            self.ids.shrink_to_fit();
        }
        if is_sparse(self.groups.len(), self.groups.capacity()) {
            self.groups.shrink_to_fit();
            self.topics.borrow_mut().shrink_to_fit();
        }
    }

    async fn handle_round(&mut self, mut round: Vec<WatchRequest>) -> Result<(), Status> {
        // One response serves consecutive progress requests.
        round.dedup_by(|a, b| matches!(a.request_union, Some(RequestUnion::ProgressRequest(_))) && a == b);
        for request in round.into_iter().filter_map(|request| request.request_union) {
            match request {
                RequestUnion::CreateRequest(create) => self.create(&create).await?,
                RequestUnion::CancelRequest(cancel) => self.cancel(cancel.watch_id).await?,
                RequestUnion::ProgressRequest(_) => self.report_progress().await?,
            }
        }

        self.admissions = HashMap::new();
        // Drain the schedule, or a client that keeps creating and canceling groups could make it grow.
        self.run_scheduled().await
    }

    async fn run_scheduled(&mut self) -> Result<(), Status> {
        for _ in 0..self.scheduled.len() {
            let Ok(topic) = self.scheduled.try_recv() else { break };
            // The group may pass the revision of its admission.
            self.admissions.remove(&topic);
            self.run(&topic).await?;
        }
        Ok(())
    }

    async fn run(&mut self, topic: &Topic) -> Result<(), Status> {
        let Some(group) = self.groups.get_mut(topic) else { return Ok(()) };
        group.run(&mut self.output).await?;
        if group.watchers() == 0 {
            self.groups.remove(topic);
        }

        for id in std::mem::take(&mut self.output.refused) {
            self.ids.remove(&id);
        }
        Ok(())
    }

    fn topic(&self, request: &WatchCreateRequest) -> Topic {
        let (key, range_end) = self.context.namespace.interval(&request.key, &request.range_end);
        // The cluster must know the filters. Otherwise events that the watcher does not need would make it lag, and
        // would suppress its progress notifications.
        let filters = Format::of(request).filters();
        Topic { identity: self.identity.clone(), key, range_end, filters, prev_kv: request.prev_kv }
    }

    async fn create(&mut self, request: &WatchCreateRequest) -> Result<(), Status> {
        let topic = Arc::new(self.topic(request));
        if !self.admissions.contains_key(&topic) {
            // Each admission takes a round trip, and events must not wait for all those of a round.
            self.run_scheduled().await?;
        }

        let Some(mut memory) = self.reserve_watcher(&topic) else {
            let revision = self.context.watermark.revision();
            let cancel_reason = status::TOO_MANY_REQUESTS.to_string();
            let head = head(self.header, revision, NO_WATCHER);
            let response = WatchResponse { created: true, canceled: true, cancel_reason, ..head };
            return self.output.send(Response::of(&response)).await;
        };

        // Subscribe first, so that the group gets all events after the revision of the admission.
        let subscribe = || {
            // The group may outlive its first watcher.
            let shared = memory.split(memory.bytes() - WATCHER_BYTES);
            Group::new(
                self.context.clone(),
                &self.feeds,
                &topic,
                self.schedule.clone(),
                self.topics.clone(),
                shared,
            )
        };
        let mut group = self.groups.remove(&topic).unwrap_or_else(subscribe);
        let topic = group.schedule.topic.clone();
        let admission = match self.admissions.get(&topic) {
            Some(admission) => admission.clone(),
            None => match self.admit(&group).await {
                Err(status) if status == RESTORED && group.watchers() == 0 => {
                    // The closed feed has left the registry, so the next attempt gets a new one.
                    drop((group, memory));
                    return Box::pin(self.create(request)).await;
                }
                admission => admission?,
            },
        };
        self.admissions.insert(topic.clone(), admission.clone());
        self.header = admission.header;

        let id = match admission.cancel_reason {
            _ if request.start_revision < 0 => Err(status::COMPACTED.to_string()),
            Some(reason) => Err(reason),
            None => self.choose_id(request.watch_id),
        };
        let created = WatchResponse { created: true, ..head(self.header, self.header.revision, NO_WATCHER) };
        let response = match id {
            Ok(watch_id) => {
                group.add(watch_id, request, self.header.revision);
                self.ids.insert(watch_id, (Arc::downgrade(&topic), memory));
                WatchResponse { watch_id, ..created }
            }
            Err(cancel_reason) => WatchResponse { canceled: true, cancel_reason, ..created },
        };

        if group.watchers() > 0 {
            self.groups.insert(topic, group);
        }
        self.output.send(Response::of(&response)).await
    }

    /// Reserves the memory of a watcher. The first watcher of a group, a feed or a token pays for that too.
    fn reserve_watcher(&self, topic: &Topic) -> Option<Reservation> {
        let keys = topic.key.len() + topic.range_end.len();
        let bytes = match self.groups.contains_key(topic) {
            true => WATCHER_BYTES,
            false if self.feeds.registry.has(topic) => WATCHER_BYTES + GROUP_BYTES + keys,
            false if self.feeds.streams.has_stream(&self.identity) => {
                WATCHER_BYTES + GROUP_BYTES + FEED_BYTES + keys
            }
            false => WATCHER_BYTES + GROUP_BYTES + FEED_BYTES + UPSTREAM_BYTES + keys,
        };

        self.output.holder.admits(bytes).then(|| self.output.holder.charge(bytes))
    }

    fn choose_id(&mut self, requested: i64) -> Result<i64, String> {
        if requested != 0 {
            return if self.ids.contains_key(&requested) { Err(DUPLICATE_ID.into()) } else { Ok(requested) };
        }
        while self.ids.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        Ok(self.next_id - 1)
    }

    /// Asks the member whether it would create a watcher of this group. If it would, the admission's revision includes
    /// every write that a client of the proxy has seen.
    async fn admit(&self, group: &Group) -> Result<Admission, Status> {
        let context = &self.context;
        let feed = group.subscription.reader.feed();
        // In this order, the watermark includes all that the feed has published.
        let position = feed.position();
        let seen_revision = context.watermark.revision();
        let mut admission = group.subscription.admit().await?;
        // The member cannot tell the proxy's clients apart, so the largest pays here.
        if admission.lacks_memory() && self.output.holder.evict_dominant_other() {
            for _ in 1..REFUSALS_MAX {
                admission = group.subscription.admit().await?;
                if !admission.lacks_memory() {
                    break;
                }
            }
        }

        if admission.cancel_reason.is_none() && admission.header.revision < seen_revision {
            // The member lags, or the cluster was restored from a snapshot. A linearizable read is right either way.
            let key = group.schedule.topic.key.clone().max(Bytes::from_static(&[0]));
            let request = RangeRequest { key, count_only: true, ..RangeRequest::default() };
            let metadata = self.identity.metadata();
            let read = async {
                loop {
                    match context.upstream.unary("/etcdserverpb.KV/Range", &metadata, &request).await {
                        Ok(RangeResponse { header: Some(header), .. }) => break header.revision,
                        _ => sleep(RETRY_DELAY).await,
                    }
                }
            };

            admission.header.revision =
                timeout(REVISION_TIMEOUT, Box::pin(read)).await.map_err(|_| REVISION_UNKNOWN)?;
            context.watermark.observe(admission.header.revision);

            // The feed would have no events until the cluster has reached its position again.
            if admission.header.revision < position.saturating_sub(1) {
                close(feed, End::Failed(RESTORED));
                return Err(RESTORED);
            }
        }
        Ok(admission)
    }

    async fn cancel(&mut self, id: i64) -> Result<(), Status> {
        let Some((topic, _)) = self.ids.remove(&id) else { return Ok(()) };
        if let Some(topic) = topic.upgrade()
            && let Some(group) = self.groups.get_mut(&topic)
        {
            group.remove(id);
            if group.watchers() == 0 {
                self.groups.remove(&topic);
            }
        }

        let revision = self.context.watermark.revision();
        self.output
            .send(Response::of(&WatchResponse { canceled: true, ..head(self.header, revision, id) }))
            .await
    }

    /// Brings all watchers to the current revision and reports it. Like a member, sends no response if the stream has
    /// no watcher, a compacted one, or one that starts in the future.
    async fn report_progress(&mut self) -> Result<(), Status> {
        let Some(group) = self.groups.values().next() else { return Ok(()) };
        let seen_revision = self.context.watermark.revision();
        let Admission { header, cancel_reason } = self.admit(group).await?;
        // This revision may precede events that the client has received, and without permission to read, the proxy
        // cannot get a current one.
        if cancel_reason.is_some() && header.revision < seen_revision {
            return Ok(());
        }

        let revision = header.revision;
        // Later watchers must not begin before the reported revision.
        self.admissions.clear();
        if self.groups.values().any(|group| group.starts_after(revision)) {
            return Ok(());
        }

        // Deliver events up to that revision, and hold later ones back.
        let mut behind = HashSet::new();
        for (topic, group) in self.groups.iter().filter(|(_, group)| !group.has_reached(revision)) {
            group.subscription.want(revision);
            behind.insert(topic.clone());
        }
        (self.output.hold_from, self.output.relayed) = (revision.saturating_add(1), 0);
        let catching_up = self.groups.values().any(Group::is_catching_up);
        let deadline =
            Instant::now() + if catching_up { CATCH_UP_PROGRESS_TIMEOUT } else { PROGRESS_TIMEOUT };
        // The timeout alone would never fire while a replay keeps its group scheduled.
        while !behind.is_empty()
            && Instant::now() < deadline
            && let Ok(Some(topic)) = timeout_at(deadline, self.scheduled.recv()).await
        {
            self.run(&topic).await?;
            if self.groups.get(&topic).is_none_or(|group| group.has_reached(revision)) {
                behind.remove(&topic);
            }
        }

        // The groups deliver what was held back only after this function has sent its response.
        self.output.hold_from = i64::MAX;
        self.groups.values().for_each(|group| group.schedule.wake_by_ref());
        let is_exact = behind.is_empty() && self.output.relayed <= revision;
        if is_exact && self.groups.values().map(Group::watchers).sum::<usize>() == self.ids.len() {
            self.output.send(Response::of(&head(header, revision, NO_WATCHER))).await?;
        }
        Ok(())
    }
}
