//! Finds the pairs of a range in an order other than that of the keys.
//!
//! Each pass over the interval selects the next batch of pairs, so memory is bounded however many keys there are. A
//! batch takes a thirty-second of the memory budget. With a usual budget, one pass suffices for millions of keys.

use std::cmp::Ordering;

use trilith_engine::{KeyMeta, Revision, StoreError, View};
use trilith_proto::etcdserverpb::RangeRequest;
use trilith_proto::etcdserverpb::range_request::{SortOrder, SortTarget};

use super::{
    Budget, ReadError, has_explicit_sort, has_filters, key_range, limit_of, passes_filters, value_field,
};

/// A pass collects at least this many pairs beyond its batch before it sorts and drops the surplus.
const SURPLUS_PAIRS_MIN: usize = 256;

#[derive(Debug, Clone, Copy)]
struct SortedPair {
    /// The sort key. For values it holds only their first 16 bytes.
    rank: u128,
    main: i64,
    sub: u32,
    /// Its position in key order, which decides between equal pairs, in a descending sort too.
    position: u32,
}

impl SortedPair {
    fn modified(&self) -> Revision {
        Revision { main: self.main, sub: self.sub.into() }
    }
}

/// The pairs of a sorted response. All calls must get the same root and request.
#[derive(Debug, Clone)]
pub struct Sorted {
    /// Whether more pairs match than the limit allows.
    pub more: bool,
    /// The number of keys in the interval.
    pub count: usize,
    /// The pairs that have not been returned.
    pub left: usize,
    batch: std::vec::IntoIter<SortedPair>,
    last: Option<SortedPair>,
}

impl Sorted {
    /// Counts the matching pairs and selects the first batch, in one pass over the interval.
    pub fn new(view: View<'_>, request: &RangeRequest, budget: &mut Budget) -> Result<Sorted, ReadError> {
        let limit = limit_of(request);
        let pass = Sorter { view, request }.pass(None, limit, budget)?;
        Ok(Sorted {
            more: pass.matching > limit,
            count: pass.count,
            left: pass.matching.min(limit),
            batch: pass.batch.into_iter(),
            last: None,
        })
    }

    /// Returns the revision of the next pair.
    pub fn next(
        &mut self,
        view: View<'_>,
        request: &RangeRequest,
        budget: &mut Budget,
    ) -> Result<Option<Revision>, ReadError> {
        if self.left == 0 {
            return Ok(None);
        }

        if self.batch.len() == 0 {
            // Frees the old batch before the next one is allocated.
            self.batch = Default::default();
            self.batch = Sorter { view, request }.pass(self.last, self.left, budget)?.batch.into_iter();
        }

        self.left -= 1;
        self.last = self.batch.next();
        Ok(self.last.map(|pair| pair.modified()))
    }
}

/// The result of one pass over the interval.
struct Pass {
    batch: Vec<SortedPair>,
    /// The number of pairs that pass the filters.
    matching: usize,
    /// The number of keys in the interval.
    count: usize,
}

struct Sorter<'s> {
    view: View<'s>,
    request: &'s RangeRequest,
}

impl Sorter<'_> {
    /// Selects the first pairs after `last`: `wanted` of them, or as many as fit into memory.
    ///
    /// Without a real sort or filters, only `limit + 1` keys are considered, as in etcd: a sort target without an
    /// order then sorts the first keys, not all of them.
    fn pass(&self, last: Option<SortedPair>, wanted: usize, budget: &mut Budget) -> Result<Pass, ReadError> {
        let request = self.request;
        let sorts_all = has_explicit_sort(request) || has_filters(request);
        let considered = if sorts_all { usize::MAX } else { limit_of(request).saturating_add(1) };
        let batch_max = wanted.min(self.view.scratch_bytes() / size_of::<SortedPair>()).max(1);
        let collected_max = batch_max + (batch_max / 2).max(SURPLUS_PAIRS_MIN);

        let mut pass = Pass { batch: Vec::new(), matching: 0, count: 0 };
        // Once the batch has been full, later pairs cannot be part of it.
        let mut cutoff = None;
        let mut keys = self.view.keys(key_range(&request.key, &request.range_end), request.revision)?;
        while let Some(meta) = budget.next(&mut keys)? {
            pass.count += 1;
            if pass.count > considered || !passes_filters(request, &meta) {
                continue;
            }

            pass.matching += 1;
            let pair = self.pair(&meta, pass.count as u32, budget)?;
            if !self.precedes(last.as_ref(), Some(&pair))? || !self.precedes(Some(&pair), cutoff.as_ref())? {
                continue;
            }

            pass.batch.push(pair);
            if pass.batch.len() == collected_max {
                self.sort(&mut pass.batch)?;
                pass.batch.truncate(batch_max);
                cutoff = pass.batch.last().copied();
            }
        }

        self.sort(&mut pass.batch)?;
        pass.batch.truncate(batch_max);
        pass.batch.shrink_to_fit();
        Ok(pass)
    }

    fn pair(&self, meta: &KeyMeta<'_>, position: u32, budget: &mut Budget) -> Result<SortedPair, ReadError> {
        // None of these numbers is negative, so the casts keep their order.
        let rank = match self.request.sort_target() {
            SortTarget::Key => position.into(),
            SortTarget::Version => meta.version as u128,
            SortTarget::Create => meta.create_revision as u128,
            SortTarget::Mod => meta.modified.main as u128,
            SortTarget::Value => {
                let stored = self.view.pair(meta)?;
                budget.spend(stored.len())?;
                let (_, value) = value_field(&stored)?;
                let mut first = [0; 16];
                let len = value.len().min(first.len());
                first[..len].copy_from_slice(&stored[value.start..value.start + len]);
                u128::from_be_bytes(first)
            }
        };
        Ok(SortedPair { rank, main: meta.modified.main, sub: meta.modified.sub as u32, position })
    }

    /// Whether `a` comes before `b`. True if either is missing.
    fn precedes(&self, a: Option<&SortedPair>, b: Option<&SortedPair>) -> Result<bool, StoreError> {
        a.zip(b).map_or(Ok(true), |(a, b)| Ok(self.compare(a, b)?.is_lt()))
    }

    /// The order of the response. Values with the same first bytes are read again and compared in full.
    fn compare(&self, a: &SortedPair, b: &SortedPair) -> Result<Ordering, StoreError> {
        let mut ordering = a.rank.cmp(&b.rank);
        if ordering.is_eq() && self.request.sort_target() == SortTarget::Value {
            let (a, b) = (self.view.kv(a.modified())?, self.view.kv(b.modified())?);
            ordering = a[value_field(&a)?.1].cmp(&b[value_field(&b)?.1]);
        }
        Ok(self.directed(ordering).then(a.position.cmp(&b.position)))
    }

    fn directed(&self, ordering: Ordering) -> Ordering {
        if self.request.sort_order() == SortOrder::Descend { ordering.reverse() } else { ordering }
    }

    fn sort(&self, pairs: &mut [SortedPair]) -> Result<(), StoreError> {
        if self.request.sort_target() == SortTarget::Value {
            return self.merge_sort(pairs);
        }
        pairs.sort_unstable_by(|a, b| self.directed(a.rank.cmp(&b.rank)).then(a.position.cmp(&b.position)));
        Ok(())
    }

    /// Stops at the first failed comparison, such as a cache miss. The standard sort cannot stop, and may panic if
    /// comparisons contradict each other.
    fn merge_sort(&self, pairs: &mut [SortedPair]) -> Result<(), StoreError> {
        let middle = pairs.len() / 2;
        if middle == 0 {
            return Ok(());
        }
        self.merge_sort(&mut pairs[..middle])?;
        self.merge_sort(&mut pairs[middle..])?;
        if self.compare(&pairs[middle - 1], &pairs[middle])?.is_le() {
            return Ok(());
        }

        let (first_half, mut right, mut merged) = (pairs[..middle].to_vec(), middle, 0);
        for left in first_half {
            while right < pairs.len() && self.compare(&pairs[right], &left)?.is_lt() {
                pairs[merged] = pairs[right];
                (merged, right) = (merged + 1, right + 1);
            }
            pairs[merged] = left;
            merged += 1;
        }
        Ok(())
    }
}
