//! Forks: a second writer, for one transaction that takes too long for the writer's thread or is too large for memory.
//!
//! A fork starts from the published state and borrows the space manager. It may run on any thread, while the store
//! serves that state and takes no changes. When its dirty nodes reach their limit, it *spills* them: it writes them to
//! free pages, as a checkpoint would, but commits nothing. So a crash or [`Store::discard`] leaves no trace of it, and
//! after [`Store::merge`] the next checkpoint makes all of it durable at once.

use std::mem::take;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use arc_swap::ArcSwap;

use super::Store;
use crate::checkpoint::pages::{PageWriter, clear_locations};
use crate::error::StoreError;
use crate::file::access::Generation;
use crate::file::space::InUse;
use crate::mvcc_state::MvccState;
use crate::page::extent::Extent;
use crate::tree::search::TreeRoot;
use crate::tree_id::TREES;

/// What a store needs in order to be a fork.
#[derive(Debug)]
pub(super) struct Spilling {
    /// The used pages when the fork began. All others belong to the fork alone.
    base: InUse,
    /// The dirty nodes that the fork shares with the published root, in bytes. Spilling them frees no memory.
    shared_bytes: usize,
    dirty_bytes_max: usize,
    is_writing: Arc<AtomicBool>,
}

/// A fork of a store. It must go back to [`Store::merge`] or [`Store::discard`].
#[derive(Debug)]
pub struct Fork(Box<Store>);

impl Fork {
    /// The fork as a writer. It must not be published or checkpointed. Its transactions return no changes, and may
    /// fail for lack of space.
    pub fn store(&mut self) -> &mut Store {
        &mut self.0
    }

    /// Whether its changes may not fit into a file that cannot grow, beside the room for their compaction.
    pub fn may_not_fit(&mut self) -> bool {
        self.0.sizes.measure_file(self.0.checkpoints.space());
        self.0.lacks_room_for_changes()
    }

    /// A flag that is set while the fork spills. With it, another thread can tell a hanging disk from a long delete.
    pub fn spill_flag(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.0.spilling.as_ref().expect("a fork can spill").is_writing)
    }

    /// Keeps all changes in memory, however large they are.
    pub fn forbid_spills(&mut self) {
        if let Some(spilling) = &mut self.0.spilling {
            spilling.dirty_bytes_max = usize::MAX;
        }
    }
}

impl Store {
    /// Publishes the store and forks it. The fork spills at `dirty_bytes_max`, or at the store's limit if that is
    /// lower. None while a checkpoint or another fork is running, or if the store has stopped.
    pub fn fork(&mut self, dirty_bytes_max: usize) -> Option<Fork> {
        self.state.source.check_running().ok()?;
        self.publish();
        if !self.checkpoints.is_idle() {
            return None;
        }

        let checkpoints = self.checkpoints.begin_fork(&self.state.generation);
        let spilling = Spilling {
            base: checkpoints.space().in_use(),
            shared_bytes: self.dirty_bytes(),
            dirty_bytes_max: dirty_bytes_max.min(self.dirty.limit),
            is_writing: Arc::default(),
        };

        Some(Fork(Box::new(Store {
            state: self.state.clone(),
            published: Arc::new(ArcSwap::new(self.published())),
            batch: Default::default(),
            dirty: self.dirty,
            checkpoints,
            sizes: self.sizes.clone(),
            shrinker: Default::default(),
            mvcc: MvccState::new(self.mvcc.newest.fork()),
            spilling: Some(spilling),
        })))
    }

    /// Whether a fork is out. The store must not be changed meanwhile.
    pub fn is_forked(&self) -> bool {
        self.checkpoints.is_forked()
    }

    pub(crate) fn is_fork(&self) -> bool {
        self.spilling.is_some()
    }

    /// Takes over the changes of a fork. They cannot be rolled back, so the caller publishes them next.
    pub fn merge(&mut self, fork: Fork) {
        assert!(Arc::ptr_eq(&fork.0.state.source, &self.state.source), "the fork belongs to this store");
        assert!(self.batch.is_empty(), "the store has not changed since the fork");

        let mut fork = *fork.0;
        let has_spilled = fork.checkpoints.has_spilled;
        self.checkpoints.end_fork(fork.checkpoints).keep();

        if !fork.batch.is_empty() {
            assert_eq!(fork.state.batch, self.state.batch, "the store has not published since the fork");
            let before = std::mem::replace(&mut self.state, fork.state);
            self.batch.retire(&before);
            self.batch.garbage.extents.append(&mut fork.batch.garbage.extents);
            self.batch.retired.append(&mut fork.batch.garbage.nodes);
            (self.dirty.by_tree, self.sizes.inserted) = (fork.dirty.by_tree, fork.sizes.inserted);
            self.checkpoints.pending_delta.invalidate();
            self.batch.record_relink();
        }

        if has_spilled {
            // Later roots refer to the spilled pages, and must pin them.
            self.state.generation = Generation::new(&self.state.source, self.checkpoints.space().in_use());
            self.checkpoints.add_generation(&self.state.generation, Vec::new());
            self.sizes.measure_file(self.checkpoints.space());
            self.checkpoints.has_spilled = true;
        }
    }

    /// Drops a fork, and returns the space that it took. Errors: Stopped, if the fork has stopped the store; Io.
    pub fn discard(&mut self, fork: Fork) -> Result<(), StoreError> {
        self.checkpoints.end_fork(fork.0.checkpoints).abandon();
        clear_locations(&self.state.trees, self.checkpoints.next_number);

        let source = &self.state.source;
        source.resume_batch();
        source.check_not_stopped()?;
        source.truncate(self.checkpoints.space().high_water())
    }

    /// Bounds the memory of a fork. Does nothing in any other store. Errors: Io, which may be a lack of space;
    /// Corrupt. The fork must then be discarded.
    #[inline]
    pub(crate) fn spill_if_due(&mut self) -> Result<(), StoreError> {
        let Some(spilling) = &self.spilling else { return Ok(()) };
        // The cache yields to the dirty nodes.
        self.state.source.end_batch(0);
        let own_bytes = self.dirty_bytes().saturating_sub(spilling.shared_bytes);
        if self.batch.is_empty() || own_bytes < spilling.dirty_bytes_max {
            return Ok(());
        }

        let is_writing = Arc::clone(&spilling.is_writing);
        is_writing.store(true, Relaxed);
        let spilled = self.spill();
        is_writing.store(false, Relaxed);
        spilled
    }

    fn spill(&mut self) -> Result<(), StoreError> {
        let spilling = self.spilling.as_mut().expect("only a fork spills");
        let (checkpoint, space) = (self.checkpoints.next_number, self.checkpoints.space_mut());
        let source = &self.state.source;

        // No root or checkpoint has seen the pages of earlier spills, so replaced ones are free at once. Scattered
        // extents are left to the next checkpoint, which can cope with a lost page list.
        let is_own_run = |extent: &mut Extent| !extent.is_scattered() && !spilling.base.has(extent.page);
        let extents = &mut self.batch.garbage.extents;
        for list in [&mut extents.index, &mut extents.others] {
            for extent in list.extract_if(.., is_own_run) {
                space.free(extent).map_err(|page| source.corrupt(page, "bit of a page in use", 1, 0))?;
            }
        }

        let mut writer = PageWriter::new(source, space, checkpoint, false);
        writer.dictionary = self.state.dictionaries.current(source).cloned();
        let mut links = [None; TREES];
        for (link, root) in links.iter_mut().zip(&self.state.trees) {
            *link = writer.root(root)?;
        }
        writer.flush()?;
        source.sync()?;
        source.end_checkpoint();

        self.state.trees = links.map(TreeRoot::from);
        drop(take(&mut self.batch.garbage.nodes));
        (self.dirty.by_tree, spilling.shared_bytes, self.checkpoints.has_spilled) = ([0; TREES], 0, true);
        Ok(())
    }
}
