//! Renders the page at `/metrics` in Prometheus' text format: the counted metrics, and values read from the member's
//! state.

use std::time::Instant;

use prometheus::TextEncoder;
use prometheus::proto::{Counter, Gauge, Metric, MetricFamily, MetricType};
use trilith_engine::{KeyRange, StoreError};
use trilith_member::apply::alarm::Alarms;
use trilith_member::apply::auth::AuthStatus;
use trilith_member::apply::members;
use trilith_member::core::Handle;
use trilith_member::metrics::cells::{family, histogram, labels};
use trilith_member::metrics::table::row;
use trilith_member::status::Status;
use trilith_proto::ETCD_VERSION;
use trilith_proto::etcdserverpb::AlarmType;
use trilith_wal::disk_check::{CLIENTS, DiskCheck, QUANTILES};
use trilith_wal::{SYNC_BUCKETS_MICROS, SyncTimes};
use trilith_process::metrics;

use crate::api::ServerMetrics;

pub(crate) const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8; escaping=underscores";

/// Renders `families` with the metrics of a process that runs no member.
pub(crate) fn without_member(families: Vec<MetricFamily>, server: &ServerMetrics) -> Result<String, Status> {
    let mut page = Page(families);
    page.0.extend(server.calls.families());
    page.process(server);
    page.encode()
}

/// Renders the page. May block while a few pages of the store are read.
pub(super) fn page(core: &Handle, server: &ServerMetrics) -> Result<String, Status> {
    let metrics = core.metrics();
    let mut page = Page(metrics.families());
    page.0.extend(server.calls.families());
    page.member(core);
    page.store(core)?;
    page.log(core);
    page.disk_check(&server.disk_check);
    page.watchers(core);
    page.process(server);
    let text = page.encode()?;
    metrics.scraped();
    Ok(text)
}

struct Page(Vec<MetricFamily>);

impl Page {
    fn encode(mut self) -> Result<String, Status> {
        self.0.retain(|family| !family.get_metric().is_empty());
        self.0.sort_by(|a, b| a.name().cmp(b.name()));
        TextEncoder::new().encode_to_string(&self.0).map_err(Status::internal)
    }

    /// Adds a gauge or counter that has several values with different labels.
    fn all<const N: usize>(&mut self, name: &str, values: impl IntoIterator<Item = ([String; N], f64)>) {
        let row = row(name);
        let metrics = values.into_iter().map(|(values, value)| {
            let mut metric = Metric::from_label(labels(row, &values));
            if row.kind == MetricType::COUNTER {
                let mut counter = Counter::default();
                counter.set_value(value);
                metric.set_counter(counter);
            } else {
                let mut gauge = Gauge::default();
                gauge.set_value(value);
                metric.set_gauge(gauge);
            }
            metric
        });
        self.0.push(family(row, metrics.collect()));
    }

    fn one(&mut self, name: &str, value: f64) {
        self.all(name, [([], value)]);
    }

    /// Adds a gauge that is always 1 and carries its information in a label.
    fn label(&mut self, name: &str, label: String) {
        self.all(name, [([label], 1.0)]);
    }

    fn member(&mut self, core: &Handle) {
        let facts = core.facts();
        let is = |yes: bool| f64::from(u8::from(yes));
        self.one("etcd_server_has_leader", is(facts.leader != 0));
        self.one("etcd_server_is_leader", is(facts.leader == facts.member_id));
        self.one("etcd_server_is_learner", is(facts.is_learner));
        self.label("etcd_server_id", format!("{:x}", facts.member_id));
        self.label("etcd_server_version", ETCD_VERSION.to_owned());
        self.one("etcd_server_proposals_committed_total", facts.commit as f64);
        self.one("etcd_server_proposals_applied_total", facts.applied as f64);
        self.one("etcd_server_quota_backend_bytes", core.quota().bytes() as f64);
        self.one("etcd_mvcc_db_total_size_in_bytes", facts.db_size as f64);
        self.one("etcd_mvcc_db_total_size_in_use_in_bytes", facts.db_size_in_use as f64);
        self.one("trilith_disk_full", is(core.is_disk_full()));
        self.one("trilith_store_damaged", is(core.is_damaged()));
    }

    fn store(&mut self, core: &Handle) -> Result<(), StoreError> {
        let root = core.root();
        let view = root.view();
        let own = format!("{:x}", core.facts().member_id);
        if let Some((major, minor, _)) =
            members::cluster_version(view)?.as_deref().and_then(members::parse_version)
        {
            self.label("etcd_cluster_version", format!("{major}.{minor}"));
        }
        self.one("etcd_debugging_auth_revision", AuthStatus::read(view)?.revision as f64);
        self.one("etcd_debugging_mvcc_compact_revision", view.compact_revision() as f64);
        self.one("etcd_debugging_mvcc_current_revision", view.revision() as f64);
        let keys = view.keys(KeyRange { start: b"", end: Some(b"") }, 0)?.remaining()?;
        self.one("etcd_debugging_mvcc_keys_total", keys as f64);
        let known = members::list(view)?.into_iter();
        let known = known.map(|member| ([own.clone(), format!("{:x}", member.id)], 1.0));
        self.all("etcd_network_known_peers", known);
        let alarms = Alarms::restore(view)?;
        let alarms = alarms.list().map(|raised| {
            let alarm = AlarmType::try_from(raised.alarm);
            let name =
                alarm.map_or_else(|_| raised.alarm.to_string(), |alarm| alarm.as_str_name().to_owned());
            ([format!("{:x}", raised.member_id), name], 1.0)
        });
        self.all("etcd_debugging_server_alarms", alarms);
        Ok(())
    }

    /// Adds the metrics of the log. Its histogram has finer buckets than etcd's, so they are merged.
    fn log(&mut self, core: &Handle) {
        let (pending, stats) = core.stats();
        self.one("etcd_server_proposals_pending", pending as f64);
        self.one("etcd_disk_wal_write_bytes_total", stats.bytes_written as f64);
        self.syncs(&stats.sync_times);
        let row = row("etcd_disk_wal_fsync_duration_seconds");
        let micros = |seconds: &f64| (seconds * 1e6).round() as u64;
        let mut counts = vec![0; row.buckets.len() + 1];
        for (bucket, count) in stats.sync_times.counts.iter().enumerate() {
            let bound = SYNC_BUCKETS_MICROS.get(bucket).copied().unwrap_or(u64::MAX);
            counts[row.buckets.partition_point(|seconds| micros(seconds) < bound)] += count;
        }
        let mut metric = Metric::default();
        metric.set_histogram(histogram(&row.buckets, &counts, stats.sync_times.sum_micros as f64 / 1e6));
        self.0.push(family(row, vec![metric]));
    }

    /// Adds the log's histogram unmerged. etcd's begins at 1 ms, which is too coarse to compare with a disk check.
    fn syncs(&mut self, times: &SyncTimes) {
        let bounds = SYNC_BUCKETS_MICROS.map(|micros| micros as f64 / 1e6);
        let mut metric = Metric::default();
        metric.set_histogram(histogram(&bounds, &times.counts, times.sum_micros as f64 / 1e6));
        self.0.push(family(row("trilith_disk_sync_seconds"), vec![metric]));
    }

    fn disk_check(&mut self, saved: &DiskCheck) {
        fn by(labels: &[impl ToString], values: &[Option<f64>]) -> Vec<([String; 1], f64)> {
            labels
                .iter()
                .zip(values)
                .filter_map(|(label, value)| Some(([label.to_string()], (*value)?)))
                .collect()
        }
        let plain = |value: Option<f64>| value.map(|value| ([], value));
        self.all("trilith_disk_check_timestamp_seconds", plain(saved.timestamp_seconds));
        self.all("trilith_disk_check_syncs_per_second", plain(saved.syncs_per_second));
        self.all("trilith_disk_check_stalls", plain(saved.stalls));
        self.all("trilith_disk_check_sync_seconds", by(&QUANTILES, &saved.sync_seconds));
        self.all("trilith_disk_check_read_seconds", by(&QUANTILES, &saved.read_seconds));
        self.all("trilith_disk_check_puts_per_second", by(&CLIENTS, &saved.puts_per_second));
    }

    fn watchers(&mut self, core: &Handle) {
        let counts = core.hub().counts();
        self.one("etcd_debugging_mvcc_watch_stream_total", counts.streams as f64);
        self.one("etcd_debugging_mvcc_watcher_total", counts.watchers as f64);
        self.one("etcd_debugging_mvcc_slow_watcher_total", counts.lagging as f64);
        self.one("etcd_debugging_mvcc_pending_events_total", counts.queued as f64);
    }

    fn process(&mut self, server: &ServerMetrics) {
        for (name, value) in metrics::all() {
            self.one(name, value);
        }
        self.one("promhttp_metric_handler_requests_in_flight", 1.0);
        let features = server.features.iter();
        let features = features
            .map(|(name, stage, on)| ([(*name).to_owned(), (*stage).to_owned()], f64::from(u8::from(*on))));
        self.all("etcd_server_feature_enabled", features);
        let now = Instant::now();
        let certificates = server
            .certificates
            .iter()
            .filter_map(|(port, source)| Some(([(*port).to_owned()], source.current(now).expires? as f64)));
        self.all("trilith_certificate_expiry_timestamp_seconds", certificates);
    }
}
