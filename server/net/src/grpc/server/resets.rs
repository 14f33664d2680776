//! Counts the streams that h2 remembers after the server has reset them.
//!
//! A call that ends before its client's half-close, such as a refused watch, ends with a reset. h2 then keeps the
//! stream for a while, to ignore its late frames.

use std::time::Duration;

use tokio::time::Instant;

/// How long h2 remembers a stream.
pub(super) const REMEMBERED_TIME: Duration = Duration::from_secs(5);
/// h2 forgets the oldest streams beyond this number.
pub(super) const REMEMBERED_MAX: usize = 8192;

/// Counts resets in periods of [`REMEMBERED_TIME`]. The last two have all that h2 still remembers.
#[derive(Debug, Default)]
pub(super) struct RecentResets {
    period_start: Option<Instant>,
    in_this_period: usize,
    in_previous_period: usize,
}

impl RecentResets {
    /// Returns the most streams that h2 can remember now.
    pub(super) fn add(&mut self, resets: usize, now: Instant) -> usize {
        let elapsed = now - *self.period_start.get_or_insert(now);
        if elapsed >= REMEMBERED_TIME {
            self.in_previous_period = if elapsed < 2 * REMEMBERED_TIME { self.in_this_period } else { 0 };
            self.in_this_period = 0;
            self.period_start = Some(now);
        }

        self.in_this_period += resets;
        (self.in_previous_period + self.in_this_period).min(REMEMBERED_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reset_counts_for_at_least_as_long_as_h2_remembers_it() {
        let mut resets = RecentResets::default();
        let start = Instant::now();
        let remembered = [(0, 100), (8, 10), (13, 1), (60, 1), (61, 10_000)]
            .map(|(second, count)| resets.add(count, start + Duration::from_secs(second)));
        assert_eq!(remembered, [100, 110, 11, 1, REMEMBERED_MAX]);
    }
}
