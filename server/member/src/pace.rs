//! Paces background work that runs in slices: compaction, shrinking, the scrubs, and the bases of a backup.
//!
//! After each slice, the work pauses for a multiple of the slice's duration. So it takes a fixed share of the time,
//! however fast the machine is. The caller supplies the time, and does the waiting.

use std::time::Duration;

/// The pause as a multiple of the slice: under load, under load while a client waits, and without load.
const BUSY_PAUSE_FACTOR: u32 = 12;
const AWAITED_PAUSE_FACTOR: u32 = 4;
const IDLE_PAUSE_FACTOR: u32 = 1;
/// A longer slice has mostly waited for a processor or the disk. The pause must not multiply that wait.
const SLICE_TIME_MAX: Duration = Duration::from_millis(20);

/// What waits for the work, which decides how long it pauses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Urgency {
    /// Nothing waits for it.
    Background,
    /// Nothing waits for it, and it pauses for at least this long.
    Spaced(Duration),
    /// A client's request waits for it.
    Awaited,
    /// The member's recovery waits for it. Such work never pauses.
    Recovery,
}

/// Decides when the next slice of one task may begin.
#[derive(Debug, Default)]
pub struct Pacer {
    /// When the running slice began.
    began_at: Option<Duration>,
    resume_at: Duration,
    /// The applied index after the last slice. The member is under load if it changes.
    applied: u64,
}

impl Pacer {
    /// When the next slice is due. None while one is running.
    pub fn deadline(&self) -> Option<Duration> {
        self.began_at.is_none().then_some(self.resume_at)
    }

    /// Whether the next slice may begin.
    pub fn is_due(&self, now: Duration) -> bool {
        self.deadline().is_some_and(|at| now >= at)
    }

    /// Records the start of a slice.
    pub fn begin(&mut self, now: Duration) {
        self.began_at = Some(now);
    }

    /// Records the end of the running slice, if there is one, and returns the pause after it. `applied` is the
    /// member's applied index.
    pub fn end(&mut self, now: Duration, applied: u64, urgency: Urgency) -> Duration {
        let Some(began_at) = self.began_at.take() else { return Duration::ZERO };
        let took = now.saturating_sub(began_at).min(SLICE_TIME_MAX);
        let is_idle = std::mem::replace(&mut self.applied, applied) == applied;
        let scaled = |factor| took * if is_idle { IDLE_PAUSE_FACTOR } else { factor };

        let pause = match urgency {
            Urgency::Background => scaled(BUSY_PAUSE_FACTOR),
            Urgency::Spaced(min_pause) => scaled(BUSY_PAUSE_FACTOR).max(min_pause),
            Urgency::Awaited => scaled(AWAITED_PAUSE_FACTOR),
            Urgency::Recovery => Duration::ZERO,
        };
        self.resume_at = now.saturating_add(pause);
        pause
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_depends_on_the_slice_the_load_and_the_urgency() {
        let millis = Duration::from_millis;
        for (took, applied, urgency, pause) in [
            (2, 1, Urgency::Background, 24),
            (2, 1, Urgency::Awaited, 8),
            (2, 0, Urgency::Background, 2),
            (2, 0, Urgency::Spaced(millis(10)), 10),
            (2, 1, Urgency::Spaced(millis(10)), 24),
            (5000, 1, Urgency::Background, 240),
            (5000, 1, Urgency::Recovery, 0),
        ] {
            let mut pacer = Pacer::default();
            pacer.begin(millis(100));
            assert!(!pacer.is_due(Duration::MAX));
            assert_eq!(pacer.end(millis(100 + took), applied, urgency), millis(pause));
            assert_eq!(pacer.deadline(), Some(millis(100 + took + pause)));
        }
    }
}
