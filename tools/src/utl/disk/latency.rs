//! Times a repeated operation, in constant memory. A quantile is reported only if the samples can resolve it.

use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use trilith_wal::disk_check::QUANTILES;

/// An operation that takes a default heartbeat interval is a stall.
pub(super) const STALL: Duration = Duration::from_millis(100);
/// How often a measurement lets the runtime look for signals.
const YIELD_INTERVAL: Duration = Duration::from_millis(50);
const MAX_LATENCY_NANOS: u64 = 3_600_000_000_000;

#[derive(Clone, Debug, Default)]
pub(super) struct Latencies {
    pub(super) samples: u64,
    pub(super) per_second: f64,
    /// At [`QUANTILES`].
    pub(super) seconds: [Option<f64>; QUANTILES.len()],
    pub(super) max_seconds: f64,
    /// None for fio, which does not count them.
    pub(super) stalls: Option<u64>,
}

/// Evaluates each quantile that has at least one sample above it, in seconds.
pub(super) fn quantiles(samples: u64, nanos: impl Fn(f64) -> Option<f64>) -> [Option<f64>; QUANTILES.len()] {
    QUANTILES
        .map(|q| nanos(q).filter(|_| samples as f64 >= (1.0 / (1.0 - q)).round()).map(|nanos| nanos / 1e9))
}

/// Repeats a blocking operation for `time`. The operation may return its own timing for the quantiles. The maximum
/// and the stalls always cover the whole call.
pub(super) async fn measure<E>(
    time: Duration,
    mut operation: impl FnMut() -> Result<Option<Duration>, E>,
) -> Result<Latencies, E> {
    let mut nanos = Histogram::<u64>::new_with_max(MAX_LATENCY_NANOS, 3).expect("the bounds are valid");
    let started = Instant::now();
    let (mut yielded, mut max, mut stalls) = (started, Duration::ZERO, 0);

    while nanos.is_empty() || started.elapsed() < time {
        let before = Instant::now();
        let own = operation()?;
        let took = before.elapsed();
        nanos.saturating_record(own.unwrap_or(took).as_nanos() as u64);
        max = max.max(took);
        stalls += u64::from(took >= STALL);

        // The operation blocks the thread. Yielding lets the runtime notice a signal.
        if yielded.elapsed() >= YIELD_INTERVAL {
            tokio::task::yield_now().await;
            yielded = Instant::now();
        }
    }

    Ok(Latencies {
        samples: nanos.len(),
        per_second: nanos.len() as f64 / started.elapsed().as_secs_f64(),
        seconds: quantiles(nanos.len(), |q| {
            Some(nanos.value_at_quantile(q).min(max.as_nanos() as u64) as f64)
        }),
        max_seconds: max.as_secs_f64(),
        stalls: Some(stalls),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quantile_needs_enough_samples() {
        let known = |samples| quantiles(samples, Some).iter().flatten().count();
        assert_eq!([1, 2, 10, 99, 100, 1000, 9999, 10_000].map(known), [0, 1, 2, 2, 3, 4, 4, 5]);
    }

    #[tokio::test]
    async fn a_stall_outside_the_sync_counts() {
        let stalled = || {
            std::thread::sleep(STALL);
            Ok::<_, ()>(Some(Duration::ZERO))
        };
        let found = measure(Duration::ZERO, stalled).await.unwrap();
        assert_eq!((found.samples, found.stalls), (1, Some(1)));
        assert!(found.max_seconds >= 0.1 && found.per_second <= 10.0);
    }
}
