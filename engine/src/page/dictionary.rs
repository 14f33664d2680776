//! A zstd dictionary in memory: content that many values share, prepared for decompression.
//!
//! A dictionary never changes. References to values name it by its number.

use std::fmt;

use zstd::zstd_safe::DDict;

/// Dictionaries are numbered from 1 to this. In a reference, 0 means none.
pub(crate) const DICTIONARIES_MAX: u8 = 15;
/// The size that zstd recommends, rounded up to whole pages.
pub(crate) const DICTIONARY_BYTES_MAX: usize = 112 << 10;
/// Longer values are compressed without a dictionary: they repeat enough of themselves.
pub(crate) const DICTIONARY_VALUE_BYTES_MAX: usize = 64 << 10;

/// A set of numbers of dictionaries.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Numbers(u16);

impl Numbers {
    pub(crate) fn with(self, number: u8) -> Numbers {
        Numbers(self.0 | 1 << number)
    }

    pub(crate) fn has(self, number: u8) -> bool {
        self.0 & 1 << number != 0
    }
}

pub(crate) struct Dictionary {
    pub(crate) number: u8,
    pub(crate) bytes: Vec<u8>,
    /// CRC-32C of the bytes.
    pub(crate) crc: u32,
    /// The stored size of a sample of values when the dictionary was new, in thousandths of their length.
    pub(crate) stored_per_mille: u16,
    pub(super) decoder: DDict<'static>,
}

impl Dictionary {
    /// None if zstd refuses the bytes.
    pub(crate) fn new(number: u8, bytes: Vec<u8>, stored_per_mille: u16) -> Option<Dictionary> {
        assert!((1..=DICTIONARIES_MAX).contains(&number), "a dictionary has a valid number");
        assert!((1..=DICTIONARY_BYTES_MAX).contains(&bytes.len()), "a dictionary has a valid length");

        let (decoder, crc) = (DDict::try_create(&bytes)?, crc32c::crc32c(&bytes));
        Some(Dictionary { number, bytes, crc, stored_per_mille, decoder })
    }
}

impl fmt::Debug for Dictionary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "dictionary {} of {} bytes", self.number, self.bytes.len())
    }
}
