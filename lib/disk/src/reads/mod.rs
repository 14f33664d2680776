//! Reads many blocks at once without blocking the caller: through io_uring, or on a few threads.
//!
//! A reader owns each request and its buffer until the read ends, so a caller may stop waiting at any time.

mod backlog;
mod request;
#[cfg(test)]
mod tests;
mod threads;
mod uring;

pub use request::{APPLY_CONNECTION, ReadRequest};
pub use threads::ThreadReader;
pub use uring::RingReader;
