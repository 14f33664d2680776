//! The configuration of a member.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use trilith_disk::Disk;
use trilith_rpc::activity::{Activity, TRACE_THRESHOLD};
use trilith_rpc::pool::Pools;
use trilith_rpc::runtime::Runtime;
use trilith_state::apply::command::KINDS;
use trilith_state::apply::quota::Quota;
use trilith_state::auth;
use trilith_telemetry::metrics::Metrics;
use trilith_wal::IoChoice;

pub use trilith_rpc::runtime::peer_timeout;

/// The default of `--max-request-bytes`: 1.5 MiB.
pub(crate) const DEFAULT_MAX_REQUEST_BYTES: usize = 1_572_864;

/// The name of etcd's database after a migration.
pub(crate) const ETCD_BACKUP_NAME: &str = "db.etcd";

/// How much of the history is kept: --auto-compaction-mode and --auto-compaction-retention.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Retention {
    /// All of it.
    All,
    /// Revisions that are not older than this.
    Period(Duration),
    /// This number of revisions.
    Revisions(i64),
}

/// A member of the initial cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// The value of its --name, by which a member finds itself in --initial-cluster.
    pub name: String,
    /// The URLs at which other members reach it: its --initial-advertise-peer-urls.
    pub peer_urls: Vec<String>,
}

/// The ids that an existing cluster has assigned to a joining member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Join {
    /// The cluster's id, as the peers report it.
    pub cluster_id: u64,
    /// The id that `member add` gave to this member.
    pub member_id: u64,
}

/// The fields of [`Config`] that follow the memory limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemorySizes {
    /// [`Config::memory_budget`].
    pub memory_budget: usize,
    /// [`Config::os_cache_bytes`].
    pub os_cache_bytes: u64,
    /// [`Config::raft_tail_bytes`].
    pub raft_tail_bytes: usize,
    /// [`Config::checkpoint_log_bytes`].
    pub checkpoint_log_bytes: u64,
}

/// The settings of a member, and the disk and runtime that it uses.
#[derive(Debug, Clone)]
pub struct Config {
    /// --data-dir: holds the store, and by default the log.
    pub data_dir: PathBuf,
    /// --wal-dir; None: `member/wal` in the data directory.
    pub wal_dir: Option<PathBuf>,
    /// The disk that holds the data directory and the log.
    pub disk: Arc<dyn Disk>,
    /// Runs the request handlers' blocking work, tasks and timers.
    pub runtime: &'static dyn Runtime,
    /// --trilith-wal-io: whether the log is written through io_uring or by a thread.
    pub wal_io: IoChoice,
    /// Length of a segment of the log; 64,000,000 as in etcd.
    pub wal_segment_bytes: u64,
    /// False only with --unsafe-no-fsync.
    pub fsync: bool,
    /// --memory-mlock: the store stays in memory.
    pub lock_memory: bool,
    /// --max-wals: the number of log segments that are kept even if they are no longer needed.
    pub max_wals: usize,
    /// --trilith-memory-budget, in bytes. Unwritten changes trigger a checkpoint at a quarter of it, and stall writes
    /// at three quarters. The store's cache uses the memory that they leave.
    pub memory_budget: usize,
    /// Bounds the memory that clients cause, which comes on top of the budget.
    pub pools: Pools,
    /// The operating system's cache backs the store's own while the file is at most this long.
    pub os_cache_bytes: u64,
    /// --trilith-compress-values: large values are stored compressed where that saves space.
    pub compress_values: bool,
    /// The most log that a restart should have to replay. Checkpoints begin early enough to keep this bound.
    pub checkpoint_log_bytes: u64,
    /// The interval between periodic checkpoints while the store changes.
    pub checkpoint_interval: Duration,
    /// --trilith-scrub-interval: the duration of a pass over the store and the log; zero disables regular passes.
    pub scrub_interval: Duration,
    /// --name: identifies this member in --initial-cluster, and is published to the cluster.
    pub name: String,
    /// --advertise-client-urls: published to the cluster.
    pub client_urls: Vec<String>,
    /// --initial-cluster; used at the first start only.
    pub initial_cluster: Vec<Peer>,
    /// --initial-cluster-token; used at the first start only.
    pub initial_cluster_token: String,
    /// --initial-cluster-state existing: a member without a log joins, and gets the log from the others.
    pub existing: bool,
    /// --trilith-join: the member may have got its id from a running cluster, even without `existing`.
    pub may_join: bool,
    /// --force-new-cluster: an existing member removes all others from its cluster.
    pub force_new_cluster: bool,
    /// --trilith-discard-v2-store: a data directory of etcd is converted even if its v2 store holds keys.
    pub discards_v2_store: bool,
    /// Needed only for the first start of a joining member.
    pub join: Option<Join>,
    /// --snapshot-count: applied entries between two truncations of raft's log.
    pub snapshot_count: u64,
    /// --snapshot-catchup-entries: entries that a truncation retains for lagging followers.
    pub catchup_entries: u64,
    /// An entry with more work than copying this many bytes is applied by a job. Deleting a key counts as 1 KiB.
    pub long_entry_bytes: usize,
    /// Such a job writes its changes to the disk when they take this much memory, or a quarter of the budget.
    pub spill_bytes: usize,
    /// Bytes of raft's log that stay in memory.
    pub raft_tail_bytes: usize,
    /// --heartbeat-interval: one tick.
    pub heartbeat: Duration,
    /// --election-timeout: a follower campaigns when the leader is silent for about this long.
    pub election: Duration,
    /// --pre-vote: a candidate raises its term only if it could win.
    pub pre_vote: bool,
    /// --initial-election-tick-advance: a member that starts waits for a fraction of the election timeout only.
    pub fast_first_election: bool,
    /// --downgrade-check-time: interval between checks whether a downgrade is complete; zero disables them.
    pub downgrade_check_interval: Duration,
    /// --max-learners: decides whether a committed addition of a learner is valid, so all members must agree on it.
    pub max_learners: usize,
    /// --strict-reconfig-check: rejects membership changes that would leave no quorum of running members.
    pub strict_reconfig_check: bool,
    /// --max-request-bytes: the size of the largest request that is proposed.
    pub max_request_bytes: usize,
    /// --warning-apply-duration: an entry or a read that takes longer is logged.
    pub slow_apply: Duration,
    /// --max-txn-ops: the limit on the comparisons, and on the operations of each branch, of a transaction.
    pub max_txn_ops: usize,
    /// --quota-backend-bytes: the size of the store from which writes raise the NOSPACE alarm.
    pub quota: Quota,
    /// --auto-compaction-mode and --auto-compaction-retention.
    pub retention: Retention,
    /// --compaction-batch-limit: revisions that a compaction removes at a time, at least 1.
    pub compaction_batch: usize,
    /// --compaction-sleep-interval: the shortest pause between two such batches.
    pub compaction_pause: Duration,
    /// Feature gate LeaseCheckpoint: replicate the remaining TTL of long leases.
    pub lease_checkpoints: bool,
    /// Feature gate LeaseCheckpointPersist: store lease checkpoints whatever the cluster version.
    pub lease_checkpoint_persist: bool,
    /// --auth-token, --auth-token-ttl and --bcrypt-cost.
    pub auth: auth::Options,
    /// The metrics that the core and the handlers update, and that the server exports.
    pub metrics: Arc<Metrics>,
    /// Observes the calls of clients, and has the audit log.
    pub activity: Arc<Activity>,
    /// The seed for election timeouts and request ids.
    pub seed: u64,
    /// The Unix time of the start, in milliseconds. It also seeds request ids.
    pub unix_ms: u64,
}

impl Config {
    /// etcd's defaults for a single member in this directory.
    pub fn new(data_dir: PathBuf, disk: Arc<dyn Disk>, runtime: &'static dyn Runtime) -> Config {
        Config {
            data_dir,
            wal_dir: None,
            disk,
            runtime,
            wal_io: IoChoice::Auto,
            wal_segment_bytes: 64_000_000,
            fsync: true,
            lock_memory: false,
            max_wals: 5,
            memory_budget: 1 << 30,
            long_entry_bytes: 4 << 20,
            spill_bytes: usize::MAX,
            pools: Pools::new(4 << 30),
            os_cache_bytes: u64::MAX,
            compress_values: true,
            checkpoint_log_bytes: 64 << 20,
            checkpoint_interval: Duration::from_secs(30),
            scrub_interval: Duration::from_secs(24 * 60 * 60),
            name: "default".into(),
            client_urls: vec!["http://localhost:2379".into()],
            initial_cluster: vec![Peer {
                name: "default".into(),
                peer_urls: vec!["http://localhost:2380".into()],
            }],
            initial_cluster_token: "etcd-cluster".into(),
            existing: false,
            may_join: false,
            force_new_cluster: false,
            discards_v2_store: false,
            join: None,
            snapshot_count: 10_000,
            catchup_entries: 5000,
            raft_tail_bytes: 16 << 20,
            heartbeat: Duration::from_millis(100),
            election: Duration::from_millis(1000),
            pre_vote: true,
            fast_first_election: false,
            downgrade_check_interval: Duration::from_secs(5),
            max_learners: 1,
            strict_reconfig_check: true,
            max_request_bytes: DEFAULT_MAX_REQUEST_BYTES,
            max_txn_ops: 128,
            slow_apply: Duration::from_millis(100),
            quota: Quota::new(0),
            retention: Retention::All,
            compaction_batch: usize::MAX,
            compaction_pause: Duration::ZERO,
            lease_checkpoints: false,
            lease_checkpoint_persist: false,
            auth: auth::Options::default(),
            activity: Arc::new(Activity::new(TRACE_THRESHOLD, None)),
            metrics: Arc::new(Metrics::new(KINDS)),
            seed: 0,
            unix_ms: 0,
        }
    }

    /// Sets the fields that follow the memory limit.
    pub fn set_memory_sizes(&mut self, sizes: MemorySizes) {
        self.memory_budget = sizes.memory_budget;
        self.os_cache_bytes = sizes.os_cache_bytes;
        self.raft_tail_bytes = sizes.raft_tail_bytes;
        self.checkpoint_log_bytes = sizes.checkpoint_log_bytes;
    }

    /// A number that differs between starts. Seed and time use different bits, so small changes of both cannot cancel.
    pub(crate) fn start_id(&self) -> u64 {
        self.seed ^ self.unix_ms.rotate_left(32)
    }

    /// The directory of the store and of snapshots.
    pub fn snap_dir(&self) -> PathBuf {
        self.data_dir.join("member").join("snap")
    }

    /// Where a migration keeps etcd's database.
    pub(crate) fn etcd_backup_path(&self) -> PathBuf {
        self.snap_dir().join(ETCD_BACKUP_NAME)
    }

    /// The store's file.
    pub fn store_path(&self) -> PathBuf {
        self.snap_dir().join("db")
    }

    /// The directory of the log.
    pub fn log_dir(&self) -> PathBuf {
        self.wal_dir.clone().unwrap_or_else(|| self.data_dir.join("member").join("wal"))
    }

    /// How long a request may wait for the cluster. The formula is etcd's.
    pub fn request_timeout(&self) -> Duration {
        Duration::from_secs(5) + 2 * self.election
    }

    /// Heartbeats that make up an election timeout.
    pub(crate) fn election_ticks(&self) -> usize {
        (self.election.as_millis() / self.heartbeat.as_millis().max(1)).max(1) as usize
    }

    /// The minimum TTL of a lease in seconds: one and a half election timeouts, as in etcd.
    pub fn min_lease_ttl(&self) -> i64 {
        let ticks = (3 * self.election_ticks()) / 2;
        let minimum = self.heartbeat * ticks as u32;
        minimum.as_millis().div_ceil(1000) as i64
    }
}
