//! The bytes of a node in memory: its own, or shared with its copies; and spare nodes.
//!
//! A leaf is copied in order to be changed, so it has bytes of its own. A branch is mostly copied because a child in
//! its side table is another one now: its cells stay, and so the copies share their bytes until a cell changes.
//!
//! Promises: whoever edits bytes has them alone. Spare nodes are counted as others are, and are no more than
//! [`SPARE_MAX`]. What stands between slots and cells has no meaning, and may be left from another page.

use std::sync::Arc;

use crate::file::memory::Memory;
use crate::page::{PAGE, PageBytes, PageMut, PageView};
use crate::tree::node::Node;

/// So many nodes are kept. A batch gives back about as many as it takes, and larger batches have other costs.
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

    /// Zeros.
    pub(crate) fn blank(shared: bool) -> Sheet {
        if shared { Sheet::Shared(Arc::new([0; PAGE])) } else { Sheet::Own(Box::new([0; PAGE])) }
    }

    /// Whether it may be shared with copies.
    pub(crate) fn is_shared(&self) -> bool {
        matches!(self, Sheet::Shared(_))
    }

    /// Takes the content of another of the same kind.
    pub(crate) fn copy_of(&mut self, other: &Sheet) {
        match (self, other) {
            (Sheet::Shared(this), Sheet::Shared(other)) => *this = other.clone(),
            (this, other) => this.edit().copy_of(PageView(&other.bytes()[..])),
        }
    }
}

/// Nodes that nobody holds any more, to be used again: they are in the processor's caches, and the allocator need not
/// be asked, which hands out what was freed long ago.
#[derive(Debug, Default)]
pub(crate) struct Spare {
    leaves: Vec<Arc<Node>>,
    /// They keep the bytes that they shared until they are used.
    branches: Vec<Arc<Node>>,
}

impl Spare {
    /// A node without content, which nobody else holds; `shared`: for a branch. Its page's bytes mean nothing.
    pub(crate) fn node(&mut self, shared: bool, memory: &Memory) -> Arc<Node> {
        let list = if shared { &mut self.branches } else { &mut self.leaves };
        list.pop().unwrap_or_else(|| Arc::new(Node::blank(shared, memory)))
    }

    /// Keeps a node without content, which nobody else holds.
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

    /// Gives everything back.
    pub(crate) fn clear(&mut self) {
        self.leaves.clear();
        self.branches.clear();
    }
}
