//! The container of bases and segments: a preamble, compressed blocks, and an empty block as the end.
//!
//! Each checksum covers the object's name and all earlier blocks. So a renamed object, a moved block and a truncation
//! are detected like a flipped bit. A block is verified before it is decompressed, and its size is bounded.

use std::io::{self, BufRead, Cursor, Read};

use bytes::BufMut;
use crc32c::{crc32c, crc32c_append};
use trilith_objects::BackupTarget;
use zstd::bulk::{Compressor, Decompressor};

use crate::error::PieceError;
use crate::name::unencrypted_path;

const MAGIC: &[u8; 8] = b"TRILITHB";
/// The version of the format that this release writes.
pub const VERSION: u32 = 1;
/// The most content in one block.
pub(crate) const BLOCK_BYTES: usize = 1 << 20;
/// Content that does not compress grows a little.
const STORED_BYTES_MAX: usize = 2 * BLOCK_BYTES;

/// Encodes one object while it is read. It holds one block at a time, and reuses its buffers.
pub(crate) struct Encoder<S> {
    /// Appends the content of the next block to an empty buffer, or nothing at the end. Content above [`BLOCK_BYTES`]
    /// is split. The source is dropped after the end or an error, with everything that it pins.
    source: Option<S>,
    content: Vec<u8>,
    blocks: Blocks,
    /// How much of `blocks.out` has been read.
    consumed: usize,
}

impl<S: FnMut(&mut Vec<u8>) -> io::Result<()>> Encoder<S> {
    pub(crate) fn new(name: &str, zstd_level: i32, source: S) -> io::Result<Encoder<S>> {
        let mut out = MAGIC.to_vec();
        out.put_u32_le(VERSION);
        out.put_u32_le(crc32c(&out));
        let blocks = Blocks { out, compressor: Compressor::new(zstd_level)?, crc: initial_crc(name) };
        Ok(Encoder { source: Some(source), content: Vec::new(), blocks, consumed: 0 })
    }

    fn encode_next(&mut self, mut source: S) -> io::Result<()> {
        assert_eq!(self.consumed, self.blocks.out.len(), "a block is read to its end before the next");

        self.content.clear();
        source(&mut self.content)?;
        self.blocks.out.clear();
        self.consumed = 0;

        if self.content.is_empty() {
            return self.blocks.append(&[]);
        }
        self.content.chunks(BLOCK_BYTES).try_for_each(|block| self.blocks.append(block))?;
        self.source = Some(source);
        Ok(())
    }
}

impl<S: FnMut(&mut Vec<u8>) -> io::Result<()>> BufRead for Encoder<S> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if let Some(source) = self.source.take_if(|_| self.consumed == self.blocks.out.len()) {
            self.encode_next(source)?;
        }
        Ok(&self.blocks.out[self.consumed..])
    }

    fn consume(&mut self, bytes: usize) {
        self.consumed += bytes;
        assert!(self.consumed <= self.blocks.out.len(), "a reader consumes only what it was given");
    }
}

impl<S: FnMut(&mut Vec<u8>) -> io::Result<()>> Read for Encoder<S> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let read = self.fill_buf()?.read(buf)?;
        self.consume(read);
        Ok(read)
    }
}

/// Appends blocks to a buffer.
struct Blocks {
    out: Vec<u8>,
    compressor: Compressor<'static>,
    crc: u32,
}

impl Blocks {
    /// Appends one block. Empty content ends the piece.
    fn append(&mut self, content: &[u8]) -> io::Result<()> {
        assert!(content.len() <= BLOCK_BYTES, "a reader accepts the content of every block");

        // The frame is compressed in place, so its length is filled in afterwards.
        self.out.reserve(zstd::compress_bound(content.len()) + 8);
        self.out.put_u32_le(0);
        let start = self.out.len();
        if !content.is_empty() {
            let mut end = Cursor::new(&mut self.out);
            end.set_position(start as u64);
            self.compressor.compress_to_buffer(content, &mut end)?;
        }

        let (head, stored) = self.out.split_at_mut(start);
        assert!(stored.len() <= STORED_BYTES_MAX, "a reader accepts the length of every block");
        head[start - 4..].copy_from_slice(&(stored.len() as u32).to_le_bytes());
        self.crc = continue_crc(self.crc, stored);
        self.out.put_u32_le(self.crc);
        Ok(())
    }
}

fn initial_crc(name: &str) -> u32 {
    crc32c(unencrypted_path(name).as_bytes())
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
    pub(crate) fn open(target: &dyn BackupTarget, name: String) -> Result<Decoder, PieceError> {
        let source = target.get(&name).map_err(|error| PieceError::from_target(&name, error))?;
        let crc = initial_crc(&name);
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
