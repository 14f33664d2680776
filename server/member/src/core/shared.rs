//! The state that the core shares with its handles.
//!
//! No access waits for a step of the core: every field is immutable, atomic, or behind a briefly held lock.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use tokio::sync::watch;
use trilith_engine::Reader;
use trilith_proto::etcdserverpb::ResponseHeader;
use trilith_rpc::activity::Activity;
use trilith_rpc::page_turns::PageTurns;
use trilith_rpc::pool::{Pool, Pools, Reservation};
use trilith_rpc::runtime::Runtime;
use trilith_state::apply::auth::{AuthStatus, PermissionCache};
use trilith_state::apply::quota::Quota;
use trilith_state::auth::Logins;
use trilith_state::lease::Lessor;
use trilith_telemetry::metrics::Metrics;
use trilith_wal::Stats;
use trilith_watch::Hub;

use super::inbox::Inbox;
use super::member_status::{AtomicStatus, MemberStatus};
use super::timer::Timer;
use super::write_limits::WriteLimits;
use crate::config::Config;
use crate::responses::Mailbox;
use crate::start::Ids;

/// The log is one queue, so a small write waits for all large ones in flight. This much fills a follower's window.
const LARGE_WRITES_BYTES_MAX: usize = 4 << 20;
/// The hashes that clients may have in progress. Each pins a root, and more would only share the same processors.
const HASHES_MAX: usize = 4;

/// The alignment keeps the reference count, which every request changes, off the cache lines that the core reads.
#[derive(Debug)]
#[repr(align(128))]
pub(super) struct Shared {
    pub(super) ids: Ids,
    pub(super) limits: Limits,
    pub(super) runtime: &'static dyn Runtime,
    pub(super) metrics: Arc<Metrics>,
    pub(super) activity: Arc<Activity>,
    pub(super) pools: Pools,
    start_unix_ms: u64,

    // Written by handles too.
    pub(super) inbox: Inbox,
    /// The mailboxes of the I/O threads.
    pub(super) relays: Mutex<Vec<Arc<Mailbox>>>,
    /// Large writes, from their submission until they are applied.
    pub(super) large_writes: Arc<Pool>,
    /// For the pages that writes load before they are proposed.
    pub(super) page_turns: PageTurns,
    /// Counts the hashes in progress.
    pub(super) hashes: Arc<Pool>,
    pub(super) lessor: Mutex<Lessor>,
    lease_memory: Mutex<Reservation>,
    pub(super) write_limits: Mutex<WriteLimits>,
    pub(super) hub: Arc<Hub>,
    pub(super) logins: Logins,
    /// Limits the warnings about refused tokens, for each reason.
    pub(super) token_warnings: Mutex<BTreeMap<&'static str, Timer>>,
    /// The merged permissions of users who have read recently.
    pub(super) rights: Mutex<PermissionCache>,
    pub(super) connections: Connections,
    /// See `Handle::set_repair_support`.
    pub(super) peers_without_repair: Mutex<BTreeSet<u64>>,
    last_request_id: Isolated<AtomicU64>,

    // Written by the core only.
    pub(super) reader: Reader,
    pub(super) status: AtomicStatus,
    /// On the leader: each member's id and last replicated index.
    pub(super) progress: Mutex<Vec<(u64, u64)>>,
    /// A recent sample of the number of pending proposals, and of the log's counters.
    pub(super) stats: Mutex<(usize, Stats)>,
    /// See `Handle::disk_waits`.
    pub(super) disk_waits: Mutex<[Option<u64>; 2]>,
    /// See `Handle::is_at_entry_bound`.
    pub(super) is_at_entry_bound: AtomicBool,
    pub(super) ready: watch::Sender<bool>,
    pub(super) leader_is_lost: watch::Sender<bool>,
    pub(super) fast_quorum: AtomicBool,
    /// Whether this member leads, and has announced entries that it has not applied.
    pub(super) may_trail_followers: AtomicBool,
    reads_are_local: AtomicBool,
    disk_full: AtomicBool,
    /// Whether requests that need space wait for the store to free some.
    pub(super) awaits_space: watch::Sender<bool>,
    /// Whether a snapshot has begun to arrive since the core last looked.
    pub(super) expects_snapshot: AtomicBool,
    /// The index of the last snapshot that did not fit on the disk, or 0.
    pub(super) unfit_snapshot: AtomicU64,
    /// Whether the store's reserve is complete, with space to spare.
    pub(super) has_spare_space: watch::Sender<bool>,
    damaged: AtomicBool,
    in_long_entry: AtomicBool,
    now_nanos: AtomicU64,
    resumed_at_nanos: AtomicU64,
    auth_revision: AtomicU64,
}

/// A value with cache lines of its own, so that changing it does not slow down the readers of its neighbours.
#[derive(Debug)]
#[repr(align(128))]
struct Isolated<T>(T);

/// The part of the configuration that request handlers need.
#[derive(Debug)]
pub(super) struct Limits {
    pub(super) max_request_bytes: usize,
    pub(super) max_txn_ops: usize,
    pub(super) slow_apply: Duration,
    pub(super) strict_reconfig_check: bool,
    pub(super) quota: Quota,
    pub(super) request_timeout: Duration,
    pub(super) election_timeout: Duration,
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no holder of this lock panics")
}

impl Shared {
    pub(super) fn new(config: &Config, ids: Ids, reader: Reader, lessor: Lessor) -> Shared {
        let logins = Logins::new(config.auth.clone(), config.runtime);
        logins.tokens.charge_to(&config.pools.connections);

        Shared {
            ids,
            limits: Limits {
                max_request_bytes: config.max_request_bytes,
                max_txn_ops: config.max_txn_ops,
                slow_apply: config.slow_apply,
                strict_reconfig_check: config.strict_reconfig_check,
                quota: config.quota,
                request_timeout: config.request_timeout(),
                election_timeout: config.election,
            },
            runtime: config.runtime,
            metrics: Arc::clone(&config.metrics),
            activity: Arc::clone(&config.activity),
            pools: config.pools.clone(),
            start_unix_ms: config.unix_ms,
            inbox: Inbox::default(),
            relays: Mutex::default(),
            large_writes: Pool::new(LARGE_WRITES_BYTES_MAX),
            page_turns: PageTurns::default(),
            hashes: Pool::new(HASHES_MAX),
            lessor: Mutex::new(lessor),
            lease_memory: Mutex::new(config.pools.connections.charge(0)),
            write_limits: Mutex::default(),
            hub: Hub::new(reader.clone(), config.runtime, Arc::clone(config.pools.budget())),
            logins,
            token_warnings: Mutex::default(),
            rights: Mutex::default(),
            connections: Connections::default(),
            peers_without_repair: Mutex::default(),
            last_request_id: Isolated(AtomicU64::new(first_request_id(ids.member_id, config.start_id()))),
            reader,
            status: AtomicStatus::default(),
            progress: Mutex::default(),
            stats: Mutex::default(),
            disk_waits: Mutex::default(),
            is_at_entry_bound: AtomicBool::new(false),
            ready: watch::Sender::new(false),
            leader_is_lost: watch::Sender::new(false),
            fast_quorum: AtomicBool::new(true),
            may_trail_followers: AtomicBool::new(false),
            reads_are_local: AtomicBool::new(false),
            disk_full: AtomicBool::new(false),
            awaits_space: watch::Sender::new(false),
            expects_snapshot: AtomicBool::new(false),
            unfit_snapshot: AtomicU64::new(0),
            has_spare_space: watch::Sender::new(false),
            damaged: AtomicBool::new(false),
            in_long_entry: AtomicBool::new(false),
            now_nanos: AtomicU64::new(0),
            resumed_at_nanos: AtomicU64::new(0),
            auth_revision: AtomicU64::new(0),
        }
    }

    /// Rejects all further proposals and linearizable reads.
    pub(super) fn close(&self) {
        self.inbox.close();
        self.awaits_space.send_replace(false);
        self.reads_are_local.store(false, Ordering::Release);
    }

    pub(super) fn limit_large_writes(&self, bytes_max: usize) {
        let limit = bytes_max.min(LARGE_WRITES_BYTES_MAX);
        if self.large_writes.limit() != limit {
            self.large_writes.set_limit(limit);
        }
    }

    pub(super) fn set_now(&self, now: Duration) {
        self.now_nanos.store(now.as_nanos() as u64, Ordering::Relaxed);
    }

    /// The core's time as of its last step.
    pub(super) fn now(&self) -> Duration {
        Duration::from_nanos(self.now_nanos.load(Ordering::Relaxed))
    }

    pub(super) fn set_resumed_at(&self, now: Duration) {
        self.resumed_at_nanos.store(now.as_nanos() as u64, Ordering::Relaxed);
    }

    /// The time of the last step that has followed a pause.
    pub(super) fn resumed_at(&self) -> Duration {
        Duration::from_nanos(self.resumed_at_nanos.load(Ordering::Relaxed))
    }

    pub(super) fn unix_seconds(&self) -> u64 {
        (self.start_unix_ms + self.now().as_millis() as u64) / 1000
    }

    pub(super) fn next_request_id(&self) -> u64 {
        self.last_request_id.0.fetch_add(1, Ordering::Relaxed).wrapping_add(1)
    }

    pub(super) fn lessor(&self) -> MutexGuard<'_, Lessor> {
        lock(&self.lessor)
    }

    /// Updates the charge for the leases. Returns whether there may be another one.
    pub(super) fn charge_leases(&self) -> bool {
        let count = self.lessor().count();
        self.pools.charge_leases(&mut lock(&self.lease_memory), count);
        count < self.pools.leases_max()
    }

    pub(super) fn header(&self, revision: i64, raft_term: u64) -> ResponseHeader {
        ResponseHeader { cluster_id: self.ids.cluster_id, member_id: self.ids.member_id, revision, raft_term }
    }

    /// Publishes the result of a step.
    ///
    /// `leader_is_lost` ends streams that require a leader. It is cleared before a new leader is published, and
    /// readers check the leader first. So a stream accepted under a leader never ends because of an earlier loss.
    pub(super) fn publish_status(&self, status: &MemberStatus, reads_are_local: bool, leader_is_lost: bool) {
        self.leader_is_lost
            .send_if_modified(|lost| std::mem::replace(lost, leader_is_lost) != leader_is_lost);
        self.status.store(status);
        self.reads_are_local.store(reads_are_local, Ordering::Release);
    }

    pub(super) fn member_status(&self) -> MemberStatus {
        self.status.load(self.ids.cluster_id, self.ids.member_id)
    }

    pub(super) fn reads_are_local(&self) -> bool {
        self.reads_are_local.load(Ordering::Acquire)
    }

    /// Call this before publishing the matching root, so that no read can bypass authentication.
    pub(super) fn set_auth(&self, switch: AuthStatus) {
        let revision = if switch.enabled { switch.revision } else { 0 };
        self.auth_revision.store(revision, Ordering::Release);
    }

    /// 0 while authentication is disabled.
    pub(super) fn auth_revision(&self) -> u64 {
        self.auth_revision.load(Ordering::Acquire)
    }

    pub(super) fn set_disk_full(&self, is_full: bool) {
        self.disk_full.store(is_full, Ordering::Release);
    }

    pub(super) fn is_disk_full(&self) -> bool {
        self.disk_full.load(Ordering::Acquire)
    }

    pub(super) fn set_damaged(&self, is_damaged: bool) {
        self.damaged.store(is_damaged, Ordering::Release);
    }

    pub(super) fn is_damaged(&self) -> bool {
        self.damaged.load(Ordering::Acquire)
    }

    pub(super) fn set_in_long_entry(&self, is_in_long_entry: bool) {
        self.in_long_entry.store(is_in_long_entry, Ordering::Release);
    }

    pub(super) fn is_in_long_entry(&self) -> bool {
        self.in_long_entry.load(Ordering::Acquire)
    }

    pub(super) fn is_ready(&self) -> bool {
        *self.ready.borrow()
    }
}

/// Returns how long the connection to a peer has worked without a failure, or None if it is down.
type Uptime = Box<dyn Fn(u64) -> Option<Duration> + Send + Sync>;

/// The transport's view of the peer connections. Without a transport, all peers count as connected.
#[derive(Default)]
pub(super) struct Connections(OnceLock<Uptime>);

impl Connections {
    pub(super) fn register(&self, uptime: Uptime) {
        self.0.get_or_init(|| uptime);
    }

    pub(super) fn is_up(&self, peer: u64) -> bool {
        self.is_up_for(peer, Duration::ZERO)
    }

    pub(super) fn is_up_for(&self, peer: u64, time: Duration) -> bool {
        self.0.get().is_none_or(|uptime| uptime(peer).is_some_and(|uptime| uptime > time))
    }
}

impl fmt::Debug for Connections {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connections").finish_non_exhaustive()
    }
}

/// A request id consists of 16 bits of the member id and a 48-bit counter that starts at a random value.
///
/// etcd starts the counter from the wall clock. A clock that was set back then repeats ids, and an entry from before
/// the restart can complete a request that was never executed.
fn first_request_id(member_id: u64, seed: u64) -> u64 {
    const COUNTER_BITS: u32 = 48;
    // The finalizer of SplitMix64.
    let mixed = (seed ^ (seed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    // The counter's top bit starts at zero, which leaves room to count.
    (member_id << COUNTER_BITS) | (mixed ^ (mixed >> 31)) >> (u64::BITS - COUNTER_BITS + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn i2_request_ids_differ_between_members_and_restarts() {
        let ids = [0, 1, 1 << 47, u64::MAX].map(|start| first_request_id(0x8e9e_05c5_2164_694d, start));
        for (i, id) in ids.iter().enumerate() {
            assert_eq!(id >> 47, 0x694d << 1, "{id:x} has room to count");
            assert!(ids[..i].iter().all(|other| id.abs_diff(*other) > 1 << 32), "{ids:x?}");
        }
    }
}
