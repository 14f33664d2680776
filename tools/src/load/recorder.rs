//! Collects the latencies and errors of a load.
//!
//! Latencies are kept in an HDR histogram, which needs the same memory for any number of requests. It limits
//! percentiles to three significant digits. All other figures are exact.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use hdrhistogram::Histogram;
use tokio::time::Instant;
use tonic::Status;

use crate::client::status_text;

/// The highest latency that a histogram can hold: a day.
const MAX_LATENCY_NANOS: u64 = 86_400_000_000_000;
/// The number of different error messages that are counted separately.
const ERROR_MESSAGES_MAX: usize = 1000;
/// The percentiles that are kept for each second.
pub(crate) const SECOND_PERCENTILES: [f64; 4] = [50.0, 90.0, 99.0, 99.9];

/// The exact figures of a set of latencies.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Totals {
    pub(crate) count: u64,
    pub(crate) min: Duration,
    pub(crate) max: Duration,
    sum: Duration,
    squares: f64,
}

impl Totals {
    fn add(&mut self, latency: Duration) {
        self.min = if self.count == 0 { latency } else { self.min.min(latency) };
        self.max = self.max.max(latency);
        self.count += 1;
        self.sum += latency;
        self.squares += latency.as_secs_f64().powi(2);
    }

    pub(crate) fn mean(&self) -> Duration {
        self.sum.div_f64(self.count.max(1) as f64)
    }

    /// The standard deviation in seconds. Without latencies it is NaN, as in etcd.
    pub(crate) fn deviation(&self) -> f64 {
        let count = self.count as f64;
        (self.squares / count - (self.sum.as_secs_f64() / count).powi(2)).abs().sqrt()
    }

    /// Corrects a rounded value of a histogram: it must not be outside of the exact extremes.
    pub(crate) fn clamp(&self, nanos: u64) -> Duration {
        Duration::from_nanos(nanos).clamp(self.min, self.max)
    }
}

/// The requests that ended within one second.
#[derive(Debug, Default)]
pub(crate) struct Second {
    pub(crate) totals: Totals,
    pub(crate) errors: u64,
    pub(crate) percentiles: [Duration; SECOND_PERCENTILES.len()],
}

/// The result of a load. Only successful requests have a latency.
#[derive(Debug)]
pub(crate) struct Measurements {
    /// The start as Unix time.
    pub(crate) began: Duration,
    pub(crate) elapsed: Duration,
    pub(crate) totals: Totals,
    /// In nanoseconds.
    pub(crate) latencies: Histogram<u64>,
    /// The number of failed requests by error text.
    pub(crate) errors: BTreeMap<String, u64>,
    /// The requests by the Unix second of their start, as etcd's `--sample` counts them.
    pub(crate) samples: BTreeMap<u64, Totals>,
    /// Every second since `began`. The last one is incomplete.
    pub(crate) seconds: Vec<Second>,
}

impl Measurements {
    /// Successful requests per second.
    pub(crate) fn rate(&self) -> f64 {
        self.totals.count as f64 / self.elapsed.as_secs_f64()
    }

    /// The number of requests, including those that failed.
    pub(crate) fn requests(&self) -> u64 {
        self.totals.count + self.errors.values().sum::<u64>()
    }

    pub(crate) fn quantile(&self, quantile: f64) -> Duration {
        self.totals.clamp(self.latencies.value_at_quantile(quantile))
    }
}

/// Collects measurements from its creation on.
pub(crate) struct Recorder {
    started: Instant,
    state: RefCell<State>,
}

struct State {
    all: Measurements,
    second: Second,
    second_latencies: Histogram<u64>,
}

impl State {
    fn close_seconds_before(&mut self, second: u64) {
        while (self.all.seconds.len() as u64) < second {
            let at =
                |percentile| self.second.totals.clamp(self.second_latencies.value_at_percentile(percentile));
            self.second.percentiles = SECOND_PERCENTILES.map(at);
            self.all.seconds.push(std::mem::take(&mut self.second));
            self.second_latencies.reset();
        }
    }
}

impl Recorder {
    pub(crate) fn start() -> Recorder {
        Recorder::start_at(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default())
    }

    fn start_at(began: Duration) -> Recorder {
        let latencies =
            Histogram::new_with_max(MAX_LATENCY_NANOS, 3).expect("the bound and precision are valid");
        let second_latencies = latencies.clone();
        let (elapsed, totals, errors, samples, seconds, second) = Default::default();
        let all = Measurements { began, elapsed, totals, latencies, errors, samples, seconds };
        Recorder { started: Instant::now(), state: RefCell::new(State { all, second, second_latencies }) }
    }

    /// Records a request that has just ended.
    pub(crate) fn record(&self, start: Instant, outcome: Result<(), Status>) {
        self.record_between(start - self.started, self.started.elapsed(), outcome);
    }

    fn record_between(&self, start: Duration, end: Duration, outcome: Result<(), Status>) {
        let state = &mut *self.state.borrow_mut();
        state.close_seconds_before(end.as_secs());
        let State { all, second, second_latencies } = state;

        if let Err(status) = outcome {
            let mut text = status_text(&status);
            if all.errors.len() >= ERROR_MESSAGES_MAX && !all.errors.contains_key(&text) {
                text = "other errors".to_owned();
            }
            *all.errors.entry(text).or_default() += 1;
            second.errors += 1;
            return;
        }

        let latency = end.saturating_sub(start);
        let sample = all.samples.entry((all.began + start).as_secs()).or_default();
        for totals in [&mut all.totals, &mut second.totals, sample] {
            totals.add(latency);
        }
        for histogram in [&mut all.latencies, second_latencies] {
            histogram.saturating_record(u64::try_from(latency.as_nanos()).unwrap_or(u64::MAX));
        }
    }

    pub(crate) fn finish(self) -> Measurements {
        let elapsed = self.started.elapsed();
        self.finish_after(elapsed)
    }

    fn finish_after(self, elapsed: Duration) -> Measurements {
        let mut state = self.state.into_inner();
        state.close_seconds_before(elapsed.as_secs() + 1);
        Measurements { elapsed, ..state.all }
    }
}

#[cfg(test)]
impl Measurements {
    /// Latencies of 1 to 59 ms in the first second, none in the next, then 60 to 100 ms and two errors.
    pub(crate) fn example() -> Measurements {
        let recorder = Recorder::start_at(Duration::from_secs(1_700_000_000));
        for millis in 1..=100 {
            let start = Duration::from_secs(millis / 60 * 2);
            recorder.record_between(start, start + Duration::from_millis(millis), Ok(()));
        }
        let end = Duration::from_millis(2500);
        for _ in 0..2 {
            recorder.record_between(end, end, Err(Status::unavailable("etcdserver: too many requests")));
        }
        recorder.finish_after(end)
    }
}
