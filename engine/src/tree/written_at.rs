//! The on-disk location that a checkpoint records in a node or blob when it writes it.
//!
//! A location is set once, and cleared only if that checkpoint is abandoned. The checkpoint's thread and the writer
//! access it in turn. Readers never do.

use std::sync::{Mutex, MutexGuard};

/// A location in the file, with the number of the checkpoint that wrote it.
#[derive(Debug)]
pub(crate) struct WrittenAt<T>(Mutex<Option<(u64, T)>>);

impl<T> Default for WrittenAt<T> {
    fn default() -> WrittenAt<T> {
        WrittenAt(Mutex::new(None))
    }
}

impl<T: Copy> WrittenAt<T> {
    fn cell(&self) -> MutexGuard<'_, Option<(u64, T)>> {
        self.0.lock().expect("no holder of this lock panics")
    }

    pub(crate) fn get(&self) -> Option<T> {
        self.cell().map(|(_, location)| location)
    }

    pub(crate) fn is_set(&self) -> bool {
        self.cell().is_some()
    }

    pub(crate) fn set(&self, checkpoint: u64, location: T) {
        let before = self.cell().replace((checkpoint, location));
        assert!(before.is_none(), "a node or blob is written only once");
    }

    /// Clears the location set by an abandoned checkpoint.
    pub(crate) fn clear(&self, abandoned: u64) {
        let recorded = self.cell().take();
        assert!(
            recorded.is_none_or(|(checkpoint, _)| checkpoint == abandoned),
            "nodes written by earlier checkpoints were relinked"
        );
    }
}
