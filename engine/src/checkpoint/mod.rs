//! Writing a frozen root to the file, beside the running writer.
//!
//! Two phases: everything new (nodes bottom up, extents, bitmaps) and a sync; then the meta page and a sync. Until
//! the second sync the checkpoint before is the state of the file, and nothing that it refers to has been
//! written over.
//!
//! Where there is no room for what is new, the checkpoint is abandoned: it has written to free pages only and nobody
//! knows of it yet, so map and marks are put back and the writer has lost nothing. The same holds for the meta page,
//! since a copy-on-write file system takes new space to overwrite it. It does not hold for a sync that fails: of the
//! pages it was for nobody knows whether they are on disk.
//!
//! The index may stay as it is in the file, with what has changed since beside it (`changes.rs`).
//!
//! What is new is synced in small parts on the way: one sync of everything at the end would hand the disk all at
//! once, and the log's syncs, which callers wait for, would stand behind it.
//!
//! Then what lies behind the last page that anybody may need is cut off the file. A page there is used neither by
//! this checkpoint nor by the one before it, nor can a root refer to it: it would be held (`space.rs`), and only the
//! writer lets go of it, when no such root is left. New roots refer to what these two checkpoints use.
//!
//! Promises: it writes only to places that no checkpoint and no root refers to. The first error that is not a
//! lack of room stops the store.

pub(crate) mod index_delta;
pub(crate) mod open;
mod pack;

use std::sync::Arc;

use crate::checkpoint::index_delta::{Addition, Entries};
use crate::checkpoint::pack::Packer;
use crate::file::meta::Meta;
use crate::file::source::Source;
use crate::file::space::{REGION_PAGES, REGIONS_MAX, Space};
use crate::page::extent::Extent;
use crate::page::{Link, PAGE, PageMut, Place};
use crate::root::State;
use crate::tree::edit::Gone;
use crate::tree::edit::bulk::SortedKeys;
use crate::tree::node::Node;
use crate::tree::search::TreeRoot;
use crate::tree::sums;
use crate::{StoreError, TREES, TreeId};

/// Writes are gathered up to this many bytes.
pub(crate) const WRITE_BYTES: usize = 1 << 20;
/// Written bytes are synced when they are so many: some milliseconds of a disk.
pub(crate) const SYNC_BYTES: usize = if cfg!(test) { 16 * PAGE } else { 4 << 20 };

/// A durable checkpoint, and where it stands.
#[derive(Debug, Clone)]
pub(crate) struct Durable {
    /// Which of the two meta pages.
    pub(crate) slot: u64,
    pub(crate) checkpoint: u64,
    pub(crate) applied: (u64, u64),
    pub(crate) previous_applied_index: u64,
    /// The root of the index in the file.
    pub(crate) index: Option<Link>,
    /// What that lacks.
    pub(crate) changes: Option<index_delta::Written>,
    /// See [`Meta::bolt_bytes`].
    pub(crate) bolt_bytes: u64,
}

impl Durable {
    pub(crate) fn info(&self) -> CheckpointInfo {
        CheckpointInfo {
            applied_index: self.applied.0,
            applied_term: self.applied.1,
            previous_applied_index: self.previous_applied_index,
        }
    }
}

/// What the newest durable checkpoint and the one before it hold.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CheckpointInfo {
    /// Raft index of the last entry that the newest checkpoint holds.
    pub applied_index: u64,
    /// Term of that entry.
    pub applied_term: u64,
    /// The index that the checkpoint before it holds: the log must be kept from there.
    pub previous_applied_index: u64,
}

/// A frozen root to be written out.
#[derive(Debug)]
pub struct CheckpointJob {
    pub(crate) state: Arc<State>,
    pub(crate) space: Space,
    pub(crate) durable: Durable,
    /// The number that it gets.
    pub(crate) checkpoint: u64,
    /// Leave the index in the file as it is, and add this to what it lacks.
    pub(crate) light: bool,
    /// What is new in the index since the checkpoint before. None: more than can be added.
    pub(crate) noted: Option<Vec<Entries>>,
    /// Compress long values.
    pub(crate) compress: bool,
    /// What the checkpoint before uses and this one does not; of the index, if it is written.
    pub(crate) freed: Gone,
    /// Nodes that the checkpoint before wrote, to be freed on this thread.
    pub(crate) retired: Vec<Arc<Node>>,
    /// Lists of compactions, to be freed here, too.
    pub(crate) spent: Vec<SortedKeys>,
}

/// A checkpoint that is durable, or was abandoned.
#[derive(Debug)]
pub struct CheckpointDone {
    /// Kept, so that the writer sees what was written.
    pub(crate) state: Arc<State>,
    pub(crate) space: Space,
    /// Why it was abandoned, if it was.
    pub(crate) durable: Result<Durable, StoreError>,
    /// What it gave up is among the others; what is left of the index is in use.
    pub(crate) freed: Gone,
    /// Whether the index in the file is as it was.
    pub(crate) light: bool,
    /// If it was abandoned, what it was to hold of the index: for the next one.
    pub(crate) noted: Option<Vec<Entries>>,
}

/// What a meta page says of the trees.
#[derive(Default)]
struct Written {
    roots: [Option<Link>; TREES],
    changes: Option<index_delta::Written>,
    /// What it gave up of the changes before.
    replaced: Vec<(u64, u32)>,
}

impl CheckpointJob {
    /// Writes, syncs, writes the meta page, syncs. Blocks: not for the writer's thread. Where there was no room
    /// the outcome says so, and `Store::finish_checkpoint` gives the error.
    /// Errors: Io, Corrupt; after one the store takes no more changes.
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
            // Not if it was a sync's: that has stopped the store.
            Err(error) if error.is_no_space() && self.state.source.check_running().is_ok() => {
                self.abandon();
                Err(error)
            }
            durable => Ok(durable.inspect_err(|error| self.state.source.stop(error))?),
        };
        if durable.is_ok() && !self.light {
            self.freed.others.append(&mut self.freed.index);
        }
        let CheckpointJob { state, space, freed, light, noted, .. } = self;
        let noted = noted.filter(|_| durable.is_err());
        Ok(CheckpointDone { state, space, durable, freed, light, noted })
    }

    /// What the index in the file will lack, if it is to stay as it is.
    fn changes(&mut self) -> Option<Addition> {
        let new = self.noted.as_ref().filter(|_| self.light);
        let added = new.map(|new| Addition::new(&self.state.source, self.durable.changes.as_ref(), new));
        let added = added.transpose().unwrap_or_else(|error| {
            log::warn!("cannot read the index delta; writing the whole index instead: {error}");
            None
        });
        self.light = added.is_some();
        if let TreeRoot::Memory(index) = &self.state.trees[TreeId::Index as usize] {
            // Counts and hashes find the sums noted, as they do of nodes that were written.
            sums::of_node(index);
        }
        added
    }

    /// Writes what is new to free places.
    fn write_new(&mut self) -> Result<Written, StoreError> {
        let source = self.state.source.clone();
        let mut written = Written::default();
        let mut changes = self.changes();
        written.replaced = match &mut changes {
            Some(changes) => std::mem::take(&mut changes.replaced),
            None => self.durable.changes.iter().flat_map(|changes| changes.places.iter().copied()).collect(),
        };
        let of_index = if self.light { &[][..] } else { &self.freed.index };
        for (first, pages) in self.freed.others.iter().chain(of_index).chain(&written.replaced) {
            let held = self.space.hold(*first, *pages);
            held.map_err(|page| source.corrupt(page, "bit of a page in use", 1, 0))?;
        }
        let mut out = Output {
            source: &source,
            space: &mut self.space,
            checkpoint: self.checkpoint,
            run: Vec::new(),
            run_page: 0,
            unsynced: 0,
            taken: Vec::new(),
            packer: Packer::new(self.compress),
        };
        for (tree, link) in written.roots.iter_mut().enumerate() {
            *link = match tree == TreeId::Index as usize && self.light {
                true => self.durable.index,
                false => out.root(&self.state.trees[tree])?,
            };
        }
        if let Some(changes) = changes {
            out.taken.clear();
            let root = out.root(&changes.root)?;
            written.changes = changes.written(root, std::mem::take(&mut out.taken));
        }
        out.flush()?;
        for (page, bytes) in self.space.touched_bitmaps(self.checkpoint) {
            source.write(&bytes, page)?;
        }
        Ok(written)
    }

    /// Nothing refers to what was written: it is as if it had not been.
    fn abandon(&mut self) {
        self.space.abandon();
        for root in &self.state.trees {
            if let TreeRoot::Memory(node) = root {
                clear_marks(node, self.checkpoint);
            }
        }
    }

    /// Makes what was written the state of the file.
    fn commit(&mut self, written: Written) -> Result<Durable, StoreError> {
        let Written { roots, changes, mut replaced } = written;
        let source = &self.state.source;
        source.sync()?;
        let meta = Meta {
            checkpoint: self.checkpoint,
            applied: self.state.applied,
            counters: self.state.counters,
            roots,
            changes: changes.as_ref().map(|changes| changes.root),
            high_water: self.space.used_end(),
            places: self.space.next_places().collect(),
        };
        let slot = 1 - self.durable.slot;
        trilith_failpoint::hit("trilithBeforeMeta");
        source.write(&meta.encode(), slot)?;
        source.sync()?;
        self.freed.others.append(&mut replaced);
        self.space.written();
        self.space.survey();
        source.cut(self.space.high_water())?;
        Ok(Durable {
            slot,
            checkpoint: self.checkpoint,
            applied: self.state.applied,
            previous_applied_index: self.durable.applied.0,
            index: roots[TreeId::Index as usize],
            changes,
            bolt_bytes: meta.bolt_bytes(),
        })
    }
}

/// Takes back the marks of an abandoned checkpoint.
fn clear_marks(node: &Node, abandoned: u64) {
    node.written.clear(abandoned);
    for blob in node.blobs() {
        blob.written.clear(abandoned);
    }
    for place in (0..node.page().count()).filter_map(|i| node.child_in_memory(i)) {
        clear_marks(node.child_at(place), abandoned);
    }
}

/// Pages on their way to the file.
struct Output<'o> {
    source: &'o Source,
    space: &'o mut Space,
    checkpoint: u64,
    /// Bytes not written yet, for the pages from `run_page` on.
    run: Vec<u8>,
    run_page: u64,
    /// Bytes written since the last sync.
    unsynced: usize,
    /// Places that were taken since somebody looked.
    taken: Vec<(u64, u32)>,
    packer: Packer,
}

impl Output<'_> {
    /// Writes what of a tree is new; its root.
    fn root(&mut self, root: &TreeRoot) -> Result<Option<Link>, StoreError> {
        Ok(match root {
            TreeRoot::Empty => None,
            TreeRoot::Disk(link) => Some(*link),
            TreeRoot::Memory(node) => Some(self.node(node)?),
        })
    }

    /// Writes a node after its children; the link for its parent.
    fn node(&mut self, node: &Node) -> Result<Link, StoreError> {
        let mut bytes = *node.bytes();
        let mut page = PageMut(&mut bytes);
        self.longs(node, &mut page)?;
        for i in 0..node.page().count() {
            if node.page().is_leaf() {
                break;
            }
            let link = match node.child(i) {
                Place::Disk(link) => link,
                Place::Memory(place) => self.node(node.child_at(place))?,
            };
            page.set_child(i, Place::Disk(link));
        }
        let sums = sums::of_node(node);
        if !sums.fit() {
            // What is below it was read from links that say so.
            return Err(self.source.corrupt(node.page().id(), "sums below the page", 1 << 48, sums.count));
        }
        page.clear_gap();
        let id = self.allocate(1)?;
        page.stamp(id, self.checkpoint);
        let link = Link { page: id, check: crc32c::crc32c(&bytes), sums };
        self.append(id, &bytes)?;
        node.written.set(self.checkpoint, link);
        Ok(link)
    }

    /// Writes the long keys and values of a node.
    fn longs(&mut self, node: &Node, page: &mut PageMut<'_>) -> Result<(), StoreError> {
        let mut packer = std::mem::take(&mut self.packer);
        let packed = packer.pack(self.checkpoint, node, page, |bytes, pages| {
            let first = self.allocate(u64::from(pages))?;
            self.append(first, bytes)?;
            Ok(Extent { page: first, pages })
        });
        self.packer = packer;
        packed
    }

    fn allocate(&mut self, pages: u64) -> Result<u64, StoreError> {
        let max = REGIONS_MAX as u64 * REGION_PAGES * PAGE as u64;
        let full = || StoreError::Full { path: self.source.path().to_owned(), max };
        let first = self.space.allocate(pages).ok_or_else(full)?;
        self.source.prepare(first, pages)?;
        self.taken.push((first, pages as u32));
        Ok(first)
    }

    /// Appends whole pages, the last filled with zeros.
    fn append(&mut self, page: u64, bytes: &[u8]) -> Result<(), StoreError> {
        let follows = page == self.run_page + (self.run.len() / PAGE) as u64;
        if !follows || self.run.len() + bytes.len() > WRITE_BYTES {
            self.flush()?;
            self.run_page = page;
        }
        self.run.extend_from_slice(bytes);
        self.run.resize(self.run.len().next_multiple_of(PAGE), 0);
        Ok(())
    }

    fn flush(&mut self) -> Result<(), StoreError> {
        if !self.run.is_empty() {
            self.source.write(&self.run, self.run_page)?;
            self.source.note_written(self.run_page, (self.run.len() / PAGE) as u64);
            self.unsynced += self.run.len();
            self.run.clear();
        }
        if self.unsynced >= SYNC_BYTES {
            self.unsynced = 0;
            self.source.sync()?;
        }
        Ok(())
    }
}
