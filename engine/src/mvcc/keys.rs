//! Lists and counts the live keys of a range at a revision, in either direction.
//!
//! A walk takes the index one leaf at a time. Within a leaf, an entry and its successor tell whether it is the live
//! version of its key. Only the key at the far *edge* may go on in other leaves, so it is looked up, however many
//! versions it has. After a leaf without a live key, the walk skips by the sums of subtrees.

use std::ops::Bound::{Excluded, Included, Unbounded};
use std::ops::Range;

use super::codec::{self, Live, inconsistent, index_value};
use super::read::parse_index_key;
use super::since::Since;
use super::{KeyMeta, KeyRange};
use crate::error::StoreError;
use crate::mvcc_state::Revision;
use crate::mvcc_state::continuations::Continuations;
use crate::page::value::Value;
use crate::root::View;
use crate::tree::cursor::Cursor;
use crate::tree::node::NodeRef;
use crate::tree::skip::Skip;
use crate::tree::sums::{TOMBSTONE, TOMBSTONE_FIRST, follows_put, inline_value, weight};
use crate::tree_id::TreeId;

/// Passing this many entries costs as much as returning a key, which is one step.
const ENTRIES_PER_STEP: usize = 4;

impl<'a> View<'a> {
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

    /// Like [`View::keys`], from the last key to the first.
    pub fn keys_descending(&self, range: KeyRange<'_>, revision: i64) -> Result<Keys<'a>, StoreError> {
        let mut keys = self.keys(range, revision)?;
        if let Some(walk) = &mut keys.walk {
            walk.rest.descending = true;
        }
        Ok(keys)
    }

    /// Like [`View::keys`], for a revision that the caller has checked.
    pub(super) fn keys_at(&self, range: KeyRange<'_>, revision: i64) -> Result<Keys<'a>, StoreError> {
        let Some(end) = range.end else {
            return Ok(Keys { single: self.live_key(range.start, revision)?, walk: None });
        };

        let is_old = revision != self.revision() || self.state.horizon.is_some();
        let end = Some(end.to_vec()).filter(|end| !end.is_empty());
        let mut walk = Box::new(Walk {
            view: *self,
            revision,
            unseen: is_old.then(|| self.end_of(revision)),
            since: Since::default(),
            rest: Unvisited { start: range.start.to_vec(), end, descending: false },
            left: None,
            cursor: None,
            cells: 0..0,
            edge: None,
            is_last_leaf: false,
            may_skip: false,
            probe: Vec::new(),
        });
        walk.left = walk.continuation().and_then(|(known, after, end)| known.find(revision, after, end));
        Ok(Keys { single: None, walk: Some(walk) })
    }
}

/// The iterator of [`View::keys`].
#[derive(Debug)]
pub struct Keys<'a> {
    /// The result for a range of one key.
    single: Option<KeyMeta<'a>>,
    /// None for a range of one key, and after an error.
    walk: Option<Box<Walk<'a>>>,
}

impl<'a> Keys<'a> {
    /// Counts the remaining keys. At the current revision the tree knows the number. At an older one this reads the
    /// range's index or the later history, whichever is shorter, unless the range continues one that was counted.
    pub fn remaining(self) -> Result<u64, StoreError> {
        Ok(self.remaining_within(&mut { usize::MAX })?.unwrap_or_default())
    }

    /// Counts the remaining keys within a budget of `steps` entries, and subtracts the steps it took. None if the
    /// budget is too small. The subtotals found so far are kept in memory, so the next attempt needs fewer steps.
    pub fn remaining_within(self, steps: &mut usize) -> Result<Option<u64>, StoreError> {
        let Some(mut walk) = self.walk else { return Ok(Some(self.single.is_some().into())) };
        let page = walk.continuation().map(|(known, after, end)| (known, after.to_vec(), end.to_vec()));
        let count = match walk.left {
            None => walk.count(steps)?,
            known => known,
        };
        if let (Some(count), Some((known, after, end))) = (count, page) {
            known.add(walk.revision, &after, &end, count);
        }
        Ok(count)
    }

    /// Like `next`, but subtracts a step for the key, and more for the work of passing deleted ones. Once `steps` is
    /// 0, None does not mean that the range has ended.
    #[inline]
    pub fn next_within(&mut self, steps: &mut usize) -> Result<Option<KeyMeta<'a>>, StoreError> {
        match &mut self.walk {
            Some(walk) => walk.next(steps).inspect_err(|_| self.walk = None),
            None => Ok(self.single.take_if(|_| *steps > 0).inspect(|_| *steps -= 1)),
        }
    }
}

impl<'a> Iterator for Keys<'a> {
    type Item = Result<KeyMeta<'a>, StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.next_within(&mut { usize::MAX }).transpose()
    }
}

/// The user keys that a walk has not passed yet.
#[derive(Debug)]
struct Unvisited {
    start: Vec<u8>,
    /// Exclusive. None for a range without an end.
    end: Option<Vec<u8>>,
    descending: bool,
}

impl Unvisited {
    fn contains(&self, key: &[u8]) -> bool {
        *self.start <= *key && self.end.as_deref().is_none_or(|end| key < end)
    }

    /// The bound at which the walk goes on.
    fn near(&self) -> Option<&[u8]> {
        if self.descending { self.end.as_deref() } else { Some(&self.start) }
    }

    /// The bound at which the walk ends.
    fn far(&self) -> Option<&[u8]> {
        if self.descending { Some(&self.start) } else { self.end.as_deref() }
    }

    /// Moves the near bound to a key.
    fn move_to(&mut self, key: &[u8], includes_key: bool) {
        let near = if self.descending { self.end.get_or_insert_default() } else { &mut self.start };
        key.clone_into(near);
        if includes_key == self.descending {
            near.push(0);
        }
    }

    /// Moves past a key. Fails if that is no progress, since a walk over a damaged tree could loop forever.
    fn pass(&mut self, key: &[u8]) -> Result<(), StoreError> {
        if !self.contains(key) {
            return Err(inconsistent(TreeId::Index, "keys out of order", key));
        }
        self.move_to(key, false);
        Ok(())
    }
}

/// The index key before all revisions of a user key.
fn before<'p>(probe: &'p mut Vec<u8>, key: &[u8]) -> &'p [u8] {
    codec::index_key(probe, key, Revision::default());
    probe
}

/// Splits a key of the index into the user key and the revision.
fn split(entry: Value<'_>) -> Result<(Value<'_>, Revision), StoreError> {
    let (len, revision) = parse_index_key(&entry).map(|(key, revision)| (key.len(), revision))?;
    Ok((entry.narrow(0..len), revision))
}

#[derive(Debug)]
struct Walk<'a> {
    view: View<'a>,
    revision: i64,
    /// The first change that the read does not see. None if it sees all.
    unseen: Option<Revision>,
    since: Since<'a>,
    rest: Unvisited,
    /// The number of remaining keys, if the previous page of the list has counted them.
    left: Option<u64>,
    /// Where the walk has entered its leaf, or will enter the next. None if it has to seek.
    cursor: Option<Cursor<'a>>,
    /// The cells of the leaf that remain, without those of `edge`.
    cells: Range<usize>,
    /// The last key of the leaf, until it is passed. None if the range ends in the leaf.
    edge: Option<Value<'a>>,
    is_last_leaf: bool,
    /// Whether the leaf has had no live key so far.
    may_skip: bool,
    /// A buffer for index keys.
    probe: Vec<u8>,
}

impl<'a> Walk<'a> {
    /// The remembered counts, and the two keys under which they would have the rest of the range.
    fn continuation(&self) -> Option<(&'a Continuations, &[u8], &[u8])> {
        // Only a view with the cache of newest revisions is sure to show whole, published revisions.
        self.view.state.newest.as_ref().filter(|_| !self.rest.descending)?;
        // The next page of a list begins with the last key of the previous one and a zero byte.
        let after = self.rest.start.strip_suffix(&[0])?;
        Some((&self.view.state.continuations, after, self.rest.end.as_deref().unwrap_or_default()))
    }

    fn next(&mut self, steps: &mut usize) -> Result<Option<KeyMeta<'a>>, StoreError> {
        while *steps > 0 {
            let found = if let Some(i) = self.next_cell(steps)? {
                Some(self.pass_cell(i)?)
            } else if let Some(key) = self.edge.take() {
                self.pass_edge(key, steps)?
            } else if self.is_last_leaf {
                break;
            } else {
                if self.may_skip && self.try_sums() {
                    self.skip(steps)?;
                }
                self.enter_leaf()?;
                None
            };

            if let Some(meta) = found {
                self.may_skip = false;
                self.left = self.left.and_then(|left| left.checked_sub(1));
                return Ok(Some(KeyMeta { in_range: true, descending: self.rest.descending, ..meta }));
            }
        }
        Ok(None)
    }

    /// Adds up the weights of the entries that the read sees, unless the sums of the index become usable first.
    fn count(&mut self, steps: &mut usize) -> Result<Option<u64>, StoreError> {
        if self.is_last_leaf && self.cells.is_empty() {
            return Ok(Some(0));
        }
        if self.try_sums() {
            return self.count_by_sums(steps);
        }

        let (tree, mut to) = (self.view.tree(TreeId::Index).0, Vec::new());
        let to = self.rest.end.as_ref().map(|end| before(&mut to, end));
        let mut cursor = self.view.seek(TreeId::Index, before(&mut self.probe, &self.rest.start))?;
        let mut live = 0;
        while let Some((leaf, at)) = cursor.path().last() {
            let (page, last) = (leaf.page(), leaf.page().count() - 1);
            let end = match to {
                Some(to) if tree.compare(leaf, last, to)?.is_ge() => tree.lower_bound(leaf, to)?.0,
                _ => last + 1,
            };
            *steps = steps.saturating_sub(end.saturating_sub(*at).div_ceil(ENTRIES_PER_STEP));
            if *steps == 0 {
                return Ok(None);
            }

            let mut has_weights = false;
            for i in *at..end {
                let weight = weight(inline_value(page, i));
                if weight != 0 {
                    live += if self.sees(leaf, i)? { weight } else { 0 };
                    has_weights = true;
                }
            }

            if end <= last {
                break;
            } else if self.try_sums() {
                return self.count_by_sums(steps);
            } else if has_weights || !follows_put(inline_value(page, last)) {
                cursor.next_leaf()?;
                continue;
            }

            // One key's versions fill the leaf, so the count seeks past them. If the read sees the last one, the key
            // has been counted, but may be deleted further on.
            let (key, _) = split(tree.key(leaf, last)?)?;
            if self.sees(leaf, last)?
                && !matches!(self.view.newest_at(&key, self.revision, &mut self.probe)?, Some((_, Some(_))))
            {
                live -= 1;
            }
            codec::index_key_after(&mut self.probe, &key);
            cursor = self.view.seek(TreeId::Index, &self.probe)?;
            if let Some((leaf, at)) = cursor.path().last() {
                // In a damaged tree the seek could lead backwards, and so loop forever.
                tree.check_follows(leaf, *at, &self.probe)?;
            }
        }
        self.checked(live).map(Some)
    }

    fn checked(&self, live: i64) -> Result<u64, StoreError> {
        u64::try_from(live)
            .map_err(|_| inconsistent(TreeId::Index, "wrong count of live keys", &self.rest.start))
    }

    /// Whether the read sees the change of an entry.
    #[inline]
    fn sees(&self, leaf: &NodeRef<'a>, i: usize) -> Result<bool, StoreError> {
        let Some(unseen) = self.unseen else { return Ok(true) };
        Ok(match leaf.page().key(i) {
            (entry, false) => parse_index_key(entry)?.1 < unseen,
            (_, true) => parse_index_key(&self.view.tree(TreeId::Index).0.key(leaf, i)?)?.1 < unseen,
        })
    }

    /// Whether the sums of the index can be used. If not, the caller reads a leaf instead, and tries again.
    fn try_sums(&mut self) -> bool {
        let Some(unseen) = self.unseen else { return true };
        self.since.advance(self.view, unseen, |key| self.rest.contains(key));
        self.since.is_complete
    }

    fn count_by_sums(&mut self, steps: &mut usize) -> Result<Option<u64>, StoreError> {
        let (from, mut to) = (before(&mut self.probe, &self.rest.start), Vec::new());
        let to = self.rest.end.as_ref().map(|end| before(&mut to, end));
        let Some(live) = self.view.live(Some(from), to, steps)? else { return Ok(None) };

        let later = self.since.weights.iter().filter(|(key, _)| self.rest.contains(key));
        self.checked(later.fold(live, |live, (_, weight)| live - weight)).map(Some)
    }

    /// Moves over the subtrees that have no live key.
    fn skip(&mut self, steps: &mut usize) -> Result<(), StoreError> {
        let (cursor, descending) = (self.take_cursor()?, self.rest.descending);

        // The sums do not show a key that was deleted after the revision, so the search ends there.
        let weights = &self.since.weights;
        let changed = match (self.rest.near(), descending) {
            (Some(start), false) => weights.range::<[u8], _>((Included(start), Unbounded)).next(),
            (end, _) => weights.range::<[u8], _>((Unbounded, end.map_or(Unbounded, Excluded))).next_back(),
        };
        let limit = changed.map(|(key, _)| &key[..]).or(self.rest.far());
        let limit = limit.map(|key| before(&mut self.probe, key));

        let skip = Skip { tree: self.view.tree(TreeId::Index).0, descending, limit, steps };
        match skip.run(cursor.path())?.map(split).transpose()? {
            // A separator at the end of the range leaves nothing of it.
            Some((key, _)) if self.rest.contains(&key) || self.rest.far() == Some(&key) => {
                self.rest.move_to(&key, true)
            }
            _ => self.cursor = Some(cursor),
        }
        Ok(())
    }

    /// A cursor at the first unvisited entry. The walk must be between two leaves.
    fn take_cursor(&mut self) -> Result<Cursor<'a>, StoreError> {
        if let Some(cursor) = self.cursor.take() {
            return Ok(cursor);
        }
        match self.rest.near().map(|key| before(&mut self.probe, key)) {
            Some(end) if self.rest.descending => self.view.seek_before(TreeId::Index, end),
            Some(start) => self.view.seek(TreeId::Index, start),
            None => self.view.last(TreeId::Index),
        }
    }

    /// Finds the cells and the edge of the next leaf.
    fn enter_leaf(&mut self) -> Result<(), StoreError> {
        let (cursor, descending) = (self.take_cursor()?, self.rest.descending);
        let Some((leaf, at)) = self.cursor.insert(cursor).path().last() else {
            self.is_last_leaf = true;
            return Ok(());
        };

        let tree = self.view.tree(TreeId::Index).0;
        let leaf_end = if descending { 0 } else { leaf.page().count() };
        let mut end = match self.rest.far() {
            Some(far) => tree.lower_bound(leaf, before(&mut self.probe, far))?.0,
            None => leaf_end,
        };
        (self.is_last_leaf, self.may_skip) = (end != leaf_end, true);

        if !self.is_last_leaf {
            let (key, _) = split(tree.key(leaf, leaf_end.saturating_sub(1))?)?;
            match descending {
                true => codec::index_key_after(&mut self.probe, &key),
                false => codec::index_key(&mut self.probe, &key, Revision::default()),
            }
            (end, self.edge) = (tree.lower_bound(leaf, &self.probe)?.0, Some(key));
        }
        self.cells = if descending { end..at + 1 } else { *at..end };
        Ok(())
    }

    /// Finds the next of `cells` that is the live version of its key.
    #[inline]
    fn next_cell(&mut self, steps: &mut usize) -> Result<Option<usize>, StoreError> {
        let Some((leaf, _)) = self.cursor.as_ref().and_then(|cursor| cursor.path().last()) else {
            return Ok(None);
        };
        let page = leaf.page();
        let (mut found, cells) = (None, self.cells.len());
        while let Some(i) = if self.rest.descending { self.cells.next_back() } else { self.cells.next() } {
            if matches!(inline_value(page, i).first(), Some(&(TOMBSTONE | TOMBSTONE_FIRST)))
                || !self.sees(leaf, i)?
            {
                continue;
            }
            let is_replaced =
                i + 1 < page.count() && follows_put(inline_value(page, i + 1)) && self.sees(leaf, i + 1)?;
            if !is_replaced {
                found = Some(i);
                break;
            }
        }
        *steps = steps.saturating_sub((cells - self.cells.len()).div_ceil(ENTRIES_PER_STEP));
        Ok(found)
    }

    /// Decodes a cell that [`Walk::next_cell`] has found.
    #[inline]
    fn pass_cell(&mut self, i: usize) -> Result<KeyMeta<'a>, StoreError> {
        let cell = self.cursor.as_ref().and_then(|cursor| cursor.path().last());
        let (leaf, _) = cell.expect("the cell was found in the cursor's leaf");
        let (key, modified) = split(self.view.tree(TreeId::Index).0.key(leaf, i)?)?;
        self.rest.pass(&key)?;

        let live = Live::parse(inline_value(leaf.page(), i)).flatten();
        let live = live.ok_or_else(|| inconsistent(TreeId::Index, "malformed value", &key))?;
        Ok(KeyMeta::new(key, modified, live))
    }

    /// Leaves the leaf. Returns its last key, if that is live.
    fn pass_edge(&mut self, key: Value<'a>, steps: &mut usize) -> Result<Option<KeyMeta<'a>>, StoreError> {
        *steps = steps.saturating_sub(1);
        self.rest.pass(&key)?;
        self.cursor = None;

        // The way to the next key leads over the last version of this one, which most reads want.
        let mut newest = None;
        if !self.rest.descending {
            let mut cursor =
                self.view.seek_before(TreeId::Index, before(&mut self.probe, &self.rest.start))?;
            if let Some((_, last)) = cursor.key().map(parse_index_key).transpose()?
                && self.unseen.is_none_or(|unseen| last < unseen)
            {
                newest = Some((last, index_value(&cursor)?));
            }
            cursor.read_ahead();
            cursor.next()?;
            self.cursor = Some(cursor);
        }
        if newest.is_none() {
            newest = self.view.newest_at(&key, self.revision, &mut self.probe)?;
        }
        Ok(newest.and_then(|(modified, live)| Some(KeyMeta::new(key, modified, live?))))
    }
}
