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
use crate::page::extent::{Extent, Part, Usage, count_in};
use crate::page::value::Value;
use crate::tree::node::{Blob, Node};

/// An extent of up to this many pages is rewritten together with new values, if more than an eighth of it is empty.
/// Otherwise a leaf that gets one large value per checkpoint would own an extent for each.
const SMALL_PAGES: u32 = 4;
/// The most small extents that one insert loads.
const GATHERED_MAX: usize = 4;

impl Edit<'_> {
    /// Loads the large keys and values in the `wanted` extents into memory, and frees the extents. The node must
    /// belong to the current batch. Errors: Io, Corrupt.
    pub(crate) fn take_longs(
        &mut self,
        node: &mut Node,
        wanted: impl Fn(Extent) -> bool,
    ) -> Result<(), StoreError> {
        self.take_some(node, |_, extent| wanted(extent))
    }

    fn take_some(
        &mut self,
        node: &mut Node,
        wanted: impl Fn(usize, Extent) -> bool,
    ) -> Result<(), StoreError> {
        let mut taken: Vec<(usize, Part, Extent, Arc<[u8]>)> = Vec::new();
        for (i, part, long) in node.page().longs().filter(|(i, _, long)| wanted(*i, long.extent)) {
            let bytes = match self.tree().noted(self.source.long(&long))? {
                Value::Page(bytes) => bytes.into(),
                Value::Shared(bytes, _) => bytes,
            };
            taken.push((i, part, long.extent, bytes));
        }
        let mut extents = Vec::new();
        for (i, part, extent, bytes) in taken {
            *self.dirty_bytes += bytes.len();
            node.set_blob(i, part, Blob::new(bytes, self.source.memory()));
            extents.push(extent);
        }
        self.give_up(node, &mut extents);
        Ok(())
    }

    /// Frees the listed extents that the node no longer refers to. The others stay in the list, without duplicates.
    fn give_up(&mut self, node: &Node, extents: &mut Vec<Extent>) {
        if extents.is_empty() {
            return;
        }
        extents.sort_unstable();
        extents.dedup();
        let usages = node.page().usages();
        extents.retain(|extent| {
            let needed = usages.iter().any(|usage| usage.extent == *extent);
            if !needed {
                self.gone().push(*extent);
            }
            needed
        });
    }

    /// After cells that referred to these extents were removed, frees the extents that are unused or sparse.
    pub(crate) fn settle(&mut self, node: &mut Node, mut extents: Vec<Extent>) {
        self.give_up(node, &mut extents);
        if extents.is_empty() {
            return;
        }
        let mut usages = node.page().usages();
        usages.retain(|usage| extents.contains(&usage.extent) && usage.extent.is_sparse(usage.live));
        self.try_to_take(node, &usages);
    }

    /// Loads small, partly empty extents, so that the next checkpoint packs their values together with a new one.
    pub(crate) fn gather_small(&mut self, node: &mut Node) {
        let mut usages = node.page().usages();
        usages.retain(|Usage { extent, live }| extent.pages <= SMALL_PAGES && live * 8 < extent.bytes() * 7);
        usages.truncate(GATHERED_MAX);
        self.try_to_take(node, &usages);
    }

    /// Loads extents to save space. An unreadable one stays on disk, and its readers get the error.
    fn try_to_take(&mut self, node: &mut Node, usages: &[Usage]) {
        if usages.is_empty() {
            return;
        }
        let wanted = |extent| usages.iter().any(|usage| usage.extent == extent);
        if let Err(error) = self.take_longs(node, wanted) {
            log::warn!("cannot read large values to compact them; they stay where they are: {error}");
        }
    }

    /// Prepares a split, so that no extent is needed on both sides. The side that uses more of an extent keeps it,
    /// unless that leaves it sparse. Ignores the cell `replaced`. Errors: Io, Corrupt.
    pub(crate) fn part_longs(
        &mut self,
        node: &mut Node,
        is_left: impl Fn(usize) -> bool,
        gone: Option<usize>,
    ) -> Result<(), StoreError> {
        let (mut left, mut right) = (Vec::new(), Vec::new());
        for (i, _, long) in node.page().longs().filter(|(i, ..)| Some(*i) != gone) {
            count_in(if is_left(i) { &mut left } else { &mut right }, &long);
        }
        let live = |usages: &[Usage], extent| usages.iter().find(|u| u.extent == extent).map(|u| u.live);
        let take = |i: usize, extent: Extent| match (live(&left, extent), live(&right, extent)) {
            (Some(left), Some(right)) if Some(i) != gone => {
                extent.is_sparse(left.max(right)) || is_left(i) == (left < right)
            }
            _ => false,
        };
        if left.is_empty() || right.is_empty() {
            return Ok(());
        }
        self.take_some(node, take)
    }
}
