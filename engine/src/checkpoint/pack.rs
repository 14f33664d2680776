//! Packs the large keys and values of a node into overflow extents during a checkpoint.
//!
//! A node gets as few extents as [`EXTENT_BYTES`] allows, and never shares one with another node. The caller
//! allocates and writes the extents.

use crate::error::StoreError;
use crate::page::compress::Compressor;
use crate::page::extent::{Extent, Long, Part};
use crate::page::{PAGE, PageMut, Place};
use crate::tree::node::{Blob, Node};

/// The maximum size of an extent, unless a single value is larger. It is large enough that the unused end of the last
/// page does not matter, and small enough to fit into gaps and to be rewritten cheaply.
const EXTENT_BYTES: usize = 64 << 10;
/// The alignment of keys and values within an extent.
const ALIGN: usize = 8;

/// The buffers for packing, reused throughout a checkpoint.
#[derive(Default)]
pub(crate) struct Packer {
    compressor: Compressor,
    filling: Filling,
}

/// An extent that is being filled.
#[derive(Default)]
struct Filling {
    bytes: Vec<u8>,
    /// For each key or value: cell index, part, index in the side table, and its reference without the extent.
    parts: Vec<(usize, Part, usize, Long)>,
}

impl Packer {
    pub(crate) fn new(compress: bool) -> Packer {
        Packer { compressor: Compressor::new(compress), ..Packer::default() }
    }

    /// Packs all blobs of a node, and writes the references into `page`, a copy of the node's page. `put` allocates
    /// and writes an extent. Errors: those of `put`.
    pub(crate) fn pack(
        &mut self,
        checkpoint: u64,
        node: &Node,
        page: &mut PageMut<'_>,
        mut put: impl FnMut(&[u8], u32) -> Result<Extent, StoreError>,
    ) -> Result<(), StoreError> {
        let Packer { compressor, filling } = self;
        let mut finish = |filling: &mut Filling| {
            let extent = put(&filling.bytes, filling.bytes.len().div_ceil(PAGE) as u32)?;
            for (i, part, place, long) in filling.parts.drain(..) {
                let long = Long { extent, ..long };
                page.set_long(i, part, Place::Disk(long));
                node.blob(place).written.set(checkpoint, long);
            }
            filling.bytes.clear();
            Ok(())
        };
        for (i, part, place) in node.memory_parts() {
            let blob = node.blob(place);
            let compressed = if part == Part::Value { compressor.compress(&blob.bytes) } else { None };
            let stored = compressed.unwrap_or(&blob.bytes);
            if !filling.parts.is_empty() && filling.bytes.len() + stored.len() > EXTENT_BYTES {
                finish(filling)?;
            }
            let long = filling.add(stored, blob);
            filling.parts.push((i, part, place, long));
        }
        if !filling.parts.is_empty() {
            finish(filling)?;
        }
        Ok(())
    }
}

impl Filling {
    /// Appends `stored`, which is the blob's content, compressed or not.
    fn add(&mut self, stored: &[u8], part: &Blob) -> Long {
        let bytes = |len| u32::try_from(len).expect("the store bounds the length of keys and values");
        let (len, crc) = (part.bytes.len(), part.crc());
        let long = Long {
            extent: Extent { page: 0, pages: 0 },
            at: bytes(self.bytes.len()),
            stored: bytes(stored.len()),
            stored_crc: if stored.len() == len { crc } else { crc32c::crc32c(stored) },
            len: bytes(len),
            crc,
        };
        self.bytes.extend_from_slice(stored);
        self.bytes.resize(self.bytes.len().next_multiple_of(ALIGN), 0);
        long
    }
}
