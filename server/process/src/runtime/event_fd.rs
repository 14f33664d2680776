//! Registers descriptors that signal finished disk I/O with tokio.

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Registers a duplicate of the descriptor with the calling thread's runtime.
///
/// The deprecated constructor requires that the descriptor is neither closed nor replaced while registered. An
/// `OwnedFd` guarantees that, and the constructor's replacement is an unsafe function.
#[allow(deprecated)]
pub fn register(fd: BorrowedFd<'_>) -> io::Result<AsyncFd<OwnedFd>> {
    AsyncFd::with_interest(fd.try_clone_to_owned()?, Interest::READABLE)
}
