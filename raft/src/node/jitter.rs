//! Draws election timeouts from a seed, so that a simulation can be repeated.

pub(super) struct Jitter {
    state: u64,
    pub(super) ticks: usize,
}

impl Jitter {
    pub(super) fn new(seed: u64, election_ticks: usize) -> Jitter {
        Jitter { state: seed, ticks: election_ticks }
    }

    /// Returns a timeout in `ticks..2 * ticks`. The generator is SplitMix64.
    pub(super) fn draw(&mut self) -> usize {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut x = self.state;
        x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        x ^= x >> 31;
        self.ticks + (x % self.ticks as u64) as usize
    }
}
