//! The directories that a restore fills.
//!
//! They must be empty, apart from the files of an unfinished restore. Those are deleted only under the locks of both
//! directories, and only if nothing else is there.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use trilith_gocompat::pflag::FlagSet;
use trilith_gocompat::quote;
use trilith_member::history;
use trilith_member::restore::{self, Unfinished};

use super::cluster::Cluster;
use super::files::{disk, path_error};
use crate::exit::Failure;

/// The directory that a new file system has at its root.
const LOST_AND_FOUND: &str = "lost+found";
/// The directory for the certificates of --auto-tls. A member creates it even if it then waits or refuses to start.
const AUTO_TLS_DIR: &str = "fixtures";

/// The member that a restore creates.
pub(super) struct Destination {
    pub(super) cluster: Cluster,
    pub(super) data_dir: PathBuf,
    pub(super) wal_dir: PathBuf,
}

/// Why a restore has not filled its directories.
pub(super) enum FillError {
    /// The source is invalid, so the directories stay as they were.
    Rejected(Failure),
    /// A repetition may succeed. Until then, no member may start empty in the directories.
    Interrupted(Failure),
}

impl From<FillError> for Failure {
    fn from((FillError::Rejected(failure) | FillError::Interrupted(failure)): FillError) -> Failure {
        failure
    }
}

impl Destination {
    pub(super) fn parse(flags: &FlagSet) -> Result<Destination, Failure> {
        check_bump(flags)?;
        let advertised: Vec<String> =
            flags.string("initial-advertise-peer-urls").split(',').map(str::to_owned).collect();
        let cluster = Cluster::new(
            flags.string("name"),
            flags.string("initial-cluster"),
            flags.string("initial-cluster-token"),
            &advertised,
        )?;

        let data_dir = match flags.string("data-dir") {
            "" => PathBuf::from(format!("{}.etcd", flags.string("name"))),
            given => PathBuf::from(given),
        };
        let wal_dir = match flags.string("wal-dir") {
            "" => data_dir.join("member/wal"),
            given => PathBuf::from(given),
        };
        Ok(Destination { cluster, data_dir, wal_dir })
    }

    /// Checks the flags, and that the directories are unused. Creates nothing.
    pub(super) fn new(flags: &FlagSet) -> Result<Destination, Failure> {
        let destination = Destination::parse(flags)?;
        destination.check_unused()?;
        Ok(destination)
    }

    pub(super) fn snap_dir(&self) -> PathBuf {
        self.data_dir.join("member/snap")
    }

    /// Whether the member has data. Fails if it would refuse to start with that data.
    pub(super) fn has_data(&self) -> Result<bool, Failure> {
        if self.has_unfinished_restore() {
            return Ok(false);
        }
        history::has_data(&*disk(), &self.data_dir, &self.wal_dir).map_err(Failure::error)
    }

    /// Whether the directories hold an unfinished restore, and nothing else.
    pub(super) fn has_unfinished_restore(&self) -> bool {
        self.check_unused().is_ok_and(|unfinished| unfinished.paths().next().is_some())
    }

    /// Runs `work` on locked and empty directories. Afterwards they hold a complete restore, or none.
    pub(super) fn fill<T>(&self, work: impl FnOnce() -> Result<T, FillError>) -> Result<T, Failure> {
        let snap_dir = self.snap_dir();
        let member_dir = self.data_dir.join("member");
        let mut new_dirs = vec![&self.wal_dir, &snap_dir, &member_dir, &self.data_dir];
        new_dirs.retain(|dir| !dir.exists());

        // A member that waits for this restore holds the lock of the data directory itself.
        let mut locks = Vec::new();
        create_and_lock(&snap_dir, &mut locks)?;
        let is_repetition = self.check_unused()?.paths().next().is_some();
        restore::mark(&*disk(), &self.data_dir).map_err(Failure::error)?;

        super::owner::pair_log(&self.wal_dir, &self.data_dir);
        create_and_lock(&self.wal_dir, &mut locks)?;
        self.discard_unfinished()?;

        let outcome = work();
        if outcome.is_err() {
            // This frees the space. The first error matters more, and the next attempt tries again.
            let _ = self.discard_unfinished();
        }

        let has_never_begun = matches!(outcome, Err(FillError::Rejected(_))) && !is_repetition;
        if outcome.is_ok() || has_never_begun {
            restore::unmark(&*disk(), &self.data_dir).map_err(Failure::error)?;
        }

        // Only empty directories go. etcd's tool would refuse them.
        for dir in new_dirs {
            let _ = disk().remove_dir(dir);
        }
        Ok(outcome?)
    }

    fn discard_unfinished(&self) -> Result<(), Failure> {
        self.check_unused()?.discard(&*disk()).map_err(|error| {
            Failure::error(format_args!("cannot remove the files of an unfinished restore: {error}"))
        })
    }

    /// Fails if the directories hold more than the returned files.
    fn check_unused(&self) -> Result<Unfinished, Failure> {
        let Destination { data_dir, wal_dir, .. } = self;
        if let Some(link) = [data_dir, wal_dir].into_iter().find(|dir| dir.is_symlink() && !dir.exists()) {
            return Err(Failure::error(format_args!(
                "{} is a symbolic link whose target is missing; mount or create the target",
                quoted(link)
            )));
        }

        // An unreadable file proves nothing, so it is reported below like any foreign file.
        let unfinished = Unfinished::find(&*disk(), data_dir, wal_dir).unwrap_or_default();
        let leftovers: Vec<PathBuf> =
            unfinished.paths().filter_map(|path| path.canonicalize().ok()).collect();
        if data_dir.exists() && !self.is_empty(data_dir, &leftovers) {
            let path = quoted(data_dir);
            return Err(Failure::error(format_args!("data-dir {path} not empty or could not be read")));
        }
        if wal_dir.exists() && !self.is_empty(wal_dir, &leftovers) {
            return Err(Failure::error(format_args!("wal-dir {} exists", quoted(wal_dir))));
        }
        Ok(unfinished)
    }

    /// Whether a directory holds no more than a new volume, the files of a disk check or of --auto-tls, the
    /// `leftovers`, and the ways to the member's directories, which may be mounted or linked there.
    fn is_empty(&self, dir: &Path, leftovers: &[PathBuf]) -> bool {
        let own_dirs = [self.wal_dir.clone(), self.snap_dir(), self.data_dir.join("member/wal")];
        let is_expected = |path: &PathBuf| {
            trilith_wal::disk_check::FILES.iter().any(|name| path.ends_with(name))
                || path.ends_with(LOST_AND_FOUND)
                || *path == self.data_dir.join(AUTO_TLS_DIR)
                || path.canonicalize().is_ok_and(|path| leftovers.contains(&path))
                || (own_dirs.iter().any(|own| leads_to(dir, path, own)) && self.is_empty(path, leftovers))
        };
        disk().list(dir).is_ok_and(|paths| paths.iter().all(is_expected))
    }
}

/// Whether `entry` of `dir` is a step towards `goal`, by its name or by the target of a link.
fn leads_to(dir: &Path, entry: &Path, goal: &Path) -> bool {
    let resolvers = [|path: &Path| std::path::absolute(path), |path: &Path| path.canonicalize()];
    resolvers.iter().any(|resolve| match (resolve(goal), resolve(entry), resolve(dir)) {
        (Ok(goal), Ok(entry), Ok(dir)) => goal.starts_with(&entry) && !dir.starts_with(&entry),
        _ => false,
    })
}

/// Creates a directory, and adds its lock to `locks` unless it is among them under another name.
fn create_and_lock(dir: &Path, locks: &mut Vec<File>) -> Result<(), Failure> {
    let is_dir = |file: &File| match (file.metadata(), dir.metadata()) {
        (Ok(open), Ok(named)) => open.dev() == named.dev() && open.ino() == named.ino(),
        _ => false,
    };

    // A restore that fails may remove the directory just before this one gets the lock.
    while !locks.iter().any(is_dir) {
        disk().create_dir_all(dir).map_err(|error| path_error("mkdir", dir, &error))?;
        let file = File::open(dir).map_err(|error| path_error("open", dir, &error))?;
        flock(&file, FlockOperation::NonBlockingLockExclusive).map_err(|error| match error {
            Errno::WOULDBLOCK => Failure::error(format_args!(
                "{} is in use by another restore; stop that process, or wait until it has ended",
                quoted(dir)
            )),
            error => path_error("lock", dir, &error.into()),
        })?;
        locks.push(file);
    }
    Ok(())
}

fn quoted(path: &Path) -> String {
    quote(path.as_os_str().as_encoded_bytes())
}

pub(super) fn check_bump(flags: &FlagSet) -> Result<(), Failure> {
    if (flags.int("bump-revision") > 0) != flags.bool("mark-compacted") {
        return Err(Failure::bad_args("--mark-compacted required if --revision-bump > 0"));
    }
    Ok(())
}
