//! Finds the result that `etcdutl disk check` saved for the disk of the log. A bad result never stops a member.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use trilith_wal::disk_check::{DiskCheck, RESULT_FILE};

/// A result has less than 1 KiB.
const RESULT_BYTES_MAX: u64 = 64 << 10;

/// The first valid result in the two directories or their ancestors. Only the log's file system counts, since the
/// member's own figures come from there.
pub(crate) fn find(wal_dir: &Path, data_dir: &Path) -> Option<DiskCheck> {
    let (wal_dir, data_dir) = (nearest_existing(wal_dir)?, nearest_existing(data_dir)?);
    let device = |dir: &Path| fs::metadata(dir).ok().map(|found| found.dev());
    let only_log = wal_dir.ancestors().take_while(|dir| !data_dir.starts_with(dir));
    let dirs = only_log.chain(data_dir.ancestors()).filter(|dir| device(dir) == device(&wal_dir));
    dirs.map(|dir| dir.join(RESULT_FILE)).filter(|path| path.exists()).find_map(|path| {
        let warn = |error: &String| {
            log::warn!(path = path.display().to_string().as_str(), error = error.as_str();
                "ignoring the saved disk check; remove the file or run etcdutl disk check again");
        };
        read(&path).inspect_err(warn).ok()
    })
}

/// Resolves a directory, or its nearest ancestor if the member has not created it yet.
fn nearest_existing(dir: &Path) -> Option<PathBuf> {
    std::path::absolute(dir).ok()?.ancestors().find_map(|dir| dir.canonicalize().ok())
}

fn read(path: &Path) -> Result<DiskCheck, String> {
    if !fs::metadata(path).is_ok_and(|found| found.is_file() && found.len() <= RESULT_BYTES_MAX) {
        return Err(format!("not a regular file of at most {RESULT_BYTES_MAX} bytes"));
    }
    DiskCheck::decode(&fs::read_to_string(path).map_err(|error| error.to_string())?)
}
