//! The slotted page: one format for leaves and branches in memory, and for branches in the file.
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
pub(crate) mod encoded;
pub(crate) mod extent;
mod heads;
pub(crate) mod link;
pub(crate) mod order;
pub(crate) mod page_list;
mod validate;
pub(crate) mod value;
pub(crate) mod varint;

use std::ops::Range;

use crate::page::extent::{CellPart, LARGE_REF_BYTES, LEN_AT, LargeRef};
use crate::page::heads::head_of;
pub(crate) use crate::page::link::{Link, Sums};
use crate::page::order::{Order, common_prefix_len};
use crate::tree_id::TreeId;

/// Bytes of a page.
pub(crate) const PAGE: usize = 4096;
pub(crate) type PageBytes = [u8; PAGE];

/// Bytes of the header; the slots begin here.
pub(crate) const HEADER: usize = 32;
const ID_AT: usize = 0;
const GENERATION_AT: usize = 8;
const WRITER_AT: usize = 12;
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

/// The key is large: the cell has its first [`KEY_PREFIX`] bytes, and an overflow extent has all of it.
pub(crate) const FLAG_LARGE_KEY: u8 = 1;
/// The value is large: it is stored in an overflow extent.
pub(crate) const FLAG_LARGE_VALUE: u8 = 2;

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
    assert!(PREFIX_AT + 2 <= HEADER, "the fields fit the header");
    assert!(
        KEY_PREFIX + LARGE_REF_BYTES <= KEY_INLINE_MAX,
        "a large key takes no more room than an inline one"
    );
    assert!(LARGE_REF_BYTES <= VALUE_INLINE_MAX, "a large value takes no more room than an inline one");
    let leaf_cell_max = SLOT_BYTES + LEAF_CELL_HEAD + KEY_INLINE_MAX + VALUE_INLINE_MAX;
    let branch_cell_max = SLOT_BYTES + link::cell_head(u8::MAX) + KEY_INLINE_MAX;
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
    let value = if value > VALUE_INLINE_MAX { LARGE_REF_BYTES } else { value };
    SLOT_BYTES + LEAF_CELL_HEAD + key_bytes(key) + value
}

/// Bytes of a branch's cell with its slot.
pub(crate) fn branch_cell_bytes(key: usize, tree: TreeId) -> usize {
    SLOT_BYTES + link::cell_head(link::cell_flags(tree as u8)) + key_bytes(key)
}

/// The bytes that a key of this length takes in its cell.
fn key_bytes(key: usize) -> usize {
    if key > KEY_INLINE_MAX { KEY_PREFIX + LARGE_REF_BYTES } else { key }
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
        get_u32(self.0, GENERATION_AT).into()
    }

    /// The id of the process that wrote an encoded leaf.
    pub(crate) fn writer(self) -> u32 {
        get_u32(self.0, WRITER_AT)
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
    fn gap_bytes(self) -> usize {
        get_u16(self.0, CELLS_AT) - slot_at(self.count())
    }
    pub(crate) fn cell(self, i: usize) -> usize {
        debug_assert!(i < self.count());
        get_u16(self.0, slot_at(i))
    }
    /// Bytes before the key in a cell with these flags.
    fn cell_head(self, flags: u8) -> usize {
        if self.is_leaf() { LEAF_CELL_HEAD } else { link::cell_head(flags) }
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

    /// Completes a branch for its page in the file, and returns the link to it.
    pub(crate) fn seal_branch(&mut self, page: u64, generation: u64, sums: Sums) -> Link {
        debug_assert!(!self.view().refers_to_memory(), "a written page refers only to the file");

        // Erases what removed cells have left: dead bytes, the head of the first cell, and the gap.
        if get_u16(self.0, DEAD_AT) > 0 {
            self.compact();
        }
        put_u32(self.0, slot_at(0) + 2, 0);
        let gap = slot_at(self.view().count())..get_u16(self.0, CELLS_AT);
        self.0[gap].fill(0);

        self.stamp(page, generation);
        let form = link::Form::Page { spare_pages: self.view().spare_pages() };
        Link { page, form, check: crc32c::crc32c(self.0), sums }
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

    /// Like [`PageMut::refresh_heads`], for a leaf that is not validated. None if its keys cannot be in order.
    fn try_refresh_heads(&mut self) -> Option<()> {
        let page = self.view();
        let last = page.count().checked_sub(1)?;
        let shared = common_prefix_len(page.stem(0), page.stem(last)).min(PREFIX_MAX);
        (1..last).all(|i| page.stem(i).len() >= shared).then(|| self.set_heads(shared))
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
    ) {
        let flags = link::cell_flags(self.view().tree());
        let at = self.open_cell(i, link::cell_head(flags) + key_bytes(key.len()));
        self.0[at] = flags;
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

    /// Points a large value at a blob that may have another length.
    pub(crate) fn set_value_blob(&mut self, i: usize, location: usize, len: usize) {
        self.put_blob_ref(self.view().value_at(i), location, len);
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

    /// Replaces the inline value of a cell with another inline one.
    pub(crate) fn set_value(&mut self, i: usize, value: &[u8]) {
        self.resize_value(i, value.len());
        let at = self.view().value_at(i);
        self.0[at..at + value.len()].copy_from_slice(value);
    }

    /// Changes the length of an inline value. One that gets shorter keeps its first bytes.
    pub(crate) fn resize_value(&mut self, i: usize, len: usize) {
        assert!(len <= VALUE_INLINE_MAX && !self.view().has_large_value(i), "both values are inline");
        let old_len = self.view().value_len(i);
        if len <= old_len {
            self.add_dead(old_len - len);
        } else {
            self.open_before_value(i, len - old_len);
        }
        let at = self.view().cell(i);
        put_u16(self.0, at + 3, len);
    }

    /// Makes room before the value of a cell, by moving its key and all lower cells into the gap.
    fn open_before_value(&mut self, i: usize, bytes: usize) {
        assert!(self.view().free_bytes() >= bytes, "the caller splits full pages");
        if self.view().gap_bytes() < bytes {
            self.compact();
        }

        let start = get_u16(self.0, CELLS_AT);
        let end = self.view().value_at(i);
        self.0.copy_within(start..end, start - bytes);
        put_u16(self.0, CELLS_AT, start - bytes);
        for slot in (0..self.view().count()).map(slot_at) {
            let at = get_u16(self.0, slot);
            put_u16(self.0, slot, if at < end { at - bytes } else { at });
        }
    }

    /// Removes the key from a branch cell, since the first cell of a branch has none.
    pub(crate) fn blank_key(&mut self, i: usize) {
        let (at, before) = (self.view().cell(i), self.view().cell_bytes(i));
        self.0[at] &= !FLAG_LARGE_KEY;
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
    ("writer", WRITER_AT),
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
    ("key", LEAF_CELL_HEAD),
];
