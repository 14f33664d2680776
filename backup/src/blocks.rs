//! The container of bases and segments: a preamble, compressed blocks, and an empty block as the end.
//!
//! Each checksum covers the object's name and all earlier blocks. So a renamed object, a moved block and a truncation
//! are detected like a flipped bit. A block is verified before it is decompressed, and its size is bounded.

use std::io::{self, Read};

use bytes::BufMut;
use crc32c::{crc32c, crc32c_append};
use trilith_objects::Target;
use zstd::bulk::{Compressor, Decompressor};

use crate::error::PieceError;

const MAGIC: &[u8; 8] = b"TRILITHB";
const VERSION: u32 = 1;
/// The most content in one block.
pub(crate) const BLOCK_BYTES: usize = 1 << 20;
/// Content that does not compress grows a little.
const STORED_BYTES_MAX: usize = 2 * BLOCK_BYTES;

/// Encodes one object.
pub(crate) struct Encoder {
    /// The encoded bytes. The caller may take them at any time.
    pub(crate) out: Vec<u8>,
    compressor: Compressor<'static>,
    crc: u32,
}

impl Encoder {
    pub(crate) fn new(name: &str, zstd_level: i32) -> io::Result<Encoder> {
        let mut out = MAGIC.to_vec();
        out.put_u32_le(VERSION);
        out.put_u32_le(crc32c(&out));
        Ok(Encoder { out, compressor: Compressor::new(zstd_level)?, crc: crc32c(name.as_bytes()) })
    }

    /// Appends content, beginning a new block.
    pub(crate) fn write(&mut self, content: &[u8]) -> io::Result<()> {
        for block in content.chunks(BLOCK_BYTES) {
            let stored = self.compressor.compress(block)?;
            self.put_block(&stored);
        }
        Ok(())
    }

    pub(crate) fn finish(&mut self) {
        self.put_block(&[]);
    }

    fn put_block(&mut self, stored: &[u8]) {
        self.crc = continue_crc(self.crc, stored);
        self.out.reserve(stored.len() + 16);
        self.out.put_u32_le(stored.len() as u32);
        self.out.put_slice(stored);
        self.out.put_u32_le(self.crc);
    }
}

fn continue_crc(crc: u32, stored: &[u8]) -> u32 {
    crc32c_append(crc32c_append(crc, &(stored.len() as u32).to_le_bytes()), stored)
}

/// Decodes one object.
pub(crate) struct Decoder {
    name: String,
    source: Box<dyn Read + Send>,
    decompressor: Decompressor<'static>,
    offset: u64,
    crc: u32,
}

impl Decoder {
    pub(crate) fn open(target: &dyn Target, name: String) -> Result<Decoder, PieceError> {
        let source = target.get(&name).map_err(|error| PieceError::from_target(&name, error))?;
        let crc = crc32c(name.as_bytes());
        let mut decoder = Decoder { name, source, decompressor: Decompressor::default(), offset: 0, crc };
        let (magic, version) = (decoder.take(MAGIC.len())?, decoder.take_u32()?);
        if magic != MAGIC || decoder.take_u32()? != crc32c_append(crc32c(MAGIC), &version.to_le_bytes()) {
            return Err(PieceError::damaged(decoder.name, "it does not begin like a piece of a backup"));
        }
        if version != VERSION {
            return Err(PieceError::Unsupported { name: decoder.name, version });
        }
        Ok(decoder)
    }

    /// The content of the next block, or None at the end.
    pub(crate) fn next_block(&mut self) -> Result<Option<Vec<u8>>, PieceError> {
        let start = self.offset;
        let damaged = |name: &str, problem| {
            PieceError::damaged(name, format_args!("the block at byte {start} {problem}"))
        };
        let len = self.take_u32()? as usize;
        if len > STORED_BYTES_MAX {
            return Err(damaged(&self.name, "is too long"));
        }
        let stored = self.take(len)?;
        self.crc = continue_crc(self.crc, &stored);
        if self.take_u32()? != self.crc {
            return Err(damaged(&self.name, "has a wrong checksum"));
        }
        if len > 0 {
            let content = self.decompressor.decompress(&stored, BLOCK_BYTES);
            return content.map(Some).map_err(|_| damaged(&self.name, "does not decompress"));
        }
        if self.take_up_to(1)?.is_empty() { Ok(None) } else { Err(damaged(&self.name, "should be the last")) }
    }

    fn take_u32(&mut self) -> Result<u32, PieceError> {
        Ok(u32::from_le_bytes(self.take(4)?.try_into().expect("four bytes were read")))
    }

    fn take(&mut self, len: usize) -> Result<Vec<u8>, PieceError> {
        let bytes = self.take_up_to(len)?;
        if bytes.len() < len {
            return Err(PieceError::damaged(
                &self.name,
                format_args!("it is cut off at byte {}", self.offset),
            ));
        }
        Ok(bytes)
    }

    fn take_up_to(&mut self, len: usize) -> Result<Vec<u8>, PieceError> {
        let mut bytes = Vec::with_capacity(len);
        let read = self.source.by_ref().take(len as u64).read_to_end(&mut bytes);
        self.offset += read.map_err(|error| PieceError::from_target(&self.name, error))? as u64;
        Ok(bytes)
    }
}
