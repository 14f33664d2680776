//! The interface through which request handlers and the transport use the core.
//!
//! This file reads published state and never involves the core's task. `requests` sends work to that task, `leases`
//! has the calls that only the leader can serve, and `access` identifies and authorizes the caller. `repair` and
//! `startup_repair` serve damaged members, and `observe` begins the observation of a call.

mod access;
mod leases;
mod observe;
mod repair;
mod requests;
mod startup_repair;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use trilith_engine::{Reader, Root};
use trilith_proto::etcdserverpb::ResponseHeader;
use trilith_wal::Stats;

pub use self::requests::{OverQuota, WriteLimit};
use trilith_rpc::activity;
pub use trilith_rpc::activity::LastCaller;
use trilith_rpc::credentials::Caller;
use trilith_rpc::pool::{Pools, Reservation};
use trilith_rpc::response::Response;
use trilith_rpc::runtime::Runtime;
use trilith_state::apply::Outcome;
use trilith_state::apply::quota::Quota;
use trilith_telemetry::metrics::Metrics;
use trilith_watch::Hub;

use super::member_status::MemberStatus;
use super::relay;
use super::shared::{Shared, lock};

/// A cheap, thread-safe reference to a core, with the credentials of one caller.
///
/// Every request is made on that caller's behalf. A handle is anonymous unless it comes from [`Handle::called_by`].
#[derive(Debug, Clone)]
pub struct Handle {
    shared: Arc<Shared>,
    caller: Caller,
}

impl Handle {
    pub(super) fn new(shared: Arc<Shared>) -> Handle {
        Handle { shared, caller: Caller::default() }
    }

    /// Waits until the core has new input. Only the task that steps the core may call this.
    pub async fn woken(&self) {
        self.shared.inbox.notified().await;
    }

    /// Makes the calling thread an I/O thread, for as long as the future lives: its requests and their responses cross
    /// to and from the core in batches, and it distributes changes to watchers. The future never completes, and must
    /// stay on that thread.
    pub fn relay(&self) -> impl Future<Output = ()> + use<> {
        relay::run(Arc::clone(&self.shared))
    }

    /// Waits until the member has published its attributes to the cluster, and may serve requests.
    pub async fn ready(&self) -> bool {
        self.shared.ready.subscribe().wait_for(|ready| *ready).await.is_ok_and(|ready| *ready)
    }

    /// Whether [`Handle::ready`] would return at once.
    pub fn is_ready(&self) -> bool {
        self.shared.is_ready()
    }

    /// Waits until no leader has been known for three election timeouts.
    pub async fn leader_lost(&self) {
        // This cannot fail: the handle keeps the sender alive.
        let _ = self.shared.leader_is_lost.subscribe().wait_for(|lost| *lost).await;
    }

    /// Registers a function that returns how long a peer has been connected. Only the first call has an effect.
    pub fn set_peer_uptime(&self, uptime: impl Fn(u64) -> Option<Duration> + Send + Sync + 'static) {
        self.shared.connections.register(Box::new(uptime));
    }

    /// Records whether a peer has responded to the last request for damaged data. etcd never does.
    pub fn set_repair_support(&self, peer: u64, is_supported: bool) {
        let mut peers = lock(&self.shared.peers_without_repair);
        if is_supported {
            peers.remove(&peer);
        } else {
            peers.insert(peer);
        }
    }

    /// The latest published root.
    pub fn root(&self) -> Root {
        self.shared.reader.root()
    }

    /// A source of roots that stays valid when a snapshot replaces the store.
    pub fn reader(&self) -> Reader {
        self.shared.reader.clone()
    }

    /// The registry of watchers.
    pub fn hub(&self) -> Arc<Hub> {
        Arc::clone(&self.shared.hub)
    }

    /// The counters and histograms that `/metrics` shows.
    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.shared.metrics
    }

    /// The pools that bound the memory of clients.
    pub fn pools(&self) -> &Pools {
        &self.shared.pools
    }

    /// Waits until a client's hash may begin. Connections take turns.
    pub(crate) async fn turn_to_hash(&self) -> Reservation {
        self.shared.hashes.reserve(1).await
    }

    pub(crate) fn runtime(&self) -> &'static dyn Runtime {
        self.shared.runtime
    }

    /// The member's ids, raft position and store size.
    pub fn status(&self) -> MemberStatus {
        self.shared.member_status()
    }

    /// The term of the log's last entry; 0 if the log is empty.
    pub fn last_term(&self) -> u64 {
        self.shared.status.last_term()
    }

    /// Whether this process began as a founder, and has then received an earlier start of itself from a leader.
    /// This is known once the member is ready.
    pub(crate) fn is_refilled(&self) -> bool {
        self.shared.status.is_refilled()
    }

    /// The former name of [`Handle::status`].
    #[doc(hidden)]
    pub fn facts(&self) -> MemberStatus {
        self.status()
    }

    /// Whether this member has no vote.
    pub fn is_learner(&self) -> bool {
        self.shared.status.is_learner()
    }

    /// Each member's id and last replicated index. Empty unless this member leads.
    pub fn progress(&self) -> Vec<(u64, u64)> {
        lock(&self.shared.progress).clone()
    }

    /// A recent sample of the number of pending proposals, and of the log's counters.
    pub fn stats(&self) -> (usize, Stats) {
        lock(&self.shared.stats).clone()
    }

    /// Whether the disk is full, so that requests that need space are rejected.
    pub fn is_disk_full(&self) -> bool {
        self.shared.is_disk_full()
    }

    /// Waits until the store has allocated its whole reserve, and the disk has space beyond it.
    pub async fn spare_space(&self) {
        // The sender lives as long as this handle.
        let _ = self.shared.has_spare_space.subscribe().wait_for(|has_space| *has_space).await;
    }

    /// Whether requests that add data wait for the store to free space.
    pub fn awaits_space(&self) -> bool {
        *self.shared.awaits_space.borrow()
    }

    /// For the log and the store: a counter of finished writes if work waits for that file, and otherwise None. A
    /// counter that stands still shows a disk that hangs.
    pub fn disk_waits(&self) -> [Option<u64>; 2] {
        *lock(&self.shared.disk_waits)
    }

    /// Whether this member has no memory for further entries. A leader then delays the proposals of all members.
    pub fn is_at_entry_bound(&self) -> bool {
        self.shared.is_at_entry_bound.load(Ordering::Relaxed)
    }

    /// Whether this member is applying a long entry, such as the delete of a large range. Later entries wait for it.
    pub fn is_in_long_entry(&self) -> bool {
        self.shared.is_in_long_entry()
    }

    /// Whether the store can grow by `cost` bytes within its quota.
    pub fn has_room(&self, cost: u64) -> bool {
        let status = &self.shared.status;
        self.quota().with_earlier_size(status.earlier_size()).has_room(status.counted_size(), cost)
    }

    /// The core's time as of its last step.
    pub fn now(&self) -> Duration {
        self.shared.now()
    }

    /// [`Handle::now`] as Unix time.
    pub fn unix_seconds(&self) -> u64 {
        self.shared.unix_seconds()
    }

    /// A response header with the ids of this cluster and member. The audit log gets the revision too.
    pub fn header(&self, revision: i64, raft_term: u64) -> ResponseHeader {
        activity::note_revision(revision);
        self.shared.header(revision, raft_term)
    }

    /// Encodes a successful response.
    pub fn reply<M: prost::Message>(&self, message: &M) -> Outcome {
        Ok(Response::of(message))
    }

    /// How long a request may wait for the cluster.
    pub fn request_timeout(&self) -> Duration {
        self.shared.limits.request_timeout
    }

    /// Adapts a time limit to this member's election timeout: see [`trilith_rpc::runtime::peer_timeout`].
    pub fn peer_timeout(&self, default: Duration) -> Duration {
        trilith_rpc::runtime::peer_timeout(default, self.shared.limits.election_timeout)
    }

    /// The limit of the store's size: --quota-backend-bytes.
    pub fn quota(&self) -> Quota {
        self.shared.limits.quota
    }

    /// The most operations in a transaction: --max-txn-ops.
    pub fn max_txn_ops(&self) -> usize {
        self.shared.limits.max_txn_ops
    }

    /// The largest request that may enter the log: --max-request-bytes.
    pub fn max_request_bytes(&self) -> usize {
        self.shared.limits.max_request_bytes
    }

    /// A request that takes longer than this is logged: --warning-apply-duration.
    pub fn slow_apply(&self) -> Duration {
        self.shared.limits.slow_apply
    }

    /// --strict-reconfig-check: reject membership changes that put the quorum at risk.
    pub fn strict_reconfig_check(&self) -> bool {
        self.shared.limits.strict_reconfig_check
    }
}
