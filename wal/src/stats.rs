//! Counters of the log: bytes, syncs, and how long syncs took.

use std::time::Duration;

/// Upper bounds of the buckets in microseconds. Those from 1 ms on are etcd's for
/// `etcd_disk_wal_fsync_duration_seconds` (0.001 * 2^n, 14 of them); the finer ones before are ours.
pub const SYNC_BUCKETS_MICROS: [u64; 20] = [
    16, 32, 64, 128, 256, 512, 1_000, 2_000, 4_000, 8_000, 16_000, 32_000, 64_000, 128_000, 256_000, 512_000,
    1_024_000, 2_048_000, 4_096_000, 8_192_000,
];

/// Syncs that take longer are logged, as in etcd.
const SLOW_SYNC: Duration = Duration::from_secs(1);

/// A histogram of sync durations.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SyncTimes {
    /// Syncs per bucket of [`SYNC_BUCKETS_MICROS`], not cumulative; the last one counts those above all bounds.
    pub counts: [u64; SYNC_BUCKETS_MICROS.len() + 1],
    /// The sum of all durations, in microseconds.
    pub sum_micros: u64,
}

impl SyncTimes {
    pub(crate) fn record(&mut self, micros: u64) {
        self.counts[SYNC_BUCKETS_MICROS.partition_point(|bound| *bound < micros)] += 1;
        self.sum_micros += micros;
        if let Some(took) = slow(Duration::from_micros(micros)) {
            let expected = format!("{}s", SLOW_SYNC.as_secs());
            log::warn!(took = took.as_str(), "expected-duration" = expected.as_str(); "slow fdatasync");
        }
    }

    /// How many syncs were measured.
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }
}

/// Formats the duration of a slow sync as Go does: `1.5s`, `2m3.000001s`. Returns None for a fast one.
fn slow(took: Duration) -> Option<String> {
    if took <= SLOW_SYNC {
        return None;
    }
    let (minutes, seconds) = (took.as_secs() / 60, took.as_secs() % 60);
    let text = format!("{seconds}.{:06}", took.subsec_micros());
    let seconds = text.trim_end_matches('0').trim_end_matches('.');
    Some(if minutes == 0 { format!("{seconds}s") } else { format!("{minutes}m{seconds}s") })
}

/// Counters since the log was opened.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Stats {
    /// Bytes of durable batches, with their padding. Bytes that are rewritten in a shared block count once.
    pub bytes_written: u64,
    /// The number of synced batches.
    pub syncs: u64,
    /// The durations of those syncs. With io_uring they include the write, since both are one operation. Empty on a
    /// simulated disk.
    pub sync_times: SyncTimes,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn syncs_of_more_than_a_second_are_logged() {
        let slow = |micros| slow(Duration::from_micros(micros));
        assert_eq!((slow(0), slow(1_000_000)), (None, None));
        let strings =
            [1_000_001, 1_200_000, 2_000_000, 10_050_000, 60_000_000, 123_000_001].map(|m| slow(m).unwrap());
        assert_eq!(strings, ["1.000001s", "1.2s", "2s", "10.05s", "1m0s", "2m3.000001s"]);
    }

    #[test]
    fn times_fall_into_the_bucket_with_the_next_bound() {
        let mut times = SyncTimes::default();
        for micros in [0, 16, 17, 1_000, 1_001, 8_192_000, 8_192_001] {
            times.record(micros);
        }
        assert_eq!((times.counts[0], times.counts[1], times.counts[6], times.counts[7]), (2, 1, 1, 1));
        assert_eq!((times.counts[19], times.counts[20], times.count()), (1, 1, 7));
        for n in 0..14 {
            assert!(SYNC_BUCKETS_MICROS.contains(&(1_000 << n)), "etcd's bucket {n}");
        }
    }
}
