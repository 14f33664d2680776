//! What an archive holds, judged by the names of its objects alone.

use std::io;

use trilith_objects::BackupTarget;

use crate::name::{BaseName, ChainId, Point, SegmentName};

/// The chains of an archive, sorted. Some may be empty.
pub fn chains(target: &dyn BackupTarget) -> io::Result<Vec<ChainId>> {
    let mut chains: Vec<_> =
        target.list("")?.folders.iter().filter_map(|name| ChainId::parse(name)).collect();
    chains.sort();
    Ok(chains)
}

/// The listed pieces of a chain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chain {
    /// The cluster and the history to which the pieces belong.
    pub id: ChainId,
    /// Its bases, by index.
    pub bases: Vec<BaseName>,
    /// The segments of the listed groups, by first index. They may overlap.
    pub segments: Vec<SegmentName>,
    /// The numbers of all its folders of segments, ascending.
    pub groups: Vec<u64>,
    /// The stored size of the listed pieces.
    pub bytes: u64,
}

/// A stretch of history in which every revision can be restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Span {
    /// The base with which it begins.
    pub from: Point,
    /// Its newest sample.
    pub to: Point,
    /// The index of its last entry.
    pub last: u64,
}

impl Chain {
    /// Lists all pieces.
    pub fn list(target: &dyn BackupTarget, id: ChainId) -> io::Result<Chain> {
        let mut chain = Chain::list_bases(target, id)?;
        for group in chain.groups.clone() {
            chain.list_group(target, group)?;
        }
        Ok(chain)
    }

    /// Lists the bases, and the last group that has segments.
    pub fn list_end(target: &dyn BackupTarget, id: ChainId) -> io::Result<Chain> {
        let mut chain = Chain::list_bases(target, id)?;
        let mut groups = chain.groups.clone();
        while chain.segments.is_empty()
            && let Some(group) = groups.pop()
        {
            chain.list_group(target, group)?;
        }
        Ok(chain)
    }

    /// Lists the bases and groups, but no segments.
    pub fn list_bases(target: &dyn BackupTarget, id: ChainId) -> io::Result<Chain> {
        let listing = target.list(&id.to_string())?;
        let groups =
            listing.folders.iter().filter_map(|name| id.parse_group(&format!("{id}/{name}"))).collect();
        let mut chain = Chain { id, bases: Vec::new(), segments: Vec::new(), groups, bytes: 0 };

        for object in listing.objects {
            if let Some(base) = BaseName::parse(id, &format!("{id}/{}", object.name)) {
                chain.bases.push(base);
                chain.bytes = chain.bytes.saturating_add(object.bytes);
            }
        }

        chain.bases.sort();
        chain.groups.sort();
        Ok(chain)
    }

    /// Adds the segments of a group that has not been listed yet.
    pub fn list_group(&mut self, target: &dyn BackupTarget, group: u64) -> io::Result<()> {
        let folder = self.id.folder(group);
        for object in target.list(&folder)?.objects {
            if let Some(segment) = SegmentName::parse(self.id, &format!("{folder}/{}", object.name)) {
                self.segments.insert(self.segments.partition_point(|other| *other < segment), segment);
                self.bytes = self.bytes.saturating_add(object.bytes);
            }
        }
        Ok(())
    }

    /// The listed segment that reaches furthest.
    pub fn last_segment(&self) -> Option<&SegmentName> {
        self.segments.iter().max_by_key(|segment| (segment.last, segment.point))
    }

    /// The highest index in the listed pieces; 0 if there are none.
    pub fn last_index(&self) -> u64 {
        let bases = self.bases.iter().map(|base| base.point.index);
        bases.chain(self.segments.iter().map(|segment| segment.last)).max().unwrap_or(0)
    }

    /// The samples in the names of the listed pieces, in no particular order.
    pub fn points(&self) -> impl Iterator<Item = Point> {
        self.bases.iter().map(|base| base.point).chain(self.segments.iter().map(|segment| segment.point))
    }

    /// The restorable stretches, oldest first. Between two of them, entries are missing.
    pub fn spans(&self) -> Vec<Span> {
        let mut spans: Vec<Span> = Vec::new();
        let mut segments = self.segments.iter().peekable();
        for &BaseName { point, .. } in &self.bases {
            // A base that the segments have reached continues their span. Any other base follows a gap.
            let continued = spans.pop_if(|span| point.index <= span.last);
            let mut span = continued.unwrap_or(Span { from: point, to: point, last: point.index });
            span.to = span.to.max(point);
            while let Some(segment) = segments.next_if(|segment| segment.first <= span.last + 1) {
                (span.to, span.last) = (span.to.max(segment.point), span.last.max(segment.last));
            }
            spans.push(span);
        }

        debug_assert!(spans.is_sorted_by(|a, b| a.last < b.from.index), "spans ascend and do not overlap");
        spans
    }
}
