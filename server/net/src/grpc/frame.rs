//! The gRPC message frame: a flag byte, a length (4 bytes, big endian), the message.
//!
//! `Frames` extracts messages from the chunks that h2 delivers. Only a frame that spans chunks is copied. The buffer
//! grows with the received bytes, up to the message size limit.

use bytes::{Buf, Bytes};
use trilith_rpc::status::{Code, Status};

/// The flag and the length that precede each message.
pub const HEADER_BYTES: usize = 5;
/// The flag of a compressed message.
const COMPRESSED: u8 = 1;
/// Limits the memory reserved for a message whose length is announced but not yet received.
const PREALLOCATE_BYTES_MAX: usize = 8 << 10;

/// Reassembles messages from chunks.
#[derive(Debug)]
pub(crate) struct Frames {
    chunk: Bytes,
    partial: Vec<u8>,
    /// Largest message accepted, in bytes.
    limit: usize,
    allows_compressed: bool,
    /// The flag of the last message that was taken.
    last_flag: u8,
}

impl Frames {
    pub(crate) fn new(limit: usize) -> Frames {
        Frames { chunk: Bytes::new(), partial: Vec::new(), limit, allows_compressed: false, last_flag: 0 }
    }

    /// Sets whether messages may be compressed. The caller inflates them.
    pub(crate) fn allow_compressed(self, allows_compressed: bool) -> Frames {
        Frames { allows_compressed, ..self }
    }

    /// Whether the last message was compressed.
    pub(crate) fn is_compressed(&self) -> bool {
        self.last_flag == COMPRESSED
    }

    /// The largest message accepted, in bytes.
    pub(crate) fn limit(&self) -> usize {
        self.limit
    }

    /// Adds a chunk. Call this only after `take` has returned `None`.
    pub(crate) fn push(&mut self, chunk: Bytes) {
        debug_assert!(self.chunk.is_empty(), "a chunk is used up before the next one is added");
        self.chunk = chunk;
    }

    /// Whether a frame has begun but not ended.
    pub(crate) fn is_partial(&self) -> bool {
        !self.partial.is_empty() || !self.chunk.is_empty()
    }

    /// The memory that the incomplete message will take beyond [`Frames::buffer_bytes`].
    pub(crate) fn missing_bytes(&self) -> usize {
        let len = self.partial.get(..HEADER_BYTES).and_then(|header| self.check_header(header).ok());
        len.map_or(0, |len| (HEADER_BYTES + len).saturating_sub(self.buffer_bytes()))
    }

    /// The memory of the incomplete message.
    pub(crate) fn buffer_bytes(&self) -> usize {
        self.partial.capacity()
    }

    /// The part of the incomplete message that has arrived.
    pub(crate) fn arrived_bytes(&self) -> usize {
        self.partial.len()
    }

    /// Makes room for further `bytes` of the incomplete message. The buffer doubles, up to the end of the message.
    pub(crate) fn reserve(&mut self, bytes: usize) {
        let (arrived, buffer) = (self.arrived_bytes(), self.buffer_bytes());
        if arrived + bytes > buffer {
            let grown = (arrived + bytes).max(2 * buffer).min(buffer + self.missing_bytes());
            self.partial.reserve_exact(grown - arrived);
        }
    }

    /// The next whole message, or `None` when more chunks are needed.
    pub(crate) fn take(&mut self) -> Result<Option<Bytes>, Status> {
        // Fast path: a frame that lies within the chunk is not copied.
        if self.partial.is_empty() {
            if self.chunk.len() >= HEADER_BYTES {
                let len = self.check_header(&self.chunk[..HEADER_BYTES])?;
                if self.chunk.len() - HEADER_BYTES >= len {
                    let mut frame = self.chunk.split_to(HEADER_BYTES + len);
                    self.last_flag = frame[0];
                    frame.advance(HEADER_BYTES);
                    return Ok(Some(frame));
                }
                self.partial.reserve((HEADER_BYTES + len).min(PREALLOCATE_BYTES_MAX));
            }
            self.fill_to(usize::MAX);
            return Ok(None);
        }

        // An earlier chunk began this frame. Complete its header first, and then its message.
        self.fill_to(HEADER_BYTES);
        if self.partial.len() < HEADER_BYTES {
            return Ok(None);
        }
        let len = self.check_header(&self.partial[..HEADER_BYTES])?;
        self.reserve(self.chunk.len());
        self.fill_to(HEADER_BYTES + len);
        if self.partial.len() < HEADER_BYTES + len {
            return Ok(None);
        }

        let mut frame = Bytes::from(std::mem::take(&mut self.partial));
        self.last_flag = frame[0];
        frame.advance(HEADER_BYTES);
        Ok(Some(frame))
    }

    /// Moves bytes of the chunk over until `partial` has `want` of them or the chunk is used up.
    fn fill_to(&mut self, want: usize) {
        let missing = want.saturating_sub(self.partial.len()).min(self.chunk.len());
        self.partial.extend_from_slice(&self.chunk.split_to(missing));
    }

    /// Validates a frame header, and returns the length of its message.
    pub(crate) fn check_header(&self, header: &[u8]) -> Result<usize, Status> {
        let len = u32::from_be_bytes([header[1], header[2], header[3], header[4]]) as usize;
        match header[0] {
            0 => {}
            COMPRESSED if self.allows_compressed => {}
            COMPRESSED => {
                return Err(Status::new(
                    Code::Internal,
                    "grpc: compressed flag set with identity or empty encoding",
                ));
            }
            flag => {
                return Err(Status {
                    code: Code::Internal,
                    message: format!("grpc: received unexpected payload format {flag}").into(),
                });
            }
        }

        if len > self.limit {
            return Err(Status {
                code: Code::ResourceExhausted,
                message: format!("grpc: received message larger than max ({len} vs. {})", self.limit).into(),
            });
        }
        Ok(len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(body: &[u8]) -> Vec<u8> {
        let mut out = vec![0];
        out.extend_from_slice(&(body.len() as u32).to_be_bytes());
        out.extend_from_slice(body);
        out
    }

    #[test]
    fn frames_are_reassembled_at_any_chunk_size() {
        let bodies: [&[u8]; 5] = [b"a", b"", b"hello world", &[7; 300], b"z"];
        let wire: Vec<u8> = bodies.iter().flat_map(|body| frame(body)).collect();
        for step in 1..wire.len() + 1 {
            let mut frames = Frames::new(300);
            let mut got = Vec::new();
            for chunk in wire.chunks(step) {
                frames.push(Bytes::copy_from_slice(chunk));
                while let Some(frame) = frames.take().unwrap() {
                    got.push(frame);
                }
            }
            assert!(!frames.is_partial());
            assert_eq!(got, bodies, "step {step}");
        }
    }

    #[test]
    fn too_large_and_compressed_are_refused_from_the_header_alone() {
        let mut frames = Frames::new(10);
        frames.push(Bytes::copy_from_slice(&frame(&[0; 11])[..5]));
        let status = frames.take().unwrap_err();
        assert_eq!(status.code, Code::ResourceExhausted);
        assert_eq!(status.message, "grpc: received message larger than max (11 vs. 10)");

        let mut frames = Frames::new(10);
        frames.push(Bytes::from_static(&[1, 0, 0]));
        assert_eq!(frames.take().unwrap(), None);
        frames.push(Bytes::from_static(&[0, 1]));
        assert_eq!(frames.take().unwrap_err().code, Code::Internal);
        let mut frames = Frames::new(10);
        frames.push(Bytes::from_static(&[9, 0, 0, 0, 0]));
        assert_eq!(frames.take().unwrap_err().message, "grpc: received unexpected payload format 9");
    }
}
