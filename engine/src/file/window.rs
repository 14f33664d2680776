//! Lets a scan read neighbouring large values with one system call.
//!
//! A window opens when a value closely follows the previous one, and grows with the length of that run. So a scan
//! that jumps around copies nothing that it does not need. A window never leaves its extent: other pages may be
//! overwritten while the reader's root lives.

use bytes::Bytes;

use super::os_cache::{Attempt, OsCache};
use crate::page::PAGE;
use crate::page::extent::LargeRef;

/// Copying this much costs about as much as a system call.
const WINDOW_BYTES_MIN: u64 = 16 << 10;
/// A window of this size stays in the CPU cache until it is used.
const WINDOW_BYTES_MAX: u64 = 64 << 10;
/// A run continues over this many skipped bytes.
const GAP_BYTES_MAX: u64 = 2 * PAGE as u64;

/// A copy of a part of the file, not verified. It is valid for one root.
#[derive(Debug, Default)]
pub(crate) struct Window {
    offset: u64,
    bytes: Bytes,
    /// The offsets in the file at which the current run of values begins and ends.
    run_start: u64,
    run_end: u64,
}

impl Window {
    /// Returns the stored bytes of a value, if it is part of a run and the operating system has them cached.
    pub(super) fn read(&mut self, os_cache: &OsCache, large: &LargeRef) -> Option<Bytes> {
        let extent_start = large.extent.page * PAGE as u64;
        let (start, len) = (extent_start + u64::from(large.at), u64::from(large.stored));
        let continues = (self.run_end..=self.run_end + GAP_BYTES_MAX).contains(&start);
        if !continues {
            self.run_start = start;
        }
        self.run_end = start + len;

        if start < self.offset || start + len > self.offset + self.bytes.len() as u64 {
            let wanted = (2 * (start - self.run_start)).clamp(WINDOW_BYTES_MIN, WINDOW_BYTES_MAX);
            let wanted = wanted.min(extent_start + large.extent.bytes() - start);
            if !continues || wanted < 2 * len || !self.fill(os_cache, start, wanted as usize) {
                return None;
            }
        }
        let at = (start - self.offset) as usize;
        Some(self.bytes.slice(at..at + len as usize))
    }

    fn fill(&mut self, os_cache: &OsCache, offset: u64, len: usize) -> bool {
        let mut buffer = std::mem::take(&mut self.bytes).try_into_mut().unwrap_or_default();
        buffer.resize(len, 0);
        let is_read = os_cache.try_read(&mut buffer, offset) == Attempt::Done;
        if is_read {
            self.offset = offset;
            self.bytes = buffer.freeze();
            os_cache.count_transit(len);
        }
        is_read
    }
}
