//! The file's length and its space on the disk: growth, truncation, and preallocation for the reserve.
//!
//! The reserve is part of the file, so using it never hands space to another process. It normally lies past the end,
//! where a copy of the file omits it. But a truncation frees all blocks there. So on a *tight* disk, which might not
//! return them, the file's length includes the reserve.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::Source;
use crate::error::StoreError;
use crate::page::PAGE;
use crate::page::extent::Extent;

/// The file grows by a thirty-second, but at least by 256 KiB and at most by 64 MiB.
const GROW_PAGES_MIN: u64 = 64;
const GROW_PAGES_MAX: u64 = 16_384;

/// The file is truncated in steps of 16 MiB. On a file system mounted with `discard`, the next sync of any file waits
/// for the disk to discard the freed blocks.
const TRUNCATE_STEP_PAGES: u64 = 4096;

/// A disk is tight if less than this would be left beside a second copy of the file.
const TIGHT_FREE_BYTES: u64 = 256 << 20;
/// Space is scarce below this, measured likewise: another program could take it all between two measurements.
const SCARCE_FREE_BYTES: u64 = 4 << 30;

/// A disk with less free space than this is full, so another program would probably take what the file frees.
const FULL_FREE_BYTES: u64 = 1 << 20;

/// The growth step for a file of this size, in pages.
fn growth(pages: u64) -> u64 {
    (pages / 32).clamp(GROW_PAGES_MIN, GROW_PAGES_MAX)
}

fn bytes(pages: u64) -> u64 {
    pages.saturating_mul(PAGE as u64)
}

/// The space of the file. The writer reads it without waiting for the disk.
#[derive(Debug, Default)]
pub(crate) struct Allocation {
    /// Held while the file's length or space changes.
    resizing: Mutex<()>,
    /// The pages that should have space. 0 in a store without a reserve.
    wanted_pages: AtomicU64,
    /// The pages that have space, if these are more than the file's length.
    reserved_pages: AtomicU64,
    /// No page before this one is in a hole.
    dense_pages: AtomicU64,
    /// What the disk had left at the last measurement.
    free_pages: AtomicU64,
    is_scarce: AtomicBool,
    /// Whether the file has had the large reserve since space became scarce.
    had_large_reserve: AtomicBool,
    is_tight: AtomicBool,
    /// Whether the latest preallocation found too little space.
    fell_short: AtomicBool,
    /// Whether the file is not truncated while the disk is full.
    holds_space: AtomicBool,
}

impl Allocation {
    fn lock(&self) -> MutexGuard<'_, ()> {
        self.resizing.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn want(&self, bytes: u64) {
        self.wanted_pages.store(bytes.div_ceil(PAGE as u64).next_multiple_of(GROW_PAGES_MIN), Relaxed);
    }

    pub(crate) fn has_reserve(&self) -> bool {
        self.wanted_pages.load(Relaxed) > 0
    }

    pub(crate) fn is_scarce(&self) -> bool {
        self.is_scarce.load(Relaxed)
    }

    pub(crate) fn had_large_reserve(&self) -> bool {
        self.had_large_reserve.load(Relaxed)
    }

    /// Whether the meta page should record the large reserve. One past the end of the file needs no record, since it
    /// is complete, and must have none, since a copy of the file lacks it.
    pub(crate) fn records_large_reserve(&self) -> bool {
        self.had_large_reserve() && self.is_tight()
    }

    pub(crate) fn confirm_large_reserve(&self) {
        self.had_large_reserve.store(true, Relaxed);
    }

    pub(crate) fn forget_large_reserve(&self) {
        self.had_large_reserve.store(false, Relaxed);
    }

    pub(crate) fn is_tight(&self) -> bool {
        self.is_tight.load(Relaxed)
    }

    pub(crate) fn fell_short(&self) -> bool {
        self.fell_short.load(Relaxed)
    }

    pub(crate) fn set_holds_space(&self, holds_space: bool) {
        self.holds_space.store(holds_space, Relaxed);
    }

    fn is_holding_space(&self) -> bool {
        self.holds_space.load(Relaxed) && bytes(self.free_pages.load(Relaxed)) < FULL_FREE_BYTES
    }
}

impl Source {
    /// The pages that can be written without new space.
    pub(crate) fn allocated_pages(&self) -> u64 {
        self.file_pages().max(self.allocation.reserved_pages.load(Relaxed))
    }

    /// The space beyond the reserve that the file keeps only because the disk is full. Does no I/O.
    pub(crate) fn withheld_bytes(&self) -> u64 {
        let surplus = self.allocated_pages().saturating_sub(self.allocation.wanted_pages.load(Relaxed));
        if self.allocation.is_holding_space() { bytes(surplus) } else { 0 }
    }

    /// The pages to which the file could grow, as last measured. Does no I/O.
    pub(crate) fn attainable_pages(&self) -> u64 {
        self.allocated_pages() + self.allocation.free_pages.load(Relaxed)
    }

    /// The file's space in bytes, with the reserve of an earlier process.
    pub(crate) fn allocated_bytes(&self) -> u64 {
        self.measure();
        bytes(self.allocated_pages() / GROW_PAGES_MIN * GROW_PAGES_MIN)
    }

    /// The bytes that the file's disk has left.
    pub(crate) fn free_bytes(&self) -> u64 {
        self.file.usage().free
    }

    /// Like [`Source::free_bytes`], but root also counts the blocks that ext4 reserves for it.
    pub(crate) fn usable_bytes(&self) -> u64 {
        self.free_bytes().max(self.file.fd().map_or(0, trilith_disk::privileged_bytes))
    }

    /// Finds out whether the disk has room for this many bytes, by allocating them. The file must have no reserve.
    pub(crate) fn can_allocate(&self, len: u64) -> Result<bool, StoreError> {
        let end = bytes(self.file_pages());
        let is_full = self.file.reserve(end, len).is_err_and(|error| trilith_disk::is_no_space(&error));
        self.file.set_len(end).map_err(self.io("truncate"))?;
        self.sync().map(|()| !is_full)
    }

    /// Returns all space after the first `pages` to the file system, but keeps the spare meta page. Errors: Io.
    pub(crate) fn release_reserve(&self, pages: u64) -> Result<(), StoreError> {
        let end = (pages + 1).next_multiple_of(GROW_PAGES_MIN).min(self.file_pages());
        self.file.set_len(bytes(end)).map_err(self.io("truncate"))?;
        self.set_file_pages(end);
        self.allocation.reserved_pages.store(end, Relaxed);
        self.sync()
    }

    /// Whether operations on the file take no time.
    pub(crate) fn is_simulated(&self) -> bool {
        self.file.fd().is_none()
    }

    /// Prepares free pages for writing: grows the file if necessary, and invalidates their cached state. Errors: Io,
    /// which may be a lack of space.
    pub(crate) fn prepare(&self, first: u64, pages: u64) -> Result<(), StoreError> {
        let (now, end) = (self.file_pages(), first + pages);
        if end > now {
            let _resizing = self.allocation.lock();
            self.measure();
            let grown = end.max(now + growth(now)).next_multiple_of(GROW_PAGES_MIN);
            match self.grow(grown) {
                Err(error) if error.is_no_space() && end < grown => self.grow(end)?,
                result => result?,
            }
        }
        self.invalidate(Extent::run(first, pages as u32));
        Ok(())
    }

    /// Allocates the space now, so that a full disk fails here, where the checkpoint can be abandoned, and not in a
    /// sync.
    fn grow(&self, to: u64) -> Result<(), StoreError> {
        let from = self.allocated_pages().min(to);
        if from > self.file_pages() {
            self.file.set_len(bytes(from)).map_err(self.io("grow"))?;
            self.set_file_pages(from);
        }
        if from == to {
            return Ok(());
        }

        if let Err(error) = self.file.allocate(bytes(from), bytes(to - from)) {
            // Returns a partial allocation to the file system.
            let _ = self.file.set_len(bytes(from));
            return Err(self.io("grow")(error));
        }
        self.set_file_pages(to);
        Ok(())
    }

    /// Notes whether the disk is tight, and finds the reserve of an earlier process. Returns the disk's free bytes.
    fn measure(&self) -> u64 {
        let (usage, allocation) = (self.file.usage(), &self.allocation);
        if allocation.reserved_pages.load(Relaxed) == 0 {
            // The rounding omits the file system's own blocks.
            let pages = usage.allocated / bytes(GROW_PAGES_MIN) * GROW_PAGES_MIN;
            allocation.reserved_pages.store(pages, Relaxed);
        }
        let own = bytes(self.allocated_pages());
        let spare = usage.free.saturating_sub(own);
        allocation.free_pages.store(usage.free / PAGE as u64, Relaxed);
        allocation.is_tight.store(spare < TIGHT_FREE_BYTES, Relaxed);
        allocation.is_scarce.store(spare < SCARCE_FREE_BYTES, Relaxed);
        allocation.had_large_reserve.fetch_and(spare < SCARCE_FREE_BYTES, Relaxed);
        usage.free
    }

    /// Preallocates as much of the wanted space as the disk has. Returns the bytes that are left on the disk, or None
    /// if the file did not get all of it.
    pub(crate) fn fill_reserve(&self) -> Option<u64> {
        let resizing = self.allocation.lock();
        self.release_surplus(&resizing);
        self.preallocate(&resizing)
    }

    /// Frees the space past the end of the file, if a burst of writes has left much more there than is wanted.
    fn release_surplus(&self, _resizing: &MutexGuard<'_, ()>) {
        self.measure();
        let end = self.file_pages();
        let kept = end.max(self.allocation.wanted_pages.load(Relaxed));
        if !self.allocation.is_tight()
            && self.allocated_pages() > kept + growth(kept)
            && self.file.set_len(bytes(end)).is_ok()
        {
            self.allocation.reserved_pages.store(end, Relaxed);
        }
    }

    /// Gives space to the free pages that an image or a sparse copy has left out. A checkpoint that chose one on a
    /// full disk would fail each time, however large the reserve is. After an error, the next call goes on.
    fn fill_holes(&self, _resizing: &MutexGuard<'_, ()>) {
        let dense_pages = &self.allocation.dense_pages;
        // The reserve of an earlier process is overestimated if the file system needs many blocks to map the file.
        let end = self.allocated_pages();
        while dense_pages.load(Relaxed) < end {
            // A file system may want free space for the whole range, even if that has its blocks.
            let from = dense_pages.load(Relaxed);
            let pages = (self.free_bytes() / bytes(2)).max(GROW_PAGES_MIN).min(end - from);
            if self.file.reserve(bytes(from), bytes(pages)).is_err() {
                return;
            }
            dense_pages.store(from + pages, Relaxed);
        }
        // Growth leaves no holes.
        dense_pages.store(u64::MAX, Relaxed);
    }

    fn preallocate(&self, resizing: &MutexGuard<'_, ()>) -> Option<u64> {
        let allocation = &self.allocation;
        if allocation.has_reserve() {
            self.fill_holes(resizing);
        }

        let wanted = allocation.wanted_pages.load(Relaxed);
        loop {
            // Only a failed allocation shows that the disk is full: root may use more than the free space. Small steps
            // beyond that space keep what they can get.
            let free = self.measure();
            let from = self.allocated_pages();
            let step = (free / bytes(GROW_PAGES_MIN)).max(1) * GROW_PAGES_MIN;
            let to = wanted.min(from + step).max(from);

            let result = self.allocate_up_to(to);
            if result.is_err() || to >= wanted {
                // Other errors are left to the next checkpoint, which reports them.
                allocation.fell_short.store(result.as_ref().is_err_and(StoreError::is_no_space), Relaxed);
                return result.ok().map(|()| free.saturating_sub(bytes(to - from)));
            }
        }
    }

    fn allocate_up_to(&self, to: u64) -> Result<(), StoreError> {
        let from = self.allocated_pages();
        if self.allocation.is_tight() {
            return self.grow(to);
        }
        if to > from {
            self.file.reserve(bytes(from), bytes(to - from)).map_err(self.io("grow"))?;
            self.allocation.reserved_pages.store(to, Relaxed);
        }
        Ok(())
    }

    /// Truncates the file to about `pages` pages, if that saves more than one growth step. The reserve stays.
    ///
    /// No root and neither checkpoint may refer to a later page. A failed truncation is harmless and only logged.
    /// Errors: Io from a sync.
    pub(crate) fn truncate(&self, pages: u64) -> Result<(), StoreError> {
        let (resizing, allocation) = (self.allocation.lock(), &self.allocation);
        self.measure();
        if allocation.is_holding_space() {
            return Ok(());
        }

        let needed = pages.next_multiple_of(GROW_PAGES_MIN);
        let kept = needed.max(allocation.wanted_pages.load(Relaxed));
        let end = if allocation.is_tight() || allocation.fell_short() { kept } else { needed };

        // After a burst of writes, the surplus may all be past the end.
        let has_surplus = self.allocated_pages() > kept + TRUNCATE_STEP_PAGES.max(kept / 4);
        let mut now = self.file_pages();
        if now < end || (now <= end + growth(end) && !has_surplus) {
            return Ok(());
        }

        loop {
            now = end.max(now.saturating_sub(TRUNCATE_STEP_PAGES));
            if let Err(error) = self.file.set_len(bytes(now)).map_err(self.io("truncate")) {
                log::warn!("cannot shrink the store's file: {error}");
                break;
            }
            self.set_file_pages(now);
            allocation.reserved_pages.store(now, Relaxed);
            if now == end {
                break;
            }
            self.sync()?;
        }
        self.preallocate(&resizing);
        Ok(())
    }
}
