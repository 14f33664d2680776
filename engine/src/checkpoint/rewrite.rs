//! Counts the checkpoints that replace everything in the file that no root refers to.
//!
//! The scrub does not see meta pages, bitmaps, the index delta or the pages of the previous checkpoint. Two full
//! checkpoints that write all bitmaps replace or free them all. A sweep for leaked pages runs between two rewrites.

/// The checkpoints that are still needed.
#[derive(Debug, Default)]
pub(crate) struct Rewrite {
    remaining: u8,
    /// Whether the running checkpoint began after the last request.
    running_counts: bool,
    /// Whether a sweep is running. A second one would free the same pages.
    is_sweeping: bool,
}

impl Rewrite {
    pub(crate) fn request(&mut self) {
        (self.remaining, self.running_counts) = (2, false);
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

    /// Begins a sweep, and returns whether it did. Only after the rewrite does the durable checkpoint have all
    /// repairs, and has freed the pages that the last sweep found.
    pub(crate) fn begin_sweep(&mut self) -> bool {
        !self.is_pending() && !std::mem::replace(&mut self.is_sweeping, true)
    }

    pub(crate) fn finish_sweep(&mut self) {
        assert!(self.is_sweeping, "one sweep runs at a time");
        self.is_sweeping = false;
        self.request();
    }
}
