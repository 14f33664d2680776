//! The sizes of the user's keys and values below a link of the index.
//!
//! A branch cell with [`FLAG_SIZES`] stores them between its link and its key. Cells of format 2 have no room for
//! them, so both kinds of cell can share a page until the migration has replaced the old ones.

use super::{BRANCH_CELL_HEAD, FLAG_SIZES, PageMut, PageView, get_i48, get_u48, put_i48, put_u48};
use crate::tree_id::TreeId;

/// Bytes of the sizes in a branch cell.
pub(crate) const SIZES_BYTES: usize = 12;
pub(super) const TOTAL_AT: usize = BRANCH_CELL_HEAD;
pub(super) const LIVE_AT: usize = TOTAL_AT + 6;
/// The total of a cell whose sizes are unknown.
const STORED_UNKNOWN: u64 = (1 << 48) - 1;

/// Bytes of user keys and their values. Outside the index they are zero.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Sizes {
    /// Of all revisions.
    pub(crate) total: u64,
    /// Of the live keys. It can be negative for a subtree that begins within the history of a key.
    pub(crate) live: i64,
}

impl Sizes {
    /// An entry lacks its lengths, or a link on the way to it has no sizes.
    pub(crate) const UNKNOWN: Sizes = Sizes { total: u64::MAX, live: 0 };

    /// The sizes of a link that does not store them.
    #[inline]
    pub(crate) fn absent(tree: u8) -> Sizes {
        if tree == TreeId::Index as u8 { Sizes::UNKNOWN } else { Sizes::default() }
    }

    #[inline]
    pub(crate) fn is_known(self) -> bool {
        self.total != Sizes::UNKNOWN.total
    }

    /// Adds the sizes of other entries. Unknown sizes make the result unknown.
    #[inline]
    pub(crate) fn plus(self, other: Sizes) -> Sizes {
        match self.total.saturating_add(other.total) {
            u64::MAX => Sizes::UNKNOWN,
            total => Sizes { total, live: self.live.wrapping_add(other.live) },
        }
    }
}

/// The bytes that the sizes take in a cell with these flags.
#[inline]
pub(super) fn sizes_bytes(flags: u8) -> usize {
    usize::from(flags & FLAG_SIZES != 0) * SIZES_BYTES
}

impl PageView<'_> {
    /// Whether a branch cell has room for sizes.
    #[inline]
    pub(crate) fn has_sizes(self, i: usize) -> bool {
        self.0[self.cell(i)] & FLAG_SIZES != 0
    }

    #[inline]
    pub(super) fn sizes(self, i: usize) -> Sizes {
        if !self.has_sizes(i) {
            return Sizes::absent(self.tree());
        }
        match get_u48(self.0, self.cell(i) + TOTAL_AT) {
            STORED_UNKNOWN => Sizes::UNKNOWN,
            total => Sizes { total, live: get_i48(self.0, self.cell(i) + LIVE_AT) },
        }
    }
}

impl PageMut<'_> {
    /// Stores sizes in a cell, if it has room for them. Only damaged links add up to sizes that do not fit.
    pub(super) fn set_sizes(&mut self, i: usize, sizes: Sizes) {
        if self.view().has_sizes(i) {
            let fits = sizes.total < STORED_UNKNOWN && sizes.live.unsigned_abs() < 1 << 47;
            let (total, live) = if fits { (sizes.total, sizes.live) } else { (STORED_UNKNOWN, 0) };
            let at = self.view().cell(i);
            put_u48(self.0, at + TOTAL_AT, total);
            put_i48(self.0, at + LIVE_AT, live);
        }
    }
}
