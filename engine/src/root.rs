//! Published roots: the immutable snapshots that readers use.
//!
//! Taking a root is lock-free. A root keeps its dirty nodes alive by reference counts. It pins its pages on disk
//! through its generation, which keeps checkpoints from reusing them.

use std::ops::Deref;
use std::sync::Arc;

use arc_swap::ArcSwap;

use crate::error::StoreError;
use crate::file::access::{Generation, ReadMode};
use crate::file::dictionaries::Dictionaries;
use crate::file::meta::COUNTERS;
use crate::file::source::Source;
use crate::mvcc_state::compaction::CompactionHash;
use crate::mvcc_state::continuations::Continuations;
use crate::mvcc_state::newest::NewestCache;
use crate::mvcc_state::{CURRENT_REVISION, Revision};
use crate::page::Sums;
use crate::page::value::Value;
use crate::tree::cursor::Cursor;
use crate::tree::search::{Tree, TreeRoot};
use crate::tree::sums::Interval;
use crate::tree_id::{TREES, TreeId};

/// The content of a root.
#[derive(Debug, Clone)]
pub(crate) struct State {
    pub(crate) trees: [TreeRoot; TREES],
    pub(crate) counters: [u64; COUNTERS],
    pub(crate) applied: (u64, u64),
    /// The batch that published this state. In the writer's own state, the current batch.
    pub(crate) batch: u64,
    pub(crate) generation: Arc<Generation>,
    /// Those of the generation's checkpoint. The values of the root use no others.
    pub(crate) dictionaries: Dictionaries,
    /// The hashes of the last compactions that finished in this process.
    pub(crate) hashes: Arc<[CompactionHash]>,
    /// The cache of newest revisions. None in the writer's own state, which is ahead of the cache.
    pub(crate) newest: Option<Arc<NewestCache>>,
    pub(crate) continuations: Arc<Continuations>,
    /// If set, reads of user keys ignore the changes from this revision on.
    pub(crate) horizon: Option<Revision>,
    pub(crate) source: Arc<Source>,
}

impl State {
    pub(crate) fn tree(&self, id: TreeId) -> (Tree<'_>, &TreeRoot) {
        self.view().tree(id)
    }

    pub(crate) fn view(&self) -> View<'_> {
        View { state: self, mode: ReadMode::Blocking }
    }
}

/// A published root. It is cheap to clone, and pins its pages while it lives.
#[derive(Debug, Clone)]
pub struct Root(pub(crate) Arc<State>);

impl Root {
    /// Returns a view for reading.
    pub fn view(&self) -> View<'_> {
        self.0.view()
    }

    /// Raft index and term of the last entry applied to it.
    pub fn applied(&self) -> (u64, u64) {
        self.0.applied
    }

    /// The user keys as a transaction saw them before it made change `at`. Only [`View::keys`] and
    /// [`View::revision`] reflect that. No compaction after that transaction may be in this root.
    pub fn before(&self, at: Revision) -> Root {
        if at.main > self.view().revision() {
            return self.clone();
        }
        let mut state = State { newest: None, horizon: Some(at), ..State::clone(&self.0) };
        state.counters[CURRENT_REVISION] = (at.main - i64::from(at.sub == 0)) as u64;
        Root(Arc::new(state))
    }
}

/// Takes the newest published root, from any thread. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Reader(pub(crate) Arc<ArcSwap<State>>);

impl Reader {
    /// The newest published root.
    pub fn root(&self) -> Root {
        Root(self.0.load_full())
    }

    /// The memory of the store's cache and of its nodes, including those that only old roots hold. Those may be
    /// roots of a store that this one has replaced.
    pub fn memory_bytes(&self) -> usize {
        self.0.load().source.held_bytes()
    }

    /// Lowers the cache's budget now, for a caller that cannot wait for the writer's [`crate::Store::resize`].
    pub fn shrink_cache(&self, bytes: usize) {
        self.0.load().source.shrink_cache(bytes);
    }
}

/// Reports [`Reader::memory_bytes`] to code that does not know the engine.
impl From<Reader> for Box<dyn Fn() -> usize + Send + Sync> {
    fn from(reader: Reader) -> Self {
        Box::new(move || reader.memory_bytes())
    }
}

/// Read access to a published root, or to the writer's own unpublished state.
#[derive(Debug, Clone, Copy)]
pub struct View<'a> {
    pub(crate) state: &'a State,
    pub(crate) mode: ReadMode,
}

impl<'a> View<'a> {
    /// A view whose reads fail with [`StoreError::NotCached`] instead of waiting for the disk.
    pub fn nonblocking(self) -> View<'a> {
        self.with_mode(ReadMode::NonBlocking)
    }

    /// A view for long reads. They wait for the disk, read ahead, and do not evict hot pages.
    pub fn scanning(self) -> View<'a> {
        self.with_mode(ReadMode::Scan)
    }

    pub(crate) fn with_mode(self, mode: ReadMode) -> View<'a> {
        View { mode, ..self }
    }

    /// The memory that one read may use for its own lists, such as the keys that it sorts.
    pub fn scratch_bytes(&self) -> usize {
        self.state.source.scratch_bytes()
    }

    /// Whether reads are likely to go to the disk: the file does not fit in memory, or a recent read had to wait.
    #[inline]
    pub fn may_be_cold(&self) -> bool {
        self.state.source.is_cold()
    }

    #[inline]
    pub(crate) fn tree(&self, id: TreeId) -> (Tree<'a>, &'a TreeRoot) {
        let State { source, generation, trees, .. } = self.state;
        (Tree { source, id, mode: self.mode, generation: Some(generation) }, &trees[id as usize])
    }

    /// The value of a key. Errors: Io, Corrupt.
    pub fn get(&self, tree: TreeId, key: &[u8]) -> Result<Option<Value<'a>>, StoreError> {
        let (tree, root) = self.tree(tree);
        tree.get(root, key)
    }

    /// The length of a key's value, without reading a large one. Errors: Io, Corrupt.
    pub fn value_len(&self, tree: TreeId, key: &[u8]) -> Result<Option<usize>, StoreError> {
        let (tree, root) = self.tree(tree);
        Ok(tree.find(root, key)?.map(|(leaf, i)| leaf.page().value_len(i)))
    }

    /// At the first entry with a key >= `key`. Errors: Io, Corrupt.
    pub fn seek(&self, tree: TreeId, key: &[u8]) -> Result<Cursor<'a>, StoreError> {
        let (tree, root) = self.tree(tree);
        Cursor::at_or_after(tree, root, key)
    }

    /// At the last entry with a key < `key`. Errors: Io, Corrupt.
    pub fn seek_before(&self, tree: TreeId, key: &[u8]) -> Result<Cursor<'a>, StoreError> {
        let (tree, root) = self.tree(tree);
        Cursor::before(tree, root, key)
    }

    /// At the last entry. Errors: Io, Corrupt.
    pub fn last(&self, tree: TreeId) -> Result<Cursor<'a>, StoreError> {
        let (tree, root) = self.tree(tree);
        Cursor::last(tree, root)
    }

    /// The sums of the content in [from, to), where None is unbounded. Skips the keys in `skipped`, which must ascend
    /// and be within the interval.
    pub(crate) fn sums_without<H: Deref<Target = [u8]>>(
        &self,
        tree: TreeId,
        from: Option<&[u8]>,
        to: Option<&[u8]>,
        skipped: &[H],
    ) -> Result<Sums, StoreError> {
        let mut sums = Sums::default();
        let part = Interval { from, to, skipped };
        let (tree, root) = self.tree(tree);
        let mut steps = usize::MAX;
        tree.visit_sums(root, part, &mut steps, &mut |part| sums = sums.then(part))?;
        Ok(sums)
    }

    /// The sums of the entries with from <= key < to.
    pub(crate) fn sums(
        &self,
        tree: TreeId,
        from: Option<&[u8]>,
        to: Option<&[u8]>,
    ) -> Result<Sums, StoreError> {
        self.sums_without::<&[u8]>(tree, from, to, &[])
    }

    /// Counts the live user keys whose index entries are in [from, to). Returns None if that needs more than `steps`
    /// cells. Subtracts the steps taken.
    pub(crate) fn live(
        &self,
        from: Option<&[u8]>,
        to: Option<&[u8]>,
        steps: &mut usize,
    ) -> Result<Option<i64>, StoreError> {
        let mut live = 0;
        let part = Interval::<&[u8]> { from, to, skipped: &[] };
        let (tree, root) = self.tree(TreeId::Index);
        let complete = tree.visit_sums(root, part, steps, &mut |part| live += part.live)?;
        Ok(complete.then_some(live))
    }

    /// One of the root's [`COUNTERS`] counters; 0 until it is set.
    pub fn counter(&self, slot: usize) -> u64 {
        self.state.counters[slot]
    }
}
