//! The configuration of a member.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use trilith_disk::{Disk, Layered, Throttled};
use trilith_wal::IoChoice;

use crate::apply::command::KINDS;
use crate::apply::quota::Quota;
use crate::auth;
use crate::metrics::Metrics;
use crate::runtime::Runtime;

/// How much of the history is kept: --auto-compaction-mode and --auto-compaction-retention.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Retention {
    /// All of it.
    All,
    /// What is not older than this.
    Period(Duration),
    /// So many revisions.
    Revisions(i64),
}

/// A member of the initial cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// Its --name.
    pub name: String,
    /// Its --initial-advertise-peer-urls.
    pub peer_urls: Vec<String>,
}

/// The ids of a member that joins a cluster, as the cluster has them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Join {
    /// Id of the cluster.
    pub cluster_id: u64,
    /// Id of this member.
    pub member_id: u64,
}

/// What a core is made from.
#[derive(Debug, Clone)]
pub struct Config {
    /// --data-dir.
    pub data_dir: PathBuf,
    /// --wal-dir; None: `member/wal` in the data directory.
    pub wal_dir: Option<PathBuf>,
    /// The disk that holds both.
    pub disk: Arc<dyn Disk>,
    /// Runs the request handlers' blocking work, tasks and timers.
    pub runtime: &'static dyn Runtime,
    /// Whether much work that nobody waits for spares the disk: see [`Throttled`]. A simulated disk has no time to spare.
    pub spares_disk: bool,
    /// Read the store through a memory map.
    pub map: bool,
    /// The log's I/O path.
    pub wal_io: IoChoice,
    /// Length of a segment of the log; 64,000,000 as in etcd.
    pub wal_segment_bytes: u64,
    /// False only with --unsafe-no-fsync.
    pub fsync: bool,
    /// --memory-mlock: the mapped store stays in memory.
    pub lock_memory: bool,
    /// --max-wals.
    pub max_wals: usize,
    /// --trilith-memory-budget, in bytes: a quarter of it unwritten makes a checkpoint due, three quarters hold up
    /// writers; a store that is not mapped has the last quarter for its cache.
    pub memory_budget: usize,
    /// --trilith-compress-values.
    pub compress_values: bool,
    /// Bytes of the log that a start has to replay at most: a checkpoint is due so early that it is durable by then.
    pub checkpoint_log_bytes: u64,
    /// Age of the last checkpoint that makes one due when something changed since.
    pub checkpoint_interval: Duration,
    /// --name.
    pub name: String,
    /// --advertise-client-urls: published to the cluster.
    pub client_urls: Vec<String>,
    /// --initial-cluster; used at the first start only.
    pub initial_cluster: Vec<Peer>,
    /// --initial-cluster-token; used at the first start only.
    pub initial_cluster_token: String,
    /// --initial-cluster-state existing: a member without a log joins, and gets the log from the others.
    pub existing: bool,
    /// --force-new-cluster: a member that was here before leaves all others behind.
    pub force_new_cluster: bool,
    /// What the others said of the cluster; used at the first start of a member that joins only.
    pub join: Option<Join>,
    /// --snapshot-count: entries applied from one cut of raft's log to the next.
    pub snapshot_count: u64,
    /// --snapshot-catchup-entries: entries that a cut leaves for members that lag behind.
    pub catchup_entries: u64,
    /// Bytes of raft's log that stay in memory.
    pub raft_tail_bytes: usize,
    /// --heartbeat-interval: one tick.
    pub heartbeat: Duration,
    /// --election-timeout.
    pub election: Duration,
    /// --pre-vote.
    pub pre_vote: bool,
    /// --initial-election-tick-advance: a member that starts waits for a fraction of the election timeout only.
    pub fast_first_election: bool,
    /// --downgrade-check-time: interval between checks whether a downgrade is complete; zero disables them.
    pub downgrade_check_interval: Duration,
    /// --max-learners.
    pub max_learners: usize,
    /// --strict-reconfig-check.
    pub strict_reconfig_check: bool,
    /// --max-request-bytes.
    pub max_request_bytes: usize,
    /// --warning-apply-duration: an entry or a read that takes longer is logged.
    pub slow_apply: Duration,
    /// --max-txn-ops.
    pub max_txn_ops: usize,
    /// --quota-backend-bytes.
    pub quota: Quota,
    /// --auto-compaction-mode and --auto-compaction-retention.
    pub retention: Retention,
    /// --compaction-batch-limit: revisions that a compaction removes at a time, at least 1.
    pub compaction_batch: usize,
    /// --compaction-sleep-interval: the shortest pause between two such batches.
    pub compaction_pause: Duration,
    /// Gate LeaseCheckpoint.
    pub lease_checkpoints: bool,
    /// Gate LeaseCheckpointPersist: they are stored in a cluster of any version.
    pub lease_checkpoint_persist: bool,
    /// --auth-token, --auth-token-ttl and --bcrypt-cost.
    pub auth: auth::Options,
    /// What the member counts.
    pub metrics: Arc<Metrics>,
    /// Seeds what is random.
    pub seed: u64,
    /// Unix time of the start in milliseconds: request ids begin there.
    pub unix_ms: u64,
}

impl Config {
    /// etcd's defaults for a lone member in this folder.
    pub fn new(data_dir: PathBuf, disk: Arc<dyn Disk>, runtime: &'static dyn Runtime) -> Config {
        Config {
            data_dir,
            wal_dir: None,
            disk,
            runtime,
            spares_disk: false,
            map: true,
            wal_io: IoChoice::Auto,
            wal_segment_bytes: 64_000_000,
            fsync: true,
            lock_memory: false,
            max_wals: 5,
            memory_budget: 1 << 30,
            compress_values: true,
            checkpoint_log_bytes: 64 << 20,
            checkpoint_interval: Duration::from_secs(30),
            name: "default".into(),
            client_urls: vec!["http://localhost:2379".into()],
            initial_cluster: vec![Peer {
                name: "default".into(),
                peer_urls: vec!["http://localhost:2380".into()],
            }],
            initial_cluster_token: "etcd-cluster".into(),
            existing: false,
            force_new_cluster: false,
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
            max_request_bytes: 1_572_864,
            max_txn_ops: 128,
            slow_apply: Duration::from_millis(100),
            quota: Quota::new(0),
            retention: Retention::All,
            compaction_batch: usize::MAX,
            compaction_pause: Duration::ZERO,
            lease_checkpoints: false,
            lease_checkpoint_persist: false,
            auth: auth::Options::default(),
            metrics: Arc::new(Metrics::new(KINDS)),
            seed: 0,
            unix_ms: 0,
        }
    }

    /// The disk for much work that nobody waits for.
    pub(crate) fn bulk_disk(&self) -> Arc<dyn Disk> {
        if self.spares_disk { Arc::new(Layered(self.disk.clone(), Throttled)) } else { self.disk.clone() }
    }

    /// The folder of the store and of snapshots.
    pub fn snap_dir(&self) -> PathBuf {
        self.data_dir.join("member").join("snap")
    }

    /// The store's file.
    pub(crate) fn store_path(&self) -> PathBuf {
        self.snap_dir().join("db")
    }

    /// The folder of the log.
    pub(crate) fn log_dir(&self) -> PathBuf {
        self.wal_dir.clone().unwrap_or_else(|| self.data_dir.join("member").join("wal"))
    }

    /// Z3: how long a request may take.
    pub fn request_timeout(&self) -> Duration {
        Duration::from_secs(5) + 2 * self.election
    }

    /// Heartbeats that make up an election timeout.
    pub(crate) fn election_ticks(&self) -> usize {
        (self.election.as_millis() / self.heartbeat.as_millis().max(1)).max(1) as usize
    }

    /// L1: the shortest TTL of a lease, in seconds.
    pub(crate) fn min_lease_ttl(&self) -> i64 {
        let ticks = (3 * self.election_ticks()) / 2;
        let least = self.heartbeat * ticks as u32;
        least.as_millis().div_ceil(1000) as i64
    }
}
