//! Builds the trees of a bbolt file, page by page, from sorted entries.
//!
//! A tree grows from its leaves. When the entries of a page are complete, the page gets the next page number, and its
//! first key goes to the level above. So parents follow their children, and memory is bounded by one page per level,
//! one leaf and one value.
//!
//! A leaf with overflow pages takes entries until they nearly fill its last page. With one value of 9 KB in each leaf,
//! a fifth of the file would be padding.
//!
//! The layout depends only on the lengths of keys and values. So a first pass over the lengths gives the page numbers
//! that a second pass will produce.

use bytes::BytesMut;

use super::format::{BUCKET, ELEMENT, HEADER, Header, PAGE_BRANCH, PAGE_LEAF};

/// A leaf is full enough if it wastes at most this many bytes for each of its entries.
pub(super) const UNUSED_BYTES_PER_ENTRY_MAX: usize = 64;
/// It must also waste at most its content divided by this. So the sums of a store bound the size of its export.
pub(super) const UNUSED_DIVISOR: usize = 8;
/// A leaf of this size gets no further overflow page. bbolt rewrites a whole leaf to change one entry.
pub(super) const LEAF_BYTES_MAX: usize = 128 << 10;

/// A finished tree.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Built {
    /// A small leaf, to be stored in the entry of its bucket.
    Inline(Vec<u8>),
    /// The page number of its root.
    Page(u64),
}

impl Built {
    /// The value of the bucket's entry: root page and sequence, followed by the leaf if it is inline.
    pub(super) fn into_value(self) -> Vec<u8> {
        let (root, leaf) = match self {
            Built::Inline(leaf) => (0, leaf),
            Built::Page(root) => (root, Vec::new()),
        };
        let mut value = Vec::with_capacity(BUCKET + leaf.len());
        value.extend_from_slice(&root.to_le_bytes());
        value.extend_from_slice(&0u64.to_le_bytes());
        value.extend_from_slice(&leaf);
        value
    }
}

/// An element of a page that is not complete yet.
#[derive(Debug, Clone, Copy)]
struct Pending {
    /// The flags of a leaf element, or the child page of a branch element.
    number: u64,
    key: usize,
    value: usize,
}

impl Pending {
    fn bytes(&self) -> usize {
        ELEMENT + self.key + self.value
    }
}

#[derive(Debug, Clone, Default)]
struct Level {
    pending: Vec<Pending>,
    /// Keys and values of the pending elements, concatenated. Empty while measuring.
    data: Vec<u8>,
    /// Size of the pending elements in bytes, with their keys and values.
    bytes: usize,
    /// Number of complete pages.
    pages: usize,
}

/// Builds trees, one after another.
#[derive(Debug, Clone)]
pub(super) struct Builder {
    page_size: usize,
    /// The number of the next page.
    next: u64,
    /// Only computes page numbers, and writes no pages.
    measuring: bool,
    /// From the leaves up.
    levels: Vec<Level>,
    /// Complete pages.
    pub(super) out: BytesMut,
}

impl Builder {
    /// Creates a builder whose first page gets the number `first`.
    pub(super) fn new(page_size: usize, first: u64, measuring: bool) -> Builder {
        Builder { page_size, next: first, measuring, levels: Vec::new(), out: BytesMut::new() }
    }

    pub(super) fn page_size(&self) -> usize {
        self.page_size
    }

    /// The keys and values of the incomplete leaf, in bytes.
    pub(super) fn pending_leaf_bytes(&self) -> usize {
        self.levels.first().map_or(0, |leaf| leaf.data.len())
    }

    /// The number of the last page plus one.
    pub(super) fn high_water(&self) -> u64 {
        self.next
    }

    /// Adds an entry to the current tree. While measuring, `value` is ignored.
    pub(super) fn add(&mut self, flags: u32, key: &[u8], value_len: usize, value: &[u8]) {
        let entry = Pending { number: u64::from(flags), key: key.len(), value: value_len };
        let full = self.levels.first().is_some_and(|leaf| {
            let used = HEADER + leaf.bytes;
            let unused = used.next_multiple_of(self.page_size) - used;
            let unused_max =
                (leaf.pending.len() * UNUSED_BYTES_PER_ENTRY_MAX).min(leaf.bytes / UNUSED_DIVISOR);
            let may_end = unused <= unused_max || used >= LEAF_BYTES_MAX;
            may_end && entry.bytes() > unused
        });
        if full {
            self.complete(0, self.levels[0].pending.len());
        }
        self.push(0, entry, key, value);
    }

    fn push(&mut self, level: usize, entry: Pending, key: &[u8], value: &[u8]) {
        if self.levels.len() == level {
            self.levels.push(Level::default());
        }
        let state = &mut self.levels[level];
        state.pending.push(entry);
        state.bytes += entry.bytes();
        if !self.measuring {
            state.data.extend_from_slice(key);
            state.data.extend_from_slice(value);
        }
    }

    /// The number of a branch's pending elements that fit on the next page; at least two.
    fn fitting(&self, level: usize) -> usize {
        let mut bytes = HEADER;
        let fits = self.levels[level].pending.iter().take_while(|pending| {
            bytes += pending.bytes();
            bytes <= self.page_size
        });
        fits.count().max(2)
    }

    /// Completes a page with the first `count` pending elements, and adds it to the level above.
    fn complete(&mut self, level: usize, count: usize) {
        let id = self.next;
        let state = &mut self.levels[level];
        let pending: Vec<Pending> = state.pending.drain(..count).collect();
        let bytes: usize = pending.iter().map(Pending::bytes).sum();
        state.bytes -= bytes;
        state.pages += 1;

        let pages = (HEADER + bytes).div_ceil(self.page_size).max(1);
        let mut first = Vec::new();
        if !self.measuring {
            let data = &state.data[..bytes - ELEMENT * count];
            first.extend_from_slice(&data[..pending.first().map_or(0, |first| first.key)]);
            let mut head = Vec::with_capacity(HEADER + ELEMENT * count);
            page_head(&mut head, id, level == 0, &pending, (pages - 1) as u32);
            let end = self.out.len() + pages * self.page_size;
            self.out.reserve(pages * self.page_size);
            self.out.extend_from_slice(&head);
            self.out.extend_from_slice(data);
            self.out.resize(end, 0);
            state.data.drain(..bytes - ELEMENT * count);
        }

        self.next += pages as u64;
        let up = Pending { number: id, key: pending.first().map_or(0, |first| first.key), value: 0 };
        self.push(level + 1, up, &first, &[]);

        // Leaves two elements pending, so that the last page of a level never has a single child.
        let above = &self.levels[level + 1];
        if HEADER + above.bytes > self.page_size {
            let fitting = self.fitting(level + 1);
            if self.levels[level + 1].pending.len() >= fitting + 2 {
                self.complete(level + 1, fitting);
            }
        }
    }

    /// Finishes the tree. If `may_inline` is set, a small leaf gets no page.
    pub(super) fn finish(&mut self, may_inline: bool) -> Built {
        if self.levels.is_empty() {
            self.levels.push(Level::default());
        }

        let leaf = &mut self.levels[0];
        if may_inline && leaf.pages == 0 && HEADER + leaf.bytes <= self.page_size / 4 {
            let mut page = Vec::with_capacity(HEADER + leaf.bytes);
            page_head(&mut page, 0, true, &leaf.pending, 0);
            page.extend_from_slice(&leaf.data);
            if self.measuring {
                page.resize(HEADER + leaf.bytes, 0);
            }
            self.levels.clear();
            return Built::Inline(page);
        }

        self.complete(0, self.levels[0].pending.len());
        // Completes the levels from the bottom up, until one has a single page: the root.
        let mut level = 0;
        while self.levels[level].pages > 1 {
            level += 1;
            while !self.levels[level].pending.is_empty() {
                let left = self.levels[level].pending.len();
                let count = match self.fitting(level) {
                    fitting if fitting >= left => left,
                    fitting if fitting + 1 == left && fitting > 2 => fitting - 1,
                    fitting if fitting + 1 == left => left,
                    fitting => fitting,
                };
                self.complete(level, count);
            }
        }

        let root = self.levels[level + 1].pending[0].number;
        self.levels.clear();
        Built::Page(root)
    }
}

/// Writes the header and the elements of a page. Its keys and values follow them.
fn page_head(page: &mut Vec<u8>, id: u64, leaf: bool, pending: &[Pending], overflow: u32) {
    let flags = if leaf { PAGE_LEAF } else { PAGE_BRANCH };
    Header { id, flags, count: pending.len(), overflow }.encode(page);

    let mut at = HEADER + ELEMENT * pending.len();
    for (i, element) in pending.iter().enumerate() {
        // The position counts from the beginning of the element.
        let pos = ((at - HEADER - ELEMENT * i) as u32).to_le_bytes();
        let (key, value) = ((element.key as u32).to_le_bytes(), (element.value as u32).to_le_bytes());
        match leaf {
            true => {
                [(element.number as u32).to_le_bytes(), pos, key, value].iter().for_each(|n| page.extend(n))
            }
            false => {
                page.extend(pos);
                page.extend(key);
                page.extend(element.number.to_le_bytes());
            }
        }
        at += element.key + element.value;
    }
}
