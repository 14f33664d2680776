//! Replaces branch cells that have no room for sizes. The entries of the tree never change.

use std::sync::Arc;

use super::{Edit, Split};
use crate::error::StoreError;
use crate::tree::node::{Child, Node, NodeRef};
use crate::tree::search::TreeRoot;

impl Edit<'_> {
    /// Makes room for sizes in the cells on the path to an entry that has lengths. If a branch splits, the cell above
    /// it is left for the next call. Errors: Io, Corrupt; the batch must then be rolled back.
    pub(crate) fn add_sizes(&mut self, root: &mut TreeRoot, key: &[u8]) -> Result<(), StoreError> {
        if let Some(top) = self.load_root(root)?
            && let Some(split) = self.add_sizes_below(top, key)?
        {
            self.add_level(top, split);
        }
        Ok(())
    }

    fn add_sizes_below(&mut self, node: &mut Arc<Node>, key: &[u8]) -> Result<Option<Split>, StoreError> {
        if node.page().is_leaf() {
            return Ok(None);
        }

        let i = self.tree().covering(&NodeRef::Dirty(node), key)?;
        let branch = self.own(node);
        let child = self.child_mut(branch, i)?;
        if let Some(split) = self.add_sizes_below(child, key)? {
            return self.insert_branch(branch, i + 1, split, false);
        }
        if branch.page().has_sizes(i) {
            return Ok(None);
        }

        // The child has lengths or sizes now, so its new cell gets room for them.
        let separator = self.tree().key(&NodeRef::Dirty(branch), i)?.to_vec();
        let (Child::Memory(right), released) = branch.remove_child(i) else {
            unreachable!("child_mut put it in memory")
        };
        self.release(branch, released);
        self.insert_branch(branch, i, Split { separator, right }, false)
    }
}
