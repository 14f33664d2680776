//! A bounded cache of clean pages, for files that are not memory-mapped. Eviction uses the CLOCK algorithm.
//!
//! The cache exceeds its capacity by at most one page per shard. The caller verifies a page before adding it. An
//! evicted page stays valid while a reader holds it.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};

const SHARDS: usize = 16;

#[derive(Debug, Default)]
struct Shard {
    entries: HashMap<u64, Entry>,
    /// Page numbers in eviction order. The front is the clock hand.
    clock: VecDeque<u64>,
    bytes: usize,
}

#[derive(Debug)]
struct Entry {
    bytes: Arc<[u8]>,
    used: bool,
}

/// Clean pages by page number.
#[derive(Debug)]
pub(crate) struct Cache {
    shards: Vec<Mutex<Shard>>,
    /// Capacity of each shard.
    shard_bytes: usize,
}

impl Cache {
    /// Creates a cache with a capacity of `bytes`.
    pub(crate) fn new(bytes: usize) -> Cache {
        Cache { shards: (0..SHARDS).map(|_| Mutex::default()).collect(), shard_bytes: bytes / SHARDS }
    }

    fn shard(&self, page: u64) -> MutexGuard<'_, Shard> {
        self.shards[page as usize % SHARDS].lock().expect("no holder of this lock panics")
    }

    #[cfg(test)]
    pub(crate) fn bytes(&self) -> usize {
        (0..SHARDS as u64).map(|n| self.shard(n).bytes).sum()
    }

    pub(crate) fn get(&self, page: u64) -> Option<Arc<[u8]>> {
        let mut shard = self.shard(page);
        let entry = shard.entries.get_mut(&page)?;
        entry.used = true;
        Some(entry.bytes.clone())
    }

    pub(crate) fn put(&self, page: u64, bytes: Arc<[u8]>) {
        let mut shard = self.shard(page);
        if shard.entries.contains_key(&page) {
            return;
        }
        shard.bytes += bytes.len();
        shard.entries.insert(page, Entry { bytes, used: false });
        shard.clock.push_back(page);
        while shard.bytes > self.shard_bytes && shard.clock.len() > 1 {
            shard.evict();
        }
    }

    /// Removes a page that is about to be overwritten.
    pub(crate) fn invalidate(&self, page: u64) {
        let mut shard = self.shard(page);
        if let Some(entry) = shard.entries.remove(&page) {
            shard.bytes -= entry.bytes.len();
            shard.clock.retain(|p| *p != page);
        }
    }
}

impl Shard {
    /// Evicts the first entry that was not used since the clock hand last passed it.
    fn evict(&mut self) {
        while let Some(page) = self.clock.pop_front() {
            let entry = self.entries.get_mut(&page).expect("the clock and the entries hold the same pages");
            if !std::mem::take(&mut entry.used) {
                self.bytes -= entry.bytes.len();
                self.entries.remove(&page);
                return;
            }
            self.clock.push_back(page);
        }
    }
}
