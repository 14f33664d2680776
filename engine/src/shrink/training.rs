//! Trains a dictionary on a sample of the history, and decides whether it is worth storing.
//!
//! The sample is spread evenly over the bytes of the tree, and depends only on its content. Every eighth value is kept
//! from the training, to compare the new dictionary with the current one. Reads, memory and time are bounded: about
//! 5 MiB of values, and 0.1 s of CPU.

use std::collections::HashSet;
use std::sync::Arc;

use super::fast_cover;
use crate::error::StoreError;
use crate::file::access::ReadMode;
use crate::page::compress::{COMPRESS_BYTES_MIN, Compressed, Compressor};
use crate::page::dictionary::{DICTIONARY_BYTES_MAX, DICTIONARY_VALUE_BYTES_MAX, Dictionary};
use crate::page::{CellValue, Location, VALUE_INLINE_MAX};
use crate::root::State;
use crate::tree::node::NodeRef;
use crate::tree::search::{Tree, TreeRoot};
use crate::tree::sums;
use crate::tree_id::TreeId;

/// About 500 pods. A quarter as many make a dictionary that is 4 % worse.
pub(crate) const SAMPLE_BYTES: usize = 4 << 20;
const PROBES_MAX: u64 = 8192;
/// The search gives up after this many probes in a row without a value that may compress.
const MISSES_MAX: u64 = 128;
/// One of this many values is held out.
pub(crate) const HELD_OUT_DIVISOR: usize = 8;
/// 2^64 divided by the golden ratio. Its multiples are evenly spread, however many there are.
const GOLDEN_STEP: u64 = 0x9E37_79B9_7F4A_7C15;
/// A dictionary must save at least its own two copies.
const SAVED_BYTES_MIN: u64 = 2 * DICTIONARY_BYTES_MAX as u64;
/// It must also make the values this much smaller.
const GAIN_PERCENT_MIN: u64 = 10;
/// From this gain on, rewriting the existing values pays off.
const RECOMPRESS_GAIN_PERCENT_MIN: u64 = 25;

/// The result of a training.
#[derive(Debug)]
pub(crate) enum Trained {
    /// The values are too few or do not compress, or the current dictionary is good enough.
    NoGain,
    /// The current dictionary is good enough, but many values lack it: a restart has interrupted their recompression.
    Unapplied,
    /// All numbers are taken.
    NoNumber,
    /// The dictionary is registered, but not stored yet.
    Better { dictionary: Arc<Dictionary>, should_recompress: bool },
}

#[derive(Default)]
struct Sample {
    /// The values to train on, one after another, and their lengths.
    bytes: Vec<u8>,
    lens: Vec<usize>,
    held_out: Vec<u8>,
    held_out_lens: Vec<usize>,
    /// The size of the sampled values that are in the file.
    on_disk: Compressed,
    /// An estimate of the bytes of all such values in the tree.
    population_bytes: u64,
}

/// Blocks. Errors: Io, Corrupt.
pub(super) fn train(state: Arc<State>) -> Result<Trained, StoreError> {
    let source = state.source.clone();
    let Some(number) = source.unused_dictionary_number() else { return Ok(Trained::NoNumber) };
    let (sample, current) = (Sample::of(&state)?, state.dictionaries.current(&source).cloned());
    drop(state);

    let has_current = current.is_some();
    let before = sample.stored_per_mille(current);
    let on_disk =
        sample.on_disk.stored.saturating_mul(1000).checked_div(sample.on_disk.len).unwrap_or(before);
    let is_unapplied = has_current
        && !sample.held_out.is_empty()
        && before * 100 <= on_disk * (100 - RECOMPRESS_GAIN_PERCENT_MIN);
    let without_gain = if is_unapplied { Trained::Unapplied } else { Trained::NoGain };

    let size = |per_mille: u64| sample.population_bytes / 1000 * per_mille;
    if size(before) < 2 * SAVED_BYTES_MIN {
        return Ok(without_gain);
    }

    let bytes = fast_cover::build(&sample.bytes, &sample.lens, DICTIONARY_BYTES_MAX);
    let Some(mut dictionary) = bytes.and_then(|bytes| Dictionary::new(number, bytes, 0)).map(Arc::new) else {
        return Ok(without_gain);
    };

    let after = sample.stored_per_mille(Some(dictionary.clone()));
    let gain = before.saturating_sub(after);
    if gain * 100 < before * GAIN_PERCENT_MIN || size(gain) < SAVED_BYTES_MIN {
        return Ok(without_gain);
    }

    Arc::get_mut(&mut dictionary).expect("the compressor has been dropped").stored_per_mille = after as u16;
    source.register_dictionary(&dictionary);
    // With their own dictionaries, the values may take less than with the current one.
    let should_recompress =
        is_unapplied || after * 100 <= before.min(on_disk) * (100 - RECOMPRESS_GAIN_PERCENT_MIN);
    Ok(Trained::Better { dictionary, should_recompress })
}

impl Sample {
    fn of(state: &State) -> Result<Sample, StoreError> {
        let (tree, root) = state.view().with_mode(ReadMode::SinglePass).tree(TreeId::Key);
        let mut sample = Sample::default();
        let Some(top) = tree.top(root)? else { return Ok(sample) };
        let tree_bytes = match root {
            TreeRoot::Empty => 0,
            TreeRoot::Disk(link) => link.sums.bytes,
            TreeRoot::Memory(node) => sums::of_node(node).bytes,
        };

        let (mut seen, mut compressor) = (HashSet::new(), Compressor::new(true));
        // Beyond half of the tree, most probes would find a value for the second time.
        let wanted_bytes = SAMPLE_BYTES.min((tree_bytes / 2) as usize);
        let (mut probes, mut hits, mut last_hit) = (0, 0, 0);
        while probes < PROBES_MAX && probes - last_hit < MISSES_MAX && sample.bytes.len() < wanted_bytes {
            probes += 1;
            let offset = (u128::from(probes.wrapping_mul(GOLDEN_STEP)) * u128::from(tree_bytes)) >> 64;
            let (leaf, i) = entry_at(tree, top.clone(), offset as u64)?;
            if !(VALUE_INLINE_MAX + 1..=DICTIONARY_VALUE_BYTES_MAX).contains(&leaf.page().value_len(i)) {
                continue;
            }

            let value = tree.value(&leaf, i)?;
            // Encrypted values would only waste room in the dictionary. Short ones may compress only with one.
            if value.len() >= COMPRESS_BYTES_MIN && compressor.compress(&value).is_none() {
                continue;
            }
            last_hit = probes;
            hits += 1;
            if seen.insert(leaf.page().key(i).0.to_vec()) {
                sample.add(&value);
                if let CellValue::Large(Location::Disk(large), _) = leaf.page().value(i) {
                    sample.on_disk.len += u64::from(large.len);
                    sample.on_disk.stored += u64::from(large.stored);
                }
            }
        }

        sample.population_bytes = if last_hit == 0 { 0 } else { tree_bytes / probes * hits };
        Ok(sample)
    }

    fn add(&mut self, value: &[u8]) {
        if (self.lens.len() + self.held_out_lens.len()).is_multiple_of(HELD_OUT_DIVISOR) {
            self.held_out.extend_from_slice(value);
            self.held_out_lens.push(value.len());
        } else {
            self.bytes.extend_from_slice(value);
            self.lens.push(value.len());
        }
    }

    /// The size of the held-out values as a checkpoint would store them, in thousandths of their length.
    fn stored_per_mille(&self, dictionary: Option<Arc<Dictionary>>) -> u64 {
        let stored = stored_bytes(&self.held_out, &self.held_out_lens, dictionary);
        (stored * 1000).div_ceil(self.held_out.len().max(1) as u64)
    }
}

/// The size of consecutive values as a checkpoint would store them.
pub(super) fn stored_bytes(mut bytes: &[u8], lens: &[usize], dictionary: Option<Arc<Dictionary>>) -> u64 {
    let (mut compressor, mut stored) = (Compressor::new(true), 0);
    compressor.set_dictionary(dictionary);
    for len in lens {
        stored += compressor.compress(&bytes[..*len]).map_or(*len, <[u8]>::len) as u64;
        bytes = &bytes[*len..];
    }
    stored
}

/// The leaf and the cell of the entry that has this offset among all keys and values of a subtree.
fn entry_at<'a>(
    tree: Tree<'a>,
    mut node: NodeRef<'a>,
    mut offset: u64,
) -> Result<(NodeRef<'a>, usize), StoreError> {
    loop {
        let page = node.page();
        let bytes = |i| match page.is_leaf() {
            true => (page.key(i).0.len() + page.value_len(i)) as u64,
            false => match (page.child(i), &node) {
                (Location::Disk(link), _) => link.sums.bytes,
                (Location::Memory(at), NodeRef::Dirty(branch)) => sums::of_node(branch.child_at(at)).bytes,
                (Location::Memory(_), _) => unreachable!("a validated page never refers to memory"),
            },
        };

        let mut i = 0;
        while i + 1 < page.count() && offset >= bytes(i) {
            offset -= bytes(i);
            i += 1;
        }
        if page.is_leaf() {
            return Ok((node, i));
        }
        node = tree.child(&node, i)?;
    }
}
