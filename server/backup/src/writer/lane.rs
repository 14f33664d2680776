//! A sequence of jobs that run one at a time, with a growing delay after failures. A job that hangs is replaced.

use std::time::Duration;

use super::watchdog::WatchedTarget;

const FIRST_BACKOFF: Duration = Duration::from_millis(500);
/// A job that waits for the target without progress counts as one failure per interval.
const STALL_REPORT_INTERVAL: Duration = Duration::from_secs(15);
/// A job is abandoned after this time without progress. It keeps its thread, so the time doubles with each abandoned
/// job that is still blocked.
pub(super) const MAX_STALL: Duration = Duration::from_secs(60);

/// A job that makes no progress.
#[derive(Debug, Clone, Copy)]
pub(super) struct Stall {
    pub(super) time: Duration,
    /// The lane no longer waits for the job.
    pub(super) is_abandoned: bool,
}

#[derive(Debug)]
pub(super) struct Lane {
    running: Option<WatchedTarget>,
    abandoned: Vec<WatchedTarget>,
    /// How much of the current stall has been reported.
    reported: Duration,
    max_backoff: Duration,
    backoff: Duration,
    retry_at: Duration,
}

impl Lane {
    pub(super) fn new(max_backoff: Duration) -> Lane {
        let zero = Duration::ZERO;
        Lane {
            running: None,
            abandoned: Vec::new(),
            reported: zero,
            max_backoff,
            backoff: zero,
            retry_at: zero,
        }
    }

    pub(super) fn is_free(&self, now: Duration) -> bool {
        self.running.is_none() && now >= self.retry_at
    }

    pub(super) fn begin(&mut self, job: WatchedTarget) {
        assert!(self.running.is_none(), "a lane runs one job at a time");
        self.running = Some(job);
    }

    /// Ends the job, and keeps the backoff.
    pub(super) fn ended(&mut self) {
        assert!(self.running.is_some(), "only the running job reports a result");
        self.running = None;
    }

    pub(super) fn succeeded(&mut self) {
        self.ended();
        (self.backoff, self.retry_at) = (Duration::ZERO, Duration::ZERO);
    }

    pub(super) fn failed(&mut self, now: Duration) {
        self.backoff = (self.backoff * 2).clamp(FIRST_BACKOFF, self.max_backoff);
        (self.running, self.retry_at) = (None, now + self.backoff);
    }

    /// Returns the stall of the running job, if a report is due.
    pub(super) fn stall_to_report(&mut self, now: Duration) -> Option<Stall> {
        let time = self.running.as_ref()?.stalled_for(now);
        self.reported = self.reported.min(time);
        if time < self.reported + STALL_REPORT_INTERVAL {
            return None;
        }
        self.reported += STALL_REPORT_INTERVAL;

        self.abandoned.retain(WatchedTarget::has_job);
        let is_abandoned = time >= MAX_STALL.saturating_mul(2u32.saturating_pow(self.abandoned.len() as u32));
        if let Some(job) = self.running.take_if(|_| is_abandoned) {
            job.abandon();
            self.abandoned.push(job);
            self.failed(now);
        }
        Some(Stall { time, is_abandoned })
    }
}
