//! The storage engine: copy-on-write B+trees under one published root, with MVCC on top.
//!
//! The store is a set of trees ([`TreeId`]). The single writer ([`Store`]) changes them and publishes a new root once
//! per batch. Readers ([`Reader`], [`Root`], [`View`]) read from an immutable root. A checkpoint writes the dirty
//! nodes to the file while the writer continues. `docs/format.md` specifies that file.
//!
//! Invariants:
//! - The content of a root never changes.
//! - A checkpoint is atomic.
//! - No byte of the file is used before its checksum is verified.
//! - The engine knows neither raft nor gRPC: the applied index is just a number that it stores.
//!
//! The modules form layers. Each imports only from those listed before it:
//! - `error`, `options`, `revision`, `tree_id`, `trailer`: basic types.
//! - `page`: the layout of a page.
//! - `file`: verified reads and their cache, the meta page and free space.
//! - `tree`: B+tree searches and edits.
//! - `mvcc_state`, `root`: what the writer and its readers hold in memory.
//! - `checkpoint`, `shrink`, `scrub`: background work.
//! - `store`: the writer.
//! - `mvcc`: etcd's revisions.
//! - `repair`: replaces damaged pages with content from a peer.
//! - `maintenance`: all background work in one blocking call.
//! - `load`: fills a new store in key order.
//! - `legacy`: converts stores of older formats.
//! - `bolt`, `image`: a root in etcd's file format, and as the pages of a new file.
//! - `snapshot`: files in either of those forms, and whether they can be trusted.
//! - `read_back`: the proof that a new file has reached the device.
//! - `header`, `verify`, `salvage`: the summary, the check and the intact content of a file that is not open.

pub mod bolt;
mod checkpoint;
mod error;
mod file;
mod header;
mod image;
mod legacy;
mod load;
mod maintenance;
mod mvcc;
mod mvcc_state;
mod options;
mod page;
pub mod read_back;
mod repair;
mod revision;
mod root;
pub mod salvage;
mod scrub;
mod shrink;
pub mod snapshot;
mod store;
mod trailer;
mod tree;
mod tree_id;
mod verify;

#[cfg(test)]
mod tests;

pub use checkpoint::open::check_last_checkpoint;
pub use checkpoint::{CheckpointDone, CheckpointInfo, CheckpointJob};
pub use error::{Miss, StoreError};
pub use file::damage::Damage;
pub use file::meta::{COUNTERS, DEFRAGMENTATION_DUE, HISTORY_ID};
pub use header::Header;
pub use image::{IMAGE_VERSION, Image, begins_image, consume_image, install_image, is_image, view_image};
pub use legacy::{MigrationPiece, MigrationScan, convert, needs_conversion, read_buckets};
pub use maintenance::Maintenance;
pub use mvcc::{
    BUCKETS, Change, ChangeRef, Changes, CompactionJob, KeyMeta, KeyRange, Keys, Pairs, Txn, Usage,
    parse_revision_key,
};
pub use mvcc_state::compaction::ObsoleteRevisions;
pub use options::Options;
pub use page::value::{KEY_MAX, VALUE_MAX, Value};
pub use repair::{
    LossReport, MalformedMessage, Patch, REPAIR_MESSAGE_BYTES_MAX, Repair, Sweep, Unresolved, answer_repair,
};
pub use revision::Revision;
pub use root::{Reader, Root, View};
pub use scrub::{KeySpan, Scrub, ScrubPiece};
pub use shrink::job::{ShrinkPlan, ShrinkScan};
pub use store::{DefragmentProgress, Fork, RESERVE_BASE_BYTES, ReserveJob, ReserveLevel, Store};
pub use tree::cursor::Cursor;
pub use tree_id::TreeId;
pub use trilith_disk::time_in_reads;
pub use verify::{Fault, FilePart, Verification, verify};

// An earlier name.
#[doc(hidden)]
pub use repair::LossReport as Loss;

/// Runs the example of the README as a test.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
