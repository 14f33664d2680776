//! A sequence of jobs that run one at a time, with a growing delay after failures.

use std::time::Duration;

const FIRST_BACKOFF: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(super) struct Lane {
    pub(super) is_busy: bool,
    max_backoff: Duration,
    backoff: Duration,
    retry_at: Duration,
}

impl Lane {
    pub(super) fn new(max_backoff: Duration) -> Lane {
        Lane { is_busy: false, max_backoff, backoff: Duration::ZERO, retry_at: Duration::ZERO }
    }

    pub(super) fn is_free(&self, now: Duration) -> bool {
        !self.is_busy && now >= self.retry_at
    }

    pub(super) fn succeeded(&mut self) {
        *self = Lane::new(self.max_backoff);
    }

    pub(super) fn failed(&mut self, now: Duration) {
        self.backoff = (self.backoff * 2).clamp(FIRST_BACKOFF, self.max_backoff);
        (self.is_busy, self.retry_at) = (false, now + self.backoff);
    }
}
