//! A [`BackupTarget`] in a directory, which several processes may share.
//!
//! An object is written to a file in [`PARTIAL`], synced, and renamed. The writer locks that file, so an unlocked one
//! was left by a killed process. The names of these files are never reused: where locks do not reach other hosts, a
//! put may lose its file and fail, but it cannot publish another writer's.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, BufRead, ErrorKind, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use trilith_disk::{Disk, Entry, File, Open};

use crate::target::{BackupTarget, Listing, Object, check_name};

/// The directory of unfinished objects, and the suffix of their files.
const PARTIAL: &str = ".partial";
/// The most bytes in one read, or between two syncs. Even a slow network file system shows progress that way.
const STEP_BYTES: u64 = 256 << 10;

/// Objects as files below a directory. The first put creates the directory.
#[derive(Debug)]
pub struct Folder {
    disk: Arc<dyn Disk>,
    root: PathBuf,
    /// A random prefix for the names of this writer's unfinished files.
    writer: String,
    files_created: AtomicU64,
}

impl Folder {
    /// Creates the target without accessing the disk.
    pub fn new(disk: Arc<dyn Disk>, root: impl Into<PathBuf>) -> Folder {
        let writer = format!("{:016x}", RandomState::new().hash_one(()));
        Folder { disk, root: root.into(), writer, files_created: AtomicU64::new(0) }
    }

    /// Runs an operation on the path of a name, and adds the path to its error.
    fn at<T>(&self, verb: &str, name: &str, run: impl FnOnce(&Path) -> io::Result<T>) -> io::Result<T> {
        let path = self.root.join(name);
        check_name(name).and_then(|()| run(&path)).map_err(|error| failed(verb, &path, &error))
    }

    fn create_partial(&self) -> io::Result<(PathBuf, Arc<dyn File>)> {
        let dir = self.root.join(PARTIAL);
        self.disk.create_dir_all(&dir)?;
        self.remove_leftovers(&dir)?;

        loop {
            let number = self.files_created.fetch_add(1, Ordering::Relaxed);
            let path = dir.join(format!("{}-{number}{PARTIAL}", self.writer));
            let file = self.disk.open(&path, Open::CreateNew)?;
            // Until it is locked, another writer may take the file for a leftover. Some file systems have no locks.
            let taken = file.lock().is_err_and(|error| error.kind() == ErrorKind::WouldBlock);
            if !taken && self.disk.exists(&path) {
                return Ok((path, file));
            }
        }
    }

    fn remove_leftovers(&self, dir: &Path) -> io::Result<()> {
        for path in self.disk.list(dir)? {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            if name.ends_with(PARTIAL)
                && !name.starts_with(&self.writer)
                && let Ok(file) = self.disk.open(&path, Open::Existing)
                && file.lock().is_ok()
            {
                // The next put tries again.
                let _ = self.disk.remove(&path);
            }
        }
        Ok(())
    }

    /// Gives a synced file its final name, durably.
    fn publish(&self, partial: &Path, path: &Path) -> io::Result<()> {
        let dir = path.parent().unwrap_or(&self.root);
        self.disk.create_dir_all(dir)?;
        self.disk.rename(partial, path)?;
        self.sync_dir(dir)?;
        self.sync_dir(&self.root.join(PARTIAL))
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        // Some network file systems cannot sync directories.
        ignore(ErrorKind::InvalidInput, self.disk.sync_dir(dir))
    }
}

impl BackupTarget for Folder {
    fn put(&self, name: &str, content: &mut dyn BufRead) -> io::Result<()> {
        self.at("write", name, |path| {
            let (partial, file) = self.create_partial()?;
            copy(content, &*file).and_then(|()| self.publish(&partial, path)).inspect_err(|_| {
                let _ = self.disk.remove(&partial);
            })
        })
    }

    fn get(&self, name: &str) -> io::Result<Box<dyn Read + Send>> {
        let reader = self.at("read", name, |path| {
            let file = self.disk.open(path, Open::ReadOnly)?;
            Ok(Reader { len: file.len()?, file, path: path.to_owned(), offset: 0 })
        })?;
        Ok(Box::new(reader))
    }

    fn list(&self, folder: &str) -> io::Result<Listing> {
        let entries = match folder.trim_end_matches('/') {
            "" => self.disk.entries(&self.root).map_err(|error| failed("list", &self.root, &error))?,
            folder => self.at("list", folder, |dir| ignore(ErrorKind::NotFound, self.disk.entries(dir)))?,
        };

        let mut listing = Listing::default();
        for (name, entry) in entries {
            let Some(name) = name.into_string().ok().filter(|name| check_name(name).is_ok()) else {
                continue;
            };
            match entry {
                Entry::Directory => listing.folders.push(name),
                Entry::File(bytes) => listing.objects.push(Object { name, bytes }),
            }
        }
        Ok(listing)
    }

    fn delete(&self, names: &[String]) -> io::Result<()> {
        let mut dirs = BTreeSet::new();
        for name in names {
            self.at("delete", name, |path| {
                dirs.extend(path.parent().map(Path::to_owned));
                ignore(ErrorKind::NotFound, self.disk.remove(path))
            })?;
        }

        for dir in dirs {
            ignore(ErrorKind::NotFound, self.sync_dir(&dir)).map_err(|error| failed("sync", &dir, &error))?;
            for dir in dir.ancestors().take_while(|&dir| dir != self.root) {
                // Fails unless the directory is empty.
                let _ = self.disk.remove_dir(dir);
            }
        }
        Ok(())
    }
}

/// Copies and syncs in small steps: one large sync would delay the member's log if it is on the same device.
fn copy(content: &mut dyn BufRead, file: &dyn File) -> io::Result<()> {
    let mut offset = 0;
    loop {
        let (available, room) = (content.fill_buf()?, STEP_BYTES - offset % STEP_BYTES);
        let bytes = available.len().min(room as usize);
        if bytes == 0 {
            return file.sync_data();
        }

        file.write_all_at(&available[..bytes], offset)?;
        content.consume(bytes);
        offset += bytes as u64;
        if bytes as u64 == room {
            file.sync_data()?;
        }
    }
}

fn ignore<T: Default>(kind: ErrorKind, result: io::Result<T>) -> io::Result<T> {
    result.or_else(|error| if error.kind() == kind { Ok(T::default()) } else { Err(error) })
}

fn failed(verb: &str, path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("cannot {verb} {path:?}: {error}"))
}

struct Reader {
    file: Arc<dyn File>,
    path: PathBuf,
    len: u64,
    offset: u64,
}

impl Read for Reader {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let bytes = (self.len - self.offset).min(buf.len() as u64).min(STEP_BYTES) as usize;
        let read = self.file.read_exact_at(&mut buf[..bytes], self.offset);
        read.map_err(|error| failed("read", &self.path, &error))?;
        self.offset += bytes as u64;
        Ok(bytes)
    }
}
