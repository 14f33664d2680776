//! Counts the checkpoints that replace everything in the file that no root refers to.
//!
//! The scrub does not see meta pages, bitmaps, the index delta or the pages of the previous checkpoint. Two full
//! checkpoints that write all bitmaps replace or free them all.

/// The checkpoints that are still needed.
#[derive(Debug, Default)]
pub(crate) struct Rewrite {
    remaining: u8,
    /// Whether the running checkpoint began after the last request.
    running_counts: bool,
}

impl Rewrite {
    pub(crate) fn request(&mut self) {
        *self = Rewrite { remaining: 2, running_counts: false };
    }

    pub(crate) fn is_pending(&self) -> bool {
        self.remaining > 0
    }

    /// Returns whether the checkpoint that begins must write everything.
    pub(crate) fn begin(&mut self) -> bool {
        self.running_counts = self.is_pending();
        self.running_counts
    }

    /// Counts a durable checkpoint.
    pub(crate) fn finish(&mut self) {
        self.remaining -= u8::from(self.running_counts);
    }
}
