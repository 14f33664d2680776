//! Range responses that are too large to be held in memory: the length is computed first, then the message is encoded
//! in chunks.
//!
//! gRPC sends the length of a message before its first byte, so the range is read twice on the same root: once for the
//! lengths, once for the bytes. Together the chunks are exactly the bytes that [`range::range`] would produce. Memory
//! holds one chunk at a time, and for a sorted response also some 32 bytes per key. If the second read finds a damaged
//! page, the response ends with an error.

use bytes::{Bytes, BytesMut};
use trilith_engine::{Root, StoreError};
use trilith_proto::etcdserverpb::{RangeRequest, ResponseHeader};

use super::range::{self, Budget, FIELD_HEADER, ReadError, SortedPair};
use crate::reply::{self, Body, FRAME_HEADER_BYTES, Parts, RangeSize, Reply, put_message};
use crate::status::Status;

/// A chunk ends with the pair that makes it at least this long.
const CHUNK_BYTES: usize = 256 << 10;
/// Bytes reserved for a response that may hold a pair.
const REPLY_BYTES: usize = 4 << 10;

/// Answers a range: in one piece if that is small enough, otherwise in chunks. Blocks for as long as reading takes.
pub fn answer(root: Root, request: RangeRequest, header: ResponseHeader) -> Result<Body, ReadError> {
    let mut budget = if request.count_only { Budget::UNLIMITED } else { Budget::UNCHUNKED };
    let whole = Reply::try_build(REPLY_BYTES, |buf| {
        range::range(root.view().scanning(), &request, header, &mut budget, buf)
    });
    match whole {
        Err(ReadError::OverBudget) => {}
        done => return done.map(Body::Whole),
    }
    Ok(Body::Parts(Box::new(List::new(root, request, header)?)))
}

/// What the first read finds out.
#[derive(Debug)]
struct Plan {
    pairs: usize,
    /// Total length of the `kvs` fields.
    pairs_len: usize,
    more: bool,
    count: usize,
    /// The pairs in the order of the response, if that is not key order.
    sorted: Option<Vec<SortedPair>>,
}

impl Plan {
    fn new(root: &Root, request: &RangeRequest) -> Result<Plan, ReadError> {
        let (view, mut budget) = (root.view().scanning(), Budget::UNLIMITED);
        let (mut pairs, mut pairs_len) = (0, 0);
        if let Some(order) = range::sorted_order(request) {
            let (found, more, count) = range::sorted(view, request, order, &mut budget)?;
            for pair in &found {
                pairs_len += range::sorted_pair_len(view, request, pair)?;
            }
            return Ok(Plan { pairs: found.len(), pairs_len, more, count, sorted: Some(found) });
        }
        let mut stored = view.pairs();
        let (more, count) = range::in_key_order(view, request, &mut budget, &mut |meta, _| {
            pairs += 1;
            pairs_len += range::pair_len(&mut stored, request, meta)?;
            Ok(())
        })?;
        Ok(Plan { pairs, pairs_len, more, count, sorted: None })
    }
}

/// The progress of the second read.
#[derive(Debug)]
enum Position {
    Begin,
    /// The number of pairs already encoded. In key order, the next pair is at or after this key.
    Pairs(usize, Bytes),
    End,
}

/// The response to a range, encoded in chunks.
#[derive(Debug)]
struct List {
    root: Root,
    request: RangeRequest,
    header: ResponseHeader,
    plan: Plan,
    /// Length of the whole gRPC frame in bytes.
    len: u64,
    sent: u64,
    position: Position,
}

impl List {
    fn new(root: Root, request: RangeRequest, header: ResponseHeader) -> Result<List, ReadError> {
        let plan = Plan::new(&root, &request)?;
        let mut ends = BytesMut::new();
        put_message(&mut ends, FIELD_HEADER, &header);
        range::put_tail(&mut ends, plan.more, plan.count);
        let message_len = (ends.len() + plan.pairs_len) as u64;
        reply::check_len(message_len)?;
        let len = message_len + FRAME_HEADER_BYTES as u64;
        Ok(List { root, request, header, plan, len, sent: 0, position: Position::Begin })
    }

    fn chunk(&mut self) -> Result<Bytes, ReadError> {
        let mut buf = BytesMut::with_capacity(CHUNK_BYTES + REPLY_BYTES);
        let (mut done, mut key) = match std::mem::replace(&mut self.position, Position::End) {
            Position::Begin => {
                reply::put_frame_header(&mut buf, self.len - FRAME_HEADER_BYTES as u64)?;
                put_message(&mut buf, FIELD_HEADER, &self.header);
                (0, self.request.key.clone())
            }
            Position::Pairs(done, key) => (done, key),
            Position::End => return Err(length_mismatch()),
        };
        self.put_pairs(&mut buf, &mut done, &mut key)?;
        if done < self.plan.pairs {
            self.position = Position::Pairs(done, key);
        } else {
            range::put_tail(&mut buf, self.plan.more, self.plan.count);
        }
        self.sent += buf.len() as u64;
        let ends = matches!(self.position, Position::End);
        if self.sent > self.len || (ends && self.sent != self.len) {
            return Err(length_mismatch());
        }
        Ok(buf.freeze())
    }

    /// Encodes pairs until the chunk is full. Afterwards `key` is the position at which the next chunk begins.
    fn put_pairs(&self, buf: &mut BytesMut, done: &mut usize, key: &mut Bytes) -> Result<(), ReadError> {
        let (view, request, plan) = (self.root.view().scanning(), &self.request, &self.plan);
        if let Some(sorted) = &plan.sorted {
            for found in &sorted[*done..] {
                if buf.len() >= CHUNK_BYTES {
                    break;
                }
                range::put_sorted_pair(view, request, found, buf)?;
                *done += 1;
            }
            return Ok(());
        }
        if *done == plan.pairs {
            return Ok(());
        }
        let (mut pairs, mut budget) = (view.pairs(), Budget::UNLIMITED);
        for meta in view.keys(range::bounds_from(request, key), request.revision)? {
            let meta = meta?;
            if !range::passes_filters(request, &meta) {
                continue;
            }
            if buf.len() >= CHUNK_BYTES {
                *key = Bytes::copy_from_slice(&meta.key);
                return Ok(());
            }
            range::put_pair(&mut pairs, request, &meta, &mut budget, buf)?;
            *done += 1;
            if *done == plan.pairs {
                return Ok(());
            }
        }
        Err(length_mismatch())
    }
}

/// A root never changes, so both reads should find the same. This is an error and not an assertion, because the bytes
/// come from a file that may be damaged.
fn length_mismatch() -> ReadError {
    StoreError::Inconsistent("two reads of the same range returned different lengths".into()).into()
}

impl Parts for List {
    fn message_len(&self) -> u64 {
        self.len - FRAME_HEADER_BYTES as u64
    }

    fn range_size(&self) -> RangeSize {
        RangeSize { pairs: self.plan.pairs, count: self.plan.count }
    }

    fn next(&mut self) -> Option<Result<Bytes, Status>> {
        if matches!(self.position, Position::End) {
            return None;
        }
        let chunk = self.chunk().map_err(Status::from);
        if chunk.is_err() {
            self.position = Position::End;
        }
        Some(chunk)
    }
}
