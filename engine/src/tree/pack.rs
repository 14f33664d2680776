//! Packs the large keys and values of a page into overflow extents, for a checkpoint or an image.
//!
//! A page gets as few extents as [`EXTENT_BYTES`] allows, and never shares one with another page. The caller places
//! and writes the extents.

use crate::error::StoreError;
use crate::page::extent::{ALIGN_BYTES, CellPart, Extent, LargeRef};
use crate::page::{Location, PAGE, PageMut};

/// The maximum size of an extent, unless a single value is larger. It is large enough that the unused end of the last
/// page does not matter, and small enough to fit into gaps and to be rewritten cheaply.
const EXTENT_BYTES: usize = 64 << 10;

/// Places and writes an extent, given its bytes and its number of pages.
pub(crate) type PutExtent<'p> = &'p mut dyn FnMut(&[u8], u32) -> Result<Extent, StoreError>;

/// The pages that a [`Packer`] needs for values with these stored sizes.
pub(crate) fn packed_pages(sizes: impl Iterator<Item = u32>) -> usize {
    let mut extents: Vec<usize> = Vec::new();
    for size in sizes.map(|size| (size as usize).next_multiple_of(ALIGN_BYTES)) {
        match extents.last_mut() {
            Some(bytes) if *bytes + size <= EXTENT_BYTES => *bytes += size,
            _ => extents.push(size),
        }
    }
    extents.into_iter().map(|bytes| bytes.div_ceil(PAGE)).sum()
}

/// The extent that is being filled.
#[derive(Debug, Clone, Default)]
pub(crate) struct Packer {
    bytes: Vec<u8>,
    /// For each key or value: cell index, part, and its reference without the extent.
    parts: Vec<(usize, CellPart, LargeRef)>,
}

impl Packer {
    /// Adds a part of cell `i`, after finishing the extent if that is full. Errors: those of `put`.
    pub(crate) fn add(
        &mut self,
        page: &mut PageMut<'_>,
        (i, part): (usize, CellPart),
        (stored, large): (&[u8], LargeRef),
        put: PutExtent<'_>,
    ) -> Result<(), StoreError> {
        if self.bytes.len() + stored.len() > EXTENT_BYTES {
            self.finish(page, put)?;
        }
        if stored.len() > EXTENT_BYTES {
            // It shares its extent with nothing, so it needs no copy.
            let extent = put(stored, stored.len().div_ceil(PAGE) as u32)?;
            page.set_large(i, part, Location::Disk(LargeRef { extent, at: 0, ..large }));
            return Ok(());
        }

        self.parts.push((i, part, LargeRef { at: self.bytes.len() as u32, ..large }));
        self.bytes.extend_from_slice(stored);
        self.bytes.resize(self.bytes.len().next_multiple_of(ALIGN_BYTES), 0);
        Ok(())
    }

    /// Writes the extent, if it has any content, and points the page's cells at it. Errors: those of `put`.
    pub(crate) fn finish(&mut self, page: &mut PageMut<'_>, put: PutExtent<'_>) -> Result<(), StoreError> {
        if self.parts.is_empty() {
            return Ok(());
        }
        let extent = put(&self.bytes, self.bytes.len().div_ceil(PAGE) as u32)?;
        for (i, part, large) in self.parts.drain(..) {
            page.set_large(i, part, Location::Disk(LargeRef { extent, ..large }));
        }
        self.bytes.clear();
        Ok(())
    }
}
