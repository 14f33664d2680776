//! The member's metrics, served at `/metrics`: etcd's metrics as far as they apply, and a few of our own.
//!
//! Events are counted in the member's [`Metrics`] when they happen. Values that can be read from the member's state
//! are collected by the server when it renders the page. Names, types, labels and buckets come from a table
//! (`table.rs`).
//!
//! Counting takes no lock on the request path, and no decision depends on a metric. Labels with values from clients
//! have a bounded number of values.

mod backup;
pub mod cells;
mod peers;
mod snapshot_size;
pub mod table;

use std::sync::OnceLock;
use std::time::Duration;

use prometheus::proto::MetricFamily;
use prometheus::{Histogram, HistogramTimer, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Registry};

pub use snapshot_size::SnapshotSize;
use table::Factory;
use trilith_proto::status::{self, Code, Status};

use crate::recent::Recent;

pub use backup::BackupMetrics;
pub use cells::{DurationHistograms, Stopwatch};
pub use peers::{PeerMetrics, Transfer};

/// The label of read-only transactions, which are not commands of the log.
const READ_ONLY_TXN: &str = "ReadonlyTxn";
/// The API version in the labels of applied entries.
const API_VERSION: &str = "v3";

/// The metrics that are updated as events happen.
#[derive(Debug)]
// Every request changes the reference count, which must not share a cache line with the fields.
#[repr(align(128))]
#[allow(missing_docs, reason = "the table has the help text of each metric")]
pub struct Metrics {
    registry: Registry,
    /// The kind of request that read-only transactions count as.
    read_only_txn: usize,
    requests: DurationHistograms,
    applies: DurationHistograms,
    ranges: DurationHistograms,
    pub ranges_done: IntCounter,
    pub(crate) puts_done: IntCounter,
    pub(crate) deletes_done: IntCounter,
    pub(crate) txns_done: IntCounter,
    pub(crate) put_bytes: IntGauge,
    pub slow_applies: IntCounter,
    pub(crate) events: IntCounter,
    watch_sends: WatchSends,
    pub(crate) stream_failures: IntCounterVec,
    pub leases_granted: IntCounter,
    pub leases_renewed: IntCounter,
    pub leases_revoked: IntCounter,
    pub leases_expired: IntCounter,
    pub lease_ttls: Histogram,
    pub leader_changes: IntCounter,
    /// The term and the id of each recent leader.
    pub leaders: Recent<(u64, u64)>,
    pub late_heartbeats: IntCounter,
    pub proposals_failed: IntCounter,
    pub reads_failed: IntCounter,
    pub slow_reads: IntCounter,
    pub promotions: IntCounter,
    pub promotions_failed: IntCounterVec,
    pub hashes: Histogram,
    pub revision_hashes: Histogram,
    pub snapshots: Histogram,
    pub defragmentations: Histogram,
    pub defragmenting: IntGauge,
    pub installing: IntGauge,
    /// What the data would take in etcd.
    pub snapshot_size: SnapshotSize,
    /// Damaged pages that were rebuilt.
    pub repaired_pages: IntCounter,
    /// Damaged stores that a snapshot replaced.
    pub repaired_stores: IntCounter,
    /// Damaged log segments, and starts that damage has prevented.
    pub damaged_files: IntCounter,
    pub store_syncs: Histogram,
    /// How long it takes to store a received snapshot.
    pub received_snapshots: Histogram,
    /// How long it takes to sync a received snapshot.
    pub received_snapshot_syncs: Histogram,
    pub compacted: IntCounter,
    pub compacted_at: IntGauge,
    pub compaction_pauses: Histogram,
    pub compactions: Histogram,
    /// Health checks that passed.
    pub healthy: IntCounter,
    /// Health checks that failed.
    pub unhealthy: IntCounter,
    pub(crate) checks: IntGaugeVec,
    pub(crate) checks_done: IntCounterVec,
    scrapes: IntCounterVec,
    peers: peers::Peers,
    backup: OnceLock<BackupMetrics>,
    backup_orphans: OnceLock<IntGauge>,
}

/// How long it takes to hand responses of watch streams to the transport.
#[derive(Debug)]
struct WatchSends {
    control: DurationHistograms,
    progress: DurationHistograms,
    events: DurationHistograms,
    per_event: DurationHistograms,
}

/// The operations that a request has executed.
#[derive(Debug, Clone, Copy, Default)]
pub struct Ops {
    /// The ranges that were read, including those in a transaction.
    pub ranges: u64,
    /// The puts that were written, including those in a transaction.
    pub puts: u64,
    /// The delete operations. For a lease revocation, its deleted keys.
    pub deletes: u64,
    /// The total size of the keys and values put, in bytes.
    pub put_bytes: u64,
}

/// Doubles each list of label values: for success at index `2 * kind`, and for failure after it.
fn by_success(names: impl Iterator<Item = Vec<String>>) -> Vec<Vec<String>> {
    let both =
        |values: Vec<String>| ["true", "false"].map(|success| [&values[..], &[success.to_owned()]].concat());
    names.flat_map(both).collect()
}

impl Metrics {
    /// Creates the metrics. `commands` has the name of each kind of command.
    pub fn new(commands: &[&str]) -> Metrics {
        let registry = Registry::new();
        let factory = Factory(&registry);
        let kinds = || commands.iter().copied();
        let requests = kinds().chain([READ_ONLY_TXN]).map(|kind| vec![kind.to_owned()]);
        let applies = kinds().map(|kind| vec![API_VERSION.to_owned(), kind.to_owned()]);
        let scrapes = factory.counters("promhttp_metric_handler_requests_total");
        for code in ["200", "500", "503"] {
            scrapes.with_label_values(&[code]);
        }

        Metrics {
            read_only_txn: commands.len(),
            requests: DurationHistograms::new("etcd_server_request_duration_seconds", by_success(requests)),
            applies: DurationHistograms::new("etcd_server_apply_duration_seconds", by_success(applies)),
            ranges: DurationHistograms::new(
                "etcd_server_range_duration_seconds",
                by_success([Vec::new()].into_iter()),
            ),
            ranges_done: factory.counter("etcd_mvcc_range_total"),
            puts_done: factory.counter("etcd_mvcc_put_total"),
            deletes_done: factory.counter("etcd_mvcc_delete_total"),
            txns_done: factory.counter("etcd_mvcc_txn_total"),
            put_bytes: factory.gauge("etcd_debugging_mvcc_total_put_size_in_bytes"),
            slow_applies: factory.counter("etcd_server_slow_apply_total"),
            events: factory.counter("etcd_debugging_mvcc_events_total"),
            watch_sends: WatchSends::new(),
            stream_failures: factory.counters("etcd_network_server_stream_failures_total"),
            leases_granted: factory.counter("etcd_debugging_lease_granted_total"),
            leases_renewed: factory.counter("etcd_debugging_lease_renewed_total"),
            leases_revoked: factory.counter("etcd_debugging_lease_revoked_total"),
            leases_expired: factory.counter("etcd_debugging_server_lease_expired_total"),
            lease_ttls: factory.histogram("etcd_debugging_lease_ttl_total"),
            leader_changes: factory.counter("etcd_server_leader_changes_seen_total"),
            leaders: Recent::new(),
            late_heartbeats: factory.counter("etcd_server_heartbeat_send_failures_total"),
            proposals_failed: factory.counter("etcd_server_proposals_failed_total"),
            reads_failed: factory.counter("etcd_server_read_indexes_failed_total"),
            slow_reads: factory.counter("etcd_server_slow_read_indexes_total"),
            promotions: factory.counter("etcd_server_learner_promote_successes"),
            promotions_failed: factory.counters("etcd_server_learner_promote_failures"),
            hashes: factory.histogram("etcd_mvcc_hash_duration_seconds"),
            revision_hashes: factory.histogram("etcd_mvcc_hash_rev_duration_seconds"),
            snapshots: factory.histogram("etcd_disk_backend_snapshot_duration_seconds"),
            defragmentations: factory.histogram("etcd_disk_backend_defrag_duration_seconds"),
            defragmenting: factory.gauge("etcd_disk_defrag_inflight"),
            snapshot_size: SnapshotSize::new(&factory),
            installing: factory.gauge("etcd_server_snapshot_apply_in_progress_total"),
            damaged_files: factory.counter("trilith_damaged_files_total"),
            repaired_pages: factory.counter("trilith_repaired_pages_total"),
            repaired_stores: factory.counter("trilith_repaired_stores_total"),
            store_syncs: factory.histogram("etcd_disk_backend_commit_duration_seconds"),
            received_snapshots: factory.histogram("etcd_snap_db_save_total_duration_seconds"),
            received_snapshot_syncs: factory.histogram("etcd_snap_db_fsync_duration_seconds"),
            compacted: factory.counter("etcd_debugging_mvcc_db_compaction_keys_total"),
            compacted_at: factory.gauge("etcd_debugging_mvcc_db_compaction_last"),
            compaction_pauses: factory
                .histogram("etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds"),
            compactions: factory.histogram("etcd_debugging_mvcc_db_compaction_total_duration_milliseconds"),
            healthy: factory.counter("etcd_server_health_success"),
            unhealthy: factory.counter("etcd_server_health_failures"),
            checks: factory.gauges("etcd_server_healthcheck"),
            checks_done: factory.counters("etcd_server_healthchecks_total"),
            peers: peers::Peers::new(&factory),
            backup: OnceLock::new(),
            backup_orphans: OnceLock::new(),
            scrapes,
            registry,
        }
    }
}

impl WatchSends {
    fn new() -> WatchSends {
        let times = |what: &str| {
            DurationHistograms::new(
                &format!("etcd_debugging_server_watch_send_loop_{what}_seconds"),
                vec![Vec::new()],
            )
        };
        WatchSends {
            control: times("control_stream_duration"),
            progress: times("progress_duration"),
            events: times("watch_stream_duration"),
            per_event: times("watch_stream_duration_per_event"),
        }
    }

    fn all(&self) -> [&DurationHistograms; 4] {
        [&self.control, &self.progress, &self.events, &self.per_event]
    }
}

impl Metrics {
    /// The current values of all metrics.
    pub fn families(&self) -> Vec<MetricFamily> {
        let mut families = self.registry.gather();
        families.extend([&self.requests, &self.applies, &self.ranges].map(|times| times.family(false)));
        families.extend(self.watch_sends.all().map(|times| times.family(true)));
        families
    }

    /// The metrics of the backup. The first call adds them to the page.
    pub fn backup(&self) -> &BackupMetrics {
        self.backup_orphans();
        self.backup.get_or_init(|| BackupMetrics::new(&Factory(&self.registry)))
    }

    /// The number of chains in the backup without whose data this cluster has started.
    pub fn backup_orphans(&self) -> &IntGauge {
        self.backup_orphans.get_or_init(|| Factory(&self.registry).gauge("trilith_backup_orphaned_chains"))
    }

    /// The metrics of the backup, if this member has one.
    pub fn backup_if_enabled(&self) -> Option<&BackupMetrics> {
        self.backup.get()
    }

    /// Records that this member has learnt of a leader.
    pub fn observe_leader(&self, term: u64, leader: u64) {
        self.leader_changes.inc();
        self.leaders.push((term, leader));
    }

    /// Counts a successful request for the metrics.
    pub fn scraped(&self) {
        self.scrapes.with_label_values(&["200"]).inc();
    }

    /// Counts a message that could not be received on a stream. A client that cancels its stream is not a failure.
    pub fn receive_failed(&self, stream: &str, status: &Status) {
        if status.code != Code::Canceled {
            self.stream_failures.with_label_values(&["receive", stream]).inc();
        }
    }

    /// Counts a request that goes through the log. As in etcd, it is a success once raft has accepted it, even if it
    /// times out or is rejected after that.
    pub fn observe_proposal<T>(&self, kind: usize, response: &Result<T, Status>, took: Duration) {
        let never_proposed = [status::REQUEST_TOO_LARGE, status::DEADLINE_EXCEEDED, status::PROPOSAL_DROPPED];
        let ok = response.as_ref().err().is_none_or(|error| !never_proposed.contains(error));
        self.observe_request(kind, ok, took);
    }

    fn observe_request(&self, kind: usize, ok: bool, took: Duration) {
        self.requests.observe(2 * kind + usize::from(!ok), took);
    }

    /// Counts a read-only transaction.
    pub fn read_txn(&self, ok: bool, took: Duration) {
        self.observe_request(self.read_only_txn, ok, took);
    }

    /// Counts a range. `took` is the time of reading the store, `total` that of the request.
    pub fn observe_range(&self, ok: bool, took: Duration, total: Duration) {
        const RANGE: usize = 0;
        self.observe_request(RANGE, ok, total);
        self.ranges_done.inc();
        self.ranges.observe(usize::from(!ok), took);
    }

    /// Counts an applied entry.
    pub fn observe_apply(&self, kind: usize, ok: bool, took: Duration) {
        self.applies.observe(2 * kind + usize::from(!ok), took);
    }

    /// Counts the operations of a request that was executed.
    pub fn count_ops(&self, ops: &Ops) {
        for (counter, count) in
            [(&self.ranges_done, ops.ranges), (&self.puts_done, ops.puts), (&self.deletes_done, ops.deletes)]
        {
            if count > 0 {
                counter.inc_by(count);
            }
        }
        if ops.put_bytes > 0 {
            self.put_bytes.add(ops.put_bytes as i64);
        }

        if ops.ranges + ops.puts + ops.deletes > 1 {
            self.txns_done.inc();
        }
    }

    /// Counts a response to a request on a watch stream.
    pub fn observe_watch_control(&self, took: Duration) {
        self.watch_sends.control.observe(0, took);
    }

    /// Counts a message to a watcher. One without events is a progress response.
    pub fn observe_watch_delivery(&self, events: usize, took: Duration) {
        let sends = &self.watch_sends;
        if events == 0 {
            return sends.progress.observe(0, took);
        }
        self.events.inc_by(events as u64);
        sends.events.observe(0, took);
        sends.per_event.observe(0, took / events as u32);
    }

    /// Counts a health check of `/livez` or `/readyz`.
    pub fn observe_health_check(&self, endpoint: &str, name: &str, ok: bool) {
        self.checks.with_label_values(&[endpoint, name]).set(i64::from(ok));
        let status = if ok { "success" } else { "error" };
        self.checks_done.with_label_values(&[endpoint, name, status]).inc();
    }
}

/// Counts a running operation, and measures its duration.
#[derive(Debug)]
pub struct InFlight {
    gauge: IntGauge,
    _timer: HistogramTimer,
}

impl InFlight {
    /// Raises the gauge, and starts to time the work.
    pub fn begin(gauge: &IntGauge, times: &Histogram) -> InFlight {
        gauge.inc();
        InFlight { gauge: gauge.clone(), _timer: times.start_timer() }
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.gauge.dec();
    }
}
