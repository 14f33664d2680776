//! Replaces the separators, pages and extents that keep bytes of removed entries. The entries never change.
//!
//! The work is named by keys, so it is complete whatever splits and merges have happened since it was found.

use std::ops::RangeInclusive;
use std::sync::Arc;

use super::{Edit, Split};
use crate::error::StoreError;
use crate::page::extent::Extent;
use crate::tree::node::{Child, Node, NodeRef};
use crate::tree::search::{KEY_ORDER, TreeRoot};

/// A part of a tree that has to be written again.
#[derive(Debug)]
pub(crate) enum Erasure {
    /// A separator that is no prefix of the key after it.
    Separator(Vec<u8>),
    /// The nodes of one level that cover these keys, and some of their extents.
    Nodes { level: u8, keys: RangeInclusive<Vec<u8>>, extents: Vec<Extent> },
}

impl Edit<'_> {
    /// Errors: Io, Corrupt; the batch must then be rolled back if it has stopped.
    pub(crate) fn erase(&mut self, root: &mut TreeRoot, erasure: &Erasure) -> Result<(), StoreError> {
        let Some(top) = self.load_root(root)? else { return Ok(()) };

        match erasure {
            Erasure::Nodes { level, keys, extents } => self.load_nodes(top, *level, keys, extents)?,
            Erasure::Separator(old) => {
                if let Some(split) = self.replace_separator(top, old)? {
                    self.add_level(top, split);
                }
            }
        }
        Ok(())
    }

    fn load_nodes(
        &mut self,
        node: &mut Arc<Node>,
        level: u8,
        keys: &RangeInclusive<Vec<u8>>,
        extents: &[Extent],
    ) -> Result<(), StoreError> {
        let node = self.own(node);
        if node.page().level() <= level {
            return self.load_large(node, |_, extent| extents.contains(&extent));
        }

        let first = self.tree().covering(&NodeRef::Dirty(node), keys.start())?;
        let last = self.tree().covering(&NodeRef::Dirty(node), keys.end())?;
        for i in first..=last {
            let child = self.child_mut(node, i)?;
            self.load_nodes(child, level, keys, extents)?;
        }
        Ok(())
    }

    /// The new separator is never longer. But it may be inline where the old one was large, so a branch may split.
    fn replace_separator(&mut self, node: &mut Arc<Node>, old: &[u8]) -> Result<Option<Split>, StoreError> {
        if node.page().is_leaf() {
            return Ok(None);
        }

        let i = self.tree().covering(&NodeRef::Dirty(node), old)?;
        let is_here = i > 0 && self.tree().compare(&NodeRef::Dirty(node), i, old)?.is_eq();
        let branch = self.own(node);
        let child = self.child_mut(branch, i)?;

        let (at, split) = if is_here {
            let Some(separator) = self.separator_before(child, old)? else { return Ok(None) };
            let (Child::Memory(right), released) = branch.remove_child(i) else {
                unreachable!("child_mut put it in memory")
            };
            self.release(branch, released);
            (i, Split { separator, right })
        } else {
            let Some(split) = self.replace_separator(child, old)? else { return Ok(None) };
            (i + 1, split)
        };
        self.insert_branch(branch, at, split, false).inspect_err(|error| self.source.stop_batch(error))
    }

    /// The shortest prefix of a subtree's first key that is above `old`. None if `old` is a prefix of that key.
    fn separator_before(&self, subtree: &Node, old: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        let (tree, mut node) = (self.tree(), NodeRef::Dirty(subtree));
        while !node.page().is_leaf() {
            node = tree.child(&node, 0)?;
        }

        let (order, first) = (tree.order(), tree.key(&node, 0)?);
        if order.stem(&first).starts_with(order.stem(old)) {
            return Ok(None);
        }
        order.separator(old, &first).map(Some).ok_or_else(|| tree.malformed(&node, KEY_ORDER, 0))
    }
}
