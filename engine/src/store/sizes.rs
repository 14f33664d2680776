//! The sizes that a user sees.
//!
//! - The *content* (`dbSizeInUse`) is what the entries take here or in the smallest bbolt file, whichever is less.
//! - The *quota* counts the content, but a change only once a checkpoint has shown how well it compresses.
//! - The *reported size* (`dbSize`) is the content, plus the space that removed content has left in the file.
//!
//! None is more than etcd's database would have reached with the same requests. The content does not depend on free
//! pages, on pages that exist twice, or on how fast compactions run here.

use std::collections::VecDeque;

use super::Store;
use super::checkpoints::Checkpoints;
use crate::checkpoint::index_size::IndexSize;
use crate::file::space::Space;
use crate::page::PAGE;

/// Two meta pages, the list of free pages and the root of a bbolt file.
const BOLT_EMPTY_BYTES: u64 = 4 * PAGE as u64;
/// Free space that the reported size omits. Even a small store that was just defragmented has some.
const UNREPORTED_FREE_BYTES: u64 = 256 << 10;
/// A compaction that this many others have followed is stuck, and no longer lowers the content size.
const PENDING_COMPACTIONS_MAX: usize = 64;

/// The inserts into etcd's buckets since the store was opened, in bytes of a bbolt file, as of four states.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Inserted {
    pub(super) current: u64,
    pub(super) published: u64,
    frozen: u64,
    durable: u64,
}

/// A compaction that is not yet fully checkpointed.
#[derive(Debug, Clone, Copy)]
struct PendingCompaction {
    revision: i64,
    /// [`Inserted::current`] at its request.
    inserted: u64,
    /// The batch that finished its removals.
    finished_in: Option<u64>,
}

#[derive(Debug, Default, Clone)]
pub(crate) struct Sizes {
    pub(super) high_water: u64,
    pub(super) used_pages: u64,
    /// What the index takes in the file. None while damage prevents the measurement.
    pub(super) index: Option<IndexSize>,
    /// The used pages of the newest checkpoint, without spare ones and without dictionaries: a defragmentation has old
    /// and new ones at once.
    stored_bytes: u64,
    /// The same without the growth that a defragmentation has caused, by compressing some values worse.
    counted_bytes: u64,
    /// The reported size before the newest checkpoint.
    reported_bytes: u64,
    pub(super) inserted: Inserted,
    /// Oldest first.
    compactions: VecDeque<PendingCompaction>,
    /// What compactions have made dirty since the last checkpoint began.
    pub(crate) compaction_dirty_bytes: u64,
    /// What they have made dirty before that, and no checkpoint has made durable.
    pub(super) compaction_frozen_bytes: u64,
}

impl Sizes {
    pub(super) fn new(checkpoints: &Checkpoints) -> Sizes {
        let mut sizes = Sizes { reported_bytes: u64::MAX, ..Sizes::default() };
        sizes.finish_checkpoint(0, checkpoints, false);
        sizes
    }

    pub(super) fn measure_file(&mut self, space: &Space) {
        self.high_water = space.high_water();
        self.used_pages = space.used_pages();
    }

    pub(super) fn begin_checkpoint(&mut self) {
        self.inserted.frozen = self.inserted.published;
        self.compaction_frozen_bytes += std::mem::take(&mut self.compaction_dirty_bytes);
    }

    /// Records the durable checkpoint of a batch.
    pub(super) fn finish_checkpoint(
        &mut self,
        batch: u64,
        checkpoints: &Checkpoints,
        is_defragmenting: bool,
    ) {
        self.measure_file(checkpoints.space());
        let dictionary_pages =
            checkpoints.durable.dictionaries.extents().map(|extent| u64::from(extent.pages)).sum();
        let stored = self
            .used_pages
            .saturating_sub(dictionary_pages)
            .saturating_sub(checkpoints.durable.spare_pages())
            * PAGE as u64;
        let growth_max =
            if is_defragmenting { self.inserted.frozen - self.inserted.durable } else { u64::MAX };
        let growth = stored.saturating_sub(self.stored_bytes).min(growth_max);
        (self.stored_bytes, self.counted_bytes) = (stored, stored.min(self.counted_bytes + growth));

        self.inserted.durable = self.inserted.frozen;
        self.compaction_frozen_bytes = 0;
        self.compactions.retain(|pending| pending.finished_in.is_none_or(|finished| finished > batch));
    }

    /// Whether a compaction has finished since the newest checkpoint began.
    pub(super) fn has_unwritten_compaction(&self) -> bool {
        self.compactions.front().is_some_and(|oldest| oldest.finished_in.is_some())
    }

    pub(crate) fn request_compaction(&mut self, revision: i64) {
        if self.compactions.len() == PENDING_COMPACTIONS_MAX {
            self.compactions.pop_front();
        }
        let inserted = self.inserted.current;
        self.compactions.push_back(PendingCompaction { revision, inserted, finished_in: None });
    }

    pub(crate) fn finish_compaction(&mut self, revision: i64, batch: u64) {
        for pending in self.compactions.iter_mut().filter(|pending| pending.revision <= revision) {
            pending.finished_in.get_or_insert(batch);
        }
    }
}

fn bolt_file_bytes(entry_bytes: u64) -> u64 {
    BOLT_EMPTY_BYTES + entry_bytes.next_multiple_of(PAGE as u64)
}

impl Store {
    /// The minimum size of a bbolt file with the same content. Entries removed since the last checkpoint still count.
    pub fn bolt_size_bytes(&self) -> u64 {
        bolt_file_bytes(self.checkpoints.durable.bolt_bytes + self.unwritten_insert_bytes())
    }

    /// The inserts that no checkpoint has, in bytes of a bbolt file.
    pub(crate) fn unwritten_insert_bytes(&self) -> u64 {
        self.sizes.inserted.current - self.sizes.inserted.durable
    }

    /// The size of the content, here or in the smallest bbolt file, whichever is less.
    pub fn content_bytes(&self) -> u64 {
        let sizes = &self.sizes;
        // Inserts may have replaced each other, and dirty nodes may only be moving.
        let unwritten = self.unwritten_insert_bytes().min(self.dirty_bytes() as u64);
        let entries = self.checkpoints.durable.bolt_bytes + unwritten;

        // etcd may have finished the compactions that are pending here, and reused their space. But it had room for
        // the entries before the oldest of them, and has those after the newest.
        let since = |pending: &PendingCompaction| {
            sizes.inserted.current.saturating_sub(pending.inserted).min(entries)
        };
        let before_oldest = entries - sizes.compactions.front().map_or(0, since);
        let after_newest = sizes.compactions.back().map_or(0, since);

        bolt_file_bytes(before_oldest.max(after_newest)).min(sizes.counted_bytes + unwritten)
    }

    /// [`Store::content_bytes`], as far as checkpoints have written it. Unwritten changes are not compressed yet, so a
    /// member that catches up would otherwise count more than its peers.
    pub fn quota_bytes(&self) -> u64 {
        self.content_bytes().min(self.sizes.counted_bytes)
    }

    /// The revisions of the compactions that are under way, or whose result no checkpoint has yet. Oldest first.
    pub fn pending_compactions(&self) -> impl Iterator<Item = i64> {
        self.sizes.compactions.iter().map(|pending| pending.revision)
    }

    /// Whether background work may still lower [`Store::quota_bytes`]: a compaction, or a better compression.
    pub fn is_size_provisional(&self) -> bool {
        !self.sizes.compactions.is_empty()
            || self.shrinker.dictionaries.awaits_training(&self.state)
            || self.shrinker.passes.is_requested()
    }

    /// Whether a compaction at the current revision has had to keep the tombstones of that revision. No compaction
    /// can remove them until there is a later one.
    pub fn keeps_tombstones(&self) -> bool {
        let has_deleted_keys =
            self.checkpoints.durable.index().is_some_and(|root| root.sums.count > root.sums.live as u64);
        has_deleted_keys
            && self.sizes.compactions.is_empty()
            && self.view().revision() == self.view().compact_revision()
    }

    /// [`Store::content_bytes`], plus the space that removed content has left in the file.
    pub fn reported_bytes(&self) -> u64 {
        let content = self.content_bytes();
        let free = self.size_bytes().saturating_sub(self.size_in_use_bytes() + UNREPORTED_FREE_BYTES);
        // Tools decide by this size whether a defragmentation is due.
        let withheld = self.state.source.withheld_bytes();
        self.sizes.reported_bytes.clamp(content, content + free).max(content + withheld)
    }

    /// Must precede a checkpoint's changes to the sizes.
    pub(super) fn remember_reported_size(&mut self) {
        self.sizes.reported_bytes = self.reported_bytes();
    }
}
