//! Breaks down the latency of slow proposals: waiting for a leader, the disk, the peers, and earlier entries.
//!
//! The breakdown costs a fast request one comparison. Only a slow one looks up when its entry became durable.

use std::collections::VecDeque;
use std::time::Duration;

use trilith_rpc::activity::{self, Activity, Breakdown, Phase};
use trilith_rpc::status::{Code, Status};
use trilith_telemetry::metrics::Stopwatch;

use super::proposals::Timing;
use crate::request_log::trace;
use crate::responses::CoreResponse;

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

impl Default for Latency {
    fn default() -> Latency {
        Latency { syncs: SyncHistory::default(), stopwatch: Stopwatch::start(), batch_time: Duration::ZERO }
    }
}

impl Latency {
    pub(super) fn begin_batch(&mut self) {
        (self.stopwatch, self.batch_time) = (Stopwatch::start(), Duration::ZERO);
    }

    /// Returns how long it took to apply the latest entry.
    pub(super) fn entry_applied(&mut self) -> Duration {
        let took = self.stopwatch.lap();
        self.batch_time += took;
        took
    }

    /// Leaves the breakdown of a proposal for its handler, if it was slow. Its entry was just applied in `took`.
    pub(super) fn report(&self, activity: &Activity, now: Duration, timing: Timing, applied: AppliedEntry) {
        let Some(stopwatch) = timing.stopwatch else { return };
        let AppliedEntry { id, index, revision, took, is_long } = applied;

        // A long entry is applied before this step. Others are applied in it, while the core's time stands still.
        let (committed, applying) =
            if is_long { (now.saturating_sub(took), took) } else { (now, self.batch_time) };

        // `started` may be too early but never too late. That rules out fast requests without reading a clock.
        if committed.saturating_sub(timing.started) + applying <= activity.slow.breakdown_threshold() {
            return;
        }

        let proposed = timing.proposed.unwrap_or(timing.started);
        let durable =
            self.syncs.durable_at(index).unwrap_or(proposed).clamp(proposed, committed.max(proposed));
        let breakdown = Breakdown {
            queue: stopwatch.elapsed().saturating_sub(committed.saturating_sub(proposed) + applying),
            log: durable - proposed,
            quorum: committed.saturating_sub(durable),
            earlier: applying.saturating_sub(took),
            apply: took,
            revision,
        };
        activity.slow.put_breakdown(id, breakdown);
    }
}

/// An entry that was just applied.
#[derive(Debug, Clone, Copy)]
pub(super) struct AppliedEntry {
    /// The id of its request.
    pub(super) id: u64,
    pub(super) index: u64,
    /// The store's revision after it.
    pub(super) revision: i64,
    pub(super) took: Duration,
    pub(super) is_long: bool,
}

/// Tells the observation of a handler's call how its proposal has ended, and traces it if it was slow.
pub(super) fn end_proposal(result: &Result<CoreResponse, Status>, is_compaction: bool, now: Stopwatch) {
    match result {
        Ok(CoreResponse::Deferred(deferred, root)) => {
            activity::note_applied(root.view().revision(), deferred.branches())
        }
        Ok(_) => activity::note_applied(0, Vec::new()),
        Err(_) => {}
    }

    let unexplained = match result {
        // No majority has confirmed the entry in time.
        Err(status) if matches!(status.code, Code::Unavailable | Code::DeadlineExceeded) => Phase::Quorum,
        // A physical compaction responds when the old revisions are gone.
        Ok(_) if is_compaction => Phase::Apply,
        _ => Phase::Queue,
    };
    if let Some((breakdown, data)) = activity::end_proposal(now, unexplained) {
        trace::entry(&breakdown, data);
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
