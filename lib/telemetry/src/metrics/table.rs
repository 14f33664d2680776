//! The definitions of all metrics: etcd's, from `proto/reference/metrics.tsv`, and our own.
//!
//! All metrics served take their name, type, labels and buckets from here, so they always match etcd's.

use std::sync::LazyLock;

use prometheus::core::Collector;
use prometheus::proto::MetricType;
use prometheus::{
    Histogram, HistogramOpts, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts, Registry,
};

const ETCD_METRICS: &str = include_str!("../../../../proto/reference/metrics.tsv");

/// Our own metrics, in the same format: name, type, labels, stability, description.
const OWN_METRICS: &str = "\
trilith_audit_lost_lines_total\tcounter\t\t\tlines of the audit log that its file was too slow for, or refused
trilith_backup_age_seconds\tgauge\t\t\thow long the newest restorable revision has been out of date
trilith_backup_bases_total\tcounter\t\t\tbase backups that this member has written
trilith_backup_failures_total\tcounter\t\t\tfailed attempts to read or write the backup's target
trilith_backup_gaps_total\tcounter\t\t\tgaps and lost bases in the backup that this member has reported
trilith_backup_orphaned_chains\tgauge\t\t\tchains in the backup without whose data this cluster has started
trilith_backup_revision\tgauge\t\t\tnewest restorable revision; 0 if none is known
trilith_backup_writing\tgauge\t\t\tthis member writes the backup: 1/0
trilith_backup_written_bytes_total\tcounter\t\t\tcompressed bytes that this member has added to the backup
trilith_certificate_expiry_timestamp_seconds\tgauge\tport\t\tunix time at which the port's certificate expires
trilith_disk_check_puts_per_second\tgauge\tclients\t\tputs per second that the saved disk check predicted
trilith_disk_check_read_seconds\tgauge\tquantile\t\tlatency of random reads in the saved disk check
trilith_disk_check_stalls\tgauge\t\t\tstalled log writes in the saved disk check
trilith_disk_check_sync_seconds\tgauge\tquantile\t\tlatency of log syncs in the saved disk check
trilith_disk_check_syncs_per_second\tgauge\t\t\tlog syncs per second in the saved disk check
trilith_disk_check_timestamp_seconds\tgauge\t\t\tunix time of the saved disk check
trilith_build_info\tgauge\trelease,commit,store_format,log_format,backup_format\t\tthe build and its formats: always 1
trilith_client_memory_bytes\tgauge\tkind\t\tmemory that is charged to clients: for their calls, and for what they keep
trilith_clients_diverted\tgauge\t\t\tthis member is stalled and sends its clients to the others: 1/0
trilith_disk_full\tgauge\t\t\twrites are refused for lack of disk space: 1/0
trilith_disk_sync_seconds\thistogram\t\t\tlatency of this member's log syncs, in the log's own finer buckets
trilith_damaged_files_total\tcounter\t\t\tdamaged segments of the log, and files too damaged for a start
trilith_etcd_db_size_bytes\tgauge\t\t\tupper bound for the size of a snapshot, and of the data in an etcd that gets it
trilith_failures_tolerated\tgauge\t\t\thow many more voters may fail, as this member sees it; negative without a quorum
trilith_log_last_index\tgauge\t\t\tindex of the last entry in this member's log, which may be uncommitted
trilith_log_last_term\tgauge\t\t\traft term of the last entry in this member's log
trilith_repaired_pages_total\tcounter\t\t\tdamaged pages of the database file that were rebuilt
trilith_repaired_stores_total\tcounter\t\t\tdamaged database files that a snapshot from the leader replaced
trilith_store_damaged\tgauge\t\t\tthe database file has damage that is not repaired and verified yet: 1/0
";

/// The definition of a metric.
#[derive(Debug)]
pub struct Row {
    pub(super) name: &'static str,
    /// Counter, gauge or histogram.
    pub kind: MetricType,
    pub(super) labels: Vec<&'static str>,
    pub(super) help: &'static str,
    /// The upper bounds of a histogram's buckets.
    pub buckets: Vec<f64>,
}

static ROWS: LazyLock<Vec<Row>> =
    LazyLock::new(|| ETCD_METRICS.lines().skip(1).chain(OWN_METRICS.lines()).filter_map(parse).collect());

fn parse(line: &'static str) -> Option<Row> {
    let mut columns = line.split('\t');
    let mut column = || columns.next().unwrap_or_default();
    let (name, kind, labels, _stability, help, buckets) =
        (column(), column(), column(), column(), column(), column());
    let kind = match kind {
        "counter" => MetricType::COUNTER,
        "gauge" => MetricType::GAUGE,
        "histogram" => MetricType::HISTOGRAM,
        // Such a row stands for several metrics of Go's runtime.
        _ => return None,
    };
    let labels = labels.split(',').filter(|label| !label.is_empty()).collect();
    Some(Row { name, kind, labels, help, buckets: buckets_of(buckets) })
}

/// Parses buckets: `exp(start,factor,count)`, or Prometheus' default ones.
fn buckets_of(text: &str) -> Vec<f64> {
    let numbers = text.strip_prefix("exp(").and_then(|text| text.strip_suffix(')'));
    let Some(numbers) = numbers else { return prometheus::DEFAULT_BUCKETS.to_vec() };
    let numbers: Vec<f64> = numbers.split(',').filter_map(|number| number.parse().ok()).collect();
    let &[start, factor, count] = &numbers[..] else { return Vec::new() };
    std::iter::successors(Some(start), |bound| Some(bound * factor)).take(count as usize).collect()
}

/// The definition of a metric. Panics if there is none with this name.
pub fn row(name: &str) -> &'static Row {
    ROWS.iter().find(|row| row.name == name).unwrap_or_else(|| panic!("metric {name} is not defined"))
}

/// Creates metrics from the table and registers them.
pub(super) struct Factory<'r>(pub(super) &'r Registry);

impl Factory<'_> {
    fn add<C: Collector + Clone + 'static>(&self, metric: prometheus::Result<C>) -> C {
        let metric = metric.expect("the table's names and labels are valid");
        self.0.register(Box::new(metric.clone())).expect("each metric is registered once");
        metric
    }

    pub(super) fn counter(&self, name: &str) -> IntCounter {
        self.add(IntCounter::with_opts(opts(name)))
    }

    pub(super) fn counters(&self, name: &str) -> IntCounterVec {
        self.add(IntCounterVec::new(opts(name), &row(name).labels))
    }

    pub(super) fn gauge(&self, name: &str) -> IntGauge {
        self.add(IntGauge::with_opts(opts(name)))
    }

    pub(super) fn gauges(&self, name: &str) -> IntGaugeVec {
        self.add(IntGaugeVec::new(opts(name), &row(name).labels))
    }

    pub(super) fn histogram(&self, name: &str) -> Histogram {
        self.add(Histogram::with_opts(histogram_opts(name)))
    }

    pub(super) fn histograms(&self, name: &str) -> prometheus::HistogramVec {
        self.add(prometheus::HistogramVec::new(histogram_opts(name), &row(name).labels))
    }
}

fn opts(name: &str) -> Opts {
    Opts::new(name, row(name).help)
}

fn histogram_opts(name: &str) -> HistogramOpts {
    HistogramOpts::new(name, row(name).help).buckets(row(name).buckets.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_match_the_table() {
        let row = row("etcd_disk_wal_fsync_duration_seconds");
        assert_eq!((row.buckets.len(), row.buckets[0], row.buckets[13]), (14, 0.001, 8.192));
        assert_eq!(buckets_of("default .005-10")[..2], [0.005, 0.01]);
        assert!(ROWS.len() > 100);
    }
}
