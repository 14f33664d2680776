//! The storage engine: copy-on-write B+trees under one published root, with MVCC on top.
//!
//! The store is a set of trees ([`TreeId`]). The single writer ([`Store`]) changes them and publishes a new root once
//! per batch. Readers ([`Reader`], [`Root`], [`View`]) read from a root without locks. A checkpoint writes the dirty
//! nodes to the file while the writer continues. `docs/format.md` specifies that file.
//!
//! Invariants:
//! - The content of a root never changes.
//! - A checkpoint is atomic.
//! - No byte of the file is used before its checksum is verified.
//! - The engine knows neither raft nor gRPC: the applied index is just a number that it stores.
//!
//! The modules form layers. Each imports only from those listed before it:
//! - `error`, `options`, `tree_id`: basic types.
//! - `page`: the layout of a page.
//! - `file`: verified reads, the meta page and free space.
//! - `tree`: B+tree searches and edits.
//! - `mvcc_state`, `root`: what the writer and its readers hold in memory.
//! - `checkpoint`, `shrink`, `scrub`: background work.
//! - `store`: the writer.
//! - `mvcc`: etcd's revisions.
//! - `bolt`: etcd's file format.

pub mod bolt;
mod checkpoint;
mod error;
mod file;
mod mvcc;
mod page;
mod root;
mod scrub;
mod shrink;
mod store;
mod tree;

#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::sync::Arc;

use trilith_disk::Disk;

pub use checkpoint::{CheckpointDone, CheckpointInfo, CheckpointJob};
pub use error::StoreError;
pub use file::damage::Damage;
pub use mvcc::*;
pub use root::{Reader, Root, Value, View};
pub use scrub::{Scrub, ScrubPiece};
pub use shrink::scan::{ShrinkPlan, ShrinkScan};
pub use store::Store;
pub use tree::cursor::Cursor;

/// The number of counters that a root has in addition to its trees (`View::counter`).
pub const COUNTERS: usize = 16;
/// Longest key, in bytes.
pub const KEY_MAX: usize = 64 << 20;
/// Longest value, in bytes.
pub const VALUE_MAX: usize = 64 << 20;
const TREES: usize = 12;

/// The trees of a store. All but `Index`, `LeaseKey` and `IndexDelta` are etcd's buckets, byte for byte.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum TreeId {
    /// Revisions: etcd's bucket `key`.
    Key = 0,
    /// The revisions of each user key. A key is the user key followed by a revision (8 + 4 bytes, big endian).
    Index = 1,
    /// Lease attachments. A key is a lease id (8 bytes, big endian) followed by a user key.
    LeaseKey = 2,
    /// etcd's bucket `meta`.
    Meta = 3,
    /// etcd's bucket `lease`.
    Lease = 4,
    /// etcd's bucket `alarm`.
    Alarm = 5,
    /// etcd's bucket `auth`.
    Auth = 6,
    /// etcd's bucket `authUsers`.
    AuthUsers = 7,
    /// etcd's bucket `authRoles`.
    AuthRoles = 8,
    /// etcd's bucket `members`.
    Members = 9,
    /// etcd's bucket `members_removed`.
    MembersRemoved = 10,
    /// etcd's bucket `cluster`.
    Cluster = 11,
    /// The entries that the index on disk lacks. It exists only in the file, never in a root.
    IndexChanges = 12,
}

impl TreeId {
    /// Whether it is one of etcd's buckets.
    pub(crate) fn is_etcds(self) -> bool {
        !matches!(self, TreeId::Index | TreeId::LeaseKey | TreeId::IndexChanges)
    }

    /// Every tree that a root has, in the order of their numbers.
    pub const ALL: [TreeId; TREES] = [
        TreeId::Key,
        TreeId::Index,
        TreeId::LeaseKey,
        TreeId::Meta,
        TreeId::Lease,
        TreeId::Alarm,
        TreeId::Auth,
        TreeId::AuthUsers,
        TreeId::AuthRoles,
        TreeId::Members,
        TreeId::MembersRemoved,
        TreeId::Cluster,
    ];

    /// The name for messages. For one of etcd's buckets, it is the bucket's name.
    pub fn name(self) -> &'static str {
        match self {
            TreeId::Key => "key",
            TreeId::Index => "index",
            TreeId::LeaseKey => "lease keys",
            TreeId::Meta => "meta",
            TreeId::Lease => "lease",
            TreeId::Alarm => "alarm",
            TreeId::Auth => "auth",
            TreeId::AuthUsers => "authUsers",
            TreeId::AuthRoles => "authRoles",
            TreeId::Members => "members",
            TreeId::MembersRemoved => "members_removed",
            TreeId::Cluster => "cluster",
            TreeId::IndexChanges => "index changes",
        }
    }
}

/// How to open a store.
#[derive(Debug, Clone)]
pub struct Options {
    /// The store's file.
    pub path: PathBuf,
    /// The disk that holds the file.
    pub disk: Arc<dyn Disk>,
    /// Whether to read clean pages through a memory map. Otherwise, and always on a simulated disk, they are read
    /// with pread into a bounded cache.
    pub map: bool,
    /// A checkpoint is due when dirty nodes take this many bytes. Also the capacity of the cache.
    pub dirty_bytes_max: usize,
    /// Whether to compress large values where that saves space.
    pub compress: bool,
}
