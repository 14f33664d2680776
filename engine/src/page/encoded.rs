//! Encoded leaves: the form in which the file stores a leaf.
//!
//! The encoding drops the slots and the free space. Each key and value omits the prefix and the suffix that it shares
//! with the previous one, and zstd may compress the result. The encoded leaves of one branch lie one after another,
//! so a leaf takes only the space of its content, however full it is.
//!
//! Decoding treats its input as untrusted. The page that it returns still has to be validated.

use std::ops::Range;

use super::compress::{Compressor, decompress_up_to};
use super::extent::LARGE_REF_BYTES;
use super::link::Form;
use super::order::{Order, common_prefix_len, common_suffix_len};
use super::{
    CELLS_AT, COUNT_AT, FLAG_LARGE_KEY, FLAG_LARGE_VALUE, LEAF_CELL_HEAD, Link, PAGE, PageBytes, PageMut,
    PageView, Sums, get_u16, get_u32, get_u64, put_u16, put_u32, put_u64, slot_at, varint,
};

/// With the length and the seal, it lets a salvage find leaves that no link leads to.
const MAGIC: [u8; 2] = [0xf5, 0x4c];
const LEN_AT: usize = 2;
const TREE_AT: usize = 4;
const FLAGS_AT: usize = 5;
const RUN_AT: usize = 6;
const GENERATION_AT: usize = 8;
const BODY_AT: usize = 16;
const SEAL_BYTES: usize = 4;

const FLAG_COMPRESSED: u8 = 1;
/// A shorter body is not worth a frame of zstd.
const COMPRESSED_BYTES_MIN: usize = 256;
/// The writer decodes and encodes the leaves of the index again and again. That pays only for keys that share little
/// with their neighbours, such as those with random ids.
const COMPRESSED_INDEX_BYTES_MIN: usize = 1024;

/// An encoded leaf that has no position in a file yet.
#[derive(Debug, Clone)]
pub(crate) struct EncodedLeaf {
    bytes: Vec<u8>,
    has_extents: bool,
}

impl EncodedLeaf {
    /// Encodes a leaf that refers to nothing in memory.
    pub(crate) fn new(leaf: PageView<'_>, compressor: &mut Compressor) -> EncodedLeaf {
        let mut bytes = Vec::with_capacity(PAGE);
        bytes.extend_from_slice(&MAGIC);
        bytes.resize(BODY_AT, 0);
        bytes[TREE_AT] = leaf.tree();
        put_u16(&mut bytes, RUN_AT, leaf.run_position());

        let mut previous_key: &[u8] = &[];
        let mut previous_value: &[u8] = &[];
        let mut has_extents = false;
        for i in 0..leaf.count() {
            let at = leaf.cell(i);
            let key = &leaf.0[at + LEAF_CELL_HEAD..leaf.value_at(i)];
            let value = &leaf.0[leaf.value_at(i)..at + leaf.cell_bytes(i)];
            Difference::between(previous_key, key, leaf.0[at] & FLAG_LARGE_KEY != 0).put(&mut bytes);
            Difference::between(previous_value, value, leaf.has_large_value(i)).put(&mut bytes);
            previous_key = key;
            previous_value = value;
            has_extents |= leaf.0[at] != 0;
        }

        let body_min =
            if leaf.order() == Order::Bytes { COMPRESSED_BYTES_MIN } else { COMPRESSED_INDEX_BYTES_MIN };
        if bytes.len() - BODY_AT >= body_min
            && let Some(compressed) = compressor.compress_leaf(&bytes[BODY_AT..])
        {
            bytes.truncate(BODY_AT);
            bytes.extend_from_slice(compressed);
            bytes[FLAGS_AT] = FLAG_COMPRESSED;
        }

        let len = bytes.len() + SEAL_BYTES;
        assert!(len <= PAGE, "a difference takes less than the slot and the head of its cell");
        bytes.resize(len, 0);
        put_u16(&mut bytes, LEN_AT, len);
        EncodedLeaf { bytes, has_extents }
    }

    /// Takes the verified bytes of a leaf without overflow extents, to store them elsewhere. None if they are too few.
    pub(crate) fn moved(bytes: Vec<u8>) -> Option<EncodedLeaf> {
        (bytes.len() >= BODY_AT + SEAL_BYTES).then_some(EncodedLeaf { bytes, has_extents: false })
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Completes the leaf for its offset in the file, and returns the link to it.
    pub(crate) fn place(&mut self, offset: u64, stamp: u64, sums: Sums) -> Link {
        put_u64(&mut self.bytes, GENERATION_AT, stamp);
        let seal_at = self.bytes.len() - SEAL_BYTES;
        let seal = seal(offset, &self.bytes[..seal_at]);
        put_u32(&mut self.bytes, seal_at, seal);
        Link { sums, ..link_to(offset, &self.bytes, self.has_extents) }
    }
}

fn link_to(offset: u64, stored: &[u8], has_extents: bool) -> Link {
    Link {
        page: offset / PAGE as u64,
        form: Form::Encoded { at: (offset % PAGE as u64) as u16, len: stored.len() as u16, has_extents },
        check: crc32c::crc32c(stored),
        sums: Sums::default(),
    }
}

/// The leaf's own checksum. It covers the offset, so a misdirected leaf fails it, and so does one inside a user's
/// value. Its polynomial differs from that of the link's checksum, so it can confirm a correction made with that.
fn seal(offset: u64, bytes: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&offset.to_le_bytes());
    crc.update(bytes);
    crc.finalize()
}

/// Returns its tree and a link without sums, if these bytes begin with an undamaged leaf that was written to this
/// offset. The leaf may be outdated.
#[inline]
pub(crate) fn sealed_leaf_at(offset: u64, bytes: &[u8]) -> Option<(u8, Link)> {
    let head = bytes.get(..BODY_AT).filter(|head| head.starts_with(&MAGIC))?;
    let len = Some(get_u16(head, LEN_AT)).filter(|len| (BODY_AT + SEAL_BYTES..=PAGE).contains(len))?;
    let stored = bytes.get(..len)?;
    let is_sealed = get_u32(stored, len - SEAL_BYTES) == seal(offset, &stored[..len - SEAL_BYTES]);
    is_sealed.then(|| (head[TREE_AT], link_to(offset, stored, true)))
}

/// Decodes a leaf that begins in this page. None if it is malformed.
pub(crate) fn decode(stored: &[u8], page: u64) -> Option<Vec<u8>> {
    let body = stored.get(BODY_AT..stored.len().checked_sub(SEAL_BYTES)?)?;
    let mut bytes = vec![0; PAGE];
    let mut leaf = PageMut(bytes.as_mut_slice().try_into().expect("the buffer has one page"));
    leaf.init(stored[TREE_AT], 0, Order::of_number(stored[TREE_AT]));
    leaf.stamp(page, get_u64(stored, GENERATION_AT));
    leaf.set_run_position(get_u16(stored, RUN_AT));

    match stored[FLAGS_AT] {
        0 => decode_cells(body, leaf.0)?,
        FLAG_COMPRESSED => decode_cells(&decompress_up_to(body, PAGE, None)?, leaf.0)?,
        _ => return None,
    }
    leaf.try_refresh_heads()?;
    Some(bytes)
}

fn decode_cells(mut body: &[u8], page: &mut PageBytes) -> Option<()> {
    let mut count = 0;
    let mut at = PAGE;
    let mut previous_key = 0..0;
    let mut previous_value = 0..0;

    while !body.is_empty() {
        let key = Difference::take(&mut body, previous_key.len())?;
        let value = Difference::take(&mut body, previous_value.len())?;
        at = at
            .checked_sub(LEAF_CELL_HEAD + key.len() + value.len())
            .filter(|at| *at >= slot_at(count + 1))?;
        put_u16(page, slot_at(count), at);
        count += 1;

        page[at] = (u8::from(key.is_large) * FLAG_LARGE_KEY) | (u8::from(value.is_large) * FLAG_LARGE_VALUE);
        put_u16(page, at + 1, key.inline_len()?);
        put_u16(page, at + 3, value.inline_len()?);
        previous_key = key.apply(page, previous_key, at + LEAF_CELL_HEAD);
        previous_value = value.apply(page, previous_value, previous_key.end);
    }

    put_u16(page, COUNT_AT, count);
    put_u16(page, CELLS_AT, at);
    Some(())
}

/// The key or the value of a cell, relative to that of the previous cell.
struct Difference<'b> {
    prefix_len: usize,
    middle: &'b [u8],
    suffix_len: usize,
    /// Whether it ends with a reference to an overflow extent.
    is_large: bool,
}

impl<'b> Difference<'b> {
    #[inline]
    fn between(previous: &[u8], bytes: &'b [u8], is_large: bool) -> Difference<'b> {
        let prefix_len = common_prefix_len(previous, bytes);
        let suffix_len = common_suffix_len(previous, &bytes[prefix_len..]);
        Difference { prefix_len, middle: &bytes[prefix_len..bytes.len() - suffix_len], suffix_len, is_large }
    }

    #[inline]
    fn put(&self, out: &mut Vec<u8>) {
        varint::put(self.prefix_len as u64, out);
        varint::put((self.suffix_len as u64) << 1 | u64::from(self.is_large), out);
        varint::put(self.middle.len() as u64, out);
        out.extend_from_slice(self.middle);
    }

    #[inline]
    fn take(body: &mut &'b [u8], previous_len: usize) -> Option<Difference<'b>> {
        let mut number = || usize::try_from(varint::take(body)?).ok();
        let prefix_len = number()?;
        let flagged = number()?;
        let middle_len = number()?;

        let middle = body.split_off(..middle_len)?;
        let suffix_len = flagged >> 1;
        let difference = Difference { prefix_len, middle, suffix_len, is_large: flagged & 1 != 0 };
        (prefix_len.max(suffix_len) <= previous_len).then_some(difference)
    }

    fn len(&self) -> usize {
        self.prefix_len + self.middle.len() + self.suffix_len
    }

    /// The length without a reference.
    fn inline_len(&self) -> Option<usize> {
        self.len().checked_sub(usize::from(self.is_large) * LARGE_REF_BYTES)
    }

    /// Writes the bytes into the page from `at` on, and returns their range.
    #[inline]
    fn apply(&self, page: &mut PageBytes, previous: Range<usize>, at: usize) -> Range<usize> {
        let suffix_at = at + self.prefix_len + self.middle.len();
        page.copy_within(previous.start..previous.start + self.prefix_len, at);
        page[at + self.prefix_len..suffix_at].copy_from_slice(self.middle);
        page.copy_within(previous.end - self.suffix_len..previous.end, suffix_at);
        at..suffix_at + self.suffix_len
    }
}

/// The fields that `docs/format.md` lists, with their offsets.
#[cfg(test)]
pub(crate) const LAYOUT: &[(&str, usize)] = &[
    ("leaf length", LEN_AT),
    ("leaf tree", TREE_AT),
    ("leaf flags", FLAGS_AT),
    ("leaf run", RUN_AT),
    ("leaf generation", GENERATION_AT),
    ("leaf body", BODY_AT),
];
