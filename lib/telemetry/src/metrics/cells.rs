//! Counters that several threads update in every request.
//!
//! Updates of a shared counter would move its cache line between processors. So each thread adds to its own cells, and
//! readers sum them up. [`DurationHistograms`] is a histogram made of such cells.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use prometheus::proto::{Bucket, Histogram, LabelPair, Metric, MetricFamily};

use super::table::{Row, row};

/// The number of sets of cells. If there are more threads, they share them.
const SHARDS: usize = 64;

static NEXT_SHARD: AtomicUsize = AtomicUsize::new(0);
thread_local!(static SHARD: usize = NEXT_SHARD.fetch_add(1, Ordering::Relaxed) % SHARDS);

/// A set of counters, identified by number.
#[derive(Debug)]
pub struct Cells {
    count: usize,
    /// Each is allocated by the first thread that adds to it.
    shards: Box<[OnceLock<Box<[AtomicU64]>>]>,
}

impl Cells {
    /// Creates `count` counters.
    pub fn new(count: usize) -> Cells {
        Cells { count, shards: (0..SHARDS).map(|_| OnceLock::new()).collect() }
    }

    /// Adds to the calling thread's cell of a counter.
    pub fn add(&self, index: usize, amount: u64) {
        let shard = &self.shards[SHARD.with(|shard| *shard)];
        let cells = shard.get_or_init(|| (0..self.count).map(|_| AtomicU64::new(0)).collect());
        cells[index].fetch_add(amount, Ordering::Relaxed);
    }

    /// The value of a counter: the sum of its cells.
    pub fn sum(&self, index: usize) -> u64 {
        self.shards.iter().filter_map(OnceLock::get).map(|shard| shard[index].load(Ordering::Relaxed)).sum()
    }
}

/// Measures durations for metrics and logs. No decision may depend on them.
#[derive(Debug, Clone, Copy)]
pub struct Stopwatch(Instant);

impl Stopwatch {
    /// Starts the first lap.
    pub fn start() -> Stopwatch {
        Stopwatch(Instant::now())
    }

    /// The time since the start or the last lap. Does not start a new lap.
    pub fn elapsed(&self) -> Duration {
        self.0.elapsed()
    }

    /// The time from the start of another stopwatch's lap to that of this one's. Reads no clock.
    pub fn since(&self, earlier: Stopwatch) -> Duration {
        self.0.saturating_duration_since(earlier.0)
    }

    /// A stopwatch that starts this much later. Reads no clock.
    pub fn later(&self, time: Duration) -> Stopwatch {
        Stopwatch(self.0 + time)
    }

    /// The time since the start or the last lap. Starts a new lap.
    pub fn lap(&mut self) -> Duration {
        let now = Instant::now();
        now - std::mem::replace(&mut self.0, now)
    }
}

/// Histograms of durations, one for each of several kinds of events.
#[derive(Debug)]
pub struct DurationHistograms {
    row: &'static Row,
    /// The label values of each kind.
    kinds: Vec<Vec<String>>,
    bounds: Vec<u64>,
    cells: Cells,
}

impl DurationHistograms {
    /// Creates the histograms of a metric. `kinds` has the label values of each.
    pub fn new(name: &str, kinds: Vec<Vec<String>>) -> DurationHistograms {
        let row = row(name);
        let bounds: Vec<u64> = row.buckets.iter().map(|seconds| (seconds * 1e9).round() as u64).collect();
        let cells = Cells::new(kinds.len() * (bounds.len() + 2));
        DurationHistograms { row, kinds, bounds, cells }
    }

    /// The number of cells of a kind: one per bucket, one for longer durations, and one for the sum in nanoseconds.
    fn width(&self) -> usize {
        self.bounds.len() + 2
    }

    /// Counts an event of this kind in its bucket, and adds its duration to the sum.
    pub fn observe(&self, kind: usize, took: Duration) {
        let (nanos, first) = (took.as_nanos() as u64, kind * self.width());
        self.cells.add(first + self.bounds.partition_point(|bound| *bound < nanos), 1);
        self.cells.add(first + self.width() - 1, nanos);
    }

    /// The histograms for `/metrics`. Kinds without events are omitted unless `preset` is set.
    pub fn family(&self, preset: bool) -> MetricFamily {
        let mut metrics = Vec::new();
        for (kind, values) in self.kinds.iter().enumerate() {
            let cell = |index: usize| self.cells.sum(kind * self.width() + index);
            let counts: Vec<u64> = (0..=self.bounds.len()).map(cell).collect();

            if preset || counts.iter().any(|count| *count > 0) {
                let sum = cell(self.width() - 1) as f64 / 1e9;
                let mut metric = Metric::from_label(labels(self.row, values));
                metric.set_histogram(histogram(&self.row.buckets, &counts, sum));
                metrics.push(metric);
            }
        }
        family(self.row, metrics)
    }
}

/// Builds a histogram. `counts` has one element more than `bounds`, for the values above them.
pub fn histogram(bounds: &[f64], counts: &[u64], sum: f64) -> Histogram {
    let mut cumulative = 0;
    let buckets = bounds.iter().zip(counts).map(|(bound, count)| {
        cumulative += count;
        let mut bucket = Bucket::default();
        bucket.set_upper_bound(*bound);
        bucket.set_cumulative_count(cumulative);
        bucket
    });
    let mut histogram = Histogram::default();
    histogram.set_bucket(buckets.collect());
    histogram.set_sample_count(counts.iter().sum());
    histogram.set_sample_sum(sum);
    histogram
}

/// Pairs the labels of a metric with their values, sorted by name as the Prometheus library does.
pub fn labels(row: &Row, values: &[impl AsRef<str>]) -> Vec<LabelPair> {
    assert_eq!(row.labels.len(), values.len(), "{}", row.name);
    let pairs = row.labels.iter().zip(values).map(|(name, value)| {
        let mut pair = LabelPair::default();
        pair.set_name((*name).to_owned());
        pair.set_value(value.as_ref().to_owned());
        pair
    });
    let mut pairs: Vec<LabelPair> = pairs.collect();
    pairs.sort_by(|a, b| a.name().cmp(b.name()));
    pairs
}

/// Combines the values of a metric with its definition.
pub fn family(row: &Row, metrics: Vec<Metric>) -> MetricFamily {
    let mut family = MetricFamily::default();
    family.set_name(row.name.to_owned());
    family.set_help(row.help.to_owned());
    family.set_field_type(row.kind);
    family.set_metric(metrics);
    family
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_of_all_threads_are_summed_up() {
        let times = DurationHistograms::new(
            "etcd_server_range_duration_seconds",
            vec![vec!["true".into()], vec!["false".into()]],
        );
        std::thread::scope(|scope| {
            for _ in 0..2 * SHARDS {
                scope.spawn(|| [100, 101, 60_000_000].map(|us| times.observe(0, Duration::from_micros(us))));
            }
        });
        let family = times.family(false);
        let [seen] = family.get_metric() else { panic!("{family:?}") };
        let histogram = seen.get_histogram();
        let cumulative = |index: usize| histogram.get_bucket()[index].cumulative_count();
        let threads = 2 * SHARDS as u64;
        assert_eq!((cumulative(0), cumulative(1), cumulative(19)), (threads, 2 * threads, 2 * threads));
        assert_eq!(histogram.get_sample_count(), 3 * threads);
        assert!((histogram.get_sample_sum() - 60.000_201 * threads as f64).abs() < 1e-6);
        assert_eq!(times.family(true).get_metric().len(), 2);
    }
}
