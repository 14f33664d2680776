//! A limit on the size of a log's segments: an empty file whose name gives the number of bytes.
//!
//! A log needs no free space once it holds two segments. That is true only if every process that opens it uses the
//! same size, so the limit is set before the log is created, and stays.

use std::path::{Path, PathBuf};

use trilith_disk::{Disk, Open};

use crate::error::{WalError, io_error};

/// How the name of the file begins.
pub const PREFIX: &str = "trilith-segment-bytes-";
/// A file with a lower number is not a limit.
const BYTES_MIN: u64 = 64 << 10;

/// Durably replaces the limit of an existing directory. None removes it.
pub fn set(disk: &dyn Disk, dir: &Path, bytes: Option<u64>) -> Result<(), WalError> {
    let old = files(disk, dir)?;
    if old.is_empty() && bytes.is_none() {
        return Ok(());
    }

    for (_, path) in old {
        disk.remove(&path).map_err(io_error("remove", &path))?;
    }
    if let Some(bytes) = bytes {
        let path = dir.join(format!("{PREFIX}{bytes}"));
        disk.open(&path, Open::OpenOrCreate).map_err(io_error("create", &path))?;
    }
    disk.sync_dir(dir).map_err(io_error("sync directory", dir))
}

pub(crate) fn read(disk: &dyn Disk, dir: &Path) -> Result<Option<u64>, WalError> {
    Ok(files(disk, dir)?.into_iter().map(|(bytes, _)| bytes).max())
}

fn files(disk: &dyn Disk, dir: &Path) -> Result<Vec<(u64, PathBuf)>, WalError> {
    let parse = |path: PathBuf| {
        let bytes: u64 = path.file_name()?.to_str()?.strip_prefix(PREFIX)?.parse().ok()?;
        (bytes >= BYTES_MIN).then_some((bytes, path))
    };
    Ok(disk.list(dir).map_err(io_error("list", dir))?.into_iter().filter_map(parse).collect())
}
