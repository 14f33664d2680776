//! Finds the files of a stopped member for the commands that only read them, and keeps the member from starting.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use trilith_disk::File;
use trilith_gocompat::pflag::FlagSet;

use super::files::{lock, path_error};
use crate::exit::Failure;

#[derive(Debug)]
pub(super) struct DataDir {
    pub(super) path: PathBuf,
    pub(super) snap: PathBuf,
    pub(super) db: PathBuf,
    pub(super) wal: PathBuf,
    _lock: Option<Arc<dyn File>>,
}

impl DataDir {
    /// Uses the flags `--wal-dir` and `--timeout`. The store or the log may be missing.
    pub(super) fn open(dir: &Path, flags: &FlagSet) -> Result<DataDir, Failure> {
        let member = dir.join("member");
        if let Err(error) = std::fs::read_dir(&member) {
            let cause = path_error("open", &member, &error).text;
            return Err(Failure::error(format_args!("{cause}; expected the --data-dir of a member")));
        }
        let wal = match flags.string("wal-dir") {
            "" => member.join("wal"),
            given => PathBuf::from(given),
        };
        let snap = member.join("snap");
        let db = snap.join("db");
        Ok(DataDir { _lock: lock(&db, flags.duration("timeout"))?, path: dir.to_owned(), snap, db, wal })
    }

    /// Fails unless the log's directory has segments.
    pub(super) fn require_log(&self) -> Result<(), Failure> {
        let cause = match std::fs::read_dir(&self.wal) {
            Ok(_) if trilith_wal::Wal::exists(&trilith_disk::RealDisk, &self.wal) => return Ok(()),
            Ok(_) => format!("{} contains no log", self.wal.display()),
            Err(error) => path_error("open", &self.wal, &error).text,
        };
        Err(Failure::error(format_args!("{cause}; if the log is elsewhere, use --wal-dir")))
    }
}
