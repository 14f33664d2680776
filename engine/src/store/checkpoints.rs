//! The writer's record of the file: the durable checkpoint, the running one, and the input for the next one.
//!
//! Only the owner of the space manager writes pages. The writer lends it to one checkpoint or fork at a time:
//!
//! ```text
//! Checkpoint <-> Writer <-> Fork
//! ```

use std::collections::HashMap;
use std::mem::{replace, take};
use std::sync::Arc;

use crate::checkpoint::index_delta::PendingDelta;
use crate::checkpoint::reclaim::Reclaimer;
use crate::checkpoint::rewrite::Rewrite;
use crate::checkpoint::{CheckpointDone, CheckpointJob, Durable};
use crate::error::StoreError;
use crate::file::access::Generation;
use crate::file::space::Space;
use crate::page::PAGE;
use crate::page::extent::Extent;
use crate::root::State;
use crate::tree::edit::Garbage;
use crate::tree::node::Node;

/// Changes wait through this many failed checkpoints while readers pin pages. The caller ends slow responses by then,
/// but another reader may last indefinitely, and must not block the deletes that free space.
const PINNED_ATTEMPTS_MAX: u32 = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CheckpointKind {
    Full,
    /// A full checkpoint that write load has caused.
    Busy,
    /// Write load has caused it, and it writes an index delta instead of the index.
    Light,
}

/// The memory of the store's nodes at one moment, in bytes.
#[derive(Debug, Clone, Copy)]
pub(super) struct NodeMemory {
    pub(super) total: usize,
    pub(super) dirty: usize,
}

#[derive(Debug, Clone, Copy)]
struct Running {
    kind: CheckpointKind,
    /// The batch whose root it has frozen.
    batch: u64,
    /// The memory in use when it began. Retries on a full disk keep the first value.
    memory: NodeMemory,
}

#[derive(Debug)]
enum SpaceOwner {
    Writer(Box<Space>),
    Checkpoint(Running),
    Fork,
}

/// A checkpoint that has become durable.
pub(super) struct Committed {
    pub(super) kind: CheckpointKind,
    pub(super) generation: Arc<Generation>,
    /// The extents that it wrote for nodes that were replaced meanwhile, each with its tree.
    pub(super) orphans: HashMap<Extent, u8>,
}

#[derive(Debug)]
pub(crate) struct Checkpoints {
    owner: SpaceOwner,
    pub(crate) durable: Durable,
    pub(super) next_number: u64,
    /// The last checkpoint, if it was abandoned for lack of space.
    abandoned: Option<Running>,
    /// How many checkpoints in a row have begun while old roots pinned pages, and have not become durable.
    pinned_attempts: u32,
    is_stuck: bool,
    /// The garbage of the batches published since the last checkpoint began.
    pub(super) garbage: Garbage,
    pub(super) pending_delta: PendingDelta,
    reclaimer: Reclaimer,
    pub(crate) rewrite: Rewrite,
    /// Whether the trees use pages that a fork has written and no checkpoint has yet.
    pub(crate) has_spilled: bool,
}

impl Checkpoints {
    pub(super) fn new(space: Space, durable: Durable, next_number: u64, garbage: Garbage) -> Checkpoints {
        Checkpoints {
            owner: SpaceOwner::Writer(Box::new(space)),
            durable,
            next_number,
            abandoned: None,
            pinned_attempts: 0,
            is_stuck: false,
            garbage,
            pending_delta: PendingDelta::default(),
            reclaimer: Reclaimer::default(),
            rewrite: Rewrite::default(),
            has_spilled: false,
        }
    }

    /// Whether the writer has the space manager.
    pub(super) fn is_idle(&self) -> bool {
        matches!(self.owner, SpaceOwner::Writer(_))
    }

    pub(super) fn is_running(&self) -> bool {
        self.running().is_some()
    }

    pub(super) fn is_forked(&self) -> bool {
        matches!(self.owner, SpaceOwner::Fork)
    }

    pub(super) fn lacks_space(&self) -> bool {
        self.abandoned.is_some()
    }

    /// Whether the last checkpoint has lacked space, and a retry is not expected to find more.
    pub(super) fn is_stuck(&self) -> bool {
        self.is_stuck
    }

    fn running(&self) -> Option<Running> {
        if let SpaceOwner::Checkpoint(running) = self.owner { Some(running) } else { None }
    }

    /// The memory in use when the running or abandoned checkpoint began.
    pub(super) fn memory_at_begin(&self) -> Option<NodeMemory> {
        self.running().or(self.abandoned).map(|checkpoint| checkpoint.memory)
    }

    pub(super) fn pinned_bytes(&self) -> u64 {
        self.reclaimer.pinned_pages() * PAGE as u64
    }

    pub(super) fn space(&self) -> &Space {
        let SpaceOwner::Writer(space) = &self.owner else { unreachable!("the space manager is not lent") };
        space
    }

    pub(super) fn space_mut(&mut self) -> &mut Space {
        let SpaceOwner::Writer(space) = &mut self.owner else {
            unreachable!("the space manager is not lent")
        };
        space
    }

    /// Registers the generation of the next roots, and the extents that only earlier ones use.
    pub(super) fn add_generation(&mut self, generation: &Arc<Generation>, freed: Vec<Extent>) {
        self.reclaimer.add(self.durable.checkpoint, generation.clone(), freed);
    }

    /// Assigns the changes of a published batch to the next checkpoint.
    pub(super) fn publish(&mut self, garbage: &mut Garbage) {
        self.pending_delta.publish();
        self.garbage.publish(garbage, self.running().map(|running| running.batch));
    }

    /// Hands over the space manager, after freeing the held pages that neither recovery nor a root needs.
    fn lend_space(&mut self, borrower: SpaceOwner, current: &Generation) -> Space {
        let SpaceOwner::Writer(mut space) = replace(&mut self.owner, borrower) else {
            unreachable!("one checkpoint or fork runs at a time")
        };
        for extent in self.reclaimer.take_reusable(self.durable.checkpoint) {
            assert!(!current.in_use.has(extent.page), "a reused page is in no current root");
            space.release(extent);
        }
        *space
    }

    /// Returns the record for a fork, which goes back to [`Checkpoints::end_fork`].
    pub(super) fn begin_fork(&mut self, current: &Generation) -> Checkpoints {
        let mut space = self.lend_space(SpaceOwner::Fork, current);
        space.begin();

        let mut fork = Checkpoints::new(space, self.durable.clone(), self.next_number, Garbage::default());
        fork.abandoned = self.abandoned;
        fork.is_stuck = self.is_stuck;
        fork.pending_delta.invalidate();
        fork
    }

    /// Takes back the space manager. The caller keeps or abandons the fork's allocations.
    pub(super) fn end_fork(&mut self, fork: Checkpoints) -> &mut Space {
        assert!(self.is_forked(), "the fork belongs to this store");
        assert!(fork.is_idle(), "a fork begins no checkpoint");
        self.owner = fork.owner;
        self.space_mut()
    }

    /// Freezes the published root. The job only writes that root; the caller adds the work of the other parts.
    pub(super) fn begin(
        &mut self,
        state: Arc<State>,
        kind: CheckpointKind,
        memory: NodeMemory,
    ) -> CheckpointJob {
        assert!(self.garbage.nodes.is_empty(), "the last checkpoint resolved all replaced nodes");
        let memory = self.memory_at_begin().unwrap_or(memory);
        let running = Running { kind, batch: state.batch, memory };
        let mut space = self.lend_space(SpaceOwner::Checkpoint(running), &state.generation);

        let is_pinned = self.pinned_bytes() > 0 || state.source.is_replaced_file_pinned();
        self.pinned_attempts = if is_pinned { self.pinned_attempts.saturating_add(1) } else { 0 };

        let rewrites = self.rewrite.begin();
        if rewrites {
            space.touch_all();
        }

        self.next_number += 1;
        CheckpointJob {
            state,
            space,
            durable: self.durable.clone(),
            checkpoint: self.next_number - 1,
            light: kind == CheckpointKind::Light && !rewrites,
            pending_delta: self.pending_delta.freeze(),
            freed: take(&mut self.garbage.extents),
            retired: Vec::new(),
            spent: Vec::new(),
            dictionary_change: None,
            recompresses: false,
            wipe: None,
            target_end: u64::MAX,
            repeat_from_pages: u64::MAX,
            is_index_measured: false,
            has_unfit_dictionary: false,
            threads: 0,
        }
    }

    /// Ends the running checkpoint, and moves the replaced nodes that it did not write to `retired`. Errors: the lack
    /// of space for which it was abandoned.
    pub(super) fn finish(
        &mut self,
        mut done: CheckpointDone,
        retired: &mut Vec<Arc<Node>>,
    ) -> Result<Committed, StoreError> {
        let running = self.running().expect("a checkpoint is running");
        assert_eq!(running.batch, done.state.batch, "the outcome of the running checkpoint");
        self.owner = SpaceOwner::Writer(Box::new(done.space));
        self.abandoned = (done.durable.is_err() && done.repeated.is_none()).then_some(running);
        self.is_stuck = self.lacks_space()
            && (self.is_stuck || !(1..PINNED_ATTEMPTS_MAX).contains(&self.pinned_attempts));

        let outcome = done.durable.map(|durable| {
            assert!(durable.checkpoint > self.durable.checkpoint, "checkpoint numbers only grow");
            assert_ne!(durable.slot, self.durable.slot, "a checkpoint keeps the previous meta page");
            (self.durable, self.has_spilled) = (durable, false);
            self.rewrite.finish();
            self.pinned_attempts = 0;

            let generation = Generation::new(&done.state.source, self.space().in_use());
            self.add_generation(&generation, take(&mut done.freed.others));
            self.garbage.extents.index.append(&mut done.freed.index);
            let mut orphans = HashMap::new();
            self.garbage.resolve(&mut orphans);
            Committed { kind: running.kind, generation, orphans }
        });
        if outcome.is_err() {
            self.garbage.extents.append(&mut done.freed);
            self.pending_delta.put_back(done.pending_delta);
        }

        // A light or abandoned checkpoint has skipped these. No later one writes nodes that were already replaced.
        retired.append(&mut self.garbage.nodes);
        if let Some(repeated) = done.repeated {
            (self.next_number, self.durable) = (repeated.checkpoint + 1, repeated);
        }
        outcome
    }
}
