//! What the index on disk lacks.
//!
//! Puts to random keys change nearly every leaf of the index from one checkpoint to the next, each by an entry or two. So
//! a checkpoint may leave the index in the file as it is, and add the entries that are new since the checkpoint before to
//! a tree of their own, which nobody reads but the next start: that carries them out in memory. Each checkpoint adds a
//! *run*, in the order of the index, behind those that are there, so that it writes hardly more than what is new.
//!
//! Promises: the index on disk with these changes is the index that was frozen; there are so many at most that a start
//! is not held up by them, and they take no notable room beside the pages that they spare. What is not an entry, new or with
//! another value, cannot be said here: after a removal the index is written.

use crate::file::source::Source;
use crate::page::order::Order;
use crate::page::{LEAF_CELL_HEAD, Link, PAGE, SLOT_BYTES};
use crate::tree::check::{Extents, walk_tree};
use crate::tree::cursor::Cursor;
use crate::tree::edit::{Edit, Garbage};
use crate::tree::search::{Tree, TreeRoot};
use crate::{StoreError, TreeId};

/// A start takes some 150 ms for so many.
const CHANGES_MAX: u64 = 256 << 10;
/// And some 30 ms to read so many bytes.
const BYTES_MAX: u64 = 32 << 20;
/// They are kept in parts of so many bytes, since the writer would have to copy one that grows for ever.
const PART_BYTES: usize = 256 << 10;
/// They concern so many pages at most, each of which a start on a machine that has just booted has to read.
const PAGES_MAX: u64 = 32 << 10;
/// They may take one page for so many that would be written else, and a few.
const WORTH: u64 = 4;
const FEW: u64 = 8;

/// Entries of the index, in the order in which they came.
#[derive(Debug, Default)]
pub(crate) struct Entries {
    /// Keys and values, one after the other.
    bytes: Vec<u8>,
    /// The lengths of each entry's.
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

/// In the order of the index; of those with one key the last is the newest.
fn sorted(parts: &[Entries]) -> Vec<(&[u8], &[u8])> {
    let mut entries: Vec<_> = parts.iter().flat_map(Entries::iter).collect();
    entries.sort_by(|(a, _), (b, _)| Order::KeyThenRevision.compare(a, b));
    entries
}

/// What is new in the index since the last checkpoint froze it. None: more than entries, or too many.
#[derive(Debug)]
pub(crate) struct Noted {
    /// By the batch being built.
    batch: Option<Entries>,
    published: Option<Vec<Entries>>,
}

impl Default for Noted {
    fn default() -> Noted {
        Noted { batch: Some(Entries::default()), published: Some(Vec::new()) }
    }
}

impl Noted {
    /// An entry was inserted, or has got another value.
    pub(crate) fn note(&mut self, key: &[u8], value: &[u8]) {
        if let Some(batch) = &mut self.batch {
            batch.push(key, value);
            if batch.bytes.len() as u64 > BYTES_MAX {
                self.lose();
            }
        }
    }

    /// Something else was done to the index.
    pub(crate) fn lose(&mut self) {
        self.batch = None;
    }

    pub(crate) fn publish(&mut self) {
        let parts_max = BYTES_MAX as usize / PART_BYTES;
        let published = self.published.as_mut().filter(|parts| parts.len() <= parts_max);
        let (Some(parts), Some(batch)) = (published, &mut self.batch) else {
            *self = Noted { published: None, ..Noted::default() };
            return;
        };
        match parts.last_mut().filter(|last| last.bytes.len() + batch.bytes.len() <= PART_BYTES) {
            Some(last) => last.append(batch),
            None => parts.push(std::mem::take(batch)),
        }
    }

    /// Whether a checkpoint had better add what is published to the changes of before than write the index, of which so
    /// many bytes are in memory.
    pub(crate) fn are_worth_it(&self, before: Option<&Written>, index_bytes: usize) -> bool {
        let Some(new) = &self.published else { return false };
        let (new_count, new_bytes) = new
            .iter()
            .fold((0, 0), |(count, bytes), part| (count + part.lens.len(), bytes + part.bytes.len()));
        let (runs, sums) = before.map_or_else(Default::default, |before| (before.runs, before.root.sums));
        // What a damaged root says may be anything.
        let count = sums.count.saturating_add(new_count as u64);
        let bytes = sums.bytes.saturating_add(new_bytes as u64);
        let pages = index_bytes.div_ceil(PAGE) as u64;
        runs < u8::MAX
            && count <= CHANGES_MAX
            && bytes <= BYTES_MAX
            && pages <= PAGES_MAX
            && (bytes + count * (SLOT_BYTES + LEAF_CELL_HEAD) as u64) / PAGE as u64 <= pages / WORTH + FEW
    }

    /// A checkpoint freezes what is published.
    pub(crate) fn freeze(&mut self) -> Option<Vec<Entries>> {
        self.published.replace(Vec::new())
    }

    /// That checkpoint was abandoned.
    pub(crate) fn put_back(&mut self, frozen: Option<Vec<Entries>>) {
        let since = std::mem::replace(&mut self.published, frozen);
        self.published = self.published.take().zip(since).map(|(mut all, mut since)| {
            all.append(&mut since);
            all
        });
    }
}

/// The changes that a checkpoint has beside the index.
#[derive(Debug, Clone)]
pub(crate) struct Written {
    pub(crate) root: Link,
    /// How many checkpoints have added to them.
    runs: u8,
    /// Where they stand.
    pub(crate) places: Extents,
}

/// Changes with a run more, to be written.
#[derive(Debug, Default)]
pub(crate) struct Addition {
    pub(crate) root: TreeRoot,
    runs: u8,
    /// Those of before that are where they were.
    places: Extents,
    /// Pages of before that they do not use.
    pub(crate) replaced: Extents,
}

impl Addition {
    /// Adds a run. Errors: Io, Corrupt, if what is there cannot be read.
    pub(crate) fn new(
        source: &Source,
        before: Option<&Written>,
        new: &[Entries],
    ) -> Result<Addition, StoreError> {
        let mut addition = Addition::default();
        if let Some(before) = before {
            addition.root = TreeRoot::Disk(before.root);
            (addition.runs, addition.places) = (before.runs, before.places.clone());
        }
        let new = sorted(new);
        if new.is_empty() {
            return Ok(addition);
        }
        let (mut garbage, mut dirty_bytes) = (Garbage::default(), 0);
        let mut edit = Edit {
            source,
            id: TreeId::IndexChanges,
            batch: 0,
            garbage: &mut garbage,
            dirty_bytes: &mut dirty_bytes,
        };
        let mut in_run = vec![addition.runs];
        for (key, value) in new {
            in_run.truncate(1);
            in_run.extend_from_slice(key);
            if !edit.append(&mut addition.root, &in_run, value)? {
                edit.insert(&mut addition.root, &in_run, value)?;
            }
        }
        addition.runs += 1;
        addition.replaced = garbage.extents.others;
        addition.places.retain(|place| !addition.replaced.contains(place));
        Ok(addition)
    }

    /// It is written, with this root; what is new stands at these places.
    pub(crate) fn written(self, root: Option<Link>, new: Extents) -> Option<Written> {
        let places = [self.places, new].concat();
        root.map(|root| Written { root, runs: self.runs, places })
    }
}

/// An index as it was frozen.
#[derive(Debug, Default)]
pub(crate) struct Restored {
    pub(crate) root: TreeRoot,
    /// What the changes replaced in memory.
    pub(crate) garbage: Garbage,
    pub(crate) dirty_bytes: usize,
    pub(crate) changes: Option<Written>,
}

/// Carries out the changes that a checkpoint has beside the index. Errors: Corrupt, Io.
pub(crate) fn carry_out(source: &Source, index: TreeRoot, changes: &Link) -> Result<Restored, StoreError> {
    let mut written = Written { root: *changes, runs: 0, places: Extents::new() };
    let root = TreeRoot::Disk(*changes);
    walk_tree(source, TreeId::IndexChanges, &root, &mut written.places)?;
    let mut entries = Entries::default();
    let mut cursor = Cursor::at_or_after(Tree { source, id: TreeId::IndexChanges }, &root, b"")?;
    while let (Some(key), Some(value)) = (cursor.key(), cursor.value()?) {
        let Some((run, key)) = key.split_first() else {
            return Err(source.corrupt(changes.page, "bytes of a key of the changes", 1, 0));
        };
        written.runs = run.saturating_add(1);
        entries.push(key, &value);
        cursor.next()?;
    }
    let mut restored = Restored { root: index, changes: Some(written), ..Restored::default() };
    let mut edit = Edit {
        source,
        id: TreeId::Index,
        batch: 0,
        garbage: &mut restored.garbage,
        dirty_bytes: &mut restored.dirty_bytes,
    };
    for (key, value) in sorted(&[entries]) {
        edit.insert(&mut restored.root, key, value)?;
    }
    Ok(restored)
}
