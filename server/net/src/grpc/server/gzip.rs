//! Inflates request messages that a client has compressed with gzip. Responses are never compressed.

use std::io::Read;

use bytes::Bytes;
use flate2::bufread::MultiGzDecoder;
use trilith_rpc::status::{Code, Status};

/// The highest ratio that the deflate format can reach.
const RATIO_MAX: usize = 1032;
/// A longer message is not inflated on the thread that serves calls: even one without content can take milliseconds.
const SMALL_BYTES_MAX: usize = 512;

/// The inflated size in a message's trailer, as far as it is possible. It covers only the last part, and may be false.
pub(super) fn stated_bytes(compressed: &[u8]) -> usize {
    let stated = compressed.last_chunk().map_or(0, |size| u32::from_le_bytes(*size) as usize);
    stated.min(compressed.len().saturating_mul(RATIO_MAX))
}

/// The error for a message that exceeds `limit` bytes once it is inflated.
pub(super) fn too_large(limit: usize) -> Status {
    Status {
        code: Code::ResourceExhausted,
        message: format!("grpc: received message after decompression larger than max {limit}").into(),
    }
}

/// Inflates a message if that is quick. None if it is not, or if the message exceeds `limit` bytes.
pub(super) fn inflate_if_small(compressed: &[u8], limit: usize) -> Result<Option<Bytes>, Status> {
    if compressed.len() > SMALL_BYTES_MAX { Ok(None) } else { inflate(compressed, limit) }
}

/// Inflates a message. None as soon as it exceeds `limit` bytes.
pub(super) fn inflate(compressed: &[u8], limit: usize) -> Result<Option<Bytes>, Status> {
    let mut message = Vec::with_capacity(stated_bytes(compressed).min(limit) + 1);
    let mut decoder = MultiGzDecoder::new(compressed).take((limit as u64).saturating_add(1));
    decoder.read_to_end(&mut message).map_err(|error| Status {
        code: Code::Internal,
        message: format!("grpc: failed to decompress the message: {error}").into(),
    })?;
    Ok((message.len() <= limit).then(|| message.into_boxed_slice().into()))
}
