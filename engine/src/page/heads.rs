//! Searches a page by *key heads*: the four bytes of each key that are stored in its slot.
//!
//! Heads only narrow the range of cells. The caller then compares whole keys. So a wrong head can hide a key, but
//! never leads outside the page.
//!
//! The search first probes one head per cache line, with independent loads. A page that is not in the CPU cache
//! therefore costs one memory latency, not one per step of a binary search.

use std::ops::Range;

use super::{PageView, SLOT_BYTES, get_u32, slot_at};

/// Probe every eighth head first: eight slots are smaller than a cache line.
const STRIDE: usize = 8;

/// The head of a key: the four bytes of its stem after the shared prefix, as a number. Heads of ascending keys never
/// decrease. Equal heads say nothing about the order.
#[inline]
pub(crate) fn head_of(stem: &[u8], prefix: usize) -> u32 {
    if let Some(last) = stem.len().checked_sub(4) {
        // No branch depends on the prefix, which may not have arrived from memory yet.
        let at = prefix.min(last);
        return (u64::from(u32::from_be_bytes([stem[at], stem[at + 1], stem[at + 2], stem[at + 3]]))
            << (8 * (prefix - at))) as u32;
    }
    let mut bytes = [0; 4];
    bytes[..stem.len() - prefix].copy_from_slice(&stem[prefix..]);
    u32::from_be_bytes(bytes)
}

#[inline]
fn head(slot: &[u8]) -> u64 {
    u64::from(get_u32(slot, 2))
}

impl<'p> PageView<'p> {
    /// The stem of a cell's key, as far as it is stored in the cell.
    pub(crate) fn stem(self, i: usize) -> &'p [u8] {
        match self.key(i) {
            (key, true) => key,
            (key, false) => self.order().stem(key),
        }
    }

    /// Returns the range of cells that may hold `key`. Cells before it are less, and cells after it greater.
    #[inline]
    pub(crate) fn narrow(self, key: &[u8]) -> Range<usize> {
        // Specialized for each kind of page: if the offset of the first head were computed from the header, the loads
        // of the heads would wait for it.
        if self.is_leaf() { self.narrow_from::<0>(key) } else { self.narrow_from::<1>(key) }
    }

    #[inline(never)]
    fn narrow_from<const FIRST: usize>(self, key: &[u8]) -> Range<usize> {
        let (first, count, prefix) = (FIRST, self.count(), self.prefix_bytes());
        if first >= count {
            return count..count;
        }
        let stem = self.order().stem(key);
        let wanted = if stem.len() < prefix { 0 } else { u64::from(head_of(stem, prefix)) };
        let low = self.first_head(first..count, wanted);
        let equal = low < count && u64::from(self.head(low)) == wanted;
        let high = if equal { self.first_head(low..count, wanted + 1) } else { low };
        // The range is valid only if the key has the shared prefix. Checks that against a cell that the caller will
        // read anyway.
        let sample = if low < high { low } else { low.max(first + 1) - 1 };
        match stem[..stem.len().min(prefix)].cmp(&self.stem(sample)[..prefix]) {
            std::cmp::Ordering::Less => first..first,
            std::cmp::Ordering::Equal => low..high,
            std::cmp::Ordering::Greater => count..count,
        }
    }

    #[inline]
    pub(crate) fn head(self, i: usize) -> u32 {
        get_u32(self.0, slot_at(i) + 2)
    }

    /// Finds the first cell of the range whose head is not below `bound`, by counting the heads that are.
    #[inline]
    fn first_head(self, range: Range<usize>, bound: u64) -> usize {
        let slots = &self.0[slot_at(range.start)..slot_at(range.end)];
        let (strides, rest) = slots.as_chunks::<{ STRIDE * SLOT_BYTES }>();
        let below = |slot: &[u8]| usize::from(head(slot) < bound);
        let passed: usize = strides.iter().map(|stride| below(&stride[(STRIDE - 1) * SLOT_BYTES..])).sum();
        let stride = strides.get(passed).map_or(rest, |stride| &stride[..]);
        let within: usize = stride.as_chunks::<SLOT_BYTES>().0.iter().map(|slot| below(slot)).sum();
        range.start + passed * STRIDE + within
    }
}
