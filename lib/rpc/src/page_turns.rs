//! Limits the uncached pages that callers wait for at the same time.

use std::sync::Arc;

use crate::pool::{Pool, Reservation};

/// The pages that all callers together may be waiting for. Each takes half a KiB meanwhile, and the disk needs far
/// fewer to be busy.
const LOADING_PAGES_MAX: usize = 4096;
/// A caller's own charge covers this many pages, which is enough for a guarded update of one key. Such a caller takes
/// no turn, so it never waits for the long loads of others.
const FREE_PAGES_MAX: usize = 4;

/// The turns that one kind of caller takes to load pages.
#[derive(Debug)]
pub struct PageTurns(Arc<Pool>);

impl Default for PageTurns {
    fn default() -> PageTurns {
        PageTurns(Pool::new(LOADING_PAGES_MAX))
    }
}

impl PageTurns {
    /// Waits until this many pages may be loaded. The turn ends when the result is dropped.
    pub async fn take(&self, pages: usize) -> Option<Reservation> {
        match pages > FREE_PAGES_MAX {
            true => Some(self.0.reserve(pages.min(self.0.turn_bytes_max())).await),
            false => None,
        }
    }
}
