//! Makes nodes clean after a checkpoint, on the writer's thread.
//!
//! The writer has changed its trees since the root was frozen. Subtrees that the checkpoint wrote become links to the
//! file, and newer nodes stay dirty.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use crate::page::PAGE;
use crate::page::extent::Extent;
use crate::tree::edit::{Garbage, add_orphans, own};
use crate::tree::node::Node;
use crate::tree::search::TreeRoot;

/// Replaces the nodes and blobs that a checkpoint has written with references to the file.
pub(crate) struct Relink<'r> {
    pub(crate) batch: u64,
    pub(crate) garbage: &'r mut Garbage,
    /// Extents written for nodes that have since been replaced. A copy of such a node may take one over. An extent
    /// has one owner, so the first copy wins, and the others keep their values in memory.
    pub(crate) orphans: &'r mut HashMap<Extent, u8>,
    /// The written pages that links lead into. They stay in use, even if a replaced leaf has made them orphans.
    pub(crate) claimed: HashSet<Extent>,
}

impl Relink<'_> {
    /// Relinks a tree. Returns the size of the nodes that are still dirty.
    pub(crate) fn root(&mut self, root: &mut TreeRoot) -> usize {
        let TreeRoot::Memory(node) = root else { return 0 };
        match node.written_at.get() {
            None => self.node(node),
            Some(link) => {
                self.claimed.extend(link.pages());
                *root = TreeRoot::Disk(link);
                0
            }
        }
    }

    /// Frees the orphans that nothing has taken over.
    pub(crate) fn finish(self) {
        for (extent, tree) in self.orphans.drain().filter(|(extent, _)| !self.claimed.contains(extent)) {
            self.garbage.extents.of(tree).push(extent);
        }
    }

    /// Claims the pages of a branch's written leaves. If the writer has split the frozen branch, the first half may
    /// have claimed some of them. A page has one owner, so the leaves in those stay dirty.
    fn claim_leaves(&mut self, branch: &mut Node) {
        let mut pages = Vec::new();
        for i in 0..branch.page().count() {
            let Some(location) = branch.child_in_memory(i) else { continue };
            let Some(link) = branch.child_at(location).written_at.get() else { continue };

            if link.pages().any(|page| self.claimed.contains(&page)) {
                let copy = branch.child_at(location).copy(self.batch, &mut self.garbage.pool);
                let written = std::mem::replace(branch.child_at_mut(location), copy);
                add_orphans(&written, self.orphans);
            } else {
                pages.extend(link.pages());
            }
        }
        self.claimed.extend(pages);
    }

    fn node(&mut self, node: &mut Arc<Node>) -> usize {
        let mut dirty_bytes = PAGE;
        if !node.page().is_leaf() || node.blobs().any(|blob| blob.written_at.is_set()) {
            let own = own(node, self.batch, self.garbage);
            if own.page().level() == 1 {
                self.claim_leaves(own);
            }
            for i in 0..own.page().count() {
                if let Some(location) = own.child_in_memory(i)
                    && !own.child_at(location).written_at.is_set()
                {
                    dirty_bytes += self.node(own.child_at_mut(location));
                }
            }

            own.relink_children();
            own.relink_large(|extent| self.orphans.remove(&extent).is_some());
        }
        dirty_bytes + node.blobs().map(|blob| blob.held_bytes()).sum::<usize>()
    }
}
