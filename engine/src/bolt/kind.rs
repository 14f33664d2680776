//! Tells one of our stores from a bbolt file by its first bytes.

use std::io;
use std::path::Path;

use trilith_disk::{Disk, Open};

use super::file::BoltFile;
use super::format::HEADER;
use crate::file::source::is_transient;
use crate::page::PAGE;

const STORE_MAGIC: &[u8] = b"TRILITH\0";
const BOLT_MAGIC: [u8; 4] = 0xED0C_DAEDu32.to_le_bytes();

/// The format of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// One of our stores.
    Store,
    /// A bbolt file: etcd's database, or a snapshot.
    Bolt,
    /// Neither, or no meta page is readable.
    Unknown,
}

/// Detects the format of a file by its meta pages. One readable meta page is enough. Errors: those of the disk,
/// except for an unreadable page.
pub fn kind_of(disk: &dyn Disk, path: &Path) -> io::Result<Kind> {
    let file = disk.open(path, Open::ReadOnly)?;
    let len = file.len()?;
    let holds = |offset: u64, magic: &[u8]| {
        let mut bytes = [0; 8];
        let bytes = &mut bytes[..magic.len()];
        let there = offset + magic.len() as u64 <= len;
        match there.then(|| file.read_exact_at(bytes, offset)) {
            Some(Ok(())) => Ok(*bytes == *magic),
            Some(Err(error)) if is_transient(&error) => Err(error),
            // An unreadable page is damaged, like one with other bytes.
            Some(Err(_)) | None => Ok(false),
        }
    };
    if holds(0, STORE_MAGIC)? || holds(PAGE as u64, STORE_MAGIC)? {
        return Ok(Kind::Store);
    }
    // If the first meta page is damaged, the second one can only be found by a search, which `open` does.
    let bolt = holds(HEADER as u64, &BOLT_MAGIC)? || BoltFile::open(disk, path).is_ok();
    Ok(if bolt { Kind::Bolt } else { Kind::Unknown })
}
