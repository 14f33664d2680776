//! Makes nodes clean after a checkpoint, on the writer's thread.
//!
//! The writer has changed its trees since the root was frozen. Subtrees that the checkpoint wrote become links to the
//! file, and newer nodes stay dirty.

use std::collections::HashMap;
use std::sync::Arc;

use crate::page::PAGE;
use crate::page::extent::Extent;
use crate::tree::edit::{Garbage, own};
use crate::tree::node::Node;
use crate::tree::search::TreeRoot;

/// Replaces the nodes and blobs that a checkpoint has written with references to the file.
pub(crate) struct Relink<'r> {
    pub(crate) batch: u64,
    pub(crate) garbage: &'r mut Garbage,
    /// Extents written for nodes that have since been replaced. A copy of such a node may take one over. An extent
    /// has one owner, so the first copy wins, and the others keep their values in memory.
    pub(crate) orphans: &'r mut HashMap<Extent, u8>,
}

impl Relink<'_> {
    /// Relinks a tree. Returns the size of the nodes that are still dirty.
    pub(crate) fn root(&mut self, root: &mut TreeRoot) -> usize {
        let TreeRoot::Memory(node) = root else { return 0 };
        match node.written_at.get() {
            None => self.node(node),
            Some(link) => {
                *root = TreeRoot::Disk(link);
                0
            }
        }
    }

    fn node(&mut self, node: &mut Arc<Node>) -> usize {
        let mut dirty_bytes = PAGE;
        if !node.page().is_leaf() || node.blobs().any(|blob| blob.written_at.is_set()) {
            let own = own(node, self.batch, self.garbage);
            for i in 0..own.page().count() {
                if let Some(location) = own.child_in_memory(i)
                    && !own.child_at(location).written_at.is_set()
                {
                    dirty_bytes += self.node(own.child_at_mut(location));
                }
            }

            own.relink_children();
            own.relink_large(|extent, live| {
                !extent.is_sparse(live) && self.orphans.remove(&extent).is_some()
            });
        }
        dirty_bytes + node.blobs().map(|blob| blob.held_bytes()).sum::<usize>()
    }
}
