//! Finds a requested revision or time in an archive. It never guesses between histories.

use super::error::{Problem, RestoreError};
use super::segments::Segments;
use crate::catalog::Chain;
use crate::name::Point;

/// The state to restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Goal {
    /// The state after the last archived entry.
    Newest,
    /// The state right after the entry that made this revision.
    Revision(i64),
    /// The last sample at or before this time, in microseconds since 1970.
    Time(u64),
}

/// A chain with its oldest and newest sample.
struct Extent<'c> {
    chain: &'c Chain,
    from: Point,
    to: Point,
}

impl Extent<'_> {
    fn of(chain: &Chain) -> Option<Extent<'_>> {
        let from = chain.bases.first().map(|base| base.point).or_else(|| chain.points().min())?;
        Some(Extent { chain, from, to: chain.points().max()? })
    }

    /// Whether this chain begins after the other one's end. Time alone does not decide, and neither do the ends: a
    /// cluster that has lost its data begins a newer, but empty chain, whose revision may overtake the old one.
    fn supersedes(&self, other: &Extent<'_>) -> bool {
        let follows =
            self.from.micros.min(self.to.micros) > other.to.micros && self.from.revision >= other.to.revision;
        self.chain.id.cluster == other.chain.id.cluster
            && (follows || self.encrypts(other) || self.resumes_after(other))
    }

    /// Whether the other chain began empty and ended within this one. That happens when the members start once without
    /// their volumes.
    fn resumes_after(&self, other: &Extent<'_>) -> bool {
        (other.from.revision == 1 && self.to.revision > other.to.revision)
            && (self.chain.id < other.chain.id && self.from.micros < other.from.micros)
            && other.to.micros < self.to.micros
    }

    /// Whether this chain began while the other one was written, and has outlasted it. That happens when members get
    /// their first recipient one after the other.
    fn encrypts(&self, other: &Extent<'_>) -> bool {
        (self.chain.id.is_encrypted && !other.chain.id.is_encrypted)
            && (other.from.micros..=other.to.micros).contains(&self.from.micros)
            && self.to.revision >= other.to.revision
    }

    /// Whether this chain was still written after the other one's end. An older chain needs more proof than its last
    /// time, which may come from a clock that was ahead.
    fn outlasts(&self, other: &Extent<'_>) -> bool {
        let lifetime = other.from.micros..=other.to.micros;
        let ran_beside = || self.chain.points().any(|point| lifetime.contains(&point.micros));
        self.to.micros > other.to.micros
            && (self.chain.id > other.chain.id || self.resumes_after(other) || ran_beside())
    }

    fn covers(&self, goal: Goal, all: &[Extent<'_>]) -> bool {
        let Extent { from, to, .. } = self;
        let is_newest = !all.iter().any(|other| other.supersedes(self));
        match goal {
            Goal::Newest => is_newest,
            Goal::Revision(revision) => {
                // Each entry after the last sample may have made a revision.
                let unsampled = self.chain.last_index() - to.index;
                (from.revision..=to.revision.saturating_add_unsigned(unsampled)).contains(&revision)
            }
            // An idle cluster writes nothing, so its chain stays valid until it writes to another one.
            Goal::Time(micros) => {
                let mut own = all.iter().filter(|other| other.chain.id.cluster == self.chain.id.cluster);
                // The first sample may come from a clock that was ahead.
                let has_begun =
                    self.chain.points().any(|point| point.index >= from.index && point.micros <= micros);
                has_begun && (micros <= to.micros || !own.any(|other| other.outlasts(self)))
            }
        }
    }
}

/// The one chain that covers a goal. Errors: Outside, Ambiguous.
pub fn choose(chains: &[Chain], goal: Goal) -> Result<&Chain, RestoreError> {
    let all: Vec<_> = chains.iter().filter_map(Extent::of).collect();
    let covering: Vec<_> = all.iter().filter(|extent| extent.covers(goal, &all)).collect();
    match covering[..] {
        [] => Err(RestoreError::Outside),
        [only] => Ok(only.chain),
        _ => Err(RestoreError::Ambiguous(covering.iter().map(|extent| extent.chain.id).collect())),
    }
}

/// Returns the two adjacent samples around a time. None if the chain begins after `micros`.
///
/// The second is the first sample, in log order, that is later than `micros`. So a clock that was set back does not
/// bring in later changes. It is None at the end of the chain, and a problem if the time falls into a lost part.
pub(super) fn samples_around(
    mut segments: Segments<'_>,
    micros: u64,
) -> Option<(Point, Result<Option<Point>, Problem>)> {
    let chain = segments.chain;

    // A member that replays its log stamps old entries with the present time. Where those entries cannot be restored
    // anyway, their samples must not hide the base with which the next span begins.
    let spans = chain.spans();
    let precedes_span = |point: &Point| {
        let next = spans.get(spans.partition_point(|span| span.last < point.index));
        next.is_some_and(|span| point.index <= span.from.index && span.from.micros <= micros)
    };

    // The names narrow the search without a download.
    let is_later = |point: &Point| point.micros > micros && !precedes_span(point);
    let Some(after) = chain.points().filter(is_later).min() else {
        return Some((chain.points().max()?, Ok(None)));
    };
    let mut before = chain.points().filter(|point| *point < after).max()?;

    // The segments between the two names have more samples.
    let mut next = before.index + 1;
    while next <= after.index {
        let segment = match segments.read_at(next) {
            Ok(segment) => segment?,
            Err(problem) => return Some((before, Err(problem))),
        };
        let points = segment.marks.iter().map(|sample| sample.point);
        for point in points.filter(|point| point.index >= next && *point < after) {
            if point.micros > micros {
                return Some((before, Ok(Some(point))));
            }
            before = point;
        }
        next = segment.name.last + 1;
    }
    Some((before, Ok(Some(after))))
}
