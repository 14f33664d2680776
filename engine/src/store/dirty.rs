//! The size of the dirty nodes, and the limits at which a checkpoint should write them.

use crate::options::Options;
use crate::tree_id::{TREES, TreeId};

/// Dirty index nodes replace their pages in the cache. So they may exceed the limit for dirty nodes, up to the cache's
/// budget divided by this.
const INDEX_DIRTY_DIVISOR: usize = 4;
/// A checkpoint is worth its two syncs if it frees this much memory.
const FLUSH_BYTES_MIN: usize = 4 << 20;
/// A larger store waits for half its size, up to this much: fewer checkpoints write its index less often.
const FLUSH_BYTES_MAX: usize = 32 << 20;

#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct DirtyBytes {
    pub(super) by_tree: [usize; TREES],
    /// `by_tree` when the current batch began.
    published: [usize; TREES],
    /// The limit without the nodes of the index, and the limit with them.
    pub(crate) limit: usize,
    total_limit: usize,
}

impl DirtyBytes {
    pub(super) fn new(options: &Options, index_bytes: usize) -> DirtyBytes {
        let mut dirty = DirtyBytes::default();
        dirty.set_limits(options);
        dirty.by_tree[TreeId::Index as usize] = index_bytes;
        dirty.publish();
        dirty
    }

    pub(super) fn set_limits(&mut self, options: &Options) {
        self.limit = options.dirty_bytes_max;
        self.total_limit = self.limit.max(options.cache_bytes / INDEX_DIRTY_DIVISOR);
    }

    pub(super) fn publish(&mut self) {
        self.published = self.by_tree;
    }

    pub(super) fn rollback(&mut self) {
        self.by_tree = self.published;
    }

    pub(super) fn total(&self) -> usize {
        self.by_tree.iter().sum()
    }

    pub(super) fn index(&self) -> usize {
        self.by_tree[TreeId::Index as usize]
    }

    /// The part that every checkpoint writes: all but the index.
    pub(super) fn flushable(&self) -> usize {
        self.total() - self.index()
    }

    pub(super) fn is_at_limit(&self) -> bool {
        self.total() >= self.total_limit || self.flushable() >= self.limit
    }

    /// Whether the index leaves room for further writes if it stays dirty.
    pub(super) fn may_keep_index(&self) -> bool {
        self.index() + self.limit / 2 <= self.total_limit
    }

    /// Whether a light checkpoint pays off in a store of this size.
    pub(super) fn is_worth_flushing(&self, store_bytes: u64) -> bool {
        let worthwhile = (store_bytes as usize / 2).clamp(FLUSH_BYTES_MIN, FLUSH_BYTES_MAX);
        self.flushable() >= worthwhile.max(self.index() / 2)
    }
}
