//! The SHA-256 that ends a snapshot of either format.
//!
//! It comes from ring, which has vector code for processors without SHA instructions.

use std::{fmt, io};

use bytes::Bytes;
use ring::digest::{Context, SHA256};
use trilith_disk::{AlignedBuf, File};

/// The length of the hash in bytes.
pub const HASH_BYTES: u64 = 32;
/// The size of a read. It fits a CPU cache.
const READ_BYTES: usize = 256 << 10;

/// The hash that ends a snapshot.
#[derive(Clone)]
pub struct ExportHash(Context);

impl Default for ExportHash {
    fn default() -> ExportHash {
        ExportHash(Context::new(&SHA256))
    }
}

impl fmt::Debug for ExportHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ExportHash")
    }
}

impl ExportHash {
    /// Adds the next bytes of the database.
    pub fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// The 32 bytes that follow the database.
    pub fn finish(self) -> Bytes {
        Bytes::copy_from_slice(self.0.finish().as_ref())
    }
}

/// The result of checking the SHA-256 at the end of a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Trailer {
    /// The hash matches.
    Right,
    /// The length of the file says that it has no hash.
    Missing,
    /// The hash does not match.
    Wrong {
        /// The hash at the end of the file.
        stored: [u8; 32],
        /// The hash of the content.
        computed: [u8; 32],
    },
}

/// Compares the last 32 bytes of a file with the hash of all others. `progress` is called with the bytes read so far.
pub(crate) fn check(file: &dyn File, len: u64, progress: &mut dyn FnMut(u64)) -> io::Result<Trailer> {
    let Some(end) = len.checked_sub(HASH_BYTES) else { return Ok(Trailer::Missing) };

    // On some processors, the kernel copies three times as fast to the start of a page as to a few bytes after it.
    let mut buf = AlignedBuf::with_capacity(READ_BYTES);
    buf.pad_to(READ_BYTES);
    let mut hash = ExportHash::default();
    for at in (0..end).step_by(READ_BYTES) {
        let chunk = &mut buf[..(end - at).min(READ_BYTES as u64) as usize];
        file.read_exact_at(chunk, at)?;
        hash.update(chunk);
        progress(at + chunk.len() as u64);
    }

    let mut stored = [0; HASH_BYTES as usize];
    file.read_exact_at(&mut stored, end)?;
    let computed = hash.finish()[..].try_into().expect("a SHA-256 has 32 bytes");
    Ok(if computed == stored { Trailer::Right } else { Trailer::Wrong { stored, computed } })
}
