//! The on-disk location that a checkpoint records in a node or blob when it writes it.
//!
//! A location is set once, and cleared only if that checkpoint is abandoned. The checkpoint's thread and the writer
//! access it in turn. Readers never do.

use std::sync::{Mutex, MutexGuard};

/// A location in the file, with the number of the checkpoint that wrote it.
#[derive(Debug)]
pub(crate) struct Mark<T>(Mutex<Option<(u64, T)>>);

impl<T> Default for Mark<T> {
    fn default() -> Mark<T> {
        Mark(Mutex::new(None))
    }
}

impl<T: Copy> Mark<T> {
    fn cell(&self) -> MutexGuard<'_, Option<(u64, T)>> {
        self.0.lock().expect("no holder of this lock panics")
    }

    pub(crate) fn get(&self) -> Option<T> {
        self.cell().map(|(_, place)| place)
    }

    pub(crate) fn is_set(&self) -> bool {
        self.cell().is_some()
    }

    pub(crate) fn set(&self, checkpoint: u64, place: T) {
        let before = self.cell().replace((checkpoint, place));
        assert!(before.is_none(), "what is in memory is written once");
    }

    /// Clears the location set by an abandoned checkpoint.
    pub(crate) fn clear(&self, abandoned: u64) {
        let mark = self.cell().take();
        assert!(
            mark.is_none_or(|(checkpoint, _)| checkpoint == abandoned),
            "an earlier one's marks are gone"
        );
    }
}
