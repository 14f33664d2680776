//! Writes and frees long files in short steps, because a running member may read from the same disk.
//!
//! Left alone, the kernel writes gigabytes of cached pages at once, and discards all blocks of a deleted file at once.
//! The member's reads queue behind both.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use trilith_disk::{File, Layer};

/// As in a checkpoint: a disk writes this much in a few milliseconds.
const UNSYNCED_BYTES_MAX: usize = 4 << 20;
const FREE_STEP_BYTES: u64 = 8 << 20;
/// A file system discards freed blocks in the background, so there is nothing to wait for. This is about the time
/// that a virtual disk took for one step.
const FREE_STEP_PAUSE: Duration = Duration::from_millis(5);

/// Syncs a file whenever [`UNSYNCED_BYTES_MAX`] have been written to it.
#[derive(Debug)]
pub(super) struct PacedWrites;

impl Layer for PacedWrites {
    /// The bytes that were written since the last sync began.
    type FileState = AtomicUsize;

    fn opened(&self, _: &Path) -> AtomicUsize {
        AtomicUsize::new(0)
    }

    fn write_all_at(unsynced: &AtomicUsize, file: &dyn File, bytes: &[u8], offset: u64) -> io::Result<()> {
        // Syncing before the next write, and not after this one, adds nothing for a writer that syncs by itself.
        if unsynced.load(Relaxed) >= UNSYNCED_BYTES_MAX {
            Self::sync_data(unsynced, file)?;
        }
        unsynced.fetch_add(bytes.len(), Relaxed);
        file.write_all_at(bytes, offset)
    }

    fn sync_data(unsynced: &AtomicUsize, file: &dyn File) -> io::Result<()> {
        unsynced.store(0, Relaxed);
        file.sync_data()
    }
}

/// Closes a file that has no name. If this is its last handle, it first frees the blocks.
pub(super) fn close_unnamed(mut file: Arc<dyn File>) {
    if let Some(file) = Arc::get_mut(&mut file) {
        // After an error, closing frees the rest.
        let _ = free(file);
    }
}

fn free(file: &dyn File) -> io::Result<()> {
    let mut len = file.len()?;
    while len > FREE_STEP_BYTES {
        len -= FREE_STEP_BYTES;
        file.set_len(len)?;
        // The blocks become free only with the file system's next commit.
        file.sync_data()?;
        std::thread::sleep(FREE_STEP_PAUSE);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use trilith_disk::sim::SimDisk;
    use trilith_disk::{Disk, Layered, Open};

    use super::*;

    const MIB: u64 = 1 << 20;

    fn create() -> (SimDisk, Arc<dyn File>) {
        let disk = SimDisk::new();
        disk.create_dir_all(Path::new("d")).unwrap();
        let file = Layered(Arc::new(disk.clone()), PacedWrites).open(Path::new("d/f"), Open::CreateNew);
        (disk, file.unwrap())
    }

    /// The operations of `work`: `s` for a sync, and `w` for any other.
    fn trace(disk: &SimDisk, work: impl FnOnce()) -> String {
        let first = disk.op_count();
        work();
        (first..disk.op_count()).map(|op| if disk.is_sync(op) { 's' } else { 'w' }).collect()
    }

    #[test]
    fn a_file_is_synced_in_steps_unless_its_writer_does_that() {
        let (disk, file) = create();
        let block = vec![1; MIB as usize];
        let write = |count| (0..count).for_each(|n| file.write_all_at(&block, n * MIB).unwrap());
        assert_eq!(trace(&disk, || write(10)), "wwwwswwwwsww");

        file.sync_data().unwrap();
        assert_eq!(trace(&disk, || write(4)), "wwww");
    }

    #[test]
    fn only_the_last_handle_frees_a_file() {
        let (disk, file) = create();
        file.set_len(20 * MIB).unwrap();

        close_unnamed(Arc::clone(&file));
        assert_eq!(file.len().unwrap(), 20 * MIB);
        assert_eq!(trace(&disk, || close_unnamed(file)), "wsws");
    }
}
