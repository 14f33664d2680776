//! The size of a store's content in etcd, which compresses nothing.

use super::build::{LEAF_BYTES_MAX, UNUSED_BYTES_PER_ENTRY_MAX, UNUSED_DIVISOR};
use super::format::{ELEMENT, HEADER};
use crate::error::StoreError;
use crate::page::PAGE;
use crate::root::View;
use crate::store::Store;
use crate::tree_id::TreeId;

/// The meta pages, the freelist, and the last page of each level of each bucket.
const FIXED_BYTES: u64 = 24 * PAGE as u64;
/// Page headers and branches take at most the size of the leaves divided by this.
const BRANCH_DIVISOR: u64 = 64;
/// etcd fills the leaves of its history to nine tenths of a page, but gives each at least two entries.
const ETCD_LEAF_BYTES: usize = PAGE * 9 / 10;
const ETCD_LEAF_ENTRIES_MIN: usize = 2;

fn file_bytes(leaf_bytes: u64) -> u64 {
    (FIXED_BYTES + leaf_bytes + leaf_bytes / BRANCH_DIVISOR).next_multiple_of(PAGE as u64)
}

impl Store {
    /// An upper bound for the size of a snapshot, and so of the database of an etcd that restores or receives it. It
    /// reads nothing. Entries removed since the last checkpoint still count.
    pub fn snapshot_bytes(&self) -> u64 {
        let buckets = TreeId::ALL
            .into_iter()
            .zip(self.checkpoints.durable.roots)
            .filter(|(tree, _)| tree.is_etcd_bucket());
        let entries: u64 = buckets.filter_map(|(_, root)| root).map(|root| root.sums.count).sum();
        let (written, unwritten) = (self.checkpoints.durable.bolt_bytes, self.unwritten_insert_bytes());

        // A leaf ends when it is full enough, or else with less than a page unused at its greatest size.
        let unused = entries * UNUSED_BYTES_PER_ENTRY_MAX as u64 + written / (LEAF_BYTES_MAX / PAGE) as u64;
        let unused = unused.min(written / UNUSED_DIVISOR as u64) + unwritten / UNUSED_DIVISOR as u64;
        file_bytes(written + unwritten + unused)
    }
}

impl View<'_> {
    /// The bytes that the entries of etcd's buckets take in a bbolt file. Errors: Io, Corrupt.
    pub fn bolt_entry_bytes(&self) -> Result<u64, StoreError> {
        let buckets = TreeId::ALL.into_iter().filter(|tree| tree.is_etcd_bucket());
        buckets
            .map(|tree| self.sums(tree, None, None).map(|sums| sums.bytes + ELEMENT as u64 * sums.count))
            .sum()
    }
}

/// Measures the leaves that etcd's defragmentation makes. They can take twice as much as those of an export.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct EtcdLayout {
    complete_bytes: u64,
    leaf_bytes: usize,
    leaf_entries: usize,
}

impl EtcdLayout {
    /// Adds an entry whose key and value have this length.
    pub(super) fn add(&mut self, len: usize) {
        let used = HEADER + self.leaf_bytes;
        if self.leaf_entries >= ETCD_LEAF_ENTRIES_MIN && used + ELEMENT + len > ETCD_LEAF_BYTES {
            self.complete_bytes += used.next_multiple_of(PAGE) as u64;
            (self.leaf_bytes, self.leaf_entries) = (0, 0);
        }
        self.leaf_bytes += ELEMENT + len;
        self.leaf_entries += 1;
    }

    pub(super) fn file_bytes(&self) -> u64 {
        file_bytes(self.complete_bytes + self.leaf_bytes as u64)
    }
}
