//! Validates the structure of a page before it is read or edited.
//!
//! In a valid page, all offsets are in bounds, cells do not overlap, every cell is small enough for a split, keys
//! ascend, and key heads are correct.
//!
//! Validation reads only this page. `tree/search.rs` checks the rest: that a large key matches the prefix in its
//! cell, and that the keys are within the bounds set by the page's ancestors.

use super::extent::LARGE_REF_BYTES;
use super::heads::head_of;
use super::link::cell_flags;
use super::order::Order;
use super::{
    CELLS_AT, CellValue, DEAD_AT, FLAG_LARGE_KEY, FLAG_LARGE_VALUE, KEY_INLINE_MAX, KEY_PREFIX, KIND_AT,
    KIND_BRANCH, KIND_LEAF, Location, Malformed, ORDER_AT, PAGE, PageView, VALUE_INLINE_MAX, get_u16,
    slot_at,
};

/// No tree gets this high: a new level needs at least twice as many pages as the one above it.
const LEVEL_MAX: u8 = 64;

fn bad<T>(field: &'static str, found: usize) -> Result<T, Malformed> {
    Err(Malformed { field, found: found as u64 })
}

/// One bit for each byte of a page that a cell occupies.
struct Occupied([u64; PAGE / 64]);

impl Occupied {
    /// Marks a range as occupied. Returns whether all of it was free.
    #[inline]
    fn occupy(&mut self, from: usize, to: usize) -> bool {
        let (mut at, mut free) = (from, true);
        while at < to {
            let (word, first) = (at / 64, at % 64);
            let bits = (to - at).min(64 - first);
            let mask = u64::MAX >> (64 - bits) << first;
            free &= self.0[word] & mask == 0;
            self.0[word] |= mask;
            at += bits;
        }
        free
    }
}

/// The part of a key that is stored in its cell.
#[derive(Clone, Copy)]
struct CellKey<'p> {
    key: &'p [u8],
    large: bool,
    stem: &'p [u8],
    head: u32,
}

impl CellKey<'_> {
    /// Whether this key is less than the next, as far as the cells show. Both heads must be correct.
    #[inline]
    fn is_before(&self, next: &CellKey<'_>, order: Order) -> bool {
        if self.head != next.head {
            return self.head < next.head;
        }
        if self.large || next.large {
            let begin = |stem: &[u8]| stem.len().min(KEY_PREFIX);
            return self.stem[..begin(self.stem)] <= next.stem[..begin(next.stem)];
        }
        order.compare(self.key, next.key).is_lt()
    }
}

impl PageView<'_> {
    /// Validates the page. Called once, when it is first read from disk.
    pub(crate) fn validate(self) -> Result<(), Malformed> {
        let cells = self.validate_header()?;
        let (prefix, order) = (self.prefix_bytes(), self.order());
        let mut occupied = Occupied([0; PAGE / 64]);
        let (mut live, mut any_large) = (0, false);
        let mut before: Option<CellKey<'_>> = None;
        for i in 0..self.count() {
            let (at, end) = self.validate_cell(i, cells)?;
            live += end - at;
            any_large |= self.0[at] & (FLAG_LARGE_KEY | FLAG_LARGE_VALUE) != 0;
            if !occupied.occupy(at, end) {
                return bad("slot", at);
            }
            if i < self.first_keyed() {
                if end - at != self.cell_head(self.0[at]) {
                    return bad("first separator", end - at);
                }
                continue;
            }

            let (key, large) = self.key(i);
            let stem = if large { key } else { order.stem(key) };
            if stem.len() < prefix {
                return bad("shared prefix", prefix);
            }
            let cell_key = CellKey { key, large, stem, head: self.head(i) };
            if cell_key.head != head_of(stem, prefix) {
                return bad("heads", i);
            }
            if let Some(before) = before.replace(cell_key) {
                if before.stem[..prefix] != stem[..prefix] {
                    return bad("heads", i);
                }
                if !before.is_before(&cell_key, order) {
                    return bad("key order", i);
                }
            }
        }

        if any_large {
            self.large_refs().try_for_each(|(_, part, large)| large.fault(part).map_or(Ok(()), Err))?;
        }
        if live + get_u16(self.0, DEAD_AT) != PAGE - cells {
            return bad("dead bytes", get_u16(self.0, DEAD_AT));
        }
        Ok(())
    }

    /// Returns the offset of the cell area.
    fn validate_header(self) -> Result<usize, Malformed> {
        if self.0.len() != PAGE {
            return bad("length", self.0.len());
        }
        let (kind, level, count, cells) =
            (self.0[KIND_AT], self.level(), self.count(), get_u16(self.0, CELLS_AT));
        if !(kind == KIND_LEAF && level == 0 || kind == KIND_BRANCH && level > 0) {
            return bad("kind", usize::from(kind));
        }
        if level > LEVEL_MAX {
            return bad("level", usize::from(level));
        }
        if self.0[ORDER_AT] > 1 {
            return bad("order", usize::from(self.0[ORDER_AT]));
        }
        if count == 0 || slot_at(count) > PAGE {
            return bad("count", count);
        }
        if cells > PAGE || slot_at(count) > cells {
            return bad("cell area", cells);
        }
        Ok(cells)
    }

    /// Returns the start and end offsets of the cell.
    #[inline]
    fn validate_cell(self, i: usize, cells: usize) -> Result<(usize, usize), Malformed> {
        let at = self.cell(i);
        if at < cells || at + self.cell_head(0) > PAGE {
            return bad("slot", at);
        }
        let flags = self.0[at];
        let allowed = match self.is_leaf() {
            true => FLAG_LARGE_KEY | FLAG_LARGE_VALUE,
            false => FLAG_LARGE_KEY | cell_flags(self.tree()),
        };
        if flags & !allowed != 0 {
            return bad("cell flags", usize::from(flags));
        }
        let (key, mut end) = (get_u16(self.0, at + 1), at + self.cell_head(flags));
        let is_key = if flags & FLAG_LARGE_KEY != 0 { key == KEY_PREFIX } else { key <= KEY_INLINE_MAX };
        end += key + if flags & FLAG_LARGE_KEY != 0 { LARGE_REF_BYTES } else { 0 };
        if self.is_leaf() {
            let (value, large) = (get_u16(self.0, at + 3), flags & FLAG_LARGE_VALUE != 0);
            if !large && value > VALUE_INLINE_MAX {
                return bad("value length", value);
            }
            end += if large { LARGE_REF_BYTES } else { value };
        }
        if is_key && end <= PAGE { Ok((at, end)) } else { bad("cell length", key) }
    }

    /// Whether a new key sorts between the cells `i - 1` and `i` of a leaf, as far as their keys are inline.
    pub(crate) fn sorts_before_cell(self, i: usize, key: &[u8]) -> bool {
        let inline_key = |i| Some(self.key(i)).filter(|(_, is_large)| !is_large).map(|(key, _)| key);
        let before = i.checked_sub(1).and_then(inline_key);
        let after = (i < self.count()).then_some(i).and_then(inline_key);
        before.is_none_or(|before| self.order().compare(before, key).is_lt())
            && after.is_none_or(|after| self.order().compare(key, after).is_lt())
    }

    /// Whether any cell refers to something that is not on disk. The page must be valid.
    pub(crate) fn refers_to_memory(self) -> bool {
        (0..self.count()).any(|i| self.cell_refers_to_memory(i))
    }

    fn cell_refers_to_memory(self, i: usize) -> bool {
        if self.is_leaf() && self.0[self.cell(i)] == 0 {
            return false;
        }
        let key = self.key_range(i).1 && matches!(self.large_key(i).0, Location::Memory(_));
        let rest = match self.is_leaf() {
            true => matches!(self.value(i), CellValue::Large(Location::Memory(_), _)),
            false => matches!(self.child(i), Location::Memory(_)),
        };
        key || rest
    }
}
