//! The space manager: a bitmap allocator for the pages of the file. It does no I/O and knows no trees.
//!
//! A page is *used* by the newest checkpoint, *held* for the previous checkpoint or a reader, or *free*. Allocation
//! takes the lowest free pages, so the file can be truncated after the last page that is used or held.
//!
//! The file consists of regions of [`REGION_PAGES`] pages. The first [`RESERVED_PAGES`] of each are reserved: two for
//! the meta pages (used only in the first region), and two slots of two pages for the region's bitmap. A checkpoint
//! writes a changed bitmap to the slot that the durable meta page does not refer to. So saving the allocator
//! allocates nothing, and the previous checkpoint stays intact. The meta page omits trailing regions without used
//! pages. They stay in memory while they have held pages.
//!
//! Invariants are asserted in production, since a wrong bitmap destroys data. Extents and bitmaps from the file are
//! validated first, so damage gives an error and never reaches an assertion.

use std::ops::Range;
use std::sync::Arc;

use crate::page::extent::Extent;
use crate::page::value::{KEY_MAX, VALUE_MAX};
use crate::page::{PAGE, get_u32, get_u64, put_u32, put_u64};

/// Pages of a region: 128 MiB.
pub(crate) const REGION_PAGES: u64 = 32_768;
/// Pages at the head of each region that hold no data.
pub(crate) const RESERVED_PAGES: u64 = 6;
/// The first page of each bitmap slot, relative to the region.
const BITMAP_AT: [u64; 2] = [2, 4];
/// The most regions that a meta page can list: just under 2 TiB.
pub(crate) const REGIONS_MAX: usize = 16_352;
/// Longest extent, in pages.
pub(crate) const EXTENT_PAGES_MAX: u64 = REGION_PAGES - RESERVED_PAGES;

/// The bits of the reserved pages, in the first word of a bitmap.
const RESERVED_BITS: u64 = (1 << RESERVED_PAGES) - 1;
const WORDS: usize = REGION_PAGES as usize / 64;
type Bits = Box<[u64; WORDS]>;
/// A bitmap that is shared with [`InUse`] snapshots, and copied on write.
type SharedBits = Arc<[u64; WORDS]>;

/// Bytes of a bitmap on disk.
pub(crate) const BITMAP_BYTES: usize = 2 * PAGE;
const BITMAP_MAGIC: u64 = u64::from_le_bytes(*b"TRILBITS");
const MAGIC_AT: usize = 0;
const CHECKPOINT_AT: usize = 8;
const REGION_AT: usize = 16;
const CHECKSUM_AT: usize = 20;
const BITS_AT: usize = 32;

const _: () = {
    assert!(BITS_AT + 8 * WORDS <= BITMAP_BYTES, "a region's bitmap fits its slot");
    assert!(BITMAP_AT[1] + (BITMAP_BYTES / PAGE) as u64 <= RESERVED_PAGES, "both slots are reserved");
    assert!(VALUE_MAX.div_ceil(PAGE) as u64 <= EXTENT_PAGES_MAX, "the longest value fits one extent");
    assert!(KEY_MAX.div_ceil(PAGE) as u64 <= EXTENT_PAGES_MAX, "the longest key fits one extent");
    assert!(EXTENT_PAGES_MAX <= u16::MAX as u64, "a reference has 16 bits for the length of its extent");
    assert!(REGIONS_MAX as u64 * REGION_PAGES < u32::MAX as u64, "the cache has 32 bits for a page number");
};

#[derive(Debug, Clone)]
struct Region {
    /// Pages of the newest checkpoint, or of the one being written.
    used: SharedBits,
    /// Freed pages that the previous checkpoint or a root may still need.
    held: Bits,
    /// Pages neither used nor held.
    free: u32,
    /// No run of free pages is longer than this.
    run_max: u32,
    /// All words before this one are full.
    low_word: usize,
    /// Whether the bitmap differs from the one on disk.
    touched: bool,
    /// The bitmap slot that the durable meta page refers to.
    slot: usize,
    /// Whether [`Undo`] has a copy of the region.
    saved: bool,
}

/// The pages of one checkpoint.
#[derive(Debug, Default, Clone)]
pub(crate) struct InUse(Vec<SharedBits>);

impl InUse {
    pub(crate) fn remove(&mut self, extent: Extent) {
        for page in extent.range() {
            let (word, mask) = bit(page);
            if let Some(used) = self.0.get_mut((page / REGION_PAGES) as usize) {
                Arc::make_mut(used)[word] &= !mask;
            }
        }
    }

    /// Its pages that are not reserved, one by one.
    pub(crate) fn data_pages(&self) -> impl Iterator<Item = Extent> {
        let words = (0u64..).zip(self.0.iter().flat_map(|used| used.iter())).filter(|(_, word)| **word != 0);
        let pages = words.flat_map(|(i, _)| i * 64..(i + 1) * 64);
        pages.filter(|page| page % REGION_PAGES >= RESERVED_PAGES && self.has(*page)).map(Extent::single)
    }

    /// The number of its pages.
    pub(crate) fn count(&self) -> u64 {
        self.0.iter().flat_map(|used| used.iter()).map(|word| u64::from(word.count_ones())).sum()
    }

    pub(crate) fn has(&self, page: u64) -> bool {
        let (word, mask) = bit(page);
        self.0.get((page / REGION_PAGES) as usize).is_some_and(|used| used[word] & mask != 0)
    }
}

/// The original state of the regions that the running checkpoint has changed.
#[derive(Debug)]
struct Undo {
    regions: usize,
    before: Vec<(usize, Region)>,
}

/// How full the file is, in pages. The counts exclude reserved pages.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Occupancy {
    /// See [`Space::high_water`].
    pub(crate) high_water: u64,
    pub(crate) used: u64,
    pub(crate) held: u64,
    /// The page at which the file could end: the used pages after it fit into the free pages before it.
    pub(crate) target_end: u64,
    /// Free pages before `target_end`.
    pub(crate) free: u64,
}

/// The allocation state of the whole file.
#[derive(Debug, Default)]
pub(crate) struct Space {
    regions: Vec<Region>,
    /// All regions before this one are full.
    low_region: usize,
    /// None while no checkpoint is being written.
    undo: Option<Undo>,
    occupancy: Occupancy,
}

fn bit(page: u64) -> (usize, u64) {
    let page = page % REGION_PAGES;
    (page as usize / 64, 1 << (page % 64))
}

impl Region {
    fn new() -> Region {
        let mut used = [0; WORDS];
        used[0] = RESERVED_BITS;
        Region::from_bits(Arc::new(used), 0, true)
    }

    fn from_bits(used: SharedBits, slot: usize, touched: bool) -> Region {
        let free = used.iter().map(|word| word.count_zeros()).sum();
        let run_max = EXTENT_PAGES_MAX as u32;
        Region { used, held: Box::new([0; WORDS]), free, run_max, low_word: 0, touched, slot, saved: false }
    }

    fn taken(&self, word: usize) -> u64 {
        self.used[word] | self.held[word]
    }

    /// Asserts that the bitmaps and their summaries agree. Reads 8 KiB.
    fn assert_consistent(&self) {
        assert_eq!(self.used[0] & RESERVED_BITS, RESERVED_BITS, "reserved pages are always in use");
        assert!(
            (0..WORDS).all(|word| self.used[word] & self.held[word] == 0),
            "no page is both used and held"
        );
        let free: u32 = (0..WORDS).map(|word| self.taken(word).count_zeros()).sum();
        assert_eq!(self.free, free, "the free count matches the bitmaps");
        assert!((0..self.low_word).all(|word| self.taken(word) == u64::MAX), "the search skips no free page");
    }

    fn is_free(&self, page: u64) -> bool {
        let (word, mask) = bit(page);
        self.taken(word) & mask == 0
    }

    /// The number of free pages before a page, which is relative to the region.
    fn free_before(&self, end: u64) -> u64 {
        if end >= REGION_PAGES {
            return u64::from(self.free);
        }
        let (last, mask) = bit(end);
        let in_words: u32 = (self.low_word..last).map(|word| self.taken(word).count_zeros()).sum();
        u64::from(in_words + (!self.taken(last) & (mask - 1)).count_ones())
    }

    /// The lowest free page, relative to the region.
    fn first_free(&mut self) -> Option<u64> {
        while self.low_word < WORDS {
            let taken = self.taken(self.low_word);
            if taken != u64::MAX {
                return Some(self.low_word as u64 * 64 + u64::from(taken.trailing_ones()));
            }
            self.low_word += 1;
        }
        None
    }

    /// The lowest run of `pages` free pages, relative to the region. If there is none, updates `run_max`.
    fn first_run(&mut self, pages: u64) -> Option<u64> {
        let (mut start, mut longest) = (self.low_word as u64 * 64, 0);
        while start < REGION_PAGES {
            start = self.next(start, true);
            let end = self.next(start, false).min(start + pages);
            if end - start == pages {
                return Some(start);
            }
            longest = longest.max(end - start);
            start = end;
        }
        self.run_max = longest as u32;
        None
    }

    /// The next page from `page` on that is free, or that is taken; the region's end if there is none.
    fn next(&self, page: u64, free: bool) -> u64 {
        let mut word = page as usize / 64;
        let mut skip = page % 64;
        while word < WORDS {
            let wanted = if free { !self.taken(word) } else { self.taken(word) };
            let found = wanted >> skip << skip;
            if found != 0 {
                return word as u64 * 64 + u64::from(found.trailing_zeros());
            }
            (word, skip) = (word + 1, 0);
        }
        REGION_PAGES
    }
}

impl Space {
    /// An empty file: one region with nothing in it.
    pub(crate) fn empty() -> Space {
        Space { regions: vec![Region::new()], ..Space::default() }
    }

    pub(crate) fn region_count(&self) -> usize {
        self.regions.len()
    }

    /// Allocates contiguous pages within one region. Returns the first, or None if the file has its maximum size.
    pub(crate) fn allocate(&mut self, pages: u64) -> Option<u64> {
        let first = self.lowest_run(pages)?.start;
        self.take(first, pages);
        Some(first)
    }

    /// The pages that [`Space::allocate`] would take.
    pub(crate) fn lowest_run(&mut self, pages: u64) -> Option<Range<u64>> {
        assert!((1..=EXTENT_PAGES_MAX).contains(&pages), "the store bounds the length of keys and values");

        while self.regions.get(self.low_region).is_some_and(|r| r.free == 0) {
            self.low_region += 1;
        }

        for i in self.low_region.. {
            if i == self.regions.len() {
                if i == REGIONS_MAX {
                    return None;
                }
                self.regions.push(Region::new());
            }

            let region = &mut self.regions[i];
            if u64::from(region.free) < pages || u64::from(region.run_max) < pages {
                continue;
            }
            let found = if pages == 1 { region.first_free() } else { region.first_run(pages) };
            if let Some(page) = found {
                let first = i as u64 * REGION_PAGES + page;
                return Some(first..first + pages);
            }
        }
        unreachable!("the loop ends at the greatest size")
    }

    fn take(&mut self, first: u64, pages: u64) {
        assert!(first % REGION_PAGES + pages <= REGION_PAGES, "an extent never crosses a region boundary");
        let region = self.touch((first / REGION_PAGES) as usize);
        for page in first..first + pages {
            assert!(region.is_free(page), "page {page} is taken already");
            let (word, mask) = bit(page);
            Arc::make_mut(&mut region.used)[word] |= mask;
        }
        region.free -= pages as u32;
    }

    /// Marks a region as changed, and saves its original state for `abandon`.
    fn touch(&mut self, at: usize) -> &mut Region {
        let region = &mut self.regions[at];
        if let Some(undo) = &mut self.undo
            && at < undo.regions
            && !region.saved
        {
            undo.before.push((at, region.clone()));
            region.saved = true;
        }
        region.touched = true;
        region
    }

    /// Makes the next checkpoint write every bitmap.
    pub(crate) fn touch_all(&mut self) {
        self.regions.iter_mut().for_each(|region| region.touched = true);
    }

    /// Begins a checkpoint or a fork. It ends with `commit`, `keep` or `abandon`.
    pub(crate) fn begin(&mut self) {
        assert!(self.undo.is_none(), "the previous checkpoint was finished or abandoned");
        self.undo = Some(Undo { regions: self.regions.len(), before: Vec::new() });
    }

    /// Rolls back all changes since `begin`.
    pub(crate) fn abandon(&mut self) {
        let undo = self.undo.take().expect("a checkpoint was begun");
        self.regions.truncate(undo.regions);
        for (at, region) in undo.before {
            self.regions[at] = region;
        }
        self.low_region = 0;
    }

    /// Keeps all changes since `begin`, for a later checkpoint to write.
    pub(crate) fn keep(&mut self) {
        for (at, _) in self.undo.take().into_iter().flat_map(|undo| undo.before) {
            self.regions[at].saved = false;
        }
    }

    /// Changes used pages to free. Neither a checkpoint nor a root may refer to them. Errors: those of `hold`.
    pub(crate) fn free(&mut self, extent: Extent) -> Result<(), u64> {
        self.hold(extent).map(|()| self.free_held(extent))
    }

    /// Changes used pages to held, until `release`. Errors: the first page that is not in use, which means that the
    /// bitmap and the trees disagree.
    pub(crate) fn hold(&mut self, extent: Extent) -> Result<(), u64> {
        let at = extent.page / REGION_PAGES;
        let of_region = |page: u64| page / REGION_PAGES == at && page % REGION_PAGES >= RESERVED_PAGES;
        if extent.pages == 0 {
            return Err(extent.page);
        }
        if let Some(page) = extent.range().find(|page| !of_region(*page) || !self.is_used(*page)) {
            return Err(page);
        }

        let region = self.touch(at as usize);
        for page in extent.range() {
            let (word, mask) = bit(page);
            Arc::make_mut(&mut region.used)[word] &= !mask;
            region.held[word] |= mask;
        }
        Ok(())
    }

    /// Changes held pages to free.
    pub(crate) fn release(&mut self, extent: Extent) {
        assert!(self.undo.is_none(), "pages are released only between checkpoints");
        self.free_held(extent);
    }

    fn free_held(&mut self, extent: Extent) {
        let at = (extent.page / REGION_PAGES) as usize;
        let region = &mut self.regions[at];
        for page in extent.range() {
            let (word, mask) = bit(page);
            assert!(region.held[word] & mask != 0, "page {page} is released but was not held");
            region.held[word] &= !mask;
        }

        region.free += extent.pages;
        region.run_max = EXTENT_PAGES_MAX as u32;
        region.low_word = region.low_word.min(bit(extent.page).0);
        self.low_region = self.low_region.min(at);
    }

    /// Takes a snapshot of the used pages.
    pub(crate) fn in_use(&self) -> InUse {
        InUse(self.regions.iter().map(|region| region.used.clone()).collect())
    }

    /// Whether a page is used by the newest checkpoint.
    pub(crate) fn is_used(&self, page: u64) -> bool {
        let (word, mask) = bit(page);
        self.regions.get((page / REGION_PAGES) as usize).is_some_and(|r| r.used[word] & mask != 0)
    }

    /// Whether the previous checkpoint or a root may still need a freed page.
    pub(crate) fn is_held(&self, page: u64) -> bool {
        let (word, mask) = bit(page);
        self.regions.get((page / REGION_PAGES) as usize).is_some_and(|r| r.held[word] & mask != 0)
    }

    /// The number of used pages, including reserved ones.
    pub(crate) fn used_pages(&self) -> u64 {
        self.regions.iter().flat_map(|r| r.used.iter()).map(|word| u64::from(word.count_ones())).sum()
    }

    /// Whether this many pages before page `end` are free.
    pub(crate) fn has_free_pages(&self, count: u64, end: u64) -> bool {
        let mut found = 0;
        for (i, region) in self.regions.iter().enumerate().skip(self.low_region) {
            let pages = end.saturating_sub(i as u64 * REGION_PAGES);
            if found >= count || pages == 0 {
                break;
            }
            found += region.free_before(pages);
        }
        found >= count
    }

    /// One more than the highest page that is used or held.
    pub(crate) fn high_water(&self) -> u64 {
        self.end(Region::taken)
    }

    /// One more than the highest page that is used.
    pub(crate) fn used_end(&self) -> u64 {
        self.end(|region, word| region.used[word])
    }

    /// One more than the highest data page that is set in `bits`; at least [`RESERVED_PAGES`].
    fn end(&self, bits: impl Fn(&Region, usize) -> u64) -> u64 {
        for (i, region) in self.regions.iter().enumerate().rev() {
            let data = |word| bits(region, word) & if word == 0 { !RESERVED_BITS } else { u64::MAX };
            if let Some(word) = (0..WORDS).rev().find(|word| data(*word) != 0) {
                let in_word = 64 - u64::from(data(word).leading_zeros());
                return i as u64 * REGION_PAGES + word as u64 * 64 + in_word;
            }
        }
        RESERVED_PAGES
    }

    /// The number of regions in the meta page: up to the last one with a used page, and at least one.
    fn listed_regions(&self) -> usize {
        self.used_end().div_ceil(REGION_PAGES) as usize
    }

    /// The occupancy as of the last `survey`.
    pub(crate) fn occupancy(&self) -> Occupancy {
        self.occupancy
    }

    /// Drops the regions past the high-water mark, and measures the occupancy.
    pub(crate) fn survey(&mut self) {
        self.trim();
        self.occupancy = self.count();
    }

    fn count(&self) -> Occupancy {
        let count = |bits: &[u64; WORDS]| bits.iter().map(|word| u64::from(word.count_ones())).sum::<u64>();
        let mut occupancy = Occupancy { high_water: self.high_water(), ..Occupancy::default() };
        for region in &self.regions {
            occupancy.used += count(&region.used) - RESERVED_PAGES;
            occupancy.held += count(&region.held);
            occupancy.free += u64::from(region.free);
        }
        assert_eq!(
            occupancy.used + occupancy.held + occupancy.free,
            self.regions.len() as u64 * EXTENT_PAGES_MAX,
            "each data page is used, held or free"
        );

        // Moves the end down, 64 pages at a time, while the used pages after it fit into the free ones before it.
        occupancy.target_end = self.regions.len() as u64 * REGION_PAGES;
        let mut used_after = 0;
        for (i, region) in self.regions.iter().enumerate().rev() {
            for word in (0..WORDS).rev() {
                let data = if word == 0 { !RESERVED_BITS } else { u64::MAX };
                let used = used_after + u64::from((region.used[word] & data).count_ones());
                let free = occupancy.free - u64::from(region.taken(word).count_zeros());
                // Leaves an eighth as margin: a move also rewrites ancestors, and an extent may need a page list.
                if used + used / 8 > free {
                    return occupancy;
                }
                used_after = used;
                (occupancy.free, occupancy.target_end) = (free, i as u64 * REGION_PAGES + word as u64 * 64);
            }
        }
        occupancy
    }

    /// Drops the regions past the high-water mark.
    fn trim(&mut self) {
        let needed = self.high_water().div_ceil(REGION_PAGES) as usize;
        for region in self.regions.iter().skip(needed) {
            assert_eq!(u64::from(region.free), EXTENT_PAGES_MAX, "only empty regions are dropped");
        }
        self.regions.truncate(needed);
        self.low_region = self.low_region.min(self.regions.len());
    }

    /// The bitmap slot of each region for the new meta page. Changed regions switch slots.
    pub(crate) fn next_slots(&self) -> impl Iterator<Item = usize> {
        let listed_regions = self.regions.iter().take(self.listed_regions());
        listed_regions.map(|r| if r.touched { 1 - r.slot } else { r.slot })
    }

    /// The checksum of all bitmaps for the new meta page.
    pub(crate) fn next_check(&self) -> u32 {
        check_of_words(self.regions.iter().take(self.listed_regions()).map(|region| &*region.used))
    }

    /// Encodes the changed bitmaps, each with the page to write it to.
    pub(crate) fn touched_bitmaps(&self, checkpoint: u64) -> impl Iterator<Item = (u64, Vec<u8>)> {
        let touched = self.regions.iter().enumerate().take(self.listed_regions()).filter(|(_, r)| r.touched);
        touched.map(move |(i, r)| {
            r.assert_consistent();
            (bitmap_page(i, 1 - r.slot), encode_bitmap(checkpoint, i, &r.used))
        })
    }

    /// Switches to the new bitmap slots after the checkpoint is durable.
    ///
    /// A region that the meta page omits stays marked as changed. If it is used again, its bitmap goes to the slot
    /// that the previous checkpoint does not refer to.
    pub(crate) fn commit(&mut self) {
        self.keep();
        let listed_regions = self.listed_regions();
        for region in self.regions.iter_mut().take(listed_regions).filter(|r| r.touched) {
            region.slot = 1 - region.slot;
            region.touched = false;
        }
    }

    /// Appends a region whose bitmap was read from `slot`.
    pub(crate) fn push(&mut self, bitmap: &Bitmap, slot: usize) {
        self.regions.push(Region::from_bits(Arc::new(*bitmap.0), slot, false));
    }

    /// Appends an empty region in place of one with a damaged bitmap. The caller rebuilds it with `mark`.
    pub(crate) fn push_lost(&mut self, slot: usize) {
        let mut region = Region::new();
        region.slot = slot;
        self.regions.push(region);
    }

    /// Marks pages that a tree refers to as used. Errors: the first page outside all regions.
    pub(crate) fn mark(&mut self, extent: Extent) -> Result<(), u64> {
        for page in extent.range() {
            let Some(region) = self.regions.get_mut((page / REGION_PAGES) as usize) else { return Err(page) };
            let (word, mask) = bit(page);
            region.free -= u32::from(region.taken(word) & mask == 0);
            Arc::make_mut(&mut region.used)[word] |= mask;
        }
        Ok(())
    }

    /// Holds and returns the pages of a region that only the previous checkpoint uses. Its bitmap `older` was read
    /// from `slot`. Must be called in ascending order of regions.
    pub(crate) fn hold_older(&mut self, region: usize, older: &Bitmap, slot: usize) -> Vec<Extent> {
        while self.regions.len() <= region {
            // The newest checkpoint omits this region.
            self.regions.push(Region { slot, ..Region::new() });
        }

        let r = &mut self.regions[region];
        let mut held = Vec::new();
        for (w, bits) in older.0.iter().enumerate() {
            let mut only = bits & !r.taken(w);
            r.held[w] |= only;
            r.free -= only.count_ones();
            while only != 0 {
                let in_region = w as u64 * 64 + u64::from(only.trailing_zeros());
                held.push(Extent::single(region as u64 * REGION_PAGES + in_region));
                only &= only - 1;
            }
        }
        held
    }
}

/// The first page of a bitmap slot.
pub(crate) fn bitmap_page(region: usize, slot: usize) -> u64 {
    region as u64 * REGION_PAGES + BITMAP_AT[slot]
}

/// A region's bitmap, as read from disk.
#[derive(Debug)]
pub(crate) struct Bitmap(Bits);

impl Bitmap {
    /// Whether a page of the bitmap's region is in use.
    pub(crate) fn has(&self, page: u64) -> bool {
        self.0[(page % REGION_PAGES / 64) as usize] >> (page % 64) & 1 == 1
    }
}

/// The checksum of a checkpoint's bitmaps, as its meta page has it.
pub(crate) fn check_of(bitmaps: &[Bitmap]) -> u32 {
    check_of_words(bitmaps.iter().map(|bitmap| &*bitmap.0))
}

fn check_of_words<'w>(regions: impl Iterator<Item = &'w [u64; WORDS]>) -> u32 {
    regions.fold(0, |check, words| crc32c::crc32c_append(check, words.map(u64::to_le_bytes).as_flattened()))
}

fn bitmap_check(bytes: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&bytes[..CHECKSUM_AT]), &bytes[CHECKSUM_AT + 4..])
}

fn encode_bitmap(checkpoint: u64, region: usize, used: &[u64; WORDS]) -> Vec<u8> {
    let mut bytes = vec![0; BITMAP_BYTES];
    put_u64(&mut bytes, MAGIC_AT, BITMAP_MAGIC);
    put_u64(&mut bytes, CHECKPOINT_AT, checkpoint);
    put_u32(&mut bytes, REGION_AT, region as u32);
    for (i, word) in used.iter().enumerate() {
        put_u64(&mut bytes, BITS_AT + 8 * i, *word);
    }
    let check = bitmap_check(&bytes);
    put_u32(&mut bytes, CHECKSUM_AT, check);
    bytes
}

/// Decodes a bitmap. None if it is damaged, or was written after checkpoint `newest`.
pub(crate) fn decode_bitmap(bytes: &[u8], region: usize, newest: u64) -> Option<Bitmap> {
    let good = bytes.len() == BITMAP_BYTES
        && get_u64(bytes, MAGIC_AT) == BITMAP_MAGIC
        && get_u32(bytes, REGION_AT) as usize == region
        && get_u64(bytes, CHECKPOINT_AT) <= newest
        && get_u32(bytes, CHECKSUM_AT) == bitmap_check(bytes);
    if !good {
        return None;
    }

    let mut used = Box::new([0; WORDS]);
    for (i, word) in used.iter_mut().enumerate() {
        *word = get_u64(bytes, BITS_AT + 8 * i);
    }
    (used[0] & RESERVED_BITS == RESERVED_BITS).then_some(Bitmap(used))
}

/// The fields that `docs/format.md` lists, with their offsets.
#[cfg(test)]
pub(crate) const LAYOUT: &[(&str, usize)] = &[
    ("bitmap magic", MAGIC_AT),
    ("bitmap checkpoint", CHECKPOINT_AT),
    ("bitmap region", REGION_AT),
    ("bitmap checksum", CHECKSUM_AT),
    ("bitmap words", BITS_AT),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "the free count matches the bitmaps")]
    fn a_bitmap_that_lost_a_page_is_never_written() {
        let mut space = Space::empty();
        let (word, mask) = bit(space.allocate(1).unwrap());
        Arc::make_mut(&mut space.regions[0].used)[word] &= !mask;
        space.touched_bitmaps(1).for_each(drop);
    }

    #[test]
    fn an_empty_extent_outside_the_file_is_an_error() {
        assert_eq!(Space::empty().hold(Extent::run(1 << 40, 0)), Err(1 << 40));
    }
}
