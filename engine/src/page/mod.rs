//! The slotted page: one format for leaves and branches, in memory and on disk.
//!
//! A page has [`PAGE`] bytes: a header, slots in key order, a gap, and cells that grow from the end. The constants
//! here match the tables in `docs/format.md`.
//!
//! A slot holds the offset of its cell and a *key head*: four bytes of the key, taken after the prefix that all keys
//! of the page share. A search compares heads first, and reads cells only where heads are equal.
//!
//! Reading and editing a page that passed [`PageView::validate`] never goes out of bounds. This module does no I/O:
//! children and large keys and values are only references here.

pub(crate) mod compress;
pub(crate) mod crc;
pub(crate) mod dictionary;
pub(crate) mod extent;
mod heads;
pub(crate) mod order;
pub(crate) mod sizes;
mod validate;
pub(crate) mod value;

use std::ops::Range;

use crate::page::extent::{CellPart, LARGE_REF_BYTES, LEN_AT, LargeRef};
use crate::page::heads::head_of;
use crate::page::order::{Order, common_prefix_len};
use crate::page::sizes::{SIZES_BYTES, Sizes, sizes_bytes};

/// Bytes of a page.
pub(crate) const PAGE: usize = 4096;
pub(crate) type PageBytes = [u8; PAGE];

/// Bytes of the header; the slots begin here.
pub(crate) const HEADER: usize = 32;
const ID_AT: usize = 0;
const GENERATION_AT: usize = 8;
pub(crate) const KIND_AT: usize = 16;
const LEVEL_AT: usize = 17;
const TREE_AT: usize = 18;
pub(crate) const ORDER_AT: usize = 19;
const COUNT_AT: usize = 20;
pub(crate) const CELLS_AT: usize = 22;
pub(crate) const DEAD_AT: usize = 24;
const RUN_AT: usize = 26;
const PREFIX_AT: usize = 28;

/// Bytes of a slot: the cell's offset (2) and its head (4).
pub(crate) const SLOT_BYTES: usize = 6;

pub(crate) const KIND_LEAF: u8 = 1;
pub(crate) const KIND_BRANCH: u8 = 2;

/// Bytes before the key in a leaf's cell: flags, key length, value length.
pub(crate) const LEAF_CELL_HEAD: usize = 5;
/// Bytes before the key in a branch's cell without sizes: flags, key length, link.
pub(crate) const BRANCH_CELL_HEAD: usize = 3 + LINK_BYTES;
const LINK_BYTES: usize = 32;
const LINK_CHECKSUM_AT: usize = 6;
const LINK_COUNT_AT: usize = 10;
const LINK_SIZE_AT: usize = 16;
const LINK_CRC_AT: usize = 22;
const LINK_LIVE_AT: usize = 26;

/// The key is large: the cell has its first [`KEY_PREFIX`] bytes, and an overflow extent has all of it.
pub(crate) const FLAG_LARGE_KEY: u8 = 1;
/// The value is large: it is stored in an overflow extent.
pub(crate) const FLAG_LARGE_VALUE: u8 = 2;
/// The branch cell has room for [`Sizes`].
const FLAG_SIZES: u8 = 4;

/// The typical bytes of the lengths at the end of an index value.
const LENGTHS_BYTES_TYPICAL: usize = 4;

/// Keys up to this length are stored inline, so that a page holds at least two cells.
pub(crate) const KEY_INLINE_MAX: usize = 960;
/// Values up to this length are stored inline. With short keys, at least seven fit on a page, so little more than an
/// eighth of it is wasted.
pub(crate) const VALUE_INLINE_MAX: usize = 512;
/// The bytes of a large key that its cell keeps, to compare without reading the extent.
pub(crate) const KEY_PREFIX: usize = 128;

/// The longest shared prefix. The limit keeps the head of a large key within its cell.
pub(crate) const PREFIX_MAX: usize = KEY_PREFIX - 4;

/// A page number with this bit is really an index into the node's side table. It never appears on disk.
const IN_MEMORY: u64 = 1 << 47;

const _: () = {
    assert!(PAGE <= u16::MAX as usize, "offsets within a page fit 16 bits");
    assert!(PREFIX_AT + 2 <= HEADER && LINK_LIVE_AT + 6 == LINK_BYTES, "the fields fit their records");
    assert!(
        KEY_PREFIX + LARGE_REF_BYTES <= KEY_INLINE_MAX,
        "a large key takes no more room than an inline one"
    );
    assert!(LARGE_REF_BYTES <= VALUE_INLINE_MAX, "a large value takes no more room than an inline one");
    let leaf_cell_max = SLOT_BYTES + LEAF_CELL_HEAD + KEY_INLINE_MAX + VALUE_INLINE_MAX;
    let branch_cell_max = SLOT_BYTES + BRANCH_CELL_HEAD + SIZES_BYTES + KEY_INLINE_MAX;
    assert!(2 * leaf_cell_max <= PAGE - HEADER, "a leaf holds at least two cells, so that it can split");
    assert!(2 * branch_cell_max <= PAGE - HEADER, "a branch holds at least two cells, so that it can split");
};

pub(crate) fn get_u16(bytes: &[u8], at: usize) -> usize {
    usize::from(u16::from_le_bytes([bytes[at], bytes[at + 1]]))
}

pub(crate) fn put_u16(bytes: &mut [u8], at: usize, value: usize) {
    let value = u16::try_from(value).expect("offsets within a page fit 16 bits");
    bytes[at..at + 2].copy_from_slice(&value.to_le_bytes());
}

pub(crate) fn get_u32(bytes: &[u8], at: usize) -> u32 {
    let mut le = [0; 4];
    le.copy_from_slice(&bytes[at..at + 4]);
    u32::from_le_bytes(le)
}

pub(crate) fn put_u32(bytes: &mut [u8], at: usize, value: u32) {
    bytes[at..at + 4].copy_from_slice(&value.to_le_bytes());
}

pub(crate) fn get_u48(bytes: &[u8], at: usize) -> u64 {
    let mut le = [0; 8];
    le[..6].copy_from_slice(&bytes[at..at + 6]);
    u64::from_le_bytes(le)
}

pub(crate) fn put_u48(bytes: &mut [u8], at: usize, value: u64) {
    assert!(value < 1 << 48, "page numbers and sums fit 48 bits");
    bytes[at..at + 6].copy_from_slice(&value.to_le_bytes()[..6]);
}

/// A signed number in two's complement.
fn get_i48(bytes: &[u8], at: usize) -> i64 {
    (get_u48(bytes, at) << 16) as i64 >> 16
}

fn put_i48(bytes: &mut [u8], at: usize, value: i64) {
    assert!((-(1 << 47)..1 << 47).contains(&value), "the number of live keys fits 47 bits");
    put_u48(bytes, at, value as u64 & ((1 << 48) - 1));
}

pub(crate) fn get_u64(bytes: &[u8], at: usize) -> u64 {
    let mut le = [0; 8];
    le.copy_from_slice(&bytes[at..at + 8]);
    u64::from_le_bytes(le)
}

pub(crate) fn put_u64(bytes: &mut [u8], at: usize, value: u64) {
    bytes[at..at + 8].copy_from_slice(&value.to_le_bytes());
}

/// The offset of slot `i`.
pub(crate) fn slot_at(i: usize) -> usize {
    HEADER + SLOT_BYTES * i
}

/// Aggregates over a subtree. They answer counts and hashes without reading it. In tree `Index`, bytes
/// and checksum leave out the lengths at the end of each value.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Sums {
    /// Entries.
    pub(crate) count: u64,
    /// Bytes of keys and values.
    pub(crate) bytes: u64,
    /// CRC-32C of key bytes then value bytes of each entry, in order.
    pub(crate) crc: u32,
    /// In tree `Index`, the total weight of the entries, which counts the live keys; otherwise 0. It can be negative
    /// for a subtree that begins within the history of a key.
    pub(crate) live: i64,
    pub(crate) sizes: Sizes,
}

impl Sums {
    /// Appends the sums of the following entries. Wraps, since damaged links can overflow.
    pub(crate) fn then(self, next: Sums) -> Sums {
        Sums {
            count: self.count.wrapping_add(next.count),
            bytes: self.bytes.wrapping_add(next.bytes),
            crc: crate::page::crc::combine(self.crc, next.crc, next.bytes),
            live: self.live.wrapping_add(next.live),
            sizes: self.sizes.plus(next.sizes),
        }
    }

    /// The sums without the sizes, which depend on the progress of the migration.
    pub(crate) fn of_content(self) -> Sums {
        Sums { sizes: Sizes::default(), ..self }
    }

    /// Estimates the bytes that the entries take in leaves, if no key or value is large.
    pub(crate) fn leaf_bytes(self) -> u64 {
        let lengths = if self.sizes == Sizes::default() { 0 } else { LENGTHS_BYTES_TYPICAL };
        // The sums of a damaged root can have any value.
        self.bytes.saturating_add(self.count.saturating_mul((SLOT_BYTES + LEAF_CELL_HEAD + lengths) as u64))
    }

    /// Whether a link can hold them.
    pub(crate) fn fit(self) -> bool {
        self.count < 1 << 48 && self.bytes < 1 << 48 && (-(1 << 47)..1 << 47).contains(&self.live)
    }
}

/// A parent's pointer to a page on disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Link {
    pub(crate) page: u64,
    /// CRC-32C of the page's bytes.
    pub(crate) check: u32,
    pub(crate) sums: Sums,
}

/// The location of a child, or of a large key or value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Location<T> {
    Disk(T),
    /// An index into the side table of a dirty node.
    Memory(usize),
}

/// The value of a leaf cell.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum CellValue {
    /// At these bytes of the page.
    Inline(Range<usize>),
    Large(Location<LargeRef>, u32),
}

/// An invalid field of a page, and its value.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Malformed {
    pub(crate) field: &'static str,
    pub(crate) found: u64,
}

/// Bytes of a leaf's cell with its slot.
pub(crate) fn leaf_cell_bytes(key: usize, value: usize) -> usize {
    let key = if key > KEY_INLINE_MAX { KEY_PREFIX + LARGE_REF_BYTES } else { key };
    let value = if value > VALUE_INLINE_MAX { LARGE_REF_BYTES } else { value };
    SLOT_BYTES + LEAF_CELL_HEAD + key + value
}

/// Bytes of a branch's cell with its slot.
pub(crate) fn branch_cell_bytes(key: usize, has_sizes: bool) -> usize {
    let key = if key > KEY_INLINE_MAX { KEY_PREFIX + LARGE_REF_BYTES } else { key };
    SLOT_BYTES + BRANCH_CELL_HEAD + usize::from(has_sizes) * SIZES_BYTES + key
}

/// A page to read.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PageView<'p>(pub(crate) &'p [u8]);

impl<'p> PageView<'p> {
    pub(crate) fn id(self) -> u64 {
        get_u64(self.0, ID_AT)
    }
    /// The checkpoint that wrote the page.
    pub(crate) fn generation(self) -> u64 {
        get_u64(self.0, GENERATION_AT)
    }
    pub(crate) fn is_leaf(self) -> bool {
        self.0[KIND_AT] == KIND_LEAF
    }
    /// 0 for a leaf.
    pub(crate) fn level(self) -> u8 {
        self.0[LEVEL_AT]
    }
    pub(crate) fn tree(self) -> u8 {
        self.0[TREE_AT]
    }
    pub(crate) fn count(self) -> usize {
        get_u16(self.0, COUNT_AT)
    }
    /// The cell index that would continue a run of ascending inserts.
    pub(crate) fn run_position(self) -> usize {
        get_u16(self.0, RUN_AT)
    }
    /// Bytes that cells and slots take.
    pub(crate) fn used_bytes(self) -> usize {
        PAGE - HEADER - self.free_bytes()
    }
    /// Bytes for more cells and slots, after compacting.
    pub(crate) fn free_bytes(self) -> usize {
        self.gap_bytes() + get_u16(self.0, DEAD_AT)
    }
    /// Whether [`PageMut::clear_slack`] would change the page. Only older builds have written such pages.
    pub(crate) fn has_slack(self) -> bool {
        let gap = &self.0[slot_at(self.count())..get_u16(self.0, CELLS_AT)];
        get_u16(self.0, DEAD_AT) > 0 || *gap != [0; PAGE][..gap.len()] || !self.is_leaf() && self.head(0) != 0
    }
    fn gap_bytes(self) -> usize {
        get_u16(self.0, CELLS_AT) - slot_at(self.count())
    }
    pub(crate) fn cell(self, i: usize) -> usize {
        debug_assert!(i < self.count());
        get_u16(self.0, slot_at(i))
    }
    /// Bytes before the key in a cell with these flags.
    fn cell_head(self, flags: u8) -> usize {
        if self.is_leaf() { LEAF_CELL_HEAD } else { BRANCH_CELL_HEAD + sizes_bytes(flags) }
    }

    /// How the page's keys compare.
    pub(crate) fn order(self) -> Order {
        if self.0[ORDER_AT] == 0 { Order::Bytes } else { Order::KeyThenRevision }
    }

    /// The first cell that has a key: in a branch the second.
    pub(crate) fn first_keyed(self) -> usize {
        usize::from(!self.is_leaf())
    }

    pub(crate) fn prefix_bytes(self) -> usize {
        get_u16(self.0, PREFIX_AT)
    }

    /// The key bytes stored in the cell, and whether they are only the prefix of a large key.
    #[inline]
    pub(crate) fn key(self, i: usize) -> (&'p [u8], bool) {
        let (range, large) = self.key_range(i);
        (&self.0[range], large)
    }

    pub(crate) fn key_range(self, i: usize) -> (Range<usize>, bool) {
        let at = self.cell(i);
        let start = at + self.cell_head(self.0[at]);
        (start..start + get_u16(self.0, at + 1), self.0[at] & FLAG_LARGE_KEY != 0)
    }

    /// The location and length of a large key.
    pub(crate) fn large_key(self, i: usize) -> (Location<LargeRef>, u32) {
        self.large(self.large_key_at(i))
    }

    fn large_key_at(self, i: usize) -> usize {
        self.key_range(i).0.end
    }

    fn large(self, at: usize) -> (Location<LargeRef>, u32) {
        let page = get_u48(self.0, at);
        if page & IN_MEMORY != 0 {
            return (Location::Memory((page & !IN_MEMORY) as usize), get_u32(self.0, at + LEN_AT));
        }
        let large = LargeRef::read(&self.0[at..at + LARGE_REF_BYTES]);
        (Location::Disk(large), large.len)
    }

    fn value_at(self, i: usize) -> usize {
        let (range, large) = self.key_range(i);
        range.end + if large { LARGE_REF_BYTES } else { 0 }
    }

    pub(crate) fn has_large_value(self, i: usize) -> bool {
        self.0[self.cell(i)] & FLAG_LARGE_VALUE != 0
    }

    pub(crate) fn value(self, i: usize) -> CellValue {
        let (at, start) = (self.cell(i), self.value_at(i));
        if self.has_large_value(i) {
            let (location, len) = self.large(start);
            return CellValue::Large(location, len);
        }
        CellValue::Inline(start..start + get_u16(self.0, at + 3))
    }

    /// The length of a leaf's value, large or not.
    #[inline]
    pub(crate) fn value_len(self, i: usize) -> usize {
        match self.value(i) {
            CellValue::Inline(range) => range.len(),
            CellValue::Large(_, len) => len as usize,
        }
    }

    /// A branch's child.
    pub(crate) fn child(self, i: usize) -> Location<Link> {
        let at = self.cell(i) + 3;
        let page = get_u48(self.0, at);
        if page & IN_MEMORY != 0 {
            return Location::Memory((page & !IN_MEMORY) as usize);
        }
        Location::Disk(Link {
            page,
            check: get_u32(self.0, at + LINK_CHECKSUM_AT),
            sums: Sums {
                count: get_u48(self.0, at + LINK_COUNT_AT),
                bytes: get_u48(self.0, at + LINK_SIZE_AT),
                crc: get_u32(self.0, at + LINK_CRC_AT),
                live: get_i48(self.0, at + LINK_LIVE_AT),
                sizes: self.sizes(i),
            },
        })
    }

    /// Bytes of a cell, without its slot.
    pub(crate) fn cell_bytes(self, i: usize) -> usize {
        let at = self.cell(i);
        let key = self.value_at(i) - at;
        match self.is_leaf() {
            false => key,
            true if self.0[at] & FLAG_LARGE_VALUE != 0 => key + LARGE_REF_BYTES,
            true => key + get_u16(self.0, at + 3),
        }
    }
}

/// A page to edit. The caller has checked that there is room.
#[derive(Debug)]
pub(crate) struct PageMut<'p>(pub(crate) &'p mut PageBytes);

impl PageMut<'_> {
    pub(crate) fn view(&self) -> PageView<'_> {
        PageView(&self.0[..])
    }

    /// Initializes an empty page.
    pub(crate) fn init(&mut self, tree: u8, level: u8, order: Order) {
        self.0[..HEADER].fill(0);
        self.0[KIND_AT] = if level == 0 { KIND_LEAF } else { KIND_BRANCH };
        self.0[LEVEL_AT] = level;
        self.0[TREE_AT] = tree;
        self.0[ORDER_AT] = u8::from(order == Order::KeyThenRevision);
        put_u16(self.0, CELLS_AT, PAGE);
    }

    /// Copies a whole page. Copying only the used bytes would first have to wait for the header to load.
    pub(crate) fn copy_of(&mut self, page: PageView<'_>) {
        self.0.copy_from_slice(page.0);
    }

    /// Erases what removed cells have left: dead bytes, the gap, and the head of a branch's first cell.
    pub(crate) fn clear_slack(&mut self) {
        if get_u16(self.0, DEAD_AT) > 0 {
            self.compact();
        }
        if !self.view().is_leaf() {
            put_u32(self.0, slot_at(0) + 2, 0);
        }
        let (slots, cells) = (slot_at(self.view().count()), get_u16(self.0, CELLS_AT));
        self.0[slots..cells].fill(0);
    }

    /// Sets the page number, and the number of the checkpoint that writes the page.
    pub(crate) fn stamp(&mut self, id: u64, generation: u64) {
        put_u64(self.0, ID_AT, id);
        put_u64(self.0, GENERATION_AT, generation);
    }

    pub(crate) fn set_run_position(&mut self, position: usize) {
        put_u16(self.0, RUN_AT, position);
    }

    /// Inserts a slot and a cell of `bytes` bytes. Returns the cell's offset. The caller fills the cell and the head.
    fn open_cell(&mut self, i: usize, bytes: usize) -> usize {
        assert!(i <= self.view().count(), "slots have no gaps");
        assert!(self.view().free_bytes() >= bytes + SLOT_BYTES, "the caller splits full pages");
        if self.view().gap_bytes() < bytes + SLOT_BYTES {
            self.compact();
        }

        let count = self.view().count();
        let at = get_u16(self.0, CELLS_AT) - bytes;
        let slot = slot_at(i);
        self.0.copy_within(slot..slot_at(count), slot + SLOT_BYTES);
        put_u16(self.0, slot, at);
        put_u16(self.0, COUNT_AT, count + 1);
        put_u16(self.0, CELLS_AT, at);
        at
    }

    /// Inserts an entry whose key and value are both inline.
    pub(crate) fn insert_inline(&mut self, i: usize, key: &[u8], value: &[u8]) {
        debug_assert!(key.len() <= KEY_INLINE_MAX && value.len() <= VALUE_INLINE_MAX);
        let at = self.open_cell(i, LEAF_CELL_HEAD + key.len() + value.len());
        self.0[at] = 0;
        put_u16(self.0, at + 1, key.len());
        put_u16(self.0, at + 3, value.len());
        let key_at = at + LEAF_CELL_HEAD;
        self.0[key_at..key_at + key.len()].copy_from_slice(key);
        let value_at = key_at + key.len();
        self.0[value_at..value_at + value.len()].copy_from_slice(value);
        self.set_head(i);
    }

    /// Sets the head of a new cell. Shortens the shared prefix if the key does not have it.
    fn set_head(&mut self, i: usize) {
        let page = self.view();
        let (first, stem) = (page.first_keyed(), page.stem(i));
        if i < first {
            // The first cell of a branch has no key, but the cell that it displaced now needs a head.
            return self.refresh_heads();
        }

        let other = if i == first { first + 1 } else { first };
        let shared = match other < page.count() {
            true => common_prefix_len(&page.stem(other)[..page.prefix_bytes()], stem),
            false => stem.len().min(PREFIX_MAX),
        };
        if shared == page.prefix_bytes() {
            let head = head_of(stem, shared);
            put_u32(self.0, slot_at(i) + 2, head);
        } else {
            self.set_heads(shared);
        }
    }

    fn set_heads(&mut self, prefix: usize) {
        put_u16(self.0, PREFIX_AT, prefix);
        for i in self.view().first_keyed()..self.view().count() {
            let head = head_of(self.view().stem(i), prefix);
            put_u32(self.0, slot_at(i) + 2, head);
        }
    }

    /// Recomputes the shared prefix and all heads, after many cells were added or removed.
    pub(crate) fn refresh_heads(&mut self) {
        let page = self.view();
        let (first, count) = (page.first_keyed(), page.count());
        if first < count {
            let shared = common_prefix_len(page.stem(first), page.stem(count - 1)).min(PREFIX_MAX);
            self.set_heads(shared);
        }
    }

    /// Inserts an entry. `large_key` and `large_value` are indexes into the side table, for parts that are large.
    pub(crate) fn insert_entry(
        &mut self,
        i: usize,
        key: &[u8],
        large_key: Option<usize>,
        value: &[u8],
        large_value: Option<usize>,
    ) {
        let at = self.open_cell(i, leaf_cell_bytes(key.len(), value.len()) - SLOT_BYTES);
        self.0[at] = 0;
        put_u16(self.0, at + 3, if large_value.is_some() { 0 } else { value.len() });
        let end = self.put_key(at, LEAF_CELL_HEAD, key, large_key);
        match large_value {
            None => self.0[end..end + value.len()].copy_from_slice(value),
            Some(location) => {
                self.0[at] |= FLAG_LARGE_VALUE;
                self.put_blob_ref(end, location, value.len());
            }
        }
        self.set_head(i);
    }

    pub(crate) fn insert_child(
        &mut self,
        i: usize,
        key: &[u8],
        large_key: Option<usize>,
        child: Location<Link>,
        has_sizes: bool,
    ) {
        let at = self.open_cell(i, branch_cell_bytes(key.len(), has_sizes) - SLOT_BYTES);
        self.0[at] = if has_sizes { FLAG_SIZES } else { 0 };
        self.put_key(at, self.view().cell_head(self.0[at]), key, large_key);
        self.set_child(i, child);
        self.set_head(i);
    }

    fn put_key(&mut self, at: usize, head: usize, key: &[u8], large: Option<usize>) -> usize {
        let inline = if large.is_some() { &key[..KEY_PREFIX] } else { key };
        put_u16(self.0, at + 1, inline.len());
        let end = at + head + inline.len();
        self.0[at + head..end].copy_from_slice(inline);
        let Some(location) = large else { return end };
        self.0[at] |= FLAG_LARGE_KEY;
        self.put_blob_ref(end, location, key.len());
        end + LARGE_REF_BYTES
    }

    fn put_blob_ref(&mut self, at: usize, location: usize, len: usize) {
        self.0[at..at + LARGE_REF_BYTES].fill(0);
        put_u48(self.0, at, IN_MEMORY | location as u64);
        put_u32(
            self.0,
            at + LEN_AT,
            u32::try_from(len).expect("the store bounds the length of keys and values"),
        );
    }

    /// Updates the reference to a large key or value.
    pub(crate) fn set_large(&mut self, i: usize, part: CellPart, location: Location<LargeRef>) {
        let at = match part {
            CellPart::Key => self.view().large_key_at(i),
            CellPart::Value => self.view().value_at(i),
        };
        match location {
            Location::Memory(location) => {
                let (_, len) = self.view().large(at);
                self.put_blob_ref(at, location, len as usize);
            }
            Location::Disk(large) => large.write(&mut self.0[at..at + LARGE_REF_BYTES]),
        }
    }

    /// Overwrites an inline value with one of the same length.
    pub(crate) fn overwrite(&mut self, range: Range<usize>, value: &[u8]) {
        self.0[range].copy_from_slice(value);
    }

    pub(crate) fn set_child(&mut self, i: usize, child: Location<Link>) {
        let at = self.view().cell(i) + 3;
        match child {
            Location::Memory(location) => {
                self.0[at..at + LINK_BYTES].fill(0);
                put_u48(self.0, at, IN_MEMORY | location as u64);
            }
            Location::Disk(link) => {
                put_u48(self.0, at, link.page);
                put_u32(self.0, at + LINK_CHECKSUM_AT, link.check);
                put_u48(self.0, at + LINK_COUNT_AT, link.sums.count);
                put_u48(self.0, at + LINK_SIZE_AT, link.sums.bytes);
                put_u32(self.0, at + LINK_CRC_AT, link.sums.crc);
                put_i48(self.0, at + LINK_LIVE_AT, link.sums.live);
                self.set_sizes(i, link.sums.sizes);
            }
        }
    }

    /// Removes the key from a branch cell, since the first cell of a branch has none.
    pub(crate) fn blank_key(&mut self, i: usize) {
        let (at, before) = (self.view().cell(i), self.view().cell_bytes(i));
        self.0[at] &= FLAG_SIZES;
        put_u16(self.0, at + 1, 0);
        self.add_dead(before - self.view().cell_bytes(i));
    }

    fn add_dead(&mut self, bytes: usize) {
        let dead = get_u16(self.0, DEAD_AT) + bytes;
        put_u16(self.0, DEAD_AT, dead);
    }

    /// Removes a cell.
    pub(crate) fn remove(&mut self, i: usize) {
        let (at, bytes, count) = (self.view().cell(i), self.view().cell_bytes(i), self.view().count());
        let slot = slot_at(i);
        self.0.copy_within(slot + SLOT_BYTES..slot_at(count), slot);
        put_u16(self.0, COUNT_AT, count - 1);
        if at == get_u16(self.0, CELLS_AT) {
            put_u16(self.0, CELLS_AT, at + bytes);
        } else {
            self.add_dead(bytes);
        }
    }

    /// Removes cells, given in ascending order: one pass over the slots.
    pub(crate) fn remove_many(&mut self, cells: &[usize]) {
        let Some(&first) = cells.first() else { return };

        let (mut kept, mut dead) = (first, 0);
        let mut removed = cells.iter().peekable();
        for i in first..self.view().count() {
            if removed.next_if(|&&cell| cell == i).is_some() {
                dead += self.view().cell_bytes(i);
                continue;
            }
            self.0.copy_within(slot_at(i)..slot_at(i + 1), slot_at(kept));
            kept += 1;
        }

        assert!(removed.next().is_none(), "the cells exist and ascend");
        put_u16(self.0, COUNT_AT, kept);
        self.add_dead(dead);
    }

    /// Drops the cells from `from` on.
    pub(crate) fn truncate(&mut self, from: usize) {
        let dead: usize = (from..self.view().count()).map(|i| self.view().cell_bytes(i)).sum();
        self.add_dead(dead);
        put_u16(self.0, COUNT_AT, from);
        self.compact();
    }

    /// Appends a cell of another page as it is. The caller refreshes the heads.
    pub(crate) fn append_cell(&mut self, from: PageView<'_>, i: usize) {
        let (start, bytes, count) = (from.cell(i), from.cell_bytes(i), self.view().count());
        let at = self.open_cell(count, bytes);
        self.0[at..at + bytes].copy_from_slice(&from.0[start..start + bytes]);
    }

    /// Moves the cells together, so that all free bytes are in the gap.
    fn compact(&mut self) {
        let old = *self.0;
        let old = PageView(&old);
        let mut at = PAGE;
        for i in 0..old.count() {
            let (start, bytes) = (old.cell(i), old.cell_bytes(i));
            at -= bytes;
            self.0[at..at + bytes].copy_from_slice(&old.0[start..start + bytes]);
            put_u16(self.0, slot_at(i), at);
        }

        assert_eq!(at - slot_at(old.count()), old.free_bytes(), "the header accounts for every cell");
        put_u16(self.0, CELLS_AT, at);
        put_u16(self.0, DEAD_AT, 0);
    }
}

/// The fields that `docs/format.md` lists, with their offsets.
#[cfg(test)]
pub(crate) const LAYOUT: &[(&str, usize)] = &[
    ("page number", ID_AT),
    ("generation", GENERATION_AT),
    ("kind", KIND_AT),
    ("level", LEVEL_AT),
    ("tree", TREE_AT),
    ("order", ORDER_AT),
    ("cells", COUNT_AT),
    ("cell area", CELLS_AT),
    ("dead bytes", DEAD_AT),
    ("run", RUN_AT),
    ("shared prefix", PREFIX_AT),
    ("slots", HEADER),
    ("child", 3),
    ("checksum of the child", 3 + LINK_CHECKSUM_AT),
    ("entries below the child", 3 + LINK_COUNT_AT),
    ("bytes of keys and values below it", 3 + LINK_SIZE_AT),
    ("content checksum of what is below it", 3 + LINK_CRC_AT),
    ("live weight of what is below it", 3 + LINK_LIVE_AT),
    ("key", LEAF_CELL_HEAD),
    ("total size", sizes::TOTAL_AT),
    ("live size", sizes::LIVE_AT),
];
