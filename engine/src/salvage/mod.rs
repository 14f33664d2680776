//! Copies what is intact of a checkpoint in a damaged file to a new store, and says what is not.
//!
//! It never writes to the file. Entries go through temporary stores, so memory holds their caches, and some bytes for
//! each page of a damaged tree.

mod candidates;
mod history;
mod pages;
mod walk;

use std::cmp::Reverse;
use std::collections::BTreeSet;

use trilith_disk::Open;

use self::candidates::{Candidates, LOGGED_PUTS_MAX};
use self::history::History;
use self::pages::Pages;
use crate::checkpoint::open::read_meta;
use crate::error::StoreError;
use crate::file::meta::{FORMAT_MIN, Meta};
use crate::file::source::Source;
use crate::file::spare_meta;
use crate::load::sort::Sorter;
use crate::mvcc::reconstruct::main_revision;
use crate::mvcc::{BUCKETS, scheduled_compaction, version_of};
use crate::mvcc_state::{COMPACT_REVISION, CURRENT_REVISION};
use crate::options::Options;
use crate::page::order::Order;
use crate::page::{Link, PageView, Sums};
use crate::root::Root;
use crate::scrub::KeySpan;
use crate::store::Store;
use crate::tree_id::TreeId;

/// Passes the values that log entries up to the checkpoint tried to put under a key, newest first, until the receiver
/// returns false.
pub type LoggedValues<'a> = &'a dyn Fn(&[u8], &mut dyn FnMut(&[u8]) -> bool) -> Result<(), StoreError>;
/// Receives each key that is lost, and each known one in a lost range. An unknown key whose last known value is
/// lost too is first reported as [`KeyState::ValueLost`].
pub type ReportKey<'a> = &'a mut dyn FnMut(&[u8], KeyState) -> Result<(), StoreError>;

/// Entries for a temporary store, in any order. Inserting them at once would rewrite its tree at each checkpoint.
#[derive(Debug)]
pub struct UnsortedEntries {
    tree: TreeId,
    sorter: Sorter,
}

impl UnsortedEntries {
    /// Keeps its files beside that store.
    pub fn new(store: &Store, tree: TreeId) -> UnsortedEntries {
        UnsortedEntries { tree, sorter: history::sorter_beside(store, Order::of(tree)) }
    }

    /// Adds an entry. Of those with equal keys, any one remains. Errors: Io.
    pub fn push(&mut self, key: &[u8], value: &[u8]) -> Result<(), StoreError> {
        self.sorter.push(key, value)
    }

    /// Inserts all entries in key order. Errors: those of the store.
    pub fn insert_into(self, store: &mut Store) -> Result<(), StoreError> {
        self.sorter.drain(|key, value| store.insert_blocking(self.tree, key, value))
    }
}

/// How much of a key's current state in a salvaged store is proven.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyState {
    /// All of it.
    Known,
    /// All but its revisions and version.
    Renumbered,
    /// All but its value. The store has a placeholder.
    ValueLost,
    /// Nothing, not even that it exists.
    Unknown,
}

/// What the copy of a checkpoint lacks, besides the reported keys.
#[derive(Debug, Default)]
pub struct Gaps {
    /// Whether any revision is lost. The history then has placeholders, and the caller must compact it.
    pub has_lost_history: bool,
    /// Ranges of user keys, in which every key that was not reported is [`KeyState::Unknown`].
    pub ranges: Vec<KeySpan>,
    /// The other buckets that have lost entries.
    pub trees: Vec<TreeId>,
    /// Without a meta page: the last revision below the root that a scan has found. Later changes may be missing.
    pub guessed_revision: Option<i64>,
}

/// A store's file that need not open.
#[derive(Debug)]
pub struct DamagedFile {
    pages: Pages,
    has_meta_page: bool,
    /// See [`DamagedFile::offer_history`].
    proven: Option<Root>,
}

impl DamagedFile {
    /// Opens a file that no process writes to. Errors: Io, Unsupported.
    pub fn open(options: &Options) -> Result<DamagedFile, StoreError> {
        let io = |source| StoreError::Io { path: options.path.clone(), action: "open", source };
        let source = Source::new(options, options.disk.open(&options.path, Open::ReadOnly).map_err(io)?)?;
        let mut metas = Vec::new();
        for slot in [0, 1] {
            match read_meta(&source, slot) {
                Err(error) if error.damaged_page().is_none() => return Err(error),
                read => metas.extend(read.ok()),
            }
        }

        let has_meta_page = !metas.is_empty();
        // A lost write can expose the spare of a deleted store. The log reaches back to either meta page.
        if !has_meta_page {
            metas.extend(spare_meta::find(&source));
        }
        metas.sort_by_key(|meta| Reverse(meta.checkpoint));
        metas.dedup_by_key(|meta| (meta.applied, meta.roots, meta.delta));
        Ok(DamagedFile { pages: Pages::new(source, metas, has_meta_page), has_meta_page, proven: None })
    }

    /// The applied index and the revision of each checkpoint, newest first. If both meta pages are lost, a None
    /// follows. It stands for the newest pages that a scan finds, which need not be complete or current.
    pub fn checkpoints(&self) -> Vec<Option<(u64, i64)>> {
        let position = |meta: &Meta| Some((meta.applied.0, meta.counters[CURRENT_REVISION].max(1) as i64));
        self.pages.metas.iter().map(position).chain((!self.has_meta_page).then_some(None)).collect()
    }

    /// Offers a history whose revisions after `redone_after` were made again from the log. Returns whether the sums of
    /// the newest checkpoint prove it. Copies of that checkpoint then use it. Errors: those of `root` and `logged`.
    pub fn offer_history(
        &mut self,
        root: Root,
        redone_after: i64,
        logged: LoggedValues<'_>,
    ) -> Result<bool, StoreError> {
        let expected = self.pages.metas.first().and_then(|meta| meta.roots[TreeId::Key as usize]);
        let view = root.view();
        if expected.map(|link| link.sums) != Some(view.sums(TreeId::Key, None, None)?) {
            return Ok(false);
        }

        let mut redone_keys = BTreeSet::new();
        let mut cursor = view.seek(TreeId::Key, &redone_after.saturating_add(1).to_be_bytes())?;
        while let (Some(revision), Some(pair)) = (cursor.key(), cursor.value()?) {
            redone_keys.extend(version_of(revision, &pair).ok().map(|(key, _)| key.to_vec()));
            cursor.next()?;
        }
        drop(cursor);

        for key in redone_keys {
            let mut candidates = Candidates::default();
            let mut tried = 0;
            logged(&key, &mut |value| {
                candidates.add(value);
                tried += 1;
                tried < LOGGED_PUTS_MAX
            })?;
            if candidates.are_ambiguous {
                return Ok(false);
            }
        }
        self.proven = Some(root);
        Ok(true)
    }

    /// Copies the n-th of the [`DamagedFile::checkpoints`] to `out`. That store and `work` must be empty.
    /// A higher number stands for the newest pages that a scan finds.
    /// Errors: Io for these two; Inconsistent. Damage is a result, not an error.
    pub fn copy(
        &self,
        n: usize,
        (out, work): (&mut Store, Store),
        logged: LoggedValues<'_>,
        report: ReportKey<'_>,
    ) -> Result<Gaps, StoreError> {
        let (pages, is_guessed) = (&self.pages, n >= self.pages.metas.len());
        let meta = &pages.metas.get(n).cloned().unwrap_or_else(|| self.guess_meta());
        out.set_applied(meta.applied.0, meta.applied.1);
        for slot in [CURRENT_REVISION, COMPACT_REVISION] {
            out.set_counter(slot, meta.counters[slot]);
        }
        if meta.counters[COMPACT_REVISION] > 0 {
            let (name, marker) = scheduled_compaction(out.view().compact_revision());
            out.insert(TreeId::Meta, name, &marker)?;
        }

        let mut trees = Vec::new();
        for (_, tree) in BUCKETS.into_iter().filter(|(_, tree)| *tree != TreeId::Key) {
            let gaps = walk::walk(pages, meta, tree, &mut |key, value| {
                value.map_or(Ok(()), |value| out.insert_blocking(tree, key, value))
            })?;
            trees.extend((!gaps.is_empty()).then_some(tree));
        }

        let proven = self.proven.as_ref().filter(|_| n == 0);
        let gaps = History { pages, meta, is_guessed, proven, out, work, logged }.rebuild(report)?;
        if is_guessed {
            let newest = out.view().last(TreeId::Key)?.key().and_then(|key| main_revision(TreeId::Key, key));
            out.set_counter(CURRENT_REVISION, newest.unwrap_or(0) as u64);
        }
        Ok(Gaps { trees, ..gaps })
    }

    /// Takes the newest branches of history and index for their roots. The other trees may have been emptied since
    /// their newest page, so they count as lost.
    fn guess_meta(&self) -> Meta {
        let lost = Link { sums: Sums { count: u64::MAX, ..Sums::default() }, ..Link::default() };
        let mut meta = Meta::empty(walk::GUESSED_CHECKPOINT);
        if let Some(newest) = self.pages.metas.first().filter(|_| self.has_meta_page) {
            meta.writers = newest.writers.clone();
        }

        let [history, index, delta] = [TreeId::Key, TreeId::Index, TreeId::IndexDelta].map(|tree| {
            let pages = self.pages.scan(tree).map(|(link, bytes)| {
                (PageView(&bytes).generation(), PageView(&bytes).level(), Link { sums: lost.sums, ..link })
            });
            let newest = pages.filter(|page| page.1 > 0).max_by_key(|page| (page.0, page.1));
            newest.map(|(generation, _, link)| (generation, link)).unzip()
        });
        (meta.roots[TreeId::Key as usize], meta.roots[TreeId::Index as usize]) = (history.1, index.1);
        let branch = index.1.or(history.1).and_then(|root| self.pages.read(&root));
        if branch.is_some_and(|branch| !PageView(&branch).has_complete_links())
            || self.pages.metas.iter().any(Meta::is_legacy)
        {
            meta.format = FORMAT_MIN;
        }
        meta.delta = delta.1.filter(|_| delta.0 > index.0);

        for tree in [TreeId::AuthUsers, TreeId::AuthRoles] {
            meta.roots[tree as usize] = self.pages.scan(tree).next().map(|_| lost);
        }
        for tree in [TreeId::Auth, TreeId::Lease] {
            meta.roots[tree as usize] = Some(lost);
        }
        meta
    }
}
