//! Read-ahead for readers that visit a tree in key order.

use super::node::NodeRef;
use super::search::Tree;
use crate::error::StoreError;
use crate::file::window::Window;
use crate::page::extent::LargeRef;
use crate::page::{CellValue, Location};

/// After every this many children of a branch, twice as many are requested. So the disk works while the reader does.
const WINDOW_CHILDREN: usize = 16;
/// The pages that are requested after an extent. A checkpoint writes the extents of neighbouring leaves in order.
const PAGES_AFTER_EXTENT: u64 = 64;

impl Tree<'_> {
    /// Announces that the reader moves on to child `i` of a branch.
    pub(crate) fn before_child(&self, branch: &NodeRef<'_>, i: usize) {
        if i % WINDOW_CHILDREN == 1 && self.access().reads_ahead() {
            self.read_children_ahead(branch, i..branch.page().count().min(i + 2 * WINDOW_CHILDREN));
        }
    }

    /// Like [`Tree::before_child`], for a reader that may take only one entry from each child. With a warm cache,
    /// looking up the whole window took a fifth of an old list's time.
    pub(crate) fn before_jump(&self, branch: &NodeRef<'_>, i: usize) {
        let is_cached =
            || matches!(branch.page().child(i), Location::Disk(link) if self.access().is_cached(&link));
        if i % WINDOW_CHILDREN == 1 && !is_cached() {
            self.before_child(branch, i);
        }
    }

    /// Starts reading some children of a branch.
    pub(crate) fn read_children_ahead(&self, branch: &NodeRef<'_>, children: impl Iterator<Item = usize>) {
        self.access().read_pages_ahead(children.filter_map(|i| match branch.page().child(i) {
            Location::Disk(link) => Some(link),
            Location::Memory(_) => None,
        }));
    }

    /// Loads keys and values of one extent into the cache, with one read of the disk.
    pub(crate) fn load_extent(
        &self,
        node: &NodeRef<'_>,
        parts: impl Iterator<Item = LargeRef>,
    ) -> Result<(), StoreError> {
        let mut window = Window::default();
        for (n, large) in parts.enumerate() {
            if n == 0 {
                self.access().read_extent_ahead(&large, 0);
            }
            self.record_damage(self.access().stored_in_run(&large, &mut window), || node.page_hint(0))?;
        }
        Ok(())
    }

    /// Announces that the reader moves on to value `i` of a leaf.
    pub(crate) fn before_value(&self, leaf: &NodeRef<'_>, i: usize) {
        let on_disk = |i| match leaf.page().value(i) {
            CellValue::Large(Location::Disk(large), _) => Some(large),
            _ => None,
        };
        if self.access().reads_ahead()
            && let Some(large) = on_disk(i)
            && (0..i).rev().find_map(on_disk).is_none_or(|before| before.extent != large.extent)
        {
            self.access().read_extent_ahead(&large, PAGES_AFTER_EXTENT);
        }
    }
}
