//! Combines two damaged copies page by page, given only the checksum of the whole.
//!
//! Each combination that is tried has a chance of 2^-32 to match the checksum wrongly. So the search is bounded, and
//! begins with the likely combinations: damage comes in runs, so the right one seldom switches between the copies.

use crate::page::PAGE;

/// Covers all combinations of 12 differing pages. Copies beyond repair pass for intact once in a million times.
const COMBINATIONS_MAX: usize = 1 << 12;

/// A page in which the copies differ.
struct Difference<'p> {
    offset: usize,
    /// The page of the second copy.
    other: &'p [u8],
    /// The bits of the checksum that change if `other` is used. A CRC is linear, so no other page affects them.
    crc_change: u32,
}

/// Takes each page from one of its two copies, so that the result has the checksum `crc`. There are at most 32 pages,
/// and only the last one may be short.
pub(super) fn combine(pages: &[[Vec<u8>; 2]], crc: u32) -> Option<Vec<u8>> {
    // Zeros are the usual form of a lost page, so they need no search.
    let is_zeroed = |page: &[u8]| page.iter().all(|byte| *byte == 0);
    let mut bytes = Vec::new();
    for [first, second] in pages {
        bytes.extend_from_slice(if is_zeroed(first) { second } else { first });
    }

    let first_crc = crc32c::crc32c(&bytes);
    let mut differences = Vec::new();
    for (offset, [first, other]) in (0..).step_by(PAGE).zip(pages) {
        if first != other && !is_zeroed(first) && !is_zeroed(other) {
            let parts = [&bytes[..offset], other, &bytes[offset + other.len()..]];
            let crc_change = parts.into_iter().fold(0, crc32c::crc32c_append) ^ first_crc;
            differences.push(Difference { offset, other, crc_change });
        }
    }

    let chosen = |mask: u32| differences.iter().enumerate().filter(move |(i, _)| (mask >> i) & 1 == 1);
    let has_crc = |mask: &u32| chosen(*mask).fold(first_crc, |sum, (_, page)| sum ^ page.crc_change) == crc;
    let mask = combinations(differences.len()).into_iter().find(has_crc)?;
    for (_, page) in chosen(mask) {
        bytes[page.offset..][..page.other.len()].copy_from_slice(page.other);
    }
    Some(bytes)
}

/// Bit masks that choose a copy for each of `count` pages, ordered by their number of switches between the copies.
fn combinations(count: usize) -> Vec<u32> {
    // Each mask has the position of its last switch.
    let mut masks = vec![(0, 0), (u32::MAX, 0)];
    let mut next = 0;
    while next < masks.len() && masks.len() < COMBINATIONS_MAX {
        let (mask, last) = masks[next];
        masks.extend((last + 1..count).map(|switch| (mask ^ (u32::MAX << switch), switch)));
        next += 1;
    }
    masks.into_iter().take(COMBINATIONS_MAX).map(|(mask, _)| mask).collect()
}

#[cfg(test)]
mod tests {
    use trilith_testkit::Rng;

    use super::*;

    /// Whether 28 pages are recovered after those in the two masks are overwritten.
    fn recovers(damaged: [u32; 2], with_zeros: bool) -> bool {
        let mut rng = Rng::new(u64::from(damaged[0]));
        let bytes = rng.bytes(28 * PAGE - 100);
        let copies = |(i, page): (usize, &[u8])| {
            damaged.map(|mask| match (mask >> i) & 1 {
                0 => page.to_vec(),
                _ if with_zeros => vec![0; page.len()],
                _ => rng.bytes(page.len()),
            })
        };
        let pages: Vec<_> = bytes.chunks(PAGE).enumerate().map(copies).collect();
        combine(&pages, crc32c::crc32c(&bytes)).inspect(|combined| assert!(*combined == bytes)).is_some()
    }

    #[test]
    fn copies_combine_unless_both_have_lost_the_same_page() {
        assert!(recovers([0xfff_c000, 0x3fff], false), "one run in each copy");
        assert!(recovers([0xff0_00ff, 0xf_ff00], false), "three runs");
        assert!(recovers([0x555, 0xaaa], false), "12 scattered pages");
        assert!(recovers([0x555_5555, 0xaaa_aaaa], true), "any number of zeroed pages");
        for page in 0..14 {
            assert!(!recovers([0xfff_c000 | (1 << page), 0x3fff], page == 0));
        }
    }
}
