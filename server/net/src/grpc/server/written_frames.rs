//! Finds the frames in h2's output that change its table of streams. h2 does not report when it has written them.

use std::io::IoSlice;

pub(super) const FRAME_HEADER_BYTES: usize = 9;

// The types of frames.
pub(super) const DATA: u8 = 0;
pub(super) const HEADERS: u8 = 1;
pub(super) const RST_STREAM: u8 = 3;

/// A flag of DATA and HEADERS.
const END_STREAM: u8 = 0x1;

/// The frames whose headers a write has completed.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct WrittenFrames {
    /// The last frames of responses.
    pub(super) ends: usize,
    pub(super) resets: usize,
}

/// Tracks frame boundaries across writes.
#[derive(Debug, Default)]
pub(super) struct OutputScanner {
    /// The payload that precedes the next frame header.
    skip_bytes: usize,
    /// A write may end within a header.
    header: [u8; FRAME_HEADER_BYTES],
    header_bytes: usize,
}

impl OutputScanner {
    /// Scans a write, of which the socket has taken `written_bytes`.
    pub(super) fn after_write(&mut self, parts: &[IoSlice<'_>], mut written_bytes: usize) -> WrittenFrames {
        let mut frames = WrittenFrames::default();
        for part in parts {
            let taken = &part[..part.len().min(written_bytes)];
            written_bytes -= taken.len();
            self.scan(taken, &mut frames);
        }
        frames
    }

    fn scan(&mut self, mut bytes: &[u8], frames: &mut WrittenFrames) {
        while bytes.len() > self.skip_bytes {
            bytes = &bytes[std::mem::take(&mut self.skip_bytes)..];
            let copied = bytes.len().min(FRAME_HEADER_BYTES - self.header_bytes);
            self.header[self.header_bytes..][..copied].copy_from_slice(&bytes[..copied]);
            self.header_bytes += copied;
            bytes = &bytes[copied..];

            if self.header_bytes == FRAME_HEADER_BYTES {
                let [high, middle, low, kind, flags, ..] = self.header;
                self.skip_bytes = u32::from_be_bytes([0, high, middle, low]) as usize;
                self.header_bytes = 0;
                frames.ends += usize::from(matches!(kind, DATA | HEADERS) && flags & END_STREAM != 0);
                frames.resets += usize::from(kind == RST_STREAM);
            }
        }
        self.skip_bytes -= bytes.len();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_are_found_wherever_the_writes_end() {
        let reset: &[u8] = b"\0\0\x04\x03\0\0\0\0\x01\0\0\0\0";
        // The payload of this frame looks like a reset.
        let last_data = [b"\0\0\x0d\0\x01\0\0\0\x01", reset].concat();
        // Its flag has the value of END_STREAM.
        let acknowledgement = b"\0\0\0\x04\x01\0\0\0\0";
        let output = [reset, &last_data, acknowledgement, reset, reset, &last_data].concat();

        for write_bytes in 1..=output.len() {
            let mut scanner = OutputScanner::default();
            let mut all = WrittenFrames::default();
            for start in (0..output.len()).step_by(write_bytes) {
                let (first, second) = output[start..].split_at(1);
                let frames = scanner.after_write(&[IoSlice::new(first), IoSlice::new(second)], write_bytes);
                all.ends += frames.ends;
                all.resets += frames.resets;
            }
            assert_eq!(all, WrittenFrames { ends: 2, resets: 3 }, "{write_bytes}");
        }
    }
}
