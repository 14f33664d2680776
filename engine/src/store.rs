//! The single writer: edits the trees, publishes roots, and starts and finishes background jobs.
//!
//! Changes accumulate in a *batch*, which [`Store::publish`] makes visible atomically. They become durable with the
//! next checkpoint. Checkpoints and shrink scans are jobs: the store creates one, the caller runs it on another
//! thread, and the store takes its result. The store itself starts no threads and uses no clock.
//!
//! Batches and checkpoints are numbered in ascending order. Each part of the store has its own module, with its states
//! and their transitions. This one passes four events on to the parts: publishing, a rollback, and the start and the
//! end of a checkpoint.

mod batch;
mod checkpoints;
mod defragment;
mod dirty;
mod fork;
mod pages;
mod reserve;
mod shrink;
mod sizes;

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::Arc;

use arc_swap::ArcSwap;

use self::batch::Batch;
use self::checkpoints::{CheckpointKind, Checkpoints, Committed, NodeMemory};
pub use self::defragment::DefragmentProgress;
use self::dirty::DirtyBytes;
pub use self::fork::Fork;
use self::fork::Spilling;
pub use self::reserve::{RESERVE_BASE_BYTES, ReserveJob, ReserveLevel};
use self::shrink::Shrinker;
use self::sizes::Sizes;
use crate::checkpoint::open::Opened;
use crate::checkpoint::relink::Relink;
use crate::checkpoint::{CheckpointDone, CheckpointInfo, CheckpointJob, index_size};
use crate::error::StoreError;
use crate::file::access::Generation;
use crate::file::damage::Damage;
use crate::file::meta::{BOLT_ENTRY_BYTES, UNSWEPT_REPAIRS};
use crate::mvcc_state::compaction::{CompactionHash, with_hash};
use crate::mvcc_state::newest::NewestCacheWriter;
use crate::mvcc_state::{COUNTER_NAMES, MvccState};
use crate::options::Options;
use crate::page::PAGE;
use crate::page::extent::Extent;
use crate::page::value::{KEY_MAX, VALUE_MAX, Value};
use crate::root::{Reader, State, View};
use crate::tree::check::{check_pages, walk};
use crate::tree::edit::Edit;
use crate::tree::edit::bulk::{SortedKeys, Truncation};
use crate::tree::search::TreeRoot;
use crate::tree_id::TreeId;

/// The highest valid revision. No store reaches it, and arithmetic on revisions cannot overflow below it.
const REVISION_MAX: u64 = 1 << 62;
/// The cache of newest revisions takes at most the budget divided by this, in addition to the budget.
const NEWEST_CACHE_DIVISOR: usize = 8;
/// The cache of a replaced store: room for the upper levels of the trees that its last readers walk.
const RETIRED_CACHE_BYTES: usize = 4 << 20;

/// The single writer. Its changes become visible to readers with [`Store::publish`].
#[derive(Debug)]
pub struct Store {
    /// The writer's own state: the published one and the batch being built.
    pub(crate) state: State,
    published: Arc<ArcSwap<State>>,
    batch: Batch,
    pub(crate) dirty: DirtyBytes,
    pub(crate) checkpoints: Checkpoints,
    pub(crate) sizes: Sizes,
    pub(crate) shrinker: Shrinker,
    pub(crate) mvcc: MvccState,
    /// Set in a fork.
    spilling: Option<Spilling>,
}

impl Store {
    /// Makes a store of an opened file, which must have the current format. Errors: Corrupt.
    pub(crate) fn of_opened(options: &Options, opened: Opened) -> Result<Store, StoreError> {
        assert!(!opened.meta.is_legacy(), "the engine changes only files of its own format");
        for (field, counter) in COUNTER_NAMES.into_iter().zip(opened.meta.counters) {
            if counter > REVISION_MAX {
                return Err(opened.source.corrupt(opened.durable.slot, field, REVISION_MAX, counter));
            }
        }

        // The first reserve depends on this size, and a full disk does not get back what a guess has taken.
        let index_size = index_size::measure(&opened.source, &opened.durable).ok();

        // Damage in a rejected checkpoint does not affect the one that was opened. That in the index is left to the
        // readers that need the page.
        opened.source.damage_log().take();
        opened.source.damage_log().forget();

        let mut state = State {
            trees: opened.meta.roots.map(TreeRoot::from),
            counters: opened.meta.counters,
            applied: opened.meta.applied,
            batch: 0,
            generation: Generation::new(&opened.source, opened.space.in_use()),
            dictionaries: opened.durable.dictionaries.clone(),
            hashes: Arc::new([]),
            newest: None,
            continuations: Arc::default(),
            horizon: None,
            source: opened.source,
        };
        state.trees[TreeId::Index as usize] = opened.index.root;
        let published = Arc::new(ArcSwap::from_pointee(state.clone()));
        state.batch = 1;

        let mut checkpoints =
            Checkpoints::new(opened.space, opened.durable, opened.next_checkpoint, opened.index.garbage);
        checkpoints.add_generation(&state.generation, opened.held);

        let mut sizes = Sizes::new(&checkpoints);
        sizes.index = index_size;
        let compacted = state.view().compact_revision();
        // If the marker is damaged, the compaction reports that.
        if state.view().finished_compaction().is_ok_and(|finished| finished < compacted) {
            sizes.request_compaction(compacted);
        }

        Ok(Store {
            state,
            published,
            batch: Batch::default(),
            dirty: DirtyBytes::new(options, opened.index.dirty_bytes),
            sizes,
            shrinker: Shrinker::new(checkpoints.durable.history()),
            checkpoints,
            mvcc: MvccState::new(NewestCacheWriter::new(options.cache_bytes / NEWEST_CACHE_DIVISOR)),
            spilling: None,
        })
    }

    /// Adopts `cache_bytes` and `dirty_bytes_max` of these options, and evicts what no longer fits.
    pub fn resize(&mut self, options: &Options) {
        self.dirty.set_limits(options);
        self.state.source.set_cache_budget(options.cache_bytes);
    }

    /// Closes a store that another one has replaced. Its roots stay valid, but keep only a small cache: no budget
    /// counts that any more.
    pub fn retire(self) {
        self.state.source.set_cache_budget(RETIRED_CACHE_BYTES);
    }

    /// Hands out published roots.
    pub fn reader(&self) -> Reader {
        Reader(self.published.clone())
    }

    /// Locks the file in memory until the store is dropped, including future growth.
    ///
    /// # Errors
    /// The process may not lock that much.
    pub fn lock_in_memory(&self) -> std::io::Result<()> {
        self.state.source.lock_in_memory()
    }

    /// Redirects the readers of another store to this one. Roots that they already hold stay valid.
    pub fn publish_to(&mut self, readers: &Reader) {
        readers.0.store(self.published.load_full());
        self.published = readers.0.clone();
    }

    /// Like [`Store::publish_to`], for a store whose file has replaced that of `old` on the same disk.
    pub fn take_over_from(&mut self, old: &Store) {
        self.publish_to(&old.reader());
        self.state.source.replace(&old.state.source);
    }

    /// The writer's own state, published or not.
    pub fn view(&self) -> View<'_> {
        self.state.view()
    }

    /// Keeps the hash of a finished compaction.
    pub(crate) fn keep_hash(&mut self, hash: CompactionHash) {
        self.state.hashes = with_hash(&self.state.hashes, hash);
        self.batch.record_change();
    }

    /// The state that readers see.
    pub(crate) fn published(&self) -> Arc<State> {
        self.published.load_full()
    }

    pub(crate) fn edit(&mut self, tree: TreeId) -> (Edit<'_>, &mut TreeRoot) {
        assert!(!self.is_forked(), "a store takes no changes while its fork is out");
        self.batch.record_change();
        let edit = Edit {
            source: &self.state.source,
            id: tree,
            batch: self.state.batch,
            garbage: &mut self.batch.garbage,
            dirty_bytes: &mut self.dirty.by_tree[tree as usize],
        };
        (edit, &mut self.state.trees[tree as usize])
    }

    /// Inserts or replaces an entry. Errors: TooLong, Io, Corrupt, Stopped; the tree is then unchanged.
    pub fn insert(&mut self, tree: TreeId, key: &[u8], value: &[u8]) -> Result<(), StoreError> {
        self.may_insert(key.len(), value.len())?;
        let (mut edit, root) = self.edit(tree);
        edit.insert(root, key, value)?;
        self.record_insert(tree, key, value);
        Ok(())
    }

    /// Records an insert in the index delta, or in the size estimate.
    fn record_insert(&mut self, tree: TreeId, key: &[u8], value: &[u8]) {
        if tree == TreeId::Index {
            self.checkpoints.pending_delta.record(key, value);
        } else if tree.is_etcd_bucket() {
            self.sizes.inserted.current += BOLT_ENTRY_BYTES + (key.len() + value.len()) as u64;
        }
    }

    /// Like [`Store::insert`], but faster if the key is the greatest in the tree. It may keep a shared value,
    /// which must therefore not be a part of a larger buffer.
    pub(crate) fn append(&mut self, tree: TreeId, key: &[u8], value: &Value<'_>) -> Result<(), StoreError> {
        self.may_insert(key.len(), value.len())?;
        let (mut edit, root) = self.edit(tree);
        if !edit.append(root, key, value)? {
            edit.insert(root, key, value)?;
        }
        self.record_insert(tree, key, value);
        Ok(())
    }

    /// Changes an entry, given its old value: see [`Edit::update`]. Errors: those of `insert` and of `decide`.
    pub(crate) fn update<T>(
        &mut self,
        tree: TreeId,
        key: &[u8],
        value: &mut Vec<u8>,
        decide: impl FnOnce(&[u8], &mut Vec<u8>) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        self.may_insert(key.len(), 0)?;
        let (mut edit, root) = self.edit(tree);
        let decided = edit.update(root, key, value, decide)?;
        self.record_insert(tree, key, value);
        Ok(decided)
    }

    fn may_insert(&self, key: usize, value: usize) -> Result<(), StoreError> {
        self.state.source.check_running()?;
        for (what, len, max) in [("key", key, KEY_MAX), ("value", value, VALUE_MAX)] {
            if len > max {
                return Err(StoreError::TooLong { what, len, max });
            }
        }
        Ok(())
    }

    /// Removes a key. Returns whether it existed. Errors: Io, Corrupt, Stopped; the tree is then unchanged.
    pub fn remove(&mut self, tree: TreeId, key: &[u8]) -> Result<bool, StoreError> {
        self.state.source.check_running()?;
        if self.view().get(tree, key)?.is_none() {
            return Ok(false);
        }
        self.record_removal(tree);
        let (mut edit, root) = self.edit(tree);
        edit.remove(root, key)?;
        Ok(true)
    }

    fn record_removal(&mut self, tree: TreeId) {
        if tree == TreeId::Index {
            self.checkpoints.pending_delta.invalidate();
        }
    }

    /// Removes all entries of a small tree. Errors: those of `remove`; some entries may be gone by then.
    pub fn clear(&mut self, tree: TreeId) -> Result<(), StoreError> {
        loop {
            let first = self.view().seek(tree, b"")?.key().map(<[u8]>::to_vec);
            let Some(key) = first else { return Ok(()) };
            self.remove(tree, &key)?;
        }
    }

    /// Removes a sorted list of keys: see [`Edit::remove_sorted`]. Errors: Io, Corrupt, Stopped; some keys may be
    /// gone by then.
    pub(crate) fn remove_sorted(
        &mut self,
        tree: TreeId,
        keys: &SortedKeys,
        truncation: Truncation<'_>,
        run: Range<usize>,
        work: &mut usize,
    ) -> Result<usize, StoreError> {
        self.state.source.check_running()?;
        self.record_removal(tree);
        let dirty_before = self.dirty_bytes();
        let repacks = self.last_free_bytes().is_some();
        let (mut edit, root) = self.edit(tree);
        let stopped = edit.remove_sorted(root, keys, truncation, run, work, repacks)?;
        self.sizes.compaction_dirty_bytes += self.dirty_bytes().saturating_sub(dirty_before) as u64;
        Ok(stopped)
    }

    /// Raft index and term of the last applied entry; part of the root and of the checkpoint's meta page.
    pub fn set_applied(&mut self, index: u64, term: u64) {
        self.state.applied = (index, term);
        self.batch.record_change();
    }

    /// Raft index and term of the last applied entry.
    pub fn applied(&self) -> (u64, u64) {
        self.state.applied
    }

    /// Sets one of the root's counters, which [`View::counter`] reads.
    pub fn set_counter(&mut self, slot: usize, value: u64) {
        self.state.counters[slot] = value;
        self.batch.record_change();
    }

    /// Records that some used pages belong to no tree, so that a sweep frees them.
    pub(crate) fn count_leak(&mut self) {
        self.set_counter(UNSWEPT_REPAIRS, self.view().counter(UNSWEPT_REPAIRS).saturating_add(1));
    }

    /// Like [`Store::try_publish`], for a caller that acknowledges nothing. A stopped store publishes nothing.
    pub fn publish(&mut self) {
        // The error is latched, so the next change reports it.
        let _ = self.try_publish();
    }

    /// Makes everything since the last call visible to readers, atomically.
    ///
    /// Errors: Stopped, even if every change has succeeded: a checkpoint can fail on its thread at any time.
    ///
    /// # Panics
    /// If the store is a fork.
    pub fn try_publish(&mut self) -> Result<(), StoreError> {
        assert!(!self.is_fork(), "a fork is merged, never published");
        if self.batch.is_empty() {
            return Ok(());
        }
        self.state.source.check_running()?;

        debug_assert_eq!(self.published.load().batch + 1, self.state.batch, "batches are published in order");
        let changes = self.mvcc.newest.unpublished();
        let newest = Some(self.mvcc.newest.publish());
        self.published.store(Arc::new(State { newest, ..self.state.clone() }));

        self.batch.publish();
        // Recycled last and so reused first: the nodes that this batch replaced are still in the CPU cache.
        self.checkpoints.publish(&mut self.batch.garbage);
        self.state.source.end_batch(changes);

        self.state.batch += 1;
        self.dirty.publish();
        self.sizes.inserted.published = self.sizes.inserted.current;
        Ok(())
    }

    /// Discards everything since the last [`Store::publish`], including a change that met damage halfway.
    ///
    /// Errors: Stopped; also if a checkpoint finished during the batch, which cannot be undone.
    pub fn rollback(&mut self) -> Result<(), StoreError> {
        let source = &self.state.source;
        if self.batch.is_relinked() {
            source.stop(&StoreError::Inconsistent("cannot roll back the end of a checkpoint".to_owned()));
        }
        source.check_not_stopped()?;
        source.resume_batch();

        self.state = State { batch: self.state.batch, newest: None, ..State::clone(&self.published()) };
        self.dirty.rollback();
        self.sizes.inserted.current = self.sizes.inserted.published;
        self.batch.rollback();
        self.mvcc.rollback(self.state.batch);
        self.checkpoints.pending_delta.rollback();
        Ok(())
    }

    /// Bytes of nodes that no checkpoint has written.
    pub fn dirty_bytes(&self) -> usize {
        self.dirty.total()
    }

    /// Always false.
    #[deprecated(note = "warming the index gains nothing; remove the call")]
    pub fn index_needs_warming(&self) -> bool {
        false
    }

    /// The memory of all nodes and their large keys and values: dirty ones, written ones that are not freed yet, and
    /// those that only old roots hold.
    pub fn memory_bytes(&self) -> usize {
        self.state.source.memory().bytes()
    }

    /// The memory of the cache of clean pages and large values.
    pub fn cached_bytes(&self) -> usize {
        self.state.source.cached_bytes()
    }

    /// The growth in memory since the running checkpoint began, or one that was abandoned on a full disk. None if
    /// there is no such checkpoint, so that no memory is about to be freed.
    pub fn memory_since_checkpoint(&self) -> Option<usize> {
        let before = self.checkpoints.memory_at_begin()?;
        // The total alone would hide new changes behind the nodes that are freed meanwhile, as when old roots end.
        let dirty_growth = self.dirty_bytes().saturating_sub(before.dirty);
        Some(self.memory_bytes().saturating_sub(before.total).max(dirty_growth))
    }

    /// Whether dirty nodes hold as much as the options allow or a fork has spilled, and no checkpoint is running.
    pub fn checkpoint_due(&self) -> bool {
        !self.checkpoints.is_running() && (self.checkpoints.has_spilled || self.dirty.is_at_limit())
    }

    /// Whether a light checkpoint would free enough memory to be worth its cost. That cost grows with the dirty part
    /// of the index, which the checkpoint has to sum up or write.
    pub fn light_checkpoint_due(&self) -> bool {
        // Dirty values are not compressed, so they are compared with the history before its compression.
        let size = self.size_in_use_bytes().max(self.checkpoints.durable.history().bytes);
        !self.checkpoints.is_running() && self.dirty.is_worth_flushing(size)
    }

    /// Freezes the published root for a checkpoint. The job may run on any thread while the writer continues. Its
    /// result goes to [`Store::finish_checkpoint`]. If the job fails or is dropped, no other checkpoint can begin
    /// until the store is reopened.
    ///
    /// Returns None while a checkpoint is running, if nothing was published since the last one finished, or if the
    /// store has stopped.
    pub fn begin_checkpoint(&mut self) -> Option<CheckpointJob> {
        self.begin(CheckpointKind::Full)
    }

    /// Like [`Store::begin_checkpoint`], for use under write load: the file keeps its room for the next one.
    pub fn begin_busy_checkpoint(&mut self) -> Option<CheckpointJob> {
        self.begin(CheckpointKind::Busy)
    }

    /// Like [`Store::begin_checkpoint`], but writes an index delta instead of the index if that is cheaper. The dirty
    /// index nodes then stay in memory. For use under write load; a full checkpoint should follow when that ends.
    pub fn begin_light_checkpoint(&mut self) -> Option<CheckpointJob> {
        let Checkpoints { durable, pending_delta, .. } = &self.checkpoints;
        let pays_off = |entries| pending_delta.pays_off(durable.delta.as_ref(), self.dirty.index(), entries);
        let is_light = self.dirty.may_keep_index()
            && !self.shrinker.needs_full_checkpoints()
            && !self.changes_await_checkpoint()
            && durable.index().is_some_and(|index| pays_off(index.sums.count));
        self.begin(if is_light { CheckpointKind::Light } else { CheckpointKind::Busy })
    }

    fn begin(&mut self, kind: CheckpointKind) -> Option<CheckpointJob> {
        self.state.source.check_running().ok()?;
        if self.batch.is_relinked() || !self.checkpoints.is_idle() {
            return None;
        }

        self.batch.garbage.pool.clear();
        trilith_failpoint::hit("commitBeforePreCommitHook");
        let memory = NodeMemory { total: self.memory_bytes(), dirty: self.dirty_bytes() };
        let mut job = self.checkpoints.begin(self.published(), kind, memory);
        trilith_failpoint::hit("commitAfterPreCommitHook");

        job.retired = std::mem::take(&mut self.batch.retired);
        job.spent = self.mvcc.removal.take_spent();
        job.repeat_from_pages = self.replaced_bytes_max() / PAGE as u64;
        self.shrinker.begin_checkpoint(&mut job, &self.batch);
        self.sizes.begin_checkpoint();
        job.is_index_measured = self.sizes.index.is_some();
        Some(job)
    }

    /// Completes a checkpoint: the written nodes become clean. Freed pages can be reused one checkpoint later.
    ///
    /// Errors: one with [`StoreError::is_no_space`] if the checkpoint was abandoned. The nodes then stay dirty until
    /// a later checkpoint succeeds, and the caller must bound their memory.
    pub fn finish_checkpoint(&mut self, mut done: CheckpointDone) -> Result<CheckpointInfo, StoreError> {
        self.shrinker.defragmentation.finish_checkpoint(done.wipe.take(), done.durable.is_ok());
        self.remember_reported_size();
        self.sizes.index = done.index_size.or(self.sizes.index);

        let (frozen, light, compressed) = (done.state.clone(), done.light, done.compressed);
        let CheckpointDone { has_leaked, has_unfit_dictionary, .. } = done;
        let outcome = self.checkpoints.finish(done, &mut self.batch.retired);
        self.batch.retire(&frozen);
        if has_unfit_dictionary && self.checkpoints.is_stuck() {
            self.shrinker.cancel_dictionary_writes(&self.state);
        }
        let Committed { kind, generation, orphans } = outcome?;

        self.sizes.finish_checkpoint(
            frozen.batch,
            &self.checkpoints,
            self.shrinker.defragmentation.is_running(),
        );
        assert!(self.size_in_use_bytes() <= self.size_bytes(), "used pages are below the high-water mark");
        self.shrinker.finish_checkpoint(&self.checkpoints, &frozen, kind, compressed);

        let is_between_batches = self.batch.is_empty();
        self.relink(orphans, light);
        if has_leaked {
            self.count_leak();
        }
        self.state.generation = generation;
        self.state.dictionaries = self.checkpoints.durable.dictionaries.clone();
        drop(frozen);

        // Publishes the clean pages at once, so that the written nodes can be freed.
        if is_between_batches {
            self.publish();
        }
        self.advance_defragment();
        Ok(self.checkpoint_info())
    }

    /// Makes the nodes that a checkpoint has written clean.
    ///
    /// It also wrote nodes that the writer has replaced since. Their pages and extents, the `orphans`, are garbage
    /// unless a sibling or a copy of the node uses them.
    fn relink(&mut self, mut orphans: HashMap<Extent, u8>, skips_index: bool) {
        self.batch.record_relink();
        let garbage = &mut self.batch.garbage;
        garbage.resolve(&mut orphans);

        let mut relink =
            Relink { batch: self.state.batch, garbage, orphans: &mut orphans, claimed: HashSet::new() };
        for (tree, root) in self.state.trees.iter_mut().enumerate() {
            if tree != TreeId::Index as usize || !skips_index {
                self.dirty.by_tree[tree] = relink.root(root);
            }
        }
        relink.finish();
    }

    /// Whether the last checkpoint was abandoned on a full disk. No data is lost, and the next one tries again.
    /// False if it has released held pages instead, so that the next one should begin at once.
    pub fn no_space(&self) -> bool {
        self.checkpoints.lacks_space()
    }

    /// The raft positions of the two newest durable checkpoints.
    pub fn checkpoint_info(&self) -> CheckpointInfo {
        self.checkpoints.durable.info()
    }

    /// The number of the newest durable checkpoint.
    pub fn checkpoint_number(&self) -> u64 {
        self.checkpoints.durable.checkpoint
    }

    /// Returns the damage that readers and the scrub have found since the last call. Cheap if there is none.
    pub fn take_damage(&self) -> Vec<Damage> {
        self.state.source.damage_log().take()
    }

    /// Walks every tree and verifies every invariant; between checkpoints also that each page in use is reached
    /// exactly once. Reads the whole store: for tests and tools.
    /// Errors: the first invariant that does not hold, as Corrupt; Io.
    pub fn check(&self) -> Result<(), StoreError> {
        let mut extents = self.state.dictionaries.extents().collect();
        walk(&self.state.source, &self.state.trees, &mut extents)?;

        if !self.checkpoints.is_idle() {
            return Ok(());
        }
        extents.extend(self.checkpoints.durable.delta.iter().flat_map(|delta| &delta.extents));
        for garbage in [&self.checkpoints.garbage, &self.batch.garbage] {
            extents.extend_from_slice(&garbage.extents.index);
            extents.extend_from_slice(&garbage.extents.others);
        }
        check_pages(&self.state.source, self.checkpoints.space(), &extents)
    }
}

#[cfg(test)]
impl Store {
    /// The page of the durable meta page.
    pub(crate) fn meta_slot(&self) -> u64 {
        self.checkpoints.durable.slot
    }

    /// Whether opening had to walk the trees for a lost bitmap; until the next checkpoint.
    pub(crate) fn lost_bitmaps(&self) -> bool {
        self.checkpoints.is_idle() && self.checkpoints.space().touched_bitmaps(0).next().is_some()
    }

    /// Whether the newest intact meta page was opened. Valid until the next checkpoint begins.
    pub(crate) fn opened_newest(&self) -> bool {
        self.checkpoints.next_number == self.checkpoints.durable.checkpoint + 1
    }

    /// Bytes of each extent, and how many of them its page refers to.
    pub(crate) fn extent_usage(&self) -> Vec<(u64, u64)> {
        let mut usages = Vec::new();
        for id in TreeId::ALL {
            let (tree, root) = self.state.tree(id);
            let mut nodes: Vec<_> = tree.top(root).unwrap().into_iter().collect();
            while let Some(node) = nodes.pop() {
                usages.extend(node.page().usages().iter().map(|u| (u.extent.bytes(), u.live)));
                if !node.page().is_leaf() {
                    nodes.extend((0..node.page().count()).map(|i| tree.child(&node, i).unwrap()));
                }
            }
        }
        usages
    }

    /// The page of a tree's root, if it is on disk.
    pub(crate) fn root_page(&self, tree: TreeId) -> Option<u64> {
        match &self.state.trees[tree as usize] {
            TreeRoot::Disk(link) => Some(link.page),
            _ => None,
        }
    }
}
