//! The check's scratch directory. It is always newly created, so removing it never removes a user's data.

use std::fs;
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use trilith_disk::{Disk, Open, RealDisk};
use trilith_telemetry::log_value::human_bytes;

use crate::exit::Failure;
use crate::terminal::print_err;

const NAME: &str = "trilith-disk-check.tmp";
/// Room for the log segments and the store of a scratch member.
const MIN_FREE_BYTES: u64 = 1_000_000_000;
/// The types of tmpfs and ramfs in statfs(2).
const MEMORY_FILE_SYSTEMS: [u32; 2] = [0x0102_1994, 0x8584_58f6];

pub(super) struct Scratch {
    /// The checked directory, as an absolute path.
    pub(super) dir: PathBuf,
    pub(super) in_memory: bool,
    path: PathBuf,
}

impl Scratch {
    /// Creates the scratch directory in `dir`, unless a member runs there or space is short.
    pub(super) fn create(dir: &Path) -> Result<Scratch, Failure> {
        let refuse = |why: String| Failure::error(format_args!("cannot check {dir:?}: {why}"));
        let unusable = |error: io::Error| refuse(format!("{error}; name an existing, writable directory"));
        let dir = dir.canonicalize().map_err(unusable)?;

        if let Some(file) = locked_file(&dir) {
            return Err(refuse(format!(
                "a running member uses {file:?}, and the check could stall it; stop it first"
            )));
        }

        let found = rustix::fs::statfs(&dir).map_err(|error| unusable(error.into()))?;
        let free = rustix::fs::statvfs(&dir).ok().and_then(trilith_disk::unused_bytes);
        if let Some(free) = free.filter(|free| *free < MIN_FREE_BYTES) {
            let [free, needed] = [free, MIN_FREE_BYTES].map(human_bytes);
            return Err(refuse(format!("{free} are free, but the check needs {needed}; free some space")));
        }

        let path = dir.join(NAME);
        fs::DirBuilder::new().mode(0o700).create(&path).map_err(|error| match error.kind() {
            ErrorKind::AlreadyExists => {
                refuse(format!("{NAME} exists; remove it unless another check is running"))
            }
            _ => unusable(error),
        })?;
        Ok(Scratch { dir, in_memory: MEMORY_FILE_SYSTEMS.contains(&(found.f_type as u32)), path })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Removes the files of a measurement. The sync keeps the cost of that out of the next measurement.
    pub(super) fn clear(&self) -> Result<(), Failure> {
        let remove =
            |path: &PathBuf| if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
        let removed = RealDisk.list(&self.path).and_then(|paths| paths.iter().try_for_each(remove));
        let synced = removed.and_then(|()| RealDisk.sync_dir(&self.path));
        synced.map_err(|error| Failure::error(format_args!("cannot empty {:?}: {error}", self.path)))
    }

    /// Replaces a file in the checked directory atomically. It is not private: the member may run as another user.
    pub(super) fn save(&self, name: &str, text: &str) -> Result<(), Failure> {
        let (staged, target) = (self.path.join(name), self.dir.join(name));
        let saved = fs::File::create(&staged).and_then(|mut file| {
            file.write_all(text.as_bytes())?;
            file.sync_data()?;
            fs::rename(&staged, &target)?;
            crate::utl::owner::inherit(&target, None);
            RealDisk.sync_dir(&self.dir)
        });
        saved.map_err(|error| Failure::error(format_args!("cannot save {target:?}: {error}")))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.path) {
            print_err(format_args!("Warning: cannot remove {:?}: {error}; remove it by hand", self.path));
        }
    }
}

/// A locked log segment in `dir`, or the locked store of a data directory at, above or directly below `dir`.
fn locked_file(dir: &Path) -> Option<PathBuf> {
    let entries = RealDisk.list(dir).unwrap_or_default();
    let segments = entries.iter().filter(|path| path.extension().is_some_and(|end| end == "wal")).cloned();
    let stores =
        dir.ancestors().chain(entries.iter().map(PathBuf::as_path)).map(|dir| dir.join("member/snap/db"));
    stores.chain(segments).filter(|path| path.is_file()).find(|path| {
        let lock = RealDisk.open(path, Open::ReadOnly).and_then(|file| file.lock());
        lock.is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
    })
}
