//! Carries the watches of many feeds on few streams to the cluster. A stream costs a member as much as a dozen
//! watchers.
//!
//! Only watches with the same credentials share a stream. Its task never waits for a feed, and no feed for a client,
//! so a slow client delays no other. The refusal, compaction or failure of one watch leaves the others alone.
//!
//! A progress response does not say which watches it covers, and etcd may send it after the response to a later create
//! request. For a watch that begins at the present, it is then merely outdated. A watch that begins in the past would
//! skip events, so it joins only a stream that has never asked for progress.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{Notify, mpsc};
use tokio::task::AbortHandle;
use tokio::time::sleep;
use trilith_net::grpc::client::Sender;
use trilith_proto::etcdserverpb::watch_request::RequestUnion;
use trilith_proto::etcdserverpb::{WatchCancelRequest, WatchProgressRequest};

use super::source::{Context, End, NO_WATCHER, Received, Source, Topic, WATCH, send_request};
use crate::grpc::identity::Identity;

/// Up to this many streams, each watch gets its own. A large revision then delays no other range.
const UNSHARED_STREAMS_MAX: usize = 64;
/// A member visits all watchers of a stream for each progress request, and ignores the request if any of them lags.
const STREAM_WATCHES_MAX: usize = 256;
/// A watch with longer keys shares no stream, because a member ends a stream whose request is too large.
const SHARED_KEY_BYTES_MAX: usize = 64 << 10;
/// The time between routine progress requests. They keep the position of a quiet range ahead of compactions.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The streams of a proxy. Each lives until its last watch is dropped.
#[derive(Debug)]
pub(super) struct Multiplexer {
    pub(super) context: Arc<Context>,
    /// Locked before any stream.
    open: Mutex<OpenStreams>,
}

#[derive(Debug, Default)]
struct OpenStreams {
    by_identity: HashMap<Identity, Vec<(Arc<SharedStream>, AbortHandle)>>,
    count: usize,
}

#[derive(Debug, Default)]
struct SharedStream {
    state: Mutex<State>,
    has_requests: Notify,
}

#[derive(Debug, Default)]
struct State {
    watches: HashMap<i64, Route>,
    last_id: i64,
    unsent: VecDeque<RequestUnion>,
    /// The watches of the create requests without a response, oldest first. A refusal does not name its watch.
    unanswered: VecDeque<i64>,
    has_asked_for_progress: bool,
    /// The stream has ended, or belongs to one watch.
    takes_no_watches: bool,
}

/// Where the responses of a watch go.
#[derive(Debug)]
struct Route {
    /// Boxed, because a channel allocates room for many messages at once.
    responses: mpsc::UnboundedSender<Box<Result<Received, End>>>,
    is_created: bool,
    wants_progress: bool,
}

impl Route {
    fn send(&self, response: Result<Received, End>) {
        // This cannot fail: a watch removes its route before it drops the receiver.
        let _ = self.responses.send(Box::new(response));
    }
}

impl Multiplexer {
    pub(super) fn new(context: Arc<Context>) -> Multiplexer {
        Multiplexer { context, open: Mutex::default() }
    }

    pub(super) fn has_stream(&self, identity: &Identity) -> bool {
        lock(&self.open).by_identity.contains_key(identity)
    }

    /// Asks for a watch from `start_revision` on; 0 for the present. Its first response tells whether it was created.
    pub(super) fn watch<'m>(&'m self, topic: &'m Topic, start_revision: i64) -> Watch<'m> {
        let OpenStreams { by_identity, count } = &mut *lock(&self.open);
        let streams = by_identity.entry(topic.identity.clone()).or_default();
        let is_exclusive = topic.key.len() + topic.range_end.len() > SHARED_KEY_BYTES_MAX;

        let join = |stream: &Arc<SharedStream>| {
            let mut state = lock(&stream.state);
            if state.takes_no_watches
                || state.watches.len() >= STREAM_WATCHES_MAX
                || (start_revision != 0 && state.has_asked_for_progress)
            {
                return None;
            }

            state.takes_no_watches = is_exclusive;
            state.last_id += 1;
            let id = state.last_id;
            let (sender, responses) = mpsc::unbounded_channel();
            state.watches.insert(id, Route { responses: sender, is_created: false, wants_progress: false });
            stream.queue(&mut state, topic.create_request(id, start_revision));
            Some(Watch { multiplexer: self, topic, stream: Arc::clone(stream), id, responses })
        };

        let may_share = *count >= UNSHARED_STREAMS_MAX && !is_exclusive;
        if may_share && let Some(watch) = streams.iter().rev().find_map(|(stream, _)| join(stream)) {
            return watch;
        }

        let stream = Arc::<SharedStream>::default();
        let watch = join(&stream).expect("a new stream takes any watch");
        let task = tokio::spawn(Arc::clone(&stream).run(Arc::clone(&self.context), topic.identity.clone()));
        streams.push((stream, task.abort_handle()));
        *count += 1;
        watch
    }
}

impl SharedStream {
    fn queue(&self, state: &mut State, request: RequestUnion) {
        state.unsent.push_back(request);
        self.has_requests.notify_one();
    }

    fn queue_progress(&self, state: &mut State) {
        state.has_asked_for_progress = true;
        if !matches!(state.unsent.back(), Some(RequestUnion::ProgressRequest(_))) {
            self.queue(state, RequestUnion::ProgressRequest(WatchProgressRequest {}));
        }
    }

    /// Serves the stream until it breaks, or until the proxy moves to another endpoint. Then ends its watches.
    async fn run(self: Arc<Self>, context: Arc<Context>, identity: Identity) {
        let mut switches = context.upstream.switches();
        let end = match context.upstream.open(WATCH, &identity.metadata()).await {
            Err(status) => status.into(),
            Ok((sender, receiver)) => tokio::select! {
                end = self.route_responses(&context, Source::new(&context, receiver)) => end,
                _ = switches.changed() => End::Interrupted,
                never = self.send_requests(sender) => never,
                never = self.ask_for_progress() => never,
            },
        };

        let mut state = lock(&self.state);
        state.takes_no_watches = true;
        state.watches.values().for_each(|route| route.send(Err(end.clone())));
    }

    async fn ask_for_progress(&self) -> ! {
        loop {
            sleep(PROGRESS_INTERVAL).await;
            let mut state = lock(&self.state);
            state.watches.values_mut().for_each(|route| route.wants_progress = true);
            self.queue_progress(&mut state);
        }
    }

    async fn send_requests(&self, mut sender: Sender) -> ! {
        loop {
            let Some(request) = lock(&self.state).take_request() else {
                self.has_requests.notified().await;
                continue;
            };
            let created_id = created_id(&request);

            // A request above `--max-send-bytes` is not sent.
            if let Err(status) = send_request(&mut sender, request).await
                && let Some(id) = created_id
            {
                let mut state = lock(&self.state);
                state.unanswered.pop_back();
                if let Some(route) = state.watches.get(&id) {
                    route.send(Err(End::Failed(status)));
                }
            }
        }
    }

    async fn route_responses(&self, context: &Context, mut source: Source<'_>) -> End {
        loop {
            match source.next().await {
                Ok(received) => lock(&self.state).route(context, received),
                Err(end) => return end,
            }
        }
    }
}

/// The watch that a request creates.
fn created_id(request: &RequestUnion) -> Option<i64> {
    match request {
        RequestUnion::CreateRequest(create) => Some(create.watch_id),
        _ => None,
    }
}

impl State {
    /// Takes the next request to send.
    fn take_request(&mut self) -> Option<RequestUnion> {
        let request = self.unsent.pop_front()?;
        self.unanswered.extend(created_id(&request));
        Some(request)
    }

    /// Removes a watch with its unsent requests, which would pile up uncharged while the member does not read.
    /// Returns whether the member may have the watch.
    fn remove(&mut self, id: i64) -> bool {
        self.unsent.retain(|request| created_id(request) != Some(id));
        let is_created = self.watches.remove(&id).is_some_and(|route| route.is_created);
        is_created || self.unanswered.contains(&id)
    }

    fn route(&mut self, context: &Context, received: Received) {
        let response = &received.response;
        if response.created {
            if let Some(route) = self.unanswered.pop_front().and_then(|id| self.watches.get_mut(&id)) {
                route.is_created = true;
                route.send(Ok(received));
            }
        } else if response.watch_id == NO_WATCHER {
            for route in self.watches.values_mut().filter(|route| route.is_created) {
                if std::mem::take(&mut route.wants_progress) {
                    route.send(Ok(received.copy_progress(context)));
                }
            }
        } else if let Some(route) = self.watches.get(&response.watch_id) {
            route.send(Ok(received));
        }
    }
}

/// One watch on the cluster. Dropping it cancels it.
pub(super) struct Watch<'m> {
    multiplexer: &'m Multiplexer,
    topic: &'m Topic,
    stream: Arc<SharedStream>,
    id: i64,
    responses: mpsc::UnboundedReceiver<Box<Result<Received, End>>>,
}

impl Watch<'_> {
    /// Waits for the next response. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<Received, End> {
        *self.responses.recv().await.expect("a watch has its route until it is dropped")
    }

    /// Repeats the create request. The member checks token and permission, reports its revision, and only then refuses
    /// the duplicate id. This needs no second watcher, no read and no quorum.
    pub(super) fn request_admission(&self) {
        self.stream.queue(&mut lock(&self.stream.state), self.topic.create_request(self.id, 0));
    }

    pub(super) fn request_progress(&self) {
        let mut state = lock(&self.stream.state);
        state.watches.entry(self.id).and_modify(|route| route.wants_progress = true);
        self.stream.queue_progress(&mut state);
    }
}

impl Drop for Watch<'_> {
    fn drop(&mut self) {
        let OpenStreams { by_identity, count } = &mut *lock(&self.multiplexer.open);
        let mut state = lock(&self.stream.state);
        let needs_cancel = state.remove(self.id);
        if !state.watches.is_empty() {
            if needs_cancel {
                let cancel = WatchCancelRequest { watch_id: self.id };
                self.stream.queue(&mut state, RequestUnion::CancelRequest(cancel));
            }
            return;
        }

        let streams = by_identity.get_mut(&self.topic.identity).expect("a stream with a watch is open");
        for (_, task) in streams.extract_if(.., |(stream, _)| Arc::ptr_eq(stream, &self.stream)) {
            task.abort();
            *count -= 1;
        }
        if streams.is_empty() {
            by_identity.remove(&self.topic.identity);
        }
    }
}

#[cfg(test)]
mod tests {
    use trilith_proto::etcdserverpb::WatchCreateRequest;

    use super::*;

    #[test]
    fn a_removed_watch_leaves_no_request_and_needs_a_cancel_only_if_one_was_sent() {
        let create =
            |watch_id| RequestUnion::CreateRequest(WatchCreateRequest { watch_id, ..Default::default() });
        let mut state = State { unsent: [1, 2, 3, 1].map(create).into(), ..State::default() };
        assert_eq!(state.take_request(), Some(create(1)));

        assert_eq!([1, 2].map(|id| state.remove(id)), [true, false]);
        assert_eq!(state.unsent, [create(3)]);
    }
}
