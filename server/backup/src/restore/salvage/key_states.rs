//! Records how much is proven about each key, in a temporary store.

use trilith_engine::salvage::KeyState::{self, Known, Renumbered, Unknown, ValueLost};
use trilith_engine::{KeyRange, KeySpan, Store, StoreError, TreeId};

/// Each state has a tree with its keys, so that one seek tells whether a range has any.
const TREES: [(KeyState, TreeId); 4] =
    [(Known, TreeId::Key), (Renumbered, TreeId::Meta), (ValueLost, TreeId::Lease), (Unknown, TreeId::Alarm)];

/// The keys whose value in the salvaged store is a placeholder. A key stays here if it then becomes unknown.
const PLACEHOLDERS: TreeId = TreeId::Auth;

pub(super) const ALL_KEYS: KeyRange<'static> = KeyRange { start: b"", end: Some(b"") };

/// A key without a record is unknown in `ranges`, and known elsewhere.
#[derive(Debug)]
pub(super) struct KeyStates {
    pub(super) store: Store,
    pub(super) ranges: Vec<KeySpan>,
}

impl KeyStates {
    pub(super) fn set(&mut self, key: &[u8], state: KeyState) -> Result<(), StoreError> {
        match state {
            ValueLost => self.store.insert(PLACEHOLDERS, key, b"")?,
            Known | Renumbered => _ = self.store.remove(PLACEHOLDERS, key)?,
            Unknown => {}
        }
        TREES.into_iter().try_for_each(|(other, tree)| match other == state {
            true => self.store.insert_blocking(tree, key, b""),
            false => self.store.remove(tree, key).map(drop),
        })
    }

    pub(super) fn has_placeholder(&self, key: &[u8]) -> Result<bool, StoreError> {
        Ok(self.store.view().get(PLACEHOLDERS, key)?.is_some())
    }

    /// The first key of a range that is recorded with one of these states.
    pub(super) fn first(
        &self,
        range: KeyRange<'_>,
        states: &[KeyState],
    ) -> Result<Option<Vec<u8>>, StoreError> {
        let mut found = Vec::new();
        for (_, tree) in TREES.into_iter().filter(|(state, _)| states.contains(state)) {
            let cursor = self.store.view().seek(tree, range.start)?;
            found.extend(cursor.key().filter(|key| reaches(range, key)).map(<[u8]>::to_vec));
        }
        Ok(found.into_iter().min())
    }

    /// All keys that are recorded with one of these states, in order.
    pub(super) fn list(&self, states: &[KeyState]) -> impl Iterator<Item = Result<Vec<u8>, StoreError>> {
        std::iter::successors(self.first(ALL_KEYS, states).transpose(), move |last| {
            let start = &[&last.as_ref().ok()?[..], &[0]].concat();
            self.first(KeyRange { start, ..ALL_KEYS }, states).transpose()
        })
    }

    /// Whether any key of a range is unknown, or has the state `also`.
    pub(super) fn has_unknown(&self, range: KeyRange<'_>, also: KeyState) -> Result<bool, StoreError> {
        if self.first(range, &[Unknown, also])?.is_some() {
            return Ok(true);
        }
        let overlaps = |span: &KeySpan| {
            reaches(range, span.from.as_deref().unwrap_or_default())
                && span.to.as_deref().is_none_or(|to| range.start < to)
        };
        Ok(self.ranges.iter().any(overlaps)
            && (range.end.is_some() || self.first(range, &[Known, Renumbered, ValueLost])?.is_none()))
    }
}

/// Whether a key is before the end of a range.
fn reaches(range: KeyRange<'_>, key: &[u8]) -> bool {
    range.end.map_or(key <= range.start, |end| end.is_empty() || key < end)
}
