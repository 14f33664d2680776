//! What slow proposals waited for: a leader, the disk, the other members, or what was applied before them.
//!
//! Costs a request nothing but a comparison: only the trace of a slow one looks up when its entry was durable.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;

use super::Core;
use crate::metrics::Stopwatch;
use crate::trace;

/// Syncs that follow each other within this time count as one.
const GRAIN: Duration = Duration::from_millis(5);
/// How many are remembered: ten seconds of them, which is longer than a request may wait.
const SYNCS_MAX: usize = 2000;

/// When a proposal came, by the core's time, and when raft took it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Times {
    pub(super) started: Duration,
    pub(super) proposed: Duration,
    /// Runs since its caller came.
    pub(super) watch: Stopwatch,
}

/// Up to which entry the log was durable at which time, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Syncs(VecDeque<(u64, Duration)>);

impl Syncs {
    /// The log is durable up to an entry now.
    pub(super) fn note(&mut self, index: u64, now: Duration) {
        match self.0.back_mut() {
            Some((last, _)) if *last == index => {}
            Some((last, at)) if *last < index && now < *at + GRAIN => *last = index,
            last => {
                // Another leader has replaced the end of the log.
                if last.is_some_and(|(last, _)| *last > index) {
                    self.0.clear();
                }
                if self.0.len() == SYNCS_MAX {
                    self.0.pop_front();
                }
                self.0.push_back((index, now));
            }
        }
    }

    /// When an entry became durable; None when that is forgotten.
    fn durable_at(&self, index: u64) -> Option<Duration> {
        let at = self.0.partition_point(|(durable, _)| *durable < index);
        self.0.get(at).filter(|_| at > 0).map(|(_, at)| *at)
    }
}

impl Core {
    /// Logs what an entry waited for, if its caller waited for long. `took` is the time to apply it.
    pub(super) fn trace_entry(&self, times: Option<Times>, index: u64, took: Duration, data: &Bytes) {
        let Some(Times { started, proposed, watch }) = times else { return };
        let applying = self.observations.applying;
        // The core's time stands still between its steps, so that `started` may be too early, and never is too late: a
        // clock is only read for what may be slow.
        if self.now.saturating_sub(started) + applying <= trace::THRESHOLD {
            return;
        }
        let before = watch.elapsed().saturating_sub(self.now.saturating_sub(proposed) + applying);
        let durable = self
            .observations
            .syncs
            .durable_at(index)
            .unwrap_or(proposed)
            .clamp(proposed, self.now.max(proposed));
        let steps = [
            ("wait for the leader to take the request", before),
            ("write and sync the log", durable - proposed),
            ("agreement among raft nodes", self.now.saturating_sub(durable)),
            ("apply earlier requests", applying.saturating_sub(took)),
            ("apply the request", took),
        ];
        trace::entry(&steps, data.clone(), self.store.view().revision());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn syncs_are_remembered_by_entry() {
        let ms = Duration::from_millis;
        let mut syncs = Syncs::default();
        for (index, at) in [(1, 0), (5, 10), (7, 12), (9, 30), (9, 50)] {
            syncs.note(index, ms(at));
        }
        let at = [1, 2, 7, 8, 9, 10].map(|index| syncs.durable_at(index));
        assert_eq!(at, [None, Some(ms(10)), Some(ms(10)), Some(ms(30)), Some(ms(30)), None]);
        syncs.note(3, ms(60));
        assert_eq!(syncs.0, [(3, ms(60))]);
        for index in 4..10_000 {
            syncs.note(index, ms(index * 10));
        }
        assert_eq!(syncs.0.len(), SYNCS_MAX);
    }
}
