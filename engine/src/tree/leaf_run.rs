//! Lays out the encoded leaves of one branch in the pages of a file, for a checkpoint or an image.

use crate::error::StoreError;
use crate::file::writers::Stamp;
use crate::page::encoded::EncodedLeaf;
use crate::page::{Link, PAGE, Sums};

/// A file that is being written.
pub(crate) trait PageSink {
    /// Allocates one page.
    fn next_page(&mut self) -> Result<u64, StoreError>;

    /// Writes allocated pages, and fills the last one with zeros.
    fn put(&mut self, page: u64, bytes: &[u8]) -> Result<(), StoreError>;
}

/// Writes leaves one after another, and returns their links. A leaf continues in the next page if that is adjacent.
/// So every free page is usable, and each leaf takes one read.
pub(crate) fn write_leaves(
    leaves: Vec<(EncodedLeaf, Sums)>,
    stamp: Stamp,
    sink: &mut dyn PageSink,
) -> Result<Vec<Link>, StoreError> {
    let mut links = Vec::with_capacity(leaves.len());
    if leaves.is_empty() {
        return Ok(links);
    }

    let first = sink.next_page()?;
    let mut pages = first..first + 1;
    let mut bytes = Vec::new();
    for (mut leaf, sums) in leaves {
        if bytes.len() + leaf.bytes().len() > (pages.end - pages.start) as usize * PAGE {
            let page = sink.next_page()?;
            if page != pages.end {
                sink.put(pages.start, &bytes)?;
                bytes.clear();
                pages.start = page;
            }
            pages.end = page + 1;
        }
        links.push(leaf.place(pages.start * PAGE as u64 + bytes.len() as u64, stamp.to_bits(), sums));
        bytes.extend_from_slice(leaf.bytes());
    }
    sink.put(pages.start, &bytes)?;
    Ok(links)
}
