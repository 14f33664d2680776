//! Reads the segments of a chain in order. Where two writers overlapped, one intact copy of an entry is enough,
//! but all intact copies must agree.

use trilith_objects::BackupTarget;

use super::error::Problem;
use crate::catalog::Chain;
use crate::name::SegmentName;
use crate::piece::Segment;

/// A position in a chain's segments.
pub(super) struct Segments<'a> {
    pub(super) target: &'a dyn BackupTarget,
    pub(super) chain: &'a Chain,
    pub(super) upcoming: &'a dyn Fn(&[SegmentName]),
    pub(super) rest: &'a [SegmentName],
}

impl Segments<'_> {
    /// Reads a segment with the entry `index`, which is beyond the previous segment. None at the end of the chain.
    pub(super) fn read_at(&mut self, index: u64) -> Result<Option<Segment>, Problem> {
        let mut failure = None;
        while let [name, later @ ..] = self.rest
            && name.first <= index
        {
            let from_here = std::mem::replace(&mut self.rest, later);
            if name.last >= index {
                (self.upcoming)(from_here);
                match Segment::read(self.target, name) {
                    Ok(segment) => return self.fork_in(&segment).map_or(Ok(Some(segment)), Err),
                    Err(error) => failure = Some(error.into()),
                }
            }
        }

        failure.or_else(|| self.gap_at(index)).map_or(Ok(None), Err)
    }

    /// Compares a segment with those that overlap it. Hashes cannot reveal a fork, since each branch has its own.
    fn fork_in(&self, segment: &Segment) -> Option<Problem> {
        self.rest.iter().take_while(|name| name.first <= segment.name.last).find_map(|name| {
            let copies = Segment::read(self.target, name).ok()?.entries();
            let shared = segment.entries().skip_while(|entry| entry.index < name.first);
            let (entry, _) = shared.zip(copies).find(|(entry, copy)| entry != copy)?;
            Some(Problem::Fork { one: segment.name.to_string(), other: name.to_string(), index: entry.index })
        })
    }

    /// The missing entries from `first` up to the next piece. None if no piece follows.
    fn gap_at(&self, first: u64) -> Option<Problem> {
        let segment = self.rest.first().map(|name| (name.first - 1, name.to_string()));
        let base = self.chain.bases.iter().find(|base| base.point.index >= first);
        let (last, next) =
            segment.into_iter().chain(base.map(|base| (base.point.index, base.to_string()))).min()?;
        Some(Problem::Gap { first, last, next })
    }
}
