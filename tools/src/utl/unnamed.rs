//! Temporary files without names. They hold the user's data, so they must vanish with the process, even after SIGKILL.
//!
//! The engine knows files only by their paths. So the commands use [`UnnamedDisk`], on which some paths lead to such
//! files. The operating system has no scratch directory: code that bypasses this disk fails, and leaves nothing.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard};

use trilith_disk::{Disk, Entry, File, Layered, Open, RealDisk};

use super::owner;
use super::paced::{PacedWrites, close_unnamed};
use crate::exit::Failure;

/// The parent of all scratch directories. It is below `TMPDIR`, so that errors point to the right file system.
static ROOT: LazyLock<PathBuf> = LazyLock::new(|| random_name(&std::env::temp_dir()));
static FILES: Mutex<BTreeMap<PathBuf, Arc<dyn File>>> = Mutex::new(BTreeMap::new());

fn files() -> MutexGuard<'static, BTreeMap<PathBuf, Arc<dyn File>>> {
    FILES.lock().expect("no holder of this lock panics")
}

fn random_name(dir: &Path) -> PathBuf {
    dir.join(format!("etcdutl-{:x}", RandomState::new().hash_one(0)))
}

fn is_scratch(path: &Path) -> bool {
    path.starts_with(&*ROOT)
}

/// Creates a file in `TMPDIR`. It loses its name before it gets any content.
pub(super) fn create() -> io::Result<Arc<dyn File>> {
    create_on(&RealDisk)
}

fn create_on(disk: &dyn Disk) -> io::Result<Arc<dyn File>> {
    let dir = std::env::temp_dir();
    let path = random_name(&dir);
    let file = disk.create_dir_all(&dir).and_then(|()| disk.open(&path, Open::CreateNew));
    file.and_then(|file| disk.remove(&path).map(|()| file)).map_err(|error| {
        let text =
            format!("cannot create a file in {}: {error}; set TMPDIR to a writable directory", dir.display());
        io::Error::new(error.kind(), text)
    })
}

/// From now on, opening `path` gives `file` instead of the real one.
pub(super) fn substitute(path: &Path, file: Arc<dyn File>) {
    files().insert(path.to_owned(), file);
}

/// Forgets a scratch file. Returns whether it existed.
fn release(path: &Path) -> bool {
    // Closing a long file takes seconds, so it must not hold the lock.
    let file = files().remove(path);
    file.map(close_unnamed).is_some()
}

/// A directory that exists only on the [`UnnamedDisk`]. Its files are released when it is dropped.
#[derive(Debug)]
pub(super) struct ScratchDir(PathBuf);

impl ScratchDir {
    /// Fails at once if `TMPDIR` is unusable.
    pub(super) fn new() -> Result<ScratchDir, Failure> {
        create().map(|_| ScratchDir(random_name(&ROOT))).map_err(Failure::error)
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        let paths: Vec<PathBuf> = files().keys().filter(|path| path.starts_with(&self.0)).cloned().collect();
        for path in paths {
            release(&path);
        }
    }
}

/// The operating system's disk, with the scratch directories and the substituted files. Real files that it creates
/// inherit their [`owner`].
#[derive(Debug)]
pub(super) struct UnnamedDisk;

impl Disk for UnnamedDisk {
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn File>> {
        let known = files().get(path).cloned();
        match (known, how) {
            (Some(_), Open::CreateNew) => Err(ErrorKind::AlreadyExists.into()),
            (Some(file), _) => Ok(file),
            (None, Open::CreateNew | Open::OpenOrCreate) if is_scratch(path) => {
                create_on(&Layered(Arc::new(RealDisk), PacedWrites))
                    .inspect(|file| substitute(path, file.clone()))
            }
            (None, Open::CreateNew | Open::OpenOrCreate) if path.symlink_metadata().is_err() => {
                RealDisk.open(path, how).inspect(|_| owner::inherit(path, None))
            }
            (None, _) => RealDisk.open(path, how),
        }
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        if !is_scratch(from) {
            if to.exists() {
                owner::inherit(from, Some(to));
            }
            return RealDisk.rename(from, to);
        }
        assert!(is_scratch(to), "an unnamed file cannot get a real name");
        let file = files().remove(from).ok_or(ErrorKind::NotFound)?;
        substitute(to, file);
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        if is_scratch(path) && release(path) {
            return Ok(());
        }
        // A substitute may be the real file, and would keep its space.
        files().remove(path);
        RealDisk.remove(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        if !is_scratch(dir) {
            return RealDisk.list(dir);
        }
        Ok(files().keys().filter(|path| path.parent() == Some(dir)).cloned().collect())
    }

    fn entries(&self, dir: &Path) -> io::Result<BTreeMap<OsString, Entry>> {
        RealDisk.entries(dir)
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        RealDisk.remove_dir(dir)
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        if is_scratch(dir) {
            return Ok(());
        }
        let missing = Vec::from_iter(dir.ancestors().take_while(|dir| dir.symlink_metadata().is_err()));
        RealDisk.create_dir_all(dir)?;
        missing.into_iter().rev().for_each(|dir| owner::inherit(dir, None));
        Ok(())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        if is_scratch(dir) { Ok(()) } else { RealDisk.sync_dir(dir) }
    }

    fn exists(&self, path: &Path) -> bool {
        files().contains_key(path) || RealDisk.exists(path)
    }
}
