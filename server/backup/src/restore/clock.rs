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

        // Outside the spans, a member that replayed its log may have stamped old entries with the present time.
        let spans = chain.spans();
        points.retain(|point| {
            spans
                .iter()
                .any(|span| *point == span.from || (span.from.index + 1..=span.last).contains(&point.index))
        });
        points.sort_unstable();

        let earlier = points.iter().rev().map(|&from| ClockStep { from, to: before });
        let later = points.iter().filter_map(|&to| Some(ClockStep { from: after?, to }));
        let is_intact = |point| !is_damaged_base(target, chain, point);
        earlier.chain(later).find(|step| step.goes_back() && (step.to == before || is_intact(step.to)))
    }

    fn goes_back(&self) -> bool {
        self.from.index < self.to.index && self.from.micros.saturating_sub(self.to.micros) > SKEW_MICROS_MAX
    }
}

/// Only the checksum of a base vouches for the time in its name.
fn is_damaged_base(target: &dyn BackupTarget, chain: &Chain, point: Point) -> bool {
    let base = chain.bases.iter().find(|base| base.point == point);
    base.is_some_and(|name| matches!(Base::open(target, name), Err(PieceError::Damaged { .. })))
}
