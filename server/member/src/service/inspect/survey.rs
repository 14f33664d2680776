//! Lists the children of a prefix with their sums, and finds the largest, among the keys that a caller may read.
//!
//! Work is counted in *steps*, each about that of reading one entry of the index. Every sum is exact. Only the search
//! can end early, and then says so.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;
use trilith_engine::{Revision, StoreError, Usage, View};
use trilith_state::apply::auth::Interval;

use super::ITEM_BYTES;

/// The steps that a descent of the index counts as, and those of the sums of an interval.
const SEEK_STEPS: usize = 40;
const SUM_STEPS: usize = 200;
/// Handling this many bytes of a key counts as a step.
const KEY_BYTES_PER_STEP: usize = 256;
/// After this many steps within one child, a scan takes the child's sums from the tree and skips the rest of it.
const CHILD_STEPS_MAX: usize = 100;
/// A search begins with a plain scan of this many steps, which is all that most prefixes need.
const FIRST_SCAN_STEPS: usize = 30_000;
/// An interval is not split if that takes a longer bound, which would stay in memory.
const BOUND_BYTES_MAX: usize = 4096;
/// A search spends at most its remaining steps divided by this on splitting intervals.
const SPLIT_STEPS_DIVISOR: usize = 4;

/// Says which keys form one child.
#[derive(Debug, Clone, Copy)]
pub(super) enum Grouping {
    /// Those that are equal up to the first slash after a prefix of this length.
    Below(usize),
    SingleKeys,
}

impl Grouping {
    /// The name of the child that contains a key, and whether that is a prefix instead of the key alone.
    pub(super) fn child_of(self, key: &[u8]) -> (&[u8], bool) {
        let Grouping::Below(len) = self else { return (key, false) };
        match key.get(len..).and_then(|rest| memchr::memchr(b'/', rest)) {
            Some(slash) => (&key[..=len + slash], true),
            None => (key, false),
        }
    }
}

/// The largest children seen so far. It has every child that was offered and is larger than `floor`.
#[derive(Debug)]
pub(super) struct Ranking {
    count_max: usize,
    bytes_max: usize,
    /// The smallest first. Of two with the same size, the one with the greater name counts as smaller.
    kept: BTreeMap<(u64, Reverse<Bytes>), Usage>,
    bytes: usize,
    floor: u64,
}

impl Ranking {
    /// Keeps up to `count_max` children, in about `bytes_max` of a response, but at least one.
    pub(super) fn new(count_max: usize, bytes_max: usize) -> Ranking {
        Ranking { count_max, bytes_max, kept: BTreeMap::new(), bytes: 0, floor: 0 }
    }

    /// Whether a child with these sums, or a child within an interval with them, could be kept.
    fn admits(&self, usage: &Usage) -> bool {
        total_bytes(usage) > self.floor
    }

    fn offer(&mut self, name: &[u8], usage: Usage) {
        if !self.admits(&usage) {
            return;
        }
        self.kept.insert((total_bytes(&usage), Reverse(Bytes::copy_from_slice(name))), usage);
        self.bytes += ITEM_BYTES + name.len();
        while self.kept.len() > 1
            && (self.kept.len() > self.count_max || self.bytes > self.bytes_max)
            && let Some(((size, Reverse(name)), _)) = self.kept.pop_first()
        {
            (self.floor, self.bytes) = (size, self.bytes - ITEM_BYTES - name.len());
        }
    }

    /// The children, largest first.
    pub(super) fn into_children(self) -> impl Iterator<Item = (Bytes, Usage)> {
        self.kept.into_iter().rev().map(|((_, Reverse(name)), usage)| (name, usage))
    }
}

/// The keys that a caller may read in one state of the store.
#[derive(Debug)]
pub(super) struct Survey<'a> {
    view: View<'a>,
    /// In order, without overlap.
    readable: &'a [Interval],
    /// The work so far. A limit named `until` is a value of this counter.
    pub(super) steps: usize,
}

/// Why a scan of keys was interrupted.
enum Halt {
    /// The scan ends before the child with this name.
    Before(Bytes),
    /// The current child is too large to scan.
    LargeChild,
}

impl<'a> Survey<'a> {
    pub(super) fn new(view: View<'a>, readable: &'a [Interval]) -> Survey<'a> {
        Survey { view, readable, steps: 0 }
    }

    /// The readable parts of an interval.
    fn parts(&self, interval: &Interval) -> impl DoubleEndedIterator<Item = Interval> + use<'a> {
        let rest = &self.readable[self.readable.partition_point(|part| !part.ends_after(&interval.start))..];
        let overlapping = &rest[..rest.partition_point(|part| interval.ends_after(&part.start))];
        let interval = interval.clone();
        overlapping.iter().filter_map(move |part| part.intersection(&interval))
    }

    pub(super) fn usage(&mut self, interval: &Interval) -> Result<Usage, StoreError> {
        let mut sum = Usage::default();
        for part in self.parts(interval) {
            self.steps += SUM_STEPS;
            add(&mut sum, self.view.usage(part.range())?);
        }
        Ok(sum)
    }

    /// Passes the children in an interval to `each` in key order, at least one, until it returns false or the steps
    /// run out. Returns the name of the next child, if there is one. No child may cross the interval's bounds.
    pub(super) fn scan(
        &mut self,
        interval: &Interval,
        grouping: Grouping,
        until: usize,
        each: &mut dyn FnMut(&[u8], Usage) -> bool,
    ) -> Result<Option<Bytes>, StoreError> {
        // The current child. No name is empty.
        let (mut name, mut sum, mut began) = (Vec::new(), Usage::default(), 0);
        let mut parts = self.parts(interval);
        while let Some(part) = parts.next() {
            let (steps, mut halt) = (&mut self.steps, None);
            *steps += SEEK_STEPS;
            self.view.scan_key_usage(&part.start, &mut |key, usage, entries| {
                if !part.ends_after(key) {
                    return false;
                }
                let (child, is_prefix) = grouping.child_of(key);
                if child != name {
                    if !(name.is_empty() || (each(&name, sum) && *steps < until)) {
                        halt = Some(Halt::Before(Bytes::copy_from_slice(child)));
                        return false;
                    }
                    child.clone_into(&mut name);
                    (sum, began) = (Usage::default(), *steps);
                }

                add(&mut sum, usage);
                *steps += entries * (1 + key.len() / KEY_BYTES_PER_STEP);
                halt = (is_prefix && *steps - began > CHILD_STEPS_MAX).then_some(Halt::LargeChild);
                halt.is_none()
            })?;

            match halt {
                None => {}
                Some(Halt::Before(next)) => return Ok(Some(next)),
                Some(Halt::LargeChild) => {
                    let child = Interval::of_prefix(&name);
                    sum = self.usage(&child)?;
                    let start = child.end.expect("a prefix that ends with a slash has an end");
                    parts = self.parts(&Interval { start, end: interval.end.clone() });
                }
            }
        }

        if !name.is_empty() {
            each(&name, sum);
        }
        Ok(None)
    }

    /// Offers the largest children in an interval to a ranking. Returns false if the steps ran out while a larger
    /// child could still exist.
    ///
    /// Halving the largest interval again and again isolates the children that have a notable share of the whole. The
    /// remaining steps scan the intervals with the most bytes per key. An interval that is smaller than the ranking's
    /// last child needs no scan.
    pub(super) fn rank(
        &mut self,
        interval: &Interval,
        grouping: Grouping,
        until: usize,
        ranking: &mut Ranking,
    ) -> Result<bool, StoreError> {
        let first_until = until.min(self.steps + FIRST_SCAN_STEPS);
        let Some(start) = self.offer(interval, grouping, first_until, ranking)? else { return Ok(true) };
        let rest = Interval { start, end: interval.end.clone() };
        let mut pieces = vec![(self.usage(&rest)?, rest)];

        let mut is_exact = true;
        let split_until = self.steps + until.saturating_sub(self.steps) / SPLIT_STEPS_DIVISOR;
        while self.steps < split_until
            && let Some(largest) = (0..pieces.len()).max_by_key(|at| total_bytes(&pieces[*at].0))
            && ranking.admits(&pieces[largest].0)
        {
            let (whole, piece) = pieces.swap_remove(largest);
            let Some(middle) = self.middle(&piece, grouping)? else {
                is_exact &= self.offer(&piece, grouping, until, ranking)?.is_none();
                continue;
            };
            let left = Interval { start: piece.start, end: Some(middle.clone()) };
            let left_sum = self.usage(&left)?;
            pieces.push((without(whole, left_sum), Interval { start: middle, end: piece.end }));
            pieces.push((left_sum, left));
        }

        pieces.sort_by_key(|(sum, piece)| (Reverse(total_bytes(sum) / sum.keys.max(1)), piece.start.clone()));
        for (sum, piece) in pieces {
            if ranking.admits(&sum) {
                is_exact &= self.steps < until && self.offer(&piece, grouping, until, ranking)?.is_none();
            }
        }
        Ok(is_exact)
    }

    /// A [`Survey::scan`] into a ranking.
    fn offer(
        &mut self,
        interval: &Interval,
        grouping: Grouping,
        until: usize,
        ranking: &mut Ranking,
    ) -> Result<Option<Bytes>, StoreError> {
        self.scan(interval, grouping, until, &mut |name, usage| {
            ranking.offer(name, usage);
            true
        })
    }

    /// A bound between two children that leaves keys of the interval on both sides. None if there is no short one.
    fn middle(&mut self, interval: &Interval, grouping: Grouping) -> Result<Option<Bytes>, StoreError> {
        let (Some(first), Some(last)) = (self.first_key(interval)?, self.last_key(interval)?) else {
            return Ok(None);
        };
        if grouping.child_of(&first).0 >= grouping.child_of(&last).0 {
            return Ok(None);
        }

        // The keys differ before the end of their children's names, so a bound that ends there is within no child.
        let common = first.iter().zip(&last).take_while(|(first, last)| first == last).count();
        let lowest = first.get(common).map_or(0, |byte| byte + 1);
        if common > BOUND_BYTES_MAX {
            return Ok(None);
        }
        Ok(Some([&last[..common], &[lowest.midpoint(last[common])]].concat().into()))
    }

    fn first_key(&mut self, interval: &Interval) -> Result<Option<Vec<u8>>, StoreError> {
        for part in self.parts(interval) {
            self.steps += SEEK_STEPS;
            let mut first = None;
            self.view.scan_index(&part.start, Revision::default(), &mut |key, _| {
                first = part.ends_after(key).then(|| key.to_vec());
                false
            })?;
            if first.is_some() {
                return Ok(first);
            }
        }
        Ok(None)
    }

    fn last_key(&mut self, interval: &Interval) -> Result<Option<Vec<u8>>, StoreError> {
        for part in self.parts(interval).rev() {
            self.steps += SEEK_STEPS;
            let last = self.view.last_key_before(part.end.as_deref())?;
            if last.as_ref().is_some_and(|last| last[..] >= part.start[..]) {
                return Ok(last);
            }
        }
        Ok(None)
    }
}

/// The size by which children are ranked. It is additive, so no child is larger than an interval that contains it.
fn total_bytes(usage: &Usage) -> u64 {
    usage.live_bytes + usage.history_bytes
}

fn add(sum: &mut Usage, part: Usage) {
    sum.keys += part.keys;
    sum.live_bytes += part.live_bytes;
    sum.history_bytes += part.history_bytes;
}

fn without(whole: Usage, part: Usage) -> Usage {
    Usage {
        keys: whole.keys.saturating_sub(part.keys),
        live_bytes: whole.live_bytes.saturating_sub(part.live_bytes),
        history_bytes: whole.history_bytes.saturating_sub(part.history_bytes),
    }
}
