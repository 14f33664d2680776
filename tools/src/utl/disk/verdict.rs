//! Draws conclusions from the log's latencies: the verdict, and timeouts for raft.

use super::latency::Latencies;

/// etcd's guideline for the 99th percentile of log syncs.
const MAX_P99_MILLIS: f64 = 10.0;
const DEFAULT_HEARTBEAT_MILLIS: u64 = 100;
const HEARTBEATS_PER_ELECTION: u64 = 10;
/// A member refuses a longer election timeout.
const MAX_ELECTION_MILLIS: u64 = 50_000;

pub(super) struct Verdict {
    pub(super) name: &'static str,
    pub(super) reason: String,
    pub(super) exit_code: u8,
}

pub(super) fn verdict(log: &Latencies, in_memory: bool) -> Verdict {
    let slow = |reason| Verdict { name: "too slow", reason, exit_code: 2 };
    let unknown = |reason: &str| Verdict { name: "inconclusive", reason: reason.to_owned(), exit_code: 3 };
    if in_memory {
        return unknown("the directory is in memory; check one on a disk");
    }
    if log.max_seconds * 1e3 >= (DEFAULT_HEARTBEAT_MILLIS * HEARTBEATS_PER_ELECTION) as f64 {
        return slow(format!("a write stalled for {:.1} s, which would cause an election", log.max_seconds));
    }
    // A very slow disk yields too few samples for p99, but then a lower quantile already exceeds the limit.
    let mut quantiles = ["p50", "p90", "p99"].into_iter().zip(log.seconds).rev();
    let reason = |name, millis| format!("sync {name} is {millis:.2} ms (limit: {MAX_P99_MILLIS} ms)");
    match quantiles.find_map(|(name, seconds)| Some((name, seconds? * 1e3))) {
        Some((name, millis)) if millis > MAX_P99_MILLIS => slow(reason(name, millis)),
        Some((name @ "p99", millis)) => Verdict { name: "good", reason: reason(name, millis), exit_code: 0 },
        _ => unknown("too few syncs for p99; raise --duration"),
    }
}

/// The heartbeat interval and election timeout in milliseconds. A heartbeat covers a slow sync on both the leader
/// and a follower, and the election timeout twice the longest write.
pub(super) fn timeouts(log: &Latencies) -> (u64, u64) {
    let [_, _, p99, ..] = log.seconds;
    let seconds = p99.unwrap_or(log.max_seconds).max(log.max_seconds / HEARTBEATS_PER_ELECTION as f64);
    let heartbeat = ((2.0 * seconds * 1e3) as u64)
        .clamp(DEFAULT_HEARTBEAT_MILLIS, MAX_ELECTION_MILLIS / HEARTBEATS_PER_ELECTION)
        .next_multiple_of(50);
    (heartbeat, heartbeat * HEARTBEATS_PER_ELECTION)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conclusions_follow_the_latencies() {
        for (p50, p99, max_seconds, exit_code, suggested) in [
            (0.001, Some(0.010), 0.2, 0, (100, 1000)),
            (0.001, Some(0.011), 0.2, 2, (100, 1000)),
            (0.001, Some(0.090), 0.2, 2, (200, 2000)),
            (0.001, Some(0.002), 1.2, 2, (250, 2500)),
            (0.001, Some(0.002), 90.0, 2, (5000, 50_000)),
            (0.080, None, 0.14, 2, (300, 3000)),
            (0.001, None, 0.002, 3, (100, 1000)),
        ] {
            let log = Latencies {
                seconds: [Some(p50), None, p99, None, None],
                max_seconds,
                ..Latencies::default()
            };
            assert_eq!((verdict(&log, false).exit_code, timeouts(&log)), (exit_code, suggested), "{log:?}");
            assert_eq!(verdict(&log, true).exit_code, 3);
        }
    }
}
