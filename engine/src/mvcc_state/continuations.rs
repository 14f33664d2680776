//! Remembers how many keys follow the latest pages of long lists.
//!
//! Every page reports that number. At an old revision it takes a step for each key, and all pages of a list read at
//! the revision of the first, so listing a store that is being written would take quadratic time. The keys of a
//! published revision never change, so an entry is never wrong.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The number of pages that are remembered.
const ENTRIES_MAX: usize = 64;
/// Counting fewer keys takes about as long as reading a page.
const KEYS_MIN: u64 = if cfg!(test) { 5 } else { 1000 };
/// Longer keys are not remembered, which bounds the memory.
const KEY_BYTES_MAX: usize = 1024;

#[derive(Debug)]
struct Continuation {
    revision: i64,
    /// The last key of the page.
    after: Vec<u8>,
    /// The end of the range; empty for none.
    end: Vec<u8>,
    keys: u64,
}

/// The continuations of a store, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Continuations(Mutex<VecDeque<Continuation>>);

impl Continuations {
    fn entries(&self) -> MutexGuard<'_, VecDeque<Continuation>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The number of live keys between `after` and `end`, both exclusive, if it is known.
    pub(crate) fn find(&self, revision: i64, after: &[u8], end: &[u8]) -> Option<u64> {
        let is_same =
            |entry: &&Continuation| entry.revision == revision && entry.after == after && entry.end == end;
        self.entries().iter().rev().find(is_same).map(|entry| entry.keys)
    }

    /// Remembers the number of live keys between `after` and `end`.
    pub(crate) fn add(&self, revision: i64, after: &[u8], end: &[u8], keys: u64) {
        if keys >= KEYS_MIN && after.len().max(end.len()) <= KEY_BYTES_MAX {
            let entry = Continuation { revision, after: after.to_vec(), end: end.to_vec(), keys };
            let mut entries = self.entries();
            if entries.len() == ENTRIES_MAX {
                entries.pop_front();
            }
            entries.push_back(entry);
        }
    }
}
