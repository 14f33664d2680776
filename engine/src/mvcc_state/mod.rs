//! The MVCC state that the store and its roots carry between transactions.
//!
//! The operations on it are in `mvcc`, which is built on top of the store. The types are here so that `root` and
//! `store` do not depend on that layer.

pub(crate) mod compaction;
pub(crate) mod continuations;
pub(crate) mod migration;
pub(crate) mod newest;

use bytes::BytesMut;

/// Counters of the root: the current revision (0 in a new store, which is at revision 1), and the compacted revision
/// plus one (0 before the first compaction).
pub(crate) const CURRENT_REVISION: usize = 0;
pub(crate) const COMPACT_REVISION: usize = 1;
/// The names of these counters, in order.
pub(crate) const COUNTER_NAMES: [&str; 2] = ["current revision", "compact revision"];

/// A revision: a point in the history of the store. `main` counts transactions. `sub` numbers the changes within one,
/// from 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Hash)]
pub struct Revision {
    /// The number of the transaction, which clients see as the revision.
    pub main: i64,
    /// The position of the change within that transaction.
    pub sub: i64,
}

/// Buffers that the writer reuses from one transaction to the next.
#[derive(Debug, Default)]
pub(crate) struct TxnBuffers {
    pub(crate) chunks: Chunks,
    pub(crate) key: Vec<u8>,
    pub(crate) value: Vec<u8>,
}

/// Allocates small pairs from large shared buffers. A buffer is freed when none of its slices is left.
#[derive(Debug, Default)]
pub(crate) struct Chunks {
    pub(crate) shared: BytesMut,
    /// The buffer of a large pair while it is written.
    pub(crate) own: BytesMut,
}
