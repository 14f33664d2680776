//! Breaks down the latency of slow proposals: waiting for a leader, the disk, the peers, and earlier entries.
//!
//! The breakdown costs a fast request one comparison. Only a slow one looks up when its entry became durable.

use std::collections::VecDeque;
use std::time::Duration;

use super::proposals::Timing;
use crate::metrics::Stopwatch;
use crate::request_log::trace;

/// Syncs within this time of each other are recorded as one.
const SYNC_RESOLUTION: Duration = Duration::from_millis(5);
/// Covers at least ten seconds, which is longer than the default request timeout.
const MAX_SYNCS: usize = 2000;

/// The measurements from which the breakdown of a slow proposal is computed.
#[derive(Debug)]
pub(super) struct Latency {
    pub(super) syncs: SyncHistory,
    stopwatch: Stopwatch,
    /// The time spent so far on applying the current batch.
    batch_time: Duration,
}

impl Latency {
    pub(super) fn new() -> Latency {
        Latency { syncs: SyncHistory::default(), stopwatch: Stopwatch::start(), batch_time: Duration::ZERO }
    }

    pub(super) fn begin_batch(&mut self) {
        (self.stopwatch, self.batch_time) = (Stopwatch::start(), Duration::ZERO);
    }

    /// Returns how long it took to apply the latest entry.
    pub(super) fn entry_applied(&mut self) -> Duration {
        let took = self.stopwatch.lap();
        self.batch_time += took;
        took
    }

    /// The steps of a slow proposal whose entry was just applied in `took`. None for a fast or untraced one.
    pub(super) fn breakdown(
        &self,
        now: Duration,
        timing: Timing,
        index: u64,
        took: Duration,
    ) -> Option<[(&'static str, Duration); 5]> {
        let stopwatch = timing.stopwatch?;

        // The core's time stands still between steps, so `started` may be too early but never too late. That is good
        // enough to rule out fast requests without reading a clock.
        if now.saturating_sub(timing.started) + self.batch_time <= trace::THRESHOLD {
            return None;
        }

        let proposed = timing.proposed.unwrap_or(timing.started);
        let queued = stopwatch.elapsed().saturating_sub(now.saturating_sub(proposed) + self.batch_time);
        let durable = self.syncs.durable_at(index).unwrap_or(proposed).clamp(proposed, now.max(proposed));
        Some([
            ("wait for the leader to take the request", queued),
            ("write and sync the log", durable - proposed),
            ("agreement among raft nodes", now.saturating_sub(durable)),
            ("apply earlier requests", self.batch_time.saturating_sub(took)),
            ("apply the request", took),
        ])
    }
}

/// The log's durable index over time, oldest first.
#[derive(Debug, Default)]
pub(super) struct SyncHistory(VecDeque<(u64, Duration)>);

impl SyncHistory {
    pub(super) fn record(&mut self, index: u64, now: Duration) {
        match self.0.back_mut() {
            Some((last, _)) if *last == index => {}
            Some((last, at)) if *last < index && now < *at + SYNC_RESOLUTION => *last = index,
            last => {
                // Another leader has replaced the end of the log.
                if last.is_some_and(|(last, _)| *last > index) {
                    self.0.clear();
                }
                if self.0.len() == MAX_SYNCS {
                    self.0.pop_front();
                }
                self.0.push_back((index, now));
            }
        }
    }

    /// When an entry became durable, if the history covers it.
    fn durable_at(&self, index: u64) -> Option<Duration> {
        let position = self.0.partition_point(|(durable, _)| *durable < index);
        self.0.get(position).filter(|_| position > 0).map(|(_, at)| *at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn syncs_are_remembered_by_entry() {
        let ms = Duration::from_millis;
        let mut syncs = SyncHistory::default();
        for (index, at) in [(1, 0), (5, 10), (7, 12), (9, 30), (9, 50)] {
            syncs.record(index, ms(at));
        }
        let at = [1, 2, 7, 8, 9, 10].map(|index| syncs.durable_at(index));
        assert_eq!(at, [None, Some(ms(10)), Some(ms(10)), Some(ms(30)), Some(ms(30)), None]);
        syncs.record(3, ms(60));
        assert_eq!(syncs.0, [(3, ms(60))]);
        for index in 4..10_000 {
            syncs.record(index, ms(index * 10));
        }
        assert_eq!(syncs.0.len(), MAX_SYNCS);
    }
}
