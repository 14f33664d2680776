//! Dirty nodes: pages in memory that no checkpoint has written yet.
//!
//! A node has the bytes of a page, and *side tables* for its children and large keys and values that are also in
//! memory. Nodes form a persistent tree: the writer copies a node that an older root may hold before changing it.
//!
//! Invariants:
//! - A node that a published root can reach never changes, except for its on-disk location and its cached sums.
//! - The side tables hold exactly what the cells refer to.
//! - Mutable access to a node or to one of its children clears its cached sums.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use super::blob::Blob;
use super::page_buffer::PageBuffer;
use super::written_at::WrittenAt;
use crate::error::PageHint;
use crate::file::access::CleanPage;
use crate::file::memory::{Memory, Reservation};
use crate::page::extent::{CellPart, Extent, LargeRef, add_usage};
use crate::page::order::Order;
use crate::page::value::Value;
use crate::page::{
    CellValue, KEY_INLINE_MAX, Link, Location, PAGE, PageBytes, PageMut, PageView, Sums, VALUE_INLINE_MAX,
};
use crate::tree_id::TreeId;

/// A child of a branch: a page on disk, or a node.
#[derive(Debug, Clone)]
pub(crate) enum Child {
    Disk(Link),
    Memory(Arc<Node>),
}

/// A readable page: dirty or clean.
#[derive(Debug, Clone)]
pub(crate) enum NodeRef<'a> {
    /// In memory, not written yet.
    Dirty(&'a Node),
    /// Clean, and kept by the root's generation.
    Borrowed(&'a [u8]),
    /// In the cache, kept by this reference.
    Cached(Bytes),
}

impl<'a> NodeRef<'a> {
    #[inline]
    pub(crate) fn page(&self) -> PageView<'_> {
        match self {
            NodeRef::Dirty(node) => node.page(),
            NodeRef::Borrowed(bytes) => PageView(bytes),
            NodeRef::Cached(bytes) => PageView(bytes),
        }
    }

    /// Says how to find cell `i` again. Uses only inline keys: a large one may be unreadable.
    pub(crate) fn page_hint(&self, i: usize) -> PageHint {
        let page = self.page();
        let cells = (i..page.count()).chain((0..i).rev()).filter(|i| *i >= page.first_keyed());
        match cells.map(|i| page.key(i)).find(|(_, is_large)| !is_large) {
            Some((key, _)) => PageHint::Key(key.to_vec()),
            None if page.is_leaf() => PageHint::Leaf,
            None => PageHint::Branch,
        }
    }

    /// Bytes of the page.
    pub(crate) fn slice(&self, range: std::ops::Range<usize>) -> Value<'a> {
        match self {
            NodeRef::Dirty(node) => Value::Page(&node.page().0[range]),
            NodeRef::Borrowed(bytes) => Value::Page(&bytes[range]),
            NodeRef::Cached(bytes) => Value::Shared(bytes.slice(range)),
        }
    }
}

impl<'a> From<CleanPage<'a>> for NodeRef<'a> {
    #[inline]
    fn from(page: CleanPage<'a>) -> NodeRef<'a> {
        match page {
            CleanPage::Borrowed(bytes) => NodeRef::Borrowed(bytes),
            CleanPage::Cached(bytes) => NodeRef::Cached(bytes),
        }
    }
}

const CHILDREN_PER_CHUNK: usize = 4;
type Chunk = [Option<Arc<Node>>; CHILDREN_PER_CHUNK];

/// The dirty children of a branch. They are shared in chunks, so that copying a branch updates few reference counts.
/// Chunks are small, because their counts are in the CPU cache more often than those of the children.
#[derive(Debug, Clone, Default)]
pub(crate) struct Children(Vec<Arc<Chunk>>);

impl Children {
    fn get(&self, location: usize) -> &Arc<Node> {
        self.0[location / CHILDREN_PER_CHUNK][location % CHILDREN_PER_CHUNK]
            .as_ref()
            .expect("the branch's cell names a child of this table")
    }

    fn get_mut(&mut self, location: usize) -> &mut Arc<Node> {
        let chunk = Arc::make_mut(&mut self.0[location / CHILDREN_PER_CHUNK]);
        chunk[location % CHILDREN_PER_CHUNK].as_mut().expect("the branch's cell names a child of this table")
    }

    fn add(&mut self, node: Arc<Node>) -> usize {
        for (c, chunk) in self.0.iter_mut().enumerate() {
            if let Some(free) = chunk.iter().position(Option::is_none) {
                Arc::make_mut(chunk)[free] = Some(node);
                return c * CHILDREN_PER_CHUNK + free;
            }
        }
        let mut chunk = Chunk::default();
        chunk[0] = Some(node);
        self.0.push(Arc::new(chunk));
        (self.0.len() - 1) * CHILDREN_PER_CHUNK
    }

    fn take(&mut self, location: usize) -> Arc<Node> {
        let chunk = Arc::make_mut(&mut self.0[location / CHILDREN_PER_CHUNK]);
        chunk[location % CHILDREN_PER_CHUNK].take().expect("the branch's cell names a child of this table")
    }

    /// Moves the children of all unshared chunks to `into`.
    fn drain_unshared(self, into: &mut Vec<Arc<Node>>) {
        for chunk in self.0 {
            if let Ok(chunk) = Arc::try_unwrap(chunk) {
                into.extend(chunk.into_iter().flatten());
            }
        }
    }

    /// Whether no child is in memory.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.iter().all(|chunk| chunk.iter().all(Option::is_none))
    }
}

/// A page in memory. The fields that a descent and a copy need come first, within two cache lines.
#[derive(Debug)]
#[repr(C)]
pub(crate) struct Node {
    /// The batch that made it: the writer may change it in place until that batch is published.
    pub(crate) batch: u64,
    buffer: PageBuffer,
    children: Children,
    blobs: Vec<Option<Arc<Blob>>>,
    /// The sums of its subtree, computed on first use.
    pub(crate) sums: OnceLock<Sums>,
    reservation: Reservation,
    /// Where the running checkpoint put it.
    pub(crate) written_at: WrittenAt<Link>,
}

/// The memory of a node: its page, the struct, and an allowance for side tables, which most nodes do not have.
pub(crate) const NODE_BYTES: usize = PAGE + size_of::<Node>() + 64;

/// The large keys and values of removed cells, for the caller to free.
#[derive(Debug, Default)]
pub(crate) struct Released {
    /// The extent of each one on disk. Other cells may still refer to it.
    pub(crate) extents: Vec<Extent>,
    /// The total size of those in memory.
    pub(crate) blob_bytes: usize,
}

/// The most memory that stays in use for the sake of a sparse extent. Megabytes of zeros fill less than half a page.
const REPACKED_BYTES_MAX: usize = 64 << 10;

const POOLED_IS_UNSHARED: &str = "a pooled node is not shared";

/// Mutable access to a node that was just taken from the pool.
fn unshared(node: &mut Arc<Node>) -> &mut Node {
    Arc::get_mut(node).expect(POOLED_IS_UNSHARED)
}

impl Node {
    /// An empty node. A tree never keeps one.
    pub(crate) fn new(tree: TreeId, level: u8, batch: u64, memory: &Memory, pool: &mut NodePool) -> Node {
        let node = pool.node(level > 0, memory);
        let mut node = Arc::into_inner(node).expect(POOLED_IS_UNSHARED);
        node.batch = batch;
        node.buffer.edit().init(tree as u8, level, Order::of(tree));
        node
    }

    /// Copies a clean page into a new node.
    pub(crate) fn from_disk(
        page: PageView<'_>,
        batch: u64,
        memory: &Memory,
        pool: &mut NodePool,
    ) -> Arc<Node> {
        let mut copy = pool.node(!page.is_leaf(), memory);
        let node = unshared(&mut copy);
        node.batch = batch;
        node.buffer.edit().copy_of(page);
        copy
    }

    /// A node without content, and without a batch.
    pub(crate) fn blank(shared: bool, memory: &Memory) -> Node {
        Node {
            batch: 0,
            buffer: PageBuffer::blank(shared),
            children: Children::default(),
            blobs: Vec::new(),
            sums: OnceLock::new(),
            reservation: memory.reserve(NODE_BYTES),
            written_at: WrittenAt::default(),
        }
    }

    /// Copies the node for another batch.
    pub(crate) fn copy(&self, batch: u64, pool: &mut NodePool) -> Arc<Node> {
        let mut copy = pool.node(self.buffer.is_shared(), self.reservation.memory());
        let node = unshared(&mut copy);
        node.batch = batch;
        node.buffer.copy_of(&self.buffer);
        node.children.0.extend_from_slice(&self.children.0);
        node.blobs.extend_from_slice(&self.blobs);
        node.sums = self.sums.clone();
        copy
    }

    /// Drops a reference. If it was the last one, the node goes to the pool.
    pub(crate) fn recycle(mut self: Arc<Node>, pool: &mut NodePool) {
        if let Some(node) = Arc::get_mut(&mut self) {
            node.clear();
            pool.put(self);
        }
    }

    /// Resets the node for reuse. Its page buffer keeps stale bytes.
    fn clear(&mut self) {
        self.children.0.clear();
        self.blobs.clear();
        self.sums = OnceLock::new();
        self.written_at = WrittenAt::default();
    }

    /// Whether copies may share its page buffer, which is true of branches.
    pub(crate) fn is_shared(&self) -> bool {
        self.buffer.is_shared()
    }

    pub(crate) fn page(&self) -> PageView<'_> {
        PageView(&self.buffer.bytes()[..])
    }

    pub(crate) fn bytes(&self) -> &PageBytes {
        self.buffer.bytes()
    }

    pub(crate) fn edit(&mut self) -> PageMut<'_> {
        self.sums.take();
        self.buffer.edit()
    }

    pub(crate) fn blob(&self, location: usize) -> &Arc<Blob> {
        self.blobs[location].as_ref().expect("the cell names a blob of this table")
    }

    pub(crate) fn blobs(&self) -> impl Iterator<Item = &Arc<Blob>> {
        self.blobs.iter().flatten()
    }

    fn take_blob(&mut self, location: usize) -> Arc<Blob> {
        self.blobs[location].take().expect("the cell names a blob of this table")
    }

    fn add_blob(&mut self, blob: Arc<Blob>) -> usize {
        match self.blobs.iter().position(Option::is_none) {
            Some(free) => {
                self.blobs[free] = Some(blob);
                free
            }
            None => {
                self.blobs.push(Some(blob));
                self.blobs.len() - 1
            }
        }
    }

    fn add_large(&mut self, part: &Value<'_>, inline_max: usize) -> Option<usize> {
        (part.len() > inline_max)
            .then(|| self.add_blob(Blob::new(part.to_bytes(), self.reservation.memory())))
    }

    /// Inserts an entry that fits. A large value that is shared is not copied.
    pub(crate) fn insert_entry(&mut self, i: usize, key: &[u8], value: &Value<'_>) {
        if key.len() <= KEY_INLINE_MAX && value.len() <= VALUE_INLINE_MAX {
            self.edit().insert_inline(i, key, value);
        } else {
            let large_key = self.add_large(&Value::Page(key), KEY_INLINE_MAX);
            let large_value = self.add_large(value, VALUE_INLINE_MAX);
            self.edit().insert_entry(i, key, large_key, value, large_value);
        }
        self.edit().set_run_position(i + 1);
    }

    /// Inserts a child that fits.
    pub(crate) fn insert_child(&mut self, i: usize, key: &[u8], child: Child) {
        if let Child::Memory(node) = &child {
            self.assert_is_parent_of(node);
        }

        let large_key = self.add_large(&Value::Page(key), KEY_INLINE_MAX);
        let child = match child {
            Child::Disk(link) => Location::Disk(link),
            Child::Memory(node) => Location::Memory(self.children.add(node)),
        };
        self.edit().insert_child(i, key, large_key, child);
    }

    fn assert_is_parent_of(&self, child: &Node) {
        assert_eq!(child.page().level() + 1, self.page().level(), "all leaves have the same depth");
    }

    pub(crate) fn child(&self, i: usize) -> Location<Link> {
        self.page().child(i)
    }

    /// The side-table index of child `i`, if the node is a branch and the child is in memory.
    pub(crate) fn child_in_memory(&self, i: usize) -> Option<usize> {
        if self.page().is_leaf() {
            return None;
        }
        match self.child(i) {
            Location::Memory(location) => Some(location),
            Location::Disk(_) => None,
        }
    }

    /// The child at an index of the side table.
    pub(crate) fn child_at(&self, location: usize) -> &Arc<Node> {
        self.children.get(location)
    }

    /// The children in memory, in no order.
    pub(crate) fn children(&self) -> impl Iterator<Item = &Arc<Node>> {
        self.children.0.iter().flat_map(|chunk| chunk.iter().flatten())
    }

    pub(crate) fn child_at_mut(&mut self, location: usize) -> &mut Arc<Node> {
        self.sums.take();
        self.children.get_mut(location)
    }

    /// Replaces a link to a page with a dirty node. Returns its index in the side table.
    pub(crate) fn adopt(&mut self, i: usize, node: Arc<Node>) -> usize {
        self.assert_is_parent_of(&node);
        let location = self.children.add(node);
        self.edit().set_child(i, Location::Memory(location));
        location
    }

    pub(crate) fn remove_entry(&mut self, i: usize) -> Released {
        let released = self.release(&[i]);
        self.edit().remove(i);
        released
    }

    /// Removes entries, given in ascending order.
    pub(crate) fn remove_entries(&mut self, cells: &[usize]) -> Released {
        let released = self.release(cells);
        self.edit().remove_many(cells);
        released
    }

    pub(crate) fn remove_child(&mut self, i: usize) -> (Child, Released) {
        let released = self.release(&[i]);
        let child = match self.child(i) {
            Location::Disk(link) => Child::Disk(link),
            Location::Memory(location) => Child::Memory(self.children.take(location)),
        };
        self.edit().remove(i);
        (child, released)
    }

    /// Removes the key from the first cell of a branch.
    pub(crate) fn blank_first_key(&mut self) -> Released {
        let released = self.release(&[0]);
        self.edit().blank_key(0);
        released
    }

    /// Gives up the large keys and values of cells that are about to lose them.
    fn release(&mut self, cells: &[usize]) -> Released {
        let mut released = Released::default();
        for &i in cells {
            let page = self.page();
            let key = page.key(i).1.then(|| page.large_key(i).0);
            let value = match page.is_leaf().then(|| page.value(i)) {
                Some(CellValue::Large(location, _)) => Some(location),
                _ => None,
            };

            for location in key.into_iter().chain(value) {
                match location {
                    Location::Disk(large) => released.extents.push(large.extent),
                    Location::Memory(at) => released.blob_bytes += self.take_blob(at).held_bytes(),
                }
            }
        }
        released
    }

    /// Points a large key or value at a blob in memory.
    pub(crate) fn set_blob(&mut self, i: usize, part: CellPart, blob: Arc<Blob>) {
        let location = self.add_blob(blob);
        self.edit().set_large(i, part, Location::Memory(location));
    }

    /// Replaces a large value in memory with another, and returns the old one.
    pub(crate) fn replace_large_value(&mut self, i: usize, blob: Arc<Blob>) -> Arc<Blob> {
        let CellValue::Large(Location::Memory(location), _) = self.page().value(i) else {
            unreachable!("the caller has inserted a large value")
        };
        self.edit().set_value_blob(i, location, blob.len());
        self.blobs[location].replace(blob).expect("the cell names a blob of this table")
    }

    /// Moves the cells from `from` on to the end of another node of the same kind. The caller ensures that no extent
    /// is needed on both sides.
    pub(crate) fn move_tail(&mut self, from: usize, to: &mut Node) {
        assert_eq!(self.page().level(), to.page().level(), "cells move only within a level");

        let shift = to.page().count();
        let memory: Vec<(usize, CellPart, usize)> =
            self.memory_parts().filter(|(i, ..)| *i >= from).collect();
        for i in from..self.page().count() {
            to.edit().append_cell(self.page(), i);
            if let Some(location) = self.child_in_memory(i) {
                let location = to.children.add(self.children.take(location));
                to.edit().set_child(shift + i - from, Location::Memory(location));
            }
        }

        for (i, part, location) in memory {
            to.set_blob(shift + i - from, part, self.take_blob(location));
        }

        self.edit().truncate(from);
        self.edit().refresh_heads();
        to.edit().refresh_heads();
    }

    /// The large keys and values in memory: cell index, part, and index in the side table.
    pub(crate) fn memory_parts(&self) -> impl Iterator<Item = (usize, CellPart, usize)> {
        // Most nodes have none, which saves scanning the cells.
        let any = self.blobs().next().is_some();
        let parts = any.then(|| self.page().large_parts()).into_iter().flatten();
        parts.filter_map(|(i, part, location)| match location {
            Location::Memory(location) => Some((i, part, location)),
            Location::Disk(_) => None,
        })
    }

    /// Frees one node, and adds its children to `rest` instead of freeing them recursively.
    pub(crate) fn free(mut self: Arc<Node>, rest: &mut Vec<Arc<Node>>, pool: &mut NodePool) {
        if let Some(node) = Arc::get_mut(&mut self) {
            std::mem::take(&mut node.children).drain_unshared(rest);
            if pool.is_low() {
                node.clear();
                pool.put(self);
            }
        }
    }

    /// Replaces the children that the checkpoint has written with links to their pages.
    pub(crate) fn relink_children(&mut self) {
        for i in 0..self.page().count() {
            if let Some(location) = self.child_in_memory(i)
                && let Some(link) = self.child_at(location).written_at.get()
            {
                self.children.take(location);
                self.edit().set_child(i, Location::Disk(link));
            }
        }
        if self.children.is_empty() {
            self.children = Children::default();
        }
    }

    /// Replaces the blobs that the checkpoint has written with references, if `claim` grants the node their extent.
    /// The other blobs stay in memory and count as unwritten. So do short ones in a sparse extent, which the next
    /// checkpoint packs together with their new neighbours.
    pub(crate) fn relink_large(&mut self, mut claim: impl FnMut(Extent) -> bool) {
        let written: Vec<(usize, CellPart, usize, LargeRef)> = self
            .memory_parts()
            .filter_map(|(i, part, location)| {
                Some((i, part, location, self.blob(location).written_at.get()?))
            })
            .collect();

        let mut usages = Vec::new();
        written.iter().for_each(|(.., large)| add_usage(&mut usages, large));
        let held_bytes = |extent: Extent| -> usize {
            let parts = written.iter().filter(|(.., large)| large.extent == extent);
            parts.map(|(_, _, location, _)| self.blob(*location).held_bytes()).sum()
        };
        usages.retain(|usage| {
            let is_kept =
                usage.extent.is_sparse(usage.live) && held_bytes(usage.extent) <= REPACKED_BYTES_MAX;
            !is_kept && claim(usage.extent)
        });

        for (i, part, location, large) in written {
            let blob = self.take_blob(location);
            match usages.iter().any(|usage| usage.extent == large.extent) {
                true => self.edit().set_large(i, part, Location::Disk(large)),
                false => self.set_blob(i, part, blob.unwritten_copy()),
            }
        }
    }
}

/// The capacity of the pool. A batch returns about as many nodes as it takes. In larger batches other costs dominate.
pub(crate) const POOL_NODES_MAX: usize = 512;

/// Unused nodes, kept for reuse. They are still in the CPU cache, unlike the memory that the allocator would return.
/// They count towards the store's memory.
#[derive(Debug, Default)]
pub(crate) struct NodePool {
    leaves: Vec<Arc<Node>>,
    /// These keep their shared page buffers until they are reused.
    branches: Vec<Arc<Node>>,
}

impl NodePool {
    /// Returns an unshared node with stale page bytes. `shared` selects a page buffer for a branch.
    pub(crate) fn node(&mut self, shared: bool, memory: &Memory) -> Arc<Node> {
        let list = if shared { &mut self.branches } else { &mut self.leaves };
        list.pop().unwrap_or_else(|| Arc::new(Node::blank(shared, memory)))
    }

    /// Adds a node, which must be cleared and unshared.
    pub(crate) fn put(&mut self, node: Arc<Node>) {
        assert_eq!(Arc::strong_count(&node), 1, "{POOLED_IS_UNSHARED}");
        if self.leaves.len() + self.branches.len() < POOL_NODES_MAX {
            let list = if node.is_shared() { &mut self.branches } else { &mut self.leaves };
            list.push(node);
        }
    }

    /// Whether a batch of the usual size may need more.
    pub(crate) fn is_low(&self) -> bool {
        self.leaves.len() < POOL_NODES_MAX / 4
    }

    pub(crate) fn clear(&mut self) {
        self.leaves.clear();
        self.branches.clear();
    }
}
