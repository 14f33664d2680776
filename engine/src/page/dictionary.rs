//! A zstd dictionary in memory: content that many values share, prepared for compression and decompression.
//!
//! A dictionary never changes. References to values name it by its number.

use std::fmt;
use std::sync::OnceLock;

use zstd::zstd_safe::{CDict, DDict};

/// Level 3 makes pods a tenth smaller, but copies 400 KiB of tables for each value above 16 KiB.
pub(super) const ZSTD_LEVEL: i32 = 1;
/// Dictionaries are numbered from 1 to this. In a reference, 0 means none.
pub(crate) const DICTIONARIES_MAX: u8 = 15;
/// The size that zstd recommends, rounded up to whole pages.
pub(crate) const DICTIONARY_BYTES_MAX: usize = 112 << 10;
/// Longer values are compressed without a dictionary: they repeat enough of themselves.
pub(crate) const DICTIONARY_VALUE_BYTES_MAX: usize = 64 << 10;

pub(crate) struct Dictionary {
    pub(crate) number: u8,
    pub(crate) bytes: Vec<u8>,
    /// CRC-32C of the bytes.
    pub(crate) crc: u32,
    /// The stored size of a sample of values when the dictionary was new, in thousandths of their length.
    pub(crate) stored_per_mille: u16,
    pub(super) decoder: DDict<'static>,
    /// Prepared on first use, since only the newest dictionary compresses.
    encoder: OnceLock<Option<CDict<'static>>>,
}

impl Dictionary {
    /// None if zstd refuses the bytes.
    pub(crate) fn new(number: u8, bytes: Vec<u8>, stored_per_mille: u16) -> Option<Dictionary> {
        assert!((1..=DICTIONARIES_MAX).contains(&number), "a dictionary has a valid number");
        assert!((1..=DICTIONARY_BYTES_MAX).contains(&bytes.len()), "a dictionary has a valid length");

        let (decoder, crc) = (DDict::try_create(&bytes)?, crc32c::crc32c(&bytes));
        Some(Dictionary { number, bytes, crc, stored_per_mille, decoder, encoder: OnceLock::new() })
    }

    pub(super) fn encoder(&self) -> Option<&CDict<'static>> {
        self.encoder.get_or_init(|| CDict::try_create(&self.bytes, ZSTD_LEVEL)).as_ref()
    }
}

impl fmt::Debug for Dictionary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "dictionary {} of {} bytes", self.number, self.bytes.len())
    }
}
