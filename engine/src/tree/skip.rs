//! Finds the end of a run of deleted keys in the index, from the sums of subtrees.
//!
//! The weights of a live key add up to 1, and those of a deleted key to 0. But a boundary between two subtrees may be
//! *open*: it separates a put from the next entry of its key. That adds 1 to the sum before the boundary, and
//! subtracts 1 from the sum after it. So one value of the sum leaves in doubt whether a live key was passed, and the
//! entry after the boundary decides.

use super::node::NodeRef;
use super::search::Tree;
use super::sums::{follows_put, inline_value, of_child, weight};
use crate::error::StoreError;
use crate::page::order::REVISION_BYTES;
use crate::page::value::Value;

/// The sum that leaves doubt. A descending search begins with it, so that it is the same in both directions.
const AMBIGUOUS: i64 = 1;

/// A child of a branch, and the sum of the weights that the search passes before it.
type Subtree<'n, 'a> = (&'n NodeRef<'a>, usize, i64);

/// A search for the next live key.
pub(crate) struct Skip<'s, 'a> {
    pub(crate) tree: Tree<'a>,
    pub(crate) descending: bool,
    /// The index key at which the search ends.
    pub(crate) limit: Option<&'s [u8]>,
    /// The budget for summing dirty nodes, in cells. If it is too small, the search skips less.
    pub(crate) steps: &'s mut usize,
}

impl<'a> Skip<'_, 'a> {
    /// Returns the farthest separator up to which no entry is the newest of a live key, if there is one. `path` leads
    /// to the first entry of a user key, in the direction of the search.
    pub(crate) fn run(mut self, path: &[(NodeRef<'a>, usize)]) -> Result<Option<Value<'a>>, StoreError> {
        let Some(((leaf, at), branches)) = path.split_last() else { return Ok(None) };
        let (cells, initial) =
            if self.descending { (0..at + 1, AMBIGUOUS) } else { (*at..leaf.page().count(), 0) };
        let sum = cells.fold(initial, |sum, i| sum + weight(inline_value(leaf.page(), i)));

        // Goes up along the path, and then down into the subtree in which the run ends.
        let Some((branch, mut child, mut sum)) = self.farthest(branches, None, sum)? else { return Ok(None) };
        let mut branch = branch.clone();
        let mut separator = self.tree.key(&branch, self.separator(child))?;
        while branch.page().level() > 1 {
            branch = self.tree.child(&branch, child)?;
            child = if self.descending { branch.page().count() - 1 } else { 0 };
            let level = [(branch.clone(), child)];
            if let Some(found) = self.farthest(&level, Some((&branch, child)), sum)? {
                (_, child, sum) = found;
                separator = self.tree.key(&branch, self.separator(child))?;
            }
        }
        Ok(Some(separator))
    }

    /// Of the subtrees that follow a path, finds the last one that no live key precedes. `sum` lacks `previous`.
    fn farthest<'n>(
        &mut self,
        path: &'n [(NodeRef<'a>, usize)],
        mut previous: Option<(&'n NodeRef<'a>, usize)>,
        mut sum: i64,
    ) -> Result<Option<Subtree<'n, 'a>>, StoreError> {
        let mut candidates = Vec::new();
        'path: for (branch, at) in path.iter().rev() {
            let last = match self.limit {
                Some(limit) => self.tree.covering(branch, limit)?,
                None if self.descending => 0,
                None => branch.page().count() - 1,
            };
            let siblings = if self.descending { at.saturating_sub(last) } else { last.saturating_sub(*at) };
            for distance in 1..=siblings {
                if let Some((branch, child)) = previous {
                    let Some(sums) = of_child(branch, child, self.steps) else { break 'path };
                    sum += sums.live;
                }
                if sum > AMBIGUOUS {
                    break 'path;
                }
                let child = if self.descending { at - distance } else { at + distance };
                candidates.push((branch, child, sum));
                previous = Some((branch, child));
            }
        }

        // A live key that precedes one candidate precedes all later ones, so a binary search resolves the doubt.
        let mut low = candidates.iter().rposition(|(.., sum)| *sum < AMBIGUOUS).map_or(0, |i| i + 1);
        let mut high = candidates.len();
        while low < high {
            let middle = (low + high) / 2;
            let (branch, child, _) = candidates[middle];
            if self.is_open(branch, self.separator(child))? == self.descending {
                high = middle;
            } else {
                low = middle + 1;
            }
        }
        Ok(candidates[..low].last().copied())
    }

    /// The cell whose key the search passes when it enters a child.
    fn separator(&self, child: usize) -> usize {
        child + usize::from(self.descending)
    }

    /// Whether the first entry below child `i` follows a put of its key.
    fn is_open(&self, branch: &NodeRef<'a>, i: usize) -> Result<bool, StoreError> {
        // A separator without a revision lies between two user keys.
        if self.tree.key(branch, i)?.ends_with(&[0; REVISION_BYTES]) {
            return Ok(false);
        }
        let mut node = self.tree.child(branch, i)?;
        while !node.page().is_leaf() {
            node = self.tree.child(&node, 0)?;
        }
        Ok(follows_put(inline_value(node.page(), 0)))
    }
}
