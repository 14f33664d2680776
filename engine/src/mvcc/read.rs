//! Reads: a single key at a revision, the keys of a lease, and the changes in order of their revisions.
//!
//! The cost of a lookup does not grow with the number of versions of a key. A `View` shows one revision of the store,
//! whatever the writer does meanwhile.

use std::fmt;

use bytes::Bytes;

use super::codec::{self, RevisionKey, inconsistent, parse_pair};
use super::{Change, KeyMeta};
use crate::error::StoreError;
use crate::mvcc_state::{COMPACT_REVISION, CURRENT_REVISION, Chunks, Revision};
use crate::page::value::Value;
use crate::root::View;
use crate::tree::cursor::Cursor;
use crate::tree::versions::Version;
use crate::tree_id::TreeId;

/// The greatest sub revision that an index key can hold.
const SUB_MAX: i64 = u32::MAX as i64;

impl<'a> View<'a> {
    /// The current revision: main of the last transaction, or 1 in an empty store.
    pub fn revision(&self) -> i64 {
        (self.counter(CURRENT_REVISION) as i64).max(1)
    }

    /// The revision of the last compaction, finished or not; -1 if there was none.
    pub fn compact_revision(&self) -> i64 {
        self.counter(COMPACT_REVISION) as i64 - 1
    }

    /// Looks up a key at a revision that the caller has checked. None if it is not live.
    pub(super) fn live_key(&self, key: &[u8], revision: i64) -> Result<Option<KeyMeta<'a>>, StoreError> {
        if let Some(found) = self.newest_pair(key, revision)? {
            return Ok(Some(found));
        }

        let mut probe = Vec::new();
        let Some((modified, Some(live))) = self.newest_at(key, revision, &mut probe)? else {
            return Ok(None);
        };
        key.clone_into(&mut probe);
        Ok(Some(KeyMeta::new(Value::Owned(probe), modified, live)))
    }

    /// Finds a live key and its newest pair through the cache. None if the cache does not have the key, or if the
    /// pair is newer than `revision`.
    fn newest_pair(&self, key: &[u8], revision: i64) -> Result<Option<KeyMeta<'a>>, StoreError> {
        let modified = self.state.newest.as_ref().and_then(|newest| newest.find(key, self.revision()));
        let Some(modified) = modified.filter(|modified| modified.main <= revision) else { return Ok(None) };

        let pair = match self.get(TreeId::Key, &RevisionKey::new(modified, false)) {
            Ok(Some(pair)) => pair,
            Err(miss @ StoreError::NotCached(_)) => return Err(miss),
            // The lookup in the index meets an error again if it matters.
            Ok(None) | Err(_) => return Ok(None),
        };

        // The cache may name a pair of another key with the same hash.
        let Some((_, live, _)) = parse_pair(&pair).filter(|(found, ..)| *found == key) else {
            return Ok(None);
        };
        let key = codec::key_of_pair(&pair).map(|key| pair.clone().narrow(key));
        Ok(key.map(|key| KeyMeta { pair: Some(pair), ..KeyMeta::new(key, modified, live) }))
    }

    /// The stored mvccpb.KeyValue of a revision returned by `keys`.
    pub fn kv(&self, revision: Revision) -> Result<Value<'a>, StoreError> {
        let key = RevisionKey::new(revision, false);
        self.get(TreeId::Key, &key)?
            .ok_or_else(|| inconsistent(TreeId::Key, "no entry for an index entry", &key))
    }

    /// The length of [`View::kv`] in bytes. Does not read large values.
    pub fn kv_len(&self, revision: Revision) -> Result<usize, StoreError> {
        let key = RevisionKey::new(revision, false);
        self.value_len(TreeId::Key, &key)?
            .ok_or_else(|| inconsistent(TreeId::Key, "no entry for an index entry", &key))
    }

    /// All changes with a main revision in [from, to], in order: what a watcher needs to catch up.
    ///
    /// Changes that a compaction has removed are missing, without an error. A caller that needs all changes must not
    /// start below `compact_revision`. Errors: Io, Corrupt.
    pub fn changes(&self, from: i64, to: i64) -> Result<Changes<'a>, StoreError> {
        let start = RevisionKey::new(Revision { main: from.max(0), sub: 0 }, false);
        Ok(Changes { cursor: Some(self.seek(TreeId::Key, &start)?), to, chunks: Chunks::default() })
    }

    /// The keys attached to a lease, in byte order.
    pub fn lease_keys(&self, lease: i64) -> Result<Vec<Bytes>, StoreError> {
        self.lease_keys_from(lease, b"", usize::MAX, usize::MAX)
    }

    /// The keys of a lease from `start` on, until there are `keys_max` of them or they take `bytes_max`.
    pub fn lease_keys_from(
        &self,
        lease: i64,
        start: &[u8],
        keys_max: usize,
        bytes_max: usize,
    ) -> Result<Vec<Bytes>, StoreError> {
        let prefix = lease.to_be_bytes();
        let mut cursor = self.seek(TreeId::LeaseKey, &[&prefix, start].concat())?;
        let (mut keys, mut bytes) = (Vec::new(), 0);
        while keys.len() < keys_max
            && bytes < bytes_max
            && let Some(key) = cursor.key().and_then(|entry| entry.strip_prefix(&prefix))
        {
            bytes += key.len();
            keys.push(Bytes::copy_from_slice(key));
            cursor.next()?;
        }
        Ok(keys)
    }

    /// The newest version of a user key with a main revision <= `revision`. `probe` is a buffer for the index key.
    pub(super) fn newest_at(
        &self,
        key: &[u8],
        revision: i64,
        probe: &mut Vec<u8>,
    ) -> Result<Option<Version>, StoreError> {
        self.version_before(key, self.end_of(revision), probe)
    }

    /// The first change that a read at `revision` does not see.
    #[inline]
    pub(super) fn end_of(&self, revision: i64) -> Revision {
        let end = Revision { main: revision, sub: SUB_MAX };
        self.state.horizon.map_or(end, |horizon| horizon.min(end))
    }
}

/// The iterator of [`View::changes`].
pub struct Changes<'a> {
    /// None after the last change.
    cursor: Option<Cursor<'a>>,
    to: i64,
    chunks: Chunks,
}

impl fmt::Debug for Changes<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Changes").field("to", &self.to).finish_non_exhaustive()
    }
}

impl Changes<'_> {
    fn advance(&mut self) -> Result<Option<Change>, StoreError> {
        let Some(cursor) = &mut self.cursor else { return Ok(None) };
        let Some(entry) = cursor.key() else { return Ok(None) };
        let (revision, deleted) =
            RevisionKey::parse(entry).ok_or_else(|| inconsistent(TreeId::Key, "malformed key", entry))?;
        if revision.main > self.to {
            self.cursor = None;
            return Ok(None);
        }

        let pair = cursor.value()?;
        let (kv, key) = pair
            .and_then(|pair| self.chunks.copy_pair(&pair))
            .ok_or_else(|| inconsistent(TreeId::Key, "malformed pair", entry))?;
        cursor.next()?;
        Ok(Some(Change { revision, deleted, key, kv }))
    }
}

impl Iterator for Changes<'_> {
    type Item = Result<Change, StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        let next = self.advance();
        if next.is_err() {
            self.cursor = None;
        }
        next.transpose()
    }
}
