//! Compression of large values and of leaves with zstd. Checkpoints compress, and readers decompress.
//!
//! Decompression never exceeds the expected length. The caller verifies the checksum of the stored bytes
//! before they reach the decoder.

use std::cell::RefCell;
use std::sync::Arc;

use zstd::zstd_safe::{CCtx, CParameter, DCtx, DictAttachPref};

use super::dictionary::{DICTIONARY_VALUE_BYTES_MAX, Dictionary, Numbers};

/// Higher levels make pods only a few percent smaller.
const ZSTD_LEVEL: i32 = 1;
const DICTIONARY_PARAMETERS: [CParameter; 3] = [
    // The level's own table is too small to index a whole dictionary. With these two, pods are a fifth smaller.
    CParameter::HashLog(14),
    CParameter::MinMatch(7),
    // Otherwise zstd copies that table for each value above 8 KiB.
    CParameter::ForceAttachDict(DictAttachPref::ForceAttach),
];
/// Shorter values are compressed only with a dictionary: see the figures in `docs/internals/decisions.md`.
pub(crate) const COMPRESS_BYTES_MIN: usize = 1024;
/// After this many values in a row have not compressed, only one in this many is tried. Attempts on encrypted values
/// took a third of the CPU of installing a snapshot.
const FAILURES_MAX: u32 = 16;
/// A checkpoint has too few long values to reach that number. So after one failure, a value of at least
/// [`SAMPLED_BYTES_MIN`] is tried only if this many bytes from its middle compress.
const SAMPLE_BYTES: usize = 16 << 10;
const SAMPLED_BYTES_MIN: usize = 16 * SAMPLE_BYTES;

/// A leaf is compressed if that saves its size divided by this. Every miss of the cache pays for the decompression.
const LEAF_GAIN_DIVISOR: usize = 4;

/// The total size of some values that were compressed.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Compressed {
    pub(crate) len: u64,
    pub(crate) stored: u64,
}

/// Compresses values on one thread.
#[derive(Default)]
pub(crate) struct Compressor {
    enabled: bool,
    /// Created on first use: most checkpoints of a small store have no value that is large enough.
    zstd: Option<CCtx<'static>>,
    dictionary: Option<Arc<Dictionary>>,
    /// A moved value that has one of these dictionaries keeps it. The newest may suit it much less.
    pub(crate) kept: Numbers,
    /// The context that has `dictionary` loaded. It is also created on first use.
    zstd_with_dictionary: Option<CCtx<'static>>,
    buffer: Vec<u8>,
    /// The large values since the last one that compressed.
    failures: u32,
    /// The same for leaves.
    leaf_failures: u32,
}

impl Compressor {
    pub(crate) fn new(compress: bool) -> Compressor {
        Compressor { enabled: compress, ..Compressor::default() }
    }

    /// A compressor with the same settings, for another thread.
    pub(crate) fn sibling(&self) -> Compressor {
        Compressor { dictionary: self.dictionary.clone(), kept: self.kept, ..Compressor::new(self.enabled) }
    }

    /// Sets the dictionary for the following values. Only those of the history may use one.
    pub(crate) fn set_dictionary(&mut self, dictionary: Option<Arc<Dictionary>>) {
        if self.dictionary.as_ref().map(Arc::as_ptr) != dictionary.as_ref().map(Arc::as_ptr) {
            (self.dictionary, self.zstd_with_dictionary) = (dictionary, None);
        }
    }

    /// The number of the dictionary with which a value of this length is compressed; 0 for none.
    pub(crate) fn dictionary_for(&self, len: usize) -> u8 {
        self.dictionary.as_ref().filter(|_| len <= DICTIONARY_VALUE_BYTES_MAX).map_or(0, |used| used.number)
    }

    /// Whether this compressor leaves a moved value of this length with its dictionary.
    pub(crate) fn would_use(&self, dictionary: Option<&Arc<Dictionary>>, len: usize) -> bool {
        let own = self.dictionary.as_ref().filter(|_| len <= DICTIONARY_VALUE_BYTES_MAX);
        let is_kept = dictionary.is_some_and(|dictionary| self.kept.has(dictionary.number));
        self.enabled && (is_kept || own.map(Arc::as_ptr) == dictionary.map(Arc::as_ptr))
    }

    /// Forgets that leaves have not compressed, since those of another tree follow.
    pub(crate) fn begin_tree(&mut self) {
        self.leaf_failures = 0;
    }

    /// Returns the compressed body of an encoded leaf, if that saves enough.
    pub(crate) fn compress_leaf(&mut self, body: &[u8]) -> Option<&[u8]> {
        if !self.enabled {
            return None;
        }
        self.leaf_failures = self.leaf_failures.wrapping_add(1);
        if self.leaf_failures > FAILURES_MAX && !self.leaf_failures.is_multiple_of(FAILURES_MAX) {
            return None;
        }

        let zstd = match &mut self.zstd {
            Some(zstd) => zstd,
            none => none.insert(new_context(None)?),
        };
        let len_max = body.len() - body.len() / LEAF_GAIN_DIVISOR;
        self.buffer.clear();
        self.buffer.reserve(body.len());
        zstd.compress2(&mut self.buffer, body).ok().filter(|len| *len <= len_max)?;
        self.leaf_failures = 0;
        Some(&self.buffer)
    }

    /// Returns the compressed value, if that saves at least an eighth.
    pub(crate) fn compress(&mut self, value: &[u8]) -> Option<&[u8]> {
        let has_dictionary = self.dictionary_for(value.len()) != 0;
        if !self.enabled || (value.len() < COMPRESS_BYTES_MIN && !has_dictionary) {
            return None;
        }
        self.failures = self.failures.wrapping_add(1);
        let is_doubtful = self.failures > 1 && !self.failures.is_multiple_of(FAILURES_MAX);
        if is_doubtful && self.failures > FAILURES_MAX {
            return None;
        }

        let dictionary = self.dictionary.as_deref().filter(|_| has_dictionary);
        let zstd = match if has_dictionary { &mut self.zstd_with_dictionary } else { &mut self.zstd } {
            Some(zstd) => zstd,
            // The only error is a lack of memory, and then values are stored as they are.
            none => none.insert(new_context(dictionary)?),
        };

        let mut attempt = |bytes: &[u8]| {
            let len_max = bytes.len() - bytes.len() / 8;
            self.buffer.clear();
            self.buffer.reserve(len_max);
            zstd.compress2(&mut self.buffer, bytes).ok().filter(|len| *len <= len_max)
        };
        if is_doubtful && value.len() >= SAMPLED_BYTES_MIN {
            attempt(&value[value.len() / 2..][..SAMPLE_BYTES])?;
        }
        attempt(value)?;
        self.failures = 0;
        Some(&self.buffer)
    }
}

fn new_context(dictionary: Option<&Dictionary>) -> Option<CCtx<'static>> {
    let mut zstd = CCtx::try_create()?;
    zstd.set_parameter(CParameter::CompressionLevel(ZSTD_LEVEL)).ok()?;
    if let Some(dictionary) = dictionary {
        for parameter in DICTIONARY_PARAMETERS {
            zstd.set_parameter(parameter).ok()?;
        }
        zstd.load_dictionary(&dictionary.bytes).ok()?;
    }
    Some(zstd)
}

thread_local! {
    /// Reused, because creating a context costs more than decompressing a short value.
    static DECOMPRESSOR: RefCell<Option<DCtx<'static>>> = const { RefCell::new(None) };
}

/// Decompresses a value of `len` bytes. None if the input is invalid or has another length.
pub(crate) fn decompress(stored: &[u8], len: usize, dictionary: Option<&Dictionary>) -> Option<Vec<u8>> {
    decompress_up_to(stored, len, dictionary).filter(|value| value.len() == len)
}

/// None if the input is invalid, or has more than `len_max` bytes.
pub(super) fn decompress_up_to(
    stored: &[u8],
    len_max: usize,
    dictionary: Option<&Dictionary>,
) -> Option<Vec<u8>> {
    let mut value = Vec::with_capacity(len_max);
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
    found.map(|_| value)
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
    fn after_a_failure_a_long_value_is_judged_by_a_sample() {
        let (noise, mut compressor) = (trilith_testkit::Rng::new(1).bytes(1 << 20), Compressor::new(true));
        assert_eq!(compressor.compress(&noise[..2048]), None);
        assert_eq!(compressor.compress(&noise), None);
        assert!(compressor.buffer.capacity() <= SAMPLE_BYTES, "the whole value was tried");

        let text = vec![7; 1 << 20];
        assert_eq!(decompress(compressor.compress(&text).unwrap(), text.len(), None), Some(text));
    }

    #[test]
    fn incompressible_and_short_values_stay_plain() {
        let noise = trilith_testkit::Rng::new(1).bytes(8192);
        assert_eq!(Compressor::new(true).compress(&noise), None);
        assert_eq!(Compressor::new(true).compress(&[7; COMPRESS_BYTES_MIN - 1]), None, "too short");
        assert_eq!(Compressor::new(false).compress(&[7; 8192]), None, "not asked for");
    }
}
