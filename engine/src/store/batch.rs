//! The batch that the writer is building, and the nodes that it frees on the way.
//!
//! ```text
//! Empty -> Changed -> Relinked     Publishing leads back to Empty. So does a rollback, except from Relinked.
//! ```

use std::sync::Arc;

use crate::root::State;
use crate::tree::edit::Garbage;
use crate::tree::node::Node;
use crate::tree::search::TreeRoot;

/// How many written nodes each batch frees: about 20 us.
const NODES_FREED_PER_BATCH: usize = 64;

/// How the writer's state differs from the published one.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    #[default]
    Empty,
    Changed,
    /// The published root has nodes that a checkpoint or a fork has written since. No checkpoint may freeze it.
    Relinked,
}

#[derive(Debug, Default)]
pub(super) struct Batch {
    phase: Phase,
    /// The extents and nodes that this batch has replaced.
    pub(super) garbage: Garbage,
    /// Nodes that the last checkpoint wrote: freed a few at a time, since there may be very many.
    pub(super) retired: Vec<Arc<Node>>,
}

impl Batch {
    pub(super) fn is_empty(&self) -> bool {
        self.phase == Phase::Empty
    }

    pub(super) fn is_relinked(&self) -> bool {
        self.phase == Phase::Relinked
    }

    pub(super) fn record_change(&mut self) {
        self.phase = self.phase.max(Phase::Changed);
    }

    pub(super) fn record_relink(&mut self) {
        assert!(!self.is_relinked(), "a checkpoint or fork begins only after the last one was published");
        self.phase = Phase::Relinked;
    }

    /// Ends the batch. Frees some retired nodes, and at least enough to refill the pool for the next batch.
    pub(super) fn publish(&mut self) {
        assert!(!self.is_empty(), "an empty batch is not published");
        self.phase = Phase::Empty;

        for freed in 0.. {
            if freed >= NODES_FREED_PER_BATCH && !self.garbage.pool.is_low() {
                break;
            }
            let Some(node) = self.retired.pop() else { break };
            node.free(&mut self.retired, &mut self.garbage.pool);
        }
    }

    pub(super) fn rollback(&mut self) {
        assert!(!self.is_relinked(), "written nodes cannot become dirty again");
        (self.phase, self.garbage) = (Phase::Empty, Garbage::default());
    }

    /// Queues the nodes of a frozen root, to be freed a few at a time.
    pub(super) fn retire(&mut self, frozen: &State) {
        for root in &frozen.trees {
            if let TreeRoot::Memory(node) = root {
                self.retired.push(node.clone());
            }
        }
    }
}
