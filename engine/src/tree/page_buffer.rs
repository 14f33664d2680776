//! The page buffer of a dirty node: owned by a leaf, or shared between the copies of a branch.
//!
//! A leaf is copied in order to change it, so it owns its buffer. A branch is usually copied only to replace a child
//! in its side table. Its copies therefore share one buffer until a cell changes.
//!
//! Buffers are reused, so the gap between slots and cells may hold stale bytes.

use std::sync::Arc;

use crate::file::memory::Memory;
use crate::page::{PAGE, PageBytes, PageMut, PageView};
use crate::tree::node::Node;

/// The capacity of the pool. A batch returns about as many nodes as it takes. In larger batches other costs dominate.
pub(crate) const SPARE_MAX: usize = 512;

/// A page's bytes.
#[derive(Debug)]
pub(crate) enum Sheet {
    Own(Box<PageBytes>),
    Shared(Arc<PageBytes>),
}

impl Sheet {
    #[inline]
    pub(crate) fn bytes(&self) -> &PageBytes {
        match self {
            Sheet::Own(bytes) => bytes,
            Sheet::Shared(bytes) => bytes,
        }
    }

    #[inline]
    pub(crate) fn edit(&mut self) -> PageMut<'_> {
        PageMut(match self {
            Sheet::Own(bytes) => bytes,
            Sheet::Shared(bytes) => Arc::make_mut(bytes),
        })
    }

    /// Allocates a zeroed buffer.
    pub(crate) fn blank(shared: bool) -> Sheet {
        if shared { Sheet::Shared(Arc::new([0; PAGE])) } else { Sheet::Own(Box::new([0; PAGE])) }
    }

    /// Whether it may be shared with copies.
    pub(crate) fn is_shared(&self) -> bool {
        matches!(self, Sheet::Shared(_))
    }

    /// Copies or shares the content of another buffer of the same kind.
    pub(crate) fn copy_of(&mut self, other: &Sheet) {
        match (self, other) {
            (Sheet::Shared(this), Sheet::Shared(other)) => *this = other.clone(),
            (this, other) => this.edit().copy_of(PageView(&other.bytes()[..])),
        }
    }
}

/// Unused nodes, kept for reuse. They are still in the CPU cache, unlike the memory that the allocator would return.
/// They count towards the store's memory.
#[derive(Debug, Default)]
pub(crate) struct Spare {
    leaves: Vec<Arc<Node>>,
    /// These keep their shared page buffers until they are reused.
    branches: Vec<Arc<Node>>,
}

impl Spare {
    /// Returns an unshared node with stale page bytes. `shared` selects a page buffer for a branch.
    pub(crate) fn node(&mut self, shared: bool, memory: &Memory) -> Arc<Node> {
        let list = if shared { &mut self.branches } else { &mut self.leaves };
        list.pop().unwrap_or_else(|| Arc::new(Node::blank(shared, memory)))
    }

    /// Adds a node, which must be cleared and unshared.
    pub(crate) fn put(&mut self, node: Arc<Node>) {
        if self.leaves.len() + self.branches.len() < SPARE_MAX {
            let list = if node.is_shared() { &mut self.branches } else { &mut self.leaves };
            list.push(node);
        }
    }

    /// Whether a batch of the usual size may need more.
    pub(crate) fn is_low(&self) -> bool {
        self.leaves.len() < SPARE_MAX / 4
    }

    pub(crate) fn clear(&mut self) {
        self.leaves.clear();
        self.branches.clear();
    }
}
