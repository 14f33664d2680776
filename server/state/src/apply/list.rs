//! Responds to a range that exceeds the budget of a thread that drives connections.
//!
//! The range is measured first. The index has the lengths of all pairs, so the history is read only once, on the same
//! root. A response above 1 MiB, or beyond the spare memory, is then [`chunked`](super::chunked). Memory holds a few
//! chunks at a time, and for a sorted range one batch of pairs.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use trilith_engine::{Revision, Root};
use trilith_proto::etcdserverpb::range_request::SortTarget;
use trilith_proto::etcdserverpb::{RangeRequest, ResponseHeader};
use trilith_rpc::pool::Pool;
use trilith_rpc::response::{Body, RangeSize, Response, put_message};

use super::chunked::{Chunk, Extent, Outline, Source};
use super::range::{Budget, Cursor, FIELD_HEADER, FIELD_KVS, Pair, ReadError, Totals, spare_bytes};

/// Bytes reserved for a pair whose length is not known.
const PAIR_BYTES: usize = 4 << 10;
/// A response up to this size is built in one piece even without spare memory: its call takes as much.
const SMALL_RESPONSE_BYTES: usize = 4 << 10;

/// The former name of [`respond`].
pub use respond as answer;

/// Reads a range: in one piece if the response is small enough, otherwise in chunks. Blocks for as long as reading
/// takes.
pub fn respond(root: Root, request: RangeRequest, header: ResponseHeader) -> Result<Body, ReadError> {
    respond_within(root, request, header, None)
}

/// Like [`respond`], and charges what the read holds to `memory`.
pub fn respond_within(
    root: Root,
    request: RangeRequest,
    header: ResponseHeader,
    memory: Option<&Arc<Pool>>,
) -> Result<Body, ReadError> {
    let whole_bytes_max = || {
        memory
            .map_or(usize::MAX, |memory| spare_bytes(memory))
            .clamp(SMALL_RESPONSE_BYTES, Budget::UNCHUNKED.left())
    };
    let mut reservation = memory.map(|memory| memory.charge(0));
    let mut charge = |bytes| reservation.iter_mut().for_each(|reservation| reservation.resize(bytes));

    // Finding a key costs more than encoding it. So keys are encoded as they are measured, until they are too many.
    let mut keys = (request.keys_only && request.sort_target() == SortTarget::Key).then(BytesMut::new);
    let (pairs, extent, totals) =
        measure(Version { root, before: None }, request, FIELD_KVS, memory, |pair, request| {
            if let Some(buf) = &mut keys {
                pair.put(request, FIELD_KVS, &mut { Budget::UNLIMITED }, buf)?;
                keys.take_if(|buf| buf.len() > whole_bytes_max());
                charge(keys.as_ref().map_or(0, BytesMut::capacity));
            }
            Ok(())
        })?;

    let mut outline = Outline::new(|buf| put_message(buf, FIELD_HEADER, &header));
    let is_whole = keys.is_some() || extent.bytes <= whole_bytes_max() as u64;
    match keys {
        Some(keys) => outline.put(|buf| *buf = keys),
        None => outline.put_stored(pairs, extent),
    }
    outline.put(|buf| totals.put(buf));
    if !is_whole {
        return Ok(outline.into_body(RangeSize { pairs: extent.items, count: totals.count })?);
    }
    charge(outline.unsent() as usize);
    Ok(Response(outline.framed()?.next_chunk(usize::MAX, StoredPairs::fill)?).into())
}

/// Measures the pairs that a range had before a change, and appends them as a repeated field. Returns their number and
/// the range's totals.
pub(super) fn put_pairs(
    outline: &mut Outline<StoredPairs>,
    root: &Root,
    before: Revision,
    request: RangeRequest,
    field: u32,
    memory: Option<&Arc<Pool>>,
) -> Result<(usize, Totals), ReadError> {
    let version = Version { root: root.clone(), before: Some(before) };
    let (pairs, extent, totals) = measure(version, request, field, memory, |_, _| Ok(()))?;
    outline.put_stored(pairs, extent);
    Ok((extent.items, totals))
}

/// Measures the pairs of a range, and hands them to `each`. Only a sort by value reads values for that.
fn measure(
    version: Version,
    request: RangeRequest,
    field: u32,
    memory: Option<&Arc<Pool>>,
    mut each: impl FnMut(Pair<'_, '_>, &RangeRequest) -> Result<(), ReadError>,
) -> Result<(StoredPairs, Extent, Totals), ReadError> {
    let root = version.root();
    let mut pair_bytes_max = 0;
    let (mut extent, mut cursor) = (Extent::default(), Cursor::within(memory));
    let totals =
        cursor.scan(root.view().scanning(), &request, &mut { Budget::UNLIMITED }, |mut pair, _| {
            let bytes = pair.field_len(&request, field)?;
            extent.count(bytes);
            pair_bytes_max = pair_bytes_max.max(bytes);
            each(pair, &request)
        })?;

    let cursor = cursor.rewound(extent.items, totals);
    // Slices would keep the whole request, such as a transaction's values, for as long as the client takes to read.
    let request = RangeRequest {
        key: Bytes::copy_from_slice(&request.key),
        range_end: Bytes::copy_from_slice(&request.range_end),
        ..request
    };
    Ok((StoredPairs { version, request, field, cursor, pair_bytes_max }, extent, totals))
}

/// The state of the store that a range reads. The operations of a transaction share one root, since a root of its own
/// would double the memory of each.
#[derive(Debug)]
struct Version {
    root: Root,
    /// The first change that the range does not see.
    before: Option<Revision>,
}

impl Version {
    fn root(&self) -> Root {
        self.before.map_or_else(|| self.root.clone(), |change| self.root.before(change))
    }
}

/// The pairs of a range that are not encoded yet.
#[derive(Debug)]
pub(super) struct StoredPairs {
    version: Version,
    request: RangeRequest,
    field: u32,
    cursor: Cursor,
    pair_bytes_max: usize,
}

impl Source for StoredPairs {
    fn fill(&mut self, chunk: &mut Chunk<'_>) -> Result<bool, ReadError> {
        let root = self.version.root();
        let view = root.view().scanning();
        let request = &self.request;
        let end = self.cursor.advance(view, request, &mut { Budget::UNLIMITED }, |pair, budget| {
            let len = pair.indexed_len(request, self.field).unwrap_or(PAIR_BYTES);
            chunk.put(len, |buf| pair.put(request, self.field, budget, buf))
        })?;
        Ok(end.is_none())
    }

    fn item_bytes_max(&self) -> usize {
        self.pair_bytes_max
    }

    fn heap_bytes(&self) -> usize {
        self.request.key.len() + self.request.range_end.len()
    }
}
