//! The peer transport. It implements etcd's rafthttp protocol, so Trilith and etcd members can form one cluster.
//!
//! ```text
//!               a member dials and reads              the dialed member writes
//! Dialer  <---- GET /raft/stream/msgapp/OWN_ID ----   StreamBody <-- Queue
//! Dialer  <---- GET /raft/stream/message/OWN_ID ---   StreamBody <-- Queue
//! Poster  ----- POST /raft, /raft/snapshot ------->   Port
//! ```
//!
//! [`Transport`] is the entry point: it serves the peer port, reads two streams from each member, and routes outgoing
//! messages. Its tasks may share the core's thread, because they do disk I/O and long work elsewhere.
//!
//! Sending never blocks. Queues are bounded: a message that does not fit is dropped and reported, and raft
//! retransmits. Heartbeats and votes never queue behind entries or snapshots. A stalled or misbehaving peer affects
//! only its own connection. The core interprets the messages ([`Sink`]).
//!
//! `transfer/` moves a whole store between two members. `snapshot/` uses it for raft's snapshots, and `repair/` for a
//! member whose data directory is damaged.
//!
//! The transport and the core share only a bounded inbox and `Core::take_outgoing`, so a test can play the network.
//! Time limits are stated for the default `--election-timeout`, and grow with a longer one: each second counts as one
//! election timeout, up to five. `--raft-read-timeout` and `--raft-write-timeout` are raised to one election timeout.
//!
//! # Invariants
//!
//! - The core gets only messages that are addressed to this member, and whose sender is neither removed nor known to
//!   belong to another incarnation of the cluster.
//! - A message is queued only for the member that it names. It may be lost or overtaken. It may also be repeated,
//!   unless it is a proposal.
//! - A snapshot message travels only with its database. It never enters a queue, and the core installs one at a time.
//! - A peer has at most one open queue for each kind of stream. The msgapp stream carries only appends.
//! - Each other member has at most one pipeline. This member has none, and a stopped transport starts none.
//!
//! Whatever a peer sends is outside input, and at worst an error. Assertions cover only this process's own state.

pub mod codec;
mod dial;
mod digest;
mod fetch;
mod handover;
mod headers;
mod lease_batch;
mod lease_calls;
mod lease_queue;
mod link;
mod local;
mod pipeline;
mod port;
mod probe;
pub(crate) mod progress;
mod queue;
mod registry;
mod repair;
mod report;
mod resign;
mod response;
mod route;
mod snapshot;
mod stream;
mod transfer;
mod transport;
mod trial;
pub mod versions;
mod waiting;

use std::future::Future;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use trilith_disk::{Disk, RealDisk};
use trilith_member::core::{Handle, PeerEvent, QueueFull};
use trilith_net::http::client::IO_TIMEOUT;
use trilith_net::tls::Connector;
use trilith_proto::etcdserverpb::{HashKvResponse, LeaseTimeToLiveResponse};
use trilith_proto::raftpb::Message;
use trilith_rpc::status::Status;
use trilith_state::apply::command::KINDS;
use trilith_state::apply::members::Member;
use trilith_telemetry::metrics::Metrics;

use versions::Versions;

pub use fetch::{HashHeader, HashKv, fetch_downgrade_enabled, fetch_hash_kv, fetch_members, fetch_version};
pub use port::Listener;
pub(crate) use repair::StartupRepairClient;
pub use transport::Transport;
pub use trilith_net::http::client::RequestError as PeerError;
pub(crate) use waiting::REPAIRING;

/// The id and addresses of a member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Remote {
    /// The member's raft id.
    pub id: u64,
    /// Peer URLs. The transport uses one until it fails, and then the next.
    pub urls: Vec<String>,
}

/// The transport's configuration.
#[derive(Debug, Clone)]
pub struct Options {
    /// Id of this member.
    pub member_id: u64,
    /// Id of the cluster.
    pub cluster_id: u64,
    /// --initial-advertise-peer-urls: sent with each request, for peers that do not know this member yet.
    pub advertise_urls: Vec<String>,
    /// --election-timeout. The dial timeout is one second longer.
    pub election: Duration,
    /// --raft-read-timeout: how long a read may wait for data.
    pub read_timeout: Duration,
    /// --raft-write-timeout: how long a write may make no progress.
    pub write_timeout: Duration,
    /// Where snapshots from the leader are stored, as `INDEX16HEX.snap.db`.
    pub snap_dir: PathBuf,
    /// The disk that holds `snap_dir`.
    pub disk: Arc<dyn Disk>,
    /// Opens connections to peers.
    pub dialer: Connector,
    /// The member's metrics.
    pub metrics: Arc<Metrics>,
}

impl Options {
    /// Defaults: etcd's timeouts, the real disk and no client certificate.
    pub fn new(member_id: u64, cluster_id: u64, advertise_urls: Vec<String>, snap_dir: PathBuf) -> Options {
        Options {
            member_id,
            cluster_id,
            advertise_urls,
            election: Duration::from_millis(1000),
            read_timeout: IO_TIMEOUT,
            write_timeout: IO_TIMEOUT,
            snap_dir,
            disk: Arc::new(RealDisk),
            dialer: Connector::default(),
            metrics: Arc::new(Metrics::new(KINDS)),
        }
    }
}

/// A boxed future.
pub type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// The transport's interface to the local member. Implemented by [`trilith_member::core::Handle`] and by tests.
pub trait Sink: Send + Sync + 'static {
    /// Delivers a peer's message, or the outcome of a send.
    ///
    /// # Errors
    /// `QueueFull` if the inbox is full. The event is dropped.
    fn event(&self, event: PeerEvent) -> Result<(), QueueFull>;
    /// Installs a snapshot whose database is on disk. Completes when the new store is built or is not needed.
    fn install_snapshot(&self, message: Message) -> BoxFuture<Result<(), Status>>;
    /// Records whether a member that opens a stream runs an older Trilith build.
    fn older_build(&self, member: u64, older: bool);
    /// The member itself, which serves the repair of a damaged peer.
    fn local_member(&self) -> Option<&Handle> {
        None
    }
    /// Whether writes lack the disk space that old roots pin.
    fn needs_pinned_space(&self) -> bool {
        self.local_member().is_some_and(|member| member.pools().budget().readers_block_writes())
    }
    /// How often the member has told its readers to release their roots, because its changes do not fit.
    fn reader_evictions(&self) -> usize {
        self.local_member().map_or(0, |member| member.pools().budget().reader_evictions())
    }
    /// All members.
    fn members(&self) -> Result<Vec<Member>, Status>;
    /// The versions of this member and its cluster.
    fn versions(&self) -> Result<Versions, Status>;
    /// Renews a lease locally. Returns its TTL in seconds, or 0 if it does not exist.
    fn renew(&self, lease: i64) -> BoxFuture<Result<i64, Status>>;
    /// Returns a lease's remaining TTL and optionally its keys, or `None` if it does not exist.
    fn lease(&self, id: i64, keys: bool) -> BoxFuture<Result<Option<LeaseTimeToLiveResponse>, Status>>;
    /// Hashes the key-value store at a revision, for a peer's corruption check.
    fn hash_kv(&self, revision: i64) -> BoxFuture<Result<HashKvResponse, Status>>;
    /// Answers the request of a member that repairs its store.
    fn repair(&self, from: u64, request: Bytes) -> BoxFuture<Result<Bytes, Status>>;
    /// Promotes a learner, as the leader, with the caller's `token`. Returns the new member list.
    fn promote(&self, id: u64, token: Option<String>) -> BoxFuture<Result<Vec<Member>, Status>>;
    /// Whether a downgrade is in progress. The read is linearizable.
    fn downgrade_enabled(&self) -> BoxFuture<Result<bool, Status>>;
}
