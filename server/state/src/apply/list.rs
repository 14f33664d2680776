//! Responds to a range that exceeds the budget of a thread that drives connections.
//!
//! The range is measured first. The index has the lengths of all pairs, so the history is read only once, on the same
//! root. A response above 1 MiB is then [`chunked`](super::chunked). Memory holds a few chunks at a time, and for a
//! sorted range one batch of pairs.

use std::sync::Arc;

use trilith_engine::Root;
use trilith_proto::etcdserverpb::{RangeRequest, ResponseHeader};
use trilith_rpc::pool::Pool;
use trilith_rpc::response::{Body, RangeSize, Response, put_message};

use super::chunked::{Chunk, Extent, Outline, Source};
use super::range::{Budget, Cursor, FIELD_HEADER, FIELD_KVS, ReadError, Totals};

/// Bytes reserved for a pair whose length is not known.
const PAIR_BYTES: usize = 4 << 10;

/// The former name of [`respond`].
pub use respond as answer;

/// Reads a range: in one piece if the response is small enough, otherwise in chunks. Blocks for as long as reading
/// takes.
pub fn respond(root: Root, request: RangeRequest, header: ResponseHeader) -> Result<Body, ReadError> {
    respond_within(root, request, header, None)
}

/// Like [`respond`], and charges a sort to `memory`.
pub fn respond_within(
    root: Root,
    request: RangeRequest,
    header: ResponseHeader,
    memory: Option<&Arc<Pool>>,
) -> Result<Body, ReadError> {
    let (outline, size) = outline(root, request, header, memory)?;
    if outline.unsent() > Budget::UNCHUNKED.left() as u64 {
        return Ok(outline.into_body(size)?);
    }
    Ok(Response(outline.framed()?.next_chunk(usize::MAX, StoredPairs::fill)?).into())
}

/// Measures a RangeResponse.
pub(super) fn outline(
    root: Root,
    request: RangeRequest,
    header: ResponseHeader,
    memory: Option<&Arc<Pool>>,
) -> Result<(Outline<StoredPairs>, RangeSize), ReadError> {
    let mut outline = Outline::new(|buf| put_message(buf, FIELD_HEADER, &header));
    let (pairs, totals) = put_pairs(&mut outline, root, request, FIELD_KVS, memory)?;
    outline.put(|buf| totals.put(buf));
    Ok((outline, RangeSize { pairs, count: totals.count }))
}

/// Measures the pairs of a range, and appends them as a repeated field. Only a sort by value reads values for that.
/// Returns their number and the range's totals.
pub(super) fn put_pairs(
    outline: &mut Outline<StoredPairs>,
    root: Root,
    request: RangeRequest,
    field: u32,
    memory: Option<&Arc<Pool>>,
) -> Result<(usize, Totals), ReadError> {
    let (mut extent, mut cursor) = (Extent::default(), Cursor::within(memory));
    let totals = cursor.scan(root.view().scanning(), &request, &mut { Budget::UNLIMITED }, |pair, _| {
        pair.field_len(&request, field).map(|len| extent.count(len))
    })?;

    let cursor = cursor.rewound(extent.items, totals);
    outline.put_stored(StoredPairs { root, request, field, cursor }, extent);
    Ok((extent.items, totals))
}

/// The pairs of a range that are not encoded yet.
#[derive(Debug)]
pub(super) struct StoredPairs {
    root: Root,
    request: RangeRequest,
    field: u32,
    cursor: Cursor,
}

impl Source for StoredPairs {
    fn fill(&mut self, chunk: &mut Chunk<'_>) -> Result<bool, ReadError> {
        let (view, request) = (self.root.view().scanning(), &self.request);
        let end = self.cursor.advance(view, request, &mut { Budget::UNLIMITED }, |pair, budget| {
            let len = pair.indexed_len(request, self.field).unwrap_or(PAIR_BYTES);
            chunk.put(len, |buf| pair.put(request, self.field, budget, buf))
        })?;
        Ok(end.is_none())
    }
}
