//! Limits the share of a processor that a base takes, so that it does not slow puts.

use std::time::Duration;

use trilith_member::apply::quota::Quota;
use trilith_member::core::WallClock;

const MIN_SLICE: Duration = Duration::from_millis(2);
/// A longer slice has mostly waited for a processor or the disk.
const MAX_SLICE: Duration = Duration::from_millis(20);

/// The time of the server or of the simulator.
pub trait Clock: WallClock {
    /// Blocks the calling job.
    fn pause(&self, time: Duration);
}

/// How fast a base is written or read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Pace {
    /// Without pauses.
    Full,
    /// A tenth of a processor.
    Slow,
    /// A hundredth of a processor. A tenth slowed puts by 5 % on a machine without an idle core.
    Minimal,
}

impl Pace {
    /// The pace under a heavy load of writes. A base is in a hurry while nothing newer can be restored without it, and
    /// when the pages that it pins could fill the quota.
    pub(super) fn under_heavy_load(is_missing: bool, db_size: u64, quota: Quota) -> Pace {
        if is_missing || !quota.has_room(db_size, db_size / 3) { Pace::Slow } else { Pace::Minimal }
    }

    fn pause_per_work(self) -> u32 {
        match self {
            Pace::Full => 0,
            Pace::Slow => 9,
            Pace::Minimal => 99,
        }
    }
}

/// Times slices of work, and pauses between them.
pub(super) struct Pacer<'a, P> {
    clock: &'a dyn Clock,
    /// Is asked at the end of each slice.
    pace: P,
    worked: Duration,
    /// The wall clock when the work last continued.
    resumed_micros: u64,
}

impl<'a, P: FnMut() -> Pace> Pacer<'a, P> {
    pub(super) fn new(clock: &'a dyn Clock, pace: P) -> Pacer<'a, P> {
        Pacer { clock, pace, worked: Duration::ZERO, resumed_micros: clock.micros() }
    }

    /// Excludes the time since the last [`Pacer::pause_if_due`] from the work.
    pub(super) fn resume(&mut self) {
        self.resumed_micros = self.clock.micros();
    }

    pub(super) fn pause_if_due(&mut self) {
        self.worked += Duration::from_micros(self.clock.micros().saturating_sub(self.resumed_micros));
        if self.worked >= MIN_SLICE {
            let slice = std::mem::take(&mut self.worked).min(MAX_SLICE);
            self.clock.pause(slice * (self.pace)().pause_per_work());
        }
        self.resume();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    #[derive(Debug, Default)]
    struct ManualClock(AtomicU64);

    impl WallClock for ManualClock {
        fn micros(&self) -> u64 {
            self.0.load(Ordering::Relaxed)
        }
    }

    impl Clock for ManualClock {
        fn pause(&self, time: Duration) {
            self.0.fetch_add(time.as_micros() as u64, Ordering::Relaxed);
        }
    }

    #[test]
    fn work_takes_its_share_of_the_time_and_waits_for_the_target_do_not_count() {
        let millisecond = Duration::from_millis(1);
        for (pace, total_millis) in [(Pace::Full, 100), (Pace::Slow, 1000), (Pace::Minimal, 10_000)] {
            let clock = ManualClock::default();
            let mut pacer = Pacer::new(&clock, || pace);
            for _ in 0..100 {
                clock.pause(7 * millisecond);
                pacer.resume();
                clock.pause(millisecond);
                pacer.pause_if_due();
            }
            assert_eq!(clock.micros() / 1000, 700 + total_millis);
        }
    }

    #[test]
    fn a_base_hurries_if_it_is_missing_or_the_quota_is_near() {
        let pace = |is_missing, db_size| Pace::under_heavy_load(is_missing, db_size, Quota::new(1000));
        assert_eq!(
            [pace(false, 700), pace(false, 800), pace(true, 1)],
            [Pace::Minimal, Pace::Slow, Pace::Slow]
        );
    }
}
