//! The dictionaries of a checkpoint, and their copies in the file.
//!
//! No peer has this member's dictionaries, and many values depend on each. So the file has two copies of each, and an
//! open store keeps all of them in memory. A copy that is damaged, too near the other, or in the way of shrinking, is
//! only marked: the next checkpoint writes the dictionary again from memory.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::combine::combine;
use super::meta::DictionaryRef;
use super::source::Source;
use crate::error::StoreError;
use crate::page::PAGE;
use crate::page::dictionary::{Dictionary, Numbers};
use crate::page::extent::Extent;

/// The pages between the two copies. No run of damage up to that length, 128 KiB, touches both.
const GAP_PAGES_MIN: u64 = 32;

/// A dictionary with its place in the file. Checkpoints share it until one of them moves it.
#[derive(Debug)]
pub(crate) struct StoredDictionary {
    pub(crate) dictionary: Arc<Dictionary>,
    pub(crate) reference: DictionaryRef,
    must_move: AtomicBool,
}

impl StoredDictionary {
    pub(crate) fn new(dictionary: Arc<Dictionary>, pages: [u64; 2]) -> Arc<StoredDictionary> {
        let reference = DictionaryRef {
            number: dictionary.number,
            pages,
            len: dictionary.bytes.len() as u32,
            crc: dictionary.crc,
            stored_per_mille: dictionary.stored_per_mille,
        };
        Arc::new(StoredDictionary { dictionary, reference, must_move: AtomicBool::new(false) })
    }

    /// Makes the next checkpoint write both copies to new pages.
    pub(crate) fn request_move(&self) {
        self.must_move.store(true, Ordering::Relaxed);
    }

    pub(crate) fn must_move(&self) -> bool {
        self.must_move.load(Ordering::Relaxed)
    }

    /// Reads and registers a dictionary. Errors: Io; Corrupt or Unreadable if its two copies together lack a page.
    pub(crate) fn load(
        source: &Source,
        reference: &DictionaryRef,
    ) -> Result<Arc<StoredDictionary>, StoreError> {
        let (bytes, damage) = match reference.pages.map(|page| read_copy(source, reference, page)) {
            [Err(error @ StoreError::Io { .. }), _] | [_, Err(error @ StoreError::Io { .. })] => {
                return Err(error);
            }
            [Err(error), Err(_)] => match combine(&read_pages(source, reference)?, reference.crc) {
                Some(bytes) => (bytes, Some(error)),
                None => return Err(error),
            },
            [Ok(bytes), other] | [other, Ok(bytes)] => (bytes, other.err()),
        };

        let dictionary = Dictionary::new(reference.number, bytes, reference.stored_per_mille)
            .ok_or_else(|| source.corrupt(reference.pages[0], "validity of a dictionary", 1, 0))?;
        let stored = StoredDictionary::new(Arc::new(dictionary), reference.pages);
        source.register_dictionary(&stored.dictionary);
        if let Some(error) = damage {
            log::warn!(
                "a compression dictionary is damaged; using the intact pages of its two copies: {error}"
            );
            stored.request_move();
        }

        // An older build, or the image of a small store, may have put the copies side by side.
        let [first, second] = reference.extents();
        if !are_apart(first, second) {
            stored.request_move();
        }
        Ok(stored)
    }
}

/// Whether two copies are far enough from each other.
pub(crate) fn are_apart(first: Extent, second: Extent) -> bool {
    first.page.abs_diff(second.page) >= u64::from(first.pages) + GAP_PAGES_MIN
}

/// Reads each page of both copies by itself. An unreadable page counts as zeros. Errors: Io.
fn read_pages(source: &Source, reference: &DictionaryRef) -> Result<Vec<[Vec<u8>; 2]>, StoreError> {
    let read = |first: u64, offset: usize| {
        let len = PAGE.min(reference.len as usize - offset);
        match source.read_medium(first + (offset / PAGE) as u64, PAGE) {
            Ok(page) => Ok(page[..len].to_vec()),
            Err(error @ StoreError::Io { .. }) => Err(error),
            Err(_) => Ok(vec![0; len]),
        }
    };
    let [first, second] = reference.pages;
    let offsets = (0..reference.len as usize).step_by(PAGE);
    offsets.map(|offset| Ok([read(first, offset)?, read(second, offset)?])).collect()
}

/// Reads and verifies the copy that begins at `page`, bypassing all caches. Errors: Io, Unreadable, Corrupt.
pub(crate) fn read_copy(
    source: &Source,
    reference: &DictionaryRef,
    page: u64,
) -> Result<Vec<u8>, StoreError> {
    let blocks = source.read_medium(page, reference.extents()[0].bytes() as usize)?;
    let bytes = &blocks[..reference.len as usize];
    match crc32c::crc32c(bytes) {
        found if found == reference.crc => Ok(bytes.to_vec()),
        found => Err(source.corrupt(page, "checksum of a dictionary", reference.crc.into(), found.into())),
    }
}

/// What a checkpoint changes about the dictionaries.
#[derive(Debug, Clone)]
pub(crate) enum DictionaryChange {
    /// Stores a new one, and compresses with it.
    Add(Arc<Dictionary>),
    /// Stops writing values with one, even moved ones. A successor is added.
    Withdraw { number: u8, successor: Option<Arc<Dictionary>> },
    /// Frees those with these numbers. No value may use them.
    Remove(Vec<u8>),
}

/// The dictionaries of one checkpoint, oldest first. A root keeps those of its checkpoint in memory.
///
/// The second field has the withdrawn ones. The file does not record them.
#[derive(Debug, Clone, Default)]
pub(crate) struct Dictionaries(pub(crate) Arc<Vec<Arc<StoredDictionary>>>, pub(crate) Numbers);

impl Dictionaries {
    /// Errors: Io; Corrupt or Unreadable if a dictionary is lost.
    pub(crate) fn load(source: &Source, references: &[DictionaryRef]) -> Result<Dictionaries, StoreError> {
        let loaded = references.iter().map(|reference| StoredDictionary::load(source, reference));
        Ok(Dictionaries(Arc::new(loaded.collect::<Result<_, _>>()?), Numbers::default()))
    }

    /// The dictionary that compresses new values: the newest that is not withdrawn, if the store compresses at all.
    pub(crate) fn current(&self, source: &Source) -> Option<&Arc<Dictionary>> {
        let newest = self.0.iter().rfind(|stored| !self.is_withdrawn(stored.reference.number));
        newest.filter(|_| source.compresses()).map(|stored| &stored.dictionary)
    }

    /// The numbers of all the others. They get no new values.
    pub(crate) fn retired(&self, source: &Source) -> Vec<u8> {
        let current = self.current(source).map(|current| current.number);
        self.numbers().filter(|number| Some(*number) != current).collect()
    }

    pub(crate) fn numbers(&self) -> impl Iterator<Item = u8> {
        self.0.iter().map(|stored| stored.reference.number)
    }

    pub(crate) fn has(&self, number: u8) -> bool {
        self.numbers().any(|own| own == number)
    }

    pub(crate) fn is_withdrawn(&self, number: u8) -> bool {
        self.1.has(number)
    }

    /// The same dictionaries, with one more withdrawn.
    pub(crate) fn withdrawing(&self, number: u8) -> Dictionaries {
        Dictionaries(self.0.clone(), self.1.with(number))
    }

    pub(crate) fn references(&self) -> Vec<DictionaryRef> {
        self.0.iter().map(|stored| stored.reference).collect()
    }

    pub(crate) fn extents(&self) -> impl Iterator<Item = Extent> {
        self.0.iter().flat_map(|stored| stored.reference.extents())
    }

    /// Whether a checkpoint has made the change.
    pub(crate) fn reflects(&self, change: &DictionaryChange) -> bool {
        let has = |number: &u8| self.has(*number);
        match change {
            DictionaryChange::Add(dictionary) => has(&dictionary.number),
            DictionaryChange::Withdraw { number, successor } => {
                self.is_withdrawn(*number) && successor.iter().all(|successor| has(&successor.number))
            }
            DictionaryChange::Remove(numbers) => !numbers.iter().any(has),
        }
    }

    pub(crate) fn must_move(&self) -> bool {
        self.0.iter().any(|stored| stored.must_move())
    }

    pub(crate) fn cancel_moves(&self) {
        self.0.iter().for_each(|stored| stored.must_move.store(false, Ordering::Relaxed));
    }

    /// Requests that the dictionaries with a copy at or after page `end` move. Returns whether any has to move.
    pub(crate) fn request_moves(&self, end: u64) -> bool {
        let past_end = self.0.iter().filter(|stored| stored.reference.pages.iter().any(|page| *page >= end));
        past_end.for_each(|stored| stored.request_move());
        self.must_move()
    }
}
