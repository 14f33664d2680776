//! Decides whether a batch leaves the rest of its last block to the next batch.
//!
//! Sharing blocks makes a single client's log up to eight times shorter, which saves zeroing and checkpoints. But two
//! writes to one block must not be in flight together, so the next batch may have to wait. Batches therefore share
//! blocks only while they arrive one at a time.

use crate::record::{BLOCK_BYTES, SECTOR_BYTES, padded_len};

/// The number of batches that fill their blocks after two have overlapped in time. It bounds the share of batches that
/// wait for a block. With random arrivals at any rate, that share stays below 0.6 %.
const BACKOFF_BATCHES: u64 = 64;

#[derive(Debug)]
pub(crate) struct Packing {
    backoff_batches: u64,
    /// The number of batches until blocks are shared again.
    remaining: u64,
}

impl Packing {
    /// The backoff is scaled down for small segments.
    pub(crate) fn new(segment_bytes: u64) -> Packing {
        let backoff_batches = (segment_bytes / 4 / BLOCK_BYTES as u64).clamp(1, BACKOFF_BATCHES);
        Packing { backoff_batches, remaining: 0 }
    }

    /// Records that a batch was ready before the previous one was durable.
    pub(crate) fn record_overlap(&mut self) {
        self.remaining = self.backoff_batches;
    }

    /// Returns the boundary to pad a batch to. Its records span `start..end`, counted from its first block.
    pub(crate) fn next_alignment(&mut self, start: usize, end: usize) -> usize {
        if self.remaining > 0 {
            self.remaining -= 1;
            return BLOCK_BYTES;
        }
        // The next batch probably has the same size. If it crossed into another block, it would write both.
        let end = padded_len(end, SECTOR_BYTES);
        let room = end.next_multiple_of(BLOCK_BYTES) - end;
        if room >= end - start { SECTOR_BYTES } else { BLOCK_BYTES }
    }
}
