//! A memory map that locks the store's file in memory, and the CPU's [`prefetch`].
//!
//! The map is never read, so neither a truncation nor a bad sector can cause a fault.
#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

use memmap2::{MmapOptions, MmapRaw};
use rustix::mm::mlock;

/// The file is mapped in chunks of this size, so that growth never moves a mapping.
const CHUNK_BYTES: u64 = 1 << 30;

/// Keeps a file in the operating system's cache until it is dropped.
#[derive(Debug, Default)]
pub(super) struct LockedMap {
    chunks: Vec<MmapRaw>,
    /// The length of the locked part.
    bytes: u64,
    /// Whether locking has failed. Further growth then stays unlocked.
    exhausted: bool,
}

impl LockedMap {
    /// Reads a file of this length into memory, and locks it there.
    pub(super) fn new(file: BorrowedFd<'_>, bytes: u64) -> io::Result<LockedMap> {
        let mut map = LockedMap::default();
        map.lock_up_to(file, bytes)?;
        Ok(map)
    }

    /// Follows the file to a new length.
    pub(super) fn resize(&mut self, file: BorrowedFd<'_>, bytes: u64) {
        self.bytes = self.bytes.min(bytes);
        if !self.exhausted
            && let Err(error) = self.lock_up_to(file, bytes)
        {
            log::warn!(
                "cannot lock the new part of the store in memory; raise the limit of locked memory: {error}"
            );
            self.exhausted = true;
        }
    }

    fn lock_up_to(&mut self, file: BorrowedFd<'_>, bytes: u64) -> io::Result<()> {
        while self.bytes < bytes {
            let (chunk, start) = ((self.bytes / CHUNK_BYTES) as usize, self.bytes % CHUNK_BYTES);
            if chunk == self.chunks.len() {
                let mut options = MmapOptions::new();
                options.offset(self.bytes - start).len(CHUNK_BYTES as usize);
                self.chunks.push(options.map_raw_read_only(file.as_raw_fd())?);
            }
            let len = (bytes - self.bytes).min(CHUNK_BYTES - start);
            let address = self.chunks[chunk].as_mut_ptr().wrapping_add(start as usize);
            // SAFETY: the range lies within a mapping that `self` owns, and locking changes no byte.
            unsafe { mlock(address.cast(), len as usize)? };
            self.bytes += len;
        }
        Ok(())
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
