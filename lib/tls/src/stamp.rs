//! Detects that a file was rewritten, without reading it.

use std::path::Path;

/// A file's modification time (seconds, nanoseconds), length and inode number. Any difference means that the file was
/// rewritten. None if it does not exist.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FileStamp(Option<(i64, i64, u64, u64)>);

impl FileStamp {
    pub(crate) fn of(path: &Path) -> FileStamp {
        use std::os::unix::fs::MetadataExt;
        let found = std::fs::metadata(path).ok();
        FileStamp(found.map(|found| (found.mtime(), found.mtime_nsec(), found.len(), found.ino())))
    }
}
