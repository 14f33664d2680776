//! Inflates request messages that a client has compressed with gzip. Responses are never compressed.

use std::io::Read;

use bytes::Bytes;
use flate2::bufread::MultiGzDecoder;
use trilith_rpc::status::{Code, Status};

/// The highest ratio that the deflate format can reach.
const RATIO_MAX: usize = 1032;
/// A longer message is not inflated on the thread that serves calls: even one without content can take milliseconds.
const SMALL_BYTES_MAX: usize = 512;

/// The most that [`inflate`] produces from `len` bytes. The size in a gzip trailer is only the client's claim.
pub(super) fn inflated_bytes_max(len: usize, limit: usize) -> usize {
    len.saturating_mul(RATIO_MAX).min(limit)
}

/// Inflates a message, and fails as soon as it exceeds `limit` bytes.
pub(super) fn inflate(compressed: &[u8], limit: usize) -> Result<Bytes, Status> {
    inflate_within(compressed, limit)?.ok_or_else(|| Status {
        code: Code::ResourceExhausted,
        message: format!("grpc: received message after decompression larger than max {limit}").into(),
    })
}

/// Inflates a message if that is quick. None if it is not, or if the message exceeds `limit` bytes.
pub(super) fn inflate_if_small(compressed: &[u8], limit: usize) -> Result<Option<Bytes>, Status> {
    if compressed.len() > SMALL_BYTES_MAX { Ok(None) } else { inflate_within(compressed, limit) }
}

fn inflate_within(compressed: &[u8], limit: usize) -> Result<Option<Bytes>, Status> {
    let claimed_bytes = compressed.last_chunk().map_or(0, |size| u32::from_le_bytes(*size) as usize);
    let mut message = Vec::with_capacity(claimed_bytes.min(inflated_bytes_max(compressed.len(), limit)) + 1);
    let mut decoder = MultiGzDecoder::new(compressed).take((limit as u64).saturating_add(1));
    decoder.read_to_end(&mut message).map_err(|error| Status {
        code: Code::Internal,
        message: format!("grpc: failed to decompress the message: {error}").into(),
    })?;
    Ok((message.len() <= limit).then(|| message.into_boxed_slice().into()))
}
