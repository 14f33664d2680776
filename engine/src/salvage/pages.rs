//! Reads pages and values of a damaged file, also those that no intact link leads to.
//!
//! A node that a scan finds is well-formed, but may be outdated. A whole page may also be damaged, since only an
//! encoded leaf has a checksum of its own.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeSet;
use std::sync::Arc;

use crate::file::dictionaries::StoredDictionary;
use crate::file::meta::Meta;
use crate::file::source::Source;
use crate::page::compress::decompress;
use crate::page::dictionary::{DICTIONARIES_MAX, DICTIONARY_BYTES_MAX, Dictionary};
use crate::page::encoded::sealed_leaf_at;
use crate::page::extent::LargeRef;
use crate::page::link::Form;
use crate::page::{CellValue, Link, Location, PAGE, PageView};
use crate::repair::flipped_byte::read_stored;
use crate::tree_id::TreeId;

const DICTIONARY_MAGIC: [u8; 4] = 0xec30_a437_u32.to_le_bytes();
/// Each search for an unlisted dictionary reads the whole file.
const DICTIONARY_SEARCHES_MAX: u8 = 16;

#[derive(Debug)]
pub(super) struct Pages {
    pub(super) source: Source,
    /// The intact meta pages, newest first.
    pub(super) metas: Vec<Meta>,
    dictionaries: RefCell<Vec<Arc<Dictionary>>>,
    searches_left: Cell<u8>,
    /// The result of reading the whole file, once damage has made that necessary.
    found: OnceCell<Vec<Found>>,
}

/// A node that a scan has found.
#[derive(Debug)]
struct Found {
    tree: u8,
    page: u64,
    form: Form,
    check: u32,
}

impl Pages {
    /// `lists_dictionaries` says that the meta pages are recent enough to name the dictionaries in use.
    pub(super) fn new(source: Source, metas: Vec<Meta>, lists_dictionaries: bool) -> Pages {
        let listed = metas.iter().flat_map(|meta| &meta.dictionaries);
        let loaded = listed.filter_map(|reference| StoredDictionary::load(&source, reference).ok());
        let dictionaries = RefCell::new(loaded.map(|stored| stored.dictionary.clone()).collect());
        let searches_left = Cell::new(if lists_dictionaries { 0 } else { DICTIONARY_SEARCHES_MAX });
        Pages { source, metas, dictionaries, searches_left, found: OnceCell::new() }
    }

    /// The verified page behind a link.
    pub(super) fn read(&self, link: &Link) -> Option<Vec<u8>> {
        self.source.verify_page(link, self.source.read_stored(link).ok()?).ok()
    }

    /// All well-formed nodes of a tree, each with a link that has no sums.
    pub(super) fn scan(&self, tree: TreeId) -> impl Iterator<Item = (Link, Vec<u8>)> {
        let all = self
            .found
            .get_or_init(|| (0..self.source.file_pages()).flat_map(|page| self.find_in(page)).collect());
        all.iter().filter(move |found| found.tree == tree as u8).filter_map(
            |&Found { page, form, check, .. }| {
                let link = Link { page, form, check, ..Link::default() };
                Some((link, self.read(&link)?))
            },
        )
    }

    /// The nodes that seem to begin in a page.
    fn find_in(&self, page: u64) -> Vec<Found> {
        let Ok(bytes) = self.source.read(page, 2 * PAGE).or_else(|_| self.source.read(page, PAGE)) else {
            return Vec::new();
        };
        let leaves = (0..PAGE).filter_map(|at| sealed_leaf_at(page * PAGE as u64 + at as u64, &bytes[at..]));
        let mut found: Vec<_> =
            leaves.map(|(tree, link)| Found { tree, page, form: link.form, check: link.check }).collect();

        let whole = PageView(&bytes[..PAGE]);
        if whole.id() == page {
            found.push(Found {
                tree: whole.tree(),
                page,
                form: Form::default(),
                check: crc32c::crc32c(whole.0),
            });
        }
        found
    }

    /// Page number and checksum of every link into a tree, old ones too. A page that matches one is undamaged.
    pub(super) fn checksums(&self, tree: TreeId) -> BTreeSet<(u64, u32)> {
        let roots = self.metas.iter().filter_map(|meta| root_of(meta, tree));
        let mut all: BTreeSet<_> = roots.map(|link| (link.page, link.check)).collect();
        for (_, bytes) in self.scan(tree).filter(|(_, bytes)| !PageView(bytes).is_leaf()) {
            all.extend(PageView(&bytes).links().map(|(_, link)| (link.page, link.check)));
        }
        all
    }

    pub(super) fn key(&self, page: PageView<'_>, i: usize) -> Option<Vec<u8>> {
        match page.key(i) {
            (key, false) => Some(key.to_vec()),
            (_, true) => self.large(page.large_key(i).0),
        }
    }

    pub(super) fn value(&self, page: PageView<'_>, i: usize) -> Option<Vec<u8>> {
        match page.value(i) {
            CellValue::Inline(range) => Some(page.0[range].to_vec()),
            CellValue::Large(location, _) => self.large(location),
        }
    }

    fn large(&self, location: Location<LargeRef>) -> Option<Vec<u8>> {
        let Location::Disk(large) = location else { return None };
        let stored = read_stored(&self.source, &large)?;
        if !large.is_compressed() {
            return Some(stored);
        }

        let decode = |dictionary: Option<&Dictionary>| {
            decompress(&stored, large.len as usize, dictionary)
                .filter(|value| crc32c::crc32c(value) == large.crc)
        };
        if !(1..=DICTIONARIES_MAX).contains(&large.dictionary) {
            return decode(None);
        }
        let mut known = self.dictionaries.borrow_mut();
        let mut numbered = known.iter().filter(|dictionary| dictionary.number == large.dictionary);
        if let Some(value) = numbered.find_map(|dictionary| decode(Some(dictionary))) {
            return Some(value);
        }

        self.searches_left.set(self.searches_left.get().checked_sub(1)?);
        let mut candidates = self.possible_dictionaries(large.dictionary);
        let (value, found) = candidates.find_map(|found| Some((decode(Some(&found))?, found)))?;
        known.push(Arc::new(found));
        Some(value)
    }

    /// Every run of pages that begins like a dictionary, with and without the zeros at its end.
    fn possible_dictionaries(&self, number: u8) -> impl Iterator<Item = Dictionary> {
        let has_magic = |page: &u64| self.source.read(*page, 4).is_ok_and(|bytes| bytes == DICTIONARY_MAGIC);
        let runs = (0..self.source.file_pages()).filter(has_magic).flat_map(move |page| {
            (1..=DICTIONARY_BYTES_MAX / PAGE)
                .filter_map(move |pages| self.source.read(page, pages * PAGE).ok())
        });
        let trimmed = runs.flat_map(|run| {
            let last = run.iter().rposition(|byte| *byte != 0).unwrap_or(0);
            [run[..=last].to_vec(), run]
        });
        trimmed.filter_map(move |bytes| Dictionary::new(number, bytes, 0))
    }
}

pub(super) fn root_of(meta: &Meta, tree: TreeId) -> Option<Link> {
    meta.roots.get(tree as usize).copied().unwrap_or(meta.delta)
}
