//! Finds the clock steps that keep a time from selecting one state.
//!
//! If a later sample has an earlier time, one of the two times is wrong, and the archive cannot tell which. So the two
//! samples around a requested time count only if no earlier sample is later than the first, and no later sample is
//! earlier than the second.

use trilith_objects::BackupTarget;

use crate::catalog::Chain;
use crate::error::PieceError;
use crate::name::Point;
use crate::piece::{Base, Segment};

/// Smaller steps are normal: the members take turns writing, each with its own clock.
const SKEW_MICROS_MAX: u64 = 1_000_000;

/// Two samples whose times contradict their order in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClockStep {
    /// The sample that comes first in the log, but has the later time.
    pub from: Point,
    /// The sample that follows it.
    pub to: Point,
}

impl ClockStep {
    /// Finds a step that casts doubt on the adjacent samples `before` and `after`.
    pub(super) fn find(
        target: &dyn BackupTarget,
        chain: &Chain,
        before: Point,
        after: Option<Point>,
    ) -> Option<ClockStep> {
        // A short excursion may begin and end within a segment, so that no name shows it.
        let mut points: Vec<Point> = chain.points().collect();
        let last = after.unwrap_or(before).index;
        let nearby =
            chain.segments.iter().filter(|name| name.last + 1 >= before.index && name.first <= last + 1);
        for segment in nearby.filter_map(|name| Segment::read(target, name).ok()) {
            points.extend(segment.marks.iter().map(|sample| sample.point));
        }

        let points = restorable(chain, points);

        let earlier = points.iter().rev().map(|&from| ClockStep { from, to: before });
        let later = points.iter().filter_map(|&to| Some(ClockStep { from: after?, to }));
        let is_intact = |point| !is_damaged_base(target, chain, point);
        let ahead = after.and_then(|after| end_of_lead(&points, after));
        earlier
            .chain(later)
            .chain(ahead)
            .chain(start_of_lag(&points, before))
            .find(|step| step.goes_back() && (step.to == before || is_intact(step.to)))
    }

    /// The largest step that the names in a chain show. Nothing proves for how long that clock was wrong.
    pub fn largest(chain: &Chain) -> Option<ClockStep> {
        let points = restorable(chain, chain.points().collect());
        let steps = points.windows(2).map(|pair| ClockStep { from: pair[0], to: pair[1] });
        steps.filter(ClockStep::goes_back).max_by_key(|step| step.from.micros - step.to.micros)
    }

    fn goes_back(&self) -> bool {
        self.from.index < self.to.index && self.from.micros.saturating_sub(self.to.micros) > SKEW_MICROS_MAX
    }
}

/// Sorts the samples of a chain, and drops those that cannot be restored.
fn restorable(chain: &Chain, mut points: Vec<Point>) -> Vec<Point> {
    // Outside the spans, a member that replayed its log may have stamped old entries with the present time.
    let spans = chain.spans();
    points.retain(|point| {
        spans
            .iter()
            .any(|span| *point == span.from || (span.from.index + 1..=span.last).contains(&point.index))
    });
    points.sort_unstable();
    points
}

/// The step that ends a lead of the clock, if `sample` may lie within that lead. A lead begins with a jump that is at
/// least as long as its final step back. It may last longer than that, so its early samples contradict no others.
fn end_of_lead(points: &[Point], sample: Point) -> Option<ClockStep> {
    points.windows(2).enumerate().find_map(|(at, pair)| {
        let step = ClockStep { from: pair[0], to: pair[1] };
        if !step.goes_back() || step.from.index < sample.index {
            return None;
        }
        let lead = step.from.micros - step.to.micros;
        let jump =
            points[..=at].windows(2).rfind(|pair| pair[1].micros.saturating_sub(pair[0].micros) >= lead)?;
        (jump[1].index <= sample.index).then_some(step)
    })
}

/// The step that begins a lag of the clock, if `sample` may lie within that lag. It mirrors [`end_of_lead`].
fn start_of_lag(points: &[Point], sample: Point) -> Option<ClockStep> {
    points.windows(2).enumerate().find_map(|(at, pair)| {
        let step = ClockStep { from: pair[0], to: pair[1] };
        if !step.goes_back() || step.to.index > sample.index {
            return None;
        }
        let lag = step.from.micros - step.to.micros;
        let jump =
            points[at + 1..].windows(2).find(|pair| pair[1].micros.saturating_sub(pair[0].micros) >= lag)?;
        (sample.index <= jump[0].index).then_some(step)
    })
}

/// Only the checksum of a base vouches for the time in its name.
fn is_damaged_base(target: &dyn BackupTarget, chain: &Chain, point: Point) -> bool {
    let base = chain.bases.iter().find(|base| base.point == point);
    base.is_some_and(|name| matches!(Base::open(target, name), Err(PieceError::Damaged { .. })))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The indexes of the samples, given in seconds, for which `find` returns a step.
    fn affected(seconds: &[u64], find: fn(&[Point], Point) -> Option<ClockStep>) -> Vec<u64> {
        let point = |(index, seconds): (u64, &u64)| Point { index, revision: 1, micros: seconds * 1_000_000 };
        let points: Vec<Point> = (0..).zip(seconds).map(point).collect();
        points.iter().filter(|sample| find(&points, **sample).is_some()).map(|sample| sample.index).collect()
    }

    #[test]
    fn a_lead_that_outlasts_its_error_affects_all_its_samples() {
        assert_eq!(affected(&[0, 2, 12, 14, 16, 18, 20, 22, 16, 18], end_of_lead), [2, 3, 4, 5, 6, 7]);
    }

    #[test]
    fn a_lag_that_outlasts_its_error_affects_all_its_samples() {
        assert_eq!(affected(&[10, 12, 6, 8, 10, 12, 14, 16, 26, 28], start_of_lag), [2, 3, 4, 5, 6, 7]);
    }
}
