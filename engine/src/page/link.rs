//! Links: how a branch or a meta page refers to a child in the file, and what it knows about the child's subtree.

use super::extent::Extent;
use super::{
    IN_MEMORY, LEAF_CELL_HEAD, Location, PAGE, PageMut, PageView, SLOT_BYTES, crc, get_i48, get_u32, get_u48,
    put_i48, put_u32, put_u48,
};
use crate::tree_id::TreeId;

// The fields of a branch cell, after its flags and the length of its key.
const PAGE_AT: usize = 3;
const CHECKSUM_AT: usize = 9;
const COUNT_AT: usize = 13;
const BYTES_AT: usize = 19;
const CRC_AT: usize = 25;
const LIVE_AT: usize = 29;
/// The optional fields begin here: the form, and then the sizes.
const OPTIONAL_AT: usize = 35;
const FORM_BYTES: usize = 4;
const SIZES_BYTES: usize = 12;
const LIVE_SIZE_AT: usize = 6;

/// The branch cell has [`Sizes`].
pub(super) const FLAG_SIZES: u8 = 4;
/// The branch cell has a [`Form`].
pub(super) const FLAG_FORM: u8 = 8;

// The bits of a form.
const IS_ENCODED: u32 = 1 << 31;
const HAS_EXTENTS: u32 = 1 << 30;
const OFFSET_BITS: u32 = PAGE.ilog2();

/// The flags of a new branch cell with an inline key.
pub(super) const fn cell_flags(tree: u8) -> u8 {
    if tree == TreeId::Index as u8 { FLAG_FORM | FLAG_SIZES } else { FLAG_FORM }
}

/// The bytes before the key in a branch cell with these flags.
#[inline]
pub(super) const fn cell_head(flags: u8) -> usize {
    OPTIONAL_AT
        + (flags & FLAG_FORM != 0) as usize * FORM_BYTES
        + (flags & FLAG_SIZES != 0) as usize * SIZES_BYTES
}

/// Bytes of user keys and their values. Outside the index they are zero.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Sizes {
    /// Of all revisions.
    pub(crate) total: u64,
    /// Of the live keys.
    pub(crate) live: u64,
}

impl Sizes {
    #[inline]
    pub(crate) fn plus(self, other: Sizes) -> Sizes {
        Sizes { total: self.total.wrapping_add(other.total), live: self.live.wrapping_add(other.live) }
    }
}

/// Aggregates over a subtree. They answer counts and hashes without reading it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Sums {
    /// Entries.
    pub(crate) count: u64,
    /// Bytes of keys and values.
    pub(crate) bytes: u64,
    /// CRC-32C of key bytes then value bytes of each entry, in order.
    pub(crate) crc: u32,
    /// In tree `Index`, the number of live keys; otherwise 0.
    pub(crate) live: i64,
    pub(crate) sizes: Sizes,
}

impl Sums {
    /// Ignores the sums that are derived from the entries, since older formats derive them differently.
    pub(crate) fn has_entries_of(self, other: Sums) -> bool {
        (self.count, self.bytes, self.crc) == (other.count, other.bytes, other.crc)
    }

    /// Appends the sums of the following entries. Wraps, since damaged links can overflow.
    pub(crate) fn then(self, next: Sums) -> Sums {
        Sums {
            count: self.count.wrapping_add(next.count),
            bytes: self.bytes.wrapping_add(next.bytes),
            crc: crc::combine(self.crc, next.crc, next.bytes),
            live: self.live.wrapping_add(next.live),
            sizes: self.sizes.plus(next.sizes),
        }
    }

    /// The bytes that the entries take in decoded leaves, if no key or value is large.
    pub(crate) fn leaf_bytes(self) -> u64 {
        // The sums of a damaged root can have any value.
        self.bytes.saturating_add(self.count.saturating_mul((SLOT_BYTES + LEAF_CELL_HEAD) as u64))
    }

    /// Whether a link can hold them.
    pub(crate) fn fit(self) -> bool {
        let unsigned = [self.count, self.bytes, self.sizes.total, self.sizes.live];
        unsigned.iter().all(|sum| *sum < 1 << 48) && (-(1 << 47)..1 << 47).contains(&self.live)
    }
}

/// How the file stores a child.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Form {
    /// As a whole page. Writing the leaves below it again would free `spare_pages`.
    Page { spare_pages: u32 },
    /// As an encoded leaf of `len` bytes. It begins at byte `at` of its page, and may continue in the next.
    Encoded { at: u16, len: u16, has_extents: bool },
}

impl Default for Form {
    fn default() -> Form {
        Form::Page { spare_pages: 0 }
    }
}

impl Form {
    /// Every number is a valid form, so an encoded leaf is never empty or longer than a page.
    #[inline]
    pub(crate) fn from_bits(bits: u32) -> Form {
        if bits & IS_ENCODED == 0 {
            return Form::Page { spare_pages: bits };
        }
        Form::Encoded {
            at: (bits % PAGE as u32) as u16,
            len: ((bits >> OFFSET_BITS) % PAGE as u32) as u16 + 1,
            has_extents: bits & HAS_EXTENTS != 0,
        }
    }

    pub(crate) fn to_bits(self) -> u32 {
        match self {
            Form::Page { spare_pages } => spare_pages.min(IS_ENCODED - 1),
            Form::Encoded { at, len, has_extents } => {
                let flags = if has_extents { IS_ENCODED | HAS_EXTENTS } else { IS_ENCODED };
                flags | u32::from(len - 1) << OFFSET_BITS | u32::from(at)
            }
        }
    }
}

/// A parent's pointer to a child in the file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Link {
    pub(crate) page: u64,
    pub(crate) form: Form,
    /// CRC-32C of the stored bytes.
    pub(crate) check: u32,
    pub(crate) sums: Sums,
}

impl Link {
    pub(crate) fn is_encoded(&self) -> bool {
        matches!(self.form, Form::Encoded { .. })
    }

    /// The stored bytes, counted from the start of `page`.
    #[inline]
    pub(crate) fn bytes(&self) -> std::ops::Range<usize> {
        match self.form {
            Form::Page { .. } => 0..PAGE,
            Form::Encoded { at, len, .. } => usize::from(at)..usize::from(at + len),
        }
    }

    /// The position of the stored bytes in the file. Saturates, since a damaged file can name any page.
    pub(crate) fn offset(&self) -> u64 {
        self.page.saturating_mul(PAGE as u64).saturating_add(self.bytes().start as u64)
    }

    /// The one or two pages with the stored bytes.
    #[inline]
    pub(crate) fn extent(&self) -> Extent {
        Extent::run(self.page, self.bytes().end.div_ceil(PAGE) as u32)
    }

    /// Those pages one by one, since each may be freed at another time.
    pub(crate) fn pages(&self) -> impl Iterator<Item = Extent> + use<> {
        self.extent().range().map(Extent::single)
    }

    /// False if the link shows that the child has no overflow extents.
    pub(crate) fn may_have_extents(&self) -> bool {
        !matches!(self.form, Form::Encoded { has_extents: false, .. })
    }

    pub(crate) fn spare_pages(&self) -> u32 {
        if let Form::Page { spare_pages } = self.form { spare_pages } else { 0 }
    }
}

impl<'p> PageView<'p> {
    /// A branch's child.
    #[inline]
    pub(crate) fn child(self, i: usize) -> Location<Link> {
        let cell = &self.0[self.cell(i)..];
        let page = get_u48(cell, PAGE_AT);
        if page & IN_MEMORY != 0 {
            return Location::Memory((page & !IN_MEMORY) as usize);
        }

        let form = Form::from_bits(if self.has_form(i) { get_u32(cell, OPTIONAL_AT) } else { 0 });
        let sizes_at = cell_head(cell[0] & !FLAG_SIZES);
        let sizes = match cell[0] & FLAG_SIZES {
            0 => Sizes::default(),
            _ => Sizes { total: get_u48(cell, sizes_at), live: get_u48(cell, sizes_at + LIVE_SIZE_AT) },
        };
        let sums = Sums {
            count: get_u48(cell, COUNT_AT),
            bytes: get_u48(cell, BYTES_AT),
            crc: get_u32(cell, CRC_AT),
            live: get_i48(cell, LIVE_AT),
            sizes,
        };
        Location::Disk(Link { page, form, check: get_u32(cell, CHECKSUM_AT), sums })
    }

    /// Whether a branch cell has room for a [`Form`].
    #[inline]
    pub(crate) fn has_form(self, i: usize) -> bool {
        self.0[self.cell(i)] & FLAG_FORM != 0
    }

    /// Whether every cell of a branch has room for all that a checkpoint stores in it.
    pub(crate) fn has_complete_links(self) -> bool {
        let needed = cell_flags(self.tree());
        self.is_leaf() || (0..self.count()).all(|i| self.0[self.cell(i)] & needed == needed)
    }

    /// The links to the children that are in the file, with the indexes of their cells. A leaf has none.
    pub(crate) fn links(self) -> impl Iterator<Item = (usize, Link)> + 'p {
        let children = if self.is_leaf() { 0 } else { self.count() };
        (0..children).filter_map(move |i| match self.child(i) {
            Location::Disk(link) => Some((i, link)),
            Location::Memory(_) => None,
        })
    }

    /// Whether a child of this branch has bytes in a page of the file.
    pub(crate) fn links_to(self, page: u64) -> bool {
        // The page number alone rules out most cells.
        let is_near = |i: &usize| page.wrapping_sub(get_u48(self.0, self.cell(*i) + PAGE_AT)) <= 1;
        let mut near = (0..self.count()).filter(is_near);
        near.any(|i| matches!(self.child(i), Location::Disk(link) if link.extent().range().contains(&page)))
    }

    /// The pages of the children that are in the file, ascending and each once.
    pub(crate) fn child_pages(self) -> Vec<Extent> {
        let mut pages: Vec<Extent> = self.links().flat_map(|(_, link)| link.pages()).collect();
        pages.sort_unstable();
        pages.dedup();
        pages
    }

    /// The pages that writing the leaves below this branch again would free.
    pub(crate) fn spare_pages(self) -> u32 {
        if self.level() > 1 {
            return self.links().fold(0, |pages, (_, link)| pages.saturating_add(link.spare_pages()));
        }
        let stored_bytes: usize = self.links().map(|(_, link)| link.bytes().len()).sum();
        self.child_pages().len().saturating_sub(stored_bytes.div_ceil(PAGE)) as u32
    }
}

impl PageMut<'_> {
    pub(crate) fn set_child(&mut self, i: usize, child: Location<Link>) {
        let at = self.view().cell(i);
        let cell = &mut self.0[at..];
        let link = match child {
            Location::Memory(location) => Link { page: IN_MEMORY | location as u64, ..Link::default() },
            Location::Disk(link) => link,
        };

        put_u48(cell, PAGE_AT, link.page);
        put_u32(cell, CHECKSUM_AT, link.check);
        put_u48(cell, COUNT_AT, link.sums.count);
        put_u48(cell, BYTES_AT, link.sums.bytes);
        put_u32(cell, CRC_AT, link.sums.crc);
        put_i48(cell, LIVE_AT, link.sums.live);
        if cell[0] & FLAG_FORM != 0 {
            put_u32(cell, OPTIONAL_AT, link.form.to_bits());
        }
        if cell[0] & FLAG_SIZES != 0 {
            let sizes_at = cell_head(cell[0] & !FLAG_SIZES);
            put_u48(cell, sizes_at, link.sums.sizes.total);
            put_u48(cell, sizes_at + LIVE_SIZE_AT, link.sums.sizes.live);
        }
    }
}

/// The fields that `docs/format.md` lists, with their offsets.
#[cfg(test)]
pub(crate) const LAYOUT: &[(&str, usize)] = &[
    ("child", PAGE_AT),
    ("checksum of the child", CHECKSUM_AT),
    ("entries below the child", COUNT_AT),
    ("bytes of keys and values below it", BYTES_AT),
    ("content checksum of what is below it", CRC_AT),
    ("live keys below it", LIVE_AT),
    ("form of the child", OPTIONAL_AT),
    ("total size", OPTIONAL_AT + FORM_BYTES),
    ("live size", OPTIONAL_AT + FORM_BYTES + LIVE_SIZE_AT),
];
