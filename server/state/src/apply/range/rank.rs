//! Sort keys of a fixed size, so that a sort neither keeps values in memory nor reads them for each comparison.
//!
//! A value is ranked by where it first differs from a *pivot*, and by the bytes from there on (offset-value coding).
//! Values that this does not tell apart are ranked again, against one of them.

use std::cmp::Ordering;

/// The bytes of a value that its rank holds, after 4 for their offset and before 1 for their number.
const WINDOW_BYTES: usize = 19;
/// Values are compared in blocks of this size until one differs.
const BLOCK_BYTES: usize = 32;

/// A position in ascending order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank(u64, u64, u64);

impl Rank {
    /// The rank of a number that is not negative.
    pub(super) fn of_number(number: i64) -> Rank {
        Rank(number as u64, 0, 0)
    }

    /// The rank of a value among those with the same pivot.
    pub(super) fn of_value(value: &[u8], pivot: &[u8]) -> Rank {
        let blocks = value.as_chunks::<BLOCK_BYTES>().0.iter().zip(pivot.as_chunks::<BLOCK_BYTES>().0);
        let mut common = BLOCK_BYTES * blocks.take_while(|(a, b)| a == b).count();
        common += value[common..].iter().zip(&pivot[common..]).take_while(|(a, b)| a == b).count();

        // The longer the common prefix, the closer to the pivot. The store has no value of 2 GiB.
        let offset = match value.get(common).cmp(&pivot.get(common)) {
            Ordering::Less => common as u32,
            Ordering::Equal => u32::MAX / 2,
            Ordering::Greater => u32::MAX - common as u32,
        };
        let (rest, mut words) = (&value[common..], [[0; 8]; 3]);
        let (bytes, len) = (words.as_flattened_mut(), rest.len().min(WINDOW_BYTES));
        bytes[..4].copy_from_slice(&offset.to_be_bytes());
        bytes[4..4 + len].copy_from_slice(&rest[..len]);
        bytes[4 + WINDOW_BYTES] = rest.len().min(WINDOW_BYTES + 1) as u8;

        let [high, middle, low] = words.map(u64::from_be_bytes);
        Rank(high, middle, low)
    }

    /// Whether values with this rank may differ.
    pub(super) fn is_partial(self) -> bool {
        usize::from(self.2 as u8) > WINDOW_BYTES
    }
}
