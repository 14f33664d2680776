//! Keeps room for names in the log's directory, so that segments can be renamed on a full disk.
//!
//! XFS stores a small directory in its inode. A rename adds the new name first, and fails if the directory then needs
//! a block that the disk lacks. An empty file with a long name makes the directory keep a block of its own, with room
//! for about 60 segments.

use std::io;
use std::path::Path;

use trilith_disk::{Disk, File, Open};

/// The type that statfs(2) reports for XFS.
const XFS_MAGIC: rustix::fs::FsWord = 0x5846_5342;
/// With the suffix, the name has the greatest length that Linux allows.
const STEM_BYTES: usize = 251;

/// Creates that file if the segment is on XFS.
pub(crate) fn reserve(disk: &dyn Disk, dir: &Path, segment: &dyn File) -> io::Result<()> {
    let Some(fd) = segment.fd() else { return Ok(()) };
    if rustix::fs::fstatfs(fd)?.f_type != XFS_MAGIC {
        return Ok(());
    }

    // etcd ignores files with this suffix, and an export removes them.
    let name = format!("{:-<STEM_BYTES$}.tmp", "trilith-directory-room");
    disk.open(&dir.join(name), Open::OpenOrCreate).map(drop)
}
