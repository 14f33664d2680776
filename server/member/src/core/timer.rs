//! A periodic timer on the core's time.

use std::time::Duration;

/// A new timer is due at once.
#[derive(Debug, Default)]
pub(super) struct Timer {
    pub(super) due_at: Duration,
}

impl Timer {
    /// Returns whether the timer is due, and if so restarts it from `now`. Missed periods are skipped.
    pub(super) fn fire(&mut self, now: Duration, period: Duration) -> bool {
        let is_due = now >= self.due_at;
        if is_due {
            self.due_at = now + period;
        }
        is_due
    }
}
