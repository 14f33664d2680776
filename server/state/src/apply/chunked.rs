//! Encodes a response that is too large for memory in chunks, at the rate at which the client reads it.
//!
//! gRPC sends the length of a message before its first byte. So the *items* of a large repeated field are read twice:
//! the pairs of a range, the keys of a lease, or the events of a watcher.
//!
//! 1. The first read measures their [`Extent`]. An [`Outline`] joins it with the small fields, which gives the length.
//! 2. The second read puts them into one [`Chunk`] after another. Between chunks, only its position is kept.
//!
//! Together the chunks are exactly the bytes of the response in one piece. If the second read does not find the
//! measured extent, or meets a damaged page, the response ends with an error before its last byte.

use std::collections::VecDeque;
use std::fmt::Debug;

use bytes::{Bytes, BytesMut};
use prost::encoding::{WireType, encode_key, encode_varint};
use trilith_engine::StoreError;
use trilith_rpc::response::{Body, Parts, RangeSize, check_len, put_frame_header};
use trilith_rpc::status::Status;

use super::range::ReadError;

/// The size of a chunk of a unary response. The transport copies one above 64 KiB.
const CHUNK_BYTES: usize = 60 << 10;
/// Chunks are read in batches of this size, since each batch crosses between threads.
const BATCH_BYTES: usize = 384 << 10;
/// The spare capacity and the reference count of a few encoded fields.
const ENCODED_OVERHEAD_BYTES: usize = 48;
/// Adjacent encoded fields are joined up to this size. Each operation of a transaction has four of a few bytes.
const JOINED_BYTES_MAX: usize = 256;

/// The size of a repeated field.
#[derive(Debug, Clone, Copy, Default)]
pub struct Extent {
    /// The number of its items.
    pub items: usize,
    /// Their encoded length, with their field keys.
    pub bytes: u64,
}

impl Extent {
    /// Counts an item of this encoded length.
    pub fn count(&mut self, bytes: usize) {
        self.items += 1;
        self.bytes += bytes as u64;
    }
}

/// A message whose items are measured, but still in the store. An `S` is the position of the next item of a field.
#[derive(Debug, Clone)]
pub struct Outline<S> {
    pieces: VecDeque<Piece<S>>,
    unsent: u64,
}

#[derive(Debug, Clone)]
enum Piece<S> {
    Encoded(Bytes),
    /// `offset` bytes of the item at `source` were sent.
    Stored {
        source: Box<S>,
        unsent: Extent,
        offset: usize,
    },
}

impl<S> Outline<S> {
    /// Begins a message with fields that are encoded at once.
    pub fn new(encode: impl FnOnce(&mut BytesMut)) -> Outline<S> {
        let mut outline = Outline { pieces: VecDeque::new(), unsent: 0 };
        outline.put(encode);
        outline
    }

    /// The bytes that no chunk has taken yet.
    pub fn unsent(&self) -> u64 {
        self.unsent
    }

    /// Appends fields that are encoded at once.
    pub(super) fn put(&mut self, encode: impl FnOnce(&mut BytesMut)) {
        let mut buf = BytesMut::new();
        encode(&mut buf);
        self.unsent += buf.len() as u64;
        self.pieces.push_back(Piece::Encoded(buf.freeze()));
    }

    /// Appends a measured field, whose items begin at `source`.
    pub fn put_stored(&mut self, source: S, extent: Extent) {
        if extent.items > 0 {
            self.unsent += extent.bytes;
            self.pieces.push_back(Piece::Stored { source: Box::new(source), unsent: extent, offset: 0 });
        }
    }

    /// Appends the fields of another outline. Fails once the message is too long to be sent.
    pub(super) fn append(&mut self, mut fields: Outline<S>) -> Result<(), Status> {
        self.unsent += fields.unsent;
        if let Some(Piece::Encoded(last)) = self.pieces.back_mut()
            && let Some(Piece::Encoded(first)) = fields.pieces.front()
            && last.len() + first.len() <= JOINED_BYTES_MAX
        {
            *last = [&last[..], &first[..]].concat().into();
            fields.pieces.pop_front();
        }

        self.pieces.append(&mut fields.pieces);
        check_len(self.unsent).map(drop)
    }

    /// Turns the message into a field of another one. Fails if that is too long to be sent.
    pub(super) fn embedded(self, field: u32) -> Result<Outline<S>, Status> {
        let mut outer = Outline::new(|buf| {
            encode_key(field, WireType::LengthDelimited, buf);
            encode_varint(self.unsent, buf);
        });
        outer.append(self)?;
        Ok(outer)
    }

    /// Prepends the frame header, which announces the length. Fails if the message is too long to be sent.
    pub fn framed(mut self) -> Result<Outline<S>, Status> {
        let mut header = BytesMut::new();
        put_frame_header(&mut header, self.unsent)?;
        self.unsent += header.len() as u64;
        self.pieces.push_front(Piece::Encoded(header.freeze()));
        Ok(self)
    }

    /// Encodes the next chunk, of up to `size` bytes. After an error, the outline must not be used again.
    ///
    /// `fill` moves items from a source into the chunk. It returns false if it has reached the source's end.
    pub fn next_chunk<E: From<StoreError>>(
        &mut self,
        size: usize,
        mut fill: impl FnMut(&mut S, &mut Chunk<'_>) -> Result<bool, E>,
    ) -> Result<Bytes, E> {
        let mut buf = BytesMut::with_capacity(size.min(self.unsent as usize));
        while let Some(piece) = self.pieces.front_mut() {
            let is_complete = match piece {
                Piece::Encoded(bytes) => {
                    // A chunk that a large item has overfilled also takes the small fields after it.
                    let room = size.checked_sub(buf.len()).unwrap_or(usize::MAX);
                    buf.extend_from_slice(&bytes.split_to(room.min(bytes.len())));
                    bytes.is_empty()
                }
                Piece::Stored { .. } if buf.len() >= size => false,
                Piece::Stored { source, unsent, offset } => {
                    let has_more = fill(source, &mut Chunk { buf: &mut buf, size, unsent, offset })?;
                    if unsent.items > 0 && !has_more {
                        return Err(length_mismatch().into());
                    }
                    unsent.items == 0
                }
            };
            if !is_complete {
                break;
            }
            self.pieces.pop_front();
        }

        self.unsent -= buf.len() as u64;
        Ok(buf.freeze())
    }
}

/// The chunk that a source is filling.
#[derive(Debug)]
pub struct Chunk<'c> {
    buf: &'c mut BytesMut,
    size: usize,
    unsent: &'c mut Extent,
    offset: &'c mut usize,
}

impl Chunk<'_> {
    /// Appends a whole item of about `len` bytes, so that it is read only once. Returns false if it is left for the
    /// next chunk.
    pub fn put<E: From<StoreError>>(
        &mut self,
        len: usize,
        encode: impl FnOnce(&mut BytesMut) -> Result<(), E>,
    ) -> Result<bool, E> {
        // An item that does not fit makes the buffer grow, and so copies it. Only a large item may do that.
        let start = self.buf.len();
        if start + len > self.size && start > self.size / 2 {
            return Ok(false);
        }

        encode(self.buf)?;
        self.subtract(1, self.buf.len() - start)?;
        Ok(true)
    }

    /// Appends as much of an item as fits, so that the chunk never exceeds its size. `encode` passes all the item's
    /// bytes to its argument. Returns whether the next item is due: if not, the next chunk needs this one again.
    pub fn put_part(&mut self, encode: impl FnOnce(&mut dyn FnMut(&[u8]))) -> Result<bool, StoreError> {
        let (start, mut len) = (self.buf.len(), 0);
        encode(&mut |bytes| {
            let unsent = &bytes[self.offset.saturating_sub(len).min(bytes.len())..];
            self.buf.extend_from_slice(&unsent[..unsent.len().min(self.size - self.buf.len())]);
            len += bytes.len();
        });

        let taken = self.buf.len() - start;
        let is_complete = *self.offset + taken >= len;
        *self.offset = if is_complete { 0 } else { *self.offset + taken };
        self.subtract(is_complete.into(), taken)?;
        Ok(is_complete && self.unsent.items > 0)
    }

    /// The client was promised a length, so the last item must end exactly there.
    #[inline]
    fn subtract(&mut self, items: usize, bytes: usize) -> Result<(), StoreError> {
        let unsent = self.unsent.items.checked_sub(items).zip(self.unsent.bytes.checked_sub(bytes as u64));
        let unsent = unsent.filter(|(items, bytes)| (*items == 0) == (*bytes == 0));
        (self.unsent.items, self.unsent.bytes) = unsent.ok_or_else(length_mismatch)?;
        Ok(())
    }
}

/// History never changes, so both reads should find the same. This is an error and not an assertion, because the bytes
/// come from a file that may be damaged.
fn length_mismatch() -> StoreError {
    StoreError::Inconsistent("two reads of the same range returned different lengths".into())
}

/// Items of a unary response, with the root that holds them.
pub trait Source: Debug + Send + 'static {
    /// Moves items into the chunk. Returns false if none is left. Blocks for as long as reading takes.
    fn fill(&mut self, chunk: &mut Chunk<'_>) -> Result<bool, ReadError>;

    /// The memory that the source has allocated and not charged, in bytes.
    fn heap_bytes(&self) -> usize {
        0
    }

    /// See [`Parts::item_bytes_max`].
    fn item_bytes_max(&self) -> usize {
        0
    }
}

impl<S: Source> Outline<S> {
    /// Turns the message into the response to a unary call. Fails if it is too long to be sent.
    pub fn into_body(self, size: RangeSize) -> Result<Body, Status> {
        Ok(Body::Parts(Box::new(ChunkedBody { message_len: self.unsent, size, rest: Some(self.framed()?) })))
    }
}

#[derive(Debug)]
struct ChunkedBody<S> {
    message_len: u64,
    size: RangeSize,
    /// None after the last chunk, and after an error.
    rest: Option<Outline<S>>,
}

impl<S: Source> Parts for ChunkedBody<S> {
    fn message_len(&self) -> u64 {
        self.message_len
    }

    fn range_size(&self) -> RangeSize {
        self.size
    }

    fn held_bytes(&self) -> usize {
        let Some(Outline { pieces, .. }) = &self.rest else { return 0 };
        let allocated = pieces.iter().map(|piece| match piece {
            Piece::Encoded(bytes) => bytes.len() + ENCODED_OVERHEAD_BYTES,
            Piece::Stored { source, .. } => size_of::<S>() + source.heap_bytes(),
        });
        pieces.capacity() * size_of::<Piece<S>>() + allocated.sum::<usize>()
    }

    fn item_bytes_max(&self) -> usize {
        let sizes = self.rest.iter().flat_map(|outline| &outline.pieces).map(|piece| match piece {
            Piece::Encoded(_) => 0,
            Piece::Stored { source, .. } => source.item_bytes_max(),
        });
        sizes.max().unwrap_or(0)
    }

    fn batch_bytes(&self) -> usize {
        BATCH_BYTES
    }

    fn next(&mut self) -> Option<Result<Bytes, Status>> {
        let chunk = self.rest.as_mut()?.next_chunk(CHUNK_BYTES, S::fill);
        self.rest.take_if(|rest| chunk.is_err() || rest.unsent == 0);
        Some(chunk.map_err(Status::from))
    }
}
