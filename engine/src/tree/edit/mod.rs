//! Copy-on-write edits of a tree: insert, remove, split and merge.
//!
//! Invariants:
//! - A node that a published root can reach is copied, never changed.
//! - Every page, extent and node that the tree stops using is recorded in [`Garbage`].
//! - An error leaves the content of the tree unchanged.
//! - Edits never allocate pages on disk. Only checkpoints do.

pub(crate) mod bulk;
pub(crate) mod erase;
mod fast_put;
pub(crate) mod overflow;
mod shared_pages;
mod sorted;

use std::collections::HashMap;
use std::sync::Arc;

use super::node::{Child, Node, NodePool, NodeRef, Released};
use super::search::{KEY_ORDER, Tree, TreeRoot};
use crate::error::StoreError;
use crate::file::source::Source;
use crate::page::extent::Extent;
use crate::page::value::Value;
use crate::page::{
    HEADER, KEY_INLINE_MAX, Link, Location, PAGE, SLOT_BYTES, VALUE_INLINE_MAX, branch_cell_bytes,
    leaf_cell_bytes,
};
use crate::tree_id::TreeId;

/// A node that uses fewer bytes is merged with a sibling, if the result is at most [`MERGED_BYTES_MAX`].
pub(crate) const MERGE_BELOW_BYTES: usize = (PAGE - HEADER) / 4;
const MERGED_BYTES_MAX: usize = (PAGE - HEADER) * 3 / 4;
const _: () = assert!(MERGE_BELOW_BYTES < MERGED_BYTES_MAX && MERGED_BYTES_MAX <= PAGE - HEADER);

/// Extents that the trees no longer use. Those of the index are listed separately, because a light checkpoint keeps
/// using them.
#[derive(Debug, Default)]
pub(crate) struct FreedExtents {
    pub(crate) index: Vec<Extent>,
    pub(crate) others: Vec<Extent>,
}

impl FreedExtents {
    /// The list for a tree.
    pub(crate) fn of(&mut self, tree: u8) -> &mut Vec<Extent> {
        if tree == TreeId::Index as u8 { &mut self.index } else { &mut self.others }
    }

    pub(crate) fn append(&mut self, other: &mut FreedExtents) {
        self.index.append(&mut other.index);
        self.others.append(&mut other.others);
    }
}

/// The extents and nodes that the trees no longer use.
///
/// The running checkpoint may write a frozen node after the writer has replaced it. The node's pages are then garbage,
/// unless a sibling shares them. So are its overflow extents, unless a copy of the node takes them over.
#[derive(Debug, Default)]
pub(crate) struct Garbage {
    pub(crate) extents: FreedExtents,
    pub(crate) nodes: Vec<Arc<Node>>,
    /// Nodes for reuse. Only the pool of the current batch is used.
    pub(crate) pool: NodePool,
}

impl Garbage {
    /// Takes over the garbage of a published batch. Keeps only the replaced nodes that the running checkpoint froze,
    /// since it may still write them.
    pub(crate) fn publish(&mut self, batch: &mut Garbage, frozen: Option<u64>) {
        let is_frozen = |made_in: u64| frozen.is_some_and(|frozen| made_in <= frozen);
        self.extents.append(&mut batch.extents);
        // Parents come first, in the order of replacement. So a child is no longer shared when its turn comes.
        for node in batch.nodes.drain(..) {
            if is_frozen(node.batch) {
                self.nodes.push(node);
            } else {
                node.recycle(&mut batch.pool);
            }
        }
    }

    /// After a durable checkpoint, adds the pages and overflow extents that it wrote for replaced nodes to `orphans`,
    /// each with its tree.
    pub(crate) fn resolve(&mut self, orphans: &mut HashMap<Extent, u8>) {
        self.nodes.retain(|node| !add_orphans(node, orphans));
    }
}

/// Adds the pages and extents that a checkpoint wrote for a replaced node. Returns whether it has written the node.
pub(crate) fn add_orphans(node: &Node, orphans: &mut HashMap<Extent, u8>) -> bool {
    let Some(link) = node.written_at.get() else { return false };
    let extents = node.blobs().filter_map(|blob| blob.written_at.get()).map(|large| large.extent);
    orphans.extend(link.pages().chain(extents).map(|extent| (extent, node.page().tree())));
    true
}

/// The writer's context for changing one tree.
#[derive(Debug)]
pub(crate) struct Edit<'s> {
    pub(crate) source: &'s Source,
    pub(crate) id: TreeId,
    /// The batch being built.
    pub(crate) batch: u64,
    pub(crate) garbage: &'s mut Garbage,
    pub(crate) dirty_bytes: &'s mut usize,
}

/// The result of a split: the new right sibling, and the lower bound of its keys.
struct Split {
    separator: Vec<u8>,
    right: Arc<Node>,
}

impl<'s> Edit<'s> {
    pub(crate) fn tree(&self) -> Tree<'s> {
        Tree::new(self.source, self.id)
    }

    /// The list of extents that this tree no longer uses.
    pub(crate) fn freed(&mut self) -> &mut Vec<Extent> {
        self.garbage.extents.of(self.id as u8)
    }

    /// Frees the large keys and values of cells that were removed from the node.
    pub(crate) fn release(&mut self, node: &mut Node, released: Released) {
        *self.dirty_bytes -= released.blob_bytes;
        self.free_sparse(node, released.extents);
    }

    pub(crate) fn own<'n>(&mut self, node: &'n mut Arc<Node>) -> &'n mut Node {
        own(node, self.batch, self.garbage)
    }

    /// The top node of a tree, which becomes dirty if it was on disk. None if the tree is empty.
    pub(crate) fn load_root<'r>(
        &mut self,
        root: &'r mut TreeRoot,
    ) -> Result<Option<&'r mut Arc<Node>>, StoreError> {
        if let TreeRoot::Disk(link) = *root {
            let page = self.tree().root_page(&link)?;
            *root = TreeRoot::Memory(self.load_page(page, &link));
            self.freed().extend(link.pages());
        }
        Ok(if let TreeRoot::Memory(top) = root { Some(top) } else { None })
    }

    /// Copies a clean page into a dirty node.
    fn load_page(&mut self, page: NodeRef<'_>, link: &Link) -> Arc<Node> {
        let (memory, pool) = (self.source.memory(), &mut self.garbage.pool);
        let node = Node::from_disk(page.page(), self.batch, memory, pool);
        self.source.discard(link);
        *self.dirty_bytes += PAGE;
        node
    }

    /// Returns a child as a node in memory, loading it if necessary.
    pub(crate) fn child_mut<'n>(
        &mut self,
        node: &'n mut Node,
        i: usize,
    ) -> Result<&'n mut Arc<Node>, StoreError> {
        let location = match node.child(i) {
            Location::Memory(location) => location,
            Location::Disk(link) => {
                let page = self.tree().child(&NodeRef::Dirty(node), i)?;
                let child = self.load_page(page, &link);
                self.adopt(node, i, child)
            }
        };
        Ok(node.child_at_mut(location))
    }

    pub(crate) fn new_node(&mut self, level: u8) -> Node {
        *self.dirty_bytes += PAGE;
        self.bare_node(level)
    }

    /// An empty node that is not counted as dirty.
    pub(crate) fn bare_node(&mut self, level: u8) -> Node {
        Node::new(self.id, level, self.batch, self.source.memory(), &mut self.garbage.pool)
    }

    pub(crate) fn count_large(&mut self, part: &[u8], inline_max: usize) {
        if part.len() > inline_max {
            *self.dirty_bytes += part.len();
        }
    }

    fn count_entry(&mut self, key: &[u8], value: &[u8]) {
        self.count_large(key, KEY_INLINE_MAX);
        self.count_large(value, VALUE_INLINE_MAX);
    }

    /// Inserts or replaces.
    pub(crate) fn insert(&mut self, root: &mut TreeRoot, key: &[u8], value: &[u8]) -> Result<(), StoreError> {
        let Some(top) = self.load_root(root)? else {
            let mut leaf = self.new_node(0);
            self.count_entry(key, value);
            leaf.insert_entry(0, key, &Value::Page(value));
            *root = TreeRoot::Memory(Arc::new(leaf));
            return Ok(());
        };

        if let Some(split) = self.insert_below(top, key, value, true)? {
            self.add_level(top, split);
        }
        Ok(())
    }

    /// Puts a new root above the halves of the old one.
    fn add_level(&mut self, top: &mut Arc<Node>, split: Split) {
        let mut branch = self.new_node(top.page().level() + 1);
        branch.insert_child(0, b"", Child::Memory(top.clone()));
        self.count_large(&split.separator, KEY_INLINE_MAX);
        branch.insert_child(1, &split.separator, Child::Memory(split.right));
        *top = Arc::new(branch);
    }

    /// `edge`: the node is the last of its level.
    fn insert_below(
        &mut self,
        node: &mut Arc<Node>,
        key: &[u8],
        value: &[u8],
        edge: bool,
    ) -> Result<Option<Split>, StoreError> {
        if node.page().is_leaf() {
            return self.insert_leaf(node, key, value, edge);
        }

        let i = self.tree().covering(&NodeRef::Dirty(node), key)?;
        let branch = self.own(node);
        let last = i + 1 == branch.page().count();
        let child = self.child_mut(branch, i)?;
        match self.insert_below(child, key, value, edge && last)? {
            None => Ok(None),
            // The child has been split: failing now would lose its right half.
            Some(split) => {
                self.insert_branch(branch, i + 1, split, edge).inspect_err(|e| self.source.stop_batch(e))
            }
        }
    }

    fn insert_leaf(
        &mut self,
        node: &mut Arc<Node>,
        key: &[u8],
        value: &[u8],
        edge: bool,
    ) -> Result<Option<Split>, StoreError> {
        let (i, found) = self.tree().lower_bound(&NodeRef::Dirty(node), key)?;
        debug_assert!(found || node.page().sorts_before_cell(i, key), "an insert keeps the leaf sorted");

        if found && can_set_value(node, i, value) {
            self.own(node).edit().set_value(i, value);
            return Ok(None);
        }

        // The split is planned first: that reads keys and may fail, and an error must leave the entries unchanged.
        let free = node.page().free_bytes() + if found { node.page().cell_bytes(i) + SLOT_BYTES } else { 0 };
        let split = match free < leaf_cell_bytes(key.len(), value.len()) {
            false => None,
            true if found => {
                let mut without = node.copy(self.batch, &mut self.garbage.pool);
                self.own(&mut without).remove_entry(i);
                Some(self.leaf_split(&without, i, key, value, edge)?)
            }
            true => Some(self.leaf_split(node, i, key, value, edge)?),
        };

        let leaf = self.own(node);
        if let Some((at, _)) = &split {
            // Uses the index that a cell will have after the insert.
            let is_left = |cell| cell + usize::from(!found && cell >= i) < *at;
            self.separate_extents(leaf, is_left, found.then_some(i))?;
        }

        if found {
            let released = leaf.remove_entry(i);
            self.release(leaf, released);
        }

        let Some((at, separator)) = split else {
            self.insert_fitting(leaf, i, key, &Value::Page(value));
            return Ok(None);
        };
        self.before_entry(leaf, key, value);
        Ok(Some(self.split_leaf(leaf, at, separator, (i, key, value))))
    }

    /// Inserts an entry that fits.
    pub(crate) fn insert_fitting(&mut self, leaf: &mut Node, i: usize, key: &[u8], value: &Value<'_>) {
        self.before_entry(leaf, key, value);
        leaf.insert_entry(i, key, value);
    }

    /// Prepares a leaf for a new entry with a large key or value.
    fn before_entry(&mut self, leaf: &mut Node, key: &[u8], value: &[u8]) {
        if key.len() > KEY_INLINE_MAX || value.len() > VALUE_INLINE_MAX {
            self.gather_small(leaf);
            self.count_entry(key, value);
        }
    }

    /// Plans the split of a full leaf for a new entry at `i`. Returns the number of entries on the left, counting the
    /// new one, and the separator.
    fn leaf_split(
        &self,
        node: &Node,
        i: usize,
        key: &[u8],
        value: &[u8],
        edge: bool,
    ) -> Result<(usize, Vec<u8>), StoreError> {
        let at = split_point(node, i, leaf_cell_bytes(key.len(), value.len()), edge);
        let tree = self.tree();
        let node = NodeRef::Dirty(node);
        let separator = if i + 1 == at {
            tree.order().separator(key, &tree.key(&node, i)?)
        } else if i == at {
            tree.order().separator(&tree.key(&node, at - 1)?, key)
        } else {
            let right = if i < at { at - 1 } else { at };
            tree.order().separator(&tree.key(&node, right - 1)?, &tree.key(&node, right)?)
        };
        Ok((at, separator.ok_or_else(|| tree.malformed(&node, KEY_ORDER, at))?))
    }

    fn split_leaf(
        &mut self,
        leaf: &mut Node,
        at: usize,
        separator: Vec<u8>,
        (i, key, value): (usize, &[u8], &[u8]),
    ) -> Split {
        let mut right = self.new_node(0);
        if i < at {
            leaf.move_tail(at - 1, &mut right);
            leaf.insert_entry(i, key, &Value::Page(value));
        } else {
            leaf.move_tail(at, &mut right);
            right.insert_entry(i - at, key, &Value::Page(value));
        }

        assert!(leaf.page().count() > 0 && right.page().count() > 0, "a split leaves entries on both sides");
        Split { separator, right: Arc::new(right) }
    }

    /// Puts the right half of a split child at `i` of its parent, which may split in turn.
    fn insert_branch(
        &mut self,
        branch: &mut Node,
        i: usize,
        split: Split,
        edge: bool,
    ) -> Result<Option<Split>, StoreError> {
        let Split { separator: key, right: child } = split;
        self.check_new_separator(branch, i, &key)?;

        let child = Child::Memory(child);
        let bytes = branch_cell_bytes(key.len(), self.id);
        if bytes <= branch.page().free_bytes() {
            self.count_large(&key, KEY_INLINE_MAX);
            branch.insert_child(i, &key, child);
            branch.edit().set_run_position(i + 1);
            return Ok(None);
        }

        let at = split_point(branch, i, bytes, edge);
        let is_left = |cell| cell + usize::from(cell >= i) < at;
        self.separate_extents(branch, is_left, None)?;
        self.separate_leaves(branch, is_left)?;
        let mut right = self.new_node(branch.page().level());
        if i == at {
            branch.move_tail(at, &mut right);
            right.insert_child(0, b"", child);
            return Ok(Some(Split { separator: key, right: Arc::new(right) }));
        }

        // The key of the first cell on the right moves up to the parent.
        let first = if i < at { at - 1 } else { at };
        let separator = self.tree().key(&NodeRef::Dirty(branch), first)?.to_vec();
        branch.move_tail(first, &mut right);
        let released = right.blank_first_key();
        self.release(&mut right, released);

        self.count_large(&key, KEY_INLINE_MAX);
        let (into, i) = if i < at { (branch, i) } else { (&mut right, i - at) };
        into.insert_child(i, &key, child);
        into.edit().set_run_position(i + 1);
        Ok(Some(Split { separator, right: Arc::new(right) }))
    }

    /// Checks that a new separator sorts between its neighbours. Errors: Corrupt, Io.
    fn check_new_separator(&self, branch: &Node, i: usize, key: &[u8]) -> Result<(), StoreError> {
        let (tree, node) = (self.tree(), NodeRef::Dirty(branch));
        if i > branch.page().first_keyed() {
            tree.check_precedes(&node, i - 1, key)?;
        }
        if i < branch.page().count() { tree.check_follows(&node, i, key) } else { Ok(()) }
    }

    /// Removes a key. The caller has checked that it exists, so that a missing key copies no path.
    pub(crate) fn remove(&mut self, root: &mut TreeRoot, key: &[u8]) -> Result<(), StoreError> {
        let Some(top) = self.load_root(root)? else { return Ok(()) };
        self.remove_below(top, key)?;
        self.collapse_root(root);
        Ok(())
    }

    /// Removes root nodes that are empty or have only one child.
    pub(crate) fn collapse_root(&mut self, root: &mut TreeRoot) {
        while let TreeRoot::Memory(top) = root {
            let (count, leaf) = (top.page().count(), top.page().is_leaf());
            if count > 1 || (leaf && count == 1) {
                break;
            }
            *self.dirty_bytes -= PAGE;
            *root = if count == 0 {
                TreeRoot::Empty
            } else {
                match self.own(top).remove_child(0).0 {
                    Child::Disk(link) => TreeRoot::Disk(link),
                    Child::Memory(node) => TreeRoot::Memory(node),
                }
            };
        }
    }

    fn remove_below(&mut self, node: &mut Arc<Node>, key: &[u8]) -> Result<(), StoreError> {
        if node.page().is_leaf() {
            let (i, found) = self.tree().lower_bound(&NodeRef::Dirty(node), key)?;
            assert!(found, "the caller has checked that the key exists");
            let leaf = self.own(node);
            let released = leaf.remove_entry(i);
            self.release(leaf, released);
            return Ok(());
        }

        let i = self.tree().covering(&NodeRef::Dirty(node), key)?;
        let branch = self.own(node);
        let child = self.child_mut(branch, i)?;
        self.remove_below(child, key)?;

        let (count, used) = (child.page().count(), child.page().used_bytes());
        if count == 0 {
            *self.dirty_bytes -= PAGE;
            self.drop_child(branch, i);
            return Ok(());
        }
        if used < MERGE_BELOW_BYTES {
            self.merge(branch, i);
        }
        Ok(())
    }

    /// Removes a child from its parent, and frees its pages. The first remaining cell loses its key.
    pub(crate) fn drop_child(&mut self, branch: &mut Node, i: usize) -> Child {
        let (child, released) = branch.remove_child(i);
        self.release(branch, released);
        if let Child::Disk(link) = &child {
            self.free_child(branch, link);
        }
        if i == 0 && branch.page().count() > 0 {
            let released = branch.blank_first_key();
            self.release(branch, released);
        }
        child
    }

    /// Merges an underfull child with a sibling, if both together leave room for more.
    pub(crate) fn merge(&mut self, branch: &mut Node, i: usize) {
        let count = branch.page().count();
        if count > 1 {
            self.merge_pair(branch, if i + 1 < count { i } else { i - 1 });
        }
    }

    /// Merges two children, if the result leaves room for inserts. Returns whether it did.
    pub(crate) fn merge_pair(&mut self, branch: &mut Node, left: usize) -> bool {
        self.try_merge(branch, left).unwrap_or_else(|error| {
            // The removal has succeeded and the tree is valid. A reader of the sibling gets the error.
            log::warn!("cannot read a neighbouring page to merge it; it stays sparse: {error}");
            false
        })
    }

    /// An error changes nothing.
    fn try_merge(&mut self, branch: &mut Node, left: usize) -> Result<bool, StoreError> {
        let tree = self.tree();
        let parent = NodeRef::Dirty(branch);
        let (a, b) = (tree.child(&parent, left)?, tree.child(&parent, left + 1)?);
        let separator = tree.key(&parent, left + 1)?;
        let level = a.page().level();
        let extra = if level > 0 { branch_cell_bytes(separator.len(), self.id) } else { 0 };
        if a.page().used_bytes() + b.page().used_bytes() + extra > MERGED_BYTES_MAX {
            return Ok(false);
        }

        tree.check_separator(&a, &b, &separator)?;
        let separator = separator.to_vec();
        drop((a, b));

        self.child_mut(branch, left)?;
        self.child_mut(branch, left + 1)?;
        let Child::Memory(mut right) = self.drop_child(branch, left + 1) else {
            unreachable!("child_mut put it in memory")
        };
        let right = self.own(&mut right);
        let target = self.child_mut(branch, left)?;
        let target = self.own(target);

        if level > 0 {
            // The first cell of the right node has no key. It gets the separator.
            let (first, _) = right.remove_child(0);
            self.count_large(&separator, KEY_INLINE_MAX);
            target.insert_child(target.page().count(), &separator, first);
        }

        right.move_tail(0, target);
        *self.dirty_bytes -= PAGE;
        Ok(true)
    }
}

/// Whether a new value can replace that of a cell, without any other change to the leaf.
fn can_set_value(leaf: &Node, i: usize, value: &[u8]) -> bool {
    let page = leaf.page();
    !page.has_large_value(i) && value.len() <= VALUE_INLINE_MAX.min(page.value_len(i) + page.free_bytes())
}

/// Makes a node writable: replaces it with a copy, unless the current batch created it.
pub(crate) fn own<'n>(node: &'n mut Arc<Node>, batch: u64, garbage: &mut Garbage) -> &'n mut Node {
    if node.batch != batch {
        assert!(node.batch < batch, "a node is never newer than the batch that is being built");
        let copy = node.copy(batch, &mut garbage.pool);
        garbage.nodes.push(std::mem::replace(node, copy));
    }
    Arc::get_mut(node).expect("no root holds a node of the batch that is being built")
}

/// Chooses where to split a full page for a new cell of `bytes` bytes at `i`. Returns the number of cells on the
/// left, counting the new one.
///
/// An append to the last page of a level leaves the left page full. So does an ascending run of inserts at the end of
/// any page. A run in the middle of a page splits off the cells to its right, if they are the smaller half. Otherwise
/// the halves have equal size.
fn split_point(node: &Node, i: usize, bytes: usize, edge: bool) -> usize {
    let page = node.page();
    let count = page.count();
    if i == count && (edge || page.run_position() == i) {
        return i;
    }

    let size = |cell: usize| match cell.cmp(&i) {
        std::cmp::Ordering::Less => page.cell_bytes(cell) + SLOT_BYTES,
        std::cmp::Ordering::Equal => bytes,
        std::cmp::Ordering::Greater => page.cell_bytes(cell - 1) + SLOT_BYTES,
    };
    let total = page.used_bytes() + bytes;
    if i > 0 && page.run_position() == i {
        let left: usize = (0..=i).map(size).sum();
        if left >= total / 2 {
            return if left <= PAGE - HEADER { i + 1 } else { i };
        }
    }

    let (mut left, mut at) = (0, 0);
    while at < count {
        let next = left + size(at);
        if at > 0 && (next > PAGE - HEADER || next.abs_diff(total - next) >= left.abs_diff(total - left)) {
            break;
        }
        left = next;
        at += 1;
    }
    at
}
