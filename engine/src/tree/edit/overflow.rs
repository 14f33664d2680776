//! Maintains the overflow extents of a node while it is edited.
//!
//! An extent belongs to one node. If it becomes sparse, or a split would leave references to it on both sides, its
//! live values are loaded into memory and the extent is freed. The next checkpoint rewrites them. So the file needs
//! no reference counts, and apart from its last page, an extent never has more dead bytes than live ones.
//!
//! An error leaves the node unchanged.

use std::sync::Arc;

use super::Edit;
use crate::error::StoreError;
use crate::file::access::ReadMode;
use crate::file::window::Window;
use crate::page::extent::{CellPart, Extent, Usage, add_usage};
use crate::tree::blob::Blob;
use crate::tree::node::{Node, NodeRef};

/// An extent of up to this many pages is rewritten together with new values, if more than an eighth of it is empty.
/// Otherwise a leaf that gets one large value per checkpoint would own an extent for each.
pub(crate) const SMALL_EXTENT_PAGES: u32 = 4;
/// The most small extents that one insert loads.
const GATHERED_EXTENTS_MAX: usize = 4;

impl Edit<'_> {
    /// Loads the large keys and values in the `wanted` extents into memory, and frees the extents. The node must
    /// belong to the current batch. Errors: Io, Corrupt.
    /// `wanted` also gets the index of the cell. An extent stays while a cell refers to it.
    pub(crate) fn load_large(
        &mut self,
        node: &mut Node,
        wanted: impl Fn(usize, Extent) -> bool,
    ) -> Result<(), StoreError> {
        let (tree, mut window) = (self.tree().with_mode(ReadMode::SinglePass), Window::default());
        let mut loaded: Vec<(usize, CellPart, Extent, Arc<Blob>)> = Vec::new();
        for (i, part, large) in node.page().large_refs().filter(|(i, _, large)| wanted(*i, large.extent)) {
            // If no job has loaded the extent, the writer waits for one read instead of one per value.
            if loaded.last().is_none_or(|(_, _, extent, _)| *extent != large.extent) {
                tree.access().read_extent_ahead(&large, 0);
            }
            let read = tree.access().stored_in_run(&large, &mut window).and_then(|stored| {
                Ok(Blob::moved(&stored, large, self.source.dictionary_of(&large)?, self.source.memory()))
            });
            loaded.push((
                i,
                part,
                large.extent,
                tree.record_damage(read, || NodeRef::Dirty(node).page_hint(i))?,
            ));
        }

        let mut extents = Vec::new();
        for (i, part, extent, blob) in loaded {
            *self.dirty_bytes += blob.held_bytes();
            node.set_blob(i, part, blob);
            extents.push(extent);
        }
        self.free_unused(node, &mut extents);
        Ok(())
    }

    /// Frees the listed extents that the node no longer refers to. The others stay in the list, without duplicates.
    pub(crate) fn free_unused(&mut self, node: &Node, extents: &mut Vec<Extent>) {
        if extents.is_empty() {
            return;
        }
        extents.sort_unstable();
        extents.dedup();
        let usages = node.page().usages();
        extents.retain(|extent| {
            let needed = usages.iter().any(|usage| usage.extent == *extent);
            if !needed {
                self.freed().push(*extent);
            }
            needed
        });
    }

    /// After cells that referred to these extents were removed, frees the extents that are unused or sparse.
    pub(crate) fn free_sparse(&mut self, node: &mut Node, mut extents: Vec<Extent>) {
        self.free_unused(node, &mut extents);
        if extents.is_empty() {
            return;
        }
        let mut usages = node.page().usages();
        usages.retain(|usage| extents.contains(&usage.extent) && usage.extent.is_sparse(usage.live));
        self.try_load(node, &usages);
    }

    /// Loads small, partly empty extents, so that the next checkpoint packs their values together with a new one.
    pub(crate) fn gather_small(&mut self, node: &mut Node) {
        // A leaf that was begun after the last checkpoint has nothing on disk, which saves scanning its cells.
        if node.blobs().count() == node.page().count() {
            return;
        }

        let mut usages = node.page().usages();
        usages.retain(|Usage { extent, live }| {
            extent.pages <= SMALL_EXTENT_PAGES && live * 8 < extent.bytes() * 7
        });
        usages.truncate(GATHERED_EXTENTS_MAX);
        self.try_load(node, &usages);
    }

    /// Loads extents to save space. An unreadable one stays on disk, and its readers get the error.
    fn try_load(&mut self, node: &mut Node, usages: &[Usage]) {
        if usages.is_empty() {
            return;
        }
        let wanted = |_, extent| usages.iter().any(|usage| usage.extent == extent);
        if let Err(error) = self.load_large(node, wanted) {
            log::warn!("cannot read large values to compact them; they stay where they are: {error}");
        }
    }

    /// Prepares a split, so that no extent is needed on both sides. The side that uses more of an extent keeps it,
    /// unless that leaves it sparse. Ignores the cell `replaced`. Errors: Io, Corrupt.
    pub(crate) fn separate_extents(
        &mut self,
        node: &mut Node,
        is_left: impl Fn(usize) -> bool,
        replaced: Option<usize>,
    ) -> Result<(), StoreError> {
        let (mut left, mut right) = (Vec::new(), Vec::new());
        for (i, _, large) in node.page().large_refs().filter(|(i, ..)| Some(*i) != replaced) {
            add_usage(if is_left(i) { &mut left } else { &mut right }, &large);
        }
        let live = |usages: &[Usage], extent| usages.iter().find(|u| u.extent == extent).map(|u| u.live);
        let take = |i: usize, extent: Extent| match (live(&left, extent), live(&right, extent)) {
            (Some(left), Some(right)) if Some(i) != replaced => {
                extent.is_sparse(left.max(right)) || is_left(i) == (left < right)
            }
            _ => false,
        };

        if left.is_empty() || right.is_empty() {
            return Ok(());
        }
        self.load_large(node, take)
    }
}
