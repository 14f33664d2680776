//! Tracks a state for each user key of a bbolt file, in bounded memory.
//!
//! The file has no index, so the states come from passes over bucket `key`. Each pass covers as many keys as fit. Keys
//! are known by fingerprints of 128 bits, so the number of passes does not depend on their length.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry::{Occupied, Vacant};
use std::hash::{BuildHasher, RandomState};

use super::entries::Entry;
use super::error::BoltError;
use super::file::BoltFile;
use crate::mvcc::version_of;
use crate::tree::versions::Version;

/// The states of the keys whose fingerprints are in one range.
pub(super) struct KeyPass<S> {
    keys_max: usize,
    hasher: RandomState,
    /// The least fingerprint of this pass.
    from: u128,
    /// The fingerprint at which the next pass begins, if one is needed.
    end: Option<u128>,
    states: BTreeMap<u128, S>,
}

impl<S: Copy> KeyPass<S> {
    /// Begins the first pass. `memory` is in bytes.
    pub(super) fn first(memory: usize) -> KeyPass<S> {
        // The nodes of a map are about two thirds full, and have links.
        let key_bytes = (size_of::<u128>() + size_of::<S>()) * 7 / 4;
        let keys_max = (memory / key_bytes).max(1);
        KeyPass { keys_max, hasher: RandomState::new(), from: 0, end: None, states: BTreeMap::new() }
    }

    /// Begins the next pass. None if this one has covered the last keys.
    pub(super) fn next(self) -> Option<KeyPass<S>> {
        Some(KeyPass { from: self.end?, end: None, states: BTreeMap::new(), ..self })
    }

    /// Replaces the state of a key, if this pass covers it. A key without a state takes no memory.
    pub(super) fn update(&mut self, key: &[u8], change: impl FnOnce(Option<S>) -> Option<S>) {
        let [high, low] = [0u8, 1].map(|half| u128::from(self.hasher.hash_one((half, key))));
        let fingerprint = high << 64 | low;
        if fingerprint < self.from || self.end.is_some_and(|end| fingerprint >= end) {
            return;
        }

        match self.states.entry(fingerprint) {
            Occupied(mut known) => match change(Some(*known.get())) {
                Some(state) => *known.get_mut() = state,
                None => _ = known.remove(),
            },
            Vacant(unknown) => _ = change(None).map(|state| unknown.insert(state)),
        }
        if self.states.len() > self.keys_max {
            self.end = self.states.pop_last().map(|(fingerprint, _)| fingerprint);
        }
    }

    /// The states of the keys that this pass covers.
    pub(super) fn states(&self) -> impl ExactSizeIterator<Item = &S> {
        self.states.values()
    }
}

/// The user key and the version of an entry of bucket `key`. Errors: Entry.
pub(super) fn parse_version<'e>(
    file: &BoltFile,
    entry: &Entry<'e>,
) -> Result<(&'e [u8], Version), BoltError> {
    version_of(entry.key, entry.value).map_err(|problem| {
        let key = entry.key.escape_ascii().to_string();
        BoltError::Entry { path: file.path().to_owned(), bucket: "key", key, problem }
    })
}
