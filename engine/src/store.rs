//! The single writer: edits the trees, publishes roots, and starts and finishes background jobs.
//!
//! Changes accumulate in a *batch*, which [`Store::publish`] makes visible atomically. They become durable with the
//! next checkpoint. Checkpoints and shrink scans are jobs: the store creates one, the caller runs it on another
//! thread, and the store takes its result. The store itself starts no threads and uses no clock.
//!
//! Batches and checkpoints are numbered in ascending order. One checkpoint or fork at a time has the space manager.

mod defragment;
mod fork;
mod reserve;
mod shrink;
mod sizes;

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use arc_swap::ArcSwap;

pub use self::defragment::DefragmentProgress;
use self::defragment::Defragmentation;
pub use self::fork::Fork;
use self::fork::Spilling;
use self::reserve::IndexGrowth;
pub use self::reserve::{RESERVE_BASE_BYTES, ReserveJob, ReserveLevel};
use self::sizes::Sizes;
use crate::checkpoint::index_delta::PendingDelta;
use crate::checkpoint::open::open;
use crate::checkpoint::reclaim::Reclaimer;
use crate::checkpoint::relink::Relink;
use crate::checkpoint::rewrite::Rewrite;
use crate::checkpoint::{CheckpointDone, CheckpointInfo, CheckpointJob, Durable};
use crate::error::StoreError;
use crate::file::access::Generation;
use crate::file::damage::Damage;
use crate::file::meta::BOLT_ENTRY_BYTES;
use crate::file::space::Space;
use crate::mvcc_state::compaction::{CompactionHash, Removal, with_hash};
use crate::mvcc_state::migration::Migration;
use crate::mvcc_state::newest::NewestCacheWriter;
use crate::mvcc_state::{COUNTER_NAMES, TxnBuffers};
use crate::options::Options;
use crate::page::PAGE;
use crate::page::value::{KEY_MAX, VALUE_MAX, Value};
use crate::root::{Reader, State, View};
use crate::shrink::dictionaries::DictionarySchedule;
use crate::shrink::schedule::Shrink;
use crate::tree::check::{check_pages, walk};
use crate::tree::edit::bulk::{SortedKeys, Successor};
use crate::tree::edit::{Edit, Garbage};
use crate::tree::node::Node;
use crate::tree::search::TreeRoot;
use crate::tree_id::{TREES, TreeId};

/// The highest valid revision. No store reaches it, and arithmetic on revisions cannot overflow below it.
const REVISION_MAX: u64 = 1 << 62;
/// How many written nodes each batch frees: about 20 us.
const NODES_FREED_PER_BATCH: usize = 64;

/// Dirty index nodes replace their pages in the cache. So they may exceed the limit for dirty nodes, up to the cache's
/// budget divided by this.
const INDEX_DIRTY_DIVISOR: usize = 4;
/// The cache of newest revisions takes at most the budget divided by this, in addition to the budget.
const NEWEST_CACHE_DIVISOR: usize = 8;
/// A checkpoint is worth its two syncs if it frees this much memory.
const FLUSH_BYTES_MIN: usize = 4 << 20;
/// A larger store waits for half its size, up to this much: fewer checkpoints write its index less often.
const FLUSH_BYTES_MAX: usize = 32 << 20;
/// The share of a server CPU's last cache that the index can expect.
const CPU_CACHE_BYTES: usize = 8 << 20;

/// The single writer. Its changes become visible to readers with [`Store::publish`].
#[derive(Debug)]
pub struct Store {
    /// The writer's own state: the published one and the batch being built.
    pub(crate) state: State,
    published: Arc<ArcSwap<State>>,
    /// Whether the state differs from the published one.
    changed: bool,
    /// Whether the published root has nodes that a finished checkpoint wrote: the next one must not freeze it.
    relinked: bool,
    /// The garbage of the current batch, and that of the batches published since the last checkpoint began.
    batch_garbage: Garbage,
    garbage: Garbage,
    /// The running checkpoint froze the root of this batch.
    frozen: Option<u64>,
    /// The space manager. None while a checkpoint or a fork has it.
    space: Option<Space>,
    pub(crate) durable: Durable,
    pub(crate) rewrite: Rewrite,
    /// Whether a sweep is running. A second one would free the same pages.
    pub(crate) is_sweeping: bool,
    next_checkpoint: u64,
    reclaimer: Reclaimer,
    /// Nodes that the last checkpoint wrote: freed a few at a time, since there may be very many.
    retired: Vec<Arc<Node>>,
    /// Whether the last checkpoint was abandoned for lack of space.
    no_space: bool,
    /// Whether write load caused the latest checkpoint.
    is_busy: bool,
    pub(crate) sizes: Sizes,
    index_growth: IndexGrowth,
    /// The memory in use when the running checkpoint began. Retries on a full disk keep the first value.
    memory_at_begin: usize,
    /// The size of the dirty nodes of each tree.
    dirty_bytes: [usize; TREES],
    /// `dirty_bytes` when the current batch began.
    dirty_bytes_before_batch: [usize; TREES],
    pub(crate) dirty_bytes_max: usize,
    /// The limit for dirty nodes including those of the index.
    total_dirty_bytes_max: usize,
    shrink: Shrink,
    defragmentation: Defragmentation,
    pub(crate) dictionary_schedule: DictionarySchedule,
    pub(crate) mvcc: TxnBuffers,
    pub(crate) newest: NewestCacheWriter,
    pending_delta: PendingDelta,
    pub(crate) removal: Removal,
    pub(crate) migration: Migration,
    /// Set in a fork.
    spilling: Option<Spilling>,
    /// Whether the trees use pages that a fork has written and no checkpoint has yet.
    pub(crate) has_spilled: bool,
}

impl Store {
    /// Opens the store at its newest intact checkpoint, or creates it.
    ///
    /// Errors: Locked, Unsupported, Io; Corrupt if no checkpoint is intact.
    pub fn open(options: Options) -> Result<Store, StoreError> {
        let opened = open(&options)?;
        for (field, counter) in COUNTER_NAMES.into_iter().zip(opened.meta.counters) {
            if counter > REVISION_MAX {
                return Err(opened.source.corrupt(opened.durable.slot, field, REVISION_MAX, counter));
            }
        }

        // Damage in a rejected checkpoint does not affect the one that was opened.
        opened.source.damage_log().take();
        opened.source.damage_log().forget();

        let generation = Generation::new(&opened.source, opened.space.in_use());
        let mut state = State {
            trees: opened.meta.roots.map(TreeRoot::from),
            counters: opened.meta.counters,
            applied: opened.meta.applied,
            batch: 0,
            generation: generation.clone(),
            dictionaries: opened.durable.dictionaries.clone(),
            hashes: Arc::new([]),
            newest: None,
            continuations: Arc::default(),
            horizon: None,
            source: opened.source,
        };
        state.trees[TreeId::Index as usize] = opened.index.root;
        let mut dirty_bytes = [0; TREES];
        dirty_bytes[TreeId::Index as usize] = opened.index.dirty_bytes;

        let published = Arc::new(ArcSwap::from_pointee(state.clone()));
        state.batch = 1;
        let sizes = Sizes::new(&opened.space, &opened.durable);
        let mut reclaimer = Reclaimer::default();
        reclaimer.add(opened.durable.checkpoint, generation, opened.held);

        Ok(Store {
            state,
            published,
            changed: false,
            relinked: false,
            batch_garbage: Garbage::default(),
            garbage: opened.index.garbage,
            frozen: None,
            space: Some(opened.space),
            next_checkpoint: opened.next_checkpoint,
            dictionary_schedule: DictionarySchedule::new(opened.durable.history()),
            durable: opened.durable,
            rewrite: Rewrite::default(),
            is_sweeping: false,
            reclaimer,
            retired: Vec::new(),
            no_space: false,
            is_busy: false,
            sizes,
            index_growth: IndexGrowth::new(opened.index.dirty_bytes as u64 / 2),
            memory_at_begin: 0,
            dirty_bytes,
            dirty_bytes_before_batch: dirty_bytes,
            dirty_bytes_max: options.dirty_bytes_max,
            total_dirty_bytes_max: options.dirty_bytes_max.max(options.cache_bytes / INDEX_DIRTY_DIVISOR),
            shrink: Shrink::default(),
            defragmentation: Defragmentation::default(),
            mvcc: Default::default(),
            newest: NewestCacheWriter::new(options.cache_bytes / NEWEST_CACHE_DIVISOR),
            pending_delta: Default::default(),
            removal: Default::default(),
            migration: Default::default(),
            spilling: None,
            has_spilled: false,
        })
    }

    /// Adopts `cache_bytes` and `dirty_bytes_max` of these options, and evicts what no longer fits.
    pub fn resize(&mut self, options: &Options) {
        self.dirty_bytes_max = options.dirty_bytes_max;
        self.total_dirty_bytes_max = options.dirty_bytes_max.max(options.cache_bytes / INDEX_DIRTY_DIVISOR);
        self.state.source.set_cache_budget(options.cache_bytes);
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

    /// The writer's own state, published or not.
    pub fn view(&self) -> View<'_> {
        self.state.view()
    }

    pub(crate) fn state(&self) -> &State {
        &self.state
    }

    /// Keeps the hash of a finished compaction.
    pub(crate) fn keep_hash(&mut self, hash: CompactionHash) {
        self.state.hashes = with_hash(&self.state.hashes, hash);
        self.changed = true;
    }

    /// The state that readers see.
    pub(crate) fn published(&self) -> Arc<State> {
        self.published.load_full()
    }

    pub(crate) fn edit(&mut self, tree: TreeId) -> (Edit<'_>, &mut TreeRoot) {
        assert!(!self.is_forked(), "a store takes no changes while its fork is out");
        self.changed = true;
        let edit = Edit {
            source: &self.state.source,
            id: tree,
            batch: self.state.batch,
            garbage: &mut self.batch_garbage,
            dirty_bytes: &mut self.dirty_bytes[tree as usize],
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
            self.pending_delta.record(key, value);
            self.index_growth.record(key.len() + value.len());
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

    /// Inserts an entry whose value depends on its predecessor: see [`Edit::insert_after`]. Errors: those of `insert`
    /// and of `decide`.
    pub(crate) fn insert_after<T>(
        &mut self,
        tree: TreeId,
        key: &[u8],
        value: &mut Vec<u8>,
        decide: impl FnOnce(&[u8], &[u8], &mut Vec<u8>) -> Result<T, StoreError>,
    ) -> Result<Option<T>, StoreError> {
        self.may_insert(key.len(), 0)?;
        let (mut edit, root) = self.edit(tree);
        let decided = edit.insert_after(root, key, value, decide)?;
        if decided.is_some() {
            self.record_insert(tree, key, value);
        }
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
            self.pending_delta.invalidate();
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
        successor: Option<Successor>,
        run: Range<usize>,
        work: &mut usize,
    ) -> Result<usize, StoreError> {
        self.state.source.check_running()?;
        self.record_removal(tree);
        let dirty_before = self.dirty_bytes();
        let (mut edit, root) = self.edit(tree);
        let stopped = edit.remove_sorted(root, keys, successor, run, work)?;
        self.sizes.compaction_dirty_bytes += self.dirty_bytes().saturating_sub(dirty_before) as u64;
        Ok(stopped)
    }

    /// Raft index and term of the last applied entry; part of the root and of the checkpoint's meta page.
    pub fn set_applied(&mut self, index: u64, term: u64) {
        self.state.applied = (index, term);
        self.changed = true;
    }

    /// Raft index and term of the last applied entry.
    pub fn applied(&self) -> (u64, u64) {
        self.state.applied
    }

    /// Sets one of the root's counters, which [`View::counter`] reads.
    pub fn set_counter(&mut self, slot: usize, value: u64) {
        self.state.counters[slot] = value;
        self.changed = true;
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
        if !self.changed {
            return Ok(());
        }
        self.state.source.check_running()?;

        debug_assert_eq!(self.published.load().batch + 1, self.state.batch, "batches are published in order");
        let changes = self.newest.unpublished();
        let newest = Some(self.newest.publish());
        self.pending_delta.publish();
        self.published.store(Arc::new(State { newest, ..self.state.clone() }));
        self.relinked = false;

        self.free_retired();
        // Recycled last and so reused first: the nodes that this batch replaced are still in the CPU cache.
        self.garbage.publish(&mut self.batch_garbage, self.frozen);
        self.state.source.end_batch(changes);

        self.state.batch += 1;
        self.changed = false;
        self.dirty_bytes_before_batch = self.dirty_bytes;
        self.sizes.inserted.published = self.sizes.inserted.current;
        Ok(())
    }

    /// Discards everything since the last [`Store::publish`], including a change that met damage halfway.
    ///
    /// Errors: Stopped; also if a checkpoint finished during the batch, which cannot be undone.
    pub fn rollback(&mut self) -> Result<(), StoreError> {
        let source = &self.state.source;
        if self.relinked {
            source.stop(&StoreError::Inconsistent("cannot roll back the end of a checkpoint".to_owned()));
        }
        source.check_not_stopped()?;
        source.resume_batch();

        if self.removal.batch == self.state.batch {
            self.removal.restart();
            // Its progress is undone, so patches from the published root stay valid.
            self.removal.batch -= 1;
        }

        self.state = State { batch: self.state.batch, newest: None, ..State::clone(&self.published()) };
        self.dirty_bytes = self.dirty_bytes_before_batch;
        self.sizes.inserted.current = self.sizes.inserted.published;
        self.batch_garbage = Garbage::default();
        self.newest.rollback();
        self.pending_delta.rollback();
        self.changed = false;
        Ok(())
    }

    /// Frees some nodes that a checkpoint wrote, and at least enough to refill the pool for the next batch.
    fn free_retired(&mut self) {
        let pool = &mut self.batch_garbage.pool;
        for freed in 0.. {
            if freed >= NODES_FREED_PER_BATCH && !pool.is_low() {
                break;
            }
            let Some(node) = self.retired.pop() else { break };
            node.free(&mut self.retired, pool);
        }
    }

    /// Whether a checkpoint is being written.
    pub(crate) fn is_checkpointing(&self) -> bool {
        self.frozen.is_some()
    }

    /// Bytes of nodes that no checkpoint has written.
    pub fn dirty_bytes(&self) -> usize {
        self.dirty_bytes.iter().sum()
    }

    /// Whether the writer's part of the index is too large for the CPU cache, so that [`View::warm_index`] pays off.
    pub fn index_needs_warming(&self) -> bool {
        self.dirty_bytes[TreeId::Index as usize] >= CPU_CACHE_BYTES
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
        let waits = self.frozen.is_some() || self.no_space;
        waits.then(|| self.memory_bytes().saturating_sub(self.memory_at_begin))
    }

    /// Whether dirty nodes hold as much as the options allow or a fork has spilled, and no checkpoint is running.
    pub fn checkpoint_due(&self) -> bool {
        self.frozen.is_none()
            && (self.has_spilled
                || self.dirty_bytes() >= self.total_dirty_bytes_max
                || self.flushable_bytes() >= self.dirty_bytes_max)
    }

    /// Whether a light checkpoint would free enough memory to be worth its cost. That cost grows with the dirty part
    /// of the index, which the checkpoint has to sum up or write.
    pub fn light_checkpoint_due(&self) -> bool {
        let index_bytes = self.dirty_bytes[TreeId::Index as usize];
        // Dirty values are not compressed, so they are compared with the history before its compression.
        let size = self.size_in_use_bytes().max(self.durable.history().bytes);
        let worthwhile = (size as usize / 2).clamp(FLUSH_BYTES_MIN, FLUSH_BYTES_MAX);
        self.frozen.is_none() && self.flushable_bytes() >= worthwhile.max(index_bytes / 2)
    }

    /// The size of the dirty nodes that every checkpoint writes: all but those of the index.
    fn flushable_bytes(&self) -> usize {
        self.dirty_bytes() - self.dirty_bytes[TreeId::Index as usize]
    }

    /// Freezes the published root for a checkpoint. The job may run on any thread while the writer continues. Its
    /// result goes to [`Store::finish_checkpoint`]. If the job fails or is dropped, no other checkpoint can begin
    /// until the store is reopened.
    ///
    /// Returns None while a checkpoint is running, if nothing was published since the last one finished, or if the
    /// store has stopped.
    pub fn begin_checkpoint(&mut self) -> Option<CheckpointJob> {
        self.is_busy = false;
        self.begin(false)
    }

    /// Like [`Store::begin_checkpoint`], for use under write load: the file keeps its room for the next one.
    pub fn begin_busy_checkpoint(&mut self) -> Option<CheckpointJob> {
        self.is_busy = true;
        self.begin(false)
    }

    /// Like [`Store::begin_checkpoint`], but writes an index delta instead of the index if that is cheaper. The dirty
    /// index nodes then stay in memory. For use under write load; a full checkpoint should follow when that ends.
    pub fn begin_light_checkpoint(&mut self) -> Option<CheckpointJob> {
        let index_bytes = self.dirty_bytes[TreeId::Index as usize];
        let leaves_room = index_bytes + self.dirty_bytes_max / 2 <= self.total_dirty_bytes_max;
        let index = self.durable.index().filter(|_| leaves_room && !self.shrink.is_active());
        let delta = self.durable.delta.as_ref();
        self.is_busy = true;
        self.begin(
            index.is_some_and(|index| self.pending_delta.pays_off(delta, index_bytes, index.sums.count)),
        )
    }

    fn begin(&mut self, mut light: bool) -> Option<CheckpointJob> {
        self.state.source.check_running().ok().filter(|()| !self.relinked)?;
        let mut space = self.space.take()?;
        assert!(self.frozen.is_none(), "one checkpoint runs at a time");

        light &= !self.defragmentation.needs_full_checkpoints();
        if self.rewrite.begin() {
            light = false;
            space.touch_all();
        }
        self.release_reusable(&mut space);

        trilith_failpoint::hit("commitBeforePreCommitHook");
        let state = self.published.load_full();
        self.frozen = Some(state.batch);
        trilith_failpoint::hit("commitAfterPreCommitHook");

        assert!(self.garbage.nodes.is_empty(), "the last checkpoint resolved all replaced nodes");
        let freed = std::mem::take(&mut self.garbage.extents);
        let checkpoint = self.next_checkpoint;
        self.next_checkpoint += 1;
        let retired = std::mem::take(&mut self.retired);
        self.batch_garbage.pool.clear();
        if !self.no_space {
            self.memory_at_begin = self.memory_bytes();
        }

        let (durable, pending_delta) = (self.durable.clone(), self.pending_delta.freeze());
        let spent = self.removal.take_spent();
        self.sizes.begin_checkpoint();
        self.index_growth.freeze();
        Some(CheckpointJob {
            state,
            space,
            durable,
            checkpoint,
            light,
            pending_delta,
            freed,
            retired,
            spent,
            dictionary_change: self.dictionary_schedule.change().cloned(),
            recompresses: self.shrink.merges_dictionaries() && !self.defragmentation.is_rewriting(),
            // The frozen root must have all the changes of the stages before.
            wipe: if self.changed { None } else { self.defragmentation.take_wipe() },
            repeat_from_pages: self.replaced_bytes_max() / PAGE as u64,
            threads: 0,
        })
    }

    /// Frees the held pages that neither recovery nor a root needs.
    fn release_reusable(&mut self, space: &mut Space) {
        for extent in self.reclaimer.take_reusable(self.durable.checkpoint) {
            assert!(!self.state.generation.in_use.has(extent.page), "a reused page is in no current root");
            space.release(extent);
        }
    }

    /// Completes a checkpoint: the written nodes become clean. Freed pages can be reused one checkpoint later.
    ///
    /// Errors: one with [`StoreError::is_no_space`] if the checkpoint was abandoned. The nodes then stay dirty until
    /// a later checkpoint succeeds, and the caller must bound their memory.
    pub fn finish_checkpoint(&mut self, mut done: CheckpointDone) -> Result<CheckpointInfo, StoreError> {
        assert_eq!(self.frozen, Some(done.state.batch), "the outcome of the running checkpoint");
        self.frozen = None;
        self.defragmentation.finish_checkpoint(done.wipe.take(), done.durable.is_ok());
        self.remember_reported_size();

        self.no_space = done.durable.is_err() && done.repeated.is_none();
        self.durable = match done.durable {
            Ok(durable) => {
                assert!(durable.checkpoint > self.durable.checkpoint, "checkpoint numbers only grow");
                assert_ne!(durable.slot, self.durable.slot, "a checkpoint keeps the previous meta page");
                self.has_spilled = false;
                self.rewrite.finish();
                if !done.light {
                    self.index_growth.index_written();
                }
                durable
            }
            Err(error) => {
                if let Some(repeated) = done.repeated {
                    self.durable = repeated;
                }
                self.space = Some(done.space);
                self.garbage.extents.append(&mut done.freed);
                self.pending_delta.put_back(done.pending_delta);
                // No later checkpoint writes nodes that were already replaced.
                self.retired.append(&mut self.garbage.nodes);
                self.retire(&done.state);
                return Err(error);
            }
        };

        let is_defragmenting = self.defragmentation.is_running();
        self.sizes.finish_checkpoint(done.state.batch, &done.space, &self.durable, is_defragmenting);
        assert!(self.size_in_use_bytes() <= self.size_bytes(), "used pages are below the high-water mark");
        self.garbage.extents.index.append(&mut done.freed.index);
        self.shrink.checkpoint(done.space.occupancy(), &done.state.trees, self.is_busy);
        let (dictionaries, history_bytes) = (self.durable.dictionaries.clone(), self.durable.history().bytes);
        self.dictionary_schedule.checkpoint(&dictionaries, done.compressed, history_bytes);
        let generation = Generation::new(&self.state.source, done.space.in_use());
        self.space = Some(done.space);

        // The checkpoint also wrote nodes that the writer has replaced since. Their pages are garbage, and so are
        // their extents, unless a copy of the node takes them over while it is relinked.
        let mut orphans = HashMap::new();
        self.garbage.resolve(&mut orphans);
        self.batch_garbage.resolve(&mut orphans);
        // The remaining ones are replaced index nodes that a light checkpoint skipped.
        self.retired.append(&mut self.garbage.nodes);

        let mut relink =
            Relink { batch: self.state.batch, garbage: &mut self.batch_garbage, orphans: &mut orphans };
        for (tree, root) in self.state.trees.iter_mut().enumerate() {
            if tree != TreeId::Index as usize || !done.light {
                self.dirty_bytes[tree] = relink.root(root);
            }
        }
        for (extent, tree) in orphans {
            self.batch_garbage.extents.of(tree).push(extent);
        }

        self.reclaimer.add(self.durable.checkpoint, generation.clone(), done.freed.others);
        if let Some(repeated) = done.repeated {
            (self.next_checkpoint, self.durable) = (repeated.checkpoint + 1, repeated);
        }
        (self.state.generation, self.state.dictionaries) = (generation, dictionaries);
        self.retire(&done.state);
        drop(done.state);
        self.relinked = true;

        // Between batches, publishes the clean pages at once, so that the written nodes can be freed.
        if !self.changed {
            self.changed = true;
            self.publish();
        }
        self.advance_defragment();
        Ok(self.durable.info())
    }

    /// Queues the nodes of a frozen root, to be freed a few at a time.
    fn retire(&mut self, frozen: &State) {
        for root in &frozen.trees {
            if let TreeRoot::Memory(node) = root {
                self.retired.push(node.clone());
            }
        }
    }

    /// Whether the last checkpoint was abandoned on a full disk. No data is lost, and the next one tries again.
    /// False if it has released held pages instead, so that the next one should begin at once.
    pub fn no_space(&self) -> bool {
        self.no_space
    }

    /// The raft positions of the two newest durable checkpoints.
    pub fn checkpoint_info(&self) -> CheckpointInfo {
        self.durable.info()
    }

    /// The number of the newest durable checkpoint.
    pub fn checkpoint_number(&self) -> u64 {
        self.durable.checkpoint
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

        let Some(space) = &self.space else { return Ok(()) };
        extents.extend(self.durable.delta.iter().flat_map(|delta| &delta.extents));
        for garbage in [&self.garbage, &self.batch_garbage] {
            extents.extend_from_slice(&garbage.extents.index);
            extents.extend_from_slice(&garbage.extents.others);
        }
        check_pages(&self.state.source, space, &extents)
    }
}

#[cfg(test)]
impl Store {
    /// The page of the durable meta page.
    pub(crate) fn meta_slot(&self) -> u64 {
        self.durable.slot
    }

    /// Whether opening had to walk the trees for a lost bitmap; until the next checkpoint.
    pub(crate) fn lost_bitmaps(&self) -> bool {
        self.space.as_ref().is_some_and(|space| space.touched_bitmaps(0).next().is_some())
    }

    /// Whether the newest intact meta page was opened. Valid until the next checkpoint begins.
    pub(crate) fn opened_newest(&self) -> bool {
        self.next_checkpoint == self.durable.checkpoint + 1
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
