//! Chooses which slow responses end when the old states that they read take too much memory.
//!
//! A response that is sent from the store pins the unwritten changes of its root. Roots share most of those, so there
//! is no size to charge to a client. Instead the process measures their sum, and the oldest readers give way.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// One step ends the number of readers divided by this, rounded up. Several of them may share the oldest root.
const STEP_DIVISOR: usize = 4;

/// The slow responses that pin a root, in the order of their age.
#[derive(Debug, Default)]
pub struct SlowReaders(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    next_serial: u64,
    /// The readers that may go on.
    running: BTreeSet<u64>,
}

/// One of the [`SlowReaders`].
#[derive(Debug)]
pub struct SlowReader<'a> {
    readers: &'a SlowReaders,
    serial: u64,
}

impl SlowReaders {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a reader, as the youngest.
    pub fn add(&self) -> SlowReader<'_> {
        let mut state = self.lock();
        let serial = state.next_serial;
        state.next_serial += 1;
        state.running.insert(serial);
        SlowReader { readers: self, serial }
    }

    /// Asks the oldest readers to end. The caller repeats this until they have freed enough.
    pub fn evict_oldest(&self) {
        let mut state = self.lock();
        for _ in 0..state.running.len().div_ceil(STEP_DIVISOR) {
            state.running.pop_first();
        }
    }
}

impl SlowReader<'_> {
    /// Whether this reader must end.
    pub fn is_evicted(&self) -> bool {
        !self.readers.lock().running.contains(&self.serial)
    }
}

impl Drop for SlowReader<'_> {
    fn drop(&mut self) {
        self.readers.lock().running.remove(&self.serial);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_step_evicts_the_oldest_quarter_of_the_readers_that_are_left() {
        let readers = SlowReaders::default();
        let mut all = Vec::from_iter((0..9).map(|_| readers.add()));
        all.remove(0);

        for expected in [2, 4, 5, 6, 7, 8, 8] {
            readers.evict_oldest();
            let evicted = Vec::from_iter(all.iter().map(SlowReader::is_evicted));
            assert_eq!(evicted, Vec::from_iter((0..8).map(|index| index < expected)));
        }
    }
}
