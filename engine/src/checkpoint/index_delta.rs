//! The index delta: index entries that a checkpoint appends to a separate tree instead of rewriting the index.
//!
//! Between two checkpoints, puts to random keys change nearly every leaf of the index, each by an entry or two. A
//! *light* checkpoint therefore leaves the index on disk as it is. It appends the new entries to the delta as one
//! sorted *delta run*. Only the next start reads the delta, and replays it in memory.
//!
//! Invariants:
//! - The index on disk plus the delta equals the frozen index.
//! - The delta is bounded, since a start replays it. It is much smaller than the index pages that it saves.
//! - The delta holds only inserts and updates. After a removal, the next checkpoint writes the index.

use crate::error::StoreError;
use crate::file::access::ReadMode;
use crate::file::source::Source;
use crate::page::extent::Extent;
use crate::page::order::Order;
use crate::page::value::Value;
use crate::page::{LEAF_CELL_HEAD, Link, PAGE, SLOT_BYTES};
use crate::tree::edit::{Edit, Garbage};
use crate::tree::node::NodeRef;
use crate::tree::search::{KEY_ORDER, Tree, TreeRoot};
use crate::tree_id::TreeId;

/// Replaying this many entries at a start takes about 150 ms.
const DELTA_ENTRIES_MAX: u64 = 256 << 10;
/// Reading this many bytes at a start takes about 30 ms.
const DELTA_BYTES_MAX: u64 = 32 << 20;
/// Pending entries are stored in chunks of this size: appending never copies the whole list.
const CHUNK_BYTES: usize = 256 << 10;
/// The most index pages that a delta may touch. A start with a cold page cache reads each of them from disk.
const INDEX_PAGES_MAX: u64 = 32 << 10;
/// The limits on entries, bytes and pages are multiplied by the index's entries divided by this, up to
/// `LIMIT_FACTOR_MAX`. With fixed limits, random puts would rewrite most of a large index at every checkpoint.
const ENTRIES_PER_LIMIT_FACTOR: u64 = 1 << 20;
const LIMIT_FACTOR_MAX: u64 = 8;
/// The delta may use one page per `PAGES_SAVED_PER_DELTA_PAGE` index pages that it saves, plus `DELTA_PAGES_FREE`.
const PAGES_SAVED_PER_DELTA_PAGE: u64 = 4;
const DELTA_PAGES_FREE: u64 = 8;

/// Index entries in insertion order.
#[derive(Debug, Default)]
pub(crate) struct Entries {
    /// Keys and values, concatenated.
    bytes: Vec<u8>,
    /// Key length and value length of each entry.
    lens: Vec<(u32, u32)>,
}

impl Entries {
    fn push(&mut self, key: &[u8], value: &[u8]) {
        self.bytes.extend_from_slice(key);
        self.bytes.extend_from_slice(value);
        self.lens.push((key.len() as u32, value.len() as u32));
    }

    fn append(&mut self, other: &mut Entries) {
        self.bytes.append(&mut other.bytes);
        self.lens.append(&mut other.lens);
    }

    fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let mut rest = &self.bytes[..];
        self.lens.iter().map(move |(key, value)| {
            let (entry, after) = rest.split_at((key + value) as usize);
            rest = after;
            entry.split_at(*key as usize)
        })
    }
}

/// Sorts entries in index order. The sort is stable: among equal keys, the newest entry comes last.
fn sorted(chunks: &[Entries]) -> Vec<(&[u8], &[u8])> {
    let mut entries: Vec<_> = chunks.iter().flat_map(Entries::iter).collect();
    entries.sort_by(|(a, _), (b, _)| Order::KeyThenRevision.compare(a, b));
    entries
}

/// The index entries written since the last checkpoint froze its root. A field is None if a delta cannot express the
/// changes: there was a removal, or there are too many.
#[derive(Debug)]
pub(crate) struct PendingDelta {
    /// The entries of the current batch.
    batch: Option<Entries>,
    published: Option<Vec<Entries>>,
}

impl Default for PendingDelta {
    fn default() -> PendingDelta {
        PendingDelta { batch: Some(Entries::default()), published: Some(Vec::new()) }
    }
}

impl PendingDelta {
    /// Records an insert or an update.
    pub(crate) fn record(&mut self, key: &[u8], value: &[u8]) {
        if let Some(batch) = &mut self.batch {
            batch.push(key, value);
            if batch.bytes.len() as u64 > DELTA_BYTES_MAX {
                self.invalidate();
            }
        }
    }

    /// Records a change that a delta cannot express.
    pub(crate) fn invalidate(&mut self) {
        self.batch = None;
    }

    pub(crate) fn rollback(&mut self) {
        self.batch = Some(Entries::default());
    }

    pub(crate) fn publish(&mut self) {
        let chunks_max = DELTA_BYTES_MAX as usize / CHUNK_BYTES;
        let published = self.published.as_mut().filter(|chunks| chunks.len() <= chunks_max);
        let (Some(chunks), Some(batch)) = (published, &mut self.batch) else {
            *self = PendingDelta { published: None, ..PendingDelta::default() };
            return;
        };
        match chunks.last_mut().filter(|last| last.bytes.len() + batch.bytes.len() <= CHUNK_BYTES) {
            Some(last) => last.append(batch),
            None => chunks.push(std::mem::take(batch)),
        }
    }

    /// Whether appending the published entries to the delta `before` is cheaper than writing the `index_bytes` of
    /// dirty index nodes, and stays within the limits for an index of `index_entries`.
    pub(crate) fn pays_off(
        &self,
        before: Option<&StoredDelta>,
        index_bytes: usize,
        index_entries: u64,
    ) -> bool {
        let Some(new) = &self.published else { return false };

        let (new_count, new_bytes) = new
            .iter()
            .fold((0, 0), |(count, bytes), chunk| (count + chunk.lens.len(), bytes + chunk.bytes.len()));
        let (runs, sums) = before.map_or_else(Default::default, |before| (before.runs, before.root.sums));
        // The sums of a damaged root can have any value.
        let count = sums.count.saturating_add(new_count as u64);
        let bytes = sums.bytes.saturating_add(new_bytes as u64);
        let pages = index_bytes.div_ceil(PAGE) as u64;
        let factor = (index_entries / ENTRIES_PER_LIMIT_FACTOR).clamp(1, LIMIT_FACTOR_MAX);

        runs < u8::MAX
            && count <= factor * DELTA_ENTRIES_MAX
            && bytes <= factor * DELTA_BYTES_MAX
            && pages <= factor * INDEX_PAGES_MAX
            && (bytes + count * (SLOT_BYTES + LEAF_CELL_HEAD) as u64) / PAGE as u64
                <= pages / PAGES_SAVED_PER_DELTA_PAGE + DELTA_PAGES_FREE
    }

    /// Hands the published entries to a checkpoint.
    pub(crate) fn freeze(&mut self) -> Option<Vec<Entries>> {
        self.published.replace(Vec::new())
    }

    /// Takes back the entries of an abandoned checkpoint.
    pub(crate) fn put_back(&mut self, frozen: Option<Vec<Entries>>) {
        let since = std::mem::replace(&mut self.published, frozen);
        self.published = self.published.take().zip(since).map(|(mut all, mut since)| {
            all.append(&mut since);
            all
        });
    }
}

/// The delta of a durable checkpoint.
#[derive(Debug, Clone)]
pub(crate) struct StoredDelta {
    pub(crate) root: Link,
    /// The number of checkpoints that have appended to it.
    runs: u8,
    /// All pages that it occupies.
    pub(crate) extents: Vec<Extent>,
}

/// A delta with one more run, not written yet.
#[derive(Debug, Default)]
pub(crate) struct DeltaUpdate {
    pub(crate) root: TreeRoot,
    runs: u8,
    /// Pages of the previous delta that stay in use.
    extents: Vec<Extent>,
    /// Pages of the previous delta that this one replaces.
    pub(crate) replaced: Vec<Extent>,
}

impl DeltaUpdate {
    /// Appends a run. Errors: Io or Corrupt if the previous delta cannot be read.
    pub(crate) fn new(
        source: &Source,
        before: Option<&StoredDelta>,
        new: &[Entries],
    ) -> Result<DeltaUpdate, StoreError> {
        let mut update = DeltaUpdate::default();
        if let Some(before) = before {
            update.root = TreeRoot::Disk(before.root);
            (update.runs, update.extents) = (before.runs, before.extents.clone());
        }

        let new = sorted(new);
        if new.is_empty() {
            return Ok(update);
        }

        let (mut garbage, mut dirty_bytes) = (Garbage::default(), 0);
        let mut edit = Edit {
            source,
            id: TreeId::IndexDelta,
            batch: 0,
            garbage: &mut garbage,
            dirty_bytes: &mut dirty_bytes,
        };

        assert!(update.runs < u8::MAX, "a full checkpoint replaces a delta whose run numbers are used up");
        let mut delta_key = vec![update.runs];
        for (key, value) in new {
            delta_key.truncate(1);
            delta_key.extend_from_slice(key);
            if !edit.append(&mut update.root, &delta_key, &Value::Page(value))? {
                edit.insert(&mut update.root, &delta_key, value)?;
            }
        }

        update.runs += 1;
        update.replaced = garbage.extents.others;
        update.extents.retain(|extent| !update.replaced.contains(extent));
        Ok(update)
    }

    /// Completes the update after the checkpoint has written it to the extents `new`.
    pub(crate) fn written(self, root: Option<Link>, new: Vec<Extent>) -> Option<StoredDelta> {
        let extents = [self.extents, new].concat();
        root.map(|root| StoredDelta { root, runs: self.runs, extents })
    }
}

/// The index of a checkpoint, with its delta replayed.
#[derive(Debug, Default)]
pub(crate) struct RestoredIndex {
    pub(crate) root: TreeRoot,
    /// The index pages that the replay replaced with dirty nodes.
    pub(crate) garbage: Garbage,
    pub(crate) dirty_bytes: usize,
    pub(crate) delta: Option<StoredDelta>,
}

/// Applies a checkpoint's delta to its index, in memory. Errors: Corrupt, Io.
pub(crate) fn replay(source: &Source, index: TreeRoot, delta: &Link) -> Result<RestoredIndex, StoreError> {
    let tree = Tree::new(source, TreeId::IndexDelta).with_mode(ReadMode::SinglePass);
    let stored = StoredDelta { root: *delta, runs: 0, extents: delta.pages().collect() };
    let mut reader = DeltaReader { tree, stored, entries: Entries::default(), last_key: Vec::new() };
    reader.read(&tree.root_page(delta)?)?;

    let mut restored = RestoredIndex { root: index, delta: Some(reader.stored), ..RestoredIndex::default() };
    let mut edit = Edit {
        source,
        id: TreeId::Index,
        batch: 0,
        garbage: &mut restored.garbage,
        dirty_bytes: &mut restored.dirty_bytes,
    };
    // Of several entries for one key, the last one wins.
    edit.insert_sorted(&mut restored.root, &sorted(std::slice::from_ref(&reader.entries)))?;
    Ok(restored)
}

/// Collects the entries and the pages of a delta in one pass.
struct DeltaReader<'a> {
    tree: Tree<'a>,
    stored: StoredDelta,
    entries: Entries,
    /// The last key of the previous leaf.
    last_key: Vec<u8>,
}

impl<'a> DeltaReader<'a> {
    fn read(&mut self, node: &NodeRef<'a>) -> Result<(), StoreError> {
        let (tree, page) = (self.tree, node.page());
        self.stored.extents.extend(page.usages().iter().map(|usage| usage.extent));
        if page.is_leaf() {
            return self.read_leaf(node);
        }

        self.stored.extents.extend(page.child_pages());
        for i in 0..page.count() {
            // The next light checkpoint needs the separators, too.
            tree.key(node, i)?;
            tree.before_child(node, i);
            self.read(&tree.child(node, i)?)?;
        }
        Ok(())
    }

    fn read_leaf(&mut self, leaf: &NodeRef<'a>) -> Result<(), StoreError> {
        let (tree, page) = (self.tree, leaf.page());
        // This refuses a leaf that is reached twice, and an empty key.
        if tree.compare(leaf, 0, &self.last_key)?.is_le() {
            return Err(tree.malformed(leaf, KEY_ORDER, 0));
        }

        // Borrowing the bytes saves counting a reference for each key and value.
        let leaf = &NodeRef::Borrowed(page.0);
        for i in 0..page.count() {
            let (key, value) = (tree.key(leaf, i)?, tree.value(leaf, i)?);
            let (run, key) = key.split_first().ok_or_else(|| tree.malformed(leaf, KEY_ORDER, i))?;
            self.stored.runs = run.saturating_add(1);
            self.entries.push(key, &value);
        }
        self.last_key = tree.key(leaf, page.count() - 1)?.to_vec();
        Ok(())
    }
}
