//! The write-ahead log, byte-compatible with etcd's.
//!
//! A log is a directory of segment files. A segment is a sequence of records with a rolling checksum
//! (docs/format-wal.md). [`Wal`] does group commit: it collects records into batches, writes each with one sync, keeps
//! up to four in flight, and acknowledges them in order. There is no timer: the next batch fills while earlier ones
//! are in flight.
//!
//! Guarantees:
//! - A ticket returned by [`Wal::poll`] is durable, and so are all earlier tickets.
//! - A block with acknowledged records is never rewritten. Only zeros follow the last record.
//! - After a crash the log contains every acknowledged record, in order, and none that was not appended.
//! - Damage to durable bytes is an error that names the file and offset. It is never silently discarded.
//! - After a failed write or sync the log accepts no more records. A full disk is not such a failure: segments are
//!   preallocated, and buffered records wait until there is space.
//!
//! The log never interprets entries, never blocks in `append` or `poll`, and never retries a failed sync.

mod error;
mod io;
mod names;
mod open;
mod pace;
mod prepare;
mod read_back;
mod record;
mod recover;
mod segment;
pub mod snapshot_file;
mod stats;
mod uring;
mod writer;

use std::path::PathBuf;
use std::sync::Arc;

use trilith_disk::Disk;
use trilith_proto::{raftpb, walpb};

pub use error::WalError;
pub use read_back::EntryReader;
pub use stats::{SYNC_BUCKETS_MICROS, Stats, SyncTimes};
pub use writer::Wal;

/// How many batches may be under way together. Recovery relies on it: see `recover`.
pub(crate) const MAX_IN_FLIGHT: usize = 4;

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
    /// gets a larger segment to itself.
    pub segment_bytes: u64,
    /// False only with --unsafe-no-fsync.
    pub fsync: bool,
    /// The number of segments to keep, including those in use (--max-wals); 0 means no limit. Beyond it, or when the
    /// disk is full, the oldest released segments are recycled.
    pub max_segments: usize,
}

/// etcdserverpb.Metadata of the log's owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Metadata {
    /// Id of the member.
    pub node_id: u64,
    /// Id of the cluster.
    pub cluster_id: u64,
}

/// An entry to append. The data is borrowed, so it is copied only once, into the log's buffer.
#[derive(Debug, Clone, Copy)]
pub struct EntryRef<'a> {
    /// Normal, or one of the two kinds of conf change.
    pub kind: raftpb::EntryType,
    /// Term of the entry.
    pub term: u64,
    /// Index of the entry.
    pub index: u64,
    /// The payload. An empty one is omitted from the record, as etcd does for a leader's first entry.
    pub data: &'a [u8],
}

/// The state recovered when a log is opened.
#[derive(Debug, Default)]
pub struct Replay {
    /// The log's owner.
    pub metadata: Metadata,
    /// The newest hard state; all zeros if none was written.
    pub hard_state: raftpb::HardState,
    /// The index that `entries` follow: the requested one, or that of a snapshot installed later. In that case its
    /// marker is in `snapshots`.
    pub after: u64,
    /// (first index, term) for each term of the entries up to `after` that can be read back. Empty if there are no
    /// such entries, or they do not reach `after`.
    pub earlier: Vec<(u64, u64)>,
    /// Consecutive entries from `after + 1` on.
    pub entries: Vec<raftpb::Entry>,
    /// All snapshot markers in the replayed segments, in order. Segments that hold only entries up to the requested
    /// index are not replayed.
    pub snapshots: Vec<walpb::Snapshot>,
    /// Index of the last entry or snapshot marker, even if it is not above `after`; 0 for an empty log.
    pub last_index: u64,
}

/// The sequence number of a batch. Batches are acknowledged in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Ticket(pub u64);
