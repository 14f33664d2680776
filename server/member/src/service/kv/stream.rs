//! RangeStream: a range whose response is a series of messages.
//!
//! The size of a chunk is bounded before it is read, so the sender can first wait for its memory. A pair that exceeds
//! the usual bound is found by an attempt that yields nothing, and then gets a chunk of its own.

use std::sync::Arc;

use bytes::BytesMut;
use trilith_engine::Root;
use trilith_proto::etcdserverpb::{RangeRequest, ResponseHeader};
use trilith_rpc::blocking;
use trilith_rpc::pool::Pool;
use trilith_rpc::response::{Response, put_embedded};
use trilith_rpc::runtime::Runtime;
use trilith_rpc::status::{self, Status};
use trilith_state::apply::auth::permit;
use trilith_state::apply::range::{self, Cursor, ReadError, Stop, Totals};

use super::{RESPONSE_BYTES, check_range, header};
use crate::config::DEFAULT_MAX_REQUEST_BYTES;
use crate::core::Handle;

/// Field number in RangeStreamResponse.
const FIELD_RANGE_RESPONSE: u32 = 1;
/// The number of keys in the first chunk of a stream, as in etcd.
const FIRST_CHUNK_KEYS: usize = 10;
/// A chunk may have this much however short the budget is.
const CHUNK_BYTES_MIN: usize = 256 << 10;
/// Each step from the store to the connection copies the chunk, and then drops its source.
const COPIES: usize = 2;

/// A range whose response is streamed in chunks. All chunks come from the same root.
#[derive(Debug)]
pub struct RangeStream {
    runtime: &'static dyn Runtime,
    root: Root,
    request: RangeRequest,
    header: ResponseHeader,
    /// The size that the chunks aim at. They may have twice as much.
    chunk_bytes: usize,
    chunk_keys: usize,
    /// The pairs that the limit still allows. It caps the chunks only in key order.
    pairs_left: usize,
    /// The position of the next chunk. None after the last message.
    next: Option<Cursor>,
    /// The bound on the next chunk.
    bytes_max: usize,
    budget: Arc<Pool>,
}

/// Starts a range whose response is streamed in chunks.
pub async fn range_stream(handle: &Handle, request: RangeRequest) -> Result<RangeStream, Status> {
    check_range(&request)?;
    if range::has_explicit_sort(&request) {
        return Err(status::RANGE_STREAM_SORT);
    }
    if range::has_filters(&request) {
        return Err(status::RANGE_STREAM_FILTER);
    }

    if !request.serializable {
        handle.read_point().await?;
    }
    let root = handle.root();
    permit::range(&handle.guard(&root)?, &request)?;
    handle.metrics().ranges_done.inc();

    let limit = usize::try_from(request.limit).ok().filter(|limit| *limit > 0);
    // etcd follows a raised limit too. That would only cost memory, and most clients refuse more than 4 MiB.
    let chunk_bytes = handle.max_request_bytes().min(DEFAULT_MAX_REQUEST_BYTES);
    let budget = handle.pools().budget();
    Ok(RangeStream {
        runtime: handle.runtime(),
        header: header(handle, &root),
        chunk_bytes,
        chunk_keys: FIRST_CHUNK_KEYS,
        pairs_left: limit.filter(|_| range::sorted_order(&request).is_none()).unwrap_or(usize::MAX),
        next: Some(Cursor::within(Some(budget))),
        bytes_max: affordable_bytes(budget, chunk_bytes),
        budget: Arc::clone(budget),
        root,
        request,
    })
}

/// The size that a chunk may have now. Slow clients keep theirs for long, so they get small ones once memory is short.
fn affordable_bytes(budget: &Pool, chunk_bytes: usize) -> usize {
    (range::spare_bytes(budget) / COPIES).max(CHUNK_BYTES_MIN).min(2 * chunk_bytes)
}

impl RangeStream {
    /// Returns the next message, and the stream to continue with. There is no message after the last one.
    pub async fn next_chunk(mut self) -> Result<(Option<Response>, RangeStream), Status> {
        let mut chunk = None;
        while chunk.is_none() && self.memory_bytes().is_some() {
            (chunk, self) = self.attempt_chunk().await?;
        }
        Ok((chunk, self))
    }

    /// The most memory that the next attempt takes. None after the last message.
    pub fn memory_bytes(&self) -> Option<usize> {
        self.next.is_some().then(|| COPIES * self.bytes_max)
    }

    /// Like [`RangeStream::next_chunk`], but there is also no message if it needs more than
    /// [`RangeStream::memory_bytes`] has said. That then says enough.
    pub async fn attempt_chunk(mut self) -> Result<(Option<Response>, RangeStream), Status> {
        let Some(next) = self.next.take() else { return Ok((None, self)) };
        blocking::read(self.runtime, move || {
            trilith_failpoint::hit("beforeRangeStreamChunk");
            Ok((self.chunk(next)?, self))
        })
        .await
    }

    /// Encodes the message that begins at `cursor`, and records where the next one begins. As in etcd's Range, a sort
    /// target without an order sorts too.
    fn chunk(&mut self, mut cursor: Cursor) -> Result<Option<Response>, ReadError> {
        let view = self.root.view().scanning();
        let keys = self.chunk_keys.min(self.pairs_left);
        let mut kvs = BytesMut::with_capacity(RESPONSE_BYTES);
        let (pairs, stop) =
            cursor.put_fitting_pairs(view, &self.request, (keys, self.bytes_max), &mut kvs)?;
        self.pairs_left = self.pairs_left.checked_sub(pairs).expect("a stream stays within its limit");

        match stop {
            Stop::End(Totals { more, count }) => kvs = range::last_chunk(&self.header, &kvs, more, count),
            Stop::Before { next_bytes } => {
                assert!(pairs > 0 || next_bytes > self.bytes_max, "the next attempt makes progress");
                self.next = Some(cursor);
                self.bytes_max = affordable_bytes(&self.budget, self.chunk_bytes).max(next_bytes);
                if pairs == 0 {
                    return Ok(None);
                }
                self.chunk_keys = self.next_chunk_keys(keys, pairs, kvs.len());
            }
        }
        let encode = |buf: &mut BytesMut| put_embedded(buf, FIELD_RANGE_RESPONSE, &kvs);
        Ok(Some(Response::build(kvs.len() + RESPONSE_BYTES, encode)))
    }

    /// The number of keys in the next chunk, given that `pairs` of `keys` have fitted in `bytes`. Adapts as in etcd.
    fn next_chunk_keys(&self, keys: usize, pairs: usize, bytes: usize) -> usize {
        if pairs < keys {
            (keys / 2).max(1)
        } else if bytes < self.chunk_bytes / 2 {
            keys.saturating_mul(2)
        } else {
            self.chunk_keys
        }
    }
}
