//! Extents, and references to the large keys and values that are stored in them.
//!
//! An *overflow extent* holds keys and values that are too large for a page, one after another. It belongs to the one
//! page whose cells refer to it, and is freed with the last reference. If no run of free pages is long enough, it is
//! *scattered* over several (`page_list.rs`). So any free page can serve any value.
//!
//! A reference that passes [`LargeRef::fault`] never points outside its extent.

use std::ops::Range;

use super::compress::COMPRESS_BYTES_MIN;
use super::dictionary::{DICTIONARIES_MAX, DICTIONARY_VALUE_BYTES_MAX};
use super::page_list::{self, ListTag};
use super::value::VALUE_MAX;
use super::{
    CellValue, KEY_INLINE_MAX, Location, Malformed, PAGE, PageView, VALUE_INLINE_MAX, get_u16, get_u32,
    get_u48, put_u16, put_u32, put_u48,
};

/// Size of an encoded reference. The offsets of its fields follow.
pub(crate) const LARGE_REF_BYTES: usize = 28;
const PAGE_AT: usize = 0;
const PAGES_AT: usize = 6;
const OFFSET_AT: usize = 8;
/// The offset has the three bytes before this one.
const DICTIONARY_AT: usize = 11;
const OFFSET_MAX: u32 = (1 << 24) - 1;
const STORED_AT: usize = 12;
/// A reference to a value in memory has only this field and the index in the side table.
pub(crate) const LEN_AT: usize = 16;
const STORED_CRC_AT: usize = 20;
const CRC_AT: usize = 24;

/// A reference to a scattered extent has this bit in its page number, and these two fields.
const SCATTERED: u32 = 1 << 31;
const SCATTERED_OFFSET_AT: usize = 4;
const LIST_TAG_AT: usize = 8;

/// The alignment of keys and values within an extent.
pub(crate) const ALIGN_BYTES: usize = 8;

/// A run of contiguous pages, or a scattered overflow extent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Extent {
    /// The first page of a run. The last page of a scattered extent, which is also its highest.
    pub(crate) page: u64,
    /// The number of pages.
    pub(crate) pages: u32,
    /// Set if the extent is scattered.
    pub(crate) list_tag: Option<ListTag>,
}

/// Joins consecutive page numbers.
pub(crate) fn runs(pages: &[u64]) -> impl Iterator<Item = Extent> {
    pages.chunk_by(|a, b| a + 1 == *b).map(|run| Extent::run(run[0], run.len() as u32))
}

impl Extent {
    /// Contiguous pages.
    pub(crate) fn run(page: u64, pages: u32) -> Extent {
        Extent { page, pages, list_tag: None }
    }

    /// The extent of one page.
    pub(crate) fn single(page: u64) -> Extent {
        Extent::run(page, 1)
    }

    pub(crate) fn is_scattered(self) -> bool {
        self.list_tag.is_some()
    }

    /// The page numbers of a run, from first to last. Saturates, since a damaged file can name any page.
    pub(crate) fn range(self) -> Range<u64> {
        assert!(!self.is_scattered(), "only its list names the pages of a scattered extent");
        self.page..self.page.saturating_add(u64::from(self.pages))
    }

    /// The bytes that keys and values may take.
    pub(crate) fn content_bytes(self) -> usize {
        let list_bytes = if self.is_scattered() { page_list::bytes(self.pages) } else { 0 };
        (self.bytes() as usize).saturating_sub(list_bytes)
    }

    pub(crate) fn bytes(self) -> u64 {
        u64::from(self.pages) * PAGE as u64
    }

    /// Whether less than half of it is live, so that rewriting it pays off.
    pub(crate) fn is_sparse(self, live: u64) -> bool {
        live * 2 < self.bytes()
    }
}

/// A reference to a large key or value in an overflow extent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LargeRef {
    pub(crate) extent: Extent,
    /// The offset in the extent, in bytes.
    pub(crate) at: u32,
    /// The number of the dictionary with which the value is compressed; 0 for none.
    pub(crate) dictionary: u8,
    /// Bytes in the extent.
    pub(crate) stored: u32,
    /// Their [`stored_checksum`].
    pub(crate) stored_crc: u32,
    /// The length of the key or value itself. It exceeds `stored` if the value is compressed.
    pub(crate) len: u32,
    /// CRC-32C of the key or value itself.
    pub(crate) crc: u32,
}

/// The checksum of stored bytes with this CRC-32C. That alone is the same for all values that end with their own
/// CRC-32C, so it would not notice an older one after a lost write.
pub(crate) fn stored_checksum(bytes: &[u8], crc: u32) -> u32 {
    crc ^ crc32fast::hash(bytes)
}

impl LargeRef {
    pub(crate) fn read(bytes: &[u8]) -> LargeRef {
        let mut extent = Extent::run(get_u48(bytes, PAGE_AT), get_u16(bytes, PAGES_AT) as u32);
        let mut at = get_u32(bytes, OFFSET_AT) & OFFSET_MAX;
        if get_u32(bytes, PAGE_AT) & SCATTERED != 0 {
            extent.page = u64::from(get_u32(bytes, PAGE_AT) & !SCATTERED);
            extent.list_tag = bytes[LIST_TAG_AT..].first_chunk().copied();
            at = (get_u16(bytes, SCATTERED_OFFSET_AT) * ALIGN_BYTES) as u32;
        }

        LargeRef {
            extent,
            at,
            dictionary: bytes[DICTIONARY_AT],
            stored: get_u32(bytes, STORED_AT),
            stored_crc: get_u32(bytes, STORED_CRC_AT),
            len: get_u32(bytes, LEN_AT),
            crc: get_u32(bytes, CRC_AT),
        }
    }

    pub(crate) fn write(&self, bytes: &mut [u8]) {
        assert!(self.at <= OFFSET_MAX, "only short extents have several values");
        if let Some(tag) = self.extent.list_tag {
            put_u32(bytes, PAGE_AT, SCATTERED | self.extent.page as u32);
            put_u16(bytes, SCATTERED_OFFSET_AT, self.at as usize / ALIGN_BYTES);
            bytes[LIST_TAG_AT..][..tag.len()].copy_from_slice(&tag);
        } else {
            put_u48(bytes, PAGE_AT, self.extent.page);
            put_u32(bytes, OFFSET_AT, self.at);
        }

        put_u16(bytes, PAGES_AT, self.extent.pages as usize);
        bytes[DICTIONARY_AT] = self.dictionary;
        put_u32(bytes, STORED_AT, self.stored);
        put_u32(bytes, LEN_AT, self.len);
        put_u32(bytes, STORED_CRC_AT, self.stored_crc);
        put_u32(bytes, CRC_AT, self.crc);
    }

    /// The position of the stored bytes in the extent.
    pub(crate) fn part(&self) -> Range<usize> {
        self.at as usize..self.at as usize + self.stored as usize
    }

    pub(crate) fn is_compressed(&self) -> bool {
        self.stored < self.len
    }

    /// Whether a dictionary may make the value smaller. A short one is not even tried without.
    pub(crate) fn suits_dictionary(&self) -> bool {
        let len = self.len as usize;
        len < COMPRESS_BYTES_MIN || self.is_compressed() && len <= DICTIONARY_VALUE_BYTES_MAX
    }

    /// Returns the first invalid field of the reference, if any.
    pub(crate) fn fault(&self, part: CellPart) -> Option<Malformed> {
        let inline_max = if part == CellPart::Key { KEY_INLINE_MAX } else { VALUE_INLINE_MAX };
        let end = u64::from(self.at) + u64::from(self.stored);
        let len = self.len as usize;
        if len <= inline_max || len > VALUE_MAX {
            return Some(Malformed { field: "length of a large key or value", found: len as u64 });
        }
        if self.stored == 0 || self.stored > self.len || (part == CellPart::Key && self.is_compressed()) {
            return Some(Malformed {
                field: "stored bytes of a large key or value",
                found: u64::from(self.stored),
            });
        }
        if self.dictionary > DICTIONARIES_MAX || (self.dictionary != 0 && !self.is_compressed()) {
            return Some(Malformed { field: "dictionary of a value", found: u64::from(self.dictionary) });
        }
        if end > self.extent.content_bytes() as u64 {
            return Some(Malformed { field: "end of a large key or value", found: end });
        }
        None
    }
}

/// The key or the value of a cell.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CellPart {
    Key,
    Value,
}

/// How much of an extent a page refers to, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Usage {
    pub(crate) extent: Extent,
    pub(crate) live: u64,
}

/// Adds a reference to the usage of its extent. A page refers to few extents.
pub(crate) fn add_usage(usages: &mut Vec<Usage>, large: &LargeRef) {
    let live = u64::from(large.stored);
    match usages.iter_mut().find(|usage| usage.extent == large.extent) {
        Some(usage) => usage.live += live,
        None => usages.push(Usage { extent: large.extent, live }),
    }
}

impl<'p> PageView<'p> {
    /// All large keys and values, in memory or on disk, with the indexes of their cells.
    pub(crate) fn large_parts(self) -> impl Iterator<Item = (usize, CellPart, Location<LargeRef>)> + 'p {
        (0..self.count()).flat_map(move |i| {
            let key = self.key_range(i).1.then(|| (i, CellPart::Key, self.large_key(i).0));
            let value = match self.is_leaf() && self.has_large_value(i) {
                true => match self.value(i) {
                    CellValue::Large(location, _) => Some((i, CellPart::Value, location)),
                    CellValue::Inline(_) => None,
                },
                false => None,
            };
            key.into_iter().chain(value)
        })
    }

    /// The large keys and values on disk, with the indexes of their cells.
    pub(crate) fn large_refs(self) -> impl Iterator<Item = (usize, CellPart, LargeRef)> + 'p {
        self.large_parts().filter_map(|(i, part, location)| match location {
            Location::Disk(large) => Some((i, part, large)),
            Location::Memory(_) => None,
        })
    }

    /// The extents that the page owns, and how much of each it refers to.
    pub(crate) fn usages(self) -> Vec<Usage> {
        let mut usages = Vec::new();
        self.large_refs().for_each(|(_, _, large)| add_usage(&mut usages, &large));
        usages
    }
}

/// The fields that `docs/format.md` lists, with their offsets.
#[cfg(test)]
pub(crate) const LAYOUT: &[(&str, usize)] = &[
    ("first page", PAGE_AT),
    ("pages of the extent", PAGES_AT),
    ("offset", OFFSET_AT),
    ("eighth of the offset", SCATTERED_OFFSET_AT),
    ("list tag", LIST_TAG_AT),
    ("dictionary", DICTIONARY_AT),
    ("stored bytes", STORED_AT),
    ("bytes of the key", LEN_AT),
    ("checksum of the stored", STORED_CRC_AT),
    ("checksum of the key", CRC_AT),
];
