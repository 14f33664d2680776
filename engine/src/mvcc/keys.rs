//! Lists and counts the live keys of a range at a revision, in either direction.
//!
//! A walk takes the index one leaf at a time. It divides the leaf into *runs* of one key's versions, and searches each
//! for the live one. Only the key at the far *edge* may go on in other leaves. It is then looked up, however many
//! versions it has. After a leaf without a live key, the walk skips by the sums of subtrees.

use std::ops::Bound::{Excluded, Included, Unbounded};
use std::ops::Range;

use super::codec::{self, Live, inconsistent};
use super::read::{Newest, newest_of, parse_index_key};
use super::since::Since;
use super::{KeyMeta, KeyRange};
use crate::error::StoreError;
use crate::mvcc_state::Revision;
use crate::mvcc_state::continuations::Continuations;
use crate::page::PageView;
use crate::page::value::Value;
use crate::root::View;
use crate::tree::cursor::Cursor;
use crate::tree::node::NodeRef;
use crate::tree::skip::Skip;
use crate::tree::sums::{TOMBSTONE, TOMBSTONE_FIRST, follows_put, inline_value, weight};
use crate::tree_id::TreeId;

/// Passing this many runs costs as much as returning a key, which is one step.
const RUNS_PER_STEP: usize = 2;
/// The steps for the lookup of an edge.
const EDGE_STEPS: usize = 2;
/// A count adds up the weights of shorter runs, which costs less than searching them.
const SEARCHED_RUN_MIN: usize = 10;
/// Adding up this many weights is one step.
const WEIGHTS_PER_STEP: usize = 4;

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
            is_counting: false,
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

/// The index key after all revisions of a user key.
fn after<'p>(probe: &'p mut Vec<u8>, key: &[u8]) -> &'p [u8] {
    codec::index_key_after(probe, key);
    probe
}

/// Moves to the entry before an index key, and decodes it if it is a version of the user key.
fn version_before(cursor: &mut Cursor<'_>, key: &[u8], probe: &[u8]) -> Result<Option<Newest>, StoreError> {
    cursor.move_before(probe)?;
    let (Some(entry), Some(value)) = (cursor.key(), cursor.value()?) else { return Ok(None) };
    newest_of(key, entry, || Ok(value))
}

/// Splits a key of the index into the user key and the revision.
fn split(entry: Value<'_>) -> Result<(Value<'_>, Revision), StoreError> {
    let (len, revision) = parse_index_key(&entry).map(|(key, revision)| (key.len(), revision))?;
    Ok((entry.narrow(0..len), revision))
}

#[inline]
fn is_put(page: PageView<'_>, i: usize) -> bool {
    !matches!(inline_value(page, i).first(), Some(&(TOMBSTONE | TOMBSTONE_FIRST)))
}

/// The run at one end of some cells: all versions of a key or, if the heads cannot tell, those of one generation.
#[inline]
fn run_of(page: PageView<'_>, cells: Range<usize>, at_end: bool) -> Range<usize> {
    let mut starts = (cells.start + 1..cells.end).filter(|i| !follows_put(inline_value(page, *i)));
    page.equal_stems(cells.clone(), at_end).unwrap_or_else(|| match at_end {
        true => starts.next_back().unwrap_or(cells.start)..cells.end,
        false => cells.start..starts.next().unwrap_or(cells.end),
    })
}

/// Whether the parent of a cursor's leaf shows that no key goes on in the next leaf of a walk.
fn ends_between_keys(cursor: &Cursor<'_>, descending: bool) -> bool {
    let [.., (branch, child), _] = cursor.path() else { return false };
    let (page, i) = (branch.page(), child + usize::from(!descending));
    // A separator without a revision lies between two user keys.
    i < page.count() && matches!(page.key(i), (key, false) if key.ends_with(&[0; codec::INDEX_SUFFIX]))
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
    /// Whether any version of a live key will do.
    is_counting: bool,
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
            let mut runs = 0;
            let cell = self.next_cell(&mut runs)?;
            *steps = steps.saturating_sub(runs.div_ceil(RUNS_PER_STEP));

            let found = if let Some(i) = cell {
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

    /// Counts leaf by leaf, until the sums of the index become usable for the rest.
    fn count(&mut self, steps: &mut usize) -> Result<Option<u64>, StoreError> {
        self.is_counting = true;
        let mut passed = 0;
        while !(self.is_last_leaf && self.cells.is_empty()) {
            if self.try_sums() {
                return Ok(self.count_by_sums(steps)?.map(|rest| passed + rest));
            }
            if self.cells.is_empty() && self.edge.is_none() {
                self.enter_leaf()?;
            }

            passed += self.count_cells(steps)?;
            if let Some(key) = self.edge.take() {
                passed += u64::from(self.pass_edge(key, steps)?.is_some());
            }
            if *steps == 0 {
                return Ok(None);
            }
        }
        Ok(Some(passed))
    }

    /// Passes all `cells`, and counts their live keys.
    fn count_cells(&mut self, steps: &mut usize) -> Result<u64, StoreError> {
        let Some((leaf, _)) = self.cursor.as_ref().and_then(|cursor| cursor.path().last()) else {
            return Ok(0);
        };
        let (page, mut cells, mut live) = (leaf.page(), self.cells.clone(), 0);
        while cells.len() >= SEARCHED_RUN_MIN
            && let Some(run) =
                page.equal_stems(cells.clone(), false).filter(|run| run.len() >= SEARCHED_RUN_MIN)
        {
            (cells.start, *steps) = (run.end, steps.saturating_sub(1));
            live += i64::from(self.search_run(leaf, run)?.is_some());
        }

        *steps = steps.saturating_sub(cells.len().div_ceil(WEIGHTS_PER_STEP));
        for i in cells {
            let weight = weight(inline_value(page, i));
            if weight != 0 && self.sees(leaf, i)? {
                live += weight;
            }
        }
        let far = if self.rest.descending { self.cells.start } else { self.cells.end };
        self.cells = far..far;
        self.checked(live)
    }

    fn checked(&self, live: i64) -> Result<u64, StoreError> {
        u64::try_from(live)
            .map_err(|_| inconsistent(TreeId::Index, "wrong count of live keys", &self.rest.start))
    }

    /// Whether a later put shows that its key was live at the read's revision. That saves a count the search.
    fn was_live(&self, put: Option<Live>) -> bool {
        put.zip(self.unseen).is_some_and(|(put, unseen)| put.create_revision < unseen.main)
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
        let (page, far) = (leaf.page(), self.rest.far().map(|far| before(&mut self.probe, far)));
        let last = if descending { 0 } else { page.count() - 1 };
        self.may_skip = true;

        let end = if let Some(far) = far
            && tree.compare(leaf, last, far)?.is_lt() == descending
        {
            self.is_last_leaf = true;
            tree.version_bound(leaf, far)?
        } else {
            let key = self.edge.insert(split(tree.key(leaf, last)?)?.0);
            match (page.equal_stems(0..page.count(), !descending), descending) {
                (Some(run), true) => run.end,
                (Some(run), false) => run.start,
                // In a damaged leaf the search could miss the key.
                (None, true) => tree.version_bound(leaf, after(&mut self.probe, key))?.max(1),
                (None, false) => tree.version_bound(leaf, before(&mut self.probe, key))?.min(last),
            }
        };
        self.cells = if descending { end..at + 1 } else { *at..end };
        Ok(())
    }

    /// Finds the next of `cells` that is the live version of its key. Counts the `runs` that it passes.
    #[inline]
    fn next_cell(&mut self, runs: &mut usize) -> Result<Option<usize>, StoreError> {
        let Some((leaf, _)) = self.cursor.as_ref().and_then(|cursor| cursor.path().last()) else {
            return Ok(None);
        };
        while !self.cells.is_empty() {
            *runs += 1;
            let run = run_of(leaf.page(), self.cells.clone(), self.rest.descending);
            self.cells =
                if self.rest.descending { self.cells.start..run.start } else { run.end..self.cells.end };
            if let Some(i) = self.search_run(leaf, run)? {
                return Ok(Some(i));
            }
        }
        Ok(None)
    }

    /// Finds the live version in a run, which must not be empty.
    #[inline]
    fn search_run(&self, leaf: &NodeRef<'a>, run: Range<usize>) -> Result<Option<usize>, StoreError> {
        let (page, mut low, mut high) = (leaf.page(), run.start, run.end - 1);
        if self.sees(leaf, high)? {
            return Ok(is_put(page, high).then_some(high));
        } else if low == high || !self.sees(leaf, low)? {
            return Ok(None);
        } else if self.is_counting && self.was_live(Live::parse(inline_value(page, high)).flatten()) {
            return Ok(Some(high));
        }

        // The read sees `low`, but not `high`.
        while low + 1 < high {
            let middle = (low + high) / 2;
            (low, high) = if self.sees(leaf, middle)? { (middle, high) } else { (low, middle) };
        }
        Ok(is_put(page, low).then_some(low))
    }

    /// Decodes a cell that [`Walk::next_cell`] has found.
    #[inline]
    fn pass_cell(&mut self, i: usize) -> Result<KeyMeta<'a>, StoreError> {
        let cell = self.cursor.as_ref().and_then(|cursor| cursor.path().last());
        let (leaf, _) = cell.expect("the cell was found in the cursor's leaf");
        let meta = self.decode(leaf, i)?;
        self.rest.pass(&meta.key)?;
        Ok(meta)
    }

    #[inline]
    fn decode(&self, leaf: &NodeRef<'a>, i: usize) -> Result<KeyMeta<'a>, StoreError> {
        let (key, modified) = split(self.view.tree(TreeId::Index).0.key(leaf, i)?)?;
        let live = Live::parse(inline_value(leaf.page(), i)).flatten();
        let live = live.ok_or_else(|| inconsistent(TreeId::Index, "malformed value", &key))?;
        Ok(KeyMeta::new(key, modified, live))
    }

    /// Leaves the leaf. Returns its last key, if that is live.
    fn pass_edge(&mut self, key: Value<'a>, steps: &mut usize) -> Result<Option<KeyMeta<'a>>, StoreError> {
        *steps = steps.saturating_sub(EDGE_STEPS);
        self.rest.pass(&key)?;
        let mut cursor = self.cursor.take().expect("the edge was found in the cursor's leaf");
        let (unseen, descending) = (self.view.end_of(self.revision), self.rest.descending);
        let (leaf, _) = cursor.path().last().expect("the cursor has not left its leaf");
        let run = if descending { 0..self.cells.start } else { self.cells.end..leaf.page().count() };

        if ends_between_keys(&cursor, descending) {
            let found = self.search_run(leaf, run)?.map(|i| self.decode(leaf, i)).transpose()?;
            self.cursor.insert(cursor).leave_leaf(descending)?;
            return Ok(found);
        }

        // The way to the next key leads over the last version of this one, which is enough for most reads.
        let mut newest = None;
        if !descending && (self.unseen.is_none() || self.is_counting) {
            let sees_first = self.sees(leaf, run.start)?;
            newest = version_before(&mut cursor, &key, after(&mut self.probe, &key))?
                .filter(|(modified, put)| *modified < unseen || sees_first && self.was_live(*put));
        }
        if newest.is_none() {
            codec::index_key(&mut self.probe, &key, unseen);
            newest = version_before(&mut cursor, &key, &self.probe)?;
            let far = if descending { before(&mut self.probe, &key) } else { after(&mut self.probe, &key) };
            cursor.move_before(far)?;
        }
        if !descending {
            cursor.next()?;
        }
        self.cursor = Some(cursor);
        Ok(newest.and_then(|(modified, live)| Some(KeyMeta::new(key, modified, live?))))
    }
}
