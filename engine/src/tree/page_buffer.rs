//! The page buffer of a dirty node: owned by a leaf, or shared between the copies of a branch.
//!
//! A leaf is copied in order to change it, so it owns its buffer. A branch is usually copied only to replace a child
//! in its side table. Its copies therefore share one buffer until a cell changes.
//!
//! Buffers are reused, so the gap between slots and cells may hold stale bytes.

use std::sync::Arc;

use crate::page::{PAGE, PageBytes, PageMut, PageView};

/// A page's bytes.
#[derive(Debug)]
pub(crate) enum PageBuffer {
    Own(Box<PageBytes>),
    Shared(Arc<PageBytes>),
}

impl PageBuffer {
    #[inline]
    pub(crate) fn bytes(&self) -> &PageBytes {
        match self {
            PageBuffer::Own(bytes) => bytes,
            PageBuffer::Shared(bytes) => bytes,
        }
    }

    #[inline]
    pub(crate) fn edit(&mut self) -> PageMut<'_> {
        PageMut(match self {
            PageBuffer::Own(bytes) => bytes,
            PageBuffer::Shared(bytes) => Arc::make_mut(bytes),
        })
    }

    /// Allocates a zeroed buffer.
    pub(crate) fn blank(shared: bool) -> PageBuffer {
        if shared { PageBuffer::Shared(Arc::new([0; PAGE])) } else { PageBuffer::Own(Box::new([0; PAGE])) }
    }

    /// Whether it may be shared with copies.
    pub(crate) fn is_shared(&self) -> bool {
        matches!(self, PageBuffer::Shared(_))
    }

    /// Copies or shares the content of another buffer of the same kind.
    pub(crate) fn copy_of(&mut self, other: &PageBuffer) {
        match (self, other) {
            (PageBuffer::Shared(this), PageBuffer::Shared(other)) => *this = other.clone(),
            (this, other) => this.edit().copy_of(PageView(&other.bytes()[..])),
        }
    }
}
