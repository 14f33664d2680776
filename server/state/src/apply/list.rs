//! Responses that are too large to be held in memory: the length is computed first, then the message is encoded in
//! chunks.
//!
//! gRPC sends the length of a message before its first byte. The index has the lengths of all pairs, so the history is
//! read once, on the same root. Together the chunks are exactly the bytes of the response in one piece. Memory holds
//! a few chunks at a time, and for a sorted range one batch of pairs. If a chunk meets a damaged page, the response
//! ends with an error.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use prost::encoding::{WireType, encode_key, encode_varint};
use trilith_engine::{Root, StoreError};
use trilith_proto::etcdserverpb::{RangeRequest, ResponseHeader};
use trilith_rpc::reply::{
    self, Body, FRAME_HEADER_BYTES, Parts, RangeSize, Reply, embedded_len, put_message,
};
use trilith_rpc::status::Status;

use super::range::sorted::Sorted;
use super::range::{self, Budget, FIELD_HEADER, FIELD_KVS, ReadError};

/// A chunk ends at about this length, or with a single large pair beyond it. The transport copies one above 64 KiB.
const CHUNK_BYTES: usize = 56 << 10;
/// Chunks are read in batches of this size, since each batch crosses between threads.
const BATCH_BYTES: usize = 384 << 10;
/// Bytes reserved for a response that may hold a pair.
const REPLY_BYTES: usize = 4 << 10;

/// Reads a range: in one piece if the response is small enough, otherwise in chunks. Blocks for as long as reading
/// takes.
pub fn answer(root: Root, request: RangeRequest, header: ResponseHeader) -> Result<Body, ReadError> {
    // Measuring a sorted range sorts it, so a small one is cheaper to attempt.
    if range::sorted_order(&request).is_some() {
        let whole = Reply::try_build(REPLY_BYTES, |buf| {
            range::range(root.view().scanning(), &request, header, &mut { Budget::UNCHUNKED }, buf)
        });
        match whole {
            Err(ReadError::OverBudget) => {}
            done => return done.map(Body::Whole),
        }
    }

    let (outline, size) = Outline::of_range(root, request, header)?;
    let mut list = outline.into_list(size)?;
    if list.outline.len > Budget::UNCHUNKED.left() as u64 {
        return Ok(Body::Parts(Box::new(list)));
    }
    Ok(Body::Whole(Reply(list.chunk(list.unsent as usize)?)))
}

/// A message whose pairs are measured, but not read yet.
#[derive(Debug, Default)]
pub(super) struct Outline {
    pieces: VecDeque<Piece>,
    len: u64,
}

#[derive(Debug)]
enum Piece {
    Encoded(BytesMut),
    Pairs(Box<PairRun>),
}

/// The pairs of a range, as a repeated field.
#[derive(Debug)]
struct PairRun {
    root: Root,
    request: RangeRequest,
    field: u32,
    /// The pairs that are not encoded yet.
    left: usize,
    /// In key order, the next pair is at or after this key.
    next_key: Bytes,
    /// Created when the run's turn comes, since a transaction may sort many ranges.
    sorted: Option<Sorted>,
}

/// The result of the first read of a range.
#[derive(Debug)]
struct Measured {
    size: RangeSize,
    /// Total length of the pairs' fields.
    len: u64,
    more: bool,
}

impl Outline {
    /// The outline of a RangeResponse.
    pub(super) fn of_range(
        root: Root,
        request: RangeRequest,
        header: ResponseHeader,
    ) -> Result<(Outline, RangeSize), ReadError> {
        let mut outline = Outline::default();
        outline.put(|buf| put_message(buf, FIELD_HEADER, &header));
        let Measured { size, more, .. } = outline.put_measured(root, request, FIELD_KVS)?;
        outline.put(|buf| range::put_tail(buf, more, size.count));
        Ok((outline, size))
    }

    /// Appends fields that are encoded at once.
    pub(super) fn put(&mut self, encode: impl FnOnce(&mut BytesMut)) {
        let mut buf = BytesMut::new();
        encode(&mut buf);
        self.len += buf.len() as u64;
        self.pieces.push_back(Piece::Encoded(buf));
    }

    /// Appends the pairs of a range as a repeated field.
    pub(super) fn put_pairs(
        &mut self,
        root: Root,
        request: RangeRequest,
        field: u32,
    ) -> Result<(), ReadError> {
        self.put_measured(root, request, field).map(drop)
    }

    fn put_measured(&mut self, root: Root, request: RangeRequest, field: u32) -> Result<Measured, ReadError> {
        assert!(field < 16, "pairs are measured with a field key of one byte");
        let measured = measure(&root, &request)?;
        self.len += measured.len;
        let (left, next_key) = (measured.size.pairs, request.key.clone());
        if left > 0 {
            let run = PairRun { root, request, field, left, next_key, sorted: None };
            self.pieces.push_back(Piece::Pairs(Box::new(run)));
        }
        Ok(measured)
    }

    /// Appends another message as a field. Fails once the message is too long to be sent.
    pub(super) fn embed(&mut self, field: u32, message: Outline) -> Result<(), Status> {
        self.put(|buf| {
            encode_key(field, WireType::LengthDelimited, buf);
            encode_varint(message.len, buf);
        });
        self.append(message);
        reply::check_len(self.len).map(drop)
    }

    /// Appends the fields of another outline.
    pub(super) fn append(&mut self, mut fields: Outline) {
        self.len += fields.len;
        self.pieces.append(&mut fields.pieces);
    }

    /// Turns the outline into a response. Fails if it is too long to be sent.
    pub(super) fn into_body(self, size: RangeSize) -> Result<Body, ReadError> {
        Ok(Body::Parts(Box::new(self.into_list(size)?)))
    }

    fn into_list(mut self, size: RangeSize) -> Result<List, ReadError> {
        let mut frame_header = BytesMut::new();
        reply::put_frame_header(&mut frame_header, self.len)?;
        self.pieces.push_front(Piece::Encoded(frame_header));
        let unsent = self.len + FRAME_HEADER_BYTES as u64;
        Ok(List { outline: self, size, unsent })
    }
}

/// Computes the length of the pairs of a range. In key order, that reads only the index.
fn measure(root: &Root, request: &RangeRequest) -> Result<Measured, ReadError> {
    let (view, mut budget) = (root.view().scanning(), Budget::UNLIMITED);
    let (mut pairs, mut len) = (0, 0);

    let (more, count) = if request.count_only {
        (false, range::count_from(view, request, &request.key, request.revision)?)
    } else if range::sorted_order(request).is_some() {
        let mut sorted = Sorted::new(view, request, &mut budget)?;
        while let Some(modified) = sorted.next(view, request, &mut budget)? {
            pairs += 1;
            len += range::sorted_pair_len(view, request, modified)? as u64;
        }
        (sorted.more, sorted.count)
    } else {
        let mut stored = view.pairs();
        range::in_key_order(view, request, &mut budget, &mut |meta, _| {
            pairs += 1;
            len += range::pair_len(&mut stored, request, meta)? as u64;
            Ok(())
        })?
    };
    Ok(Measured { size: RangeSize { pairs, count }, len, more })
}

impl PairRun {
    /// Encodes pairs until the chunk has `chunk_bytes` or none is left.
    fn fill(&mut self, buf: &mut BytesMut, chunk_bytes: usize) -> Result<(), ReadError> {
        let (view, request, mut budget) = (self.root.view().scanning(), &self.request, Budget::UNLIMITED);
        if range::sorted_order(request).is_some() {
            let sorted = match &mut self.sorted {
                Some(sorted) => sorted,
                unsorted => unsorted.insert(Sorted::new(view, request, &mut budget)?),
            };
            while self.left > 0 && buf.len() < chunk_bytes {
                let modified = sorted.next(view, request, &mut budget)?.ok_or_else(length_mismatch)?;
                range::put_sorted_pair(view, request, modified, buf)?;
                self.left -= 1;
            }
            return Ok(());
        }

        let mut pairs = view.pairs();
        for meta in view.keys(range::bounds_from(request, &self.next_key), request.revision)? {
            let meta = meta?;
            if !range::passes_filters(request, &meta) {
                continue;
            }
            // A pair that does not fit would make the buffer grow, and so copy it.
            let fits =
                meta.pair_len().is_none_or(|len| embedded_len(self.field, len) <= buf.capacity() - buf.len());
            if buf.len() >= chunk_bytes || !fits && !request.keys_only && buf.len() >= chunk_bytes / 2 {
                self.next_key = Bytes::copy_from_slice(&meta.key);
                return Ok(());
            }
            range::put_pair(&mut pairs, (request, self.field), &meta, &mut budget, buf)?;
            self.left -= 1;
            if self.left == 0 {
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

/// A response that is being encoded in chunks.
#[derive(Debug)]
struct List {
    /// The pieces that are not encoded yet, and the length of the whole message.
    outline: Outline,
    size: RangeSize,
    /// The bytes of the frame that have not been returned.
    unsent: u64,
}

impl List {
    fn chunk(&mut self, chunk_bytes: usize) -> Result<Bytes, ReadError> {
        let mut buf = BytesMut::with_capacity((chunk_bytes + REPLY_BYTES).min(self.unsent as usize));
        let pieces = &mut self.outline.pieces;
        while let Some(piece) = pieces.front_mut() {
            match piece {
                Piece::Encoded(bytes) => buf.extend_from_slice(bytes),
                Piece::Pairs(_) if buf.len() >= chunk_bytes => break,
                Piece::Pairs(run) => {
                    run.fill(&mut buf, chunk_bytes)?;
                    if run.left > 0 {
                        break;
                    }
                }
            }
            pieces.pop_front();
        }

        // The client was promised a length, so the last piece must end exactly there.
        let unsent = self.unsent.checked_sub(buf.len() as u64);
        self.unsent =
            unsent.filter(|unsent| (*unsent == 0) == pieces.is_empty()).ok_or_else(length_mismatch)?;
        Ok(buf.freeze())
    }
}

impl Parts for List {
    fn message_len(&self) -> u64 {
        self.outline.len
    }

    fn range_size(&self) -> RangeSize {
        self.size
    }

    fn batch_bytes(&self) -> usize {
        BATCH_BYTES
    }

    fn next(&mut self) -> Option<Result<Bytes, Status>> {
        if self.outline.pieces.is_empty() {
            return None;
        }
        Some(self.chunk(CHUNK_BYTES).inspect_err(|_| self.outline.pieces.clear()).map_err(Status::from))
    }
}
