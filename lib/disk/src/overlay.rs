//! A disk for dry runs: it reads another disk, and keeps all changes in memory.
//!
//! The other disk's files are only ever opened for reading. A read passes over all earlier writes to its file, so this
//! suits work that writes little. Zeros take no memory.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::io;
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::file::{Disk, Entry, File, Open};

/// A disk whose changes never reach the disk below it. It cannot rename directories.
#[derive(Debug)]
pub struct Overlay {
    below: Arc<dyn Disk>,
    /// The files that were opened, created or renamed. None for a path that was removed.
    files: Mutex<BTreeMap<PathBuf, Option<Arc<OverlayFile>>>>,
    created_dirs: Mutex<BTreeSet<PathBuf>>,
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Overlay {
    /// Begins with the content of `below`.
    pub fn new(below: Arc<dyn Disk>) -> Overlay {
        Overlay { below, files: Mutex::default(), created_dirs: Mutex::default() }
    }

    fn existing(&self, path: &Path) -> io::Result<Arc<OverlayFile>> {
        let mut files = locked(&self.files);
        if let Some(known) = files.get(path) {
            return known.clone().ok_or_else(|| io::ErrorKind::NotFound.into());
        }

        let below = self.below.open(path, Open::ReadOnly)?;
        let len = below.len()?;
        let changes = Mutex::new(Changes { len, visible_len: len, writes: Vec::new() });
        let file = Arc::new(OverlayFile { below: Some(below), changes });
        files.insert(path.to_owned(), Some(Arc::clone(&file)));
        Ok(file)
    }
}

impl Disk for Overlay {
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn File>> {
        match how {
            Open::CreateNew if self.exists(path) => Err(io::ErrorKind::AlreadyExists.into()),
            Open::CreateNew | Open::OpenOrCreate if !self.exists(path) => {
                let file = Arc::new(OverlayFile::default());
                locked(&self.files).insert(path.to_owned(), Some(Arc::clone(&file)));
                Ok(file)
            }
            _ => Ok(self.existing(path)?),
        }
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let file = self.existing(from)?;
        locked(&self.files).extend([(from.to_owned(), None), (to.to_owned(), Some(file))]);
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.existing(path)?;
        self.remove_dir(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        let files = self.entries(dir)?.into_iter().filter(|(_, entry)| *entry != Entry::Directory);
        Ok(files.map(|(name, _)| dir.join(name)).collect())
    }

    fn entries(&self, dir: &Path) -> io::Result<BTreeMap<OsString, Entry>> {
        let created_dirs = locked(&self.created_dirs);
        let mut entries =
            if created_dirs.contains(dir) { BTreeMap::new() } else { self.below.entries(dir)? };
        let name_in_dir =
            |path: &Path| Some(path.file_name().filter(|_| path.parent() == Some(dir))?.to_owned());

        entries.extend(created_dirs.iter().filter_map(|path| Some((name_in_dir(path)?, Entry::Directory))));
        for (path, file) in locked(&self.files).iter() {
            match (name_in_dir(path), file) {
                (Some(name), Some(file)) => entries.insert(name, Entry::File(file.len()?)),
                (Some(name), None) => entries.remove(&name),
                (None, _) => None,
            };
        }
        Ok(entries)
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        locked(&self.files).insert(dir.to_owned(), None);
        Ok(())
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        for missing in dir.ancestors().filter(|path| !path.as_os_str().is_empty() && !self.exists(path)) {
            locked(&self.files).remove(missing);
            locked(&self.created_dirs).insert(missing.to_owned());
        }
        Ok(())
    }

    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn exists(&self, path: &Path) -> bool {
        let known = locked(&self.files).get(path).map(Option::is_some);
        known.unwrap_or_else(|| locked(&self.created_dirs).contains(path) || self.below.exists(path))
    }
}

#[derive(Debug, Default)]
struct OverlayFile {
    below: Option<Arc<dyn File>>,
    changes: Mutex<Changes>,
}

#[derive(Debug, Default)]
struct Changes {
    len: u64,
    /// How much of the file below no truncation has removed.
    visible_len: u64,
    /// Start, end and bytes of each write, oldest first. No bytes stand for zeros.
    writes: Vec<(u64, u64, Option<Vec<u8>>)>,
}

impl File for OverlayFile {
    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        let (changes, end) = (locked(&self.changes), offset.saturating_add(buf.len() as u64));
        if end > changes.len {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let (old, new) = buf.split_at_mut((changes.visible_len.clamp(offset, end) - offset) as usize);
        if let Some(below) = self.below.as_ref().filter(|_| !old.is_empty()) {
            below.read_exact_at(old, offset)?;
        }
        new.fill(0);

        for (start, stop, bytes) in changes.writes.iter().filter(|write| write.0 < end && offset < write.1) {
            let (from, to) = (offset.max(*start), end.min(*stop));
            let part = &mut buf[(from - offset) as usize..(to - offset) as usize];
            match bytes {
                Some(bytes) => part.copy_from_slice(&bytes[(from - start) as usize..(to - start) as usize]),
                None => part.fill(0),
            }
        }
        Ok(())
    }

    fn write_all_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        let (mut changes, end) = (locked(&self.changes), offset + buf.len() as u64);
        changes.len = changes.len.max(end);
        changes.writes.push((offset, end, buf.iter().any(|byte| *byte != 0).then(|| buf.to_vec())));
        Ok(())
    }

    fn rewrite(&self, _: &[u8], _: u64) -> io::Result<()> {
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        Ok(locked(&self.changes).len)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut changes = locked(&self.changes);
        (changes.len, changes.visible_len) = (len, changes.visible_len.min(len));
        changes.writes.push((len, u64::MAX, None));
        Ok(())
    }

    fn allocate(&self, offset: u64, len: u64) -> io::Result<()> {
        let mut changes = locked(&self.changes);
        changes.len = changes.len.max(offset + len);
        Ok(())
    }

    fn zero_range(&self, offset: u64, len: u64) -> io::Result<()> {
        locked(&self.changes).writes.push((offset, offset + len, None));
        Ok(())
    }

    fn lock(&self) -> io::Result<()> {
        Ok(())
    }

    fn fd(&self) -> Option<BorrowedFd<'_>> {
        None
    }
}
