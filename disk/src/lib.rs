//! The one door to the disk.
//!
//! Whoever writes or reads a file of a member does it through [`Disk`] and [`File`], so that the same code runs on
//! real files ([`RealDisk`]) and on a simulated disk ([`sim::SimDisk`]) that records every operation and can be
//! cut at any of them. The write-ahead log's ring writes real files by their descriptor; everything else of it
//! goes through here as well.
//!
//! Promises: `write_all_at` writes everything or fails; nothing is durable before `sync_data` of the file (and
//! `sync_dir` of its folder, for names) has answered. It never caches and never retries.

mod aligned;
mod layer;
mod real;
pub mod sim;
mod throttled;

pub use aligned::{ALIGNMENT, AlignedBuf};
pub use layer::{Layer, Layered};
pub use real::RealDisk;
pub use throttled::{STEP_MAX, Throttled};

use std::io;
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// How a file is opened: for reading and writing, unless it says otherwise.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Open {
    /// The file must be there.
    Existing,
    /// The file must be there, and is only read: a write fails.
    ReadOnly,
    /// The file must not be there; it is made with mode 0600.
    CreateNew,
    /// The file is made with mode 0600 unless it is there.
    OpenOrCreate,
}

/// A folder of files: the names, not the bytes.
pub trait Disk: Send + Sync + std::fmt::Debug {
    /// Opens or makes a file.
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn File>>;
    /// Renames a file, replacing what is there. Durable after `sync_dir` of the folder.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file. Durable after `sync_dir` of the folder.
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Full paths of the files in a folder, sorted by name.
    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>>;
    /// Makes a folder and its parents, mode 0700 for those that are new. Their names are durable on return.
    fn create_dir_all(&self, dir: &Path) -> io::Result<()>;
    /// Makes the names in a folder durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
    /// Whether there is a file or folder of that name.
    fn exists(&self, path: &Path) -> bool;
}

/// An open file. Offsets and lengths are bytes.
pub trait File: Send + Sync + std::fmt::Debug {
    /// Fills the buffer from the offset; an end of file before that is `UnexpectedEof`.
    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()>;
    /// `len` bytes (a multiple of [`ALIGNMENT`], like the offset) from the medium itself, past what the operating
    /// system keeps of the file in memory; where it cannot, as `read_exact_at`.
    fn read_medium_at(&self, offset: u64, len: usize) -> io::Result<AlignedBuf> {
        let mut bytes = AlignedBuf::with_capacity(len);
        bytes.pad_to(len);
        self.read_exact_at(&mut bytes, offset)?;
        Ok(bytes)
    }
    /// Writes the whole buffer at the offset, growing the file if need be.
    fn write_all_at(&self, buf: &[u8], offset: u64) -> io::Result<()>;
    /// Makes the bytes (and the length) durable.
    fn sync_data(&self) -> io::Result<()>;
    /// Writes bytes again that the file shows already, so that the next sync makes them durable: after a sync that
    /// failed in an earlier process, the operating system may show bytes that never reached the medium, and regard
    /// them as written.
    ///
    /// On a copy-on-write file system even this takes new space. Where there is none, it suffices that the medium has
    /// them.
    fn write_again(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        match self.write_all_at(buf, offset) {
            Err(error) if is_no_space(&error) && medium_has(self, buf, offset).unwrap_or(false) => Ok(()),
            written => written,
        }
    }
    /// Whether a sync would have to wait. Only a simulated disk says so, to those who come back later instead: what
    /// syncs real files is a thread that may wait.
    fn is_busy(&self) -> bool {
        false
    }
    /// Length in bytes.
    fn len(&self) -> io::Result<u64>;
    /// Whether the file has no bytes.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }
    /// Cuts the file or grows it by a hole.
    fn set_len(&self, len: u64) -> io::Result<()>;
    /// Takes the space of `len` bytes from `offset` on, growing the file if need be: what is written there later
    /// finds room. What was there stays, and what was not reads as zeros. `StorageFull` when there is no such room;
    /// where the file system cannot promise any, the file only grows.
    fn allocate(&self, offset: u64, len: u64) -> io::Result<()>;
    /// Makes a range read as zeros and takes the space for it, so that no later write there can fail for lack of
    /// it; the length of the file stays. Durable after `sync_data`. `StorageFull` (or `QuotaExceeded`) when the
    /// space is not there: part of it may have been taken then. `Unsupported` where the file system cannot.
    fn zero_range(&self, offset: u64, len: u64) -> io::Result<()>;
    /// Takes the exclusive lock of the file without waiting; `WouldBlock` if another process has it.
    fn lock(&self) -> io::Result<()>;
    /// The descriptor, where there is one: what a memory map and the ring need. None on a simulated disk.
    fn fd(&self) -> Option<BorrowedFd<'_>>;
}

/// Whether the disk is full, or the user's quota of it.
pub fn is_no_space(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Compares bytes with those on the medium, a part at a time.
fn medium_has<F: File + ?Sized>(file: &F, buf: &[u8], offset: u64) -> io::Result<bool> {
    const PART_BYTES: u64 = 1 << 20;
    let end = offset + buf.len() as u64;
    let mut at = offset;
    while at < end {
        let from = at / ALIGNMENT as u64 * ALIGNMENT as u64;
        let to = end.min(from + PART_BYTES);
        let found = file.read_medium_at(from, ((to - from) as usize).next_multiple_of(ALIGNMENT))?;
        let expected = &buf[(at - offset) as usize..(to - offset) as usize];
        if found[(at - from) as usize..][..expected.len()] != *expected {
            return Ok(false);
        }
        at = to;
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn on_a_full_copy_on_write_disk_bytes_need_not_be_written_again() {
        let disk = sim::SimDisk::new();
        let file = disk.open(Path::new("d/f"), Open::CreateNew).unwrap();
        let bytes: Vec<u8> = (0..3 << 20).map(|at| (at % 251) as u8).collect();
        file.write_all_at(&bytes, 0).unwrap();
        disk.set_copy_on_write(true);
        disk.set_limit(Some(disk.used()));
        let (from, to) = (5000, (2 << 20) + 77);
        file.write_again(&bytes[from..to], from as u64).unwrap();
        let mut other = bytes[from..to].to_vec();
        *other.last_mut().unwrap() ^= 1;
        let error = file.write_again(&other, from as u64).unwrap_err();
        assert!(is_no_space(&error), "the medium has other bytes: {error}");
        let before = disk.op_count();
        disk.set_limit(None);
        file.write_again(&bytes[from..to], from as u64).unwrap();
        assert_eq!(disk.op_count(), before + 1, "with space they are written");
    }
}
