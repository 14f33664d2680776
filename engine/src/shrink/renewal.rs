//! Trains the successor of a dictionary, which may contain parts of values that have been removed since.
//!
//! The successor learns only from the remaining values of that dictionary, however few they are. So a store with
//! several dictionaries for different data stays as well compressed.

use std::collections::BinaryHeap;
use std::hash::{DefaultHasher, Hasher};
use std::sync::Arc;

use super::fast_cover;
use super::training::{SAMPLE_BYTES, stored_bytes};
use crate::error::StoreError;
use crate::file::access::ReadMode;
use crate::file::dictionaries::DictionaryChange;
use crate::page::compress::Compressed;
use crate::page::dictionary::{DICTIONARIES_MAX, DICTIONARY_BYTES_MAX, Dictionary};
use crate::root::State;
use crate::tree::node::NodeRef;
use crate::tree::search::Tree;
use crate::tree_id::TreeId;

const SAMPLE_VALUES_MAX: usize = 8192;
/// A dictionary is at most as long as its sample divided by this.
const SAMPLE_DIVISOR: usize = 4;
/// There is no successor if the values grow without one by less than their size divided by this, or by the minimum.
const GROWTH_DIVISOR: u64 = 32;
const GROWTH_BYTES_MIN: u64 = 16 << 10;

/// The use of all dictionaries, and a random sample of the values of one.
#[derive(Debug)]
pub(crate) struct Survey {
    number: u8,
    usage: [Compressed; DICTIONARIES_MAX as usize + 1],
    /// The keys with the lowest hashes, each with the stored length of its value.
    sample: BinaryHeap<(u64, Vec<u8>, u32)>,
}

impl Survey {
    pub(crate) fn new(number: u8) -> Box<Survey> {
        Box::new(Survey { number, usage: Default::default(), sample: BinaryHeap::new() })
    }

    /// Adds the values of a node of the history. Errors: Io, Corrupt.
    pub(super) fn add<'a>(&mut self, tree: Tree<'a>, node: &NodeRef<'a>) -> Result<(), StoreError> {
        for (i, _, large) in node.page().large_refs() {
            let usage = &mut self.usage[usize::from(large.dictionary)];
            usage.len += u64::from(large.len);
            usage.stored += u64::from(large.stored);

            if large.dictionary == self.number {
                let (key, mut hasher) = (tree.key(node, i)?.to_vec(), DefaultHasher::new());
                hasher.write(&key);
                self.sample.push((hasher.finish(), key, large.stored));
                if self.sample.len() > SAMPLE_VALUES_MAX {
                    self.sample.pop();
                }
            }
        }
        Ok(())
    }

    /// Returns the number of the dictionary to withdraw, and that change. Blocks. Errors: Io, Corrupt.
    pub(super) fn renew(self, state: &State) -> Result<(u8, DictionaryChange), StoreError> {
        let (number, successor) = match state.source.unused_dictionary_number() {
            Some(unused) => (self.number, self.train(state, unused)?),
            // The least used dictionary makes room. Its values move to the current one, whose successor learns them.
            None => {
                let least = state.dictionaries.numbers().min_by_key(|n| self.usage[usize::from(*n)].len);
                (least.unwrap_or(self.number), None)
            }
        };
        successor.iter().for_each(|successor| state.source.register_dictionary(successor));
        Ok((number, DictionaryChange::Withdraw { number, successor }))
    }

    fn train(self, state: &State, unused: u8) -> Result<Option<Arc<Dictionary>>, StoreError> {
        let (mut bytes, mut lens, mut stored) = (Vec::new(), Vec::new(), 0);
        for (_, key, stored_len) in self.sample.into_sorted_vec() {
            if bytes.len() < SAMPLE_BYTES
                && let Some(value) = state.view().with_mode(ReadMode::SinglePass).get(TreeId::Key, &key)?
            {
                bytes.extend_from_slice(&value);
                lens.push(value.len());
                stored += u64::from(stored_len);
            }
        }
        if stored == 0 || !state.source.compresses() {
            return Ok(None);
        }

        let others = state.dictionaries.withdrawing(self.number);
        let without = stored_bytes(&bytes, &lens, others.current(&state.source).cloned());
        let total = self.usage[usize::from(self.number)].stored;
        let growth = without.saturating_sub(stored).saturating_mul(total) / stored;
        if growth < GROWTH_BYTES_MIN.max(total / GROWTH_DIVISOR) {
            return Ok(None);
        }

        let built = fast_cover::build(&bytes, &lens, DICTIONARY_BYTES_MAX.min(bytes.len() / SAMPLE_DIVISOR));
        // The values that it was trained on would promise too much.
        let per_mille = (stored * 1000).div_ceil(bytes.len() as u64) as u16;
        let successor = built.and_then(|built| Dictionary::new(unused, built, per_mille)).map(Arc::new);
        Ok(successor.filter(|successor| stored_bytes(&bytes, &lens, Some(successor.clone())) < without))
    }
}
