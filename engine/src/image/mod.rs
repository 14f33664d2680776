//! Images: a root as the pages of a new store file, for a peer with the same file format or for a snapshot.
//!
//! Compared with a bbolt file, an image saves the sender decompressing every value, and the receiver compressing it
//! again and rebuilding the index. `docs/format.md` specifies the stream.

mod receive;
mod records;
mod send;
mod view;

pub(crate) use receive::install_for_restore;
pub use receive::{consume_image, install_image};
pub(crate) use records::check_records;
pub use records::{begins_image, is_image};
pub use send::Image;
pub use view::view_image;

use crate::file::meta::FORMAT;
use crate::file::space::{REGION_PAGES, RESERVED_PAGES};
use crate::page::extent::Extent;

/// The version of images. A receiver accepts its own and earlier ones.
pub const IMAGE_VERSION: u32 = FORMAT;

const MAGIC: [u8; 8] = *b"TRILIMG\0";
/// The magic and the version.
const HEAD_BYTES: usize = 12;
/// A record begins with its first page (8 bytes), its number of pages (4) and the checksum of those pages (4).
const RECORD_HEAD_BYTES: usize = 16;
/// The page number of the last record, which holds the meta page.
const META_RECORD: u64 = 0;

/// Assigns ascending page numbers, skipping the reserved pages of each region.
#[derive(Debug, Clone)]
struct Placement {
    end: u64,
}

impl Placement {
    fn new() -> Placement {
        Placement { end: RESERVED_PAGES }
    }

    fn place(&mut self, pages: u32) -> Extent {
        let offset = self.end % REGION_PAGES;
        if offset == 0 || offset + u64::from(pages) > REGION_PAGES {
            self.end = self.end.next_multiple_of(REGION_PAGES) + RESERVED_PAGES;
        }

        let extent = Extent::run(self.end, pages);
        self.end += u64::from(pages);
        extent
    }

    fn regions(&self) -> usize {
        self.end.div_ceil(REGION_PAGES) as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extents_avoid_reserved_pages_and_region_boundaries() {
        let mut placement = Placement::new();
        let firsts = [32_762, 1, 32_760, 2].map(|pages| placement.place(pages).page);
        assert_eq!(firsts, [6, 32_774, 32_775, 65_542]);
        assert_eq!(placement.regions(), 3);
    }
}
