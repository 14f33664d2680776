//! The monotonic clock of one machine. It runs slightly fast or slow, and it may jump ahead, as after a virtual
//! machine was suspended. It never goes back.

use std::time::Duration;

const MILLION: i128 = 1_000_000;

/// A machine's monotonic clock.
#[derive(Debug, Clone)]
pub struct Clock {
    /// The true time when the clock was last set, and what it showed then.
    set_at: Duration,
    reading: Duration,
    /// How fast it runs, in millionths; negative if it is slow.
    drift_ppm: i64,
}

fn nanos(time: Duration) -> i128 {
    time.as_nanos() as i128
}

impl Clock {
    /// Creates a clock that shows 0 at the true time `now`.
    pub fn new(now: Duration, drift_ppm: i64) -> Clock {
        Clock { set_at: now, reading: Duration::ZERO, drift_ppm }
    }

    /// What the clock shows at a true time.
    pub fn at(&self, now: Duration) -> Duration {
        let elapsed = nanos(now - self.set_at) * (MILLION + i128::from(self.drift_ppm)) / MILLION;
        self.reading + Duration::from_nanos(elapsed as u64)
    }

    /// The first true time, rounded up to a microsecond, at which the clock shows at least `reading`.
    pub fn when(&self, reading: Duration) -> Duration {
        let remaining =
            nanos(reading.saturating_sub(self.reading)) * MILLION / (MILLION + i128::from(self.drift_ppm));
        self.set_at + Duration::from_micros(remaining as u64 / 1000 + 1)
    }

    /// Moves the clock ahead.
    pub fn jump(&mut self, now: Duration, by: Duration) {
        (self.reading, self.set_at) = (self.at(now) + by, now);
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
        for reading in [104_000, 104_001, 110_500].map(Duration::from_millis) {
            let when = clock.when(reading);
            assert!(
                clock.at(when) >= reading && clock.at(when) < reading + Duration::from_micros(2),
                "{when:?}"
            );
        }
    }
}
