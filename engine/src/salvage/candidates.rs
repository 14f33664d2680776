//! Decides whether a CRC-32C can identify a lost value among those that the log has for its key.

use std::collections::HashMap;

/// The most logged puts of a key that are tried for one lost pair.
pub(super) const LOGGED_PUTS_MAX: usize = 1000;
/// The CRC-32C of all strings that end with their own.
const CRC32C_RESIDUE: u32 = 0x4867_4bc7;

/// The logged values that a lost pair may have had. Some are those of failed requests.
#[derive(Default)]
pub(super) struct Candidates {
    /// For each CRC-32C, a checksum with another polynomial.
    seen: HashMap<u32, u32>,
    /// Whether a CRC-32C cannot tell them apart, as with values that contain their own.
    pub(super) are_ambiguous: bool,
}

impl Candidates {
    pub(super) fn add(&mut self, value: &[u8]) {
        let crc = crc32c::crc32c(value);
        let other = crc32fast::hash(value);
        let collides = self.seen.insert(crc, other).is_some_and(|earlier| earlier != other);
        self.are_ambiguous |= collides || crc == CRC32C_RESIDUE;
    }
}
