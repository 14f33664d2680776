//! Range reads: finds the pairs of an interval and encodes the RangeResponse.
//!
//! Pairs are copied from their stored bytes, which are already encoded. The same code serves the Range handler, which
//! reads a published root, and transactions, which read the writer's own state. Callers have validated the request
//! before.

pub mod sorted;

use bytes::{Bytes, BytesMut};
use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use trilith_engine::{KeyMeta, KeyRange, Keys, Pairs, Revision, StoreError, View};
use trilith_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use trilith_proto::etcdserverpb::{RangeRequest, ResponseHeader};
use trilith_proto::mvccpb;
use trilith_rpc::reply::{embedded_len, put_bool, put_embedded, put_embedded_parts, put_int64, put_message};
use trilith_rpc::status::Status;

use self::sorted::Sorted;
use crate::cold::ReadFailure;

pub(super) const FIELD_HEADER: u32 = 1;
pub(super) const FIELD_KVS: u32 = 2;
const FIELD_MORE: u32 = 3;
const FIELD_COUNT: u32 = 4;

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

    /// Returns the next key. The deleted keys before it cost work too, and there may be millions.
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
pub(super) fn bounds_from<'k>(request: &'k RangeRequest, start: &'k [u8]) -> KeyRange<'k> {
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
    const LEASE: u32 = 6;
    const VALUE: u32 = 5;
    let malformed = |error| StoreError::Inconsistent(format!("stored pair: {error}"));

    // Fields are stored in the order of their numbers, so the search ends at the lease.
    let mut rest = stored;
    loop {
        let begin = stored.len() - rest.len();
        if rest.is_empty() {
            return Ok((begin..begin, begin..begin));
        }
        let (field, wire_type) = decode_key(&mut rest).map_err(malformed)?;
        if field >= LEASE {
            return Ok((begin..begin, begin..begin));
        }

        let after_key = rest;
        skip_field(wire_type, field, &mut rest, DecodeContext::default()).map_err(malformed)?;
        if field == VALUE && wire_type == WireType::LengthDelimited {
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

    let (more, count) = if request.count_only {
        (false, count_all(view, key_range(&request.key, &request.range_end), request.revision, budget)?)
    } else if sorted_order(request).is_some() {
        let mut sorted = Sorted::new(view, request, budget)?;
        while let Some(modified) = sorted.next(view, request, budget)? {
            budget.spend(put_sorted_pair(view, request, modified, buf)?)?;
        }
        (sorted.more, sorted.count)
    } else {
        let mut pairs = view.pairs();
        in_key_order(view, request, budget, &mut |meta, budget| {
            put_pair(&mut pairs, (request, FIELD_KVS), meta, budget, buf)
        })?
    };

    put_tail(buf, more, count);
    Ok(())
}

/// Appends the fields after the pairs.
pub(super) fn put_tail(buf: &mut BytesMut, more: bool, count: usize) {
    put_bool(buf, FIELD_MORE, more);
    put_int64(buf, FIELD_COUNT, count as i64);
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

fn count_all(
    view: View<'_>,
    bounds: KeyRange<'_>,
    revision: i64,
    budget: &mut Budget,
) -> Result<usize, ReadError> {
    count_rest(view.keys(bounds, revision)?, budget)
}

/// The number of keys left in an iterator. At the current revision the index knows it; otherwise the keys are counted.
fn count_rest(keys: Keys<'_>, budget: &mut Budget) -> Result<usize, ReadError> {
    let count = budget.with_steps(|steps| keys.remaining_within(steps))?.ok_or(ReadError::OverBudget)?;
    Ok(count as usize)
}

/// Hands the pairs of the response to `each` in key order. Returns whether more pairs match than the limit allows, and
/// the number of keys in the interval, which ignores limit and filters.
pub(super) fn in_key_order<'v>(
    view: View<'v>,
    request: &RangeRequest,
    budget: &mut Budget,
    each: &mut impl FnMut(&KeyMeta<'v>, &mut Budget) -> Result<(), ReadError>,
) -> Result<(bool, usize), ReadError> {
    let (limit, filtered) = (limit_of(request), has_filters(request));
    let mut keys = view.keys(key_range(&request.key, &request.range_end), request.revision)?;

    // The pairs of the response.
    let (mut count, mut passed) = (0, 0);
    while passed < limit {
        let Some(meta) = budget.next(&mut keys)? else { return Ok((false, count)) };
        count += 1;
        if !filtered || passes_filters(request, &meta) {
            each(&meta, budget)?;
            passed += 1;
        }
    }

    // Without filters every further key matches, so counting them is enough.
    if !filtered {
        let beyond = count_rest(keys, budget)?;
        return Ok((beyond > 0, count + beyond));
    }

    // With filters, `more` needs a further key that passes them.
    let mut more = false;
    while !more {
        let Some(meta) = budget.next(&mut keys)? else { return Ok((false, count)) };
        count += 1;
        more = passes_filters(request, &meta);
    }
    Ok((true, count + count_rest(keys, budget)?))
}

pub(super) fn passes_filters(request: &RangeRequest, meta: &KeyMeta<'_>) -> bool {
    let within = |value: i64, min: i64, max: i64| (min == 0 || value >= min) && (max == 0 || value <= max);
    within(meta.modified.main, request.min_mod_revision, request.max_mod_revision)
        && within(meta.create_revision, request.min_create_revision, request.max_create_revision)
}

/// Appends a pair of a sorted response to `kvs`. Returns the number of bytes read from the store.
pub fn put_sorted_pair(
    view: View<'_>,
    request: &RangeRequest,
    modified: Revision,
    buf: &mut BytesMut,
) -> Result<usize, ReadError> {
    let stored = view.kv(modified)?;
    if request.keys_only {
        let [front, back] = without_value(request, &stored)?;
        put_embedded_parts(buf, FIELD_KVS, front, back);
    } else {
        put_embedded(buf, FIELD_KVS, &stored);
    }
    Ok(stored.len())
}

/// The number of bytes that `put_sorted_pair` appends.
pub(super) fn sorted_pair_len(
    view: View<'_>,
    request: &RangeRequest,
    modified: Revision,
) -> Result<usize, ReadError> {
    let len = if request.keys_only {
        without_value(request, &view.kv(modified)?)?.map(<[u8]>::len).iter().sum()
    } else {
        view.kv_len(modified)?
    };
    Ok(embedded_len(FIELD_KVS, len))
}

/// A stored pair without its value. As in etcd, the lease stays only if the sort looked at values.
fn without_value<'p>(request: &RangeRequest, stored: &'p [u8]) -> Result<[&'p [u8]; 2], StoreError> {
    let (field, _) = value_field(stored)?;
    let lease = if request.sort_target() == SortTarget::Value { &stored[field.end..] } else { &[] };
    Ok([&stored[..field.start], lease])
}

/// Appends a pair to a repeated field.
pub(super) fn put_pair<'v>(
    pairs: &mut Pairs<'v>,
    (request, field): (&RangeRequest, u32),
    meta: &KeyMeta<'v>,
    budget: &mut Budget,
    buf: &mut BytesMut,
) -> Result<(), ReadError> {
    if request.keys_only {
        budget.spend(meta.key.len())?;
        put_message(buf, field, &key_only(meta));
        return Ok(());
    }

    let stored = pairs.get(meta)?;
    budget.spend(stored.len())?;
    put_embedded(buf, field, &stored);
    Ok(())
}

/// The number of bytes that `put_pair` appends.
pub(super) fn pair_len(
    pairs: &mut Pairs<'_>,
    request: &RangeRequest,
    meta: &KeyMeta<'_>,
) -> Result<usize, ReadError> {
    let len = if request.keys_only { meta.key_only_len() } else { pairs.len_of(meta)? };
    Ok(embedded_len(FIELD_KVS, len))
}

/// A pair for a `keys_only` request. It comes from the index alone and, as in etcd 3.7, has no lease.
fn key_only(meta: &KeyMeta<'_>) -> mvccpb::KeyValue {
    mvccpb::KeyValue {
        key: Bytes::copy_from_slice(&meta.key),
        create_revision: meta.create_revision,
        mod_revision: meta.modified.main,
        version: meta.version,
        value: Bytes::new(),
        lease: 0,
    }
}

/// Encodes a chunk of a streamed range: pairs from `start` on, until there are `limit` of them or `buf` has reached
/// `bytes_max`. Returns the number of pairs and the key at which the next chunk begins, if there is one.
pub fn chunk(
    view: View<'_>,
    request: &RangeRequest,
    start: &[u8],
    revision: i64,
    limit: usize,
    bytes_max: usize,
    buf: &mut BytesMut,
) -> Result<(usize, Option<Bytes>), ReadError> {
    let mut budget = Budget::UNLIMITED;
    let (mut pairs, mut written) = (view.pairs(), 0);

    for meta in view.keys(bounds_from(request, start), revision)? {
        let meta = meta?;
        if written == limit || buf.len() >= bytes_max {
            return Ok((written, Some(Bytes::copy_from_slice(&meta.key))));
        }
        put_pair(&mut pairs, (request, FIELD_KVS), &meta, &mut budget, buf)?;
        written += 1;
    }
    Ok((written, None))
}

/// The number of keys in the request's interval from `start` on.
pub fn count_from(
    view: View<'_>,
    request: &RangeRequest,
    start: &[u8],
    revision: i64,
) -> Result<usize, ReadError> {
    let mut budget = Budget::UNLIMITED;
    count_all(view, bounds_from(request, start), revision, &mut budget)
}

/// The last message of a stream. Besides the pairs of its chunk it has the header, `more` and `count`, which no other
/// message has.
pub fn last_chunk(header: &ResponseHeader, kvs: &[u8], more: bool, count: usize) -> BytesMut {
    let mut message = BytesMut::with_capacity(kvs.len() + header.encoded_len() + 32);
    put_message(&mut message, FIELD_HEADER, header);
    message.extend_from_slice(kvs);
    put_tail(&mut message, more, count);
    message
}
