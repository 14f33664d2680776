//! Buffers aligned for direct I/O.
//!
//! Invariants: the address and the capacity are multiples of [`ALIGNMENT`]. The bytes move only when the buffer
//! grows beyond its capacity.

use std::ops::{Deref, DerefMut};

/// The alignment of addresses, offsets and lengths for direct I/O. 4 KiB satisfies every disk we know.
pub const ALIGNMENT: usize = 4096;

/// A growable byte buffer for direct I/O.
#[derive(Debug)]
pub struct AlignedBuf {
    /// One block longer than the capacity, so that it has enough bytes after an aligned address.
    bytes: Vec<u8>,
    /// The offset of that address.
    start: usize,
    len: usize,
}

impl AlignedBuf {
    /// Creates an empty buffer. `capacity` is rounded up to a whole number of blocks, at least one.
    pub fn with_capacity(capacity: usize) -> AlignedBuf {
        let capacity = capacity.max(1).next_multiple_of(ALIGNMENT);
        let bytes = vec![0; capacity + ALIGNMENT];
        let address = bytes.as_ptr().addr();
        AlignedBuf { bytes, start: address.next_multiple_of(ALIGNMENT) - address, len: 0 }
    }

    /// The number of bytes the buffer can hold without reallocating.
    pub fn capacity(&self) -> usize {
        self.bytes.len() - ALIGNMENT
    }

    /// Empties the buffer and keeps its allocation.
    pub fn clear(&mut self) {
        self.len = 0;
    }

    /// Appends bytes.
    pub fn extend_from_slice(&mut self, bytes: &[u8]) {
        self.lengthen(bytes.len()).copy_from_slice(bytes);
    }

    /// Appends zero bytes until the length is `len`; does nothing if it is that long already.
    pub fn pad_to(&mut self, len: usize) {
        self.lengthen(len.saturating_sub(self.len)).fill(0);
    }

    /// Adds `count` bytes of any value, and returns them.
    fn lengthen(&mut self, count: usize) -> &mut [u8] {
        let (old, new) = (self.len, self.len + count);
        if new > self.capacity() {
            let mut larger = AlignedBuf::with_capacity(new.max(self.capacity() * 2));
            larger.extend_from_slice(self);
            *self = larger;
        }
        self.len = new;
        &mut self[old..]
    }
}

impl Deref for AlignedBuf {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        &self.bytes[self.start..][..self.len]
    }
}

impl DerefMut for AlignedBuf {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.bytes[self.start..][..self.len]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grows_and_stays_aligned() {
        let mut buf = AlignedBuf::with_capacity(10);
        for i in 0..20_000u32 {
            buf.extend_from_slice(&i.to_le_bytes());
        }
        buf.pad_to(80_004);
        assert_eq!(buf.as_ptr() as usize % ALIGNMENT, 0);
        assert_eq!(buf.capacity() % ALIGNMENT, 0);
        for i in 0..20_000u32 {
            assert_eq!(buf[i as usize * 4..][..4], i.to_le_bytes());
        }
        assert_eq!(buf[80_000..], [0; 4]);
        buf.clear();
        buf.pad_to(4096);
        assert!(buf.iter().all(|b| *b == 0));
    }
}
