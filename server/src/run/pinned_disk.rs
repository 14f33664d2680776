//! Keeps a member from writing into any directory but the one that it opened.
//!
//! The member's directories, its store and its newest log segment are *pinned*: each path must keep leading to the
//! same inode. Every operation that could create or change a file checks that first. Writes to open files cannot reach
//! another directory, but no restart would find them, so a periodic check stops the member.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use std::{fs, io};

use trilith_disk::{Disk, Entry, File, Open, RealDisk};
use trilith_member::config::Config;

pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The pinned paths, each with its open file, whose inode number is therefore not reused.
type Pins = BTreeMap<PathBuf, fs::File>;

/// The real disk, for one member.
#[derive(Debug, Default)]
pub(super) struct PinnedDisk(Mutex<Pins>);

impl PinnedDisk {
    /// Pins the directories that exist.
    pub(super) fn pin_directories(&self, config: &Config) {
        let mut pins = self.pins();
        for dir in config.wal_dir.iter().chain([&config.data_dir, &config.snap_dir()]) {
            pin(&mut pins, dir);
        }
    }

    /// Pins the files of an open member. From now on, the pins follow the member's own renames.
    pub(super) fn pin_files(&self, config: &Config) {
        let mut pins = self.pins();
        pin(&mut pins, &config.store_path());
        let paths = RealDisk.list(&config.log_dir()).unwrap_or_default();
        if let Some(newest) = paths.iter().rfind(|path| is_segment(path)) {
            pin(&mut pins, newest);
        }
    }

    /// Completes when a pinned path has been removed or replaced.
    pub(super) async fn lost(self: &Arc<Self>) -> io::Error {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            // A disk that hangs stalls only a thread of the blocking pool.
            let disk = Arc::clone(self);
            if let Ok(Err(error)) = tokio::task::spawn_blocking(move || disk.check()).await {
                return error;
            }
        }
    }

    fn check(&self) -> io::Result<()> {
        let pins = self.pins();
        let Some((path, _)) = pins.iter().find(|(path, file)| is_gone(path, file)) else { return Ok(()) };
        Err(io::Error::other(format!(
            "{} was removed or replaced while this member was running, so the member stops. Check that the right \
             data is in place, and start it again. Without its data, it needs --trilith-join or a restore",
            path.display()
        )))
    }

    fn pins(&self) -> MutexGuard<'_, Pins> {
        self.0.lock().expect("no holder of this lock panics")
    }
}

fn pin(pins: &mut Pins, path: &Path) {
    if let Ok(file) = fs::File::open(path) {
        pins.insert(path.to_owned(), file);
    }
}

fn is_segment(path: &Path) -> bool {
    path.extension().is_some_and(|end| end == "wal")
}

/// Other errors prove nothing about the path. The member's own I/O reports a failing disk.
fn is_gone(path: &Path, file: &fs::File) -> bool {
    match (fs::metadata(path), file.metadata()) {
        (Ok(named), Ok(open)) => (named.dev(), named.ino()) != (open.dev(), open.ino()),
        (Err(error), _) => matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory),
        (Ok(_), Err(error)) => error.kind() == io::ErrorKind::StaleNetworkFileHandle,
    }
}

impl Disk for PinnedDisk {
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn File>> {
        self.check()?;
        RealDisk.open(path, how)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.check()?;

        // A rename may wait for its disk, and must not hold up the other one. So the lock is not held meanwhile.
        let replaced = self.pins().remove(to);
        let renamed = RealDisk.rename(from, to);

        // A new segment takes over the pin of the previous one, which the log may recycle from now on.
        let mut pins = self.pins();
        let previous = pins.keys().find(|path| is_segment(path) && path.parent() == to.parent()).cloned();
        let previous = previous.filter(|_| renamed.is_ok() && is_segment(to));
        if replaced.is_some() || previous.is_some_and(|previous| pins.remove(&previous).is_some()) {
            pin(&mut pins, to);
        }
        renamed
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.check()?;
        RealDisk.remove(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        RealDisk.list(dir)
    }

    fn entries(&self, dir: &Path) -> io::Result<BTreeMap<OsString, Entry>> {
        RealDisk.entries(dir)
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        self.check()?;
        RealDisk.remove_dir(dir)
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.check()?;
        RealDisk.create_dir_all(dir)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        RealDisk.sync_dir(dir)
    }

    fn exists(&self, path: &Path) -> bool {
        RealDisk.exists(path)
    }
}

#[cfg(test)]
mod tests {
    use trilith_process::runtime::Tokio;
    use trilith_testkit::TempDir;

    use super::*;

    #[test]
    fn pins_follow_the_members_own_renames_and_no_others() {
        let (dir, disk) = (TempDir::new("pinned-disk"), PinnedDisk::default());
        let config = Config::new(dir.to_path_buf(), Arc::new(RealDisk), &Tokio);
        let path = |name: &str| dir.join("member").join(name);
        for name in ["snap/db", "snap/db.snap", "wal/0.wal", "wal/0.tmp", "wal/1.tmp"] {
            disk.create_dir_all(path(name).parent().unwrap()).unwrap();
            disk.open(&path(name), Open::CreateNew).unwrap();
        }
        disk.pin_files(&config);

        disk.rename(&path("snap/db.snap"), &path("snap/db")).unwrap();
        disk.rename(&path("wal/0.tmp"), &path("wal/1.wal")).unwrap();
        disk.remove(&path("wal/0.wal")).unwrap();
        disk.check().unwrap();

        fs::remove_file(path("wal/1.wal")).unwrap();
        fs::write(path("wal/1.wal"), "restored").unwrap();
        assert!(disk.rename(&path("wal/1.tmp"), &path("wal/2.wal")).is_err());
        assert!(disk.open(&path("wal/0.tmp"), Open::CreateNew).is_err());
        assert!(disk.remove(&path("wal/1.wal")).is_err());
        assert_eq!(disk.list(&path("wal")).unwrap(), [path("wal/1.tmp"), path("wal/1.wal")]);
    }
}
