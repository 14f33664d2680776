//! The checksum of an encrypted base. It lets a member read the base back without a key.
//!
//! It is an object of its own, because an age file can have nothing after its content. It is stored before its base
//! appears, and deleted after it. So a base without a checksum is damaged.

use std::io::{self, Read};

use crc32c::crc32c_append;
use trilith_objects::BackupTarget;

use crate::blocks::BLOCK_BYTES;
use crate::error::PieceError;
use crate::name::{BaseName, ChainId};

const SUFFIX: &str = ".crc";
/// More than a checksum's object has.
const RECORD_BYTES_MAX: u64 = 64;

#[derive(Default)]
struct Checksum {
    bytes: u64,
    crc: u32,
}

impl Checksum {
    fn add(&mut self, stored: &[u8]) {
        self.bytes += stored.len() as u64;
        self.crc = crc32c_append(self.crc, stored);
    }

    fn record(&self) -> Vec<u8> {
        format!("{} {:08x}\n", self.bytes, self.crc).into_bytes()
    }
}

/// Passes on the bytes of a base, and stores their checksum before it reports their end.
pub(super) struct Recording<'a, R> {
    target: &'a dyn BackupTarget,
    /// None once the checksum is stored, and for an unencrypted base, whose blocks have their own.
    pending: Option<(BaseName, Checksum)>,
    content: R,
}

impl<'a, R> Recording<'a, R> {
    pub(super) fn new(target: &'a dyn BackupTarget, name: BaseName, content: R) -> Recording<'a, R> {
        Recording { target, pending: name.chain.is_encrypted.then(|| (name, Checksum::default())), content }
    }
}

impl<R: Read> Read for Recording<'_, R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let read = self.content.read(buf)?;
        if let Some((name, checksum)) = &mut self.pending {
            checksum.add(&buf[..read]);
            if read == 0 && !buf.is_empty() {
                self.target.put(&format!("{name}{SUFFIX}"), &mut &checksum.record()[..])?;
                self.pending = None;
            }
        }
        Ok(read)
    }
}

/// Downloads a base and compares it with its checksum. `pause` is called after each block.
pub(super) fn verify(
    target: &dyn BackupTarget,
    name: &BaseName,
    mut pause: impl FnMut(),
) -> Result<(), PieceError> {
    let unread = |error| PieceError::from_target(&name.to_string(), error);
    let (mut stored, mut checksum) = (target.get(&name.to_string()).map_err(unread)?, Checksum::default());
    let mut block = Vec::new();
    while stored.by_ref().take(BLOCK_BYTES as u64).read_to_end(&mut block).map_err(unread)? > 0 {
        checksum.add(&block);
        block.clear();
        pause();
    }

    let record = target.get(&format!("{name}{SUFFIX}"));
    match record.and_then(|record| record.take(RECORD_BYTES_MAX).read_to_end(&mut block)) {
        Ok(_) if block == checksum.record() => Ok(()),
        Ok(_) => Err(PieceError::damaged(name, "it does not match its checksum")),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            Err(PieceError::damaged(name, "its checksum is missing"))
        }
        Err(error) => Err(unread(error)),
    }
}

/// Deletes the checksums of a chain that precede a base, or all of them. That includes those of failed uploads.
pub(super) fn delete_before(
    target: &dyn BackupTarget,
    chain: ChainId,
    kept: Option<BaseName>,
) -> io::Result<()> {
    if !chain.is_encrypted {
        return Ok(());
    }
    let is_obsolete = |path: &String| {
        let base = path.strip_suffix(SUFFIX).and_then(|path| BaseName::parse(chain, path));
        base.is_some_and(|base| kept.is_none_or(|kept| base < kept))
    };
    let objects = target.list(&chain.to_string())?.objects;
    let paths = objects.iter().map(|object| format!("{chain}/{}", object.name));
    target.delete(&paths.filter(is_obsolete).collect::<Vec<_>>())
}
