//! Generates the keys and values of a load.

use bytes::Bytes;

/// The key for a number, as in etcd's tools: a zigzag varint, padded with zeros to at least `size` bytes.
pub(crate) fn key_of(number: u64, size: usize) -> Bytes {
    let mut key = Vec::with_capacity(size);
    prost::encoding::encode_varint(number << 1, &mut key);
    key.resize(size.max(key.len()), 0);
    key.into()
}

/// A pseudorandom number that depends only on `at`, so that runs can be repeated (SplitMix64).
pub(crate) fn random(at: u64) -> u64 {
    let mut z = at.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// Pseudorandom bytes that depend only on `seed`.
pub(crate) fn random_bytes(seed: u64, len: u64) -> Bytes {
    (0..len).map(|at| random(seed.wrapping_add(at)) as u8).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_varints_and_zeros() {
        assert_eq!(key_of(0, 3), vec![0, 0, 0]);
        assert_eq!(key_of(1, 3), vec![2, 0, 0]);
        assert_eq!(key_of(63, 1), vec![126]);
        assert_eq!(key_of(64, 1), vec![0x80, 1]);
        assert_eq!(key_of(64, 4), vec![0x80, 1, 0, 0]);
        assert_eq!(key_of(0, 0), vec![0]);
    }

    #[test]
    fn random_numbers_fill_their_range() {
        let mut seen = [0; 10];
        (0..10_000).for_each(|at| seen[(random(at) % 10) as usize] += 1);
        assert!(seen.iter().all(|count| (800..1200).contains(count)), "{seen:?}");
    }
}
