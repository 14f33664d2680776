//! Builds a page of metrics in Prometheus' text format.
//!
//! Every name must be a row of the member's table of metrics, which gives its type, its labels and its help.

use std::sync::Arc;
use std::time::Instant;

use prometheus::TextEncoder;
use prometheus::proto::{Counter, Gauge, Metric, MetricFamily, MetricType};
use trilith_rpc::status::Status;
use trilith_telemetry::metrics::cells::{family, labels};
use trilith_telemetry::metrics::table::row;
use trilith_tls::Source;

use crate::grpc::metrics::CallMetrics;

/// The content type of the page, as etcd sends it.
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8; escaping=underscores";

/// The metrics of one scrape.
#[derive(Debug)]
pub struct Page(Vec<MetricFamily>);

impl Page {
    /// Begins a page with `families` and the metrics that every server has: of its calls, of its process, and of the
    /// certificates of its ports.
    pub fn new(
        families: Vec<MetricFamily>,
        calls: &CallMetrics,
        certificates: &[(&str, Arc<Source>)],
    ) -> Page {
        let mut page = Page(families);
        page.0.extend(calls.families());
        for (name, value) in trilith_process::metrics::all() {
            page.one(name, value);
        }
        page.one("promhttp_metric_handler_requests_in_flight", 1.0);

        let now = Instant::now();
        let expiries = certificates
            .iter()
            .filter_map(|(port, source)| Some(([(*port).to_owned()], source.current(now).expires? as f64)));
        page.all("trilith_certificate_expiry_timestamp_seconds", expiries);
        page
    }

    /// Adds a family that the caller has built, such as a histogram.
    pub fn add(&mut self, family: MetricFamily) {
        self.0.push(family);
    }

    /// Renders the families that have values, sorted by name.
    pub fn encode(mut self) -> Result<String, Status> {
        self.0.retain(|family| !family.get_metric().is_empty());
        self.0.sort_by(|a, b| a.name().cmp(b.name()));
        TextEncoder::new().encode_to_string(&self.0).map_err(Status::internal)
    }

    /// Adds a gauge or counter that has several values with different labels.
    pub fn all<const N: usize>(&mut self, name: &str, values: impl IntoIterator<Item = ([String; N], f64)>) {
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

    /// Adds a gauge or counter without labels.
    pub fn one(&mut self, name: &str, value: f64) {
        self.all(name, [([], value)]);
    }

    /// Adds a gauge that is always 1 and carries its information in a label.
    pub fn label(&mut self, name: &str, label: String) {
        self.all(name, [([label], 1.0)]);
    }
}
