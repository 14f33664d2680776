//! Decides whether the file has room for the overflow extents that shrinking would write.
//!
//! An extent needs contiguous pages. If all gaps are too short, its copy goes to the end of the file, and may not even
//! fit on the disk. So each copy is first tried on a clone of the allocator. The trial omits concurrent writes.

use crate::file::space::{EXTENT_PAGES_MAX, Space};
use crate::page::extent::Extent;

/// The free pages that the copies of a pass may take.
#[derive(Debug, Default)]
pub(crate) struct Gaps {
    trial: Space,
    /// The lengths of the copies that no checkpoint has begun to write.
    unwritten: Vec<u32>,
    /// The page up to which copies may grow the file.
    pub(super) end: u64,
    /// Whether an extent may move away from the start of the file.
    pub(super) allows_detours: bool,
    /// The size of the extents that could not move.
    pub(super) blocked_pages: u64,
    /// Whether a rewrite has found no room.
    pub(super) has_skipped_rewrite: bool,
}

impl Gaps {
    /// Notes that a checkpoint writes all copies so far.
    pub(crate) fn begin_checkpoint(&mut self) {
        self.unwritten.clear();
    }

    /// Starts again from the allocator of a checkpoint that has just ended.
    pub(super) fn survey(&mut self, space: &Space, attainable_pages: u64) {
        self.trial = space.trial();
        // The other half of the disk's room is left to the clients' writes.
        self.end = space.occupancy().high_water.midpoint(attainable_pages);

        let unwritten = std::mem::take(&mut self.unwritten);
        self.take(&unwritten, u64::MAX);
    }

    /// Takes a better place for this extent, and returns whether there was one.
    pub(super) fn take_for_move(&mut self, extent: Extent) -> bool {
        let end = if self.allows_detours { self.end } else { extent.page };
        let fits = self.take(&[extent.pages], end);
        if !fits {
            self.blocked_pages += u64::from(extent.pages);
        }
        fits
    }

    /// Takes room anywhere for extents of these lengths, and returns whether there was enough.
    pub(super) fn take_for_rewrite(&mut self, lengths: &[u32]) -> bool {
        let fits = self.take(lengths, self.end);
        self.has_skipped_rewrite |= !fits;
        fits
    }

    /// Takes a gap before the page `end` for each length, or none at all.
    fn take(&mut self, lengths: &[u32], end: u64) -> bool {
        let allocate = |pages: &u32| {
            // A damaged reference can have any length. Reading the extent reports that.
            let pages = (*pages).clamp(1, EXTENT_PAGES_MAX as u32);
            self.trial.allocate(pages.into()).map(|page| Extent { page, pages })
        };
        let taken: Vec<Extent> = lengths.iter().map_while(allocate).collect();

        let fits = taken.len() == lengths.len() && taken.iter().all(|extent| extent.range().end <= end);
        if fits {
            self.unwritten.extend(lengths);
        } else {
            for extent in taken {
                self.trial.free(extent).expect("the extent was just allocated");
            }
        }
        fits
    }
}
