//! Wraps a disk to intercept some of its operations, for metrics or fault injection.
//!
//! Operations that a [`Layer`] does not override go straight to the underlying disk.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt;
use std::io;
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::aligned::AlignedBuf;
use crate::file::{Disk, Entry, File, Open, Usage};

/// The operations that a wrapper can override. Each receives the underlying file.
#[allow(missing_docs, reason = "each method overrides the one of the same name in `File`")]
pub trait Layer: fmt::Debug + Send + Sync + 'static {
    /// The layer's state for one open file.
    type FileState: fmt::Debug + Send + Sync + 'static;

    /// The mode in which the underlying file is opened.
    fn open_mode(how: Open) -> Open {
        how
    }

    /// Creates the state for a file that was just opened.
    fn opened(&self, path: &Path) -> Self::FileState;

    fn read_exact_at(_: &Self::FileState, file: &dyn File, buf: &mut [u8], offset: u64) -> io::Result<()> {
        file.read_exact_at(buf, offset)
    }

    fn read_direct_at(
        _: &Self::FileState,
        file: &dyn File,
        offset: u64,
        len: usize,
    ) -> io::Result<AlignedBuf> {
        file.read_direct_at(offset, len)
    }

    fn write_all_at(_: &Self::FileState, file: &dyn File, buf: &[u8], offset: u64) -> io::Result<()> {
        file.write_all_at(buf, offset)
    }

    fn sync_data(_: &Self::FileState, file: &dyn File) -> io::Result<()> {
        file.sync_data()
    }

    fn lock(_: &Self::FileState, file: &dyn File) -> io::Result<()> {
        file.lock()
    }
}

/// A disk wrapped in a [`Layer`].
#[derive(Debug, Clone)]
pub struct Layered<L>(pub Arc<dyn Disk>, pub L);

#[derive(Debug)]
struct LayeredFile<L: Layer> {
    file: Arc<dyn File>,
    state: L::FileState,
}

impl<L: Layer> Disk for Layered<L> {
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn File>> {
        let file = self.0.open(path, L::open_mode(how))?;
        Ok(Arc::new(LayeredFile::<L> { file, state: self.1.opened(path) }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.0.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.0.remove(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        self.0.list(dir)
    }

    fn entries(&self, dir: &Path) -> io::Result<BTreeMap<OsString, Entry>> {
        self.0.entries(dir)
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        self.0.remove_dir(dir)
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.0.create_dir_all(dir)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.0.sync_dir(dir)
    }

    fn exists(&self, path: &Path) -> bool {
        self.0.exists(path)
    }
}

impl<L: Layer> File for LayeredFile<L> {
    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        L::read_exact_at(&self.state, &*self.file, buf, offset)
    }

    fn read_direct_at(&self, offset: u64, len: usize) -> io::Result<AlignedBuf> {
        L::read_direct_at(&self.state, &*self.file, offset, len)
    }

    fn write_all_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        L::write_all_at(&self.state, &*self.file, buf, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        L::sync_data(&self.state, &*self.file)
    }

    fn is_busy(&self) -> bool {
        self.file.is_busy()
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn allocate(&self, offset: u64, len: u64) -> io::Result<()> {
        self.file.allocate(offset, len)
    }

    fn zero_range(&self, offset: u64, len: u64) -> io::Result<()> {
        self.file.zero_range(offset, len)
    }

    fn reserve(&self, offset: u64, len: u64) -> io::Result<()> {
        self.file.reserve(offset, len)
    }

    fn discard(&self, offset: u64, len: u64) {
        self.file.discard(offset, len);
    }

    fn usage(&self) -> Usage {
        self.file.usage()
    }

    fn lock(&self) -> io::Result<()> {
        L::lock(&self.state, &*self.file)
    }

    fn lock_shared(&self) -> io::Result<()> {
        self.file.lock_shared()
    }

    fn fd(&self) -> Option<BorrowedFd<'_>> {
        self.file.fd()
    }
}
