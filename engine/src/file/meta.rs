//! The meta page: the record that commits a checkpoint and holds its tree roots.
//!
//! Pages 0 and 1 are meta pages, and checkpoints alternate between them. The valid one with the higher checkpoint
//! number is the state of the file. Decoding verifies the meta page itself, but not the pages that it refers to.

use trilith_disk::File;

use super::space::{REGIONS_MAX, Space};
use crate::file::writers::{WRITER_BYTES, WRITERS_MAX, Writers};
use crate::page::dictionary::{DICTIONARIES_MAX, DICTIONARY_BYTES_MAX};
use crate::page::extent::Extent;
use crate::page::link::{Form, Sizes};
use crate::page::{
    Link, PAGE, PageBytes, Sums, get_u16, get_u32, get_u48, get_u64, put_u16, put_u32, put_u48, put_u64,
};
use crate::tree_id::{TREES, TreeId};

/// The number of counters that a root has in addition to its trees (`View::counter`).
pub const COUNTERS: usize = 16;
/// The counter of repairs whose leaked pages no sweep has freed yet.
pub(crate) const UNSWEPT_REPAIRS: usize = 2;
/// The counter that ties the store to its log. The engine only stores it; 0 means none.
pub const HISTORY_ID: usize = 3;
/// The counter that keeps the one of the compacted revision, as of the last complete defragmentation.
pub(crate) const DEFRAGMENTED_COMPACTION: usize = 5;
/// The counter with the Unix time, in seconds, at which the caller wants to defragment. A complete defragmentation
/// resets it to 0.
pub const DEFRAGMENTATION_DUE: usize = 6;
/// The version of the file format that checkpoints write.
pub(crate) const FORMAT: u32 = 4;
/// The oldest version that can be converted. Its meta page has zeros in the fields that were added since.
pub(crate) const FORMAT_MIN: u32 = 2;
/// The highest valid checkpoint number. No store reaches it, and counting on from it cannot overflow.
const CHECKPOINT_MAX: u64 = u64::MAX / 2;
/// bbolt's overhead per entry.
pub(crate) const BOLT_ENTRY_BYTES: u64 = 16;
const META_MAGIC: u64 = u64::from_le_bytes(*b"TRILITH\0");

const MAGIC_AT: usize = 0;
const VERSION_AT: usize = 8;
const PAGE_SIZE_AT: usize = 12;
const CHECKPOINT_AT: usize = 16;
const APPLIED_INDEX_AT: usize = 24;
const APPLIED_TERM_AT: usize = 32;
const HIGH_WATER_AT: usize = 40;
const REGION_COUNT_AT: usize = 48;
const ROOT_COUNT_AT: usize = 52;
const BITMAPS_CHECK_AT: usize = 56;
const LARGE_RESERVE_AT: usize = 60;
const COUNTERS_AT: usize = 64;
const ROOTS_AT: usize = 192;
const ROOT_BYTES: usize = 48;
/// One root for each tree, and one for the index delta.
const ROOTS_USED: u32 = TREES as u32 + 1;
const WRITERS_AT: usize = 896;
const INDEX_TOTAL_SIZE_AT: usize = 1664;
const INDEX_LIVE_SIZE_AT: usize = 1672;
const DICTIONARIES_AT: usize = 1680;
const DICTIONARY_REF_BYTES: usize = 24;
const BITMAP_SLOTS_AT: usize = 2048;
const CHECKSUM_AT: usize = PAGE - 4;

// The fields of a root, after its page. A page of 0 is an empty tree.
const ROOT_CHECKSUM_AT: usize = 8;
const ROOT_FORM_AT: usize = 12;
const ROOT_ENTRIES_AT: usize = 16;
const ROOT_SIZE_AT: usize = 24;
const ROOT_CRC_AT: usize = 32;
const ROOT_LIVE_AT: usize = 40;

const DICTIONARY_PAGES_AT: [usize; 2] = [0, 6];
const DICTIONARY_LEN_AT: usize = 12;
const DICTIONARY_CRC_AT: usize = 16;
const DICTIONARY_PER_MILLE_AT: usize = 20;
const DICTIONARY_NUMBER_AT: usize = 22;

const _: () = {
    assert!(COUNTERS_AT + 8 * COUNTERS == ROOTS_AT, "the roots follow the counters");
    assert!(ROOTS_AT + ROOT_BYTES * ROOTS_USED as usize <= WRITERS_AT, "the roots fit their area");
    assert!(WRITERS_AT + WRITER_BYTES * WRITERS_MAX <= INDEX_TOTAL_SIZE_AT, "the writers fit their area");
    let dictionaries_end = DICTIONARIES_AT + DICTIONARY_REF_BYTES * DICTIONARIES_MAX as usize;
    assert!(dictionaries_end <= BITMAP_SLOTS_AT, "the dictionaries fit their area");
    assert!(BITMAP_SLOTS_AT + REGIONS_MAX / 8 == CHECKSUM_AT, "the bitmap slots fill the rest of the page");
    assert!(UNSWEPT_REPAIRS < HISTORY_ID && HISTORY_ID < COUNTERS, "each counter has its own slot");
};

/// A reference to the two copies of a dictionary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DictionaryRef {
    pub(crate) number: u8,
    /// The first page of each copy.
    pub(crate) pages: [u64; 2],
    pub(crate) len: u32,
    pub(crate) crc: u32,
    /// See `Dictionary::stored_per_mille`.
    pub(crate) stored_per_mille: u16,
}

impl DictionaryRef {
    pub(crate) fn extents(&self) -> [Extent; 2] {
        self.pages.map(|page| Extent::run(page, self.len.div_ceil(PAGE as u32)))
    }

    fn write(&self, bytes: &mut [u8]) {
        DICTIONARY_PAGES_AT.into_iter().zip(self.pages).for_each(|(at, page)| put_u48(bytes, at, page));
        put_u32(bytes, DICTIONARY_LEN_AT, self.len);
        put_u32(bytes, DICTIONARY_CRC_AT, self.crc);
        put_u16(bytes, DICTIONARY_PER_MILLE_AT, self.stored_per_mille.into());
        bytes[DICTIONARY_NUMBER_AT] = self.number;
    }

    fn read(bytes: &[u8]) -> DictionaryRef {
        DictionaryRef {
            number: bytes[DICTIONARY_NUMBER_AT],
            pages: DICTIONARY_PAGES_AT.map(|at| get_u48(bytes, at)),
            len: get_u32(bytes, DICTIONARY_LEN_AT),
            crc: get_u32(bytes, DICTIONARY_CRC_AT),
            stored_per_mille: get_u16(bytes, DICTIONARY_PER_MILLE_AT) as u16,
        }
    }
}

/// The content of a meta page.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Meta {
    /// The format of the checkpoint. Only `legacy` can interpret the index of an older one.
    pub(crate) format: u32,
    /// The checkpoint number, which only increases.
    pub(crate) checkpoint: u64,
    pub(crate) applied: (u64, u64),
    pub(crate) counters: [u64; COUNTERS],
    /// None: an empty tree.
    pub(crate) roots: [Option<Link>; TREES],
    /// The root of the index delta, if there is one.
    pub(crate) delta: Option<Link>,
    /// Oldest first.
    pub(crate) dictionaries: Vec<DictionaryRef>,
    /// One more than the highest page in use.
    pub(crate) high_water: u64,
    /// The current bitmap slot of each region: 0 or 1.
    pub(crate) bitmap_slots: Vec<usize>,
    /// The checksum of the bitmaps in those slots. After a lost write, a slot has an older bitmap that is intact.
    pub(crate) bitmaps_check: u32,
    /// Whether the file has had room for deleting all keys, which puts must then leave free.
    pub(crate) had_large_reserve: bool,
    pub(crate) writers: Writers,
}

/// The reason why a meta page cannot be decoded.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum MetaError {
    /// It is damaged, or its write was torn.
    Damaged { field: &'static str, expected: u64, found: u64 },
    /// It is intact, but this version does not know its format.
    Unsupported { field: &'static str, expected: u64, found: u64 },
}

impl Meta {
    /// A meta page without trees and without bitmaps.
    pub(crate) fn empty(checkpoint: u64) -> Meta {
        Meta {
            format: FORMAT,
            checkpoint,
            applied: (0, 0),
            counters: [0; COUNTERS],
            roots: [None; TREES],
            delta: None,
            dictionaries: Vec::new(),
            high_water: 0,
            bitmap_slots: Vec::new(),
            bitmaps_check: 0,
            had_large_reserve: false,
            writers: Writers::default(),
        }
    }

    /// Adds the description of the bitmaps that a checkpoint of this space writes.
    pub(crate) fn with_space(self, space: &Space) -> Meta {
        Meta {
            high_water: space.used_end(),
            bitmap_slots: space.next_slots().collect(),
            bitmaps_check: space.next_check(),
            ..self
        }
    }

    /// The roots of the trees that are not empty. The index is separate from its delta.
    pub(crate) fn stored_roots(&self) -> impl Iterator<Item = (TreeId, Link)> {
        let all = TreeId::ALL.into_iter().zip(self.roots).chain([(TreeId::IndexDelta, self.delta)]);
        all.filter_map(|(id, root)| Some((id, root?)))
    }

    /// The newer one of a file's meta pages that are readable and intact.
    pub(crate) fn newest(file: &dyn File) -> Option<Meta> {
        let metas = [0, PAGE as u64].into_iter().filter_map(|offset| {
            let mut page = [0; PAGE];
            file.read_exact_at(&mut page, offset).ok()?;
            Meta::decode(&page).ok()
        });
        metas.max_by_key(|meta| meta.checkpoint)
    }

    pub(crate) fn is_legacy(&self) -> bool {
        self.format < FORMAT
    }

    /// Bytes that etcd's buckets would take in the leaves of a bbolt file.
    pub(crate) fn bolt_bytes(&self) -> u64 {
        // Only a damaged root has more. The limit keeps all sizes that follow from this one from overflowing.
        const SUM_MAX: u64 = 1 << 50;
        let trees = TreeId::ALL.into_iter().zip(&self.roots).filter(|(tree, _)| tree.is_etcd_bucket());
        trees
            .filter_map(|(_, root)| *root)
            .map(|root| root.sums.bytes.min(SUM_MAX) + BOLT_ENTRY_BYTES * root.sums.count.min(SUM_MAX))
            .sum()
    }

    pub(crate) fn encode(&self) -> PageBytes {
        let mut page = [0; PAGE];
        put_u64(&mut page, MAGIC_AT, META_MAGIC);
        put_u32(&mut page, VERSION_AT, self.format);
        put_u32(&mut page, PAGE_SIZE_AT, PAGE as u32);
        put_u64(&mut page, CHECKPOINT_AT, self.checkpoint);
        put_u64(&mut page, APPLIED_INDEX_AT, self.applied.0);
        put_u64(&mut page, APPLIED_TERM_AT, self.applied.1);
        put_u64(&mut page, HIGH_WATER_AT, self.high_water);
        put_u32(&mut page, REGION_COUNT_AT, self.bitmap_slots.len() as u32);
        put_u32(&mut page, ROOT_COUNT_AT, ROOTS_USED);
        put_u32(&mut page, BITMAPS_CHECK_AT, self.bitmaps_check);
        page[LARGE_RESERVE_AT] = self.had_large_reserve.into();
        self.writers.write(&mut page[WRITERS_AT..]);
        if let Some(index) = self.roots[TreeId::Index as usize] {
            put_u64(&mut page, INDEX_TOTAL_SIZE_AT, index.sums.sizes.total);
            put_u64(&mut page, INDEX_LIVE_SIZE_AT, index.sums.sizes.live);
        }

        for (i, counter) in self.counters.iter().enumerate() {
            put_u64(&mut page, COUNTERS_AT + 8 * i, *counter);
        }

        for (i, root) in self.roots.iter().chain([&self.delta]).enumerate() {
            if let Some(link) = root {
                let at = ROOTS_AT + ROOT_BYTES * i;
                put_u64(&mut page, at, link.page);
                put_u32(&mut page, at + ROOT_CHECKSUM_AT, link.check);
                put_u32(&mut page, at + ROOT_FORM_AT, link.form.to_bits());
                put_u64(&mut page, at + ROOT_ENTRIES_AT, link.sums.count);
                put_u64(&mut page, at + ROOT_SIZE_AT, link.sums.bytes);
                put_u32(&mut page, at + ROOT_CRC_AT, link.sums.crc);
                put_u64(&mut page, at + ROOT_LIVE_AT, link.sums.live as u64);
            }
        }
        for (i, dictionary) in self.dictionaries.iter().enumerate() {
            dictionary.write(&mut page[DICTIONARIES_AT + DICTIONARY_REF_BYTES * i..]);
        }
        for (region, bitmap_slot) in self.bitmap_slots.iter().enumerate() {
            page[BITMAP_SLOTS_AT + region / 8] |= (*bitmap_slot as u8) << (region % 8);
        }

        let check = crc32c::crc32c(&page[..CHECKSUM_AT]);
        put_u32(&mut page, CHECKSUM_AT, check);
        page
    }

    pub(crate) fn decode(page: &PageBytes) -> Result<Meta, MetaError> {
        let damaged = |field, expected, found| Err(MetaError::Damaged { field, expected, found });
        if get_u64(page, MAGIC_AT) != META_MAGIC {
            return damaged("magic", META_MAGIC, get_u64(page, MAGIC_AT));
        }
        let check = crc32c::crc32c(&page[..CHECKSUM_AT]);
        if get_u32(page, CHECKSUM_AT) != check {
            return damaged("meta checksum", u64::from(get_u32(page, CHECKSUM_AT)), u64::from(check));
        }

        // The checksum comes first, so that damage to these fields is not taken for another format.
        let version = get_u32(page, VERSION_AT);
        for (field, expected, found) in [
            ("format version", version.clamp(FORMAT_MIN, FORMAT), version),
            ("page size", PAGE as u32, get_u32(page, PAGE_SIZE_AT)),
            ("tree count", ROOTS_USED, get_u32(page, ROOT_COUNT_AT)),
        ] {
            if expected != found {
                return Err(MetaError::Unsupported {
                    field,
                    expected: u64::from(expected),
                    found: u64::from(found),
                });
            }
        }

        let regions = get_u32(page, REGION_COUNT_AT) as usize;
        if regions == 0 || regions > REGIONS_MAX {
            return damaged("region count", REGIONS_MAX as u64, regions as u64);
        }
        let bitmap_slots =
            (0..regions).map(|r| usize::from(page[BITMAP_SLOTS_AT + r / 8] >> (r % 8) & 1)).collect();
        let checkpoint = get_u64(page, CHECKPOINT_AT);
        if checkpoint > CHECKPOINT_MAX {
            return damaged("checkpoint", CHECKPOINT_MAX, checkpoint);
        }

        let mut meta =
            Meta { high_water: get_u64(page, HIGH_WATER_AT), bitmap_slots, ..Meta::empty(checkpoint) };
        meta.format = version;
        meta.bitmaps_check = get_u32(page, BITMAPS_CHECK_AT);
        meta.had_large_reserve = page[LARGE_RESERVE_AT] != 0;
        meta.writers = Writers::read(&page[WRITERS_AT..]);
        meta.applied = (get_u64(page, APPLIED_INDEX_AT), get_u64(page, APPLIED_TERM_AT));
        for (i, counter) in meta.counters.iter_mut().enumerate() {
            *counter = get_u64(page, COUNTERS_AT + 8 * i);
        }
        for (i, root) in meta.roots.iter_mut().chain([&mut meta.delta]).enumerate() {
            *root = decode_root(&page[ROOTS_AT + ROOT_BYTES * i..][..ROOT_BYTES]);
        }
        if let Some(index) = &mut meta.roots[TreeId::Index as usize] {
            index.sums.sizes =
                Sizes { total: get_u64(page, INDEX_TOTAL_SIZE_AT), live: get_u64(page, INDEX_LIVE_SIZE_AT) };
        }
        meta.dictionaries = decode_dictionaries(page)?;
        Ok(meta)
    }
}

fn decode_dictionaries(page: &PageBytes) -> Result<Vec<DictionaryRef>, MetaError> {
    let damaged = |field, expected, found| Err(MetaError::Damaged { field, expected, found });
    let all = page[DICTIONARIES_AT..].chunks(DICTIONARY_REF_BYTES).take(DICTIONARIES_MAX.into());
    let mut list: Vec<DictionaryRef> = Vec::new();
    for next in all.map(DictionaryRef::read).take_while(|next| next.number != 0) {
        if next.number > DICTIONARIES_MAX || list.iter().any(|earlier| earlier.number == next.number) {
            return damaged("number of a dictionary", u64::from(DICTIONARIES_MAX), u64::from(next.number));
        }
        if !(1..=DICTIONARY_BYTES_MAX).contains(&(next.len as usize)) {
            return damaged("length of a dictionary", DICTIONARY_BYTES_MAX as u64, u64::from(next.len));
        }
        list.push(next);
    }
    Ok(list)
}

fn decode_root(bytes: &[u8]) -> Option<Link> {
    let page = get_u64(bytes, 0);
    let sums = Sums {
        count: get_u64(bytes, ROOT_ENTRIES_AT),
        bytes: get_u64(bytes, ROOT_SIZE_AT),
        crc: get_u32(bytes, ROOT_CRC_AT),
        live: get_u64(bytes, ROOT_LIVE_AT) as i64,
        sizes: Sizes::default(),
    };
    let form = Form::from_bits(get_u32(bytes, ROOT_FORM_AT));
    (page != 0).then(|| Link { page, form, check: get_u32(bytes, ROOT_CHECKSUM_AT), sums })
}

/// The fields that `docs/format.md` lists, with their offsets.
#[cfg(test)]
pub(crate) const LAYOUT: &[(&str, usize)] = &[
    ("magic", MAGIC_AT),
    ("format version", VERSION_AT),
    ("page size", PAGE_SIZE_AT),
    ("checkpoint", CHECKPOINT_AT),
    ("applied index", APPLIED_INDEX_AT),
    ("applied term", APPLIED_TERM_AT),
    ("high water", HIGH_WATER_AT),
    ("regions", REGION_COUNT_AT),
    ("trees", ROOT_COUNT_AT),
    ("counters", COUNTERS_AT),
    ("roots", ROOTS_AT),
    ("writers", WRITERS_AT),
    ("dictionaries", DICTIONARIES_AT),
    ("first page of the first copy", DICTIONARY_PAGES_AT[0]),
    ("first page of the second copy", DICTIONARY_PAGES_AT[1]),
    ("length of the dictionary", DICTIONARY_LEN_AT),
    ("checksum of the dictionary", DICTIONARY_CRC_AT),
    ("stored size", DICTIONARY_PER_MILLE_AT),
    ("number of the dictionary", DICTIONARY_NUMBER_AT),
    ("bitmap slots", BITMAP_SLOTS_AT),
    ("checksum of the bytes before", CHECKSUM_AT),
    ("entries in the tree", ROOT_ENTRIES_AT),
    ("bytes of its keys and values", ROOT_SIZE_AT),
    ("content checksum", ROOT_CRC_AT),
    ("live keys", ROOT_LIVE_AT),
    ("form of the root", ROOT_FORM_AT),
    ("checksum of the bitmaps", BITMAPS_CHECK_AT),
    ("large reserve", LARGE_RESERVE_AT),
    ("total size of tree 1", INDEX_TOTAL_SIZE_AT),
    ("live size of tree 1", INDEX_LIVE_SIZE_AT),
];

#[cfg(test)]
mod tests {
    use super::*;

    fn meta() -> Meta {
        let mut meta = Meta { high_water: 99, bitmaps_check: 4, had_large_reserve: true, ..Meta::empty(7) };
        meta.applied = (11, 3);
        meta.counters[15] = 42;
        meta.bitmap_slots = vec![0, 1, 1, 0, 0, 0, 0, 0, 1];
        let sums = Sums { count: 5, bytes: 600, crc: 9, live: -3, ..Sums::default() };
        let form = Form::Encoded { at: 4095, len: 4096, has_extents: true };
        meta.roots[11] = Some(Link { page: 70, form, check: 0xdead_beef, sums });
        meta.dictionaries = vec![dictionary(15, 1), dictionary(2, DICTIONARY_BYTES_MAX as u32)];
        meta
    }

    fn dictionary(number: u8, len: u32) -> DictionaryRef {
        DictionaryRef { number, pages: [9, 1 << 40], len, crc: 77, stored_per_mille: 125 }
    }

    #[test]
    fn an_invalid_list_of_dictionaries_is_damage() {
        for (number, len) in [(2, 5), (16, 5), (3, 0), (3, DICTIONARY_BYTES_MAX as u32 + 1)] {
            let mut meta = meta();
            meta.dictionaries.push(dictionary(number, len));
            assert!(
                matches!(Meta::decode(&meta.encode()), Err(MetaError::Damaged { .. })),
                "{number}, {len}"
            );
        }
    }

    #[test]
    fn meta_pages_round_trip() {
        assert_eq!(Meta::decode(&meta().encode()), Ok(meta()));
        let mut most = meta();
        most.bitmap_slots = vec![1; REGIONS_MAX];
        assert_eq!(Meta::decode(&most.encode()), Ok(most));
    }

    #[test]
    fn every_flipped_bit_is_noticed() {
        let page = meta().encode();
        for bit in 0..8 * PAGE {
            let mut bad = page;
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(matches!(Meta::decode(&bad), Err(MetaError::Damaged { .. })), "bit {bit}");
        }
    }

    #[test]
    fn an_overflowing_checkpoint_number_is_damage() {
        let mut last = meta();
        last.checkpoint = CHECKPOINT_MAX;
        assert_eq!(Meta::decode(&last.encode()), Ok(last.clone()));
        last.checkpoint = u64::MAX;
        let error = MetaError::Damaged { field: "checkpoint", expected: CHECKPOINT_MAX, found: u64::MAX };
        assert_eq!(Meta::decode(&last.encode()), Err(error));
    }

    fn with_version(version: u32) -> PageBytes {
        let mut page = meta().encode();
        put_u32(&mut page, VERSION_AT, version);
        let check = crc32c::crc32c(&page[..CHECKSUM_AT]);
        put_u32(&mut page, CHECKSUM_AT, check);
        page
    }

    #[test]
    fn format_4_is_written_and_format_2_is_read() {
        assert_eq!(meta().encode(), with_version(4));
        assert_eq!(Meta::decode(&with_version(2)), Ok(Meta { format: 2, ..meta() }));
    }

    #[test]
    fn an_unknown_format_is_named() {
        for (found, expected) in [(1, 2), (5, 4)] {
            let error = MetaError::Unsupported { field: "format version", expected, found };
            assert_eq!(Meta::decode(&with_version(found as u32)), Err(error));
        }
    }
}
