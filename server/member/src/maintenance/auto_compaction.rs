//! Schedules automatic compactions, which retain either a period of time or a number of revisions.
//!
//! Only the leader proposes them. Every member samples its revision, so a new leader can continue the schedule.

use std::collections::VecDeque;
use std::time::Duration;

use log::kv::Value;
use trilith_gocompat::format_duration;
use trilith_rpc::status;
use trilith_state::apply::Outcome;

use crate::config::Retention;

/// The interval between compactions in revision mode.
const REVISION_INTERVAL: Duration = Duration::from_secs(300);
/// Periodic mode compacts at least this often, however long the retention is.
const MAX_PERIODIC_INTERVAL: Duration = Duration::from_secs(3600);
const SAMPLES_PER_INTERVAL: u32 = 10;

#[derive(Debug)]
pub(crate) struct AutoCompaction {
    retention: Retention,
    /// The retention of periodic mode, as it is logged.
    period_for_log: String,
    /// The store's revision at each recent sample, oldest first.
    samples: VecDeque<i64>,
    /// When the next sample is due or, in revision mode, the next compaction.
    due_at: Duration,
    /// The time of the last successful compaction (initially zero), and the wait until the next one.
    succeeded_at: Duration,
    wait: Duration,
    /// The revision of the last successful compaction.
    compacted: i64,
    /// When the compaction in flight was proposed.
    proposed_at: Option<Duration>,
}

impl AutoCompaction {
    pub(crate) fn new(retention: Retention) -> AutoCompaction {
        let (due_at, wait) = match retention {
            Retention::Revisions(_) => (REVISION_INTERVAL, Duration::ZERO),
            Retention::Period(period) => (Duration::ZERO, period),
            Retention::All => (Duration::MAX, Duration::ZERO),
        };
        let samples = VecDeque::new();
        AutoCompaction {
            retention,
            period_for_log: format_duration(wait),
            samples,
            due_at,
            succeeded_at: Duration::ZERO,
            wait,
            compacted: 0,
            proposed_at: None,
        }
    }

    /// Takes a sample if one is due. Returns the revision to compact to, if a compaction is due.
    fn target(&mut self, now: Duration, revision: i64, is_primary: bool) -> Option<i64> {
        if now < self.due_at || self.proposed_at.is_some() {
            return None;
        }
        match self.retention {
            Retention::All => None,
            Retention::Revisions(retained) => {
                self.due_at = now + REVISION_INTERVAL;
                Some(revision.saturating_sub(retained))
                    .filter(|to| is_primary && *to > 0 && *to != self.compacted)
            }
            Retention::Period(period) => {
                let interval = period.min(MAX_PERIODIC_INTERVAL);
                let sample_interval = interval / SAMPLES_PER_INTERVAL;
                self.due_at = now + sample_interval;

                let target = self
                    .samples
                    .front()
                    .copied()
                    .filter(|_| is_primary && now >= self.succeeded_at + self.wait);
                if target.is_some() {
                    self.wait = interval;
                }

                let max_samples = (period.as_nanos() / sample_interval.as_nanos().max(1)) as usize + 1;
                self.samples.push_back(revision);
                if self.samples.len() > max_samples {
                    self.samples.pop_front();
                }
                target
            }
        }
    }

    /// Returns the revision of a compaction that the caller must propose now, if one is due.
    pub(crate) fn begin(&mut self, now: Duration, current: i64, is_primary: bool) -> Option<i64> {
        let revision = self.target(now, current, is_primary)?;
        self.proposed_at = Some(now);
        let (mode, key, retention) = self.log_fields();
        log::info!(revision, (key) = retention; "starting auto {mode} compaction");
        Some(revision)
    }

    /// Records the proposal's result. A failed compaction is retried at the next sample.
    pub(crate) fn finish(&mut self, now: Duration, revision: i64, response: &Outcome) {
        let took = format_duration(now - self.proposed_at.take().expect("a compaction is in flight"));
        let (mode, key, retention) = self.log_fields();
        match response {
            Err(status) if *status != status::COMPACTED => {
                log::warn!(revision, (key) = retention, error:% = status; "failed auto {mode} compaction");
            }
            _ => {
                log::info!(revision, (key) = retention, took:%; "completed auto {mode} compaction");
                (self.succeeded_at, self.compacted) = (now, revision);
            }
        }
    }

    /// etcd's name of the mode, and its field for the retention.
    fn log_fields(&self) -> (&'static str, &'static str, Value<'_>) {
        match self.retention {
            Retention::Revisions(count) => ("revision", "revision-compaction-retention", count.into()),
            _ => ("periodic", "compact-period", self.period_for_log.as_str().into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    /// Simulates one write per second. Returns the minute and the revision of each compaction.
    fn run(retention: Retention, minutes: u32, is_primary: impl Fn(u32) -> bool) -> Vec<(u32, i64)> {
        let mut state = AutoCompaction::new(retention);
        let mut done = Vec::new();
        for tick in 0..minutes * 10 {
            let now = MINUTE / 10 * tick;
            let revision = 1 + now.as_secs() as i64;
            if let Some(to) = state.target(now, revision, is_primary(tick / 10)) {
                done.push((tick / 10, to));
                (state.succeeded_at, state.compacted) = (now, to);
            }
        }
        done
    }

    // As in etcd, the oldest sample is one sample interval older than the period when a compaction is due.
    #[test]
    fn c7_periodic_mode_compacts_after_the_period_and_then_at_intervals() {
        let found = run(Retention::Period(10 * MINUTE), 41, |_| true);
        assert_eq!(found, [(10, 1), (20, 541), (30, 1141), (40, 1741)]);
        // More than an hour: samples every six minutes, a compaction an hour.
        let found = run(Retention::Period(120 * MINUTE), 301, |_| true);
        assert_eq!(found, [(120, 1), (180, 3241), (240, 6841), (300, 10441)]);
    }

    #[test]
    fn c7_revision_mode_compacts_every_five_minutes() {
        assert_eq!(run(Retention::Revisions(400), 16, |_| true), [(10, 201), (15, 501)]);
        assert_eq!(run(Retention::All, 1000, |_| true), []);
    }

    #[test]
    fn c7_only_a_leader_compacts_and_a_new_one_has_samples() {
        assert_eq!(run(Retention::Revisions(400), 16, |minute| minute > 12), [(15, 501)]);
        assert_eq!(run(Retention::Period(10 * MINUTE), 31, |minute| minute >= 15), [(15, 241), (25, 841)]);
    }
}
