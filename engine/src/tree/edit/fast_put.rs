//! The fast paths of a put: one descent, and no cell but the new one is touched.
//!
//! Each has the effect of an insert. [`Edit::insert`] handles the other cases, such as a full leaf.

use std::sync::Arc;

use super::{Edit, can_set_value};
use crate::error::StoreError;
use crate::page::value::Value;
use crate::page::{VALUE_INLINE_MAX, leaf_cell_bytes};
use crate::tree::blob::Blob;
use crate::tree::node::{Node, NodeRef};
use crate::tree::search::{Tree, TreeRoot};

impl<'s> Edit<'s> {
    /// Appends an entry, if its key is the greatest and the last leaf has room. Returns whether it did.
    pub(crate) fn append(
        &mut self,
        root: &mut TreeRoot,
        key: &[u8],
        value: &Value<'_>,
    ) -> Result<bool, StoreError> {
        let TreeRoot::Memory(top) = root else { return Ok(false) };
        let leaf = self.own_leaf(top, |_, branch| Ok(branch.page().count() - 1))?;
        let end = leaf.page().count();
        let fits = leaf.page().free_bytes() >= leaf_cell_bytes(key.len(), value.len());
        if !fits || self.tree().compare(&NodeRef::Dirty(leaf), end - 1, key)?.is_ge() {
            return Ok(false);
        }

        self.insert_fitting(leaf, end, key, value);
        #[cfg(test)]
        self.source.fast_puts[0].fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        Ok(true)
    }

    /// Inserts or replaces an entry whose value depends on the old one. `decide` gets that, which is empty for a new
    /// key, and writes the new one into `value`. After an error no entry has changed.
    pub(crate) fn update<T>(
        &mut self,
        root: &mut TreeRoot,
        key: &[u8],
        value: &mut Vec<u8>,
        decide: impl FnOnce(&[u8], &mut Vec<u8>) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let Some(top) = self.load_root(root)? else {
            let decided = decide(&[], value)?;
            return self.insert(root, key, value).map(|()| decided);
        };

        let leaf = self.own_leaf(top, |tree, branch| tree.covering(&NodeRef::Dirty(branch), key))?;
        let (i, found) = self.tree().lower_bound(&NodeRef::Dirty(leaf), key)?;
        let decided = match found {
            true => decide(&self.tree().value(&NodeRef::Dirty(leaf), i)?, value)?,
            false => decide(&[], value)?,
        };

        if self.put_in_leaf(leaf, (i, found), key, value) {
            #[cfg(test)]
            self.source.fast_puts[1].fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        } else {
            self.insert(root, key, value)?;
        }
        Ok(decided)
    }

    /// Inserts an entry with a large value that is in memory already.
    pub(crate) fn insert_moved(
        &mut self,
        root: &mut TreeRoot,
        key: &[u8],
        value: Arc<Blob>,
    ) -> Result<(), StoreError> {
        // Every large value takes the same room in its leaf.
        self.insert(root, key, &[0; VALUE_INLINE_MAX + 1])?;

        let top = self.load_root(root)?.expect("the tree has the new entry");
        let leaf = self.own_leaf(top, |tree, branch| tree.covering(&NodeRef::Dirty(branch), key))?;
        let (i, _) = self.tree().lower_bound(&NodeRef::Dirty(leaf), key)?;
        *self.dirty_bytes += value.held_bytes();
        *self.dirty_bytes -= leaf.replace_large_value(i, value).held_bytes();
        Ok(())
    }

    /// Inserts or replaces an entry at the lower bound of its key, if the leaf has room. Returns whether it did.
    pub(super) fn put_in_leaf(
        &mut self,
        leaf: &mut Node,
        (i, found): (usize, bool),
        key: &[u8],
        value: &[u8],
    ) -> bool {
        if found && can_set_value(leaf, i, value) {
            leaf.edit().set_value(i, value);
        } else if !found && leaf.page().free_bytes() >= leaf_cell_bytes(key.len(), value.len()) {
            debug_assert!(leaf.page().sorts_before_cell(i, key), "an insert keeps the leaf sorted");
            self.insert_fitting(leaf, i, key, &Value::Page(value));
        } else {
            return false;
        }
        true
    }

    /// Descends from `top` through the children that `choose` selects, and returns a writable leaf.
    fn own_leaf<'n>(
        &mut self,
        top: &'n mut Arc<Node>,
        choose: impl Fn(&Tree<'s>, &Node) -> Result<usize, StoreError>,
    ) -> Result<&'n mut Node, StoreError> {
        let tree = self.tree();
        let mut node = self.own(top);
        while !node.page().is_leaf() {
            let i = choose(&tree, node)?;
            let child = self.child_mut(node, i)?;
            node = self.own(child);
        }
        Ok(node)
    }
}
