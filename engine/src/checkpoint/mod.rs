//! Checkpoints: writing a frozen root to the file while the writer continues.
//!
//! A checkpoint has two phases. It first writes dirty nodes (bottom up), overflow extents and bitmaps, and syncs.
//! Then it writes the meta page, and syncs again. Until the second sync, the previous checkpoint is the state of the
//! file. A checkpoint never writes to a page that a root or another checkpoint refers to. A *light* checkpoint writes
//! an index delta instead of the index (`index_delta.rs`).
//!
//! The first phase also syncs every few MiB. One large sync would fill the disk's queue and delay the syncs of
//! the log, which clients wait for.
//!
//! On a full disk the checkpoint is abandoned. It has written only to free pages, so rolling back the space manager
//! and the nodes' locations loses nothing. This includes the meta page, since a copy-on-write file system needs space
//! to overwrite it. Every other error stops the store. So does any failed sync, because the state of its pages on
//! disk is unknown.
//!
//! Last, the file is truncated after the last page that is used or held. This is safe: a page stays held while the
//! previous checkpoint or any root may refer to it (`reclaim.rs`).

pub(crate) mod index_delta;
pub(crate) mod open;
pub(crate) mod reclaim;
pub(crate) mod relink;
pub(crate) mod rewrite;

use std::mem::take;
use std::sync::Arc;

use crate::checkpoint::index_delta::{DeltaUpdate, Entries, StoredDelta};
use crate::error::StoreError;
use crate::file::meta::Meta;
use crate::file::source::Source;
use crate::file::space::{REGION_PAGES, REGIONS_MAX, Space};
use crate::page::compress::Compressor;
use crate::page::extent::Extent;
use crate::page::{Link, Location, PAGE, PageMut};
use crate::root::State;
use crate::tree::edit::FreedExtents;
use crate::tree::edit::bulk::SortedKeys;
use crate::tree::edit::overflow::SMALL_EXTENT_PAGES;
use crate::tree::node::Node;
use crate::tree::pack::{Packer, stored_form};
use crate::tree::search::TreeRoot;
use crate::tree::sums;
use crate::tree_id::{TREES, TreeId};

/// Writes to adjacent pages are combined up to this size.
pub(crate) const WRITE_BYTES: usize = 1 << 20;
/// A checkpoint syncs after at most this many bytes, which take a disk a few milliseconds.
pub(crate) const SYNC_BYTES_MAX: usize = if cfg!(test) { 16 * PAGE } else { 4 << 20 };
/// It begins with shorter steps, which delay the log less. They grow to what it has written divided by
/// [`SYNC_STEP_DIVISOR`], so that a disk with slow syncs keeps up.
const SYNC_BYTES_MIN: usize = SYNC_BYTES_MAX / 4;
const SYNC_STEP_DIVISOR: usize = 8;
/// The writer replaces most leaves of a smaller index while they are being written, so cached copies would waste
/// memory. It returns to the leaves of a larger one much later, when the operating system may have evicted them.
const CACHED_INDEX_ENTRIES_MIN: u64 = 2 << 20;

/// What the writer remembers about the newest durable checkpoint.
#[derive(Debug, Clone)]
pub(crate) struct Durable {
    /// Its meta page: 0 or 1.
    pub(crate) slot: u64,
    pub(crate) checkpoint: u64,
    pub(crate) applied: (u64, u64),
    pub(crate) previous_applied_index: u64,
    /// The roots in the file.
    pub(crate) roots: [Option<Link>; TREES],
    /// The entries that the index in the file lacks.
    pub(crate) delta: Option<StoredDelta>,
    /// See [`Meta::bolt_bytes`].
    pub(crate) bolt_bytes: u64,
}

impl Durable {
    /// The root of the index in the file.
    pub(crate) fn index(&self) -> Option<Link> {
        self.roots[TreeId::Index as usize]
    }

    pub(crate) fn info(&self) -> CheckpointInfo {
        CheckpointInfo {
            applied_index: self.applied.0,
            applied_term: self.applied.1,
            previous_applied_index: self.previous_applied_index,
        }
    }
}

/// The raft positions of the two newest durable checkpoints.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CheckpointInfo {
    /// Raft index of the last entry that the newest checkpoint holds.
    pub applied_index: u64,
    /// Term of that entry.
    pub applied_term: u64,
    /// The applied index of the previous checkpoint. The log must be kept from there.
    pub previous_applied_index: u64,
}

/// A frozen root to be written out.
#[derive(Debug)]
pub struct CheckpointJob {
    pub(crate) state: Arc<State>,
    pub(crate) space: Space,
    pub(crate) durable: Durable,
    /// The number of the new checkpoint.
    pub(crate) checkpoint: u64,
    /// Whether to append to the index delta instead of writing the index.
    pub(crate) light: bool,
    /// The index entries written since the previous checkpoint. None if a delta cannot express the changes.
    pub(crate) pending_delta: Option<Vec<Entries>>,
    /// Pages that only the previous checkpoint uses. A light checkpoint does not free those of the index.
    pub(crate) freed: FreedExtents,
    /// Nodes that the previous checkpoint wrote, to be dropped on this thread.
    pub(crate) retired: Vec<Arc<Node>>,
    /// Key lists of finished compactions, also to be dropped on this thread.
    pub(crate) spent: Vec<SortedKeys>,
}

/// A checkpoint that is durable, or was abandoned.
#[derive(Debug)]
pub struct CheckpointDone {
    /// The frozen root. Its nodes tell the writer where they were written.
    pub(crate) state: Arc<State>,
    pub(crate) space: Space,
    /// The new checkpoint, or the reason why it was abandoned.
    pub(crate) durable: Result<Durable, StoreError>,
    /// After a durable checkpoint, `others` has the pages that it freed, and those in `index` are still in use.
    pub(crate) freed: FreedExtents,
    /// Whether it left the index in the file unchanged.
    pub(crate) light: bool,
    /// The index entries of an abandoned checkpoint, for the next attempt.
    pub(crate) pending_delta: Option<Vec<Entries>>,
}

/// The result of the first phase: the roots for the meta page.
#[derive(Default)]
struct WrittenRoots {
    roots: [Option<Link>; TREES],
    delta: Option<StoredDelta>,
    /// Freed pages of the previous index delta.
    replaced: Vec<Extent>,
}

impl CheckpointJob {
    /// Writes the checkpoint. Blocks, so it must not run on the writer's thread. A full disk is not an error here:
    /// `Store::finish_checkpoint` reports it.
    ///
    /// Errors: Io, Corrupt. They stop the store.
    pub fn run(mut self) -> Result<CheckpointDone, StoreError> {
        self.retired.clear();
        self.spent.clear();
        self.space.begin();
        let durable = self.write_new().and_then(|written| {
            trilith_failpoint::hit("beforeCommit");
            let durable = self.commit(written);
            trilith_failpoint::hit("afterCommit");
            durable
        });
        let durable = match durable {
            // A sync that failed for lack of space has stopped the store, and cannot be retried.
            Err(error) if error.is_no_space() && self.state.source.check_not_stopped().is_ok() => {
                self.abandon();
                Err(error)
            }
            durable => Ok(durable.inspect_err(|error| self.state.source.stop(error))?),
        };
        if durable.is_ok() && !self.light {
            self.freed.others.append(&mut self.freed.index);
        }
        let CheckpointJob { state, space, freed, light, pending_delta, .. } = self;
        let pending_delta = pending_delta.filter(|_| durable.is_err());
        Ok(CheckpointDone { state, space, durable, freed, light, pending_delta })
    }

    /// Builds the new index delta of a light checkpoint. Falls back to a full checkpoint if that fails.
    fn delta(&mut self) -> Option<DeltaUpdate> {
        let new = self.pending_delta.as_ref().filter(|_| self.light);
        let added = new.map(|new| DeltaUpdate::new(&self.state.source, self.durable.delta.as_ref(), new));
        let added = added.transpose().unwrap_or_else(|error| {
            log::warn!("cannot read the index delta; writing the whole index instead: {error}");
            None
        });
        self.light = added.is_some();
        if let TreeRoot::Memory(index) = &self.state.trees[TreeId::Index as usize] {
            // Caches the sums, as writing the nodes would. Counts and hashes use them.
            sums::of_node(index);
        }
        added
    }

    /// The first phase: writes dirty nodes and bitmaps.
    fn write_new(&mut self) -> Result<WrittenRoots, StoreError> {
        let source = self.state.source.clone();
        let mut written = WrittenRoots::default();
        let mut delta = self.delta();
        written.replaced = match &mut delta {
            Some(delta) => take(&mut delta.replaced),
            None => self.durable.delta.iter().flat_map(|delta| delta.extents.iter().copied()).collect(),
        };
        let of_index = if self.light { &[][..] } else { &self.freed.index };
        for extent in self.freed.others.iter().chain(of_index).chain(&written.replaced) {
            let held = self.space.hold(*extent);
            held.map_err(|page| source.corrupt(page, "bit of a page in use", 1, 0))?;
            source.invalidate(*extent);
        }
        let mut out = PageWriter {
            source: &source,
            space: &mut self.space,
            checkpoint: self.checkpoint,
            buffer: Vec::new(),
            buffer_page: 0,
            synced: 0,
            unsynced: 0,
            allocated: Vec::new(),
            packer: Packer::default(),
            compressor: Compressor::new(source.compresses()),
            caches_index: !source.fits_os_cache()
                || self.durable.index().is_some_and(|index| index.sums.count >= CACHED_INDEX_ENTRIES_MIN),
        };
        for (tree, link) in written.roots.iter_mut().enumerate() {
            *link = match tree == TreeId::Index as usize && self.light {
                true => self.durable.index(),
                false => out.root(&self.state.trees[tree])?,
            };
        }
        if let Some(delta) = delta {
            out.allocated.clear();
            let root = out.root(&delta.root)?;
            written.delta = delta.written(root, take(&mut out.allocated));
        }
        out.flush()?;
        for (page, bytes) in self.space.touched_bitmaps(self.checkpoint) {
            source.write(&bytes, page)?;
        }
        Ok(written)
    }

    /// Rolls back the checkpoint. Nothing on disk refers to the pages that it wrote.
    fn abandon(&mut self) {
        self.space.abandon();
        for root in &self.state.trees {
            if let TreeRoot::Memory(node) = root {
                clear_locations(node, self.checkpoint);
            }
        }
    }

    /// The second phase: switches the file to the new checkpoint by writing its meta page.
    fn commit(&mut self, written: WrittenRoots) -> Result<Durable, StoreError> {
        let WrittenRoots { roots, delta, mut replaced } = written;
        let source = &self.state.source;
        source.sync()?;
        let meta = Meta {
            checkpoint: self.checkpoint,
            applied: self.state.applied,
            counters: self.state.counters,
            roots,
            delta: delta.as_ref().map(|delta| delta.root),
            high_water: self.space.used_end(),
            bitmap_slots: self.space.next_slots().collect(),
        };
        let slot = 1 - self.durable.slot;
        trilith_failpoint::hit("trilithBeforeMeta");
        source.write(&meta.encode(), slot)?;
        source.sync()?;
        source.end_checkpoint();
        self.freed.others.append(&mut replaced);
        self.space.commit();
        self.space.survey();
        source.truncate(self.space.high_water())?;
        Ok(Durable {
            slot,
            checkpoint: self.checkpoint,
            applied: self.state.applied,
            previous_applied_index: self.durable.applied.0,
            roots,
            delta,
            bolt_bytes: meta.bolt_bytes(),
        })
    }
}

/// Clears the locations that an abandoned checkpoint has recorded in a subtree.
fn clear_locations(node: &Node, abandoned: u64) {
    node.written_at.clear(abandoned);
    for blob in node.blobs() {
        blob.written_at.clear(abandoned);
    }
    for location in (0..node.page().count()).filter_map(|i| node.child_in_memory(i)) {
        clear_locations(node.child_at(location), abandoned);
    }
}

/// Allocates pages, and buffers the writes to them.
struct PageWriter<'o> {
    source: &'o Source,
    space: &'o mut Space,
    checkpoint: u64,
    /// Bytes not written yet, for the pages from `buffer_page` on.
    buffer: Vec<u8>,
    buffer_page: u64,
    /// Bytes written before and since the last sync.
    synced: usize,
    unsynced: usize,
    /// The extents allocated since the caller last cleared the list.
    allocated: Vec<Extent>,
    packer: Packer,
    compressor: Compressor,
    /// Whether leaves of the index go to the cache.
    caches_index: bool,
}

impl PageWriter<'_> {
    /// Writes the dirty nodes of a tree. Returns the link to its root.
    fn root(&mut self, root: &TreeRoot) -> Result<Option<Link>, StoreError> {
        Ok(match root {
            TreeRoot::Empty => None,
            TreeRoot::Disk(link) => Some(*link),
            TreeRoot::Memory(node) => Some(self.node(node, true)?),
        })
    }

    /// Writes a node after its children. Returns the link for its parent. `is_last`: no node follows on its level.
    fn node(&mut self, node: &Node, is_last: bool) -> Result<Link, StoreError> {
        let mut bytes = *node.bytes();
        let mut page = PageMut(&mut bytes);
        self.write_large(node, &mut page, is_last)?;
        for i in 0..node.page().count() {
            if node.page().is_leaf() {
                break;
            }
            let link = match node.child(i) {
                Location::Disk(link) => link,
                Location::Memory(location) => {
                    self.node(node.child_at(location), is_last && i + 1 == node.page().count())?
                }
            };
            page.set_child(i, Location::Disk(link));
        }
        let sums = sums::of_node(node);
        if !sums.fit() {
            // Only damaged links can add up to sums this large.
            return Err(self.source.corrupt(node.page().id(), "sums below the page", 1 << 48, sums.count));
        }
        page.clear_gap();
        let id = self.allocate(1)?;
        page.stamp(id, self.checkpoint);
        let link = Link { page: id, check: crc32c::crc32c(&bytes), sums };
        self.append(id, &bytes)?;
        // The writer needs most pages again soon. But of a tree that it only appends to, it needs just the last leaf.
        let is_appended = [TreeId::Key as u8, TreeId::IndexDelta as u8].contains(&node.page().tree());
        let is_cheap = node.page().tree() == TreeId::Index as u8 && !self.caches_index;
        if is_last || !(is_appended || is_cheap) || !node.page().is_leaf() {
            self.source.cache_page(&link, &bytes);
        }
        node.written_at.set(self.checkpoint, link);
        Ok(link)
    }

    /// Writes the large keys and values of a node. Caches the small extents of a last node: the next append gathers
    /// them.
    fn write_large(&mut self, node: &Node, page: &mut PageMut<'_>, is_last: bool) -> Result<(), StoreError> {
        if node.blobs().next().is_none() {
            return Ok(());
        }
        let (mut packer, mut compressor) = (take(&mut self.packer), take(&mut self.compressor));
        let mut small = Vec::new();
        let put = &mut |bytes: &[u8], pages| {
            let first = self.allocate(u64::from(pages))?;
            self.append(first, bytes)?;
            if is_last && pages <= SMALL_EXTENT_PAGES {
                small.push((first, bytes.to_vec()));
            }
            Ok(Extent { page: first, pages })
        };
        for (i, part, location) in node.memory_parts() {
            packer.add(page, (i, part), stored_form(node.blob(location), part, &mut compressor), put)?;
        }
        packer.finish(page, put)?;
        (self.packer, self.compressor) = (packer, compressor);

        for ((.., before), (.., large)) in node.page().large_parts().zip(page.view().large_refs()) {
            if let Location::Memory(location) = before {
                node.blob(location).written_at.set(self.checkpoint, large);
            }
            if let Some((_, bytes)) = small.iter().find(|(first, _)| *first == large.extent.page) {
                self.source.cache_large(&large, bytes);
            }
        }
        Ok(())
    }

    fn allocate(&mut self, pages: u64) -> Result<u64, StoreError> {
        let max = REGIONS_MAX as u64 * REGION_PAGES * PAGE as u64;
        let full = || StoreError::Full { path: self.source.path().to_owned(), max };
        let first = self.space.allocate(pages).ok_or_else(full)?;
        self.source.prepare(first, pages)?;
        self.allocated.push(Extent { page: first, pages: pages as u32 });
        Ok(first)
    }

    /// Appends whole pages, the last filled with zeros.
    fn append(&mut self, page: u64, bytes: &[u8]) -> Result<(), StoreError> {
        let follows = page == self.buffer_page + (self.buffer.len() / PAGE) as u64;
        if !follows || self.buffer.len() + bytes.len() > WRITE_BYTES {
            self.flush()?;
            self.buffer_page = page;
        }
        self.buffer.extend_from_slice(bytes);
        self.buffer.resize(self.buffer.len().next_multiple_of(PAGE), 0);
        Ok(())
    }

    fn flush(&mut self) -> Result<(), StoreError> {
        if !self.buffer.is_empty() {
            self.source.write(&self.buffer, self.buffer_page)?;
            self.unsynced += self.buffer.len();
            self.buffer.clear();
        }
        if self.unsynced >= (self.synced / SYNC_STEP_DIVISOR).clamp(SYNC_BYTES_MIN, SYNC_BYTES_MAX) {
            self.synced += take(&mut self.unsynced);
            self.source.sync()?;
        }
        Ok(())
    }
}
