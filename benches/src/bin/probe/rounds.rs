//! Repeated measurements: their flags, their medians and their output.

use std::num::NonZeroUsize;
use std::ops::RangeInclusive;
use std::time::Duration;

use trilith_benches::stats::median;
use trilith_system::Result;
use trilith_system::load::Measurement;

#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct Rounds {
    /// Number of rounds. Each result is their median.
    #[arg(long, default_value = "5")]
    rounds: NonZeroUsize,
    /// Measured seconds per round; fractions are allowed.
    #[arg(long = "seconds", value_name = "SECONDS", default_value = "5", value_parser = parse_seconds)]
    pub(crate) time: Duration,
}

impl Rounds {
    pub(crate) fn numbers(self) -> RangeInclusive<usize> {
        1..=self.rounds.get()
    }

    /// The unmeasured time at the start of each round.
    pub(crate) fn warm_up(self) -> Duration {
        self.time / 5
    }
}

pub(crate) fn parse_seconds(text: &str) -> Result<Duration> {
    let time = text.parse().ok().and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    time.filter(|time| !time.is_zero()).ok_or_else(|| "expected a positive number of seconds".into())
}

/// The median of each figure.
pub(crate) fn medians(rounds: &[Measurement]) -> Measurement {
    let of = |figure: fn(&Measurement) -> f64| median(rounds.iter().map(figure));
    Measurement {
        requests: of(|round| round.requests as f64) as u64,
        rate: of(|round| round.rate),
        p50_us: of(|round| round.p50_us),
        p99_us: of(|round| round.p99_us),
        cpu_per_1000: of(|round| round.cpu_per_1000),
        written_per_1000: of(|round| round.written_per_1000),
        read_per_1000: of(|round| round.read_per_1000),
    }
}

pub(crate) fn describe(measured: &Measurement) -> String {
    format!(
        "{:.0}/s, p50 {:.3} ms, p99 {:.2} ms; per request {:.1} us CPU, {:.0} B read, {:.0} B written",
        measured.rate,
        measured.p50_us / 1000.0,
        measured.p99_us / 1000.0,
        measured.cpu_per_1000 * 1000.0,
        measured.read_per_1000 / 1000.0,
        measured.written_per_1000 / 1000.0,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seconds_are_positive_and_may_be_fractions() {
        assert_eq!(parse_seconds("0.25").unwrap(), Duration::from_millis(250));
        for text in ["0", "-1", "nan", "inf", "1s"] {
            assert!(parse_seconds(text).is_err(), "{text}");
        }
    }
}
