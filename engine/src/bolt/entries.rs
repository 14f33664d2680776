//! Iterates over the entries of one tree of a bbolt file, in key order.
//!
//! Every offset is checked before it is followed. The iteration always ends: no page is visited twice, a leaf below a
//! branch is never empty, keys must ascend, and a tree has at most 16 levels. Memory holds the first 256 KiB of one
//! page per level, or its elements if they are longer, and one value.

use std::ops::Range;

use super::error::BoltError;
use super::file::{BoltFile, READ_BYTES};
use super::format::{
    BOLT_KEY_MAX, COUNT_OVERFLOW, ELEMENT, ELEMENT_BUCKET, HEADER, Header, PAGE_BRANCH, PAGE_LEAF,
};
use crate::page::value::VALUE_MAX;
use crate::page::{get_u32, get_u64};

/// The most levels that a tree may have.
const HEIGHT_MAX: usize = 16;
/// Adjacent pages are discarded together, up to this many bytes.
const DISCARD_BYTES_MAX: u64 = 1 << 20;

/// The location of a bucket's tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BucketAt {
    /// The root has its own page.
    Page(u64),
    /// The bucket is one small leaf, stored in the value of the bucket's entry: `len` bytes at `offset` of the file,
    /// within page `page`.
    Inline { offset: u64, len: u64, page: u64 },
}

/// The pages visited so far, one bit for each.
#[derive(Debug, Default)]
pub(super) struct VisitedPages(Vec<u64>);

impl VisitedPages {
    pub(super) fn new(file: &BoltFile) -> VisitedPages {
        VisitedPages(vec![0; file.pages().div_ceil(64) as usize])
    }

    pub(super) fn contains(&self, page: u64) -> bool {
        self.0[(page / 64) as usize] >> (page % 64) & 1 == 1
    }

    /// Marks a page and its overflow pages as visited. Errors: Damaged if one of them is outside of the file, or was
    /// visited before.
    pub(super) fn add(&mut self, file: &BoltFile, page: u64, overflow: u32) -> Result<(), BoltError> {
        let last = page.checked_add(u64::from(overflow)).filter(|last| *last < file.pages());
        let Some(last) = last.filter(|_| page >= 2) else {
            let problem = format!("{overflow} overflow pages, but the file has {} pages", file.pages());
            return Err(file.damaged(page, "position in the file", problem));
        };
        for page in page..=last {
            if self.contains(page) {
                return Err(file.damaged(page, "page", "used twice".to_owned()));
            }
            self.0[(page / 64) as usize] |= 1 << (page % 64);
        }
        Ok(())
    }
}

/// A page with its overflow pages, or an inline leaf.
#[derive(Debug)]
struct Page {
    /// The page to name in errors: for an inline leaf, the one that contains it.
    id: u64,
    /// Offset in the file, and length in bytes.
    offset: u64,
    capacity: usize,
    leaf: bool,
    count: usize,
    /// The beginning of the page, which has at least all elements.
    bytes: Vec<u8>,
}

/// A checked element, with the positions of its key and value in the page.
#[derive(Debug, Clone, Copy)]
struct Element {
    flags: u32,
    child: u64,
    key: usize,
    key_len: usize,
    value_len: usize,
}

impl Page {
    /// Reads a page into `bytes`, whose content does not matter.
    fn open(
        file: &BoltFile,
        id: u64,
        seen: &mut VisitedPages,
        mut bytes: Vec<u8>,
    ) -> Result<Page, BoltError> {
        seen.add(file, id, 0)?;
        let size = file.page_size() as usize;
        let offset = id * file.page_size();
        bytes.resize(bytes.len().max(size), 0);
        file.read(&mut bytes[..size], offset)?;

        let header = Header::decode(&bytes);
        if header.id != id {
            return Err(file.damaged(id, "page number", format!("{}", header.id)));
        }
        if header.overflow > 0 {
            seen.add(file, id + 1, header.overflow - 1)?;
        }
        let capacity = size * (header.overflow as usize + 1);
        bytes.resize(capacity.min(READ_BYTES), 0);
        if header.overflow > 0 {
            file.read(&mut bytes[size..], offset + size as u64)?;
        }
        Page::new(file, id, (offset, capacity), header, bytes)
    }

    fn inline(file: &BoltFile, id: u64, offset: u64, len: u64) -> Result<Page, BoltError> {
        let capacity = len as usize;
        if capacity < HEADER {
            return Err(file.damaged(id, "inline bucket", format!("{capacity} bytes")));
        }
        let mut bytes = vec![0; capacity.min(file.page_size() as usize)];
        file.read(&mut bytes, offset)?;
        let header = Header::decode(&bytes);
        if header.flags != PAGE_LEAF || header.overflow != 0 {
            let problem = format!("flags {:#x}, overflow {}", header.flags, header.overflow);
            return Err(file.damaged(id, "inline bucket", problem));
        }
        Page::new(file, id, (offset, capacity), header, bytes)
    }

    fn new(
        file: &BoltFile,
        id: u64,
        (offset, capacity): (u64, usize),
        header: Header,
        mut bytes: Vec<u8>,
    ) -> Result<Page, BoltError> {
        if ![PAGE_LEAF, PAGE_BRANCH].contains(&header.flags) {
            let problem = format!("{:#x}: neither a leaf nor a branch", header.flags);
            return Err(file.damaged(id, "flags", problem));
        }
        let elements = HEADER + ELEMENT * header.count;
        if header.count == COUNT_OVERFLOW || elements > capacity {
            return Err(file.damaged(id, "count", format!("{} elements in {capacity} bytes", header.count)));
        }

        if elements > bytes.len() {
            bytes.resize(elements, 0);
            file.read(&mut bytes, offset)?;
        }
        Ok(Page { id, offset, capacity, leaf: header.flags == PAGE_LEAF, count: header.count, bytes })
    }

    fn element(&self, file: &BoltFile, i: usize) -> Result<Element, BoltError> {
        let at = HEADER + ELEMENT * i;
        let number = |offset: usize| get_u32(&self.bytes, at + offset);
        let (flags, pos, key_len, value_len, child) = match self.leaf {
            true => (number(0), number(4), number(8) as usize, number(12) as usize, 0),
            false => (0, number(0), number(4) as usize, 0, get_u64(&self.bytes, at + 8)),
        };

        let damaged = |field, problem| Err(file.damaged(self.id, field, format!("element {i}: {problem}")));
        if key_len == 0 || key_len > BOLT_KEY_MAX {
            return damaged("key length", format!("{key_len}, expected 1 to {BOLT_KEY_MAX}"));
        }
        if value_len > VALUE_MAX {
            return damaged("value length", format!("{value_len}, expected at most {VALUE_MAX}"));
        }

        let key = at + pos as usize;
        if key < HEADER + ELEMENT * self.count || key + key_len + value_len > self.capacity {
            return damaged(
                "position",
                format!("{key_len} + {value_len} bytes at {key} of {}", self.capacity),
            );
        }
        Ok(Element { flags, child, key, key_len, value_len })
    }

    /// Returns bytes of the page. Reads them into `buf` if they are not in memory.
    fn slice<'b>(
        &'b self,
        file: &BoltFile,
        at: usize,
        len: usize,
        buf: &'b mut Vec<u8>,
    ) -> Result<&'b [u8], BoltError> {
        if let Some(bytes) = self.bytes.get(at..at + len) {
            return Ok(bytes);
        }
        buf.resize(len, 0);
        file.read(buf, self.offset + at as u64)?;
        Ok(buf)
    }
}

/// An entry of a bucket.
#[derive(Debug)]
pub struct Entry<'e> {
    /// The key, 1 to 32,768 bytes long.
    pub key: &'e [u8],
    /// The value, at most 64 MiB long.
    pub value: &'e [u8],
    /// The page that contains it.
    pub(super) page: u64,
    /// Offset of the value in the file.
    pub(super) offset: u64,
}

/// Iterates over the entries of a bucket. Ends after an error.
#[derive(Debug)]
pub struct Entries<'f> {
    file: &'f BoltFile,
    /// The pages from the root to the leaf, each with the index of its next element.
    path: Vec<(Page, usize)>,
    seen: VisitedPages,
    /// Whether the entries must be buckets.
    of_buckets: bool,
    /// The last key, and the key of the last branch element that was followed, which is a lower bound for the next
    /// key.
    last: Vec<u8>,
    low: Vec<u8>,
    key: Vec<u8>,
    value: Vec<u8>,
    /// The buffer of the last finished page, for the next one.
    spare: Vec<u8>,
    /// The finished pages whose blocks are freed next. None if the file stays intact.
    consumed: Option<Range<u64>>,
}

impl<'f> Entries<'f> {
    pub(super) fn new(
        file: &'f BoltFile,
        at: BucketAt,
        of_buckets: bool,
        mut seen: VisitedPages,
    ) -> Result<Entries<'f>, BoltError> {
        let page = match at {
            BucketAt::Page(id) => Page::open(file, id, &mut seen, Vec::new())?,
            BucketAt::Inline { offset, len, page } => Page::inline(file, page, offset, len)?,
        };
        Ok(Entries {
            file,
            path: vec![(page, 0)],
            seen,
            of_buckets,
            last: Vec::new(),
            low: Vec::new(),
            key: Vec::new(),
            value: Vec::new(),
            spare: Vec::new(),
            consumed: None,
        })
    }

    /// From now on, frees the blocks of the pages that have been read. The file must be open for writing.
    pub(super) fn consume(&mut self) {
        self.consumed = Some(0..0);
    }

    pub(super) fn into_seen(self) -> VisitedPages {
        self.seen
    }

    /// Returns the next entry. Errors: Io, Damaged.
    #[allow(clippy::should_implement_trait)] // `Iterator` cannot lend from itself.
    pub fn next(&mut self) -> Result<Option<Entry<'_>>, BoltError> {
        let taken = self.descend().and_then(|()| self.take());
        let Some(element) = taken.inspect_err(|_| self.path.clear())? else { return Ok(None) };

        let Some((page, _)) = self.path.last() else { return Ok(None) };
        let at = element.key + element.key_len;
        let value = page.slice(self.file, at, element.value_len, &mut self.value)?;
        Ok(Some(Entry { key: &self.last, value, page: page.id, offset: page.offset + at as u64 }))
    }

    /// Checks the next element of the leaf, and copies its key to `last`.
    fn take(&mut self) -> Result<Option<Element>, BoltError> {
        let file = self.file;
        let Some((page, next)) = self.path.last_mut() else { return Ok(None) };
        let i = *next;
        *next += 1;

        let element = page.element(file, i)?;
        if element.flags != if self.of_buckets { ELEMENT_BUCKET } else { 0 } {
            let what = if self.of_buckets { "a bucket" } else { "an entry" };
            let problem = format!("element {i}: {:#x} is not {what}'s", element.flags);
            return Err(file.damaged(page.id, "element flags", problem));
        }

        let key = page.slice(file, element.key, element.key_len, &mut self.key)?;
        if !self.last.is_empty() && key <= self.last.as_slice() || key < self.low.as_slice() {
            let problem = format!("element {i}: not above the keys before it");
            return Err(file.damaged(page.id, "key", problem));
        }
        self.last.clear();
        self.last.extend_from_slice(key);
        Ok(Some(element))
    }

    /// Returns from a finished page to its parent.
    fn leave_page(&mut self) {
        let (page, _) = self.path.pop().expect("the caller has found a page");
        self.spare = page.bytes;

        // The root may be inline, in a page that has other buckets too.
        let Some(consumed) = self.consumed.as_mut().filter(|_| !self.path.is_empty()) else { return };
        if consumed.end != page.offset || consumed.end - consumed.start >= DISCARD_BYTES_MAX {
            self.file.discard(consumed.clone());
            consumed.start = page.offset;
        }
        consumed.end = page.offset + page.capacity as u64;
    }

    /// Moves to the leaf with the next element. The path is empty if there is none.
    fn descend(&mut self) -> Result<(), BoltError> {
        while let Some((page, next)) = self.path.last_mut() {
            if *next == page.count {
                self.leave_page();
                continue;
            }
            if page.leaf {
                return Ok(());
            }

            let element = page.element(self.file, *next)?;
            *next += 1;
            let key = page.slice(self.file, element.key, element.key_len, &mut self.key)?;
            if !self.last.is_empty() && key <= self.last.as_slice() || key < self.low.as_slice() {
                let problem = format!("element {}: not above the keys before it", *next - 1);
                return Err(self.file.damaged(page.id, "key", problem));
            }
            self.low.clear();
            self.low.extend_from_slice(key);

            if self.path.len() == HEIGHT_MAX {
                let problem = format!("more than {HEIGHT_MAX} levels");
                return Err(self.file.damaged(element.child, "level", problem));
            }
            let child =
                Page::open(self.file, element.child, &mut self.seen, std::mem::take(&mut self.spare))?;
            if child.count == 0 {
                return Err(self.file.damaged(child.id, "count", "0 below a branch".to_owned()));
            }
            self.path.push((child, 0));
        }
        Ok(())
    }
}
