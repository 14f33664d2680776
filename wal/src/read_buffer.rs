//! A buffer that slides over a segment, so that reading its records needs little memory.
//!
//! A block that the disk cannot read appears as zeros, so that it hides no other block. Before a caller takes zeros
//! for the end of the records or for a torn write, it must ask [`ReadBuffer::is_frame_unreadable`].

use std::collections::BTreeSet;
use std::ops::Range;

use crate::error::WalError;
use crate::record::{BLOCK_BYTES, LENGTH_BYTES, frame_len};
use crate::segment::Segment;

/// The size of one read.
pub(crate) const CHUNK_BYTES: usize = 256 << 10;

/// Consecutive bytes of a segment. All arguments are offsets in the file.
pub(crate) struct ReadBuffer<'s> {
    segment: &'s Segment,
    file_len: usize,
    /// The offset of `bytes` in the file. It is block aligned, so offsets in both have the same alignment.
    start: usize,
    bytes: Vec<u8>,
    /// The offsets of the blocks whose reads have failed.
    unreadable: BTreeSet<usize>,
}

impl ReadBuffer<'_> {
    pub(crate) fn new(segment: &Segment) -> Result<ReadBuffer<'_>, WalError> {
        let file_len = segment.len()? as usize;
        Ok(ReadBuffer { segment, file_len, start: 0, bytes: Vec::new(), unreadable: BTreeSet::new() })
    }

    /// Makes a new buffer skip the blocks before `at`.
    pub(crate) fn starting_at(self, at: usize) -> Self {
        ReadBuffer { start: at / BLOCK_BYTES * BLOCK_BYTES, ..self }
    }

    /// The offset of the buffered bytes, and those bytes.
    pub(crate) fn contents(&self) -> (usize, &[u8]) {
        (self.start, &self.bytes)
    }

    /// Returns a range that is buffered.
    fn slice(&self, range: Range<usize>) -> &[u8] {
        &self.bytes[range.start - self.start..range.end - self.start]
    }

    /// Returns a range that is buffered, without allocating.
    pub(crate) fn into_vec(mut self, range: Range<usize>) -> Vec<u8> {
        self.bytes.truncate(range.end - self.start);
        self.bytes.drain(..range.start - self.start);
        self.bytes
    }

    /// Buffers the blocks of `range` that the file has, and may discard earlier ones. The range must begin in the
    /// buffer or at its end.
    pub(crate) fn load(&mut self, range: Range<usize>) -> Result<(), WalError> {
        let loaded = self.start + self.bytes.len();
        if range.end.min(self.file_len) <= loaded {
            return Ok(());
        }
        // Discarding moves the remaining bytes, so it waits until they are the smaller part.
        let unneeded = (range.start - self.start) / BLOCK_BYTES * BLOCK_BYTES;
        if unneeded >= self.bytes.len() / 2 {
            self.bytes.drain(..unneeded);
            self.start += unneeded;
        }

        let end = range.end.next_multiple_of(CHUNK_BYTES).min(self.file_len);
        self.bytes.resize(end - self.start, 0);
        read_blocks(self.segment, &mut self.bytes[loaded - self.start..], loaded, &mut self.unreadable)
    }

    /// Buffers everything from `keep_from` to the end of the frame at `at`.
    pub(crate) fn load_frame(&mut self, keep_from: usize, at: usize) -> Result<(), WalError> {
        self.load(keep_from..at + LENGTH_BYTES)?;
        self.load(keep_from..self.frame_end(at))
    }

    fn frame_end(&self, at: usize) -> usize {
        let length = self.bytes[at - self.start..].first_chunk().copied().unwrap_or_default();
        at + frame_len(length)
    }

    /// Whether the disk has failed to read a part of the buffered frame at `at`.
    pub(crate) fn is_frame_unreadable(&self, at: usize) -> bool {
        let first_block = at / BLOCK_BYTES * BLOCK_BYTES;
        self.unreadable.range(first_block..self.frame_end(at)).next().is_some()
    }

    /// The offsets of the blocks from `from` on whose reads have failed.
    pub(crate) fn unreadable_blocks(&self, from: usize) -> Vec<usize> {
        self.unreadable.range(from..).copied().collect()
    }

    /// Returns the offset, at least `from`, after which the file has only zeros. `from` must be buffered.
    pub(crate) fn end_of_data(&mut self, from: usize) -> Result<usize, WalError> {
        let loaded = self.start + self.bytes.len();
        let mut end = from + nonzero_len(self.slice(from..loaded)).unwrap_or(0);
        let mut chunk = vec![0; CHUNK_BYTES.min(self.file_len - loaded)];
        for at in (loaded..self.file_len).step_by(CHUNK_BYTES) {
            chunk.truncate(self.file_len - at);
            read_blocks(self.segment, &mut chunk, at, &mut self.unreadable)?;
            end = nonzero_len(&chunk).map_or(end, |len| at + len);
        }
        Ok(end)
    }
}

/// Fills `buf` from the block at `offset` on. Blocks with a bad sector become zeros, and are added to `unreadable`.
pub(crate) fn read_blocks(
    segment: &Segment,
    buf: &mut [u8],
    offset: usize,
    unreadable: &mut BTreeSet<usize>,
) -> Result<(), WalError> {
    assert!(offset.is_multiple_of(BLOCK_BYTES), "unaligned read at offset {offset}");
    match segment.read(buf, offset as u64) {
        Err(error) if error.is_unreadable() => {}
        result => return result,
    }

    for (block, at) in buf.chunks_mut(BLOCK_BYTES).zip((offset..).step_by(BLOCK_BYTES)) {
        match segment.read_block(block, at as u64) {
            Err(error) if error.is_unreadable() => {
                block.fill(0);
                unreadable.insert(at);
            }
            result => result?,
        }
    }
    Ok(())
}

/// The length without trailing zeros, or None if there are only zeros.
pub(crate) fn nonzero_len(bytes: &[u8]) -> Option<usize> {
    // Compare whole blocks for speed: the unwritten part of a segment is long.
    let (number, block) =
        bytes.chunks(BLOCK_BYTES).enumerate().rfind(|(_, b)| **b != [0; BLOCK_BYTES][..b.len()])?;
    block.iter().rposition(|byte| *byte != 0).map(|last| number * BLOCK_BYTES + last + 1)
}

#[cfg(test)]
mod tests {
    use trilith_disk::Open;
    use trilith_disk::sim::SimDisk;

    use super::*;

    #[test]
    fn a_long_segment_passes_through_a_small_buffer() {
        let segment = Segment::open(&SimDisk::new(), "d/f".as_ref(), Open::CreateNew, false).unwrap();
        let data = (1..=251).collect::<Vec<u8>>().repeat(16_000);
        segment.file().write_all_at(&data, 0).unwrap();
        segment.file().set_len(8_000_001).unwrap();
        let mut buffer = ReadBuffer::new(&segment).unwrap();
        assert_eq!(buffer.end_of_data(0).unwrap(), data.len());
        for range in (0..data.len()).step_by(1000).map(|at| at..at + 1000) {
            buffer.load(range.clone()).unwrap();
            assert!(*buffer.slice(range.clone()) == data[range]);
        }
        assert!(buffer.bytes.capacity() <= 2 * CHUNK_BYTES);
    }
}
