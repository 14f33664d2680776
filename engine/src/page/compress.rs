//! Compression of large values with zstd. Checkpoints compress, and readers decompress.
//!
//! Decompression returns exactly the expected length, or fails. The caller verifies the checksum of the stored bytes
//! before they reach the decoder.

use std::cell::RefCell;
use std::sync::{Arc, Weak};

use zstd::zstd_safe::{CCtx, DCtx};

use super::dictionary::{DICTIONARY_VALUE_BYTES_MAX, Dictionary, ZSTD_LEVEL};

/// Shorter values are compressed only with a dictionary: see the figures in `docs/internals/decisions.md`.
pub(crate) const COMPRESS_BYTES_MIN: usize = 1024;
/// After this many values in a row have not compressed, only one in this many is tried. Attempts on encrypted values
/// took a third of the CPU of installing a snapshot.
const FAILURES_MAX: u32 = 16;

/// The total size of some values that were compressed.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Compressed {
    pub(crate) len: u64,
    pub(crate) stored: u64,
}

/// A value as it was compressed earlier. Compressing it again would cost three times as much as reading it.
#[derive(Debug)]
pub(crate) struct FormerForm {
    pub(crate) bytes: Box<[u8]>,
    /// Not its number, which a later dictionary may get.
    pub(crate) dictionary: Weak<Dictionary>,
}

/// Compresses values on one thread.
#[derive(Default)]
pub(crate) struct Compressor {
    enabled: bool,
    /// Created on first use: most checkpoints of a small store have no value that is large enough.
    zstd: Option<CCtx<'static>>,
    dictionary: Option<Arc<Dictionary>>,
    buffer: Vec<u8>,
    /// The large values since the last one that compressed.
    failures: u32,
}

impl Compressor {
    pub(crate) fn new(compress: bool) -> Compressor {
        Compressor { enabled: compress, ..Compressor::default() }
    }

    /// A compressor with the same settings, for another thread. They share the prepared dictionary.
    pub(crate) fn sibling(&self) -> Compressor {
        Compressor { dictionary: self.dictionary.clone(), ..Compressor::new(self.enabled) }
    }

    /// Sets the dictionary for the following values. Only those of the history may use one.
    pub(crate) fn set_dictionary(&mut self, dictionary: Option<Arc<Dictionary>>) {
        self.dictionary = dictionary;
    }

    /// The number of the dictionary with which a value of this length is compressed; 0 for none.
    pub(crate) fn dictionary_for(&self, len: usize) -> u8 {
        self.dictionary.as_ref().filter(|_| len <= DICTIONARY_VALUE_BYTES_MAX).map_or(0, |used| used.number)
    }

    /// Whether a value was compressed as this compressor would do it.
    pub(crate) fn would_repeat(&self, former: &FormerForm) -> bool {
        let is_same = |dictionary| Arc::as_ptr(dictionary) == former.dictionary.as_ptr();
        self.enabled && self.dictionary.as_ref().is_some_and(is_same)
    }

    /// Returns the compressed value, if that saves at least an eighth.
    pub(crate) fn compress(&mut self, value: &[u8]) -> Option<&[u8]> {
        let has_dictionary = self.dictionary_for(value.len()) != 0;
        if !self.enabled || (value.len() < COMPRESS_BYTES_MIN && !has_dictionary) {
            return None;
        }
        self.failures = self.failures.wrapping_add(1);
        if self.failures > FAILURES_MAX && !self.failures.is_multiple_of(FAILURES_MAX) {
            return None;
        }

        let zstd = match &mut self.zstd {
            Some(zstd) => zstd,
            // The only error is a lack of memory, and then values are stored as they are.
            None => self.zstd.insert(CCtx::try_create()?),
        };

        let len_max = value.len() - value.len() / 8;
        self.buffer.clear();
        self.buffer.reserve(len_max);
        let written = match self.dictionary.as_ref().filter(|_| has_dictionary) {
            Some(dictionary) => zstd.compress_using_cdict(&mut self.buffer, value, dictionary.encoder()?),
            None => zstd.compress(&mut self.buffer, value, ZSTD_LEVEL),
        };
        if written.ok()? > len_max {
            return None;
        }
        self.failures = 0;
        Some(&self.buffer)
    }
}

thread_local! {
    /// Reused, because creating a context costs more than decompressing a short value.
    static DECOMPRESSOR: RefCell<Option<DCtx<'static>>> = const { RefCell::new(None) };
}

/// Decompresses a value of `len` bytes. None if the input is invalid or has another length.
pub(crate) fn decompress(stored: &[u8], len: usize, dictionary: Option<&Dictionary>) -> Option<Vec<u8>> {
    let mut value = Vec::with_capacity(len);
    let found = DECOMPRESSOR.with_borrow_mut(|zstd| {
        let zstd = match zstd {
            Some(zstd) => zstd,
            None => zstd.insert(DCtx::try_create()?),
        };
        match dictionary {
            Some(dictionary) => zstd.decompress_using_ddict(&mut value, stored, &dictionary.decoder).ok(),
            None => zstd.decompress(&mut value, stored).ok(),
        }
    });
    (found == Some(len)).then_some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compressible_values_round_trip() {
        let text = "the same again and again, ".repeat(100).into_bytes();
        let mut compressor = Compressor::new(true);
        let stored = compressor.compress(&text).unwrap().to_vec();
        assert!(stored.len() < text.len() / 10);
        assert_eq!(&decompress(&stored, text.len(), None).unwrap()[..], text);
        for wrong in [0, text.len() - 1, text.len() + 1] {
            assert_eq!(decompress(&stored, wrong, None), None, "{wrong}");
        }
        assert_eq!(decompress(&stored[..stored.len() - 1], text.len(), None), None);
        assert_eq!(decompress(&text, text.len(), None), None, "not zstd's bytes");
    }

    #[test]
    fn a_run_of_incompressible_values_is_only_sampled() {
        let noise = trilith_testkit::Rng::new(1).bytes(2048);
        for (run, skipped) in [(15, 0), (16, 15), (100, 11)] {
            let mut compressor = Compressor::new(true);
            (0..run).for_each(|_| assert_eq!(compressor.compress(&noise), None));
            let plain = (0..100).filter(|_| compressor.compress(&[7; 2048]).is_none()).count();
            assert_eq!(plain, skipped, "after {run}");
        }
    }

    #[test]
    fn incompressible_and_short_values_stay_plain() {
        let noise = trilith_testkit::Rng::new(1).bytes(8192);
        assert_eq!(Compressor::new(true).compress(&noise), None);
        assert_eq!(Compressor::new(true).compress(&[7; COMPRESS_BYTES_MIN - 1]), None, "too short");
        assert_eq!(Compressor::new(false).compress(&[7; 8192]), None, "not asked for");
    }
}
