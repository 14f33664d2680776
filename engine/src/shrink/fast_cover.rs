//! Calls zstd's dictionary builder with fixed parameters, for which its Rust crate has no safe function.
//!
//! The safe one tries five segment lengths. For pods that takes several times as long, and compresses no better.
#![allow(unsafe_code)]

use zstd::zstd_safe::zstd_sys::{
    ZDICT_fastCover_params_t, ZDICT_isError, ZDICT_params_t, ZDICT_trainFromBuffer_fastCover,
};

/// The length of the segments that a dictionary consists of: the middle one of those that zstd tries.
const SEGMENT_BYTES: u32 = 1024;
/// The length of the substrings by which segments are rated, as in zstd's default.
const SUBSTRING_BYTES: u32 = 8;
/// Substrings are counted in a table with indexes of this many bits, which fits into the CPU's second cache.
const COUNTER_BITS: u32 = 16;
/// One of this many substrings is counted.
const COUNTING_STRIDE: u32 = 4;

/// Builds a dictionary of up to `bytes_max` from samples that follow each other. None if they are too few or too
/// uniform.
pub(crate) fn build(samples: &[u8], lens: &[usize], bytes_max: usize) -> Option<Vec<u8>> {
    assert_eq!(lens.iter().sum::<usize>(), samples.len(), "the lengths are those of the samples");
    let count = u32::try_from(lens.len()).ok()?;
    // A zero selects zstd's default.
    let parameters = ZDICT_fastCover_params_t {
        k: SEGMENT_BYTES,
        d: SUBSTRING_BYTES,
        f: COUNTER_BITS,
        steps: 0,
        nbThreads: 0,
        splitPoint: 0.0,
        accel: COUNTING_STRIDE,
        shrinkDict: 0,
        shrinkDictMaxRegression: 0,
        zParams: ZDICT_params_t { compressionLevel: 0, notificationLevel: 0, dictID: 0 },
    };

    let mut dictionary = vec![0; bytes_max];
    // SAFETY: zstd writes at most `bytes_max` bytes to the dictionary. It reads `count` lengths, and as many bytes of
    // the samples as they add up to. It keeps no pointer.
    let len = unsafe {
        let (target, source) = (dictionary.as_mut_ptr().cast(), samples.as_ptr().cast());
        let len =
            ZDICT_trainFromBuffer_fastCover(target, bytes_max, source, lens.as_ptr(), count, parameters);
        (ZDICT_isError(len) == 0).then_some(len)
    };
    dictionary.truncate(len?);
    Some(dictionary)
}
