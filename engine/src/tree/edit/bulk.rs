//! Bulk removal: deletes a sorted list of keys from a tree, or truncates their values, in one pass.
//!
//! Each leaf is visited once and loses all its keys together. A leaf that loses every key is freed without being
//! copied. The work is counted, so that the writer can stop in time and continue later.
//!
//! Keys that the tree does not have are skipped. After an error the batch must be rolled back: some keys are gone.

use std::ops::Range;
use std::sync::Arc;

use super::{Edit, MERGE_BELOW_BYTES};
use crate::error::StoreError;
use crate::file::access::ReadMode;
use crate::page::extent::add_usage;
use crate::page::order::Order;
use crate::page::{Location, PAGE, SLOT_BYTES};
use crate::tree::node::{Child, Node, NodeRef};
use crate::tree::search::{KEY_ORDER, Tree, TreeRoot};
use crate::tree::sums::inline_value;

/// The work units for finding, copying and later writing a leaf. Removing a key is one unit.
const LEAF_WORK: usize = 16;
/// Loading this many bytes of large keys and values is one work unit.
const LOADED_BYTES_PER_WORK: usize = 256;

/// Keys in the order of their tree, in one buffer.
#[derive(Debug, Default)]
pub(crate) struct SortedKeys {
    bytes: Vec<u8>,
    ends: Vec<usize>,
}

impl SortedKeys {
    /// Appends a key that is greater than the last.
    pub(crate) fn push(&mut self, key: &[u8]) {
        self.bytes.extend_from_slice(key);
        self.ends.push(self.bytes.len());
    }

    pub(crate) fn len(&self) -> usize {
        self.ends.len()
    }

    /// Bytes of all keys.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes.len()
    }

    pub(crate) fn get(&self, i: usize) -> &[u8] {
        let start = if i == 0 { 0 } else { self.ends[i - 1] };
        &self.bytes[start..self.ends[i]]
    }

    /// Finds the first key of the run that is not below `bound`. Gallops, since it is usually near the start.
    fn first_from(&self, run: Range<usize>, order: Order, bound: &[u8]) -> usize {
        let below = |i: usize| order.compare(self.get(i), bound).is_lt();
        let (mut low, mut stride) = (run.start, 1);
        while low + stride < run.end && below(low + stride) {
            low += stride;
            stride *= 2;
        }

        let mut high = (low + stride).min(run.end);
        while low < high {
            let middle = (low + high) / 2;
            if below(middle) {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        low
    }
}

/// Gets a listed key and its inline value. Returns the length to which the value is truncated, or 0 to remove the
/// entry.
pub(crate) type Truncation<'t> = &'t mut dyn FnMut(&[u8], &[u8]) -> Result<usize, StoreError>;

/// The [`Truncation`] that removes every listed key.
pub(crate) fn remove_all(_: &[u8], _: &[u8]) -> Result<usize, StoreError> {
    Ok(0)
}

/// The effect of a removal on a child.
#[derive(PartialEq, Eq)]
enum Outcome {
    Unchanged,
    Changed,
    Dropped,
}

/// The state of a bulk removal.
struct BulkRemoval<'k> {
    keys: &'k SortedKeys,
    truncation: Truncation<'k>,
    /// The remaining work units.
    work: &'k mut usize,
    /// See [`Edit::remove_sorted`].
    repacks: bool,
    /// A buffer for the indexes of the cells to remove from a leaf.
    cells: Vec<usize>,
    /// A buffer for the other listed cells of that leaf, each with the new length of its value.
    truncated: Vec<(usize, usize)>,
}

impl<'k> BulkRemoval<'k> {
    fn new(keys: &'k SortedKeys, truncation: Truncation<'k>, work: &'k mut usize) -> BulkRemoval<'k> {
        BulkRemoval { keys, truncation, work, repacks: false, cells: Vec::new(), truncated: Vec::new() }
    }

    /// Charges the work for one leaf and its keys.
    fn spend(&mut self, run: &Range<usize>) {
        *self.work = self.work.saturating_sub(LEAF_WORK + run.len());
    }

    /// Looks for the keys of a run in a leaf.
    fn find<'a>(&mut self, tree: &Tree<'a>, leaf: &NodeRef<'a>, run: Range<usize>) -> Result<(), StoreError> {
        self.spend(&run);
        self.cells.clear();

        self.truncated.clear();
        let mut at = 0;
        for i in run {
            if at == leaf.page().count() {
                break;
            }
            let key = self.keys.get(i);
            // Tries the next cell first: a leaf often loses many keys in a row.
            let found = tree.compare(leaf, at, key)?.is_eq();
            let (cell, found) = if found { (at, true) } else { tree.lower_bound(leaf, key)? };
            if cell < at {
                return Err(tree.malformed(leaf, KEY_ORDER, cell));
            }
            if found {
                match (self.truncation)(key, inline_value(leaf.page(), cell))? {
                    0 => self.cells.push(cell),
                    len => self.truncated.push((cell, len)),
                }
            }
            at = cell + usize::from(found);
        }
        Ok(())
    }
}

/// Loads the pages that editing the keys from index `from` on will need, so that the writer does not wait for the
/// disk. Subtracts their size from `budget`, and stops when it is used up. Returns the index where it stopped.
pub(crate) fn preload(
    tree: &Tree<'_>,
    root: &TreeRoot,
    keys: &SortedKeys,
    truncation: Truncation<'_>,
    from: usize,
    budget: &mut usize,
) -> Result<usize, StoreError> {
    let (tree, mut work) = (tree.with_mode(ReadMode::Scan), 0);
    let mut preload = Preload { tree, removal: BulkRemoval::new(keys, truncation, &mut work), budget };
    match tree.top(root)? {
        Some(top) if top.page().is_leaf() => preload.leaf(&top, from..keys.len()).map(|_| keys.len()),
        Some(top) => preload.branch(&top, from..keys.len()),
        None => Ok(keys.len()),
    }
}

struct Preload<'a> {
    tree: Tree<'a>,
    removal: BulkRemoval<'a>,
    /// The bytes that may still be loaded.
    budget: &'a mut usize,
}

impl<'a> Preload<'a> {
    fn child(&mut self, branch: &NodeRef<'a>, i: usize) -> Result<NodeRef<'a>, StoreError> {
        if let Location::Disk(_) = branch.page().child(i) {
            *self.budget = self.budget.saturating_sub(PAGE);
        }
        self.tree.child(branch, i)
    }

    /// Loads the subtrees that cover a run of keys, and at least one leaf. Returns the index where it stopped.
    fn branch(&mut self, branch: &NodeRef<'a>, mut run: Range<usize>) -> Result<usize, StoreError> {
        let mut children = Vec::new();
        while !run.is_empty() {
            let (i, end) = child_of_run(&self.tree, branch, self.removal.keys, run.clone())?;
            children.push((i, run.start..end));
            run.start = end;
        }

        self.tree.read_children_ahead(branch, children.iter().map(|(i, _)| *i));
        for (i, run) in children {
            let (child, mut stopped) = (self.child(branch, i)?, run.end);
            if !child.page().is_leaf() {
                stopped = self.branch(&child, run)?;
            } else if self.leaf(&child, run)? {
                let neighbours =
                    [i.wrapping_sub(1), i + 1].into_iter().filter(|i| *i < branch.page().count());
                // The removal succeeds without merging if a neighbour cannot be read.
                neighbours.for_each(|i| drop(self.child(branch, i)));
            }
            if *self.budget == 0 {
                return Ok(stopped);
            }
        }
        Ok(run.end)
    }

    /// Loads the values that stay in extents that become sparse. Returns whether the leaf becomes underfull.
    fn leaf(&mut self, leaf: &NodeRef<'a>, run: Range<usize>) -> Result<bool, StoreError> {
        self.removal.find(&self.tree, leaf, run)?;

        let (page, cells) = (leaf.page(), &self.removal.cells);
        let kept =
            || page.large_refs().filter(|(i, ..)| cells.binary_search(i).is_err()).map(|(.., large)| large);
        let mut usages = Vec::new();
        kept().for_each(|large| add_usage(&mut usages, &large));
        for usage in usages.iter().filter(|usage| usage.extent.is_sparse(usage.live)) {
            // The removal leaves the values where they are if one of them cannot be read.
            drop(self.tree.load_extent(leaf, kept().filter(|large| large.extent == usage.extent)));
            *self.budget = self.budget.saturating_sub(usage.live as usize);
        }

        let removed: usize = cells.iter().map(|i| page.cell_bytes(*i) + SLOT_BYTES).sum();
        Ok((1..MERGE_BELOW_BYTES).contains(&(page.used_bytes() - removed)))
    }
}

/// The child that covers the first key of the run, and where its part of the run ends.
fn child_of_run<'a>(
    tree: &Tree<'a>,
    branch: &NodeRef<'a>,
    keys: &SortedKeys,
    run: Range<usize>,
) -> Result<(usize, usize), StoreError> {
    let i = tree.covering(branch, keys.get(run.start))?;
    if i + 1 == branch.page().count() {
        return Ok((i, run.end));
    }
    let bound = tree.key(branch, i + 1)?;
    Ok((i, keys.first_from(run, tree.order(), &bound)))
}

impl Edit<'_> {
    /// Removes the listed keys in `run`, until the run or `work` is exhausted. Returns the index where it stopped.
    /// Handles at least one leaf.
    ///
    /// Leaves share pages, so replacing some of them makes the file larger. `repacks` replaces their siblings too.
    pub(crate) fn remove_sorted(
        &mut self,
        root: &mut TreeRoot,
        keys: &SortedKeys,
        truncation: Truncation<'_>,
        run: Range<usize>,
        work: &mut usize,
        repacks: bool,
    ) -> Result<usize, StoreError> {
        let Some(top) = self.load_root(root)? else { return Ok(run.end) };

        let mut removal = BulkRemoval { repacks, ..BulkRemoval::new(keys, truncation, work) };
        let listed = run.start..=run.end;
        let stopped = if top.page().is_leaf() {
            removal.find(&self.tree(), &NodeRef::Dirty(top), run.clone())?;
            self.remove_cells(top, &mut removal)?;
            run.end
        } else {
            self.remove_run(top, &mut removal, run)?
        };

        assert!(listed.contains(&stopped), "a removal stops within its run");

        self.collapse_root(root);
        Ok(stopped)
    }

    /// Removes a run of keys below a branch. Returns the index where it stopped.
    fn remove_run(
        &mut self,
        node: &mut Arc<Node>,
        removal: &mut BulkRemoval<'_>,
        mut run: Range<usize>,
    ) -> Result<usize, StoreError> {
        let branch = self.own(node);
        // A child that was changed, to be merged when its right neighbour has had its turn.
        let mut before: Option<usize> = None;

        loop {
            let (mut i, end) =
                child_of_run(&self.tree(), &NodeRef::Dirty(branch), removal.keys, run.clone())?;
            if let Some(left) = before
                && left + 1 != i
                && self.is_underfull(branch, left)
                && self.merge_pair(branch, left)
            {
                i -= 1;
            }

            let outcome;
            (outcome, run.start) = self.remove_below_child(branch, i, removal, run.start..end)?;
            before = match outcome {
                Outcome::Unchanged => None,
                Outcome::Dropped => before,
                Outcome::Changed => Some(self.merge_leftwards(branch, i)),
            };
            if run.is_empty() || *removal.work == 0 {
                break;
            }
        }

        if let Some(last) = before
            && self.is_underfull(branch, last)
        {
            self.merge(branch, last);
        }
        if removal.repacks && branch.page().level() == 1 && branch.page().spare_pages() > 0 {
            self.load_leaves(branch, removal.work);
        }
        Ok(run.start)
    }

    /// Makes all leaves of a branch dirty. One that cannot be read stays where it is.
    fn load_leaves(&mut self, branch: &mut Node, work: &mut usize) {
        let count = branch.page().count();
        self.tree().with_mode(ReadMode::Scan).read_children_ahead(&NodeRef::Dirty(branch), 0..count);
        for i in 0..count {
            drop(self.child_mut(branch, i));
        }
        *work = work.saturating_sub(count * LEAF_WORK);
    }

    /// Removes a run of keys below one child. Returns the effect on the child, and the index where it stopped.
    fn remove_below_child(
        &mut self,
        branch: &mut Node,
        i: usize,
        removal: &mut BulkRemoval<'_>,
        run: Range<usize>,
    ) -> Result<(Outcome, usize), StoreError> {
        if branch.page().level() == 1 {
            let end = run.end;
            return Ok((self.remove_in_leaf(branch, i, removal, run)?, end));
        }

        let child = self.child_mut(branch, i)?;
        let stopped = self.remove_run(child, removal, run)?;
        if child.page().count() > 0 {
            return Ok((Outcome::Changed, stopped));
        }
        *self.dirty_bytes -= PAGE;
        self.drop_child(branch, i);
        Ok((Outcome::Dropped, stopped))
    }

    fn remove_in_leaf(
        &mut self,
        branch: &mut Node,
        i: usize,
        removal: &mut BulkRemoval<'_>,
        run: Range<usize>,
    ) -> Result<Outcome, StoreError> {
        let tree = self.tree();
        let leaf = tree.child(&NodeRef::Dirty(branch), i)?;
        removal.find(&tree, &leaf, run)?;

        if removal.cells.is_empty() && removal.truncated.is_empty() {
            return Ok(Outcome::Unchanged);
        }
        if removal.cells.len() == leaf.page().count() {
            self.drop_leaf(branch, i)?;
            return Ok(Outcome::Dropped);
        }
        let leaf = self.child_mut(branch, i)?;
        self.remove_cells(leaf, removal)?;
        Ok(Outcome::Changed)
    }

    /// Removes or truncates the cells that were found.
    fn remove_cells(
        &mut self,
        leaf: &mut Arc<Node>,
        removal: &mut BulkRemoval<'_>,
    ) -> Result<(), StoreError> {
        if removal.cells.is_empty() && removal.truncated.is_empty() {
            return Ok(());
        }
        let leaf = self.own(leaf);
        for &(cell, len) in &removal.truncated {
            leaf.edit().resize_value(cell, len);
        }
        let released = leaf.remove_entries(&removal.cells);
        let dirty_bytes = *self.dirty_bytes - released.blob_bytes;
        self.release(leaf, released);
        // Charges for the large keys and values that were loaded from extents that became sparse.
        let loaded = *self.dirty_bytes - dirty_bytes;
        *removal.work = removal.work.saturating_sub(loaded / LOADED_BYTES_PER_WORK);
        Ok(())
    }

    /// Frees a leaf and its overflow extents without copying it.
    fn drop_leaf(&mut self, branch: &mut Node, i: usize) -> Result<(), StoreError> {
        let leaf = self.tree().child(&NodeRef::Dirty(branch), i)?;
        let usages = leaf.page().usages();
        self.freed().extend(usages.iter().map(|usage| usage.extent));

        if let NodeRef::Dirty(leaf) = leaf {
            *self.dirty_bytes -= leaf.blobs().map(|blob| blob.held_bytes()).sum::<usize>();
        }
        if let Child::Memory(leaf) = self.drop_child(branch, i) {
            *self.dirty_bytes -= PAGE;
            if leaf.batch != self.batch {
                self.garbage.nodes.push(leaf);
            }
        }
        Ok(())
    }

    /// Whether a child in memory has become small enough to be merged.
    fn is_underfull(&self, branch: &Node, i: usize) -> bool {
        match branch.child(i) {
            Location::Memory(range) => branch.child_at(range).page().used_bytes() < MERGE_BELOW_BYTES,
            Location::Disk(_) => false,
        }
    }

    /// Merges a changed child into its left neighbour, if the neighbour is dirty or the child is underfull. Returns
    /// the child's new index. This packs the remaining entries of many leaves into few.
    fn merge_leftwards(&mut self, branch: &mut Node, i: usize) -> usize {
        let wanted = i > 0 && (self.is_underfull(branch, i) || branch.child_in_memory(i - 1).is_some());
        if wanted && self.merge_pair(branch, i - 1) { i - 1 } else { i }
    }
}
