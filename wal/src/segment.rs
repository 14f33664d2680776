//! An open, locked segment file that is zeroed ahead of the writer.
//!
//! Invariants:
//! - Every sector from the writer's position on reads as zeros.
//! - The writer stays below the *frontier*, the end of the prepared part. Unless the disk is full, those blocks are
//!   preallocated. While batches are small they have also been written before, so syncing them changes no metadata.
//! - Once a segment uses direct I/O, all writes to it do. The page cache must never hold a dirty page of it.

use std::num::NonZeroU64;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use rustix::fs::{Advice, OFlags};
use trilith_disk::{ALIGNMENT, AlignedBuf, Disk, File, Open, OptionalCall};

use crate::error::{WalError, io_error};

/// The size of one write of zeros.
const ZERO_CHUNK_BYTES: u64 = 1 << 20;

/// The frontier of a segment that may be written to its end.
pub(crate) const NO_FRONTIER: u64 = u64::MAX;

#[derive(Debug)]
pub(crate) struct Segment {
    /// The last known path. Recycling may have renamed the file since.
    path: PathBuf,
    file: Arc<dyn File>,
    direct: Option<OwnedFd>,
    frontier: AtomicU64,
}

impl Segment {
    /// Opens and locks a segment. It has no frontier at first.
    pub(crate) fn open(disk: &dyn Disk, path: &Path, how: Open, direct: bool) -> Result<Segment, WalError> {
        let file = disk.open(path, how).map_err(io_error("open", path))?;
        file.lock().map_err(|e| match e.kind() {
            std::io::ErrorKind::WouldBlock => WalError::Locked { path: path.to_owned() },
            _ => io_error("lock", path)(e),
        })?;
        let direct = if direct { Some(open_direct(path).map_err(io_error("open", path))?) } else { None };
        Ok(Segment { path: path.to_owned(), file, direct, frontier: AtomicU64::new(NO_FRONTIER) })
    }

    /// Opens a segment for reading beside its writer.
    pub(crate) fn open_unlocked(disk: &dyn Disk, path: &Path) -> Result<Segment, WalError> {
        let file = disk.open(path, Open::ReadOnly).map_err(io_error("open", path))?;
        Ok(Segment { path: path.to_owned(), file, direct: None, frontier: AtomicU64::new(NO_FRONTIER) })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn file(&self) -> &dyn File {
        &*self.file
    }

    /// The O_DIRECT descriptor, if the segment uses direct I/O.
    pub(crate) fn direct(&self) -> Option<BorrowedFd<'_>> {
        self.direct.as_ref().map(|fd| fd.as_fd())
    }

    /// Where the writer must stop for now.
    pub(crate) fn frontier(&self) -> u64 {
        self.frontier.load(Ordering::Acquire)
    }

    pub(crate) fn set_frontier(&self, frontier: u64) {
        self.frontier.store(frontier, Ordering::Release);
    }

    /// Records that the file has been renamed.
    pub(crate) fn renamed(mut self, path: &Path) -> Segment {
        self.path = path.to_owned();
        self
    }

    /// Switches to direct I/O. Earlier writes must have been synced.
    pub(crate) fn make_direct(&mut self) -> Result<(), WalError> {
        self.direct = Some(open_direct(&self.path).map_err(io_error("open", &self.path))?);
        Ok(())
    }

    pub(crate) fn len(&self) -> Result<u64, WalError> {
        self.file.len().map_err(io_error("stat", &self.path))
    }

    pub(crate) fn read(&self, buf: &mut [u8], offset: u64) -> Result<(), WalError> {
        self.file.read_exact_at(buf, offset).map_err(io_error("read", &self.path))
    }

    /// Reads one block, past the page cache unless the file ends inside it. The cache would also try its neighbours,
    /// and a device can take seconds for each attempt at a bad one.
    pub(crate) fn read_block(&self, buf: &mut [u8], offset: u64) -> Result<(), WalError> {
        if buf.len() < ALIGNMENT {
            return self.read(buf, offset);
        }
        let block = self.file.read_direct_at(offset, ALIGNMENT).map_err(io_error("read", &self.path))?;
        buf.copy_from_slice(&block);
        Ok(())
    }

    /// Drops a synced range from the page cache. The log is rarely read, and its pages would displace the store's.
    pub(crate) fn evict(&self, from: u64, to: u64) {
        if let (Some(fd), Some(len)) = (self.file.fd(), NonZeroU64::new(to.saturating_sub(from)))
            && OptionalCall::Fadvise.check().is_ok()
        {
            // If the hint fails, the pages only stay longer.
            let _ = rustix::fs::fadvise(fd, from, Some(len), Advice::DontNeed);
        }
    }

    /// Writes whole blocks from an aligned buffer.
    pub(crate) fn write(&self, buf: &[u8], offset: u64) -> Result<(), WalError> {
        assert_aligned(buf, offset);
        let result = match self.direct() {
            None => self.file.write_all_at(buf, offset),
            Some(fd) => write_direct(fd, buf, offset),
        };
        result.map_err(io_error("write", &self.path))
    }

    /// Writes zeros over whole blocks. Returns early if `stop` is set.
    pub(crate) fn zero(&self, from: u64, to: u64, stop: &AtomicBool) -> Result<(), WalError> {
        let mut zeros = AlignedBuf::with_capacity(ZERO_CHUNK_BYTES.min(to.saturating_sub(from)) as usize);
        zeros.pad_to(zeros.capacity());
        let mut at = from;
        while at < to && !stop.load(Ordering::Relaxed) {
            let len = (to - at).min(zeros.len() as u64);
            self.write(&zeros[..len as usize], at)?;
            at += len;
        }
        Ok(())
    }

    /// Preallocates a range and makes it read as zeros, without changing the file's length. A full disk is an error.
    /// Any other failure, such as missing support, returns false: the caller must then write zeros.
    pub(crate) fn reserve(&self, from: u64, to: u64) -> Result<bool, WalError> {
        // XFS zeroes a range by freeing its blocks, and a full disk may not return them.
        let (usage, len) = (self.file.usage(), to.saturating_sub(from));
        let is_allocated = usage.allocated >= to;
        if is_allocated && usage.free / 2 < len {
            return Ok(false);
        }

        let result = match self.file.zero_range(from, len) {
            // tmpfs can preallocate, but not zero.
            Err(e) if !trilith_disk::is_no_space(&e) => self.file.reserve(from, len).map(|()| false),
            zeroed => zeroed.map(|()| true),
        };
        match result.map_err(io_error("preallocate", &self.path)) {
            Err(e) if e.is_full() && !is_allocated => Err(e),
            result => Ok(result.unwrap_or(false)),
        }
    }

    /// Frees the space from `to` on. It must hold only zeros, which readers treat like the end of the file.
    pub(crate) fn truncate(&self, to: u64) -> Result<(), WalError> {
        self.file.set_len(to).map_err(io_error("truncate", &self.path))
    }

    pub(crate) fn sync(&self) -> Result<(), WalError> {
        self.sync_through(&*self.file)
    }

    /// Syncs the segment through the given descriptor. The kernel reports a writeback error once to each open file.
    pub(crate) fn sync_through(&self, file: &dyn File) -> Result<(), WalError> {
        trilith_failpoint::plant!("bugSwallowFailedSync", file.sync_data().or(Ok(())));
        file.sync_data().map_err(io_error("sync", &self.path))
    }
}

/// Asserts that a write covers whole blocks. Direct I/O needs that, and the device never has to read a block first.
pub(crate) fn assert_aligned(buf: &[u8], offset: u64) {
    assert!(
        offset.is_multiple_of(ALIGNMENT as u64) && buf.len().is_multiple_of(ALIGNMENT),
        "unaligned write of {} bytes at offset {offset}",
        buf.len()
    );
}

fn open_direct(path: &Path) -> std::io::Result<OwnedFd> {
    let flags = OFlags::RDWR | OFlags::DIRECT | OFlags::CLOEXEC;
    Ok(rustix::fs::open(path, flags, rustix::fs::Mode::empty())?)
}

/// Writes aligned blocks with direct I/O. A short write resumes after its last complete block.
fn write_direct(fd: BorrowedFd<'_>, buf: &[u8], offset: u64) -> std::io::Result<()> {
    let mut at = 0;
    while at < buf.len() {
        match rustix::io::pwrite(fd, &buf[at..], offset + at as u64) {
            Ok(0) => return Err(std::io::ErrorKind::WriteZero.into()),
            Ok(n) if at + n == buf.len() => return Ok(()),
            Ok(n) => {
                let next = (at + n) / ALIGNMENT * ALIGNMENT;
                if next == at {
                    return Err(std::io::ErrorKind::WriteZero.into());
                }
                at = next;
            }
            Err(rustix::io::Errno::INTR) => {}
            Err(e) => return Err(e.into()),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use trilith_disk::sim::SimDisk;

    use super::*;

    #[test]
    #[should_panic(expected = "unaligned write")]
    fn an_unaligned_write_panics() {
        let segment = Segment::open(&SimDisk::new(), Path::new("d/f"), Open::CreateNew, false).unwrap();
        segment.write(&[1; ALIGNMENT], 512).unwrap();
    }
}
