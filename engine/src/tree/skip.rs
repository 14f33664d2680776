//! Finds the end of a run of deleted keys in the index, from the sums of subtrees.

use std::ops::Range;

use super::node::NodeRef;
use super::search::Tree;
use super::sums::of_child;
use crate::error::StoreError;
use crate::page::value::Value;

/// A search for the next leaf with a live key.
pub(crate) struct Skip<'s, 'a> {
    pub(crate) tree: Tree<'a>,
    pub(crate) descending: bool,
    /// The budget for summing dirty nodes, in cells. If it is too small, the search skips less.
    pub(crate) steps: &'s mut usize,
}

impl<'a> Skip<'_, 'a> {
    /// Returns the farthest separator that no live key separates from the leaf at the end of `path`. None if no live
    /// key follows that leaf.
    pub(crate) fn run(mut self, path: &[(NodeRef<'a>, usize)]) -> Result<Option<Value<'a>>, StoreError> {
        // Goes up along the path, and then down into the subtree in which the run ends.
        let found = path.iter().rev().skip(1).find_map(|(branch, at)| {
            let siblings = if self.descending { 0..*at } else { at + 1..branch.page().count() };
            Some((branch.clone(), self.first_live(branch, siblings)?))
        });
        let Some((mut branch, mut child)) = found else { return Ok(None) };

        let mut separator = self.tree.key(&branch, self.separator(child))?;
        while branch.page().level() > 1 {
            branch = self.tree.child(&branch, child)?;
            let Some(live) = self.first_live(&branch, 0..branch.page().count()) else { break };
            child = live;
            if (1..branch.page().count()).contains(&self.separator(child)) {
                separator = self.tree.key(&branch, self.separator(child))?;
            }
        }
        Ok(Some(separator))
    }

    /// The first of these children, in the direction of the search, that may have a live key.
    fn first_live(&mut self, branch: &NodeRef<'a>, mut children: Range<usize>) -> Option<usize> {
        let may_be_live = |i: &usize| of_child(branch, *i, self.steps).is_none_or(|sums| sums.live != 0);
        if self.descending { children.rfind(may_be_live) } else { children.find(may_be_live) }
    }

    /// The cell whose key the search passes when it enters a child.
    fn separator(&self, child: usize) -> usize {
        child + usize::from(self.descending)
    }
}
