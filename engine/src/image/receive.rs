//! Creates a store file from an image.

use std::io;
use std::path::Path;
use std::sync::Arc;

use trilith_disk::{Disk, File, Open};

use super::records::{failed, read_records};
use crate::checkpoint::pages::{SYNC_BYTES_MAX, WRITE_BYTES};
use crate::error::StoreError;
use crate::load::task::Task;
use crate::page::PAGE;

/// The step in which a consumed image returns its space: a multiple of the usual block sizes.
const DISCARD_BYTES: u64 = 1 << 20;

/// The use of the new store.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    /// It replaces the store of one of the sender's peers.
    Peer,
    /// It begins a new cluster, perhaps on other disks. The tool may keep this many cores busy.
    Restore { cores: usize },
}

/// Creates a durable store file from the image in `from`. After an error, `to` may hold a part of it.
///
/// Errors: Io; Unsupported for another version; Corrupt for a damaged or truncated image.
pub fn install_image(disk: &dyn Disk, from: &Path, to: &Path) -> Result<(), StoreError> {
    let source = disk.open(from, Open::ReadOnly).map_err(failed(from, "open"))?;
    install(disk, (&*source, from), to, Purpose::Peer, &mut |_| {})
}

/// Like [`install_image`], but frees the image's blocks as it goes, so the disk needs room for only one copy. The
/// caller must delete `from`, also after an error.
pub fn consume_image(disk: &dyn Disk, from: &Path, to: &Path) -> Result<(), StoreError> {
    let source = disk.open(from, Open::Existing).map_err(failed(from, "open"))?;
    let mut discarded = 0;
    install(disk, (&*source, from), to, Purpose::Peer, &mut |done| {
        while discarded + DISCARD_BYTES <= done {
            source.discard(discarded, DISCARD_BYTES);
            discarded += DISCARD_BYTES;
        }
    })
}

/// Like [`install_image`], for a new cluster. `progress` is called with the bytes done and the total.
pub(crate) fn install_for_restore(
    disk: &dyn Disk,
    from: &Path,
    to: &Path,
    cores: usize,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<(), StoreError> {
    let source = disk.open(from, Open::ReadOnly).map_err(failed(from, "open"))?;
    let len = source.len().map_err(failed(from, "read the length"))?;
    install(disk, (&*source, from), to, Purpose::Restore { cores }, &mut |done| progress(done, len))
}

/// `progress` is called with an offset before which the image is not read again.
fn install(
    disk: &dyn Disk,
    (source, from): (&dyn File, &Path),
    to: &Path,
    purpose: Purpose,
    progress: &mut dyn FnMut(u64),
) -> Result<(), StoreError> {
    let file = disk.open(to, Open::OpenOrCreate).map_err(failed(to, "open"))?;
    file.set_len(0).map_err(failed(to, "truncate"))?;
    let cores = if let Purpose::Restore { cores } = purpose { cores } else { 1 };
    let mut output = Output { file, cores, buffer: Vec::new(), offset: 0, unsynced: 0, sync: None };
    let mut end = read_records(source, from, |record| {
        progress(record.offset);
        output.write(record.extent.page, record.bytes).map_err(failed(to, "write"))
    })?;

    // The flag describes the sender's disk.
    end.meta.had_large_reserve &= purpose == Purpose::Peer;
    output.commit(end.reserved_pages()).map_err(failed(to, "write"))
}

/// Writes the new file. Like a checkpoint, it combines writes and syncs in short steps.
struct Output {
    file: Arc<dyn File>,
    /// With more than one, the next writes overlap each sync.
    cores: usize,
    /// Bytes not written yet, for the file from `offset` on.
    buffer: Vec<u8>,
    offset: u64,
    unsynced: usize,
    sync: Option<Task<io::Result<()>>>,
}

impl Output {
    fn write(&mut self, page: u64, bytes: &[u8]) -> io::Result<()> {
        let offset = page * PAGE as u64;
        if offset != self.offset + self.buffer.len() as u64 || self.buffer.len() >= WRITE_BYTES {
            self.flush()?;
            self.offset = offset;
        }
        self.buffer.extend_from_slice(bytes);
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.write_all_at(&self.buffer, self.offset)?;
        self.unsynced += self.buffer.len();
        self.buffer.clear();
        if self.unsynced >= SYNC_BYTES_MAX {
            self.unsynced = 0;
            self.finish_sync()?;
            let file = Arc::clone(&self.file);
            self.sync = Some(Task::start(self.cores, move || file.sync_data()));
        }
        Ok(())
    }

    fn finish_sync(&mut self) -> io::Result<()> {
        self.sync.take().map_or(Ok(()), Task::join)
    }

    /// Adds the reserved pages, and syncs.
    fn commit(mut self, reserved: Vec<(u64, Vec<u8>)>) -> io::Result<()> {
        for (page, bytes) in reserved {
            self.write(page, &bytes)?;
        }
        self.flush()?;
        self.finish_sync()?;
        self.file.sync_data()
    }
}
