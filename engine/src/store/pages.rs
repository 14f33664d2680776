//! The pages of the file, and the checkpoints that keep copy-on-write from taking too many.

use super::Store;
use crate::page::PAGE;

/// One checkpoint should replace at most the used pages divided by this, or the minimum.
const REPLACED_DIVISOR: u64 = 32;
const REPLACED_BYTES_MIN: u64 = 1 << 20;
/// The minimum on a full disk: a quarter of the smallest reserve.
const FULL_DISK_REPLACED_BYTES_MIN: u64 = 256 << 10;
/// The pages that a checkpoint replaces are reusable three checkpoints later, so this many share the room.
const COPYING_CHECKPOINTS: u64 = 4;

impl Store {
    /// Length of the file.
    pub fn file_bytes(&self) -> u64 {
        self.state.source.file_pages() * PAGE as u64
    }

    /// Page high-water mark of the newest checkpoint times page size.
    pub fn size_bytes(&self) -> u64 {
        self.sizes.high_water * PAGE as u64
    }

    /// Like [`Store::size_bytes`], but counts only used pages.
    pub fn size_in_use_bytes(&self) -> u64 {
        self.sizes.used_pages * PAGE as u64
    }

    /// The size of the pages that only old roots pin.
    pub fn pinned_bytes(&self) -> u64 {
        self.checkpoints.pinned_bytes()
    }

    /// Whether old roots keep the file of a store that this one has replaced. See [`Store::take_over_from`].
    pub fn is_replaced_file_pinned(&self) -> bool {
        self.state.source.is_replaced_file_pinned()
    }

    pub(super) fn replaced_bytes_max(&self) -> u64 {
        let is_disk_full = self.state.source.allocation.fell_short();
        let minimum = if is_disk_full { FULL_DISK_REPLACED_BYTES_MIN } else { REPLACED_BYTES_MIN };
        (self.size_in_use_bytes() / REPLACED_DIVISOR).max(minimum)
    }

    /// What maintenance may copy for one checkpoint without filling the disk.
    pub(super) fn copied_bytes_max(&self) -> u64 {
        let source = &self.state.source;
        let pages = if source.allocation.fell_short() {
            source.allocated_pages()
        } else if source.allocation.is_tight() {
            source.attainable_pages()
        } else {
            return u64::MAX;
        };

        let room = (pages * PAGE as u64).saturating_sub(self.size_in_use_bytes() + self.pinned_bytes());
        (room / COPYING_CHECKPOINTS).max(FULL_DISK_REPLACED_BYTES_MIN)
    }

    /// Whether the compaction should pause for a checkpoint. Otherwise it could rewrite the whole store before one
    /// page is reusable. If no checkpoint fits, it continues, since it may free the nodes that do not fit.
    pub fn compaction_awaits_checkpoint(&self) -> bool {
        // On a full disk, the running checkpoint may have to be repeated, and must not grow meanwhile.
        let is_disk_full = self.state.source.allocation.fell_short();
        let frozen = if is_disk_full { self.sizes.compaction_frozen_bytes } else { 0 };
        let bytes_max = self.replaced_bytes_max().min(self.copied_bytes_max());
        let has_replaced_enough = frozen + self.sizes.compaction_dirty_bytes >= bytes_max;
        (has_replaced_enough && !self.checkpoints.is_stuck()) || self.changes_await_checkpoint()
    }

    /// Whether a full checkpoint would keep the file small: a compaction has ended, or writes have replaced so much of
    /// the index that the file may have to grow for the copy.
    pub fn space_wants_checkpoint(&self) -> bool {
        // Up to the size of etcd's file, fewer writes are worth more than less space.
        let spare = self.bolt_size_bytes().saturating_mul(5) / 4;
        let allowed = spare.saturating_sub(self.size_in_use_bytes()).max(self.replaced_bytes_max());
        (self.checkpoints.garbage.extents.index.len() * PAGE) as u64 >= allowed
            || self.sizes.has_unwritten_compaction()
    }
}
