//! Writes the dictionaries that a checkpoint adds or moves.
//!
//! Only a checkpoint changes the set of dictionaries, together with the values that it compresses. So no crash leaves
//! a value without its dictionary.

use std::sync::Arc;

use super::pages::PageWriter;
use crate::error::StoreError;
use crate::file::dictionaries::{Dictionaries, DictionaryChange, StoredDictionary, are_apart};
use crate::page::dictionary::{Dictionary, Numbers};
use crate::page::extent::Extent;

enum Planned {
    Kept(Arc<StoredDictionary>),
    /// With the first page of each copy, once that is written.
    Written(Arc<Dictionary>, [u64; 2]),
}

/// The dictionaries of a checkpoint that is being written, oldest first, and the withdrawn ones among them.
pub(super) struct DictionaryPlan(Vec<Planned>, Numbers);

impl DictionaryPlan {
    /// Adds the extents that the checkpoint stops using to `replaced`.
    pub(super) fn new(
        before: &Dictionaries,
        change: Option<&DictionaryChange>,
        replaced: &mut Vec<Extent>,
    ) -> DictionaryPlan {
        let (mut plan, mut withdrawn) = (Vec::new(), Numbers::default());
        for stored in before.0.iter() {
            let number = stored.reference.number;
            if matches!(change, Some(DictionaryChange::Remove(numbers)) if numbers.contains(&number)) {
                replaced.extend(stored.reference.extents());
                continue;
            }

            if before.is_withdrawn(number) {
                withdrawn = withdrawn.with(number);
            }
            if stored.must_move() {
                replaced.extend(stored.reference.extents());
                plan.push(Planned::Written(stored.dictionary.clone(), [0; 2]));
            } else {
                plan.push(Planned::Kept(stored.clone()));
            }
        }

        let added = match change {
            Some(DictionaryChange::Add(dictionary)) => Some(dictionary),
            Some(DictionaryChange::Withdraw { number, successor }) => {
                withdrawn = withdrawn.with(*number);
                successor.as_ref()
            }
            Some(DictionaryChange::Remove(_)) | None => None,
        };
        if let Some(dictionary) = added {
            assert!(!before.has(dictionary.number), "a new dictionary has an unused number");
            plan.push(Planned::Written(dictionary.clone(), [0; 2]));
        }
        DictionaryPlan(plan, withdrawn)
    }

    /// The dictionaries with which the checkpoint may write values, oldest first.
    pub(super) fn usable(&self) -> impl Iterator<Item = &Arc<Dictionary>> {
        let all = self.0.iter().map(|planned| match planned {
            Planned::Kept(stored) => &stored.dictionary,
            Planned::Written(dictionary, _) => dictionary,
        });
        all.filter(|dictionary| !self.1.has(dictionary.number))
    }

    /// Writes copy 0 or 1 of each dictionary that needs new pages.
    pub(super) fn write(&mut self, copy: usize, out: &mut PageWriter<'_>) -> Result<(), StoreError> {
        for planned in &mut self.0 {
            if let Planned::Written(dictionary, pages) = planned {
                let first = pages[0];
                let fits = |extent| copy == 0 || are_apart(Extent { page: first, ..extent }, extent);
                pages[copy] = out.run_where(&dictionary.bytes, fits)?.page;
            }
        }
        Ok(())
    }

    /// Both copies must have been written.
    pub(super) fn finish(self) -> Dictionaries {
        let stored = self.0.into_iter().map(|planned| match planned {
            Planned::Kept(stored) => stored,
            Planned::Written(dictionary, pages) => StoredDictionary::new(dictionary, pages),
        });
        Dictionaries(Arc::new(stored.collect()), self.1)
    }
}
