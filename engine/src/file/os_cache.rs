//! How the store uses the operating system's page cache.
//!
//! For a file that fits, that cache is a second tier. Point reads of a longer file bypass it. Writes and scans still
//! pass through it, because it lets a scan have many reads in flight, but their pages are dropped soon afterwards.
//!
//! The kernel's own read-ahead is off. Advice only affects speed, so its errors are ignored. On a file without a
//! descriptor, nothing here has an effect.

use std::io::{self, IoSliceMut};
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use rustix::fs::{Advice, Mode, OFlags, fadvise};
use rustix::io::{Errno, ReadWriteFlags, preadv2};
use trilith_disk::{File, OptionalCall};

use super::map::LockedMap;
use crate::page::PAGE;

/// The pages of a file that does not fit are dropped whenever this many bytes have passed through the cache.
const TRANSIT_BYTES_MAX: usize = 16 << 20;
/// The kernel cuts a request to read ahead to the device's limit, which is 128 KiB by default.
const ADVICE_PAGES_MAX: u64 = 32;
/// The store counts as cold for this many writes after a read has gone to the disk. Looking for misses in that many
/// writes takes longer than waiting for one more read.
const COLD_WRITES: usize = 1024;

/// The outcome of a read that must not wait for the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Attempt {
    Done,
    WouldBlock,
    /// The file system lacks such reads, or the read failed.
    Unknown,
}

/// The state of one file in the operating system's cache.
#[derive(Debug)]
pub(super) struct OsCache {
    file: Arc<dyn File>,
    /// The length of the longest file that fits.
    bytes_max: u64,
    bypassed: AtomicBool,
    /// A descriptor with O_DIRECT for misses, opened on first use.
    direct: OnceLock<Option<OwnedFd>>,
    /// Some file systems accept O_DIRECT at open but reject the reads.
    direct_rejected: AtomicBool,
    transit_bytes: AtomicUsize,
    cold_writes: AtomicUsize,
    locked: Mutex<Option<LockedMap>>,
}

impl OsCache {
    pub(super) fn new(file: Arc<dyn File>, bytes_max: u64) -> OsCache {
        let cache = OsCache {
            file,
            bytes_max,
            bypassed: false.into(),
            direct: OnceLock::new(),
            direct_rejected: false.into(),
            transit_bytes: 0.into(),
            cold_writes: 0.into(),
            locked: Mutex::new(None),
        };
        cache.advise(0, 0, Advice::Random);
        cache
    }

    /// Gives advice on some pages; with a count of 0, up to the end of the file.
    fn advise(&self, first: u64, pages: u64, advice: Advice) {
        if let Some(fd) = self.file.fd()
            && OptionalCall::Fadvise.check().is_ok()
        {
            let _ = fadvise(fd, first * PAGE as u64, NonZeroU64::new(pages * PAGE as u64), advice);
        }
    }

    fn locked(&self) -> MutexGuard<'_, Option<LockedMap>> {
        self.locked.lock().expect("no holder of this lock panics")
    }

    /// Adapts to a new length of the file.
    pub(super) fn resize(&self, bytes: u64) {
        let Some(fd) = self.file.fd() else { return };
        let mut locked = self.locked();
        if let Some(map) = &mut *locked {
            map.resize(fd, bytes);
        }
        self.bypassed.store(locked.is_none() && bytes > self.bytes_max, Relaxed);
    }

    /// Reads the file into memory and locks it there, including future growth.
    pub(super) fn lock(&self) -> io::Result<()> {
        let Some(fd) = self.file.fd() else { return Ok(()) };
        let mut locked = self.locked();
        *locked = Some(LockedMap::new(fd, self.file.len()?)?);
        self.bypassed.store(false, Relaxed);
        Ok(())
    }

    /// Whether the file is too long for the cache.
    pub(super) fn is_bypassed(&self) -> bool {
        self.bypassed.load(Relaxed)
    }

    /// Whether a miss should be read with O_DIRECT.
    pub(super) fn wants_direct(&self) -> bool {
        self.is_bypassed() && !self.direct_rejected.load(Relaxed)
    }

    pub(super) fn reject_direct(&self) {
        self.direct_rejected.store(true, Relaxed);
    }

    /// The file's descriptor: with O_DIRECT if that is wanted and possible.
    pub(super) fn fd(&self, direct: bool) -> Option<BorrowedFd<'_>> {
        let fd = self.file.fd()?;
        // Reopens the file through its descriptor, because its path may name another file by now.
        let open = || {
            let flags = OFlags::RDONLY | OFlags::DIRECT | OFlags::CLOEXEC;
            rustix::fs::open(format!("/proc/self/fd/{}", fd.as_raw_fd()), flags, Mode::empty()).ok()
        };
        Some(if direct { self.direct.get_or_init(open).as_ref().map_or(fd, AsFd::as_fd) } else { fd })
    }

    /// Fills the buffer if the cache has all of its bytes.
    pub(super) fn try_read(&self, buffer: &mut [u8], offset: u64) -> Attempt {
        let Some(fd) = self.file.fd().filter(|_| OptionalCall::Preadv2.check().is_ok()) else {
            return Attempt::Unknown;
        };
        let len = buffer.len();
        match preadv2(fd, &mut [IoSliceMut::new(buffer)], offset, ReadWriteFlags::NOWAIT) {
            Ok(read) if read == len => Attempt::Done,
            Ok(_) | Err(Errno::AGAIN) => Attempt::WouldBlock,
            Err(_) => Attempt::Unknown,
        }
    }

    /// Starts reading pages in the background.
    pub(super) fn read_ahead(&self, pages: Range<u64>) {
        for first in pages.clone().step_by(ADVICE_PAGES_MAX as usize) {
            self.advise(first, ADVICE_PAGES_MAX.min(pages.end - first), Advice::WillNeed);
        }
    }

    /// Counts bytes that a scan or a write has brought into the cache.
    pub(super) fn count_transit(&self, bytes: usize) {
        if self.is_bypassed() && self.transit_bytes.fetch_add(bytes, Relaxed) >= TRANSIT_BYTES_MAX {
            self.release();
        }
    }

    /// Drops the clean pages of a file that does not fit.
    pub(super) fn release(&self) {
        if self.is_bypassed() {
            self.transit_bytes.store(0, Relaxed);
            self.advise(0, 0, Advice::DontNeed);
        }
    }

    /// Whether reads are likely to go to the disk.
    #[inline]
    pub(super) fn is_cold(&self) -> bool {
        self.is_bypassed() || self.cold_writes.load(Relaxed) > 0
    }

    pub(super) fn mark_cold(&self) {
        self.cold_writes.store(COLD_WRITES, Relaxed);
    }

    /// One batch alone never ends the cold state: its own writes may have been the ones that missed.
    pub(super) fn count_batch(&self, writes: usize) {
        let writes = writes.clamp(1, COLD_WRITES / 8);
        let _ = self.cold_writes.try_update(Relaxed, Relaxed, |left| Some(left.saturating_sub(writes)));
    }
}

#[cfg(test)]
mod tests {
    use trilith_disk::sim::SimDisk;

    use crate::Store;
    use crate::tests::model_options;

    #[test]
    fn large_batches_end_the_cold_state_sooner() {
        let mut store = Store::open(model_options(&SimDisk::new())).unwrap();
        for (writes, expected) in [(1, 1024), (32, 32), (2000, 8)] {
            store.state.source.os_cache.mark_cold();
            let mut batches = 0;
            while store.view().may_be_cold() {
                (0..writes).for_each(|_| store.txn().put(b"key", b"", 0).unwrap());
                store.publish();
                batches += 1;
            }
            assert_eq!(batches, expected, "with {writes} writes each");
        }
    }
}
