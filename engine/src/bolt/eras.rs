//! Plans the dictionaries of an import, from samples of the whole history.
//!
//! A member trains a new dictionary when its data changes, so each of them fits a range of revisions: an *era*. An
//! import has to find these ranges again, or its store would be several times as large.
//!
//! The first candidate is trained on the whole history. A range is halved for as long as the dictionaries of its
//! halves do better on held-out values. The cheapest sequence of candidates then gives the eras. The plan depends only
//! on the file. Memory holds one training's sample, and at most 63 candidates.

use std::ops::Range;
use std::sync::Arc;

use super::error::BoltError;
use super::file::BoltFile;
use crate::page::VALUE_INLINE_MAX;
use crate::page::compress::{COMPRESS_BYTES_MIN, Compressor};
use crate::page::dictionary::{
    DICTIONARIES_MAX, DICTIONARY_BYTES_MAX, DICTIONARY_VALUE_BYTES_MAX, Dictionary,
};
use crate::shrink::fast_cover;
use crate::shrink::training::{HELD_OUT_DIVISOR, SAMPLE_BYTES};

/// About this many values represent a large file.
const SAMPLED_VALUES: u64 = 16 << 10;
/// A training reads at most this much to find values that compress.
const READ_BYTES_MAX: usize = 4 * SAMPLE_BYTES;
/// Values that take less than this cannot pay for another dictionary, and for the gap between its copies.
const STORED_BYTES_MIN: u64 = 192 << 10;
/// A dictionary is at most its sample divided by this.
const DICTIONARY_DIVISOR: usize = 3;
/// The shortest ranges are half as long as the average era of a store with all dictionaries.
const HALVINGS_MAX: u32 = 5;
/// Halving must save a range's size divided by this. With 15 unrelated eras, the first one saves a fifteenth.
const HALVING_GAIN_DIVISOR: u64 = 32;
const HALVING_GAIN_BYTES_MIN: u64 = 32 << 10;
/// Another era must save this much. That is less than its dictionary takes, which the quota does not count.
const ERA_GAIN_BYTES_MIN: u64 = 96 << 10;
/// One number stays free for the member's next training.
const ERAS_MAX: usize = DICTIONARIES_MAX as usize - 1;

/// A dictionary for the history from an offset in its entries on.
#[derive(Debug)]
pub(super) struct Era {
    pub(super) first_entry: u64,
    pub(super) dictionary: Arc<Dictionary>,
}

/// A sampled value.
#[derive(Debug, Clone, Copy)]
struct Sampled {
    entry: u64,
    offset: u64,
    len: usize,
    /// The bytes of values that it represents.
    weight: u64,
}

struct Candidate {
    bytes: Vec<u8>,
    /// The held-out values that it was tried on, and the stored bytes that each of them represents.
    range: Range<usize>,
    costs: Vec<u64>,
}

impl Candidate {
    fn cost(&self, range: Range<usize>) -> u64 {
        self.costs[range.start - self.range.start..range.end - self.range.start].iter().sum()
    }
}

struct Samples<'f> {
    file: &'f BoltFile,
    /// In a random order, since the dictionary builder takes equally much from each part of its input.
    training: Vec<Sampled>,
    /// In the order of the history. All ranges are indexes into these.
    held_out: Vec<Sampled>,
}

/// Returns the eras in order, or none if no dictionary pays off. Errors: Io, Damaged.
pub(super) fn plan(file: &BoltFile) -> Result<Vec<Era>, BoltError> {
    let samples = Samples::of(file)?;
    let all = 0..samples.held_out.len();
    let plain: u64 = samples.costs(&[], &samples.held_out)?.iter().sum();
    let whole = if plain < STORED_BYTES_MIN { None } else { samples.train(all.clone())? };
    let Some(whole) = whole else { return Ok(Vec::new()) };

    let mut candidates = Vec::new();
    samples.add_with_halves(whole, HALVINGS_MAX, &mut candidates)?;
    let mut era_bytes = ERA_GAIN_BYTES_MIN;
    let sequence = loop {
        let sequence = cheapest_sequence(&candidates, all.len(), era_bytes);
        if sequence.len() <= ERAS_MAX {
            break sequence;
        }
        era_bytes += era_bytes / 4;
    };

    let (mut eras, mut total) = (Vec::new(), 0);
    for (number, (range, chosen)) in (1..).zip(sequence) {
        // The candidate may have seen only a part of its era, or parts of others too.
        let exact = if range == all { None } else { samples.train(range.clone())? };
        let cost = |candidate: &Candidate| candidate.cost(range.clone());
        let best = exact.as_ref().filter(|exact| cost(exact) < cost(chosen)).unwrap_or(chosen);
        // The file has two copies of each dictionary.
        total += cost(best) + 2 * best.bytes.len() as u64;

        let len: u64 = samples.held_out[range.clone()].iter().map(|value| value.weight).sum();
        let dictionary =
            Dictionary::new(number, best.bytes.clone(), (cost(best) * 1000).div_ceil(len) as u16);
        let first_entry = match eras.last() {
            Some(Era { dictionary: previous, .. }) => {
                samples.boundary(range.start, &previous.bytes, &best.bytes)?
            }
            None => 0,
        };
        eras.extend(dictionary.map(|dictionary| Era { first_entry, dictionary: Arc::new(dictionary) }));
    }
    Ok(if total < plain { eras } else { Vec::new() })
}

/// The finalizer of SplitMix64. A regular step could keep missing one kind of value in a periodic history.
fn scramble(number: u64) -> u64 {
    let number = (number ^ (number >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    let number = (number ^ (number >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    number ^ (number >> 31)
}

impl Samples<'_> {
    /// Chooses values with a probability that is proportional to their length.
    fn of(file: &BoltFile) -> Result<Samples<'_>, BoltError> {
        let mut samples = Samples { file, training: Vec::new(), held_out: Vec::new() };
        let Some(bucket) = file.bucket(b"key")?.filter(|_| file.size() >= STORED_BYTES_MIN) else {
            return Ok(samples);
        };

        let (mut entries, stride) = (file.entries(&bucket)?, file.size().div_ceil(SAMPLED_VALUES));
        let mut sampled = Vec::new();
        for entry in 0.. {
            let Some(found) = entries.next()? else { break };
            let len = found.value.len();
            let may_use_dictionary = (VALUE_INLINE_MAX + 1..=DICTIONARY_VALUE_BYTES_MAX).contains(&len);
            if may_use_dictionary && scramble(entry) % stride < len as u64 {
                sampled.push(Sampled { entry, offset: found.offset, len, weight: stride.max(len as u64) });
            }
        }

        for group in sampled.chunks_mut(HELD_OUT_DIVISOR) {
            group.sort_by_key(|value| scramble(value.offset));
            samples.held_out.push(Sampled { weight: group[0].weight * group.len() as u64, ..group[0] });
            samples.training.extend(&group[1..]);
        }
        samples.training.sort_by_key(|value| scramble(!value.entry));
        Ok(samples)
    }

    /// The entry halfway between a held-out value and the previous one.
    fn entry_before(&self, at: usize) -> u64 {
        match self.held_out.get(at) {
            None => u64::MAX,
            Some(_) if at == 0 => 0,
            Some(value) => (self.held_out[at - 1].entry + value.entry).div_ceil(2),
        }
    }

    /// The best entry for a change of the dictionary, between a held-out value and the previous one.
    fn boundary(&self, at: usize, old: &[u8], new: &[u8]) -> Result<u64, BoltError> {
        let gap = self.held_out[at - 1].entry..self.held_out[at].entry;
        let mut values: Vec<_> =
            self.training.iter().copied().filter(|value| gap.contains(&value.entry)).collect();
        values.sort_by_key(|value| value.entry);

        let (old, new) = (self.costs(old, &values)?, self.costs(new, &values)?);
        let best = (0..=values.len()).min_by_key(|i| old[..*i].iter().chain(&new[*i..]).sum::<u64>());
        Ok(best.and_then(|i| values.get(i)).map_or(gap.end, |value| value.entry))
    }

    fn read(&self, value: &Sampled) -> Result<Vec<u8>, BoltError> {
        let mut bytes = vec![0; value.len];
        self.file.read(&mut bytes, value.offset).map(|()| bytes)
    }

    /// The stored bytes that each value represents. An empty dictionary stands for none.
    fn costs(&self, dictionary: &[u8], values: &[Sampled]) -> Result<Vec<u64>, BoltError> {
        let mut compressor = Compressor::new(true);
        if !dictionary.is_empty() {
            compressor.set_dictionary(Dictionary::new(1, dictionary.to_vec(), 0).map(Arc::new));
        }
        let cost = |value: &Sampled| {
            let stored = compressor.compress(&self.read(value)?).map_or(value.len, <[u8]>::len);
            Ok(value.weight * stored as u64 / value.len as u64)
        };
        values.iter().map(cost).collect()
    }

    /// None if the range has too few values that compress.
    fn train(&self, range: Range<usize>) -> Result<Option<Candidate>, BoltError> {
        let entries = self.entry_before(range.start)..self.entry_before(range.end);
        let (mut sample, mut lens, mut read_bytes) = (Vec::new(), Vec::new(), 0);
        let mut compressor = Compressor::new(true);
        for value in self.training.iter().filter(|value| entries.contains(&value.entry)) {
            let bytes = self.read(value)?;
            // Encrypted values would only waste room in the dictionary.
            if value.len < COMPRESS_BYTES_MIN || compressor.compress(&bytes).is_some() {
                sample.extend_from_slice(&bytes);
                lens.push(value.len);
            }
            read_bytes += value.len;
            if sample.len() >= SAMPLE_BYTES || read_bytes >= READ_BYTES_MAX {
                break;
            }
        }

        let bytes_max = DICTIONARY_BYTES_MAX.min(sample.len() / DICTIONARY_DIVISOR);
        let Some(bytes) = fast_cover::build(&sample, &lens, bytes_max) else { return Ok(None) };
        Ok(Some(Candidate { costs: self.costs(&bytes, &self.held_out[range.clone()])?, bytes, range }))
    }

    /// Adds a candidate, and those for the parts of its range that do better.
    fn add_with_halves(
        &self,
        mut candidate: Candidate,
        halvings: u32,
        candidates: &mut Vec<Candidate>,
    ) -> Result<(), BoltError> {
        let Range { start, end } = candidate.range;
        if halvings > 0 && end - start > 1 && candidate.cost(start..end) >= STORED_BYTES_MIN {
            let middle = start.midpoint(end);
            let halves: Vec<_> =
                [self.train(start..middle)?, self.train(middle..end)?].into_iter().flatten().collect();
            let is_better = |half: &Candidate| {
                let before = candidate.cost(half.range.clone());
                half.cost(half.range.clone()) + HALVING_GAIN_BYTES_MIN.max(before / HALVING_GAIN_DIVISOR)
                    < before
            };
            if halves.iter().any(is_better) {
                halves
                    .into_iter()
                    .try_for_each(|half| self.add_with_halves(half, halvings - 1, candidates))?;
            }
        }

        // An era may reach beyond the range. If it reaches further than this, a longer range lies within it.
        let reach = 2 * (end - start);
        candidate.range = start.saturating_sub(reach)..self.held_out.len().min(end + reach);
        let before = self.costs(&candidate.bytes, &self.held_out[candidate.range.start..start])?;
        let after = self.costs(&candidate.bytes, &self.held_out[end..candidate.range.end])?;
        candidate.costs = [before, candidate.costs, after].concat();
        candidates.push(candidate);
        Ok(())
    }
}

/// Assigns ranges of the held-out values to candidates, by Viterbi's algorithm. Each range costs its values and
/// `era_bytes`.
fn cheapest_sequence(
    candidates: &[Candidate],
    values: usize,
    era_bytes: u64,
) -> Vec<(Range<usize>, &Candidate)> {
    // For each candidate: the cost of the best sequence that ends with it, and the start of its last range.
    let mut open = vec![(u64::MAX, 0); candidates.len()];
    // For each value: the best of those, and its candidate.
    let mut best: Vec<((u64, usize), usize)> = Vec::with_capacity(values);
    for at in 0..values {
        let before = best.last().map_or(0, |((cost, _), _)| *cost);
        let steps = candidates.iter().enumerate().filter(|(_, candidate)| candidate.range.contains(&at));
        let steps = steps.map(|(i, candidate)| {
            open[i] = open[i].min((before + era_bytes, at));
            open[i].0 += candidate.cost(at..at + 1);
            (open[i], i)
        });
        best.push(steps.min().expect("one candidate covers the whole history"));
    }

    let mut sequence = Vec::new();
    while let Some(&((_, start), i)) = best.last() {
        sequence.insert(0, (start..best.len(), &candidates[i]));
        best.truncate(start);
    }
    sequence
}
