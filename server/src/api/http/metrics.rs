//! Renders the page at `/metrics` in Prometheus' text format: the counted metrics, and values read from the member's
//! state.

use std::sync::Arc;

use prometheus::proto::Metric;
use trilith_engine::{KeyRange, StoreError};
use trilith_member::core::Handle;
use trilith_member::service::overview::failures_tolerated;
use trilith_net::grpc::metrics::CallMetrics;
use trilith_net::http::metrics::Page;
use trilith_proto::ETCD_VERSION;
use trilith_proto::etcdserverpb::AlarmType;
use trilith_rpc::status::Status;
use trilith_state::apply::alarm::Alarms;
use trilith_state::apply::auth::AuthStatus;
use trilith_state::apply::members;
use trilith_telemetry::metrics::cells::{family, histogram};
use trilith_telemetry::metrics::table::row;
use trilith_tls::Source;
use trilith_wal::disk_check::{CLIENTS, DiskCheck, QUANTILES};
use trilith_wal::{SYNC_BUCKETS_MICROS, SyncTimes};

use crate::release::{BACKUP_FORMAT, GIT_SHA, LOG_FORMAT, RELEASE, STORE_FORMAT};

/// The server's own metrics.
#[derive(Debug, Default)]
pub struct ServerMetrics {
    /// The counters of gRPC calls.
    pub calls: Arc<CallMetrics>,
    /// Feature gates: name, stage, and whether it is enabled.
    pub features: Vec<(&'static str, &'static str, bool)>,
    /// The certificates of the listeners, by port.
    pub certificates: Vec<(&'static str, Arc<Source>)>,
    /// The saved figures of `etcdutl disk check`; empty if there are none.
    pub disk_check: DiskCheck,
}

/// Renders the page. May block while a few pages of the store are read.
pub(super) fn page(core: &Handle, server: &ServerMetrics, is_diverting: bool) -> Result<String, Status> {
    let metrics = core.metrics();
    let mut page = Page::new(metrics.families(), &server.calls, &server.certificates);
    add_member(&mut page, core);
    page.one("trilith_clients_diverted", f64::from(u8::from(is_diverting)));
    add_build(&mut page);
    add_store(&mut page, core)?;
    add_log(&mut page, core);
    add_disk_check(&mut page, &server.disk_check);
    add_watchers(&mut page, core);
    add_features(&mut page, &server.features);

    page.encode()
}

fn add_build(page: &mut Page) {
    let [store, log, backup] = [STORE_FORMAT, LOG_FORMAT, BACKUP_FORMAT].map(|format| format.to_string());
    page.all("trilith_build_info", [([RELEASE.to_owned(), GIT_SHA.to_owned(), store, log, backup], 1.0)]);
}

fn add_member(page: &mut Page, core: &Handle) {
    let status = core.status();
    let is = |yes: bool| f64::from(u8::from(yes));
    page.one("etcd_server_has_leader", is(status.leader != 0));
    page.one("etcd_server_is_leader", is(status.leader == status.member_id));
    page.one("etcd_server_is_learner", is(status.is_learner));
    page.label("etcd_server_id", format!("{:x}", status.member_id));
    page.label("etcd_server_version", ETCD_VERSION.to_owned());
    page.one("etcd_server_proposals_committed_total", status.commit as f64);
    page.one("etcd_server_proposals_applied_total", status.applied as f64);
    page.one("trilith_log_last_index", status.last_index as f64);
    page.one("trilith_log_last_term", core.last_term() as f64);
    page.one("etcd_server_quota_backend_bytes", core.quota().bytes() as f64);
    page.one("etcd_mvcc_db_total_size_in_bytes", status.db_size as f64);
    page.one("etcd_mvcc_db_total_size_in_use_in_bytes", status.db_size_in_use as f64);
    page.one("trilith_disk_full", is(core.is_disk_full()));
    page.one("trilith_store_damaged", is(core.is_damaged()));
    let pools =
        [("calls", core.pools().budget().used()), ("lasting", trilith_process::memory::lasting_bytes())];
    page.all("trilith_client_memory_bytes", pools.map(|(kind, bytes)| ([kind.to_owned()], bytes as f64)));
    let lost = core.activity().audit.as_ref().map_or(0, |audit| audit.lost());
    page.one("trilith_audit_lost_lines_total", lost as f64);
}

fn add_store(page: &mut Page, core: &Handle) -> Result<(), StoreError> {
    let root = core.root();
    let view = root.view();
    let own = format!("{:x}", core.status().member_id);
    if let Some((major, minor, _)) =
        members::cluster_version(view)?.as_deref().and_then(members::parse_version)
    {
        page.label("etcd_cluster_version", format!("{major}.{minor}"));
    }
    page.one("etcd_debugging_auth_revision", AuthStatus::read(view)?.revision as f64);
    page.one("etcd_debugging_mvcc_compact_revision", view.compact_revision() as f64);
    page.one("etcd_debugging_mvcc_current_revision", view.revision() as f64);

    let keys = view.keys(KeyRange { start: b"", end: Some(b"") }, 0)?.remaining()?;
    page.one("etcd_debugging_mvcc_keys_total", keys as f64);

    let known = members::list(view)?;
    page.one("trilith_failures_tolerated", f64::from(failures_tolerated(core, &known)));
    let known = known.into_iter().map(|member| ([own.clone(), format!("{:x}", member.id)], 1.0));
    page.all("etcd_network_known_peers", known);

    let alarms = Alarms::restore(view)?;
    let alarms = alarms.list().map(|raised| {
        let alarm = AlarmType::try_from(raised.alarm);
        let name = alarm.map_or_else(|_| raised.alarm.to_string(), |alarm| alarm.as_str_name().to_owned());
        ([format!("{:x}", raised.member_id), name], 1.0)
    });
    page.all("etcd_debugging_server_alarms", alarms);
    Ok(())
}

/// Adds the metrics of the log. Its histogram has finer buckets than etcd's, so they are merged.
fn add_log(page: &mut Page, core: &Handle) {
    let (pending, stats) = core.stats();
    page.one("etcd_server_proposals_pending", pending as f64);
    page.one("etcd_disk_wal_write_bytes_total", stats.bytes_written as f64);
    add_syncs(page, &stats.sync_times);

    let row = row("etcd_disk_wal_fsync_duration_seconds");
    let micros = |seconds: &f64| (seconds * 1e6).round() as u64;
    let mut counts = vec![0; row.buckets.len() + 1];
    for (bucket, count) in stats.sync_times.counts.iter().enumerate() {
        let bound = SYNC_BUCKETS_MICROS.get(bucket).copied().unwrap_or(u64::MAX);
        counts[row.buckets.partition_point(|seconds| micros(seconds) < bound)] += count;
    }
    let mut metric = Metric::default();
    metric.set_histogram(histogram(&row.buckets, &counts, stats.sync_times.sum_micros as f64 / 1e6));
    page.add(family(row, vec![metric]));
}

/// Adds the log's histogram unmerged. etcd's begins at 1 ms, which is too coarse to compare with a disk check.
fn add_syncs(page: &mut Page, times: &SyncTimes) {
    let bounds = SYNC_BUCKETS_MICROS.map(|micros| micros as f64 / 1e6);
    let mut metric = Metric::default();
    metric.set_histogram(histogram(&bounds, &times.counts, times.sum_micros as f64 / 1e6));
    page.add(family(row("trilith_disk_sync_seconds"), vec![metric]));
}

fn add_disk_check(page: &mut Page, saved: &DiskCheck) {
    fn by(labels: &[impl ToString], values: &[Option<f64>]) -> Vec<([String; 1], f64)> {
        labels
            .iter()
            .zip(values)
            .filter_map(|(label, value)| Some(([label.to_string()], (*value)?)))
            .collect()
    }
    let plain = |value: Option<f64>| value.map(|value| ([], value));
    page.all("trilith_disk_check_timestamp_seconds", plain(saved.timestamp_seconds));
    page.all("trilith_disk_check_syncs_per_second", plain(saved.syncs_per_second));
    page.all("trilith_disk_check_stalls", plain(saved.stalls));
    page.all("trilith_disk_check_sync_seconds", by(&QUANTILES, &saved.sync_seconds));
    page.all("trilith_disk_check_read_seconds", by(&QUANTILES, &saved.read_seconds));
    page.all("trilith_disk_check_puts_per_second", by(&CLIENTS, &saved.puts_per_second));
}

fn add_watchers(page: &mut Page, core: &Handle) {
    let counts = core.hub().counts();
    page.one("etcd_debugging_mvcc_watch_stream_total", counts.streams as f64);
    page.one("etcd_debugging_mvcc_watcher_total", counts.watchers as f64);
    page.one("etcd_debugging_mvcc_slow_watcher_total", counts.lagging as f64);
    page.one("etcd_debugging_mvcc_pending_events_total", counts.queued as f64);
}

fn add_features(page: &mut Page, features: &[(&str, &str, bool)]) {
    let features = features
        .iter()
        .map(|(name, stage, on)| ([(*name).to_owned(), (*stage).to_owned()], f64::from(u8::from(*on))));
    page.all("etcd_server_feature_enabled", features);
}
