//! The MVCC state that the store and its roots carry between transactions.
//!
//! The operations on it are in `mvcc`, which is built on top of the store. The types are here so that `root` and
//! `store` do not depend on that layer.

pub(crate) mod compaction;
pub(crate) mod continuations;
pub(crate) mod newest;

use bytes::BytesMut;

use self::compaction::Removal;
use self::newest::NewestCacheWriter;
pub(crate) use crate::revision::Revision;

/// Counters of the root: the current revision (0 in a new store, which is at revision 1), and the compacted revision
/// plus one (0 before the first compaction).
pub(crate) const CURRENT_REVISION: usize = 0;
pub(crate) const COMPACT_REVISION: usize = 1;
/// The names of these counters, in order.
pub(crate) const COUNTER_NAMES: [&str; 2] = ["current revision", "compact revision"];

/// The writer's part of the MVCC state.
#[derive(Debug)]
pub(crate) struct MvccState {
    pub(crate) buffers: TxnBuffers,
    pub(crate) newest: NewestCacheWriter,
    pub(crate) removal: Removal,
}

impl MvccState {
    pub(crate) fn new(newest: NewestCacheWriter) -> MvccState {
        MvccState { buffers: TxnBuffers::default(), newest, removal: Removal::default() }
    }

    /// Forgets the changes of the current batch.
    pub(crate) fn rollback(&mut self, batch: u64) {
        self.newest.rollback();
        if self.removal.batch == batch {
            self.removal.restart();
            // Its progress is undone, so patches from the published root stay valid.
            self.removal.batch -= 1;
        }
    }
}

/// Buffers that the writer reuses from one transaction to the next.
#[derive(Debug, Default)]
pub(crate) struct TxnBuffers {
    pub(crate) chunks: Chunks,
    pub(crate) key: Vec<u8>,
    pub(crate) value: Vec<u8>,
    /// The list of versions that a change closes.
    pub(crate) closed: Vec<u8>,
}

/// Allocates small pairs from large shared buffers. A buffer is freed when none of its slices is left.
#[derive(Debug, Default)]
pub(crate) struct Chunks {
    pub(crate) shared: BytesMut,
    /// The buffer of a large pair while it is written.
    pub(crate) own: BytesMut,
}
