//! Inserts a sorted list of entries with one descent for each leaf: the replay of the index delta.
//!
//! Every leaf that it reads becomes a dirty node, so leaves bypass the cache. They are read ahead, one branch at a
//! time.

use std::sync::Arc;

use super::Edit;
use crate::error::StoreError;
use crate::file::access::ReadMode;
use crate::page::Location;
use crate::tree::node::{Node, NodeRef};
use crate::tree::search::TreeRoot;

/// A key and its value.
type Entry<'e> = (&'e [u8], &'e [u8]);

impl Edit<'_> {
    /// Inserts or replaces entries whose keys never descend. Errors: Io, Corrupt; some may be inserted by then.
    pub(crate) fn insert_sorted(
        &mut self,
        root: &mut TreeRoot,
        mut entries: &[Entry<'_>],
    ) -> Result<(), StoreError> {
        loop {
            if let TreeRoot::Memory(top) = root {
                entries = &entries[self.fill_below(top, entries)?..];
            }
            let Some(((key, value), rest)) = entries.split_first() else { return Ok(()) };
            self.insert(root, key, value)?;
            entries = rest;
        }
    }

    /// Inserts entries until one needs a split. Returns their number.
    fn fill_below(&mut self, node: &mut Arc<Node>, entries: &[Entry<'_>]) -> Result<usize, StoreError> {
        let (tree, node) = (self.tree().with_mode(ReadMode::SinglePass), self.own(node));
        let mut done = 0;
        while let Some((key, value)) = entries.get(done) {
            if node.page().is_leaf() {
                let bound = tree.lower_bound(&NodeRef::Dirty(node), key)?;
                if !self.put_in_leaf(node, bound, key, value) {
                    break;
                }
                done += 1;
                continue;
            }

            let (i, run) = self.first_run(node, &entries[done..])?;
            if let Location::Disk(link) = node.child(i) {
                let child = self.load_page(tree.child(&NodeRef::Dirty(node), i)?, &link);
                self.read_runs_ahead(&child, run)?;
                self.adopt(node, i, child);
            }
            let child = self.child_mut(node, i)?;
            let inserted = self.fill_below(child, run)?;
            done += inserted;
            if inserted < run.len() {
                break;
            }
        }
        Ok(done)
    }

    /// The child that covers the first entry, and all the entries that it covers.
    fn first_run<'r, 'e>(
        &self,
        branch: &Node,
        entries: &'r [Entry<'e>],
    ) -> Result<(usize, &'r [Entry<'e>]), StoreError> {
        let (tree, branch) = (self.tree(), NodeRef::Dirty(branch));
        let i = tree.covering(&branch, entries[0].0)?;
        if i + 1 == branch.page().count() {
            return Ok((i, entries));
        }
        let end = tree.key(&branch, i + 1)?;
        let len = entries.partition_point(|(key, _)| tree.order().compare(key, &end).is_lt());
        // Even separators that are out of order must not stop the progress.
        Ok((i, &entries[..len.max(1)]))
    }

    /// Starts reading the children of a node that the entries belong to.
    fn read_runs_ahead(&self, node: &Node, mut entries: &[Entry<'_>]) -> Result<(), StoreError> {
        let mut children = Vec::new();
        while !node.page().is_leaf() && !entries.is_empty() {
            let (i, run) = self.first_run(node, entries)?;
            children.push(i);
            entries = &entries[run.len()..];
        }
        self.tree().read_children_ahead(&NodeRef::Dirty(node), children.into_iter());
        Ok(())
    }
}
