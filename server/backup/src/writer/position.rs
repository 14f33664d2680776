//! How far a chain is written, and how far it can be restored.
//!
//! The two differ after a gap and in a new chain, where segments are stored before their base is complete. A listing
//! shows that too, so a successor writes the base if the writer stops before.

use std::io;

use trilith_member::core::{EntryFeed, Stamp};
use trilith_objects::BackupTarget;

use crate::catalog::Chain;
use crate::name::{BaseName, ChainId, Point, SegmentName};

pub(super) fn point_of(Stamp { index, revision, micros }: Stamp) -> Point {
    Point { index, revision, micros }
}

/// The end of a run of entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct End {
    /// The last entry.
    pub(super) last: u64,
    /// The newest sample up to that entry.
    pub(super) point: Point,
}

impl End {
    fn at(point: Point) -> End {
        End { last: point.index, point }
    }

    fn of(segment: &SegmentName) -> End {
        End { last: segment.last, point: segment.point }
    }

    /// Where segments begin without a predecessor. They include a request, by whose unique id other members recognise
    /// the chain even if the cluster stays idle.
    fn fresh(feed: &EntryFeed) -> End {
        End::at(point_of(feed.stamp_before_request().unwrap_or_else(|| feed.newest())))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Position {
    pub(super) chain: ChainId,
    /// The next segment follows this end.
    pub(super) written: End,
    pub(super) next_number: u64,
    /// The newest base.
    pub(super) base: Option<BaseName>,
    /// How far consecutive segments lead from that base.
    pub(super) restorable: Option<End>,
    /// A segment after that base has other recipients than the base.
    is_mixed: bool,
}

impl Position {
    pub(super) fn of_new_chain(chain: ChainId, feed: &EntryFeed) -> Position {
        Position {
            chain,
            written: End::fresh(feed),
            next_number: 0,
            base: None,
            restorable: None,
            is_mixed: false,
        }
    }

    /// Lists a chain backwards, to its newest base or to what is `known` to be restorable. None if the chain is
    /// empty and unknown.
    pub(super) fn list(
        target: &dyn BackupTarget,
        id: ChainId,
        known: Option<Position>,
    ) -> io::Result<Option<Position>> {
        let mut chain = Chain::list_bases(target, id)?;
        let base = chain.bases.last().copied();
        let at_base = base.map(|base| End::at(base.point));
        let known_end = known.filter(|known| known.base == base).and_then(|known| known.restorable);
        let mut restorable = at_base;

        while let Some(group) = chain.groups.pop() {
            chain.list_group(target, group)?;
            let (Some(first), Some(last)) = (chain.segments.first(), chain.last_segment()) else { continue };

            // The result of earlier polls counts only for the groups that this one does not list.
            let known_end = known_end.filter(|end| !chain.groups.is_empty() && end.last <= last.last);
            restorable = at_base.max(known_end.map(|end| end.min(End::of(first))));
            if restorable.is_none_or(|end| first.first <= end.last + 1) {
                break;
            }
        }

        let written = known.map(|known| known.written).or(chain.last_segment().map(End::of)).or(at_base);
        let next_number = known.map_or(0, |known| known.next_number);
        let is_mixed = known.is_some_and(|known| known.base == base && known.is_mixed);
        Ok(written.map(|written| {
            let mut position = Position { chain: id, written, next_number, base, restorable, is_mixed };
            chain.segments.iter().for_each(|segment| position.add(segment));
            position
        }))
    }

    /// Accounts for a stored segment.
    pub(super) fn add(&mut self, segment: &SegmentName) {
        assert_eq!(segment.chain, self.chain, "a position covers one chain");
        assert!(segment.point.index <= segment.last, "a segment's name has no sample beyond its end");

        self.written = self.written.max(End::of(segment));
        self.next_number = self.next_number.max(segment.number.saturating_add(1));
        self.is_mixed |= self
            .base
            .is_some_and(|base| segment.last > base.point.index && segment.recipients != base.recipients);
        if let Some(end) = self.restorable.as_mut().filter(|end| continues(segment, end.last)) {
            *end = End { last: end.last.max(segment.last), point: end.point.max(segment.point) };
        }
    }

    /// Gives up the entries after `written`. Continues at a base beyond them, or else at the present.
    pub(super) fn skip_gap(&mut self, feed: &EntryFeed) {
        let beyond = self.restorable.filter(|end| end.last > self.written.last);
        self.written = beyond.unwrap_or_else(|| End::fresh(feed));
    }

    /// The newest entry that any piece covers.
    pub(super) fn last(&self) -> u64 {
        self.written.last.max(self.restorable.map_or(0, |end| end.last))
    }

    /// Whether the newest base, or a segment after it, has other recipients than these. Then one of them may be unable
    /// to restore the newest revision.
    pub(super) fn has_other_recipients(&self, recipients: u32) -> bool {
        self.is_mixed || self.base.is_some_and(|base| base.recipients != recipients)
    }

    /// Whether the newest segments are useless without another base.
    pub(super) fn lacks_base(&self) -> bool {
        self.restorable.is_none_or(|end| end.last < self.written.last)
    }
}

fn continues(segment: &SegmentName, last: u64) -> bool {
    trilith_failpoint::plant!("bugBackupIgnoresGap", true);
    segment.first <= last + 1
}
