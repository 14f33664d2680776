//! Encoded responses: gRPC frames (flag, length, message) that are sent without another copy.
//!
//! Responses with key-value pairs are assembled from stored bytes, because the store keeps each pair as an encoded
//! mvccpb.KeyValue.

use bytes::{BufMut, Bytes, BytesMut};
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};

use crate::status::{Code, Status};

/// The compression flag and the length that gRPC sends before each message.
pub const FRAME_HEADER_BYTES: usize = 5;
/// Maximum length of a message that may be sent, as in etcd.
const MESSAGE_BYTES_MAX: u64 = i32::MAX as u64;
/// Copying a shorter piece costs less than sending it as a buffer of its own.
pub const PIECE_BYTES_MIN: usize = 4 << 10;

/// One response message as an uncompressed gRPC frame. A call's whole response is a [`Body`].
#[derive(Debug, Clone)]
pub struct Response(pub Bytes);

/// The former name of [`Response`].
pub use Response as Reply;

impl Response {
    /// Encodes a message into a buffer of exactly its size.
    pub fn of<M: prost::Message>(message: &M) -> Response {
        Response::build(message.encoded_len(), |buf| message.encode_raw(buf))
    }

    /// Builds a message in place, which must not exceed the maximum length. Reserves `size_hint` bytes for it.
    pub fn build(size_hint: usize, fill: impl FnOnce(&mut BytesMut)) -> Response {
        let filled = Response::try_build(size_hint, |buf| {
            fill(buf);
            Ok::<(), Status>(())
        });
        filled.expect("the caller keeps the message below the maximum length")
    }

    /// Builds a message in place. Fails if `fill` does, or if the message exceeds the maximum length.
    pub fn try_build<E: From<Status>>(
        size_hint: usize,
        fill: impl FnOnce(&mut BytesMut) -> Result<(), E>,
    ) -> Result<Response, E> {
        let mut buf = BytesMut::with_capacity(FRAME_HEADER_BYTES + size_hint);
        buf.put_bytes(0, FRAME_HEADER_BYTES);
        fill(&mut buf)?;

        let len = check_len((buf.len() - FRAME_HEADER_BYTES) as u64)?;
        buf[1..FRAME_HEADER_BYTES].copy_from_slice(&len.to_be_bytes());
        Ok(Response(buf.freeze()))
    }

    /// The message without its frame header.
    pub fn message(&self) -> Bytes {
        self.0.slice(FRAME_HEADER_BYTES..)
    }
}

/// One response message as a frame in several pieces, so that a large piece is sent without a copy.
#[derive(Debug, Clone)]
pub struct Pieces(pub Vec<Bytes>);

impl Pieces {
    /// The length of the message without its frame header, in bytes.
    pub fn message_len(&self) -> usize {
        self.0.iter().map(Bytes::len).sum::<usize>() - FRAME_HEADER_BYTES
    }

    /// The bytes of consecutive messages, with each run of short pieces joined.
    pub fn gather(messages: Vec<Pieces>) -> Vec<Bytes> {
        let mut pieces: Vec<Bytes> = messages.into_iter().flat_map(|message| message.0).collect();
        let runs = pieces.chunk_by_mut(|first, second| first.len().max(second.len()) < PIECE_BYTES_MIN);
        runs.map(|run| if let [piece] = run { std::mem::take(piece) } else { run.concat().into() }).collect()
    }
}

impl From<Response> for Pieces {
    fn from(response: Response) -> Pieces {
        Pieces(vec![response.0])
    }
}

impl From<Pieces> for Response {
    fn from(pieces: Pieces) -> Response {
        Response(pieces.0.concat().into())
    }
}

/// The response to a unary call.
#[derive(Debug)]
pub enum Body {
    /// A response that is encoded in one piece.
    Whole(Response),
    /// A response that is too large to be held in memory, and so is encoded in chunks.
    Parts(Box<dyn Parts>),
}

impl Body {
    /// The length of the message without its frame header, in bytes.
    pub fn message_len(&self) -> u64 {
        match self {
            Body::Whole(response) => (response.0.len() - FRAME_HEADER_BYTES) as u64,
            Body::Parts(parts) => parts.message_len(),
        }
    }

    /// The response in one piece, for a caller that knows it to be small. Blocks for as long as reading it takes.
    pub fn into_whole(self) -> Result<Response, Status> {
        match self {
            Body::Whole(response) => Ok(response),
            Body::Parts(mut parts) => {
                let chunks: Result<Vec<_>, _> = std::iter::from_fn(|| parts.next()).collect();
                Ok(Response(chunks?.concat().into()))
            }
        }
    }
}

impl From<Response> for Body {
    fn from(response: Response) -> Body {
        Body::Whole(response)
    }
}

/// The size of a range response.
#[derive(Debug, Clone, Copy, Default)]
pub struct RangeSize {
    /// The number of pairs in the response.
    pub pairs: usize,
    /// The number of keys in the interval.
    pub count: usize,
}

/// A message in chunks, each encoded when the client is ready for it.
pub trait Parts: std::fmt::Debug + Send + 'static {
    /// The length of the message without its frame header, in bytes.
    fn message_len(&self) -> u64;

    /// The numbers of pairs and keys, if the message is a range response.
    fn range_size(&self) -> RangeSize {
        RangeSize::default()
    }

    /// The estimated memory that the position in the response takes, in bytes. The sender must charge it.
    fn held_bytes(&self) -> usize {
        0
    }

    /// The size of the largest item. A chunk takes whole items, so it can exceed its usual size by this much.
    fn item_bytes_max(&self) -> usize {
        0
    }

    /// A sender should take chunks until it has this many bytes, or at least one.
    fn batch_bytes(&self) -> usize {
        0
    }

    /// Returns the next bytes of the frame. None after the last ones, and after an error. Blocks for as long as
    /// reading them takes.
    fn next(&mut self) -> Option<Result<Bytes, Status>>;
}

/// Checks that a message does not exceed the maximum length. The error is gRPC's.
pub fn check_len(message_len: u64) -> Result<u32, Status> {
    match u32::try_from(message_len) {
        Ok(len) if message_len <= MESSAGE_BYTES_MAX => Ok(len),
        _ => Err(Status {
            code: Code::ResourceExhausted,
            message: format!(
                "grpc: trying to send message larger than max ({message_len} vs. {MESSAGE_BYTES_MAX})"
            )
            .into(),
        }),
    }
}

/// Appends the header of a frame: its flag and length.
pub fn put_frame_header(buf: &mut BytesMut, message_len: u64) -> Result<(), Status> {
    buf.put_u8(0);
    buf.put_u32(check_len(message_len)?);
    Ok(())
}

/// Appends an embedded message that is already encoded.
pub fn put_embedded(buf: &mut BytesMut, field: u32, message: &[u8]) {
    encode_key(field, WireType::LengthDelimited, buf);
    encode_varint(message.len() as u64, buf);
    buf.put_slice(message);
}

/// Appends an embedded message that is already encoded, in two pieces.
pub fn put_embedded_parts(buf: &mut BytesMut, field: u32, front: &[u8], back: &[u8]) {
    encode_key(field, WireType::LengthDelimited, buf);
    encode_varint((front.len() + back.len()) as u64, buf);
    buf.put_slice(front);
    buf.put_slice(back);
}

/// The number of bytes that `put_embedded` appends for a message of this length.
pub fn embedded_len(field: u32, message_len: usize) -> usize {
    prost::encoding::key_len(field) + encoded_len_varint(message_len as u64) + message_len
}

/// Encodes and appends an embedded message.
pub fn put_message<M: prost::Message>(buf: &mut BytesMut, field: u32, message: &M) {
    prost::encoding::message::encode(field, message, buf);
}

/// Appends an integer field. proto3 omits it if it is zero.
pub fn put_int64(buf: &mut BytesMut, field: u32, value: i64) {
    if value != 0 {
        prost::encoding::int64::encode(field, &value, buf);
    }
}

/// Appends a boolean field. proto3 omits it if it is false.
pub fn put_bool(buf: &mut BytesMut, field: u32, value: bool) {
    if value {
        prost::encoding::bool::encode(field, &value, buf);
    }
}
