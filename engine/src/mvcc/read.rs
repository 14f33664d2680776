//! Reads: the live keys of a range at a revision, and the changes in order of their revisions.
//!
//! The cost of a read grows with the keys that it returns, and with the deleted keys between them. It does not grow
//! with the number of versions of a key. A `View` shows one revision of the store, whatever the writer does
//! meanwhile.

use std::fmt;

use bytes::Bytes;

use super::codec::{self, Live, RevisionKey, inconsistent, index_value, parse_pair};
use super::{Change, KeyMeta, KeyRange};
use crate::error::StoreError;
use crate::mvcc_state::continuations::Continuations;
use crate::mvcc_state::{COMPACT_REVISION, CURRENT_REVISION, Chunks, Revision};
use crate::page::value::Value;
use crate::root::View;
use crate::tree::cursor::Cursor;
use crate::tree_id::TreeId;

/// A range read steps over this many versions of a key before it seeks to the end of the key.
const VERSIONS_BEFORE_SEEK: usize = 4;

/// The greatest sub revision that an index key can hold.
const SUB_MAX: i64 = u32::MAX as i64;

/// The newest index entry of a user key up to some revision; None in place of a `Live` for a tombstone.
pub(super) type Newest = (Revision, Option<Live>);

impl<'a> View<'a> {
    /// The current revision: main of the last transaction, or 1 in an empty store.
    pub fn revision(&self) -> i64 {
        (self.counter(CURRENT_REVISION) as i64).max(1)
    }

    /// The revision of the last compaction, finished or not; -1 if there was none.
    pub fn compact_revision(&self) -> i64 {
        self.counter(COMPACT_REVISION) as i64 - 1
    }

    /// The live keys of the range at `revision`, in key order. 0 or less means the current revision; inside a
    /// transaction, its own. Errors: Compacted, Future.
    pub fn keys(&self, range: KeyRange<'_>, revision: i64) -> Result<Keys<'a>, StoreError> {
        let current = self.revision();
        let revision = if revision <= 0 { current } else { revision };
        if revision > current {
            return Err(StoreError::Future);
        }
        if revision < self.compact_revision() {
            return Err(StoreError::Compacted);
        }
        self.keys_at(range, revision)
    }

    /// The same for a revision that the caller has checked.
    pub(super) fn keys_at(&self, range: KeyRange<'_>, revision: i64) -> Result<Keys<'a>, StoreError> {
        if range.end.is_none()
            && let Some((key, found)) = self.newest_pair(range.start, revision)?
        {
            let (position, probe) = (Position::Single(found), Vec::new());
            return Ok(Keys {
                view: *self,
                revision,
                end: None,
                position,
                key,
                begun: false,
                left: None,
                probe,
            });
        }

        let mut probe = Vec::with_capacity(range.start.len() + codec::INDEX_SUFFIX);
        let position = match range.end {
            None => match self.newest_at(range.start, revision, &mut probe)? {
                Some((modified, Some(live))) => Position::Single((modified, live, None)),
                _ => Position::End,
            },
            Some(_) => {
                codec::index_key(&mut probe, range.start, Revision::default());
                Position::At(self.seek(TreeId::Index, &probe)?)
            }
        };

        let end = range.end.filter(|end| !end.is_empty()).map(<[u8]>::to_vec);
        let key = match range.end {
            None => {
                probe.truncate(range.start.len());
                Value::Owned(std::mem::take(&mut probe))
            }
            Some(_) => Value::default(),
        };

        // The next page of a list begins with the last key of the previous one and a zero byte.
        let left = match (range.start.split_last(), range.end) {
            (Some((0, after)), Some(end)) => {
                self.continuations().and_then(|known| known.find(revision, after, end))
            }
            _ => None,
        };
        Ok(Keys { view: *self, revision, end, position, key, begun: false, left, probe })
    }

    /// None unless the view shows only whole, published revisions, as those with the cache of newest revisions do.
    fn continuations(&self) -> Option<&'a Continuations> {
        self.state.newest.is_some().then_some(&self.state.continuations)
    }

    /// Finds a live key and its newest pair through the cache. None if the cache does not have the key, or if the
    /// pair is newer than `revision`.
    fn newest_pair(&self, key: &[u8], revision: i64) -> Result<Option<(Value<'a>, Found<'a>)>, StoreError> {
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
        Ok(codec::key_of_pair(&pair).map(|key| (pair.clone().narrow(key), (modified, live, Some(pair)))))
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

    /// The newest entry of a user key with a main revision <= `revision`. `probe` is a buffer for the index key.
    pub(super) fn newest_at(
        &self,
        key: &[u8],
        revision: i64,
        probe: &mut Vec<u8>,
    ) -> Result<Option<Newest>, StoreError> {
        codec::index_key(probe, key, self.end_of(revision));
        self.newest_before(key.len(), probe)
    }

    /// The first change that a read at `revision` does not see.
    #[inline]
    pub(super) fn end_of(&self, revision: i64) -> Revision {
        let end = Revision { main: revision, sub: SUB_MAX };
        self.state.horizon.map_or(end, |horizon| horizon.min(end))
    }

    /// The newest entry before the index key `probe` that belongs to the same user key, the first `key_len` bytes of
    /// `probe`.
    pub(super) fn newest_before(&self, key_len: usize, probe: &[u8]) -> Result<Option<Newest>, StoreError> {
        let user_key = &probe[..key_len];
        let (tree, root) = self.tree(TreeId::Index);
        if let Some((leaf, i)) = tree.find_before(root, probe)? {
            return newest_of(user_key, &tree.key(&leaf, i)?, || tree.value(&leaf, i));
        }
        // `probe` sorts before all entries of its leaf, so the entry is in the previous leaf.
        let cursor = self.seek_before(TreeId::Index, probe)?;
        let (Some(entry), Some(value)) = (cursor.key(), cursor.value()?) else { return Ok(None) };
        newest_of(user_key, entry, || Ok(value))
    }
}

/// Decodes an entry of tree `Index`; None if it belongs to another user key.
pub(super) fn newest_of<'v>(
    user_key: &[u8],
    entry: &[u8],
    value: impl FnOnce() -> Result<Value<'v>, StoreError>,
) -> Result<Option<Newest>, StoreError> {
    let (found, revision) = parse_index_key(entry)?;
    if found != user_key {
        return Ok(None);
    }
    let live = Live::parse(&value()?).ok_or_else(|| inconsistent(TreeId::Index, "malformed value", entry))?;
    Ok(Some((revision, live)))
}

pub(super) fn parse_index_key(entry: &[u8]) -> Result<(&[u8], Revision), StoreError> {
    codec::parse_index_key(entry).ok_or_else(|| inconsistent(TreeId::Index, "malformed key", entry))
}

/// A live key: its newest revision, its data in the index, and its pair if the lookup has read it.
type Found<'a> = (Revision, Live, Option<Value<'a>>);

/// The position of [`Keys`].
#[derive(Debug)]
enum Position<'a> {
    /// Before the only key of the range, which is live.
    Single(Found<'a>),
    /// At the oldest entry of the next user key, or at the end of the tree.
    At(Cursor<'a>),
    End,
}

/// The iterator of [`View::keys`].
pub struct Keys<'a> {
    view: View<'a>,
    revision: i64,
    /// The end of the range; None for a range without an end.
    end: Option<Vec<u8>>,
    position: Position<'a>,
    /// The current user key.
    key: Value<'a>,
    /// Whether `key` comes from the tree, so that the next one must be greater.
    begun: bool,
    /// The number of remaining keys, if the previous page of the list has counted them.
    left: Option<u64>,
    /// A buffer for index keys.
    probe: Vec<u8>,
}

impl fmt::Debug for Keys<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Keys")
            .field("revision", &self.revision)
            .field("end", &self.end)
            .finish_non_exhaustive()
    }
}

impl<'a> Keys<'a> {
    /// Counts the remaining keys. At the current revision the tree knows the number; at an older revision this steps
    /// through the keys, unless the range continues one that was counted.
    pub fn remaining(self) -> Result<u64, StoreError> {
        let mut steps = usize::MAX;
        Ok(self.remaining_within(&mut steps)?.unwrap_or_default())
    }

    /// Counts the remaining keys within a budget of `steps` entries, and subtracts the steps it took. None if the
    /// budget is too small. The subtotals found so far are kept in memory, so the next attempt needs fewer steps.
    pub fn remaining_within(mut self, steps: &mut usize) -> Result<Option<u64>, StoreError> {
        let after = self.begun.then(|| self.key.clone()).filter(|_| matches!(self.position, Position::At(_)));
        let count = match self.left {
            None => self.count_within(steps)?,
            known => known,
        };
        if let (Some(count), Some(after), Some(known)) = (count, after, self.view.continuations()) {
            known.add(self.revision, &after, self.end.as_deref().unwrap_or_default(), count);
        }
        Ok(count)
    }

    fn count_within(&mut self, steps: &mut usize) -> Result<Option<u64>, StoreError> {
        if self.revision == self.view.revision()
            && self.view.state.horizon.is_none()
            && let Position::At(cursor) = &self.position
        {
            let Some(from) = cursor.key() else { return Ok(Some(0)) };
            if let Some(end) = &self.end {
                codec::index_key(&mut self.probe, end, Revision::default());
            }
            let to = self.end.is_some().then_some(&self.probe[..]);
            let Some(live) = self.view.live(Some(from), to, steps)? else { return Ok(None) };
            let live = u64::try_from(live);
            return live.map(Some).map_err(|_| inconsistent(TreeId::Index, "wrong count of live keys", from));
        }

        let mut count = 0;
        while self.advance(steps)?.is_some() {
            count += 1;
        }
        Ok((*steps > 0).then_some(count))
    }

    /// Like `next`, but subtracts a step for each key that it visits, deleted ones too. Once `steps` is 0, None does
    /// not mean that the range has ended.
    #[inline]
    pub fn next_within(&mut self, steps: &mut usize) -> Result<Option<KeyMeta<'a>>, StoreError> {
        let Some((modified, live, pair)) = self.advance(steps)? else { return Ok(None) };
        let Live { create_revision, version, lease, value_len } = live;
        self.left = self.left.and_then(|left| left.checked_sub(1));
        // Only a range read needs the key again, to compare it with the next one.
        let key = if self.begun { self.key.clone() } else { std::mem::take(&mut self.key) };
        Ok(Some(KeyMeta {
            key,
            modified,
            create_revision,
            version,
            lease,
            value_len,
            pair,
            in_range: self.begun,
        }))
    }

    /// Moves to the next live key and stores it in `self.key`.
    fn advance(&mut self, steps: &mut usize) -> Result<Option<Found<'a>>, StoreError> {
        while *steps > 0 {
            match std::mem::replace(&mut self.position, Position::End) {
                Position::End => return Ok(None),
                Position::Single(found) => {
                    *steps -= 1;
                    return Ok(Some(found));
                }
                Position::At(cursor) => {
                    let Some(entry) = cursor.key_value()? else { return Ok(None) };
                    let len = parse_index_key(&entry)?.0.len();
                    let key = entry.narrow(0..len);
                    // If the keys of a damaged tree do not ascend, the seek below could loop forever.
                    if self.begun && *key <= *self.key {
                        return Err(inconsistent(TreeId::Index, "keys out of order", &key));
                    }

                    (self.key, self.begun) = (key, true);
                    if self.end.as_ref().is_some_and(|end| *self.key >= **end) {
                        return Ok(None);
                    }
                    let (newest, cursor) = self.step_over_key(cursor)?;
                    self.position = Position::At(cursor);
                    *steps -= 1;
                    if let Some((modified, Some(live))) = newest {
                        return Ok(Some((modified, live, None)));
                    }
                }
            }
        }
        Ok(None)
    }

    /// Moves from the oldest entry of `self.key` to the next key. Returns the newest entry at our revision.
    fn step_over_key(&mut self, mut cursor: Cursor<'a>) -> Result<(Option<Newest>, Cursor<'a>), StoreError> {
        let (mut newest, end) = (None, self.view.end_of(self.revision));
        for _ in 0..VERSIONS_BEFORE_SEEK {
            let Some(revision) = self.revision_here(&cursor)? else { return Ok((newest, cursor)) };
            if revision < end {
                newest = Some((revision, index_value(&cursor)?));
            }
            cursor.next()?;
        }
        if self.revision_here(&cursor)?.is_none() {
            return Ok((newest, cursor));
        }

        // The key has many versions. Seeks to its last one, which is the answer to a read at the current revision.
        codec::index_key_after(&mut self.probe, &self.key);
        let mut last = self.view.seek_before(TreeId::Index, &self.probe)?;
        if let Some(revision) = self.revision_here(&last)? {
            newest = if revision < end {
                Some((revision, index_value(&last)?))
            } else {
                self.view.newest_at(&self.key, self.revision, &mut self.probe)?
            };
        }
        last.next()?;
        Ok((newest, last))
    }

    /// The revision of the entry at the cursor, if it belongs to `self.key`.
    fn revision_here(&self, cursor: &Cursor<'_>) -> Result<Option<Revision>, StoreError> {
        let Some(entry) = cursor.key() else { return Ok(None) };
        let (key, revision) = parse_index_key(entry)?;
        Ok((key == &*self.key).then_some(revision))
    }
}

impl<'a> Iterator for Keys<'a> {
    type Item = Result<KeyMeta<'a>, StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.next_within(&mut { usize::MAX }).transpose()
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
