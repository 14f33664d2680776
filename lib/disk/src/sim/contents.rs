//! The contents of a simulated file, in copy-on-write blocks. Every simulated crash clones the whole disk, so clones
//! must be cheap.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;

/// The unit of space allocation.
pub(super) const BLOCK_BYTES: u64 = crate::aligned::ALIGNMENT as u64;

type Block = [u8; BLOCK_BYTES as usize];

/// The bytes of a file. Bytes past its end are always zero, so extending it needs no clearing.
#[derive(Debug, Default, Clone)]
pub(super) struct Contents {
    len: u64,
    /// The allocated blocks by number. None is a preallocated block, which reads as zeros.
    blocks: BTreeMap<u64, Option<Arc<Block>>>,
}

/// Numbers of the blocks that hold these bytes.
fn blocks(offset: u64, len: u64) -> Range<u64> {
    offset / BLOCK_BYTES..(offset + len).div_ceil(BLOCK_BYTES)
}

/// Splits a byte range at block boundaries into (block number, range in the block, distance from `offset`).
fn split_by_block(offset: u64, len: u64) -> impl Iterator<Item = (u64, Range<usize>, usize)> {
    blocks(offset, len).map(move |block| {
        let block_start = block * BLOCK_BYTES;
        let (from, to) = (offset.max(block_start), (offset + len).min(block_start + BLOCK_BYTES));
        (block, (from - block_start) as usize..(to - block_start) as usize, (from - offset) as usize)
    })
}

/// Splits a byte range at block boundaries into (offset, length).
pub(super) fn extents(offset: u64, len: u64) -> impl Iterator<Item = (u64, u64)> {
    split_by_block(offset, len).map(move |(_, range, at)| (offset + at as u64, range.len() as u64))
}

impl Contents {
    pub(super) fn len(&self) -> u64 {
        self.len
    }

    pub(super) fn allocated_blocks(&self) -> u64 {
        self.blocks.len() as u64
    }

    /// The number of blocks that a write of this range must allocate.
    pub(super) fn new_blocks(&self, offset: u64, len: u64) -> u64 {
        let blocks = blocks(offset, len);
        (blocks.clone().count() - self.blocks.range(blocks).count()) as u64
    }

    /// Like `new_blocks` on a copy-on-write file system, where only preallocated blocks are written in place.
    pub(super) fn copied_blocks(&self, offset: u64, len: u64) -> u64 {
        blocks(offset, len).filter(|block| !matches!(self.blocks.get(block), Some(None))).count() as u64
    }

    pub(super) fn read(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        let len = buf.len() as u64;
        if offset + len > self.len {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        for (block, range, at) in split_by_block(offset, len) {
            let to = &mut buf[at..at + range.len()];
            match self.blocks.get(&block) {
                Some(Some(block)) => to.copy_from_slice(&block[range]),
                _ => to.fill(0),
            }
        }
        Ok(())
    }

    pub(super) fn write(&mut self, offset: u64, bytes: &[u8]) {
        self.len = self.len.max(offset + bytes.len() as u64);
        for (block, range, at) in split_by_block(offset, bytes.len() as u64) {
            let (slot, from) = (self.blocks.entry(block).or_default(), &bytes[at..at + range.len()]);
            match <&Block>::try_from(from) {
                Ok(whole) => *slot = Some(Arc::new(*whole)),
                Err(_) => {
                    let block = slot.get_or_insert_with(|| Arc::new([0; BLOCK_BYTES as usize]));
                    Arc::make_mut(block)[range].copy_from_slice(from);
                }
            }
        }
    }

    /// Preallocates a range and extends the file to cover it.
    pub(super) fn allocate(&mut self, offset: u64, len: u64) {
        self.len = self.len.max(offset + len);
        for block in blocks(offset, len) {
            self.blocks.entry(block).or_default();
        }
    }

    /// Preallocates and zeroes a range without extending the file.
    pub(super) fn zero(&mut self, offset: u64, len: u64) {
        for (block, range, _) in split_by_block(offset, len) {
            let slot = self.blocks.entry(block).or_default();
            if range.len() as u64 == BLOCK_BYTES {
                *slot = None;
            } else if let Some(block) = slot {
                Arc::make_mut(block)[range].fill(0);
            }
        }
    }

    pub(super) fn set_len(&mut self, len: u64) {
        if len <= self.len {
            self.blocks.split_off(&len.div_ceil(BLOCK_BYTES));
        }
        let rest = len % BLOCK_BYTES;
        if let Some(Some(last)) = self.blocks.get_mut(&(len / BLOCK_BYTES)).filter(|_| len < self.len) {
            Arc::make_mut(last)[rest as usize..].fill(0);
        }
        self.len = len;
    }

    /// Flips bits of a byte; false when there is no such byte.
    pub(super) fn flip(&mut self, offset: u64, mask: u8) -> bool {
        let mut byte = [0];
        if self.read(&mut byte, offset).is_err() {
            return false;
        }
        self.write(offset, &[byte[0] ^ mask]);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Compares random operations near block boundaries with a `Vec`, and checks that they leave clones unchanged.
    #[test]
    fn contents_match_a_vector() {
        let mut rng = trilith_testkit::Rng::new(7);
        let mut pick = |below| rng.below(below) as u64;
        let (mut file, mut model) = (Contents::default(), Vec::new());
        let mut clone = (file.clone(), model.clone());
        for step in 0..5000u64 {
            let offset = pick(5) * BLOCK_BYTES + [0, 1, 2000, BLOCK_BYTES - 1][pick(4) as usize];
            let len = [1, 100, BLOCK_BYTES, 2 * BLOCK_BYTES + 3][pick(4) as usize];
            let (start, end) = (offset as usize, (offset + len) as usize);
            match pick(5) {
                0 | 1 => {
                    model.resize(model.len().max(end), 0);
                    model[start..end].fill(step as u8);
                    file.write(offset, &vec![step as u8; len as usize]);
                }
                2 => {
                    let end = end.min(model.len());
                    model[start.min(end)..end].fill(0);
                    file.zero(offset, len);
                }
                3 => {
                    model.resize(start, 0);
                    file.set_len(offset);
                }
                _ => {
                    model.resize(model.len().max(end), 0);
                    file.allocate(offset, len);
                    assert_eq!(file.new_blocks(offset, len), 0);
                }
            }
            for (file, model) in [(&file, &model), (&clone.0, &clone.1)] {
                let mut read = vec![1; file.len() as usize];
                file.read(&mut read, 0).unwrap();
                assert!(read == *model, "seed 7, step {step}");
                assert!(file.read(&mut [0], file.len()).is_err());
            }
            if step % 7 == 0 {
                clone = (file.clone(), model.clone());
            }
        }
    }
}
