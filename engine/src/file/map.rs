//! A read-only memory map of the store's file. It is the engine's only unsafe code, so [`prefetch`] is here, too.
//!
//! The file is mapped in chunks of 1 GiB. Growth adds chunks and never moves one, so slices stay valid and readers
//! never wait. One bit per page records whether the page has been verified since it was last written.
//!
//! Touching a mapped page past the end of the file kills the process. These rules prevent it:
//! - No slice extends past the length given to [`Map::resize`], which must never exceed the file's.
//! - That length is lowered before the file is truncated.
//! - Every slice is borrowed from a root. The pages of a live root are used or held, and a checkpoint truncates only
//!   after the last such page.
//!
//! When the file grows again, its new pages appear at the same addresses. Their bits are cleared before they are
//! written.
#![allow(unsafe_code)]

use std::io;
use std::ops::Range;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use memmap2::{Mmap, MmapOptions};
use rustix::mm::{MlockFlags, mlock_with};

use super::space::{REGION_PAGES, REGIONS_MAX};
use crate::page::PAGE;

const CHUNK_REGIONS: u64 = 8;
/// An extent lies within a region, so it lies within a chunk.
const CHUNK_PAGES: u64 = CHUNK_REGIONS * REGION_PAGES;
const CHUNKS_MAX: usize = REGIONS_MAX.div_ceil(CHUNK_REGIONS as usize);

#[derive(Debug)]
struct Chunk {
    bytes: Mmap,
    verified: Box<[AtomicU64]>,
}

/// The mapped file.
#[derive(Debug)]
pub(crate) struct Map {
    chunks: Box<[OnceLock<Chunk>]>,
    /// The number of pages that may be accessed.
    pages: AtomicU64,
    /// Whether the pages are locked in memory, including those added later.
    locked: AtomicBool,
}

impl Map {
    pub(crate) fn new() -> Map {
        let chunks = (0..CHUNKS_MAX).map(|_| OnceLock::new()).collect();
        Map { chunks, pages: AtomicU64::new(0), locked: AtomicBool::new(false) }
    }

    /// Sets the accessible length, after the file has grown or before it is truncated. Calls must not overlap.
    pub(crate) fn resize(&self, file: BorrowedFd<'_>, pages: u64) -> io::Result<()> {
        let chunks = pages.div_ceil(CHUNK_PAGES) as usize;
        for (i, chunk) in self.chunks.iter().enumerate().take(chunks) {
            if chunk.get().is_none() {
                let bytes = map_chunk(file, i as u64 * CHUNK_PAGES * PAGE as u64)?;
                let verified = (0..CHUNK_PAGES / 64).map(|_| AtomicU64::new(0)).collect();
                let _ = chunk.set(Chunk { bytes, verified });
            }
        }
        let before = self.pages.swap(pages, Ordering::AcqRel);
        // New pages are locked when they are first touched, so that the writer need not wait for all of them.
        if self.locked.load(Ordering::Relaxed)
            && let Err(error) = self.lock_pages(before..pages, MlockFlags::ONFAULT)
        {
            log::warn!(
                "cannot lock the new part of the store in memory; raise the limit of locked memory: {error}"
            );
            self.locked.store(false, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Reads the file into memory and locks it there, including future growth.
    pub(crate) fn lock(&self) -> io::Result<()> {
        self.lock_pages(0..self.pages.load(Ordering::Acquire), MlockFlags::empty())?;
        self.locked.store(true, Ordering::Relaxed);
        Ok(())
    }

    fn lock_pages(&self, pages: Range<u64>, flags: MlockFlags) -> io::Result<()> {
        let mut page = pages.start;
        while page < pages.end
            && let Some(chunk) = self.chunk(page)
        {
            let end = pages.end.min((page / CHUNK_PAGES + 1) * CHUNK_PAGES);
            let bytes = &chunk.bytes[(page % CHUNK_PAGES) as usize * PAGE..][..(end - page) as usize * PAGE];
            // SAFETY: the range lies within a mapping that is never unmapped while `self` lives, and no byte changes.
            unsafe { mlock_with(bytes.as_ptr().cast_mut().cast(), bytes.len(), flags)? };
            page = end;
        }
        Ok(())
    }

    fn chunk(&self, page: u64) -> Option<&Chunk> {
        self.chunks.get((page / CHUNK_PAGES) as usize)?.get()
    }

    /// `len` bytes from the beginning of a page; None if they reach beyond the file or the chunk.
    #[inline]
    pub(crate) fn slice(&self, page: u64, len: usize) -> Option<&[u8]> {
        let end = page.checked_add(len.div_ceil(PAGE) as u64)?;
        if end > self.pages.load(Ordering::Acquire) {
            return None;
        }
        let start = (page % CHUNK_PAGES) as usize * PAGE;
        self.chunk(page)?.bytes.get(start..start + len)
    }

    /// Whether the page has been verified since it was last written.
    #[inline]
    pub(crate) fn is_verified(&self, page: u64) -> bool {
        let bit = page % CHUNK_PAGES;
        self.chunk(page)
            .is_some_and(|c| c.verified[bit as usize / 64].load(Ordering::Acquire) >> (bit % 64) & 1 == 1)
    }

    pub(crate) fn set_verified(&self, page: u64) {
        let bit = page % CHUNK_PAGES;
        if let Some(chunk) = self.chunk(page) {
            chunk.verified[bit as usize / 64].fetch_or(1 << (bit % 64), Ordering::Release);
        }
    }

    /// Clears the page's bit, so that the next read verifies it.
    pub(crate) fn invalidate(&self, page: u64) {
        let bit = page % CHUNK_PAGES;
        if let Some(chunk) = self.chunk(page) {
            chunk.verified[bit as usize / 64].fetch_and(!(1 << (bit % 64)), Ordering::Release);
        }
    }
}

/// Prefetches a value into the CPU cache.
#[inline]
pub(crate) fn prefetch<T: ?Sized>(what: &T) {
    #[cfg(target_arch = "x86_64")]
    for line in (0..size_of_val(what)).step_by(64) {
        use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        let at = std::ptr::from_ref(what).cast::<i8>().wrapping_add(line);
        // SAFETY: it is a hint that changes nothing, whatever the address.
        unsafe { _mm_prefetch::<_MM_HINT_T0>(at) }
    }
    #[cfg(not(target_arch = "x86_64"))]
    let _ = what;
}

fn map_chunk(file: BorrowedFd<'_>, offset: u64) -> io::Result<Mmap> {
    // SAFETY: the map is read-only, and this process holds the file's exclusive lock. A root pins its generation, so
    // its pages are not overwritten while it lives, and the bytes of a slice never change. `slice` refuses access
    // past the end of the file.
    unsafe {
        MmapOptions::new()
            .offset(offset)
            .len(CHUNK_PAGES as usize * PAGE)
            .no_reserve_swap()
            .map(file.as_raw_fd())
    }
}
