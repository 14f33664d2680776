//! The position of a scan that runs in pieces. It is a key, since each piece reads a newer root with other pages.

use crate::error::StoreError;
use crate::page::order::Order;
use crate::root::State;
use crate::tree_id::TreeId;

/// The position where the next scan resumes: a tree, and its first key that was not visited.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ScanPosition {
    pub(super) tree: usize,
    pub(super) key: Vec<u8>,
    /// The last key of the tree when the first scan stopped in it.
    last: Option<Vec<u8>>,
}

impl ScanPosition {
    /// The start of the tree that follows this one.
    pub(super) fn after(id: TreeId) -> ScanPosition {
        ScanPosition { tree: id as usize + 1, ..ScanPosition::default() }
    }

    /// The position after a scan from here that has stopped at `key`. It skips the keys that were appended since the
    /// first stop: a fast writer would otherwise keep the scans from ever ending. Errors: Io, Corrupt.
    pub(super) fn resume_at(
        &self,
        state: &State,
        id: TreeId,
        key: Vec<u8>,
    ) -> Result<ScanPosition, StoreError> {
        let last = match self.last.clone().filter(|_| self.tree == id as usize) {
            Some(last) => last,
            None => state.view().last(id)?.key().unwrap_or_default().to_vec(),
        };
        Ok(match Order::of(id).compare(&key, &last).is_gt() {
            true => ScanPosition::after(id),
            false => ScanPosition { tree: id as usize, key, last: Some(last) },
        })
    }
}
