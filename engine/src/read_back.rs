//! Proves that a new file has reached the device, before it replaces its source or is used without checksums.
//!
//! The page cache hides a lost write until it evicts the block, so these reads bypass it.

use std::io;
use std::path::Path;

use trilith_disk::{ALIGNMENT, File};

use crate::error::StoreError;
use crate::file::meta::Meta;
use crate::page::PAGE;
use crate::scrub::Scrub;
use crate::store::Store;

const READ_BYTES: u64 = 1 << 20;
const ADVICE: &str = "the disk may have lost a write; check it, and try again";

/// Makes a file of `len` bytes durable, and checks that they have the CRC-32C `written`.
pub fn file(file: &dyn File, len: u64, written: u32) -> io::Result<()> {
    // A direct read needs whole blocks.
    let padded = len.next_multiple_of(ALIGNMENT as u64);
    file.set_len(padded)?;
    file.sync_data()?;

    let mut found = 0;
    for at in (0..padded).step_by(READ_BYTES as usize) {
        let blocks = file.read_direct_at(at, (padded - at).min(READ_BYTES) as usize)?;
        found = crc32c::crc32c_append(found, &blocks[..(len - at).min(READ_BYTES) as usize]);
    }
    if found != written {
        return Err(io::Error::other(format!("the bytes are not those that were written: {ADVICE}")));
    }

    file.set_len(len)?;
    file.sync_data()
}

/// Checks that the meta pages have a store's last two checkpoints, which must be consecutive. Checksums cannot show
/// that one is outdated, and everything else hangs on them. Errors: Io, also for damage.
pub fn meta_pages(store: &Store) -> Result<(), StoreError> {
    let source = &store.state.source;
    let bytes = source.read_medium(0, 2 * PAGE).map_err(|error| blame_disk(error, source.path()))?;
    let (pages, _) = bytes.as_chunks::<PAGE>();
    let has = |checkpoint| {
        pages.iter().any(|page| Meta::decode(page).is_ok_and(|meta| meta.checkpoint == checkpoint))
    };

    let last = store.checkpoint_number();
    if has(last) && has(last - 1) {
        return Ok(());
    }
    Err(source.io("read back")(io::Error::other(format!("a meta page is outdated or damaged: {ADVICE}"))))
}

/// Scrubs a whole store that has no unwritten changes. Errors: Io, also for damage.
pub fn store(store: &Store) -> Result<(), StoreError> {
    let piece = Scrub::default().run(&store.reader().root(), u64::MAX);
    assert!(piece.ended_pass, "a piece without a limit is a whole pass");

    let Some(damage) = store.take_damage().into_iter().next() else { return Ok(()) };
    Err(store.state.source.io("read back")(io::Error::other(format!("{}: {ADVICE}", damage.message))))
}

/// Turns damage in the new file at `new` into an I/O error. Its source is intact, and needs no repair or salvage.
pub(crate) fn blame_disk(error: StoreError, new: &Path) -> StoreError {
    match &error {
        StoreError::Corrupt { path, .. } | StoreError::Unreadable { path, .. } if path == new => {
            let source = io::Error::other(format!("{error}: {ADVICE}"));
            StoreError::Io { path: new.to_owned(), action: "read back", source }
        }
        _ => error,
    }
}
