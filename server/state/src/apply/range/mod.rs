//! Range reads: finds the pairs of an interval and encodes the RangeResponse.
//!
//! Pairs are copied from their stored bytes, which are already encoded. The same code serves the Range handler, which
//! reads a published root, and transactions, which read the writer's own state. Callers have validated the request
//! before.
//!
//! A [`Cursor`] finds the pairs for every use: to encode a response at once, to measure it, or to encode it in chunks.
//! `count_only`, and `keys_only` unless it sorts by value, never touch values.
//!
//! Each page of a list reports how many keys follow. At an old revision the index has no sum for that, so the store
//! remembers the counts of the latest pages, and the next page subtracts its own keys.

mod rank;
pub mod sorted;

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use prost::Message;
use prost::encoding::{
    DecodeContext, WireType, decode_key, decode_varint, encode_key, encode_varint, skip_field,
};
use trilith_engine::{KeyMeta, KeyRange, Keys, Pairs, Revision, StoreError, View};
use trilith_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use trilith_proto::etcdserverpb::{RangeRequest, ResponseHeader};
use trilith_proto::mvccpb;
use trilith_rpc::pool::Pool;
use trilith_rpc::response::{
    embedded_len, put_bool, put_embedded, put_embedded_parts, put_int64, put_message,
};
use trilith_rpc::status::Status;

use self::sorted::{Sorted, SortedPair};
use crate::cold::ReadFailure;

pub(super) const FIELD_HEADER: u32 = 1;
pub(super) const FIELD_KVS: u32 = 2;
const FIELD_MORE: u32 = 3;
const FIELD_COUNT: u32 = 4;

/// Field numbers in mvccpb.KeyValue.
const PAIR_KEY: u32 = 1;
const PAIR_CREATE_REVISION: u32 = 2;
const PAIR_MOD_REVISION: u32 = 3;
const PAIR_VERSION: u32 = 4;
const PAIR_VALUE: u32 = 5;
const PAIR_LEASE: u32 = 6;

/// The work that a read may do on the current thread before it must move to a blocking thread.
#[derive(Debug, Clone, Copy)]
pub struct Budget(usize);

impl Budget {
    /// For threads that drive connections: a few hundred microseconds of work.
    pub const INLINE: Budget = Budget(64 * 1024);
    /// For responses that are built in one piece, in bytes.
    pub const UNCHUNKED: Budget = Budget(1 << 20);
    /// No limit, for threads that may block.
    pub const UNLIMITED: Budget = Budget(usize::MAX);
    /// The cost of visiting one key, in bytes.
    const KEY_COST_BYTES: usize = 64;

    /// A budget for about as much work as copying this many bytes.
    pub fn of(bytes: usize) -> Budget {
        Budget(bytes)
    }

    /// What is left, in bytes.
    pub fn left(self) -> usize {
        self.0
    }

    /// Whether the budget began as [`Budget::UNLIMITED`], of which no read can spend half.
    pub(super) fn is_unlimited(self) -> bool {
        self.0 > usize::MAX / 2
    }

    pub(super) fn spend(&mut self, bytes: usize) -> Result<(), ReadError> {
        self.0 = self.0.checked_sub(bytes).ok_or(ReadError::OverBudget)?;
        Ok(())
    }

    /// Returns the next key. Passing the deleted keys before it costs work too.
    #[inline]
    pub(super) fn next<'v>(&mut self, keys: &mut Keys<'v>) -> Result<Option<KeyMeta<'v>>, ReadError> {
        self.with_steps(|steps| keys.next_within(steps))
    }

    /// Runs a walk that subtracts a step for each key, and stops at 0.
    #[inline]
    fn with_steps<T>(
        &mut self,
        walk: impl FnOnce(&mut usize) -> Result<T, StoreError>,
    ) -> Result<T, ReadError> {
        let allowed = self.0 / Budget::KEY_COST_BYTES;
        let mut steps = allowed;
        let output = walk(&mut steps)?;
        self.0 -= (allowed - steps) * Budget::KEY_COST_BYTES;
        if steps == 0 { Err(ReadError::OverBudget) } else { Ok(output) }
    }
}

/// A read that gave no response.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The read exceeds its budget. The caller repeats it on a thread that may block.
    #[error("the read exceeds its budget")]
    OverBudget,
    /// The store failed, or does not have the revision.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The request is rejected with this status.
    #[error(transparent)]
    Refused(#[from] Status),
}

impl ReadFailure for ReadError {
    fn into_store_error(self) -> Result<StoreError, Self> {
        match self {
            ReadError::Store(error) => Ok(error),
            other => Err(other),
        }
    }
}

impl From<ReadError> for Status {
    fn from(error: ReadError) -> Status {
        match error {
            ReadError::OverBudget => Status::internal(error),
            ReadError::Store(error) => error.into(),
            ReadError::Refused(status) => status,
        }
    }
}

/// The interval that a request names. Without `range_end` it is one key. A `range_end` of one zero byte means all keys
/// from `key` on.
pub fn key_range<'k>(key: &'k [u8], range_end: &'k [u8]) -> KeyRange<'k> {
    let end = match range_end {
        [] => None,
        [0] => Some(&range_end[..0]),
        end => Some(end),
    };
    KeyRange { start: key, end }
}

/// The current pair of a key, if the key exists.
pub fn current(view: View<'_>, key: &[u8]) -> Result<Option<Current>, StoreError> {
    let Some(meta) = view.keys(KeyRange { start: key, end: None }, 0)?.next().transpose()? else {
        return Ok(None);
    };
    let stored = Bytes::copy_from_slice(&view.pair(&meta)?);
    Ok(Some(Current { lease: meta.lease, stored }))
}

/// The current pair of a key, copied out of the store.
#[derive(Debug, Clone)]
pub struct Current {
    /// The lease that the key is attached to; 0 for none.
    pub lease: i64,
    /// The pair as an encoded mvccpb.KeyValue.
    pub stored: Bytes,
}

/// The part of the request's interval that begins at `start`.
fn bounds_from<'k>(request: &'k RangeRequest, start: &'k [u8]) -> KeyRange<'k> {
    KeyRange { start, ..key_range(&request.key, &request.range_end) }
}

/// The value of a stored pair.
pub fn stored_value(stored: Bytes) -> Result<Bytes, StoreError> {
    let pair = mvccpb::KeyValue::decode(stored)
        .map_err(|error| StoreError::Inconsistent(format!("stored pair: {error}")))?;
    Ok(pair.value)
}

/// Finds the field `value` in a stored pair: the bytes of the whole field, then those of the value itself. A pair
/// without a value gives two empty ranges at the position where the field would be.
pub(super) fn value_field(
    stored: &[u8],
) -> Result<(std::ops::Range<usize>, std::ops::Range<usize>), StoreError> {
    let malformed = |error| StoreError::Inconsistent(format!("stored pair: {error}"));

    // Fields are stored in the order of their numbers, so the search ends at the lease.
    let mut rest = stored;
    loop {
        let begin = stored.len() - rest.len();
        if rest.is_empty() {
            return Ok((begin..begin, begin..begin));
        }
        let (field, wire_type) = decode_key(&mut rest).map_err(malformed)?;
        if field >= PAIR_LEASE {
            return Ok((begin..begin, begin..begin));
        }

        let after_key = rest;
        skip_field(wire_type, field, &mut rest, DecodeContext::default()).map_err(malformed)?;
        if field == PAIR_VALUE && wire_type == WireType::LengthDelimited {
            let mut value = after_key;
            decode_varint(&mut value).map_err(malformed)?;
            let end = stored.len() - rest.len();
            return Ok((begin..end, stored.len() - value.len()..end));
        }
    }
}

/// Appends a RangeResponse to `buf`. The caller sets the header's revision, which is the store's current one even if
/// the read is historic.
pub fn range(
    view: View<'_>,
    request: &RangeRequest,
    header: ResponseHeader,
    budget: &mut Budget,
    buf: &mut BytesMut,
) -> Result<(), ReadError> {
    put_message(buf, FIELD_HEADER, &header);
    let mut cursor = Cursor::default();
    cursor.scan(view, request, budget, |pair, budget| pair.put(request, FIELD_KVS, budget, buf))?.put(buf);
    Ok(())
}

/// The maximum number of pairs in the response.
pub(super) fn limit_of(request: &RangeRequest) -> usize {
    usize::try_from(request.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX)
}

/// Whether the request filters by create or mod revision.
pub fn has_filters(request: &RangeRequest) -> bool {
    request.min_mod_revision != 0
        || request.max_mod_revision != 0
        || request.min_create_revision != 0
        || request.max_create_revision != 0
}

/// Whether the request asks for an order other than ascending keys, in which the store returns them anyway.
pub fn has_explicit_sort(request: &RangeRequest) -> bool {
    let by_key = request.sort_target == SortTarget::Key as i32;
    match request.sort_order() {
        SortOrder::None => false,
        SortOrder::Ascend => !by_key,
        SortOrder::Descend => true,
    }
}

/// The sort order to apply, if any. As in etcd, a sort target other than the key implies an ascending sort even if no
/// order was given.
pub fn sorted_order(request: &RangeRequest) -> Option<SortOrder> {
    let by_key = request.sort_target == SortTarget::Key as i32;
    match request.sort_order() {
        SortOrder::None | SortOrder::Ascend if by_key => None,
        SortOrder::None => Some(SortOrder::Ascend),
        order => Some(order),
    }
}

/// The number of keys left in an iterator.
fn count_rest(keys: Keys<'_>, budget: &mut Budget) -> Result<usize, ReadError> {
    let count = budget.with_steps(|steps| keys.remaining_within(steps))?.ok_or(ReadError::OverBudget)?;
    Ok(count as usize)
}

/// The fields of a RangeResponse after its pairs.
#[derive(Debug, Clone, Copy)]
pub struct Totals {
    /// Whether more pairs match than the limit allows.
    pub more: bool,
    /// The number of keys in the interval, which ignores limit and filters.
    pub count: usize,
}

impl Totals {
    pub(super) fn put(self, buf: &mut BytesMut) {
        put_bool(buf, FIELD_MORE, self.more);
        put_int64(buf, FIELD_COUNT, self.count as i64);
    }
}

/// Where [`Cursor::put_fitting_pairs`] has stopped.
#[derive(Debug, Clone, Copy)]
pub enum Stop {
    /// Before a pair.
    Before {
        /// The encoded size of that pair.
        next_bytes: usize,
    },
    /// After the last pair.
    End(Totals),
}

/// A position among the pairs of a response, by default the first. All calls must get the same root and request.
#[derive(Debug, Default)]
pub struct Cursor {
    /// In either key order: the key of the declined pair, and the numbers of keys and of matching pairs before it.
    key: Option<Bytes>,
    visited: usize,
    taken: usize,
    /// In another order: the declined pair, and those after it. Sorted on first use.
    sorted: Option<Sorted>,
    memory: Option<Arc<Pool>>,
    /// The number of pairs and the totals, if an earlier scan has found them.
    known: Option<(usize, Totals)>,
}

impl Cursor {
    /// The first position. A sort is charged to `memory`. Without that, it has only the view's scratch memory.
    pub fn within(memory: Option<&Arc<Pool>>) -> Cursor {
        Cursor { memory: memory.cloned(), ..Cursor::default() }
    }

    /// Hands all pairs of a response to `each`, in their order.
    pub(super) fn scan<'v>(
        &mut self,
        view: View<'v>,
        request: &RangeRequest,
        budget: &mut Budget,
        mut each: impl FnMut(Pair<'_, 'v>, &mut Budget) -> Result<(), ReadError>,
    ) -> Result<Totals, ReadError> {
        let end = self.advance(view, request, budget, |pair, budget| each(pair, budget).map(|()| true))?;
        Ok(end.expect("a cursor pauses only at a declined pair"))
    }

    /// Repeats a scan with this result. It visits no key after the last pair, and sorts again only if memory is short.
    pub(super) fn rewound(self, pairs: usize, totals: Totals) -> Cursor {
        let sorted = self.sorted.and_then(|sorted| sorted.rewound(pairs));
        Cursor { known: Some((pairs, totals)), sorted, memory: self.memory, ..Cursor::default() }
    }

    /// Appends the next pairs to `kvs`, until there are `pairs_max` of them or it has reached `bytes_max`. Returns
    /// their number, and the totals if they are the last.
    pub fn put_pairs(
        &mut self,
        view: View<'_>,
        request: &RangeRequest,
        (pairs_max, bytes_max): (usize, usize),
        kvs: &mut BytesMut,
    ) -> Result<(usize, Option<Totals>), ReadError> {
        let mut pairs = 0;
        let end = self.advance(view, request, &mut { Budget::UNLIMITED }, |pair, budget| {
            if pairs == pairs_max || kvs.len() >= bytes_max {
                return Ok(false);
            }
            pairs += 1;
            pair.put(request, FIELD_KVS, budget, kvs).map(|()| true)
        })?;
        Ok((pairs, end))
    }

    /// Like [`Cursor::put_pairs`], but `kvs` never exceeds `bytes_max`, even if that leaves it empty.
    pub fn put_fitting_pairs(
        &mut self,
        view: View<'_>,
        request: &RangeRequest,
        (pairs_max, bytes_max): (usize, usize),
        kvs: &mut BytesMut,
    ) -> Result<(usize, Stop), ReadError> {
        let mut pairs = 0;
        let mut next_bytes = 0;
        let end = self.advance(view, request, &mut { Budget::UNLIMITED }, |mut pair, budget| {
            next_bytes = pair.field_len(request, FIELD_KVS)?;
            if pairs == pairs_max || kvs.len() + next_bytes > bytes_max {
                return Ok(false);
            }
            pairs += 1;
            kvs.reserve(next_bytes);
            pair.put(request, FIELD_KVS, budget, kvs).map(|()| true)
        })?;
        Ok((pairs, end.map_or(Stop::Before { next_bytes }, Stop::End)))
    }

    /// Hands pairs to `each` until it declines one by returning false. The next call begins with that one. Returns the
    /// totals after the last pair, and must then not be called again.
    pub(super) fn advance<'v>(
        &mut self,
        view: View<'v>,
        request: &RangeRequest,
        budget: &mut Budget,
        mut each: impl FnMut(Pair<'_, 'v>, &mut Budget) -> Result<bool, ReadError>,
    ) -> Result<Option<Totals>, ReadError> {
        if request.count_only {
            let keys = view.keys(bounds_from(request, &request.key), request.revision)?;
            return Ok(Some(Totals { more: false, count: count_rest(keys, budget)? }));
        }
        if request.sort_target() == SortTarget::Key {
            return self.advance_by_key(view, request, budget, each);
        }

        let sorted = match &mut self.sorted {
            Some(sorted) => sorted,
            none => none.insert(Sorted::within(view, request, budget, self.memory.as_ref())?),
        };
        let mut pairs = view.pairs();
        while let Some(pair) = sorted.peek(view, request, budget)? {
            if !each(Pair::Sorted(&mut pairs, pair), budget)? {
                return Ok(None);
            }
            sorted.consume();
        }
        Ok(Some(Totals { more: sorted.more, count: sorted.count }))
    }

    fn advance_by_key<'v>(
        &mut self,
        view: View<'v>,
        request: &RangeRequest,
        budget: &mut Budget,
        mut each: impl FnMut(Pair<'_, 'v>, &mut Budget) -> Result<bool, ReadError>,
    ) -> Result<Option<Totals>, ReadError> {
        let (limit, filtered) =
            (self.known.map_or(limit_of(request), |(pairs, _)| pairs), has_filters(request));
        let mut keys = keys_from(view, request, self.key.take().as_deref())?;
        let mut pairs = view.pairs();
        let end = |more, count| Ok(Some(Totals { more, count }));

        // The pairs of the response.
        while self.taken < limit {
            let Some(meta) = budget.next(&mut keys)? else { return end(false, self.visited) };
            if !filtered || passes_filters(request, &meta) {
                if !each(Pair::Indexed(&mut pairs, &meta), budget)? {
                    self.key = Some(Bytes::copy_from_slice(&meta.key));
                    return Ok(None);
                }
                self.taken += 1;
            }
            self.visited += 1;
        }
        if let Some((_, totals)) = self.known {
            return Ok(Some(totals));
        }

        // Without filters every further key matches, so counting them is enough.
        if !filtered {
            let beyond = count_rest(keys, budget)?;
            return end(beyond > 0, self.visited + beyond);
        }

        // With filters, `more` needs a further key that passes them.
        while let Some(meta) = budget.next(&mut keys)? {
            self.visited += 1;
            if passes_filters(request, &meta) {
                return end(true, self.visited + count_rest(keys, budget)?);
            }
        }
        end(false, self.visited)
    }
}

/// The keys of the request's interval in its direction, from `first` on.
#[inline]
fn keys_from<'v>(
    view: View<'v>,
    request: &RangeRequest,
    first: Option<&[u8]>,
) -> Result<Keys<'v>, StoreError> {
    if request.sort_order() != SortOrder::Descend {
        return view.keys(bounds_from(request, first.unwrap_or(&request.key)), request.revision);
    }
    let (all, end) = (bounds_from(request, &request.key), first.map(|first| [first, &[0]].concat()));
    view.keys_descending(KeyRange { end: end.as_deref().or(all.end), ..all }, request.revision)
}

fn passes_filters(request: &RangeRequest, meta: &KeyMeta<'_>) -> bool {
    let within = |value: i64, min: i64, max: i64| (min == 0 || value >= min) && (max == 0 || value <= max);
    within(meta.modified.main, request.min_mod_revision, request.max_mod_revision)
        && within(meta.create_revision, request.min_create_revision, request.max_create_revision)
}

/// A pair of a response that has not been read yet.
pub(super) enum Pair<'p, 'v> {
    /// In key order, its entry of the index is known.
    Indexed(&'p mut Pairs<'v>, &'p KeyMeta<'v>),
    /// In another order, what the sort has kept of that entry is.
    Sorted(&'p mut Pairs<'v>, &'p SortedPair),
}

impl Pair<'_, '_> {
    /// Appends the pair to a repeated field.
    #[inline]
    pub(super) fn put(
        self,
        request: &RangeRequest,
        field: u32,
        budget: &mut Budget,
        buf: &mut BytesMut,
    ) -> Result<(), ReadError> {
        let stored = match self {
            Pair::Indexed(_, meta) if request.keys_only => {
                budget.spend(meta.key.len())?;
                encode_key(field, WireType::LengthDelimited, buf);
                encode_varint(meta.key_only_len() as u64, buf);
                put_key_only(meta, buf);
                return Ok(());
            }
            Pair::Indexed(pairs, meta) => pairs.get(meta)?,
            Pair::Sorted(pairs, pair) if pair.encoded.is_empty() => pairs.at(pair.modified)?,
            Pair::Sorted(_, pair) => {
                return budget.spend(pair.encoded.len()).map(|()| put_embedded(buf, field, &pair.encoded));
            }
        };

        budget.spend(stored.len())?;
        if request.keys_only {
            let [front, back] = without_value(request, &stored)?;
            put_embedded_parts(buf, field, front, back);
        } else {
            put_embedded(buf, field, &stored);
        }
        Ok(())
    }

    /// The number of bytes that [`Pair::put`] appends.
    #[inline]
    pub(super) fn field_len(&mut self, request: &RangeRequest, field: u32) -> Result<usize, ReadError> {
        let len = match self {
            Pair::Indexed(_, meta) if request.keys_only => meta.key_only_len(),
            Pair::Indexed(pairs, meta) => pairs.len_of(meta)?,
            Pair::Sorted(_, pair) => pair.len as usize,
        };
        Ok(embedded_len(field, len))
    }

    /// Like [`Pair::field_len`], if the index tells it.
    #[inline]
    pub(super) fn indexed_len(&self, request: &RangeRequest, field: u32) -> Option<usize> {
        let len = match self {
            Pair::Indexed(_, meta) if request.keys_only => meta.key_only_len(),
            Pair::Indexed(_, meta) => meta.pair_len()?,
            Pair::Sorted(_, pair) => pair.len as usize,
        };
        Some(embedded_len(field, len))
    }
}

/// A stored pair without its value. As in etcd, the lease stays only if the sort looked at values.
fn without_value<'p>(request: &RangeRequest, stored: &'p [u8]) -> Result<[&'p [u8]; 2], StoreError> {
    let (field, _) = value_field(stored)?;
    let lease = if request.sort_target() == SortTarget::Value { &stored[field.end..] } else { &[] };
    Ok([&stored[..field.start], lease])
}

/// Appends the fields of a `keys_only` pair. They come from the index alone and, as in etcd 3.7, have no lease.
fn put_key_only(meta: &KeyMeta<'_>, buf: &mut BytesMut) {
    if !meta.key.is_empty() {
        put_embedded(buf, PAIR_KEY, &meta.key);
    }
    put_int64(buf, PAIR_CREATE_REVISION, meta.create_revision);
    put_int64(buf, PAIR_MOD_REVISION, meta.modified.main);
    put_int64(buf, PAIR_VERSION, meta.version);
}

/// A client that does not read keeps what its read has built. So reads build more than they must only within the first
/// half of the budget.
pub fn spare_bytes(memory: &Pool) -> usize {
    (memory.limit() / 2).saturating_sub(memory.used())
}

/// Appends a pair of a sorted response to `kvs`. Returns the number of bytes read from the store.
#[deprecated(note = "use `Cursor::put_pairs`")]
pub fn put_sorted_pair(
    view: View<'_>,
    request: &RangeRequest,
    modified: Revision,
    buf: &mut BytesMut,
) -> Result<usize, ReadError> {
    let mut budget = Budget::UNLIMITED;
    Pair::Sorted(&mut view.pairs(), &SortedPair::at(modified)).put(request, FIELD_KVS, &mut budget, buf)?;
    Ok(Budget::UNLIMITED.0 - budget.0)
}

/// Encodes a chunk of a streamed range: pairs from `start` on, until there are `limit` of them or `buf` has reached
/// `bytes_max`. Returns the number of pairs and the key at which the next chunk begins, if there is one.
#[deprecated(note = "use `Cursor::put_pairs`")]
pub fn chunk(
    view: View<'_>,
    request: &RangeRequest,
    start: &[u8],
    revision: i64,
    limit: usize,
    bytes_max: usize,
    buf: &mut BytesMut,
) -> Result<(usize, Option<Bytes>), ReadError> {
    let (key, range_end) = (Bytes::copy_from_slice(start), request.range_end.clone());
    let request =
        RangeRequest { key, range_end, revision, keys_only: request.keys_only, ..Default::default() };
    let mut cursor = Cursor::default();
    Ok((cursor.put_pairs(view, &request, (limit, bytes_max), buf)?.0, cursor.key))
}

/// The number of keys in the request's interval from `start` on.
#[deprecated(note = "use `Cursor::put_pairs`")]
pub fn count_from(
    view: View<'_>,
    request: &RangeRequest,
    start: &[u8],
    revision: i64,
) -> Result<usize, ReadError> {
    count_rest(view.keys(bounds_from(request, start), revision)?, &mut { Budget::UNLIMITED })
}

/// The last message of a stream. Besides the pairs of its chunk it has the header, `more` and `count`, which no other
/// message has.
pub fn last_chunk(header: &ResponseHeader, kvs: &[u8], more: bool, count: usize) -> BytesMut {
    let mut message = BytesMut::with_capacity(kvs.len() + header.encoded_len() + 32);
    put_message(&mut message, FIELD_HEADER, header);
    message.extend_from_slice(kvs);
    Totals { more, count }.put(&mut message);
    message
}
