//! Detects a heavy load, and limits the share of a processor that a base takes, so that it does not slow puts.

use std::ops::Range;
use std::time::Duration;

use trilith_member::apply::quota::Quota;
use trilith_member::core::WallClock;

use crate::piece::Compression;

/// A segment of this size indicates a heavy load, since it holds the entries of at most a second.
const HEAVY_SEGMENT_BYTES: usize = 2 << 20;
/// A heavy load has ended after this time without such a segment.
const HEAVY_LOAD_GAP: Duration = Duration::from_secs(2);
/// Bases yield to a heavy load for at most this time. Restores would otherwise grow without bound.
const MAX_YIELD_TIME: Duration = Duration::from_secs(600);
/// That time starts again only after this long without a heavy load. A slow target leaves shorter gaps.
const MIN_CALM_TIME: Duration = Duration::from_secs(120);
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
    /// Half a percent of a processor, and no new base begins. A tenth slowed puts by 5 % without an idle core.
    Yielding,
}

impl Pace {
    fn pause_per_work(self) -> u32 {
        match self {
            Pace::Full => 0,
            Pace::Slow => 9,
            Pace::Yielding => 199,
        }
    }
}

/// The load of writes, judged by the size of segments.
#[derive(Debug)]
pub(super) struct Load {
    /// The latest period of heavy load.
    heavy: Range<Duration>,
    quota: Quota,
}

impl Load {
    pub(super) fn new(quota: Quota) -> Load {
        Load { heavy: Range::default(), quota }
    }

    /// Records the size of the next segment, and chooses its compression.
    pub(super) fn observe(&mut self, now: Duration, segment_bytes: usize) -> Compression {
        if segment_bytes < HEAVY_SEGMENT_BYTES {
            return Compression::Normal;
        }
        let continues = !self.heavy.is_empty() && now < self.heavy.end + MIN_CALM_TIME;
        let since = if continues { self.heavy.start } else { now };
        self.heavy = since..now + HEAVY_LOAD_GAP;
        Compression::Fast
    }

    /// A base never yields while new changes cannot be restored without it, or the pages that it pins could fill the
    /// quota.
    pub(super) fn pace(&self, now: Duration, lacks_base: bool, db_size: u64) -> Pace {
        let is_urgent = lacks_base || !self.quota.has_room(db_size, db_size / 3);
        let yields = self.heavy.contains(&now) && now < self.heavy.start + MAX_YIELD_TIME && !is_urgent;
        if yields { Pace::Yielding } else { Pace::Slow }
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
        for (pace, total_millis) in [(Pace::Full, 100), (Pace::Slow, 1000), (Pace::Yielding, 20_000)] {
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
    fn a_base_yields_to_a_heavy_load_for_ten_minutes_unless_it_is_urgent() {
        let (mut load, at) = (Load::new(Quota::new(1000)), Duration::from_secs);
        assert_eq!(load.observe(at(5), HEAVY_SEGMENT_BYTES - 1), Compression::Normal);
        assert_eq!(load.pace(at(5), false, 1), Pace::Slow);
        // The target is slow, so the segments are five seconds apart.
        for second in (10..700).step_by(5) {
            assert_eq!(load.observe(at(second), HEAVY_SEGMENT_BYTES), Compression::Fast);
            assert_eq!(load.pace(at(second), false, 700) == Pace::Yielding, second < 610, "{second}");
            assert_eq!([load.pace(at(second), true, 1), load.pace(at(second), false, 800)], [Pace::Slow; 2]);
        }
        load.observe(at(900), HEAVY_SEGMENT_BYTES);
        assert_eq!([901, 902].map(|second| load.pace(at(second), false, 1)), [Pace::Yielding, Pace::Slow]);
    }
}
