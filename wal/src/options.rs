//! The configuration of a log: its directory, I/O path, segment size and retention.

use std::path::PathBuf;
use std::sync::Arc;

use trilith_disk::Disk;

/// Which I/O path writes the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum IoChoice {
    /// io_uring if the kernel and the file system allow it, otherwise `Sync`.
    #[default]
    Auto,
    /// io_uring. Opening the log fails if it is unavailable.
    Uring,
    /// pwrite and fdatasync on a thread.
    Sync,
}

/// Where and how a log is kept.
#[derive(Debug, Clone)]
pub struct Options {
    /// The directory of the segments.
    pub dir: PathBuf,
    /// The disk that holds the directory.
    pub disk: Arc<dyn Disk>,
    /// The I/O path.
    pub io: IoChoice,
    /// The segment size, rounded up to 4 KiB blocks. It is 64,000,000 as in etcd, except in tests. An oversized record
    /// gets a larger segment to itself. A small file system gets segments of a quarter of its size.
    pub segment_bytes: u64,
    /// False only with --unsafe-no-fsync.
    pub fsync: bool,
    /// The number of segments to keep, including those in use (--max-wals); 0 means no limit. Beyond it, or when the
    /// disk is full, the oldest released segments are recycled.
    pub max_segments: usize,
}
