//! The label of a log directory: an empty file whose name says to which history the log belongs.
//!
//! The segments cannot say that, because a restored cluster has the ids, indexes and terms of the old one. A name
//! appears atomically, and has no content that could be damaged. etcd and older releases ignore the file.

use std::path::{Path, PathBuf};

use trilith_disk::{Disk, Open};

use crate::error::{WalError, io_error};

/// The beginning of a label's file name.
pub const PREFIX: &str = "trilith-history-";
const PENDING_SUFFIX: &str = ".pending";

/// How a log got its label.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// A member created the log.
    New,
    /// A restore created it. Its entries make sense only on top of the restored store.
    Restored,
    /// etcd or an older release created it, so stores without a history id may belong to it too.
    Existing,
}

impl Origin {
    const ALL: [Origin; 3] = [Origin::New, Origin::Restored, Origin::Existing];

    fn name(self) -> &'static str {
        match self {
            Origin::New => "new",
            Origin::Restored => "restored",
            Origin::Existing => "existing",
        }
    }
}

/// A parsed label.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Label {
    /// The history id, which the store has too. Never 0.
    pub history: u64,
    /// How the log got the label.
    pub origin: Origin,
    /// The store is about to get or to lose the id, so it may lack it.
    pub is_pending: bool,
}

impl Label {
    /// The labels in a directory. A second one means that two directories were merged.
    pub fn list(disk: &dyn Disk, dir: &Path) -> Result<Vec<Label>, WalError> {
        if !disk.exists(dir) {
            return Ok(Vec::new());
        }
        let paths = disk.list(dir).map_err(io_error("list", dir))?;
        Ok(paths.iter().filter_map(|path| Label::parse(path)).collect())
    }

    /// Durably makes this the only label of an existing directory. If that had one label, the change is atomic.
    pub fn write(self, disk: &dyn Disk, dir: &Path) -> Result<(), WalError> {
        let (path, mut others) = (self.path(dir), Label::list(disk, dir)?);
        others.retain(|other| *other != self);

        match others.pop().map(|other| other.path(dir)) {
            Some(other) => disk.rename(&other, &path).map_err(io_error("rename", &other))?,
            None => drop(disk.open(&path, Open::OpenOrCreate).map_err(io_error("create", &path))?),
        }
        remove(disk, dir, &others)
    }

    /// Durably removes the labels of a directory.
    pub fn remove_all(disk: &dyn Disk, dir: &Path) -> Result<(), WalError> {
        remove(disk, dir, &Label::list(disk, dir)?)
    }

    fn path(self, dir: &Path) -> PathBuf {
        let suffix = if self.is_pending { PENDING_SUFFIX } else { "" };
        dir.join(format!("{PREFIX}{:016x}-{}{suffix}", self.history, self.origin.name()))
    }

    fn parse(path: &Path) -> Option<Label> {
        let name = path.file_name()?.to_str()?.strip_prefix(PREFIX)?;
        let (history, origin) = name.trim_end_matches(PENDING_SUFFIX).split_once('-')?;
        let label = Label {
            history: u64::from_str_radix(history, 16).ok().filter(|history| *history != 0)?,
            origin: Origin::ALL.into_iter().find(|known| known.name() == origin)?,
            is_pending: name.ends_with(PENDING_SUFFIX),
        };
        (label.path(path.parent()?) == path).then_some(label)
    }
}

fn remove(disk: &dyn Disk, dir: &Path, labels: &[Label]) -> Result<(), WalError> {
    for path in labels.iter().map(|label| label.path(dir)) {
        disk.remove(&path).map_err(io_error("remove", &path))?;
    }
    disk.sync_dir(dir).map_err(io_error("sync directory", dir))
}
