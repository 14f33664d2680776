//! Checkpoints: writing a frozen root to the file while the writer continues.
//!
//! A checkpoint has two phases. It first writes dirty nodes (bottom up), overflow extents and bitmaps, and syncs.
//! Then it writes the meta page, and syncs again. Until the second sync, the previous checkpoint is the state of the
//! file. A checkpoint never writes to a page that a root or another checkpoint refers to. A *light* checkpoint writes
//! an index delta instead of the index (`index_delta.rs`).
//!
//! On a full disk the checkpoint is abandoned. It has written only to free pages, so rolling back the space manager
//! and the nodes' locations loses nothing. This includes the meta page, since a copy-on-write file system needs space
//! to overwrite it. Every other error stops the store. So does any failed sync, because the state of its pages on
//! disk is unknown.
//!
//! Last, the file is truncated after the last page that is used or held. This is safe: a page stays held while the
//! previous checkpoint or any root may refer to it (`reclaim.rs`).

mod dictionaries;
pub(crate) mod index_delta;
pub(crate) mod index_size;
pub(crate) mod open;
pub(crate) mod pages;
mod parallel;
pub(crate) mod reclaim;
pub(crate) mod relink;
pub(crate) mod rewrite;
pub(crate) mod wipe;

use std::mem::take;
use std::sync::Arc;

use crate::checkpoint::dictionaries::DictionaryPlan;
use crate::checkpoint::index_delta::{DeltaUpdate, Entries, StoredDelta};
use crate::checkpoint::index_size::IndexSize;
use crate::checkpoint::pages::{PageWriter, clear_locations};
use crate::checkpoint::wipe::Wipe;
use crate::error::StoreError;
use crate::file::dictionaries::{Dictionaries, DictionaryChange};
use crate::file::meta::{Meta, UNSWEPT_REPAIRS};
use crate::file::space::Space;
use crate::file::spare_meta;
use crate::file::writers::Writers;
use crate::page::compress::Compressed;
use crate::page::extent::Extent;
use crate::page::{Link, Sums};
use crate::root::State;
use crate::tree::edit::FreedExtents;
use crate::tree::edit::bulk::SortedKeys;
use crate::tree::node::Node;
use crate::tree::search::TreeRoot;
use crate::tree::sums;
use crate::tree_id::{TREES, TreeId};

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
    pub(crate) dictionaries: Dictionaries,
    /// See [`Meta::bolt_bytes`].
    pub(crate) bolt_bytes: u64,
    pub(crate) writers: Writers,
}

impl Durable {
    /// The root of the index in the file.
    pub(crate) fn index(&self) -> Option<Link> {
        self.roots[TreeId::Index as usize]
    }

    /// The sums of the history.
    pub(crate) fn history(&self) -> Sums {
        self.roots[TreeId::Key as usize].map(|link| link.sums).unwrap_or_default()
    }

    /// The pages that writing all leaves again would free.
    pub(crate) fn spare_pages(&self) -> u64 {
        self.roots.iter().flatten().map(|root| u64::from(root.spare_pages())).sum()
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
    pub(crate) dictionary_change: Option<DictionaryChange>,
    /// Whether moved values get the newest dictionary instead of keeping theirs.
    pub(crate) recompresses: bool,
    pub(crate) wipe: Option<Wipe>,
    /// The page at which shrinking wants the file to end.
    pub(crate) target_end: u64,
    /// If it frees this many pages, it takes both meta pages, so that the next checkpoint can reuse them.
    pub(crate) repeat_from_pages: u64,
    /// Whether the writer knows the size of the durable checkpoint's index.
    pub(crate) is_index_measured: bool,
    /// Set when it cannot write a dictionary.
    pub(crate) has_unfit_dictionary: bool,
    /// See [`CheckpointJob::with_threads`].
    pub(crate) threads: usize,
}

/// A checkpoint that is durable, or was abandoned.
#[derive(Debug)]
pub struct CheckpointDone {
    /// The frozen root. Its nodes tell the writer where they were written.
    pub(crate) state: Arc<State>,
    pub(crate) space: Space,
    /// The new checkpoint, or the reason why it was abandoned.
    pub(crate) durable: Result<Durable, StoreError>,
    /// The copy of the newest checkpoint, if one was written: see [`CheckpointJob::repeat_durable`].
    pub(crate) repeated: Option<Durable>,
    /// After a durable checkpoint, `others` has the pages that it freed, and those in `index` are still in use.
    pub(crate) freed: FreedExtents,
    /// Whether it left the index in the file unchanged.
    pub(crate) light: bool,
    /// The index entries of an abandoned checkpoint, for the next attempt.
    pub(crate) pending_delta: Option<Vec<Entries>>,
    /// See [`PageWriter::compressed`].
    pub(crate) compressed: Compressed,
    /// The size of the index in the file, if the checkpoint has measured it.
    pub(crate) index_size: Option<IndexSize>,
    /// Whether it was abandoned because a dictionary did not fit.
    pub(crate) has_unfit_dictionary: bool,
    /// See [`WrittenRoots::has_leaked`].
    pub(crate) has_leaked: bool,
    pub(crate) wipe: Option<Wipe>,
}

/// The result of the first phase: the roots for the meta page.
#[derive(Default)]
struct WrittenRoots {
    roots: [Option<Link>; TREES],
    delta: Option<StoredDelta>,
    dictionaries: Dictionaries,
    /// The runs of pages that the checkpoint has freed.
    held: Vec<Extent>,
    /// Whether it could not free a scattered extent, for lack of its page list. A sweep finds those pages.
    has_leaked: bool,
    compressed: Compressed,
}

impl CheckpointJob {
    /// Lets the checkpoint start up to this many threads that compress values while it writes. By default it starts
    /// none, and the bytes that it writes depend only on the store.
    pub fn with_threads(self, threads: usize) -> CheckpointJob {
        CheckpointJob { threads, ..self }
    }

    /// Writes the checkpoint. Blocks, so it must not run on the writer's thread. A full disk is not an error here:
    /// `Store::finish_checkpoint` reports it.
    ///
    /// Errors: Io, Corrupt. They stop the store.
    pub fn run(mut self) -> Result<CheckpointDone, StoreError> {
        self.retired.clear();
        self.spent.clear();

        self.space.begin();
        let mut compressed = Compressed::default();
        let mut has_leaked = false;
        let durable = self.write_new().and_then(|written| {
            compressed = written.compressed;
            has_leaked = written.has_leaked;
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

        if let (Ok(_), Some(wipe)) = (&durable, &mut self.wipe) {
            wipe.run(&self.state.source, &self.space).inspect_err(|error| self.state.source.stop(error))?;
        }
        let freed_pages: u64 = self.freed.others.iter().map(|extent| u64::from(extent.pages)).sum();
        let repeated = match &durable {
            Ok(_) if freed_pages < self.repeat_from_pages => None,
            Ok(new) => self.repeat_durable(new, self.checkpoint + 1)?,
            Err(_) => self.repeat_durable(&self.durable, self.checkpoint)?,
        };

        let index_size = durable.as_ref().ok().and_then(|new| self.measure_index(new));
        let CheckpointJob { state, space, freed, light, pending_delta, wipe, has_unfit_dictionary, .. } =
            self;
        let pending_delta = pending_delta.filter(|_| durable.is_err());
        Ok(CheckpointDone {
            repeated,
            state,
            space,
            durable,
            freed,
            light,
            pending_delta,
            compressed,
            index_size,
            has_unfit_dictionary,
            has_leaked,
            wipe,
        })
    }

    /// Measures the index of the new checkpoint, if the reserve needs that.
    fn measure_index(&self, new: &Durable) -> Option<IndexSize> {
        let source = &self.state.source;
        let is_unchanged = |tree: TreeId| new.roots[tree as usize] == self.durable.roots[tree as usize];
        let is_known =
            self.is_index_measured && is_unchanged(TreeId::Index) && is_unchanged(TreeId::LeaseKey);
        if is_known || !source.allocation.has_reserve() {
            return None;
        }
        // Damage is left to the readers that need the page.
        index_size::measure(source, new).ok()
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
        let mut replaced = match &mut delta {
            Some(delta) => take(&mut delta.replaced),
            None => self.durable.delta.iter().flat_map(|delta| delta.extents.iter().copied()).collect(),
        };
        let change = self.dictionary_change.as_ref();
        let mut dictionaries = DictionaryPlan::new(&self.durable.dictionaries, change, &mut replaced);
        self.hold_freed(&replaced, &mut written)?;

        let caches_index = !source.fits_os_cache()
            || self.durable.index().is_some_and(|index| index.sums.count >= CACHED_INDEX_ENTRIES_MIN);
        let mut out = PageWriter::new(&source, &mut self.space, self.checkpoint, caches_index);
        out.dictionary = dictionaries.usable().last().cloned();
        out.threads = self.threads;
        out.target_end = self.target_end;
        for dictionary in dictionaries.usable().filter(|_| !self.recompresses) {
            out.compressor.kept = out.compressor.kept.with(dictionary.number);
        }
        // The trees come between the two copies, and fill the gap that these need.
        dictionaries.write(0, &mut out).inspect_err(|_| self.has_unfit_dictionary = true)?;
        for (tree, link) in written.roots.iter_mut().enumerate() {
            *link = match tree == TreeId::Index as usize && self.light {
                true => self.durable.index(),
                false => out.root(&self.state.trees[tree])?,
            };
        }
        dictionaries.write(1, &mut out).inspect_err(|_| self.has_unfit_dictionary = true)?;
        (written.dictionaries, written.compressed) = (dictionaries.finish(), out.compressed);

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

    /// Holds the pages that the trees have freed, and the `replaced` ones of the index delta and of dictionaries. They
    /// are not released, since the previous checkpoint still refers to them.
    fn hold_freed(&mut self, replaced: &[Extent], written: &mut WrittenRoots) -> Result<(), StoreError> {
        let source = &self.state.source;
        let of_index = if self.light { &[][..] } else { &self.freed.index };
        for &extent in self.freed.others.iter().chain(of_index).chain(replaced) {
            if !extent.is_scattered() {
                written.held.push(extent);
                continue;
            }
            match source.runs_of(extent) {
                Ok(runs) => written.held.extend(runs),
                Err(error) => {
                    log::warn!(
                        "cannot read which pages removed values had; searching for them later: {error}"
                    );
                    written.has_leaked = true;
                }
            }
        }

        for &run in &written.held {
            self.space.hold(run).map_err(|page| source.corrupt(page, "bit of a page in use", 1, 0))?;
            source.invalidate(run);
        }
        Ok(())
    }

    /// Rolls back the checkpoint. Nothing on disk refers to the pages that it wrote.
    fn abandon(&mut self) {
        self.space.abandon();
        clear_locations(&self.state.trees, self.checkpoint);
    }

    /// Writes the durable checkpoint to the other meta page too, which needs no space. That releases the pages and the
    /// log of the previous one. None if the store has no reserve, there is nothing to gain, or even this fails.
    fn repeat_durable(&self, durable: &Durable, checkpoint: u64) -> Result<Option<Durable>, StoreError> {
        let (source, slot) = (&self.state.source, 1 - durable.slot);
        let renumbered = |meta| Meta { checkpoint, ..meta }.encode();
        let newest =
            open::read_meta(source, durable.slot).ok().filter(|meta| meta.checkpoint == durable.checkpoint);
        let Some(page) = newest.map(renumbered).filter(|_| source.allocation.has_reserve()) else {
            return Ok(None);
        };
        if open::read_meta(source, slot).is_ok_and(|previous| renumbered(previous) == page) {
            return Ok(None);
        }

        match source.write(&page, slot) {
            Err(error) if error.is_no_space() => return Ok(None),
            written => written.inspect_err(|error| source.stop(error))?,
        }
        source.sync()?;
        Ok(Some(Durable { slot, checkpoint, previous_applied_index: durable.applied.0, ..durable.clone() }))
    }

    /// The second phase: switches the file to the new checkpoint by writing its meta page.
    fn commit(&mut self, written: WrittenRoots) -> Result<Durable, StoreError> {
        let WrittenRoots { roots, delta, dictionaries, held, has_leaked, .. } = written;
        let source = &self.state.source;
        // The pages must be durable before a meta page refers to them.
        source.sync()?;

        // Mere restarts must not push the writers of the history off the list.
        let mut writers = self.durable.writers.clone();
        if roots[TreeId::Key as usize] != self.durable.roots[TreeId::Key as usize] {
            writers.record(source.stamp(self.checkpoint));
        }

        let mut counters = self.state.counters;
        counters[UNSWEPT_REPAIRS] = counters[UNSWEPT_REPAIRS].saturating_add(has_leaked.into());

        let meta = Meta {
            writers,
            applied: self.state.applied,
            counters,
            roots,
            delta: delta.as_ref().map(|delta| delta.root),
            dictionaries: dictionaries.references(),
            had_large_reserve: source.allocation.records_large_reserve(),
            ..Meta::empty(self.checkpoint).with_space(&self.space)
        };

        let slot = 1 - self.durable.slot;
        trilith_failpoint::hit("trilithBeforeMeta");
        let high_water = self.space.high_water();
        spare_meta::write(source, &meta, high_water)?;
        source.write(&meta.encode(), slot)?;
        source.sync()?;
        source.end_checkpoint();

        self.freed.others = held;
        if !self.light {
            self.freed.index.clear();
        }
        self.space.commit();
        self.space.survey();
        source.truncate(spare_meta::position(high_water) + 1)?;
        Ok(Durable {
            slot,
            checkpoint: self.checkpoint,
            applied: self.state.applied,
            previous_applied_index: self.durable.applied.0,
            roots,
            delta,
            dictionaries,
            bolt_bytes: meta.bolt_bytes(),
            writers: meta.writers,
        })
    }
}
