//! Random numbers that depend only on a seed.

use std::time::Duration;

/// A stream of random numbers. Each purpose has its own, so that changes to one do not affect the others.
#[derive(Debug, Clone, Default)]
pub struct Random(u64);

impl Random {
    /// Creates the stream of a seed for one purpose.
    pub fn new(seed: u64, purpose: u64) -> Random {
        let mut random = Random(seed ^ purpose.wrapping_mul(0xd6e8_feb8_6659_fd93));
        random.draw();
        random
    }

    /// The next 64 random bits.
    pub fn draw(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut x = self.0;
        x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        x ^ (x >> 31)
    }

    /// A number below `bound`, which must not be 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        ((u128::from(self.draw()) * u128::from(bound)) >> 64) as u64
    }

    /// True with a probability of one in `n`.
    pub fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }

    /// One of the items, which must not be empty.
    pub fn pick<'a, T>(&mut self, from: &'a [T]) -> &'a T {
        &from[self.below(from.len() as u64) as usize]
    }

    /// A duration between `min` and `max`. Each doubling is equally likely.
    pub fn time(&mut self, min: Duration, max: Duration) -> Duration {
        let (low, high) = ((min.as_nanos() as u64).max(1), max.as_nanos() as u64);
        let doublings = (high / low).max(1).ilog2() + 1;
        let base = low << self.below(u64::from(doublings));
        Duration::from_nanos((base + self.below(base)).min(high))
    }
}
