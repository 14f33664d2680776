//! The monotonic clock of one machine. It runs slightly fast or slow, and it may jump ahead, as after a virtual
//! machine was suspended. It never goes back.

use std::time::Duration;

const MILLION: i128 = 1_000_000;

/// A machine's monotonic clock.
#[derive(Debug, Clone)]
pub struct Clock {
    /// The true time when the clock was last set, and what it showed then.
    since: Duration,
    shown: Duration,
    /// How fast it runs, in millionths; negative if it is slow.
    drift_ppm: i64,
}

fn nanos(time: Duration) -> i128 {
    time.as_nanos() as i128
}

impl Clock {
    /// Creates a clock that shows 0 at the true time `now`.
    pub fn new(now: Duration, drift_ppm: i64) -> Clock {
        Clock { since: now, shown: Duration::ZERO, drift_ppm }
    }

    /// What the clock shows at a true time.
    pub fn at(&self, now: Duration) -> Duration {
        let passed = nanos(now - self.since) * (MILLION + i128::from(self.drift_ppm)) / MILLION;
        self.shown + Duration::from_nanos(passed as u64)
    }

    /// The first true time, rounded up to a microsecond, at which the clock shows at least `shown`.
    pub fn when(&self, shown: Duration) -> Duration {
        let left = nanos(shown.saturating_sub(self.shown)) * MILLION / (MILLION + i128::from(self.drift_ppm));
        self.since + Duration::from_micros(left as u64 / 1000 + 1)
    }

    /// Moves the clock ahead.
    pub fn jump(&mut self, now: Duration, by: Duration) {
        (self.shown, self.since) = (self.at(now) + by, now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_drifts_and_jumps() {
        let second = Duration::from_secs(1);
        let mut clock = Clock::new(second, -10_000);
        assert_eq!(clock.at(101 * second), 99 * second);
        clock.jump(101 * second, 5 * second);
        assert_eq!(clock.at(101 * second), 104 * second);
        for shown in [104_000, 104_001, 110_500].map(Duration::from_millis) {
            let when = clock.when(shown);
            assert!(clock.at(when) >= shown && clock.at(when) < shown + Duration::from_micros(2), "{when:?}");
        }
    }
}
