//! Spreads the steps of a scrub evenly over `--trilith-scrub-interval`.

use std::time::Duration;

use crate::pace::{Pacer, Urgency};

/// Decides when the next step of a scrub is due.
///
/// The pause before a step follows from the present size of the data, so a store that grows shortens it at once.
#[derive(Debug)]
pub(super) struct ScrubSchedule {
    /// The duration of a pass. Zero turns the regular passes off.
    interval: Duration,
    /// Limits the share of time that the steps take, however short the interval is.
    pacer: Pacer,
    stepped_at: Option<Duration>,
}

impl ScrubSchedule {
    pub(super) fn new(interval: Duration) -> ScrubSchedule {
        ScrubSchedule { interval, pacer: Pacer::default(), stepped_at: None }
    }

    /// When the next of a pass's `steps` is due. After damage, `max_pause` shortens the wait. None while a step runs,
    /// or if none is wanted.
    pub(super) fn deadline(&self, steps: u64, max_pause: Option<Duration>) -> Option<Duration> {
        let steps = u32::try_from(steps.max(1)).unwrap_or(u32::MAX);
        let regular = (!self.interval.is_zero()).then(|| self.interval / steps);
        let pause = regular.into_iter().chain(max_pause).min()?;

        // The first step does not wait, so a member that restarts often still makes progress.
        let due_at = self.stepped_at.map_or(Duration::ZERO, |at| at.saturating_add(pause));
        Some(due_at.max(self.pacer.deadline()?))
    }

    pub(super) fn begin(&mut self, now: Duration) {
        self.stepped_at = Some(now);
        self.pacer.begin(now);
    }

    pub(super) fn end(&mut self, now: Duration, applied: u64, urgency: Urgency) {
        self.pacer.end(now, applied, urgency);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    #[test]
    fn the_steps_of_a_pass_share_the_interval() {
        let mut schedule = ScrubSchedule::new(24 * HOUR);
        assert_eq!(schedule.deadline(1, None), Some(Duration::ZERO));
        schedule.begin(HOUR);
        assert_eq!(schedule.deadline(1, None), None, "a step is running");
        schedule.end(HOUR, 0, Urgency::Background);
        assert_eq!([1, 8].map(|steps| schedule.deadline(steps, None)), [Some(25 * HOUR), Some(4 * HOUR)]);
        assert_eq!(schedule.deadline(1, Some(HOUR)), Some(2 * HOUR));
    }

    #[test]
    fn without_an_interval_only_damage_starts_a_scrub() {
        let schedule = ScrubSchedule::new(Duration::ZERO);
        assert_eq!([None, Some(HOUR)].map(|max| schedule.deadline(1, max)), [None, Some(Duration::ZERO)]);
    }
}
