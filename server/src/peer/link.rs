//! State shared by the transport's tasks: [`Link`] for the whole transport, and a [`Peer`] for each other member.

use std::collections::HashSet;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, Request};
use tokio::sync::{Mutex as AsyncMutex, Semaphore};
use tokio::time::Instant;
use trilith_member::core::PeerEvent;
use trilith_member::incarnation::{Conflict, Greeting, Incarnation};
use trilith_member::priority::Policy;
use trilith_membership::poll::{GREETING_HEADER, greeting_in};
use trilith_net::http::client::{IO_TIMEOUT, Pool, call};
use trilith_proto::ETCD_VERSION;
use trilith_proto::raftpb::{Message, MessageType};
use trilith_rpc::runtime::peer_timeout;
use trilith_telemetry::metrics::PeerMetrics;

use super::codec::Kind;
use super::headers::{
    CLUSTER_ID, MIN_CLUSTER_VERSION, MIN_CLUSTER_VERSION_HEADER, PEER_URLS, SERVER_FROM,
    SERVER_VERSION_HEADER,
};
use super::lease_queue::LeaseQueue;
use super::queue::{PushError, Queue};
use super::transfer::{StoreReceiver, StoreSender};
use super::{Options, PeerError, Sink};

/// Capacity of each lane of a stream's queue.
pub(super) const STREAM_QUEUE_MESSAGES: usize = 4096;
/// Capacity of each lane of the pipeline's queue.
const PIPELINE_QUEUE_MESSAGES: usize = 64;
/// etcd's limit on concurrent outgoing snapshots.
const OUTGOING_SNAPSHOTS_MAX: usize = 16;
/// Room for two messages of the maximum size. A quarter of the memory is the limit if that is less.
const BODY_BUDGET_BYTES: usize = 1 << 30;
/// Each incoming snapshot occupies a blocking thread.
const INCOMING_SNAPSHOTS_MAX: usize = 4;
/// Limits a response that holds a few numbers or words.
pub(super) const SHORT_RESPONSE_BYTES_MAX: usize = 1 << 10;
/// Rate limit for logging rejected messages, which may arrive with every heartbeat.
const REJECTION_LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Options, request headers and limits for the whole transport.
pub(super) struct Link {
    pub(super) options: Options,
    pub(super) sink: Arc<dyn Sink>,
    pub(super) incarnation: Option<Arc<Incarnation>>,
    headers: HeaderMap,
    policy: Mutex<Policy>,
    removed: Mutex<HashSet<u64>>,
    /// Rejected messages are not logged before this time.
    quiet_until: Mutex<Option<Instant>>,
    /// Limits outgoing snapshots.
    pub(super) sending: Arc<Semaphore>,
    /// Limits incoming snapshots.
    pub(super) receiving: Semaphore,
    /// Held while the core builds a store from a snapshot.
    pub(super) installing: Arc<AsyncMutex<()>>,
    /// Writes the databases of incoming snapshots.
    pub(super) receiver: StoreReceiver,
    /// Connections for probes, and for requests other than lease calls.
    pub(super) pool: Pool,
    pub(super) leases: LeaseQueue,
    /// Limits the total bytes of request bodies being received.
    pub(super) body_budget: Semaphore,
}

/// Why a message is rejected before it reaches raft.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum Rejected {
    #[error("cannot process message from removed member")]
    Removed,
    #[error("cannot process message to mismatch member")]
    Mismatch,
}

impl Link {
    /// Advertised URLs that are not a valid header value are omitted. Peers then learn them from the membership.
    pub(super) fn new(options: Options, sink: Arc<dyn Sink>, incarnation: Option<Arc<Incarnation>>) -> Link {
        let mut headers = HeaderMap::new();
        for (name, value) in [
            (SERVER_FROM, format!("{:x}", options.member_id)),
            (SERVER_VERSION_HEADER, ETCD_VERSION.to_owned()),
            (MIN_CLUSTER_VERSION_HEADER, MIN_CLUSTER_VERSION.to_owned()),
            (CLUSTER_ID, format!("{:x}", options.cluster_id)),
            (PEER_URLS, options.advertise_urls.join(",")),
        ] {
            if let Ok(value) = HeaderValue::from_str(&value) {
                headers.insert(name, value);
            }
        }

        let (sending, receiving) =
            (Arc::new(Semaphore::new(OUTGOING_SNAPSHOTS_MAX)), Semaphore::new(INCOMING_SNAPSHOTS_MAX));
        let body_budget = Semaphore::new(BODY_BUDGET_BYTES.min(trilith_process::memory::usable() / 4));
        let syncs = options.metrics.received_snapshot_syncs.clone();
        let receiver =
            StoreReceiver::open(options.disk.clone(), options.snap_dir.clone(), options.read_timeout, syncs);

        Link {
            policy: Mutex::new(Policy::new(options.member_id)),
            options,
            sink,
            incarnation,
            headers,
            removed: Mutex::default(),
            quiet_until: Mutex::default(),
            sending,
            receiving,
            body_budget,
            installing: Arc::default(),
            receiver,
            pool: Pool::default(),
            leases: LeaseQueue::new(),
        }
    }

    /// Replaces the set of removed members.
    pub(super) fn set_removed(&self, removed: HashSet<u64>) {
        *locked(&self.removed) = removed;
    }

    pub(super) fn is_removed(&self, id: u64) -> bool {
        locked(&self.removed).contains(&id)
    }

    /// Rejects a message from a removed member or for another member. Logging is rate limited.
    pub(super) fn check(&self, message: &Message) -> Result<(), Rejected> {
        let (from, to, local_id) = (message.from(), message.to(), self.options.member_id);
        let error = if self.is_removed(from) {
            Rejected::Removed
        } else if to != local_id {
            Rejected::Mismatch
        } else {
            return Ok(());
        };

        let now = Instant::now();
        let mut quiet_until = locked(&self.quiet_until);
        if quiet_until.is_none_or(|until| now >= until) {
            *quiet_until = Some(now + REJECTION_LOG_INTERVAL);
            let local_id = format!("{local_id:x}");
            match error {
                Rejected::Removed => log::warn!(
                    "local-member-id" = local_id.as_str(), "removed-member-id" = format!("{from:x}").as_str();
                    "rejected Raft message from removed member"
                ),
                Rejected::Mismatch => log::warn!(
                    "local-member-id" = local_id.as_str(), "mismatch-member-id" = format!("{to:x}").as_str(),
                    "remote-peer-id" = format!("{from:x}").as_str();
                    "rejected Raft message to mismatch member: its peer URL leads to this member; \
                     check the URLs with 'etcdctl member list'"
                ),
            }
        }
        Err(error)
    }

    /// Passes a stream's message to the core. Drops rejected messages, and snapshots, which lack their database here.
    pub(super) fn deliver(&self, message: Message) {
        if self.check(&message).is_err() {
            return;
        }
        if message.r#type() == MessageType::MsgSnap {
            let from = format!("{:x}", message.from());
            log::warn!("remote-peer-id" = from.as_str();
                "dropped a snapshot message from a peer: it has no database attached");
            return;
        }
        self.notify(PeerEvent::Message(message));
    }

    /// Starts a request with the rafthttp headers.
    pub(super) fn request(&self, method: Method, path: &str) -> http::request::Builder {
        let mut builder = Request::builder().method(method).uri(path);
        if let Some(headers) = builder.headers_mut() {
            *headers = self.headers.clone();
        }
        match &self.incarnation {
            Some(own) => builder.header(GREETING_HEADER, own.greeting().encode()),
            None => builder,
        }
    }

    /// Sends a request without a body on a new connection. `limit` is for the default election timeout.
    pub(super) async fn ask(
        &self,
        url: &str,
        method: Method,
        path: &str,
        limit: Duration,
    ) -> Result<Bytes, PeerError> {
        let (head, limit) = (self.request(method, path), self.timeout(limit));
        Ok(call(&self.options.dialer, url, head, Bytes::new(), limit, SHORT_RESPONSE_BYTES_MAX).await?.1)
    }

    /// This member's incarnation and the one that a peer names in its headers. None if either is missing.
    fn incarnations(&self, headers: &HeaderMap) -> Option<(&Arc<Incarnation>, Greeting)> {
        Some((self.incarnation.as_ref()?, greeting_in(headers)?))
    }

    /// Checks the incarnation of a sender with this cluster's id, which need not be a member.
    pub(super) fn check_incarnation(&self, headers: &HeaderMap) -> Result<(), Conflict> {
        self.incarnations(headers).map_or(Ok(()), |(own, greeting)| own.check(&greeting))
    }

    /// Must succeed before any raft message of the request or stream with these headers is passed on.
    pub(super) fn accept_incarnation(&self, headers: &HeaderMap) -> Result<(), Conflict> {
        self.incarnations(headers).map_or(Ok(()), |(own, greeting)| own.accept(&greeting))
    }

    /// Adapts a time limit to the election timeout.
    pub(super) fn timeout(&self, default: Duration) -> Duration {
        peer_timeout(default, self.options.election)
    }

    /// What this member knows about where the leader should be.
    pub(super) fn policy(&self) -> MutexGuard<'_, Policy> {
        self.policy.lock().expect("no holder of this lock panics")
    }

    /// etcd's dial timeout.
    pub(super) fn dial_timeout(&self) -> Duration {
        Duration::from_secs(1) + self.options.election
    }

    /// Sends an event to the core, or drops it if the inbox is full. Raft retransmits.
    pub(super) fn notify(&self, event: PeerEvent) {
        if self.sink.event(event).is_err() {
            log::debug!("dropped a peer event: the core's inbox is full");
        }
    }

    pub(super) fn unreachable(&self, id: u64) {
        self.notify(PeerEvent::Unreachable(id));
    }
}

/// A peer's URLs and the one in use.
#[derive(Debug)]
struct Urls {
    all: Vec<String>,
    picked: usize,
}

/// Another member: its URLs, its liveness and its send queues.
#[derive(Debug)]
pub(super) struct Peer {
    pub(super) id: u64,
    urls: Mutex<Urls>,
    active_since: Mutex<Option<Instant>>,
    /// Why the peer is inactive.
    last_failure: Mutex<Option<String>>,
    /// When the peer last sent a raft message in a request of its own, instead of on a stream.
    last_post: Mutex<Option<Instant>>,
    /// The queue of each stream that the peer has open, indexed by [`Kind`].
    streams: Mutex<[Option<Arc<Queue>>; 2]>,
    /// The store that the peer is fetching for its repair at startup, kept so that the peer can resume.
    store_sender: Mutex<Option<StoreSender>>,
    pub(super) pipeline: Queue,
    pub(super) metrics: PeerMetrics,
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no holder of this lock panics")
}

impl Peer {
    pub(super) fn new(id: u64, urls: Vec<String>, metrics: PeerMetrics) -> Peer {
        Peer {
            id,
            urls: Mutex::new(Urls { all: urls, picked: 0 }),
            active_since: Mutex::default(),
            last_failure: Mutex::default(),
            last_post: Mutex::default(),
            streams: Mutex::default(),
            store_sender: Mutex::default(),
            pipeline: Queue::new(PIPELINE_QUEUE_MESSAGES),
            metrics,
        }
    }

    /// The URL to dial. Empty if the member has none, which makes the dial fail.
    pub(super) fn url(&self) -> String {
        let urls = locked(&self.urls);
        urls.all.get(urls.picked).cloned().unwrap_or_default()
    }

    /// Switches to the next URL if `url` is still the current one.
    pub(super) fn failed(&self, url: &str) {
        let mut urls = locked(&self.urls);
        if urls.all.get(urls.picked).is_some_and(|picked| picked == url) {
            urls.picked = (urls.picked + 1) % urls.all.len();
        }
    }

    pub(super) fn set_urls(&self, all: Vec<String>) {
        let mut urls = locked(&self.urls);
        if urls.all != all {
            *urls = Urls { all, picked: 0 };
        }
    }

    pub(super) fn active_since(&self) -> Option<Instant> {
        *locked(&self.active_since)
    }

    /// The latest error of an inactive peer.
    pub(super) fn last_failure(&self) -> Option<String> {
        locked(&self.last_failure).clone()
    }

    pub(super) fn record_post(&self) {
        *locked(&self.last_post) = Some(Instant::now());
    }

    pub(super) fn has_just_posted(&self) -> bool {
        locked(&self.last_post).is_some_and(|posted| posted.elapsed() < IO_TIMEOUT)
    }

    /// Marks the peer active after successful I/O.
    pub(super) fn activate(&self) {
        let mut since = locked(&self.active_since);
        if since.is_none() {
            *since = Some(Instant::now());
            *locked(&self.last_failure) = None;
            self.metrics.active.set(1);
            log::info!("peer-id" = format!("{:x}", self.id).as_str(); "peer became active");
        }
    }

    /// Marks the peer inactive. `action` and `source` fill in etcd's log message.
    pub(super) fn deactivate(&self, action: &str, source: &str, error: &dyn std::fmt::Display) {
        let id = format!("{:x}", self.id);
        let text = format!("failed to {action} {id} on {source} ({error})");
        *locked(&self.last_failure) = Some(error.to_string());
        if locked(&self.active_since).take().is_some() {
            self.metrics.active.set(0);
            self.metrics.disconnected.inc();
            log::warn!("peer-id" = id.as_str(), error = text.as_str();
                "peer became inactive (message send to peer failed)");
        } else {
            log::debug!("peer-id" = id.as_str(), error = text.as_str(); "peer deactivated again");
        }
    }

    /// Installs the queue of a new stream and closes the previous one. Returns whether that dropped any messages.
    pub(super) fn attach(&self, kind: Kind, queue: Arc<Queue>) -> bool {
        // A member that opens a stream has finished any repair at startup.
        self.set_store_sender(None);

        let former = locked(&self.streams)[kind as usize].replace(queue);
        former.is_some_and(|former| former.close())
    }

    /// Removes the queue of a closed stream, unless a newer one has replaced it.
    pub(super) fn detach(&self, kind: Kind, queue: &Arc<Queue>) {
        let mut streams = locked(&self.streams);
        let slot = &mut streams[kind as usize];
        if slot.as_ref().is_some_and(|current| Arc::ptr_eq(current, queue)) {
            *slot = None;
        }
    }

    /// Ends a stream, if it is open. The peer then dials again.
    pub(super) fn close_stream(&self, kind: Kind) {
        if let Some(queue) = locked(&self.streams)[kind as usize].take() {
            queue.close();
        }
    }

    /// Whether the peer has both streams open.
    pub(super) fn has_streams(&self) -> bool {
        locked(&self.streams).iter().all(Option::is_some)
    }

    /// Whether the peer has a stream open, which only a running member does.
    pub(super) fn has_any_stream(&self) -> bool {
        locked(&self.streams).iter().any(Option::is_some)
    }

    pub(super) fn store_sender(&self) -> Option<StoreSender> {
        locked(&self.store_sender).clone()
    }

    /// Replaces the transfer that the peer can resume. The previous one releases its root when its response ends.
    pub(super) fn set_store_sender(&self, sender: Option<StoreSender>) {
        *locked(&self.store_sender) = sender;
    }

    /// Closes all send queues, and gives up an interrupted transfer.
    pub(super) fn close(&self) {
        self.set_store_sender(None);
        for queue in locked(&self.streams).iter_mut().filter_map(Option::take) {
            queue.close();
        }
        self.pipeline.close();
    }

    /// Queues a message on the first open route: the msgapp stream (appends only), the message stream, or the
    /// pipeline. Returns false if that queue is full.
    pub(super) fn send(&self, message: Message) -> bool {
        assert_eq!(message.to(), self.id, "a message is queued for the member that it names");
        assert_ne!(message.r#type(), MessageType::MsgSnap, "a snapshot travels only with its database");

        let appends = message.r#type() == MessageType::MsgApp;
        let mut message = Box::new(message);
        for kind in Kind::ALL {
            if kind == Kind::MsgApp && !appends {
                continue;
            }
            let Some(queue) = locked(&self.streams)[kind as usize].clone() else { continue };
            match queue.push(*message) {
                Ok(()) => return true,
                Err(PushError::Full) => return false,
                Err(PushError::Closed(back)) => message = back,
            }
        }
        self.pipeline.push(*message).is_ok()
    }
}
