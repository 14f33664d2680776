//! The fast paths of a put: one descent, and no cell but the new one is touched.
//!
//! Each either has the effect of an insert, or changes nothing and says so. [`Edit::insert`] handles the other cases:
//! a full leaf, an existing key, or a tree without dirty nodes.

use std::sync::Arc;

use super::Edit;
use crate::error::StoreError;
use crate::page::leaf_cell_bytes;
use crate::page::value::Value;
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

    /// Inserts an entry whose value depends on its predecessor. `decide` gets the predecessor's key and value, and
    /// writes the new value into `value`.
    ///
    /// Returns None if the predecessor is in another leaf, the key exists, or the leaf is full. Nothing has changed
    /// then, though `decide` may have been called.
    pub(crate) fn insert_after<T>(
        &mut self,
        root: &mut TreeRoot,
        key: &[u8],
        value: &mut Vec<u8>,
        decide: impl FnOnce(&[u8], &[u8], &mut Vec<u8>) -> Result<T, StoreError>,
    ) -> Result<Option<T>, StoreError> {
        let TreeRoot::Memory(top) = root else { return Ok(None) };
        let leaf = self.own_leaf(top, |tree, branch| tree.covering(&NodeRef::Dirty(branch), key))?;
        let (decided, i) = {
            let (tree, node) = (self.tree(), NodeRef::Dirty(leaf));
            let (i, false) = tree.lower_bound(&node, key)? else { return Ok(None) };
            let Some(before) = i.checked_sub(1) else { return Ok(None) };
            (decide(&tree.key(&node, before)?, &tree.value(&node, before)?, value)?, i)
        };

        if leaf.page().free_bytes() < leaf_cell_bytes(key.len(), value.len()) {
            return Ok(None);
        }

        debug_assert!(leaf.page().sorts_before_cell(i, key), "an insert keeps the leaf sorted");
        self.insert_fitting(leaf, i, key, &Value::Page(value));
        #[cfg(test)]
        self.source.fast_puts[1].fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        Ok(Some(decided))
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
