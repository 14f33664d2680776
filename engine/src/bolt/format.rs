//! The layout of a bbolt file: page headers, meta pages and elements. Integers are little-endian.

use crate::page::{get_u16, get_u32, get_u64};

/// Sizes in bytes: of a page header, of a leaf or branch element, and of a bucket header.
pub(super) const HEADER: usize = 16;
pub(super) const ELEMENT: usize = 16;
pub(super) const BUCKET: usize = 16;
/// The used bytes of a meta page: the page header and the meta.
pub(super) const META: usize = HEADER + 64;

pub(super) const PAGE_BRANCH: usize = 0x01;
pub(super) const PAGE_LEAF: usize = 0x02;
pub(super) const PAGE_META: usize = 0x04;
pub(super) const PAGE_FREELIST: usize = 0x10;
/// Flag of an element whose value is a bucket.
pub(super) const ELEMENT_BUCKET: u32 = 1;
/// In the header of a freelist: the real count is stored before the page ids.
pub(super) const COUNT_OVERFLOW: usize = 0xffff;
/// In a meta page: the file has no freelist.
pub(super) const NO_FREELIST: u64 = u64::MAX;

/// The longest key that bbolt accepts, in bytes.
pub(super) const BOLT_KEY_MAX: usize = 32_768;
pub(super) const PAGE_SIZE_MIN: u64 = 512;
pub(super) const PAGE_SIZE_MAX: u64 = 65_536;

const MAGIC: u32 = 0xed0c_daed;
const VERSION: u32 = 2;

/// The header of a page.
#[derive(Debug, Clone, Copy)]
pub(super) struct Header {
    pub(super) id: u64,
    pub(super) flags: usize,
    pub(super) count: usize,
    pub(super) overflow: u32,
}

impl Header {
    pub(super) fn decode(bytes: &[u8]) -> Header {
        Header {
            id: get_u64(bytes, 0),
            flags: get_u16(bytes, 8),
            count: get_u16(bytes, 10),
            overflow: get_u32(bytes, 12),
        }
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.id.to_le_bytes());
        out.extend_from_slice(&(self.flags as u16).to_le_bytes());
        out.extend_from_slice(&(self.count as u16).to_le_bytes());
        out.extend_from_slice(&self.overflow.to_le_bytes());
    }
}

/// The content of a meta page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Meta {
    pub(super) page_size: u64,
    pub(super) root: u64,
    pub(super) freelist: u64,
    /// The number of the highest page plus one.
    pub(super) high_water: u64,
    pub(super) txid: u64,
}

impl Meta {
    /// Decodes the first [`META`] bytes of a page. None if they are not a valid meta page.
    pub(super) fn decode(page: &[u8]) -> Option<Meta> {
        let bytes = page.get(HEADER..META)?;
        let valid = get_u32(bytes, 0) == MAGIC
            && get_u32(bytes, 4) == VERSION
            && get_u64(bytes, 56) == fnv1a(&bytes[..56]);
        valid.then(|| Meta {
            page_size: u64::from(get_u32(bytes, 8)),
            root: get_u64(bytes, 16),
            freelist: get_u64(bytes, 32),
            high_water: get_u64(bytes, 40),
            txid: get_u64(bytes, 48),
        })
    }

    /// Encodes the first [`META`] bytes of meta page `id`.
    pub(super) fn encode(&self, id: u64) -> Vec<u8> {
        let mut out = Vec::with_capacity(META);
        Header { id, flags: PAGE_META, count: 0, overflow: 0 }.encode(&mut out);
        out.extend_from_slice(&MAGIC.to_le_bytes());
        out.extend_from_slice(&VERSION.to_le_bytes());
        out.extend_from_slice(&(self.page_size as u32).to_le_bytes());
        out.extend_from_slice(&0u32.to_le_bytes());
        // The root bucket: its page, and a sequence that etcd does not use.
        for number in [self.root, 0, self.freelist, self.high_water, self.txid] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        out.extend_from_slice(&fnv1a(&out[HEADER..]).to_le_bytes());
        out
    }
}

/// FNV-1a of 64 bits.
fn fnv1a(bytes: &[u8]) -> u64 {
    bytes
        .iter()
        .fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_checksum_is_fnv_1a() {
        // Test vectors published by the authors of the hash.
        assert_eq!(fnv1a(b""), 0xcbf2_9ce4_8422_2325);
        assert_eq!(fnv1a(b"a"), 0xaf63_dc4c_8601_ec8c);
        assert_eq!(fnv1a(b"foobar"), 0x8594_4171_f739_67e8);
    }

    #[test]
    fn a_meta_page_round_trips_and_detects_every_flipped_bit() {
        let meta = Meta { page_size: 4096, root: 9, freelist: 2, high_water: 10, txid: 7 };
        let bytes = meta.encode(1);
        assert_eq!(bytes.len(), META);
        assert_eq!(Meta::decode(&bytes), Some(meta));
        for bit in HEADER * 8..META * 8 {
            let mut bad = bytes.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(Meta::decode(&bad), None, "bit {bit}");
        }
        assert_eq!(Meta::decode(&bytes[..META - 1]), None);
    }
}
