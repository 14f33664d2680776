//! The [`Disk`] and [`File`] traits: the operations of a file system and their durability guarantees.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::aligned::{ALIGNMENT, AlignedBuf};

/// How to open a file. All modes but `ReadOnly` allow reading and writing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Open {
    /// The file must exist.
    Existing,
    /// The file must exist. Writes fail.
    ReadOnly,
    /// Creates the file with mode 0600. It must not exist yet.
    CreateNew,
    /// Creates the file with mode 0600 unless it exists.
    OpenOrCreate,
}

/// What a name in a directory refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Entry {
    /// A subdirectory.
    Directory,
    /// A regular file, with its length in bytes.
    File(u64),
}

/// The space of a file and of its file system, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Usage {
    /// What the file takes, including preallocated blocks past its end.
    pub allocated: u64,
    /// What is left in the file system. `u64::MAX` if that is unknown.
    pub free: u64,
    /// The size of the file system. `u64::MAX` if that is unknown.
    pub capacity: u64,
}

/// A file system: operations on paths and directories.
pub trait Disk: Send + Sync + std::fmt::Debug {
    /// Opens or creates a file.
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn File>>;
    /// Renames a file, replacing the target. Durable after `sync_dir` of the directory.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file. Durable after `sync_dir` of the directory.
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Lists the full paths of the files in a directory, sorted by name.
    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>>;
    /// Describes the regular files and subdirectories of a directory. Follows symbolic links.
    fn entries(&self, dir: &Path) -> io::Result<BTreeMap<OsString, Entry>>;
    /// Removes a directory. Fails unless it is empty.
    fn remove_dir(&self, dir: &Path) -> io::Result<()>;
    /// Creates a directory and its missing parents with mode 0700. They are durable on return.
    fn create_dir_all(&self, dir: &Path) -> io::Result<()>;
    /// Makes the entries of a directory durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
    /// Whether a file or directory exists at the path.
    fn exists(&self, path: &Path) -> bool;
}

/// An open file. Offsets and lengths are bytes.
pub trait File: Send + Sync + std::fmt::Debug {
    /// Fills the buffer from the offset. Fails with `UnexpectedEof` if the file is too short.
    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()>;
    /// Reads from the device, bypassing the page cache if possible. `offset` and `len` must be multiples of
    /// [`ALIGNMENT`].
    fn read_direct_at(&self, offset: u64, len: usize) -> io::Result<AlignedBuf> {
        let mut bytes = AlignedBuf::with_capacity(len);
        bytes.pad_to(len);
        self.read_exact_at(&mut bytes, offset)?;
        Ok(bytes)
    }
    /// Writes the whole buffer at the offset, growing the file if need be.
    fn write_all_at(&self, buf: &[u8], offset: u64) -> io::Result<()>;
    /// Makes the bytes (and the length) durable.
    fn sync_data(&self) -> io::Result<()>;
    /// Rewrites bytes that the file already contains, so that the next sync makes them durable. After a failed sync in
    /// an earlier process, the page cache may hold pages that are marked clean but never reached the device.
    ///
    /// On a copy-on-write file system the rewrite needs free space. If there is none, the call still succeeds provided
    /// that the device has the bytes.
    fn rewrite(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        match self.write_all_at(buf, offset) {
            Err(error) if is_no_space(&error) && device_contains(self, buf, offset).unwrap_or(false) => {
                Ok(())
            }
            written => written,
        }
    }
    /// Whether a sync would block. Only a simulated disk returns true, and its caller polls again later. Real files
    /// are synced on threads that may block.
    fn is_busy(&self) -> bool {
        false
    }
    /// Length in bytes.
    fn len(&self) -> io::Result<u64>;
    /// Whether the file has no bytes.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }
    /// Truncates the file, or extends it with a hole.
    fn set_len(&self, len: u64) -> io::Result<()>;
    /// Preallocates a range, extending the file if necessary. Existing data is kept and new blocks read as zeros.
    ///
    /// Fails with `StorageFull` if space is short. If the file system cannot preallocate, the file is only extended.
    fn allocate(&self, offset: u64, len: u64) -> io::Result<()>;
    /// Preallocates a range and makes it read as zeros, without changing the file's length. Durable after `sync_data`.
    ///
    /// Fails with `StorageFull` or `QuotaExceeded` if space is short, possibly after allocating part of the range.
    /// Fails with `Unsupported` if the file system lacks the operation.
    fn zero_range(&self, offset: u64, len: u64) -> io::Result<()>;
    /// Preallocates a range, and changes neither data nor the file's length. A truncation frees the blocks past the
    /// end, and an extension keeps them. Does nothing if the file system cannot preallocate.
    ///
    /// Fails like `zero_range` if space is short. XFS wants free space even for blocks that the file has already.
    fn reserve(&self, _offset: u64, _len: u64) -> io::Result<()> {
        Ok(())
    }
    /// Frees the blocks of a range that is never read again, if the file system can. The file keeps its length.
    fn discard(&self, _offset: u64, _len: u64) {}
    /// Measures the space of the file and its file system.
    fn usage(&self) -> Usage {
        Usage { allocated: 0, free: u64::MAX, capacity: u64::MAX }
    }
    /// Takes the exclusive lock of the file without waiting; `WouldBlock` if another process has it.
    fn lock(&self) -> io::Result<()>;
    /// Like [`File::lock`], for a reader: other readers may have the lock too, if the disk can share it.
    fn lock_shared(&self) -> io::Result<()> {
        self.lock()
    }
    /// The file descriptor, for mmap and io_uring. None on a simulated disk.
    fn fd(&self) -> Option<BorrowedFd<'_>>;
}

/// Whether the error means a full disk or an exhausted quota.
pub fn is_no_space(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Whether the device, not just the page cache, holds these bytes.
fn device_contains<F: File + ?Sized>(file: &F, buf: &[u8], offset: u64) -> io::Result<bool> {
    const CHUNK_BYTES: u64 = 1 << 20;
    let end = offset + buf.len() as u64;
    let mut at = offset;
    while at < end {
        let from = at / ALIGNMENT as u64 * ALIGNMENT as u64;
        let to = end.min(from + CHUNK_BYTES);
        let found = file.read_direct_at(from, ((to - from) as usize).next_multiple_of(ALIGNMENT))?;
        let expected = &buf[(at - offset) as usize..(to - offset) as usize];
        if found[(at - from) as usize..][..expected.len()] != *expected {
            return Ok(false);
        }
        at = to;
    }
    Ok(true)
}
