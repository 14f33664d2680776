//! Corrects a single wrong byte in a leaf.
//!
//! The checksum in the link gives the position, and the leaf's own checksum confirms it. A leaf that is a whole page
//! has only the content checksum for that. This is not independent within one cell, so that entry stays lost.

use crate::file::source::Source;
use crate::mvcc::reconstruct::Entry;
use crate::page::encoded::sealed_leaf_at;
use crate::page::extent::LargeRef;
use crate::page::{CellValue, Link, Location, PageView};
use crate::tree::sums;

/// The polynomial of CRC-32C, reflected.
const POLYNOMIAL: u32 = 0x82f6_3b78;

/// Returns the corrected leaf, and the cell that stays lost, if one does.
pub(crate) fn correct(source: &Source, link: &Link) -> Option<(Vec<u8>, Option<usize>)> {
    let damaged = source.read_stored(link).ok()?;
    let mut syndrome = crc32c::crc32c(&damaged) ^ link.check;
    (0..damaged.len()).rev().find_map(|at| {
        // Runs the checksum's register back by one byte.
        for _ in 0..8 {
            syndrome = if syndrome >> 31 == 1 { (syndrome ^ POLYNOMIAL) << 1 | 1 } else { syndrome << 1 };
        }
        let mask = u8::try_from(syndrome).ok()?;
        let mut bytes = damaged.clone();
        bytes[at] ^= mask;
        if link.is_encoded() {
            sealed_leaf_at(link.offset(), &bytes)?;
        }
        let bytes = source.verify_page(link, bytes).ok()?;

        let page = PageView(&bytes);
        let has_byte = |i: &usize| (page.cell(*i)..page.cell(*i) + page.cell_bytes(*i)).contains(&at);
        let cell = (0..page.count()).find(has_byte).filter(|_| !link.is_encoded());
        (page.is_leaf() && sums::of_leaf(page).has_entries_of(link.sums)).then_some((bytes, cell))
    })
}

/// The verified stored bytes of a large key or value. Of its extent, it needs only a page list.
pub(crate) fn read_stored(source: &Source, large: &LargeRef) -> Option<Vec<u8>> {
    let stored = source.read_part(large.extent, large.part()).ok()?;
    source.verify_large(large, &stored).ok().map(|()| stored)
}

/// The provably intact entries of a damaged leaf of the history.
pub(super) fn intact_entries(source: &Source, link: &Link) -> Vec<Entry> {
    let Some((bytes, lost)) = correct(source, link) else { return Vec::new() };
    let page = PageView(&bytes);
    let value = |i| match page.value(i) {
        CellValue::Inline(range) => Some(bytes[range].to_vec()),
        CellValue::Large(Location::Disk(large), _) if large.is_compressed() => {
            Some(source.decompress(&large, &read_stored(source, &large)?).ok()?.to_vec())
        }
        CellValue::Large(Location::Disk(large), _) => read_stored(source, &large),
        CellValue::Large(Location::Memory(_), _) => None,
    };
    let cells = (0..page.count()).filter(|i| Some(*i) != lost);
    cells.filter_map(|i| Some((page.key(i).0.to_vec(), value(i)?))).collect()
}
