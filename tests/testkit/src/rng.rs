//! A random number generator that replays from a seed.

/// SplitMix64. All seeds are equally good, including consecutive ones.
#[derive(Debug, Clone)]
pub struct Rng(u64);

impl Rng {
    /// Creates a generator from a seed.
    pub fn new(seed: u64) -> Rng {
        Rng(seed)
    }

    /// The next 64 random bits.
    #[allow(clippy::should_implement_trait)] // It never ends, so it is no iterator.
    pub fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut x = self.0;
        x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        x ^ (x >> 31)
    }

    /// A number below `n`; 0 if `n` is 0.
    pub fn below(&mut self, n: usize) -> usize {
        self.below_u64(n as u64) as usize
    }

    /// Like [`Rng::below`], for numbers that are not lengths or indexes.
    pub fn below_u64(&mut self, n: u64) -> u64 {
        if n == 0 { 0 } else { self.next() % n }
    }

    /// A number in `low..=high`.
    pub fn between(&mut self, low: i64, high: i64) -> i64 {
        assert!(low <= high, "the range {low}..={high} is empty");
        low + self.below_u64(high.abs_diff(low) + 1) as i64
    }

    /// True with a probability of `percent` in 100.
    pub fn chance(&mut self, percent: u64) -> bool {
        self.below_u64(100) < percent
    }

    /// True with a probability of one in `n`.
    pub fn one_in(&mut self, n: usize) -> bool {
        self.below(n) == 0
    }

    /// One of the items, which must not be empty.
    pub fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        *self.pick_ref(from)
    }

    /// Like [`Rng::pick`], for items that are not `Copy`.
    pub fn pick_ref<'a, T>(&mut self, from: &'a [T]) -> &'a T {
        &from[self.below(from.len())]
    }

    /// Random bytes.
    pub fn bytes(&mut self, len: usize) -> Vec<u8> {
        (0..len).map(|_| self.next() as u8).collect()
    }

    /// A number of the kind that breaks parsers: the limits of each integer width and their neighbours, small numbers,
    /// and random ones.
    pub fn number(&mut self) -> u64 {
        let edge = 1u64.checked_shl(self.below(65) as u32).unwrap_or(0);
        match self.below(5) {
            0 => edge.wrapping_sub(1),
            1 => edge,
            2 => edge.wrapping_add(self.below(9) as u64).wrapping_sub(4),
            3 => self.below(300) as u64,
            _ => self.next(),
        }
    }
}

/// A new seed from the clock, short enough to type. Tests call [`crate::seed()`], so that they can be replayed.
pub fn fresh_seed() -> u64 {
    let since_epoch = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
    since_epoch.as_nanos() as u64 % 1_000_000_007
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn between_includes_both_bounds() {
        let mut rng = Rng::new(1);
        let drawn: BTreeSet<i64> = (0..1000).map(|_| rng.between(-2, 1)).collect();
        assert_eq!(drawn, BTreeSet::from([-2, -1, 0, 1]));
    }

    #[test]
    fn chance_is_a_percentage() {
        let mut rng = Rng::new(1);
        let mut hits = |percent| (0..10_000).filter(|_| rng.chance(percent)).count();
        assert_eq!((hits(0), hits(100)), (0, 10_000));
        assert!((2700..3300).contains(&hits(30)));
    }
}
