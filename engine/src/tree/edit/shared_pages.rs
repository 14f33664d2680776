//! Maintains the pages that the encoded leaves of a branch share, while the branch is edited.
//!
//! Such a page belongs to one branch, and is freed with that branch's last link into it. So the file needs no
//! reference counts.

use std::sync::Arc;

use super::Edit;
use crate::error::StoreError;
use crate::page::extent::Extent;
use crate::page::{Link, Location};
use crate::tree::node::{Node, NodeRef};

impl Edit<'_> {
    /// Replaces a child in the file with a node. Returns its index in the side table.
    pub(crate) fn adopt(&mut self, branch: &mut Node, i: usize, child: Arc<Node>) -> usize {
        let Location::Disk(link) = branch.child(i) else { unreachable!("the caller has found a link") };
        let location = branch.adopt(i, child);
        self.free_child(branch, &link);
        location
    }

    /// Frees the pages of a former child, except those that its siblings use.
    pub(super) fn free_child(&mut self, branch: &Node, link: &Link) {
        self.freed().extend(link.pages().filter(|extent| !branch.page().links_to(extent.page)));
    }

    /// Prepares the split of a branch: loads the leaves on the right that share a page with one on the left. Errors:
    /// Io, Corrupt; no entry has changed then.
    pub(crate) fn separate_leaves(
        &mut self,
        branch: &mut Node,
        is_left: impl Fn(usize) -> bool,
    ) -> Result<(), StoreError> {
        let links = || branch.page().links();
        let left: Vec<Extent> =
            links().filter(|(i, _)| is_left(*i)).flat_map(|(_, link)| link.pages()).collect();
        let is_shared = |link: &Link| link.pages().any(|page| left.contains(&page));
        let moved: Vec<usize> =
            links().filter(|(i, link)| !is_left(*i) && is_shared(link)).map(|(i, _)| i).collect();

        // On a cold store, the writer waits for all of them at once.
        self.tree().read_children_ahead(&NodeRef::Dirty(branch), moved.iter().copied());
        moved.into_iter().try_for_each(|i| self.child_mut(branch, i).map(drop))
    }
}
