//! Decides when freed pages can be reused.
//!
//! A page freed by checkpoint T still belongs to checkpoint T - 1, which recovery falls back on. So it is held until
//! T + 1 is durable, and after that for as long as a root may refer to it. An old root pins only the pages of its own
//! generation, not those that were written and freed since.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::file::access::Generation;
use crate::page::extent::Extent;

/// The pages that one checkpoint has freed.
#[derive(Debug)]
struct Freed {
    checkpoint: u64,
    extents: Vec<Extent>,
}

/// A generation, and the freed pages that only its roots still need.
#[derive(Debug)]
struct Pinned {
    generation: Arc<Generation>,
    extents: Vec<Extent>,
    pages: u64,
}

/// Tracks the held pages. Both lists have the oldest checkpoint first.
#[derive(Debug, Default)]
pub(crate) struct Reclaimer {
    freed: VecDeque<Freed>,
    pinned: Vec<Pinned>,
}

impl Reclaimer {
    /// Registers a durable checkpoint with the extents that it has freed.
    pub(crate) fn add(&mut self, checkpoint: u64, generation: Arc<Generation>, extents: Vec<Extent>) {
        assert!(
            self.freed.back().is_none_or(|last| last.checkpoint <= checkpoint),
            "checkpoints are added in order"
        );
        self.freed.push_back(Freed { checkpoint, extents });
        self.pinned.push(Pinned { generation, extents: Vec::new(), pages: 0 });
    }

    /// Removes and returns the extents that neither recovery nor a root needs. `durable` is the newest checkpoint.
    pub(crate) fn take_reusable(&mut self, durable: u64) -> Vec<Extent> {
        trilith_failpoint::plant!("bugReusePagesEarly", self.take_candidates(u64::MAX));
        let mut extents = self.take_candidates(durable);
        extents.retain(|extent| !self.pin(*extent));
        extents
    }

    /// Removes the extents of generations without roots, and those freed before checkpoint `durable`.
    fn take_candidates(&mut self, durable: u64) -> Vec<Extent> {
        let mut extents = Vec::new();
        self.pinned.retain_mut(|pinned| {
            let has_roots = Arc::get_mut(&mut pinned.generation).is_none();
            if !has_roots {
                extents.append(&mut pinned.extents);
            }
            has_roots
        });

        while self.freed.front().is_some_and(|freed| freed.checkpoint < durable) {
            extents.extend(self.freed.pop_front().into_iter().flat_map(|freed| freed.extents));
        }
        extents
    }

    /// Assigns an extent to the oldest generation that uses it. Returns whether there is one.
    fn pin(&mut self, extent: Extent) -> bool {
        let Some(pinned) = self.pinned.iter_mut().find(|pinned| pinned.generation.in_use.has(extent.page))
        else {
            return false;
        };
        pinned.extents.push(extent);
        pinned.pages += u64::from(extent.pages);
        true
    }

    /// The number of pages that only old roots need.
    pub(crate) fn pinned_pages(&self) -> u64 {
        self.pinned.iter().map(|pinned| pinned.pages).sum()
    }
}
