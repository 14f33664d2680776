//! Proves that a new file has reached the device, before it replaces its source or is used without checksums.
//!
//! The page cache hides a lost write until it evicts the block, so these reads bypass it.

use std::io;

use trilith_disk::{ALIGNMENT, File};

use crate::error::StoreError;
use crate::scrub::Scrub;
use crate::store::Store;

const READ_BYTES: u64 = 1 << 20;
const ADVICE: &str = "the disk may have lost a write; check it, and try again";

/// Syncs a file, and checks that its first `len` bytes have the CRC-32C `written`. An incomplete last block cannot be
/// read directly, and may come from the page cache.
pub fn file(file: &dyn File, len: u64, written: u32) -> io::Result<()> {
    file.sync_data()?;

    let blocks_end = len - len % ALIGNMENT as u64;
    let mut found = 0;
    for at in (0..blocks_end).step_by(READ_BYTES as usize) {
        let blocks = file.read_direct_at(at, (blocks_end - at).min(READ_BYTES) as usize)?;
        found = crc32c::crc32c_append(found, &blocks);
    }
    let mut rest = vec![0; (len - blocks_end) as usize];
    file.read_exact_at(&mut rest, blocks_end)?;

    if crc32c::crc32c_append(found, &rest) == written {
        return Ok(());
    }
    Err(io::Error::other(format!("the bytes are not those that were written: {ADVICE}")))
}

/// Scrubs a whole store that has no unwritten changes. Errors: Io, also for damage.
pub fn store(store: &Store) -> Result<(), StoreError> {
    let piece = Scrub::default().run(&store.reader().root(), u64::MAX);
    assert!(piece.ended_pass, "a piece without a limit is a whole pass");

    let Some(damage) = store.take_damage().into_iter().next() else { return Ok(()) };
    Err(store.state.source.io("read back")(io::Error::other(format!("{}: {ADVICE}", damage.message))))
}
