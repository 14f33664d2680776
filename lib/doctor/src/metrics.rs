//! Reads a page of metrics in Prometheus' text format, from Trilith or etcd.

use trilith_proto::etcdserverpb::{ResponseHeader, StatusResponse};

pub(crate) const COMPACT_REVISION: &str = "etcd_debugging_mvcc_compact_revision";
/// The starts of the names that the checks read.
const USED: [&str; 11] = [
    COMPACT_REVISION,
    "etcd_debugging_mvcc_db_compaction_last",
    "etcd_debugging_mvcc_keys_total",
    "etcd_debugging_mvcc_slow_watcher_total",
    "etcd_disk_wal_fsync_duration_seconds",
    "etcd_network_active_peers",
    "etcd_network_peer_round_trip_time_seconds",
    "etcd_server_leader_changes_seen_total",
    "etcd_server_proposals_pending",
    "process_start_time_seconds",
    "trilith_",
];

/// Stands for the id of a leader, where the metrics say only that there is one.
const UNKNOWN_LEADER: u64 = u64::MAX;

/// A page of metrics.
#[derive(Debug, Clone, Copy)]
pub struct Metrics<'a>(pub &'a str);

/// One line of a page.
#[derive(Clone, Copy)]
pub(crate) struct Series<'a> {
    labels: &'a str,
    pub(crate) value: f64,
}

impl<'a> Series<'a> {
    /// Empty if there is no such label. None of those that the checks read has a comma in its value.
    pub(crate) fn label(self, name: &str) -> &'a str {
        let mut pairs = self.labels.split(['{', ',', '}']);
        pairs.find_map(|pair| pair.strip_prefix(name)?.strip_prefix("=\"")?.strip_suffix('"')).unwrap_or("")
    }
}

impl<'a> Metrics<'a> {
    /// The lines that belong into a report.
    pub fn excerpt(self) -> String {
        self.0.split_inclusive('\n').filter(|line| USED.iter().any(|name| line.starts_with(name))).collect()
    }

    /// What the page has of a member's status. It needs no login, which is impossible without a quorum.
    pub fn status(self) -> Option<StatusResponse> {
        let member_id =
            u64::from_str_radix(self.all("etcd_server_id").next()?.label("server_id"), 16).ok()?;
        let number = |name| self.value(name).unwrap_or(0.0) as i64;
        let revision = number("etcd_debugging_mvcc_current_revision");
        Some(StatusResponse {
            header: Some(ResponseHeader { member_id, revision, ..ResponseHeader::default() }),
            version: self.all("etcd_server_version").next()?.label("server_version").to_owned(),
            leader: match (number("etcd_server_has_leader"), number("etcd_server_is_leader")) {
                (0, _) => 0,
                (_, 0) => UNKNOWN_LEADER,
                _ => member_id,
            },
            db_size: number("etcd_mvcc_db_total_size_in_bytes"),
            db_size_in_use: number("etcd_mvcc_db_total_size_in_use_in_bytes"),
            db_size_quota: number("etcd_server_quota_backend_bytes"),
            is_learner: number("etcd_server_is_learner") > 0,
            ..StatusResponse::default()
        })
    }

    /// Whether the member has a connection to a peer. etcd may still say so after that peer has died.
    pub fn is_connected_to(self, peer: u64) -> Option<bool> {
        let peer = format!("{peer:x}");
        Some(self.all("etcd_network_active_peers").find(|series| series.label("Remote") == peer)?.value > 0.0)
    }

    /// The peers that the member has a connection to.
    pub(crate) fn connected_peers(self) -> impl Iterator<Item = u64> {
        let active = self.all("etcd_network_active_peers").filter(|series| series.value > 0.0);
        active.filter_map(|series| u64::from_str_radix(series.label("Remote"), 16).ok())
    }

    /// The revision of the last compaction; 0 if there was none, or if the page does not say.
    pub fn compact_revision(self) -> u64 {
        self.count(COMPACT_REVISION)
    }

    pub(crate) fn all(self, name: &'a str) -> impl Iterator<Item = Series<'a>> {
        self.0.lines().filter_map(move |line| {
            let (labels, value) = line.strip_prefix(name)?.rsplit_once(' ')?;
            (labels.is_empty() || labels.starts_with('{'))
                .then_some(Series { labels, value: value.parse().ok()? })
        })
    }

    pub(crate) fn value(self, name: &'a str) -> Option<f64> {
        Some(self.all(name).next()?.value)
    }

    /// A counter or gauge; 0 if it is missing.
    pub(crate) fn count(self, name: &'a str) -> u64 {
        self.value(name).unwrap_or(0.0) as u64
    }

    /// The samples of a histogram that are certainly above a limit. `to` is the value of the label `To`, if any.
    pub(crate) fn samples(self, buckets: &'a str, to: &str, limit: f64) -> Samples {
        let up_to = |limit: f64| {
            let is_bound = |series: &Series<'_>| series.label("le").parse().is_ok_and(|le: f64| le >= limit);
            let bucket = self.all(buckets).filter(|series| series.label("To") == to).find(is_bound);
            bucket.map_or(0, |bucket| bucket.value as u64)
        };
        let all = up_to(f64::INFINITY);
        Samples { above: all.saturating_sub(up_to(limit)), all }
    }
}

#[derive(Clone, Copy)]
pub(crate) struct Samples {
    pub(crate) above: u64,
    pub(crate) all: u64,
}
