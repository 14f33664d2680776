//! The member's load and size over the last 15 minutes.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::Duration;

use trilith_proto::trilithpb::Sample;
use trilith_telemetry::log_value::unix_time;
use trilith_telemetry::metrics::Stopwatch;

use super::lock;

const SAMPLE_AGE_MAX: Duration = Duration::from_secs(15 * 60);
/// Each doubling of a latency is split into 2^3 buckets, so a quantile is off by at most an eighth.
const SUB_BUCKET_BITS: u32 = 3;
/// Enough for all microseconds that fit into 32 bits.
const BUCKETS: usize = 30 << SUB_BUCKET_BITS;

/// The requests since the last sample.
#[derive(Debug)]
pub struct Load {
    pub(super) reads: u64,
    pub(super) writes: u64,
    latencies: [u32; BUCKETS],
}

impl Default for Load {
    fn default() -> Load {
        Load { reads: 0, writes: 0, latencies: [0; BUCKETS] }
    }
}

impl Load {
    pub(super) fn add_latency(&mut self, took: Duration) {
        let micros = u32::try_from(took.as_micros()).unwrap_or(u32::MAX);
        let shift = (micros | 1).ilog2().saturating_sub(SUB_BUCKET_BITS);
        let count = &mut self.latencies[((shift << SUB_BUCKET_BITS) + (micros >> shift)) as usize];
        *count = count.saturating_add(1);
    }

    pub(super) fn merge(&mut self, other: &Load) {
        self.reads += other.reads;
        self.writes += other.writes;
        self.latencies
            .iter_mut()
            .zip(other.latencies)
            .for_each(|(sum, count)| *sum = sum.saturating_add(count));
    }

    /// The upper bound of the bucket that has this quantile; 0 without requests.
    fn quantile_micros(&self, quantile: f64) -> u64 {
        let total: u64 = self.latencies.iter().copied().map(u64::from).sum();
        let (rank, mut seen) = ((total as f64 * quantile).ceil().max(1.0) as u64, 0);
        let bucket = self.latencies.iter().position(|count| {
            seen += u64::from(*count);
            seen >= rank
        });
        bucket.map_or(0, |bucket| {
            let shift = (bucket as u64 >> SUB_BUCKET_BITS).saturating_sub(1);
            (bucket as u64 - (shift << SUB_BUCKET_BITS) + 1) << shift
        })
    }
}

/// A sample, and what else the member knew when it took it.
#[derive(Debug)]
struct Entry {
    taken: Stopwatch,
    sample: Sample,
    backup_failures: u64,
}

#[derive(Debug)]
pub struct Samples {
    started: Stopwatch,
    /// Oldest first.
    entries: Mutex<VecDeque<Entry>>,
}

impl Samples {
    pub(super) fn new() -> Samples {
        Samples { started: Stopwatch::start(), entries: Mutex::default() }
    }

    /// Adds the sample that ends now. `sizes` has the fields that do not describe requests.
    pub fn add(&self, now: Stopwatch, load: &Load, sizes: Sample, backup_failures: u64) {
        let mut entries = lock(&self.entries);
        let interval = now.since(entries.back().map_or(self.started, |last| last.taken));
        let seconds = interval.max(Duration::from_millis(1)).as_secs_f64();
        let sample = Sample {
            unix_millis: unix_time().as_millis() as i64,
            reads_per_second: load.reads as f64 / seconds,
            writes_per_second: load.writes as f64 / seconds,
            p50_micros: load.quantile_micros(0.5),
            p99_micros: load.quantile_micros(0.99),
            ..sizes
        };

        entries.retain(|entry| now.since(entry.taken) < SAMPLE_AGE_MAX);
        entries.push_back(Entry { taken: now, sample, backup_failures });
    }

    pub fn list(&self) -> Vec<Sample> {
        lock(&self.entries).iter().map(|entry| entry.sample).collect()
    }

    /// The count of the backup's failures as it was this long ago.
    pub fn backup_failures_before(&self, age: Duration) -> u64 {
        lock(&self.entries)
            .iter()
            .rfind(|entry| entry.taken.elapsed() >= age)
            .map_or(0, |entry| entry.backup_failures)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_off_by_at_most_an_eighth() {
        assert_eq!(Load::default().quantile_micros(0.5), 0);
        for micros in (0..40).chain([1000, 99_999, 7_000_000, u64::from(u32::MAX)]) {
            let mut load = Load::default();
            (0..98).for_each(|_| load.add_latency(Duration::from_micros(micros)));
            (0..2).for_each(|_| load.add_latency(Duration::MAX));
            let median = load.quantile_micros(0.5);
            assert!(micros < median && median <= micros + micros / 8 + 1, "{micros}: {median}");
            assert_eq!(load.quantile_micros(0.99), 1 << 32);
        }
    }

    #[test]
    fn samples_cover_15_minutes() {
        let samples = Samples::new();
        let load = Load { reads: 120, ..Load::default() };
        for minute in 1..=20 {
            let now = samples.started.later(Duration::from_secs(60 * minute));
            samples.add(now, &load, Sample { db_bytes: minute, ..Sample::default() }, 0);
        }
        let kept = samples.list().into_iter().map(|sample| (sample.db_bytes, sample.reads_per_second));
        assert_eq!(Vec::from_iter(kept), Vec::from_iter((6..=20).map(|minute| (minute, 2.0))));
    }
}
