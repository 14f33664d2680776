//! Finds the pairs of a range in an order other than that of the keys.
//!
//! A pass over the interval selects the next batch of pairs. While the memory budget has room, the batch grows, and
//! one pass suffices. A batch has the lengths of its pairs and all that a `keys_only` response needs, but no values.

use std::cmp::Ordering;
use std::ops::Range;
use std::sync::Arc;

use bytes::BytesMut;
use trilith_engine::{KeyMeta, Pairs, Revision, View};
use trilith_proto::etcdserverpb::RangeRequest;
use trilith_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use trilith_rpc::blocking;
use trilith_rpc::pool::{Pool, Reservation};
use trilith_rpc::response::put_int64;

use super::rank::Rank;
use super::{
    Budget, PAIR_LEASE, ReadError, count_rest, has_explicit_sort, has_filters, key_range, limit_of,
    passes_filters, put_key_only, spare_bytes, value_field,
};

/// A pass collects at least this many pairs beyond its limit before it sorts and drops the surplus.
const SURPLUS_PAIRS_MIN: usize = 64;
/// A batch keeps the `keys_only` form of a pair up to this length. A longer one is read again.
const KEY_ONLY_BYTES_MAX: usize = 1024;
/// The memory of a batch is charged in steps of this size. A batch may always take one.
const CHARGE_BYTES: usize = 32 << 10;
/// Without spare memory, a pass keeps this much of a value that it compares others with.
const PREFIX_BYTES: usize = 4 << 10;
/// The cost of a comparison, in bytes of a slice.
const COMPARISON_BYTES: usize = 16;

#[derive(Debug, Clone, Default)]
pub(crate) struct SortedPair {
    rank: Rank,
    /// Its position in key order, which decides between equal pairs, in a descending sort too.
    position: u32,
    /// Its length in the response, in bytes.
    pub(super) len: u32,
    pub(super) modified: Revision,
    /// The pair as the response has it. Empty if it must be read from the store.
    pub(super) encoded: Box<[u8]>,
}

impl SortedPair {
    /// A pair of which only the revision is known.
    pub(super) fn at(modified: Revision) -> SortedPair {
        SortedPair { modified, ..SortedPair::default() }
    }

    fn memory_bytes(&self) -> usize {
        size_of::<SortedPair>() + self.encoded.len().next_multiple_of(16)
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
    batch: Arc<Batch>,
    /// The pairs of the batch that have been returned.
    taken: usize,
    memory: Option<Arc<Pool>>,
}

impl Sorted {
    /// Counts the matching pairs and selects the first batch, in one pass over the interval.
    pub fn new(view: View<'_>, request: &RangeRequest, budget: &mut Budget) -> Result<Sorted, ReadError> {
        Sorted::within(view, request, budget, None)
    }

    /// Like [`Sorted::new`], with batches that are charged to `memory`, and as large as it allows.
    pub(super) fn within(
        view: View<'_>,
        request: &RangeRequest,
        budget: &mut Budget,
        memory: Option<&Arc<Pool>>,
    ) -> Result<Sorted, ReadError> {
        let limit = limit_of(request);
        let batch = Arc::new(Sorter::new(view, request, budget, memory).pass(None, limit)?);
        let (more, left) = (batch.matching > limit, batch.matching.min(limit));
        Ok(Sorted { more, count: batch.count, left, batch, taken: 0, memory: memory.cloned() })
    }

    /// Returns the revision of the next pair.
    pub fn next(
        &mut self,
        view: View<'_>,
        request: &RangeRequest,
        budget: &mut Budget,
    ) -> Result<Option<Revision>, ReadError> {
        let next = self.peek(view, request, budget)?.map(|pair| pair.modified);
        Ok(next.inspect(|_| self.consume()))
    }

    /// Returns the next pair, without moving past it.
    pub(super) fn peek(
        &mut self,
        view: View<'_>,
        request: &RangeRequest,
        budget: &mut Budget,
    ) -> Result<Option<&SortedPair>, ReadError> {
        if self.left > 0 && self.taken == self.batch.pairs.len() {
            // Frees the rest of the old batch before the next one is allocated.
            let pairs = Vec::from_iter(self.batch.pairs.last().cloned());
            (self.taken, self.batch) = (pairs.len(), Arc::new(Batch { pairs, ..Batch::default() }));

            let sorter = Sorter::new(view, request, budget, self.memory.as_ref());
            (self.taken, self.batch) = (0, Arc::new(sorter.pass(self.batch.pairs.last(), self.left)?));
        }
        Ok(self.batch.pairs.get(self.taken).filter(|_| self.left > 0))
    }

    /// Moves past the pair that [`Sorted::peek`] has returned.
    pub(super) fn consume(&mut self) {
        (self.taken, self.left) = (self.taken + 1, self.left - 1);
    }

    /// Starts over after all `pairs`. None unless they fit into one batch, and there is room to keep that: a
    /// transaction may sort many ranges before it sends the first.
    pub(super) fn rewound(self, pairs: usize) -> Option<Sorted> {
        let has_room = self.memory.as_ref().is_some_and(|memory| spare_bytes(memory) > 0);
        (has_room && self.taken == pairs).then_some(Sorted { taken: 0, left: pairs, ..self })
    }
}

/// The result of one pass over the interval.
#[derive(Debug, Default)]
struct Batch {
    pairs: Vec<SortedPair>,
    /// The number of pairs that pass the filters.
    matching: usize,
    /// The number of keys in the interval.
    count: usize,
    charge: Option<Reservation>,
}

/// The exact place of a pair in the order: its number or its whole value, and its position.
struct Place<V>(Rank, V, u32);

/// A value that a pass compares others with. It is charged, since the pass keeps it while other reads take turns.
#[derive(Default)]
struct ValueCopy {
    bytes: Vec<u8>,
    /// Where the whole value is, if `bytes` is only its prefix.
    whole: Option<Revision>,
    _charge: Option<Reservation>,
}

struct Sorter<'s, 'v> {
    view: View<'v>,
    stored: Pairs<'v>,
    request: &'s RangeRequest,
    by_value: bool,
    descending: bool,
    budget: &'s mut Budget,
    memory: Option<&'s Arc<Pool>>,
    /// A buffer for `keys_only` pairs.
    encoded: BytesMut,
}

impl<'s, 'v> Sorter<'s, 'v> {
    fn new(
        view: View<'v>,
        request: &'s RangeRequest,
        budget: &'s mut Budget,
        memory: Option<&'s Arc<Pool>>,
    ) -> Self {
        let by_value = request.sort_target() == SortTarget::Value;
        let descending = request.sort_order() == SortOrder::Descend;
        Sorter {
            view,
            stored: view.pairs(),
            request,
            by_value,
            descending,
            budget,
            memory,
            encoded: BytesMut::new(),
        }
    }

    /// Selects the first pairs after `last`: `wanted` of them, or as many as fit into memory.
    ///
    /// Without a real sort or filters, only `limit + 1` keys are considered, as in etcd: a sort target without an
    /// order then sorts the first keys, not all of them.
    fn pass(mut self, last: Option<&SortedPair>, wanted: usize) -> Result<Batch, ReadError> {
        let request = self.request;
        let sorts_all = has_explicit_sort(request) || has_filters(request);
        let considered = if sorts_all { usize::MAX } else { limit_of(request).saturating_add(1) };
        let collected_max = wanted.saturating_add(wanted.max(SURPLUS_PAIRS_MIN));
        let last = last.map(|last| self.place(last)).transpose()?;

        let mut batch = Batch { charge: self.memory.map(|memory| memory.charge(0)), ..Batch::default() };
        // Once the batch has dropped pairs, those after its `cutoff` cannot be part of it.
        let (mut cutoff, mut pivot, mut bytes) = (None::<Place<ValueCopy>>, None, 0);
        let mut keys = self.view.keys(key_range(&request.key, &request.range_end), request.revision)?;
        while batch.count < considered
            && let Some(meta) = self.budget.next(&mut keys)?
        {
            batch.count += 1;
            if !passes_filters(request, &meta) {
                continue;
            }
            batch.matching += 1;

            let stored = if self.by_value { self.stored.get(&meta)? } else { Default::default() };
            let (value, position) = (self.value(&stored)?, batch.count as u32);
            let place = Place(self.number(&meta, position), value, position);
            if self.compare(&place, last.as_ref())?.is_some_and(Ordering::is_le)
                || self.compare(&place, cutoff.as_ref())?.is_some_and(Ordering::is_gt)
            {
                continue;
            }

            let pivot = pivot.get_or_insert_with(|| self.copy(value, meta.modified));
            let rank = if self.by_value { self.against(value, pivot, Rank::of_value)? } else { place.0 };
            // The value is not charged, and the read may pause from here on.
            drop(stored);
            let pair = SortedPair { rank, position, ..self.pair(&meta)? };
            bytes += pair.memory_bytes();
            batch.pairs.push(pair);

            if batch.pairs.len() == collected_max || !self.grow(&mut batch, bytes) {
                let kept = wanted.min(batch.pairs.len() - batch.pairs.len() / 3);
                drop(cutoff);
                bytes = self.keep_first(&mut batch.pairs, kept)?;
                cutoff = Some(self.place(&batch.pairs[kept - 1])?);
            }
        }
        drop((last, cutoff, pivot));
        batch.count += count_rest(keys, self.budget)?;

        bytes = self.keep_first(&mut batch.pairs, wanted)?;
        batch.pairs.shrink_to_fit();
        if let Some(charge) = &mut batch.charge {
            charge.resize(bytes);
        }
        Ok(batch)
    }

    /// Charges the memory of a batch. Returns false if it must not grow to this size.
    fn grow(&self, batch: &mut Batch, bytes: usize) -> bool {
        let (Some(memory), Some(charge)) = (self.memory, &mut batch.charge) else {
            return bytes <= self.view.scratch_bytes().max(CHARGE_BYTES);
        };

        // A batch leaves as much as it takes, for other sorts and for the copy when its vector grows. With nothing to
        // spare it still gets a small share, since each batch costs a pass.
        let allowed = || spare_bytes(memory).max(memory.headroom() / 64).max(CHARGE_BYTES);
        if bytes > charge.bytes() && bytes <= allowed() {
            charge.resize(bytes.next_multiple_of(CHARGE_BYTES));
        }
        bytes <= charge.bytes()
    }

    fn number(&self, meta: &KeyMeta<'_>, position: u32) -> Rank {
        Rank::of_number(match self.request.sort_target() {
            SortTarget::Key => position.into(),
            SortTarget::Version => meta.version,
            SortTarget::Create => meta.create_revision,
            SortTarget::Mod => meta.modified.main,
            SortTarget::Value => 0,
        })
    }

    /// The value of a pair that was read for the sort.
    fn value<'p>(&mut self, stored: &'p [u8]) -> Result<&'p [u8], ReadError> {
        self.budget.spend(stored.len())?;
        Ok(&stored[value_field(stored)?.1])
    }

    /// What the response needs of a key.
    fn pair(&mut self, meta: &KeyMeta<'_>) -> Result<SortedPair, ReadError> {
        let mut pair = SortedPair::at(meta.modified);
        if !self.request.keys_only {
            return Ok(SortedPair { len: self.stored.len_of(meta)? as u32, ..pair });
        }

        // As in etcd, the lease stays only if the sort looks at values.
        self.encoded.clear();
        put_key_only(meta, &mut self.encoded);
        put_int64(&mut self.encoded, PAIR_LEASE, if self.by_value { meta.lease } else { 0 });
        pair.len = self.encoded.len() as u32;
        if self.encoded.len() <= KEY_ONLY_BYTES_MAX {
            pair.encoded = self.encoded[..].into();
        }
        Ok(pair)
    }

    fn place(&mut self, pair: &SortedPair) -> Result<Place<ValueCopy>, ReadError> {
        if !self.by_value {
            return Ok(Place(pair.rank, ValueCopy::default(), pair.position));
        }
        let stored = self.stored.at(pair.modified)?;
        let value = self.value(&stored)?;
        Ok(Place(Rank::of_number(0), self.copy(value, pair.modified), pair.position))
    }

    fn copy(&self, value: &[u8], modified: Revision) -> ValueCopy {
        let fits = self.memory.is_none_or(|memory| value.len() <= spare_bytes(memory).max(PREFIX_BYTES));
        let kept = if fits { value } else { &value[..PREFIX_BYTES] };
        let _charge = self.memory.map(|memory| memory.charge(kept.len()));
        ValueCopy { bytes: kept.to_vec(), whole: (!fits).then_some(modified), _charge }
    }

    /// Compares a value with a kept one, up to their first difference. Reads the rest of a prefix if it has to.
    fn against<T>(
        &mut self,
        value: &[u8],
        kept: &ValueCopy,
        compare: impl FnOnce(&[u8], &[u8]) -> T,
    ) -> Result<T, ReadError> {
        let Some(whole) = kept.whole.filter(|_| value.starts_with(&kept.bytes)) else {
            return Ok(compare(value, &kept.bytes));
        };
        let stored = blocking::without_pause(|| self.stored.at(whole))?;
        Ok(compare(value, self.value(&stored)?))
    }

    /// The order of the response. None without a second place.
    fn compare(
        &mut self,
        a: &Place<&[u8]>,
        b: Option<&Place<ValueCopy>>,
    ) -> Result<Option<Ordering>, ReadError> {
        let Some(b) = b else { return Ok(None) };
        let ascending = if self.by_value { self.against(a.1, &b.1, <[u8]>::cmp)? } else { a.0.cmp(&b.0) };
        Ok(Some(self.directed(ascending).then(a.2.cmp(&b.2))))
    }

    fn directed(&self, ordering: Ordering) -> Ordering {
        if self.descending { ordering.reverse() } else { ordering }
    }

    /// Sorts the pairs, and drops all but the first `kept`. Returns their memory in bytes.
    fn keep_first(&mut self, pairs: &mut Vec<SortedPair>, kept: usize) -> Result<usize, ReadError> {
        let all = 0..pairs.len();
        for outer in self.sort_by_rank(pairs, all, kept) {
            let (rank, mut ties) = (pairs[outer.start].rank, vec![outer.clone()]);
            while let Some(tie) = ties.pop() {
                let Place(_, pivot, _) = self.place(&pairs[tie.start + tie.len() / 2])?;
                for pair in &mut pairs[tie.clone()] {
                    let stored = self.stored.at(pair.modified)?;
                    let value = self.value(&stored)?;
                    pair.rank = self.against(value, &pivot, Rank::of_value)?;
                }
                ties.extend(self.sort_by_rank(pairs, tie, kept));
            }
            // The pass ranks further pairs against its own pivot.
            pairs[outer].iter_mut().for_each(|pair| pair.rank = rank);
        }

        pairs.truncate(kept);
        Ok(pairs.iter().map(SortedPair::memory_bytes).sum())
    }

    /// Sorts a part of the pairs. Returns the runs whose order their rank leaves open, if they begin before `kept`.
    fn sort_by_rank(&self, pairs: &mut [SortedPair], part: Range<usize>, kept: usize) -> Vec<Range<usize>> {
        let (mut start, pairs, mut ties) = (part.start, &mut pairs[part], Vec::new());
        pairs.sort_unstable_by(|a, b| {
            blocking::spend(COMPARISON_BYTES);
            self.directed(a.rank.cmp(&b.rank)).then(a.position.cmp(&b.position))
        });

        for run in pairs.chunk_by(|a, b| a.rank.is_partial() && a.rank == b.rank) {
            if run.len() > 1 && start < kept {
                ties.push(start..start + run.len());
            }
            start += run.len();
        }
        ties
    }
}
