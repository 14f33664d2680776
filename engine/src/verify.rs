//! Verifies a store's file offline, and finds out what depends on each damaged place.
//!
//! It chooses the checkpoint as opening does, and scrubs it. If the scrub finds nothing, the integrity check follows.
//! It never writes, and works on files that cannot be opened as a store. The number of listed faults is bounded.

use std::cmp::Reverse;

use trilith_disk::Open;

use crate::checkpoint::open::{load, read_bitmaps, read_meta};
use crate::error::StoreError;
use crate::file::dictionaries::read_copy;
use crate::file::meta::{DictionaryRef, Meta, UNSWEPT_REPAIRS};
use crate::file::source::Source;
use crate::file::space::{REGION_PAGES, Space};
use crate::legacy;
use crate::mvcc::current_revisions;
use crate::mvcc_state::CURRENT_REVISION;
use crate::options::Options;
use crate::page::order::Order;
use crate::scrub::{KeySpan, scrub_tree};
use crate::tree::check::{check_pages, list_pages, walk_tree};
use crate::tree::search::{Tree, TreeRoot};
use crate::tree_id::TreeId;

const FAULTS_MAX: usize = 1000;
/// The lost keys that a fault names. The others are only counted.
const NAMED_KEYS_MAX: usize = 100;

/// The part of the file that a fault is in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FilePart {
    /// One of the two meta pages.
    Meta,
    /// A page without which the checkpoint with this number cannot be opened.
    Checkpoint(u64),
    /// A free-space bitmap, which opening rebuilds.
    Bitmap,
    /// One of the two copies of a dictionary.
    Dictionary,
    /// The bitmaps have valid checksums, but contradict the trees.
    Allocation,
    /// Entries of a tree. For the index, the span consists of user keys, and includes its end.
    Tree(TreeId, KeySpan),
}

/// A damaged place.
#[derive(Debug)]
pub struct Fault {
    /// What is stored there.
    pub part: FilePart,
    /// The page, or the first page of an extent.
    pub page: Option<u64>,
    /// The error text.
    pub problem: String,
    /// The number of user keys whose current value is stored there.
    pub lost_key_count: u64,
    /// The first of those keys.
    pub lost_keys: Vec<Vec<u8>>,
}

/// The result of [`verify`]. The numbers describe the checkpoint that opens, or else the newest one.
#[derive(Debug, Default)]
pub struct Verification {
    /// Whether any checkpoint can be opened.
    pub opens: bool,
    /// Raft index and term of the last applied entry. None without a valid meta page.
    pub applied: Option<(u64, u64)>,
    /// The current revision.
    pub revision: u64,
    /// The number of members in the cluster.
    pub members: u64,
    /// The bytes of all pages and extents that were read.
    pub bytes: u64,
    /// The damaged places.
    pub faults: Vec<Fault>,
    /// The number of further damaged places.
    pub unlisted: u64,
    /// Whether damage to the index prevented a complete search for lost keys.
    pub lost_keys_unknown: bool,
}

/// Verifies a file that no process writes to. `progress` is called with the bytes read so far. Errors: Io,
/// Unsupported. Damage is a result, not an error.
pub fn verify(options: &Options, progress: &mut dyn FnMut(u64)) -> Result<Verification, StoreError> {
    let io = |source| StoreError::Io { path: options.path.clone(), action: "open", source };
    let source = Source::new(options, options.disk.open(&options.path, Open::ReadOnly).map_err(io)?)?;
    let mut result = Verification::default();
    let mut metas = Vec::new();
    for slot in [0, 1] {
        metas.extend(result.attempt(FilePart::Meta, read_meta(&source, slot))?.map(|meta| (slot, meta)));
    }
    metas.sort_by_key(|(_, meta)| Reverse(meta.checkpoint));

    for (slot, meta) in &metas {
        let loaded = load(&source, *slot, meta);
        // The dictionaries must stay in memory while values are read.
        if let Some((space, index, _dictionaries)) =
            result.attempt(FilePart::Checkpoint(meta.checkpoint), loaded)?
        {
            result.opens = true;
            result.scrub(&source, meta, progress);
            match result.faults.iter().any(|fault| matches!(fault.part, FilePart::Tree(..))) {
                true => result.find_lost_keys(&source, meta, &index.root),
                false => result.check(&source, meta, &space)?,
            }
            return Ok(result);
        }
    }

    if let Some((_, newest)) = metas.first() {
        result.scrub(&source, newest, progress);
        result.lost_keys_unknown = true;
    }
    Ok(result)
}

impl Verification {
    fn add(&mut self, part: FilePart, page: Option<u64>, problem: String) {
        match self.faults.len() < FAULTS_MAX {
            true => self.faults.push(Fault { part, page, problem, lost_key_count: 0, lost_keys: Vec::new() }),
            false => self.unlisted += 1,
        }
    }

    /// Records the error of a step if it means damage.
    fn attempt<T>(&mut self, part: FilePart, step: Result<T, StoreError>) -> Result<Option<T>, StoreError> {
        match step {
            Ok(value) => Ok(Some(value)),
            Err(error @ (StoreError::Io { .. } | StoreError::Unsupported { .. })) => Err(error),
            Err(error) => {
                self.add(part, error.damaged_page(), error.to_string());
                Ok(None)
            }
        }
    }

    fn scrub(&mut self, source: &Source, meta: &Meta, progress: &mut dyn FnMut(u64)) {
        self.applied = Some(meta.applied);
        self.revision = meta.counters[CURRENT_REVISION].max(1);
        self.members = meta.roots[TreeId::Members as usize].map_or(0, |link| link.sums.count);

        if let Err(page) = read_bitmaps(source, meta) {
            let problem = match page {
                Some(page) => format!("the free-space bitmap of region {} is invalid", page / REGION_PAGES),
                None => "a free-space bitmap belongs to another checkpoint; the disk may have lost a write"
                    .to_owned(),
            };
            self.add(FilePart::Bitmap, page, problem);
        }
        for dictionary in &meta.dictionaries {
            for extent in dictionary.extents() {
                self.bytes += extent.bytes();
                if let Err(error) = read_copy(source, dictionary, extent.page) {
                    self.add(FilePart::Dictionary, Some(extent.page), error.to_string());
                }
            }
        }

        for (id, root) in meta.stored_roots() {
            let stem = |key: Vec<u8>| Order::of(id).stem(&key).to_vec();
            self.bytes +=
                scrub_tree(Tree::new(source, id), &TreeRoot::Disk(root), &mut |page, span, error, _| {
                    let span = match id == TreeId::Index && !meta.is_legacy() {
                        true => span.user_keys(),
                        false => KeySpan { from: span.from.map(stem), to: span.to.map(stem) },
                    };
                    self.add(FilePart::Tree(id, span), Some(page), error.to_string());
                });
            progress(self.bytes);
        }
    }

    /// Finds what checksums cannot: wrong sums and order, and pages that are leaked or used twice.
    fn check(&mut self, source: &Source, meta: &Meta, space: &Space) -> Result<(), StoreError> {
        let mut extents: Vec<_> = meta.dictionaries.iter().flat_map(DictionaryRef::extents).collect();
        let mut complete = true;
        for (id, root) in meta.stored_roots() {
            // An older index has other sums, which its conversion does not use.
            let walked = match id == TreeId::Index && meta.is_legacy() {
                true => list_pages(source, id, &root, &mut extents),
                false => walk_tree(source, id, &TreeRoot::Disk(root), &mut extents),
            };
            complete &= self.attempt(FilePart::Tree(id, KeySpan::default()), walked)?.is_some();
        }

        self.lost_keys_unknown = !complete;
        if complete && meta.counters[UNSWEPT_REPAIRS] > 0 {
            // The member will free the pages that a repair has leaked.
            let mut leaked = space.in_use();
            // An unreadable page list is reported below.
            let runs = source.runs_of_all(&extents).unwrap_or_default();
            runs.into_iter().for_each(|run| leaked.remove(run));
            extents.extend(leaked.data_pages());
        }
        if complete {
            self.attempt(FilePart::Allocation, check_pages(source, space, &extents))?;
        }
        Ok(())
    }

    fn find_lost_keys(&mut self, source: &Source, meta: &Meta, index: &TreeRoot) {
        let scan = if meta.is_legacy() { legacy::index::current_revisions } else { current_revisions };
        let scanned = scan(source, index, &mut |key: &[u8], revision: &[u8]| {
            let holds = |fault: &&mut Fault| match &fault.part {
                FilePart::Tree(TreeId::Key, span) => span.contains(Order::Bytes, revision),
                _ => false,
            };
            if let Some(fault) = self.faults.iter_mut().find(holds) {
                fault.lost_key_count += 1;
                if fault.lost_keys.len() < NAMED_KEYS_MAX {
                    fault.lost_keys.push(key.to_vec());
                }
            }
        });
        self.lost_keys_unknown = scanned.is_err();
    }
}
