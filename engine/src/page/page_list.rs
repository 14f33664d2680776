//! The page list, which ends a scattered extent and names all its pages.
//!
//! It has the page numbers in ascending order, and then their checksum. The extent's references repeat a part of that
//! checksum, so an older list that a lost write has left behind frees no pages.

use super::{PAGE, get_u32};

const NUMBER_BYTES: usize = 4;
const CHECKSUM_BYTES: usize = 4;

/// The low three bytes of a list's checksum. A reference has no room for more.
pub(crate) type ListTag = [u8; 3];

/// The length of the list of an extent with this many pages.
pub(crate) fn bytes(pages: u32) -> usize {
    pages as usize * NUMBER_BYTES + CHECKSUM_BYTES
}

/// The fewest pages that hold this much content and their list.
pub(crate) fn pages_for(content_bytes: usize) -> u32 {
    (content_bytes + CHECKSUM_BYTES).div_ceil(PAGE - NUMBER_BYTES) as u32
}

fn tag_of(checksum: u32) -> ListTag {
    let [low, middle, high, _] = checksum.to_le_bytes();
    [low, middle, high]
}

pub(crate) fn encode(pages: &[u64]) -> (Vec<u8>, ListTag) {
    assert!(pages.is_sorted(), "the last page of a scattered extent is its highest");
    let number = |page: &u64| u32::try_from(*page).expect("the size of the file is limited").to_le_bytes();
    let mut list: Vec<u8> = pages.iter().flat_map(number).collect();

    let checksum = crc32c::crc32c(&list);
    list.extend_from_slice(&checksum.to_le_bytes());
    (list, tag_of(checksum))
}

/// The page numbers in a list, or in an end part of one. They are not verified.
pub(crate) fn numbers(list: &[u8]) -> Vec<u64> {
    let (numbers, _) = list[..list.len() - CHECKSUM_BYTES].as_chunks::<NUMBER_BYTES>();
    numbers.iter().map(|number| u64::from(get_u32(number, 0))).collect()
}

/// The pages in the list that belongs to `tag`. None for any other bytes.
pub(crate) fn decode(list: &[u8], tag: ListTag) -> Option<Vec<u64>> {
    let checksum_at = list.len() - CHECKSUM_BYTES;
    let checksum = crc32c::crc32c(&list[..checksum_at]);
    if checksum != get_u32(list, checksum_at) || tag_of(checksum) != tag {
        return None;
    }
    Some(numbers(list)).filter(|pages| pages.is_sorted_by(|a, b| a < b))
}
