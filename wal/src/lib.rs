//! The write-ahead log, byte-compatible with etcd's.
//!
//! A log is a directory of segment files. A segment is a sequence of records with a rolling checksum
//! (docs/internals/format-wal.md). [`Wal`] does group commit: it collects records into batches, writes each with one
//! sync, keeps up to four in flight, and acknowledges them in order. There is no timer: the next batch fills while
//! earlier ones are in flight.
//!
//! The caller's thread writes through io_uring, with `O_DIRECT` and `RWF_DSYNC`. Where io_uring is forbidden, another
//! thread writes and calls `fdatasync`. Segments are allocated in advance. While batches are small, segments are also
//! zeroed in the background, so that a sync only overwrites existing blocks.
//!
//! Guarantees:
//! - A ticket returned by [`Wal::poll`] is durable, and so are all earlier tickets.
//! - The bytes of a sector with acknowledged records never change. Only zeros follow the last record.
//! - After a crash the log contains every acknowledged record, in order, and none that was not appended.
//! - Damage to durable bytes is an error that names the file and offset. It is never silently discarded.
//! - After a failed write or sync the log accepts no more records. A full disk is not such a failure: segments are
//!   preallocated, and buffered records wait until there is space.
//!
//! The log never interprets entries, never blocks in `append` or `poll`, and never retries a failed sync.
//!
//! The writer asserts its invariants in release builds too: a panic is better than a log that recovery misreads.
//! Damaged bytes on disk cause errors and never reach an assertion.

mod directory_room;
pub mod disk_check;
mod error;
pub mod inspect;
mod io;
pub mod label;
mod names;
mod open;
mod options;
mod packing;
mod prepare;
mod read_back;
mod read_buffer;
mod record;
mod recover;
pub mod repair;
mod scrub;
mod segment;
pub mod segment_limit;
pub mod snapshot_file;
mod stats;
mod types;
mod uring;
mod window;
mod writer;
mod zeroing_pace;

pub use error::WalError;
pub use options::{IoChoice, Options};
pub use read_back::EntryReader;
pub use scrub::{ScrubPosition, ScrubStep, SegmentDamage};
pub use stats::{SYNC_BUCKETS_MICROS, Stats, SyncTimes};
pub use types::{EntryRef, Metadata, Replay, Ticket};
pub use writer::Wal;

// An earlier name.
#[doc(hidden)]
pub use repair as salvage;

/// Runs the example of the README as a test.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
