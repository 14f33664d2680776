//! The migration: adds lengths to the index entries that lack them, and sizes to the links above them.
//!
//! Such entries come from a store of format 2, or from a repair. Every link above one has unknown sizes, so a scan
//! finds them without a cursor, and a crash only undoes the pieces that no checkpoint has written. A
//! [`MigrationScan`] looks up the lengths in the history of a published root, on any thread. They never change, so the
//! writer can store them later, in small steps.
//!
//! The migration changes no entry's content, and so no hash, no snapshot and no message of a repair.

use std::sync::Arc;

use super::codec::{self, Live, RevisionKey, inconsistent};
use super::read::parse_index_key;
use crate::error::StoreError;
use crate::mvcc_state::Revision;
use crate::mvcc_state::migration::{Migration, MigrationPiece};
use crate::page::Location;
use crate::root::{State, View};
use crate::store::Store;
use crate::tree::lengths::{self, Lengths};
use crate::tree::node::NodeRef;
use crate::tree::search::{Tree, TreeRoot};
use crate::tree::sums;
use crate::tree_id::TreeId;

/// A piece ends with the leaf that gives it this many entries, or this many bytes of keys.
const PIECE_ENTRIES: usize = if cfg!(test) { 200 } else { 8 << 10 };
const PIECE_BYTES: usize = 1 << 20;

/// Finds the next entries of the index that lack lengths.
#[derive(Debug)]
pub struct MigrationScan(Arc<State>);

impl MigrationScan {
    /// Blocks, so it must not run on the writer's thread. Errors: Io, Corrupt, Inconsistent.
    pub fn run(self) -> Result<MigrationPiece, StoreError> {
        let view = self.0.view().scanning();
        let (tree, root) = view.tree(TreeId::Index);
        let mut scan = Scan { view, tree, entries: Vec::new(), bytes: 0 };
        if let Some(top) = tree.top(root)?
            && !sums::sizes_of(&top).is_known()
        {
            scan.node(&top)?;
        }
        Ok(MigrationPiece(scan.entries))
    }
}

struct Scan<'a> {
    view: View<'a>,
    tree: Tree<'a>,
    entries: Vec<(Vec<u8>, Lengths)>,
    bytes: usize,
}

impl<'a> Scan<'a> {
    /// Collects the leaves below the links that have no sizes, and at least one.
    fn node(&mut self, node: &NodeRef<'a>) -> Result<(), StoreError> {
        let page = node.page();
        if page.is_leaf() {
            return self.leaf(node);
        }

        let before = self.entries.len();
        for i in 0..page.count() {
            let is_known = match page.child(i) {
                Location::Disk(link) => link.sums.sizes.is_known(),
                Location::Memory(_) => {
                    page.has_sizes(i) && sums::sizes_of(&self.tree.child(node, i)?).is_known()
                }
            };
            if !is_known {
                self.tree.before_child(node, i);
                self.node(&self.tree.child(node, i)?)?;
            }
            if self.entries.len() >= PIECE_ENTRIES || self.bytes >= PIECE_BYTES {
                break;
            }
        }

        // Only the link to this branch lacks sizes. The writer adds them on the way to any entry below it.
        if self.entries.len() == before { self.node(&self.tree.child(node, 0)?) } else { Ok(()) }
    }

    fn leaf(&mut self, leaf: &NodeRef<'a>) -> Result<(), StoreError> {
        // The length of the put before the current entry. The kind of an entry says whether it is of the same key.
        let first = self.tree.key(leaf, 0)?;
        let key = parse_index_key(&first)?.0;
        let mut previous = match self.view.newest_before(key.len(), &first)? {
            Some((revision, Some(live))) => self.view.value_len_of(key, revision, &live)?,
            _ => 0,
        };

        for i in 0..leaf.page().count() {
            let (entry, stored) = (self.tree.key(leaf, i)?, self.tree.value(leaf, i)?);
            let (key, revision) = parse_index_key(&entry)?;
            let live =
                Live::parse(&stored).ok_or_else(|| inconsistent(TreeId::Index, "malformed value", &entry))?;
            let value = live.map_or(Ok(0), |live| self.view.value_len_of(key, revision, &live))?;

            let replaced = if sums::follows_put(&stored) { previous } else { 0 };
            self.entries.push((entry.to_vec(), Lengths { value, previous: Some(replaced) }));
            self.bytes += entry.len();
            previous = value;
        }
        Ok(())
    }
}

impl View<'_> {
    /// The length of a put's value: from the index if it is there, otherwise from the length of the stored pair. 0 if
    /// a running compaction has removed that pair.
    pub(super) fn value_len_of(
        &self,
        key: &[u8],
        revision: Revision,
        live: &Live,
    ) -> Result<u32, StoreError> {
        if let Some(len) = live.value_len {
            return Ok(len);
        }
        let pair_len = self.value_len(TreeId::Key, &RevisionKey::new(revision, false))?;
        Ok(pair_len.map_or(0, |pair_len| codec::value_len_in(pair_len, key.len(), revision.main, live)))
    }
}

impl Store {
    /// Creates a scan, if the index may lack lengths. Its result goes to [`Store::finish_migration_scan`].
    pub fn begin_migration_scan(&mut self) -> Option<MigrationScan> {
        let Migration::ScanDue = self.mvcc.migration else { return None };
        let has_index = !matches!(self.state.trees[TreeId::Index as usize], TreeRoot::Empty);
        self.mvcc.migration =
            if has_index { Migration::Scanning { is_outdated: false } } else { Migration::Idle };
        has_index.then(|| MigrationScan(self.published()))
    }

    /// Takes the result of a scan. Ignores one that a replaced store has begun.
    pub fn finish_migration_scan(&mut self, piece: Result<MigrationPiece, StoreError>) {
        let Migration::Scanning { is_outdated } = self.mvcc.migration else { return };
        self.mvcc.migration = match piece.inspect_err(warn_of_pause) {
            Ok(MigrationPiece(entries)) if !entries.is_empty() => Migration::Applying(entries.into_iter()),
            _ if is_outdated => Migration::ScanDue,
            _ => Migration::Idle,
        };
    }

    /// Whether the migration has ended, or waits for a repair.
    pub fn migration_is_idle(&self) -> bool {
        matches!(self.mvcc.migration, Migration::Idle)
    }

    /// Whether [`Store::migrate_step`] has something to do, and memory for it.
    pub fn migration_has_work(&self) -> bool {
        matches!(self.mvcc.migration, Migration::Applying(_))
            && !self.checkpoint_due()
            && self.memory_since_checkpoint().is_none_or(|bytes| bytes < self.dirty.limit / 2)
    }

    /// Migrates up to this many entries, and publishes them. The store must have no unpublished changes.
    /// Errors: Stopped. A read error only pauses the migration.
    pub fn migrate_step(&mut self, entries: usize) -> Result<(), StoreError> {
        for _ in 0..entries {
            let Some((entry, lengths)) = self.mvcc.migration.next_entry() else { break };
            if let Err(error) = self.migrate(&entry, lengths) {
                self.rollback()?;
                warn_of_pause(&error);
                self.mvcc.migration = Migration::Idle;
            }
        }
        self.publish();
        Ok(())
    }

    fn migrate(&mut self, entry: &[u8], lengths: Lengths) -> Result<(), StoreError> {
        // A compaction may have removed the entry since the scan, or changed its kind.
        let Some(mut value) = self.view().get(TreeId::Index, entry)?.map(|value| value.to_vec()) else {
            return Ok(());
        };
        if lengths::split(&value).1.is_none_or(|stored| stored.previous.is_none()) {
            lengths.set_in(&mut value);
            self.insert(TreeId::Index, entry, &value)?;
        }

        let (mut edit, root) = self.edit(TreeId::Index);
        edit.add_sizes(root, entry)
    }
}

fn warn_of_pause(error: &StoreError) {
    log::warn!("cannot add value lengths to the index; trying again after a repair or a restart: {error}");
}
