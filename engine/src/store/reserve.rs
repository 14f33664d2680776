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
use crate::checkpoint::index_size::IndexSize;
use crate::file::source::Source;
use crate::page::{PAGE, Sums};

/// The usual reserve of an empty store when space is scarce.
pub const RESERVE_BASE_BYTES: u64 = 4 << 20;
/// Compactions and shrinking get the used pages divided by this: the copies of four checkpoints.
const COPIES_DIVISOR: u64 = 8;
/// While the disk is far from full, the base is at most this.
const ROOMY_BASE_BYTES: u64 = 1 << 20;
/// On a full disk, the base shrinks towards that, to the file's space divided by this.
const BASE_DIVISOR: u64 = 4;
/// What a tombstone adds to its key's list of versions.
const TOMBSTONE_BYTES: u64 = 4;

/// How much of its reserve a store has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReserveLevel {
    /// Enough of it, and room for more writes.
    Ample,
    /// A [`ReserveJob`] is due.
    Low,
    /// The disk is full, and further writes would take from the reserve.
    Reached,
}

/// What a reserve has room for.
enum Kind {
    /// The unwritten changes or the copies.
    Small,
    /// Also a delete of all keys. See [`Store::plan_reserve_beside`].
    Large { disposable_bytes: u64, replaced_bytes: u64 },
}

/// The space that the file should have.
struct Plan {
    file_bytes: u64,
    /// Lets writes continue while a job runs.
    lead_bytes: u64,
}

impl Plan {
    fn level(&self, allocated: u64, is_disk_full: bool) -> ReserveLevel {
        if allocated >= self.file_bytes + self.lead_bytes / 2 {
            ReserveLevel::Ample
        } else if allocated < self.file_bytes && is_disk_full {
            ReserveLevel::Reached
        } else {
            ReserveLevel::Low
        }
    }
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
        self.plan_reserve_beside(base_bytes, 0)
    }

    /// Like [`Store::plan_reserve`], on a disk with files of `disposable_bytes` that an operator removes before
    /// deleting keys. If the disk is full, they count as room for that delete and its compaction.
    pub fn plan_reserve_beside(&self, base_bytes: u64, disposable_bytes: u64) -> ReserveLevel {
        let allocation = &self.state.source.allocation;
        let allocated = self.state.source.allocated_pages() * PAGE as u64;
        let base_min = base_bytes.min(ROOMY_BASE_BYTES);
        let is_scarce = allocation.is_scarce();

        let mut plan = if is_scarce {
            self.plan(base_bytes, Kind::Large { disposable_bytes: 0, replaced_bytes: 0 })
        } else {
            self.plan(base_min, Kind::Small)
        };
        if is_scarce && allocated >= plan.file_bytes {
            allocation.confirm_large_reserve();
        }
        allocation.want(plan.file_bytes + plan.lead_bytes);

        let is_disk_full = allocation.fell_short();
        if is_disk_full && !allocation.had_large_reserve() {
            // The disk was too small from the start, or has filled at once. Refusing puts would not bring the space.
            plan = self.plan(base_min, Kind::Small);
        } else if is_disk_full {
            let base_bytes = (allocated / BASE_DIVISOR).clamp(base_min, base_bytes);
            // Shrinking is about to free the replaced leaves, so they are no reason to refuse a put.
            let replaced_bytes =
                if self.is_repacking() { self.size_in_use_bytes() - self.packed_bytes() } else { 0 };
            plan = self.plan(base_bytes, Kind::Large { disposable_bytes, replaced_bytes });
        }

        plan.level(allocated, is_disk_full)
    }

    /// Like [`Store::plan_reserve`], but leaves the room for a large delete to another file. The next checkpoint frees
    /// it.
    pub fn plan_small_reserve(&self, base_bytes: u64) -> ReserveLevel {
        let source = &self.state.source;
        let plan = self.plan(base_bytes.min(ROOMY_BASE_BYTES), Kind::Small);
        source.allocation.forget_large_reserve();
        source.allocation.want(plan.file_bytes + plan.lead_bytes);
        plan.level(source.allocated_pages() * PAGE as u64, source.allocation.fell_short())
    }

    /// What [`Store::usable_disk_bytes`] would be after [`Store::plan_small_reserve`].
    pub fn room_beside_small_reserve(&self) -> u64 {
        let plan = self.plan(ROOMY_BASE_BYTES, Kind::Small);
        let source = &self.state.source;
        let freed =
            (source.allocated_pages() * PAGE as u64).saturating_sub(plan.file_bytes + plan.lead_bytes);
        source.usable_bytes().saturating_add(freed)
    }

    /// The bytes that this process can expect to allocate on the store's disk.
    pub fn usable_disk_bytes(&self) -> u64 {
        self.state.source.usable_bytes()
    }

    /// Whether the latest preallocation has found too little space. Checkpoints also preallocate.
    pub fn reserve_fell_short(&self) -> bool {
        self.state.source.allocation.fell_short()
    }

    /// Whether further changes should wait for a full checkpoint, since the next one might not fit otherwise. Refusing
    /// puts cannot ensure that: a few small ones that are already committed may copy much of the index.
    pub fn changes_await_checkpoint(&self) -> bool {
        // The next change may be as large again. Padding to whole pages can double the size of large values.
        let needed = || 2 * (2 * self.dirty.flushable() as u64 + self.unwritten_index_bytes());
        self.writable_bytes().is_some_and(|free| needed() > free)
    }

    /// Whether a put of this size, together with the unwritten ones, may take from the room that compactions and
    /// shrinking need for their copies.
    pub fn lacks_room_for_put(&self, bytes: u64) -> bool {
        // Padding to whole pages can double the size of large values.
        let needed = || self.room_for_copies_bytes() + 2 * (self.dirty_insert_bytes() + bytes);
        self.writable_bytes().is_some_and(|free| free < needed())
    }

    /// Whether the unwritten changes may take from that room, in a file that cannot grow.
    pub(super) fn lacks_room_for_changes(&self) -> bool {
        let unwritten = self.dirty.flushable() as u64 + self.unwritten_index_bytes();
        self.last_free_bytes().is_some_and(|free| free < unwritten + self.room_for_copies_bytes())
    }

    fn room_for_copies_bytes(&self) -> u64 {
        let planned = (self.packed_bytes() / COPIES_DIVISOR).max(ROOMY_BASE_BYTES);
        // The last puts before the refusals take a part of it, and should not wait.
        planned - planned / 4
    }

    /// Whether a compaction has ended, but only a checkpoint frees its pages.
    pub fn has_unwritten_compaction(&self) -> bool {
        self.sizes.has_unwritten_compaction()
    }

    /// Whether replaced leaves take more of a file that cannot grow than is still free. Each checkpoint of scattered
    /// changes adds to them, and only shrinking frees them.
    pub fn is_filling_with_replaced_leaves(&self) -> bool {
        self.last_free_bytes().is_some_and(|free| self.size_in_use_bytes() - self.packed_bytes() > free)
    }

    /// Whether shrinking has yet to free the replaced leaves that the reserve counts as room for a large delete.
    pub fn large_delete_awaits_shrinking(&self) -> bool {
        let packed = self.packed_bytes();
        let replaced = self.size_in_use_bytes() - packed;
        let needed = || self.delete_bytes(packed) + self.room_for_copies_bytes();
        self.is_repacking()
            && !self.shrinker.defragmentation.is_rewriting()
            && self.last_free_bytes().is_some_and(|free| (free..free + replaced).contains(&needed()))
    }

    /// Whether shrinking is moving pages, or about to.
    pub fn is_repacking(&self) -> bool {
        !self.shrinker.passes.is_idle()
    }

    /// The free pages of a file that cannot grow. None once no checkpoint fits: only further changes can help then.
    pub(crate) fn last_free_bytes(&self) -> Option<u64> {
        let source = &self.state.source;
        let is_limited = source.allocation.fell_short() && !self.checkpoints.is_stuck();
        let taken = || self.size_in_use_bytes() + self.pinned_bytes();
        is_limited.then(|| (source.allocated_pages() * PAGE as u64).saturating_sub(taken()))
    }

    /// Like [`Store::last_free_bytes`], but also on a tight disk that is not full yet. A member that catches up can
    /// apply more than fits before a preallocation fails.
    fn writable_bytes(&self) -> Option<u64> {
        let source = &self.state.source;
        let is_limited =
            source.allocation.has_reserve() && source.allocation.is_tight() && !self.checkpoints.is_stuck();
        let taken = || self.size_in_use_bytes() + self.pinned_bytes();
        let attainable = || (source.attainable_pages() * PAGE as u64).saturating_sub(taken());
        self.last_free_bytes().or_else(|| is_limited.then(attainable))
    }

    /// The used pages without those that only replaced leaves take.
    fn packed_bytes(&self) -> u64 {
        self.size_in_use_bytes().saturating_sub(self.checkpoints.durable.spare_pages() * PAGE as u64)
    }

    fn dirty_insert_bytes(&self) -> u64 {
        self.unwritten_insert_bytes().min(self.dirty.flushable() as u64)
    }

    /// What a full checkpoint writes of the index. Nodes may take ten times as much in memory as in the file.
    fn unwritten_index_bytes(&self) -> u64 {
        let whole = self.index_size(self.packed_bytes()).node_bytes + self.dirty_insert_bytes();
        whole.min(self.dirty.index() as u64)
    }

    fn plan(&self, base_bytes: u64, kind: Kind) -> Plan {
        let used = self.size_in_use_bytes();
        let packed = self.packed_bytes();
        let flushable = self.dirty.flushable() as u64;
        let inserts = self.dirty_insert_bytes();
        let unwritten = flushable + self.unwritten_index_bytes();
        let copies = packed / COPIES_DIVISOR;

        let room = if let Kind::Large { disposable_bytes, replaced_bytes } = kind {
            // The puts that are under way when the disk becomes full get the other half of the base.
            let delete = self.delete_bytes(packed).saturating_sub(base_bytes / 2 + replaced_bytes);
            let recovery = (delete + copies).saturating_sub(disposable_bytes);
            unwritten.max(inserts + recovery) + base_bytes
        } else {
            // More puts may be accepted before the writer sees that the reserve is reached.
            unwritten.max(inserts + base_bytes / 2).max(copies).max(base_bytes)
        };

        Plan {
            file_bytes: used + self.pinned_bytes() + room,
            lead_bytes: base_bytes / 2 + used / 64 + flushable / 4,
        }
    }

    /// Plans no reserve beyond `base_bytes`. The next job and the next checkpoint free the rest.
    pub fn yield_reserve(&self, base_bytes: u64) {
        self.state.source.allocation.want(self.size_in_use_bytes() + base_bytes);
    }

    /// Sets whether the file keeps its free pages while the disk is full. The next writes can reuse those, but might
    /// not get them back from the file system. Off until the first call.
    pub fn hold_space_on_full_disk(&self, holds_space: bool) {
        self.state.source.allocation.set_holds_space(holds_space);
    }

    /// The sums of the stored index and of its delta. Those of a damaged root can have any value.
    fn index_sums(&self) -> [Sums; 2] {
        let durable = &self.checkpoints.durable;
        [durable.index(), durable.delta.as_ref().map(|delta| delta.root)]
            .map(|root| root.map_or_else(Sums::default, |root| root.sums))
    }

    /// What the index and its delta take in a file whose entries take `packed_bytes`.
    fn index_size(&self, packed_bytes: u64) -> IndexSize {
        let [index, delta] = self.index_sums();
        // A damaged index cannot be measured. It takes about half at most, since the history has every key too.
        let rough = index.bytes.min(packed_bytes / 2);
        let unmeasured = IndexSize { node_bytes: rough, total_bytes: rough, lease_key_bytes: 0 };
        let stored = self.sizes.index.unwrap_or(unmeasured);

        let with_delta = |bytes: u64| bytes.saturating_add(delta.bytes).min(packed_bytes);
        IndexSize {
            node_bytes: with_delta(stored.node_bytes),
            total_bytes: with_delta(stored.total_bytes),
            lease_key_bytes: stored.lease_key_bytes.min(packed_bytes),
        }
    }

    /// Estimates the pages that a delete of all keys writes.
    fn delete_bytes(&self, packed_bytes: u64) -> u64 {
        let [index, delta] = self.index_sums();
        let entries = index.count.saturating_add(delta.count).clamp(1, packed_bytes.max(1));
        let live = (index.live as u64).saturating_add(delta.count).min(entries);

        // It copies each leaf of the index that has a live key. Its tombstones are in key order, so they compress as
        // the index does.
        let size = self.index_size(packed_bytes);
        let copied = size.node_bytes.min(live * PAGE as u64);
        let tombstones = live * (size.total_bytes / entries + TOMBSTONE_BYTES);

        let unwritten = self.unwritten_insert_bytes().min(self.dirty.index() as u64);
        // A delete also copies the leases' lists, but only for the keys that stay and get no tombstone. Revocations
        // copy little of those lists, but write their tombstones in that order, in which they take as much.
        copied + tombstones.max(size.lease_key_bytes) + 2 * unwritten
    }

    /// A job that preallocates what [`Store::plan_reserve`] has asked for.
    pub fn reserve_job(&self) -> ReserveJob {
        ReserveJob(Arc::downgrade(&self.state.source))
    }
}
