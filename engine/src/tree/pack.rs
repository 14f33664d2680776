//! Packs the large keys and values of a page into overflow extents, for a checkpoint or an image.
//!
//! A page gets as few extents as [`EXTENT_BYTES`] allows, and never shares one with another page. The caller places
//! and writes the extents.

use super::node::Blob;
use crate::error::StoreError;
use crate::page::compress::Compressor;
use crate::page::extent::{CellPart, Extent, LargeRef};
use crate::page::{Location, PAGE, PageMut};

/// The maximum size of an extent, unless a single value is larger. It is large enough that the unused end of the last
/// page does not matter, and small enough to fit into gaps and to be rewritten cheaply.
const EXTENT_BYTES: usize = 64 << 10;
/// The alignment of keys and values within an extent.
const ALIGN_BYTES: usize = 8;

/// Places and writes an extent, given its bytes and its number of pages.
pub(crate) type PutExtent<'p> = &'p mut dyn FnMut(&[u8], u32) -> Result<Extent, StoreError>;

/// Returns a blob as the file stores it, and its reference without a location.
pub(crate) fn stored_form<'b>(
    blob: &'b Blob,
    part: CellPart,
    compressor: &'b mut Compressor,
) -> (&'b [u8], LargeRef) {
    let dictionary = compressor.dictionary_for(blob.bytes.len());
    let compressed = match &blob.former {
        _ if part != CellPart::Value => None,
        Some(former) if dictionary != 0 && compressor.would_repeat(former) => Some(&former.bytes[..]),
        _ => compressor.compress(&blob.bytes),
    };
    let stored = compressed.unwrap_or(&blob.bytes);
    let bytes = |len| u32::try_from(len).expect("the store bounds the length of keys and values");
    let large = LargeRef {
        extent: Extent { page: 0, pages: 0 },
        at: 0,
        dictionary: compressed.map_or(0, |_| dictionary),
        stored: bytes(stored.len()),
        stored_crc: compressed.map_or_else(|| blob.crc(), crc32c::crc32c),
        len: bytes(blob.bytes.len()),
        crc: blob.crc(),
    };
    (stored, large)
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

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::file::memory::Memory;
    use crate::page::compress::{FormerForm, decompress};
    use crate::page::dictionary::Dictionary;

    #[test]
    fn a_moved_value_is_compressed_again_only_for_another_dictionary() {
        let value = b"the same again and again, ".repeat(100);
        // Both have the same number, as when one was freed before the other was trained.
        let [first, second] = [1, 2].map(|byte| Arc::new(Dictionary::new(1, vec![byte; 100], 0).unwrap()));
        let former = FormerForm { bytes: b"former"[..].into(), dictionary: Arc::downgrade(&first) };
        let blob = Blob::moved(value.to_vec().into(), Some(former), &Memory::default());
        let stored = |enabled, dictionary: &Arc<Dictionary>| {
            let mut compressor = Compressor::new(enabled);
            compressor.set_dictionary(Some(dictionary.clone()));
            stored_form(&blob, CellPart::Value, &mut compressor).0.to_vec()
        };

        assert_eq!(stored(true, &first), b"former");
        assert_eq!(decompress(&stored(true, &second), value.len(), Some(&second)), Some(value.clone()));
        assert_eq!(stored(false, &first), value);
    }
}
