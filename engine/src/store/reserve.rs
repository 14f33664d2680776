//! The reserve: disk space that the file holds in advance, so that a full disk cannot keep it from getting smaller.
//!
//! Freeing space first takes some. A delete adds tombstones and rewrites the index, and compactions and shrinking copy
//! pages. The file should have room for that on top of all unwritten changes. Its free pages count, and so do held
//! ones, which a checkpoint without space releases.
//!
//! All that is much, so the file takes it only when space gets scarce. Until then, it has room for the unwritten
//! changes or for the copies, whichever is more.

use std::sync::{Arc, Weak};

use super::Store;
use crate::file::source::Source;
use crate::page::PAGE;

/// The usual reserve of an empty store when space is scarce.
pub const RESERVE_BASE_BYTES: u64 = 4 << 20;
/// Compactions and shrinking get the used pages divided by this: the copies of four checkpoints.
const COPIES_DIVISOR: u64 = 8;
/// While the disk is far from full, the base is at most this.
const ROOMY_BASE_BYTES: u64 = 1 << 20;
/// A delete gets at most the space that the file can have divided by this. So the reserve shrinks with the disk.
const DELETE_ROOM_DIVISOR: u64 = 3;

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
        let index = self.dirty.index() as u64;
        let scarce_room = source.allocation.scarce_room();
        let base_bytes = if scarce_room.is_some() { base_bytes } else { base_bytes.min(ROOMY_BASE_BYTES) };
        let room = match scarce_room {
            Some(room) => {
                flushable
                    + index.max(self.delete_bytes().min(room / DELETE_ROOM_DIVISOR))
                    + copies
                    + base_bytes
            }
            None => (flushable + index).max(copies).max(base_bytes),
        };

        // Large values need runs of free pages, which only the end of the file is sure to have.
        let in_total = used + self.pinned_bytes() + room;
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
        let durable = &self.checkpoints.durable;
        let stored = [durable.index(), durable.delta.as_ref().map(|delta| delta.root)].into_iter().flatten();
        // The sums of a damaged root can have any value.
        let index = stored.fold(0u64, |bytes, root| bytes.saturating_add(root.sums.bytes));
        let unwritten = self.unwritten_insert_bytes().min(self.dirty.index() as u64);

        // It copies the index, and adds a tombstone for each key to the history.
        2 * (index.min(self.size_in_use_bytes()) + unwritten)
    }

    /// A job that preallocates what [`Store::plan_reserve`] has asked for.
    pub fn reserve_job(&self) -> ReserveJob {
        ReserveJob(Arc::downgrade(&self.state.source))
    }
}
