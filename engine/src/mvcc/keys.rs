//! Lists and counts the live keys of a range at a revision, in either direction.
//!
//! A walk takes the open lists of the index one leaf at a time. It looks up a closed list only for a key whose open
//! one has begun after the revision. After a leaf without a live key, it skips by the sums of subtrees.

use std::ops::Bound::{Excluded, Included, Unbounded};
use std::ops::Range;

use super::codec::inconsistent;
use super::index::{ClosedLists, malformed_list, parse_list_key};
use super::since::Since;
use super::{KeyMeta, KeyRange};
use crate::error::StoreError;
use crate::mvcc_state::continuations::Continuations;
use crate::page::value::Value;
use crate::revision::Revision;
use crate::root::View;
use crate::tree::cursor::Cursor;
use crate::tree::node::NodeRef;
use crate::tree::skip::Skip;
use crate::tree::sums::inline_value;
use crate::tree::versions::{self, ListKey};
use crate::tree_id::TreeId;

/// Passing this many keys costs as much as returning one, which is one step.
const PASSED_KEYS_PER_STEP: usize = 4;
/// A search for a closed list costs as much as returning this many keys, since it usually ends in another leaf.
const STEPS_PER_SEARCH: usize = 8;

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
            walk.closed = ClosedLists::default();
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
            is_old,
            unseen: self.end_of(revision),
            closed: ClosedLists::ascending(),
            since: Since::default(),
            rest: Unvisited { start: range.start.to_vec(), end, descending: false },
            left: None,
            cursor: None,
            cells: 0..0,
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

/// The user key of an open list in a leaf.
#[inline]
fn user_key<'a>(view: &View<'a>, leaf: &NodeRef<'a>, i: usize) -> Result<Value<'a>, StoreError> {
    let entry = view.tree(TreeId::Index).0.key(leaf, i)?;
    let len = parse_list_key(&entry)?.key.len();
    Ok(entry.narrow(1..1 + len))
}

#[inline]
fn leaf_of<'c, 'a>(cursor: &'c Option<Cursor<'a>>) -> &'c NodeRef<'a> {
    &cursor.as_ref().and_then(|cursor| cursor.path().last()).expect("a walk with cells is in a leaf").0
}

#[derive(Debug)]
struct Walk<'a> {
    view: View<'a>,
    revision: i64,
    /// Whether the index may have changes that the read does not see, and the first of them.
    is_old: bool,
    unseen: Revision,
    since: Since<'a>,
    closed: ClosedLists<'a>,
    rest: Unvisited,
    /// The number of remaining keys, if the previous page of the list has counted them.
    left: Option<u64>,
    /// In the current leaf. None if the walk has to seek.
    cursor: Option<Cursor<'a>>,
    /// The cells of the leaf that remain.
    cells: Range<usize>,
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
            let cell = if self.rest.descending { self.cells.next_back() } else { self.cells.next() };
            match cell {
                Some(i) => {
                    if let Some(meta) = self.pass_cell(i, steps)? {
                        self.may_skip = false;
                        self.left = self.left.and_then(|left| left.checked_sub(1));
                        return Ok(Some(KeyMeta {
                            in_range: true,
                            descending: self.rest.descending,
                            ..meta
                        }));
                    }
                }
                None if self.is_last_leaf => break,
                None if self.may_skip && self.try_sums() => self.skip(steps)?,
                None => self.enter_leaf()?,
            }
        }
        Ok(None)
    }

    /// Returns the key of a cell that was just taken from `cells`, if it is live. Needs one step.
    #[inline]
    fn pass_cell(&mut self, i: usize, steps: &mut usize) -> Result<Option<KeyMeta<'a>>, StoreError> {
        let leaf = leaf_of(&self.cursor);
        let list = inline_value(leaf.page(), i);

        // A large key would have to be read. The last cell must move `rest` in any case.
        if !self.cells.is_empty() && versions::was_live(list, self.unseen) == Some(false) {
            *steps -= usize::from(i.is_multiple_of(PASSED_KEYS_PER_STEP));
            return Ok(None);
        }

        *steps -= 1;
        let key = user_key(&self.view, leaf, i)?;
        self.rest.pass(&key)?;
        let version = self.closed.version_before(self.view, (&key, list), self.unseen)?;
        self.pay_for_searches(steps);
        Ok(version.and_then(|(modified, live)| Some(KeyMeta::new(key, modified, live?))))
    }

    /// Counts leaf by leaf, until the sums of the index become usable for the rest.
    fn count(&mut self, steps: &mut usize) -> Result<Option<u64>, StoreError> {
        let mut passed = 0;
        while !(self.is_last_leaf && self.cells.is_empty()) {
            if self.try_sums() {
                return Ok(self.count_by_sums(steps)?.map(|rest| passed + rest));
            }
            if self.cells.is_empty() {
                self.enter_leaf()?;
            }
            passed += self.count_cells(steps)?;
            if *steps == 0 {
                return Ok(None);
            }
        }
        Ok(Some(passed))
    }

    /// Passes all `cells`, and counts their live keys.
    fn count_cells(&mut self, steps: &mut usize) -> Result<u64, StoreError> {
        let cells = std::mem::take(&mut self.cells);
        if cells.is_empty() {
            return Ok(0);
        }
        let leaf = leaf_of(&self.cursor);
        *steps = steps.saturating_sub(cells.len().div_ceil(PASSED_KEYS_PER_STEP));

        let mut live = 0;
        for i in cells.clone() {
            let list = inline_value(leaf.page(), i);
            if let Some(was_live) = versions::was_live(list, self.unseen) {
                live += u64::from(was_live);
                continue;
            }

            let version = if self.closed.is_exhausted() {
                versions::before(list, self.unseen).ok_or_else(|| malformed_list(leaf.page().key(i).0))?
            } else {
                *steps = steps.saturating_sub(1);
                self.closed.version_before(self.view, (&user_key(&self.view, leaf, i)?, list), self.unseen)?
            };
            live += u64::from(matches!(version, Some((_, Some(_)))));
        }

        let last = if self.rest.descending { cells.start } else { cells.end - 1 };
        self.rest.pass(&user_key(&self.view, leaf, last)?)?;
        self.pay_for_searches(steps);
        Ok(live)
    }

    #[inline]
    fn pay_for_searches(&mut self, steps: &mut usize) {
        *steps = steps.saturating_sub(std::mem::take(&mut self.closed.searches) * STEPS_PER_SEARCH);
    }

    /// Whether the sums of the index can be used. If not, the caller reads a leaf instead, and tries again.
    fn try_sums(&mut self) -> bool {
        if self.is_old {
            self.since.advance(self.view, self.unseen, |key| self.rest.contains(key));
        }
        !self.is_old || self.since.is_complete
    }

    fn count_by_sums(&mut self, steps: &mut usize) -> Result<Option<u64>, StoreError> {
        let from = ListKey::open(&self.rest.start).write(&mut self.probe);
        let to = self.rest.end.as_ref().map(|end| ListKey::open(end).to_vec());
        let Some(live) = self.view.live(Some(from), to.as_deref(), steps)? else { return Ok(None) };

        let later = self.since.weights.iter().filter(|(key, _)| self.rest.contains(key));
        let count = u64::try_from(later.fold(live, |live, (_, weight)| live - weight));
        count.map(Some).map_err(|_| inconsistent(TreeId::Index, "wrong count of live keys", &self.rest.start))
    }

    /// Moves from the end of a leaf over the subtrees that have no live key.
    fn skip(&mut self, steps: &mut usize) -> Result<(), StoreError> {
        let cursor = self.cursor.take().expect("a walk skips after a leaf");
        let descending = self.rest.descending;
        self.may_skip = false;

        let separator =
            Skip { tree: self.view.tree(TreeId::Index).0, descending, steps }.run(cursor.path())?;
        let separator = separator.as_deref().map(parse_list_key).transpose()?;
        let live = separator.filter(|separator| separator.closed_by.is_none()).map(|separator| separator.key);

        // The sums do not show a key that was deleted after the revision, so the skip ends there.
        let weights = &self.since.weights;
        let target = if descending {
            let end = self.rest.near().map_or(Unbounded, Excluded);
            live.max(weights.range::<[u8], _>((Unbounded, end)).next_back().map(|(key, _)| &key[..]))
        } else {
            let changed = weights.range::<[u8], _>((Included(&self.rest.start[..]), Unbounded)).next();
            live.into_iter().chain(changed.map(|(key, _)| &key[..])).min()
        };

        match target {
            Some(key) if self.rest.contains(key) => self.rest.move_to(key, true),
            // Going down, the separator may equal the key that was just passed.
            Some(key) if self.rest.near() == Some(key) => {}
            _ => self.is_last_leaf = true,
        }
        Ok(())
    }

    /// A cursor at the first unvisited entry. The walk must be between two leaves.
    fn advance_cursor(&mut self) -> Result<Cursor<'a>, StoreError> {
        if let Some(mut cursor) = self.cursor.take() {
            return cursor.leave_leaf(self.rest.descending).map(|()| cursor);
        }
        match self.rest.near().map(|key| ListKey::open(key).write(&mut self.probe)) {
            Some(end) if self.rest.descending => self.view.seek_before(TreeId::Index, end),
            Some(start) => self.view.seek(TreeId::Index, start),
            None => self.view.last(TreeId::Index),
        }
    }

    /// Finds the cells of the next leaf that are in the range.
    fn enter_leaf(&mut self) -> Result<(), StoreError> {
        let cursor = self.advance_cursor()?;
        let Some((leaf, at)) = self.cursor.insert(cursor).path().last() else {
            self.is_last_leaf = true;
            return Ok(());
        };
        let descending = self.rest.descending;
        let count = leaf.page().count();
        self.cells = if descending { 0..at + 1 } else { *at..count };
        self.may_skip = true;

        let tree = self.view.tree(TreeId::Index).0;
        if let Some(far) = self.rest.far().map(|far| ListKey::open(far).write(&mut self.probe))
            && tree.compare(leaf, if descending { 0 } else { count - 1 }, far)?.is_lt() == descending
        {
            let (bound, _) = tree.lower_bound(leaf, far)?;
            self.cells = if descending { bound..at + 1 } else { *at..bound };
            self.is_last_leaf = true;
        }
        Ok(())
    }
}
