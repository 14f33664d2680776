//! What both readers take as input.

use std::io;
use std::os::fd::BorrowedFd;

/// Stands for the connection of the reads that committed entries need. They go first: all writes wait for them.
pub const APPLY_CONNECTION: u64 = u64::MAX;

/// Buffers up to this size are reused. Larger ones would hold much memory for rare reads.
pub(super) const MAX_SPARE_BUFFER_BYTES: usize = 32 << 10;
/// A reader begins no read while this many bytes are in flight, which bounds the memory for buffers.
pub(super) const MAX_IN_FLIGHT_BYTES: usize = 4 << 20;

/// A read of whole blocks, and the receiver of its result.
pub trait ReadRequest: Send + 'static {
    /// The file, which may be open for direct I/O. The descriptor stays open while the request exists.
    fn fd(&self) -> BorrowedFd<'_>;
    /// The offset and the length in bytes. Both are multiples of [`crate::ALIGNMENT`].
    fn range(&self) -> (u64, usize);
    /// Receives all the bytes, or the disk's error: `UnexpectedEof` if the file is too short.
    fn complete(self, result: io::Result<&[u8]>);

    /// Lets a request that is more than one plain read do its own reading, and returns any other. Only a
    /// [`ThreadReader`](super::ThreadReader) calls this, so such a request must not be given to a ring.
    fn read_unless_plain(self) -> Option<Self>
    where
        Self: Sized,
    {
        Some(self)
    }

    /// The connection that the read serves. Connections take turns while reads have to wait.
    fn connection(&self) -> u64 {
        0
    }

    /// Whether anybody still wants the result. If not, a reader may drop the request without completing it.
    fn is_awaited(&self) -> bool {
        true
    }
}
