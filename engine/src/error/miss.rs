//! A cache miss: a disk read that a non-blocking view leaves to its caller.

use std::os::fd::BorrowedFd;
use std::{fmt, io};

use super::{PageHint, StoreError};

/// The file layer's side of a [`Miss`].
pub(crate) trait PendingRead: Send + Sync {
    fn fd(&self) -> BorrowedFd<'_>;
    fn complete(&self, read: io::Result<&[u8]>, hint: PageHint) -> Result<(), StoreError>;
    fn read(&self, hint: PageHint) -> Result<(), StoreError>;
}

/// Blocks of the store's file that a read needs. The caller reads them, completes the miss, and repeats its read.
///
/// Like a root, a miss keeps the file open and its blocks from being overwritten. So it can be completed at any time.
pub struct Miss {
    pub(crate) offset: u64,
    pub(crate) len: usize,
    pub(crate) is_scattered: bool,
    pub(crate) hint: PageHint,
    pub(crate) pending: Box<dyn PendingRead>,
}

impl Miss {
    /// The descriptor to read from. It may use O_DIRECT, so the buffer must be aligned.
    pub fn fd(&self) -> BorrowedFd<'_> {
        self.pending.fd()
    }

    /// The offset of the first block, in bytes.
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// The length of the blocks, in bytes.
    #[allow(clippy::len_without_is_empty, reason = "a miss is never empty")]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether the blocks are not the contiguous ones that [`Miss::offset`] names. The caller should then call
    /// [`Miss::read`] on a thread that may block. Otherwise [`Miss::complete`] does.
    pub fn is_scattered(&self) -> bool {
        self.is_scattered
    }

    /// Verifies and caches the blocks. Errors: Corrupt or Unreadable, which are recorded as damage; Io.
    pub fn complete(self, read: io::Result<&[u8]>) -> Result<(), StoreError> {
        if self.is_scattered {
            return self.read();
        }
        self.pending.complete(read, self.hint)
    }

    /// Reads the blocks on this thread, and completes the miss.
    pub fn read(self) -> Result<(), StoreError> {
        self.pending.read(self.hint)
    }
}

impl fmt::Debug for Miss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Miss").field("offset", &self.offset).field("len", &self.len).finish_non_exhaustive()
    }
}
