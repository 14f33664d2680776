//! The reserve: disk space that the file holds in advance, so that a full disk cannot keep it from getting smaller.
//!
//! Freeing space first takes some. A delete adds tombstones and rewrites the index, and compactions and shrinking copy
//! pages. The file should have room for that on top of all unwritten changes. Its free pages count, and so do held
//! ones, which a checkpoint without space releases.

use std::sync::{Arc, Weak};

use super::Store;
use crate::file::source::Source;
use crate::page::PAGE;
use crate::tree_id::TreeId;

/// The usual reserve of an empty store.
pub const RESERVE_BASE_BYTES: u64 = 4 << 20;
/// Compactions and shrinking get the used pages divided by this: the copies of four checkpoints.
const COPIES_DIVISOR: u64 = 8;
/// While the disk is far from full, a delete gets at most this, or half of the used pages.
const ROOMY_DELETE_BYTES: u64 = 32 << 20;

/// How much of its reserve a store has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReserveLevel {
    /// All of it, and room for more writes.
    Ample,
    /// A [`ReserveJob`] is due.
    Low,
    /// The disk is full, and further writes would take from the reserve.
    Reached,
}

/// Preallocates a store's reserve. It may run on any thread, beside any other job.
#[derive(Debug)]
pub struct ReserveJob(Weak<Source>);

impl ReserveJob {
    /// Whether the job waits for a real disk.
    pub fn blocks(&self) -> bool {
        self.0.upgrade().is_some_and(|source| !source.is_simulated())
    }

    /// Returns the bytes that are left on the disk, or None if the reserve is incomplete.
    pub fn run(self) -> Option<u64> {
        self.0.upgrade()?.fill_reserve()
    }
}

impl Store {
    /// Sizes the reserve for the current state, with `base_bytes` for an empty store. Does no I/O. A store has no
    /// reserve until the first call.
    pub fn plan_reserve(&self, base_bytes: u64) -> ReserveLevel {
        let source = &self.state.source;
        let (used, flushable) = (self.size_in_use_bytes(), self.dirty.flushable() as u64);
        let copies = used / COPIES_DIVISOR;
        let delete_max =
            if source.allocation.is_tight() { u64::MAX } else { (used / 2).max(ROOMY_DELETE_BYTES) };
        let index = self.delete_bytes().min(delete_max).max(self.dirty.index() as u64);

        // Large values need runs of free pages, which only the end of the file is sure to have.
        let in_total = used + self.pinned_bytes() + flushable + index + copies + base_bytes;
        let at_end = self.size_bytes() + self.unwritten_insert_bytes().min(flushable) + base_bytes / 2;
        let needed = in_total.max(at_end);

        // The lead lets writes continue while a job runs.
        let lead = base_bytes / 2 + used / 64 + flushable / 4;
        source.allocation.want(needed + lead);
        match source.allocated_pages() * PAGE as u64 {
            allocated if allocated >= needed + lead / 2 => ReserveLevel::Ample,
            allocated if allocated < needed && source.allocation.fell_short() => ReserveLevel::Reached,
            _ => ReserveLevel::Low,
        }
    }

    /// Estimates the pages that a delete of all keys writes.
    fn delete_bytes(&self) -> u64 {
        let sums = |tree: TreeId| {
            self.checkpoints.durable.roots[tree as usize].map(|link| link.sums).unwrap_or_default()
        };
        // The sums of a damaged root can have any value.
        let bytes = |tree| sums(tree).leaf_bytes().min(self.size_in_use_bytes());
        let (index, added) = (sums(TreeId::Index), self.sizes.index_growth.total);
        let live =
            bytes(TreeId::Index) / index.count.max(1) * index.live.unsigned_abs().min(index.count) + added;

        // Each live key gets a tombstone in the history and one in the index, whose leaves are copied and split. Other
        // entries count half: the tombstones of an earlier delete have leaves of their own, which stay as they are.
        let others = bytes(TreeId::Index) + added - live;
        (7 * live + others) / 2 + bytes(TreeId::LeaseKey)
    }

    /// A job that preallocates what [`Store::plan_reserve`] has asked for.
    pub fn reserve_job(&self) -> ReserveJob {
        ReserveJob(Arc::downgrade(&self.state.source))
    }
}
