//! Chooses which slow readers give way when the old states that they read take too much memory.
//!
//! A response that is sent from the store pins the unwritten changes of its root. Roots share most of those, so there
//! is no size to charge to a client. Instead the process measures their sum, and evicts the oldest readers.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// One step evicts the number of readers divided by this, rounded up. Several of them may share the oldest root.
const STEP_DIVISOR: usize = 4;

/// The readers that pin an old root, in the order of their age.
#[derive(Debug, Default, Clone)]
pub struct SlowReaders(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    next_serial: u64,
    /// For each reader, the function that makes it release its root.
    evictions: BTreeMap<u64, Box<dyn FnOnce() + Send>>,
}

impl fmt::Debug for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.evictions.keys()).finish()
    }
}

/// One of the [`SlowReaders`], until it is dropped.
#[derive(Debug)]
pub struct SlowReader {
    readers: SlowReaders,
    serial: u64,
}

impl SlowReaders {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a reader, as the youngest. `evict` must make it release its root.
    pub fn add(&self, evict: impl FnOnce() + Send + 'static) -> SlowReader {
        let mut state = self.lock();
        let serial = state.next_serial;
        state.next_serial += 1;
        state.evictions.insert(serial, Box::new(evict));
        SlowReader { readers: self.clone(), serial }
    }

    /// Evicts the oldest readers, and returns their number. The caller repeats this until they have freed enough.
    pub fn evict_oldest(&self) -> usize {
        let count = self.lock().evictions.len().div_ceil(STEP_DIVISOR);
        for _ in 0..count {
            // An eviction may drop its reader, so it runs without the lock.
            let Some((_, evict)) = self.lock().evictions.pop_first() else { break };
            evict();
        }
        count
    }
}

impl Drop for SlowReader {
    fn drop(&mut self) {
        self.readers.lock().evictions.remove(&self.serial);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn each_step_evicts_the_oldest_quarter_of_the_readers_that_are_left() {
        let readers = SlowReaders::default();
        let (sender, evicted) = mpsc::channel();
        let add = |number: u32| {
            let sender = sender.clone();
            readers.add(move || sender.send(number).unwrap())
        };
        let mut all = Vec::from_iter((0..9).map(add));
        all.remove(1);

        for expected in [&[0, 2][..], &[3, 4], &[5], &[6], &[7], &[8], &[]] {
            readers.evict_oldest();
            assert_eq!(Vec::from_iter(evicted.try_iter()), expected);
        }
    }
}
