//! Packs the large keys and values of a node into overflow extents during a checkpoint.
//!
//! A node gets as few extents as [`EXTENT_BYTES`] allows, and never shares one with another node. The caller
//! allocates and writes the extents.

use crate::error::StoreError;
use crate::page::compress::Compressor;
use crate::page::extent::{CellPart, Extent, LargeRef};
use crate::page::{Location, PAGE, PageMut};
use crate::tree::node::{Blob, Node};

/// The maximum size of an extent, unless a single value is larger. It is large enough that the unused end of the last
/// page does not matter, and small enough to fit into gaps and to be rewritten cheaply.
const EXTENT_BYTES: usize = 64 << 10;
/// The alignment of keys and values within an extent.
const ALIGN_BYTES: usize = 8;

/// The buffers for packing, reused throughout a checkpoint.
#[derive(Default)]
pub(crate) struct Packer {
    compressor: Compressor,
    open: OpenExtent,
}

/// An extent that is being filled.
#[derive(Default)]
struct OpenExtent {
    bytes: Vec<u8>,
    /// For each key or value: cell index, part, index in the side table, and its reference without the extent.
    parts: Vec<(usize, CellPart, usize, LargeRef)>,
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
        let Packer { compressor, open } = self;
        let mut finish = |open: &mut OpenExtent| {
            let extent = put(&open.bytes, open.bytes.len().div_ceil(PAGE) as u32)?;
            for (i, part, location, large) in open.parts.drain(..) {
                let large = LargeRef { extent, ..large };
                page.set_large(i, part, Location::Disk(large));
                node.blob(location).written_at.set(checkpoint, large);
            }
            open.bytes.clear();
            Ok(())
        };
        for (i, part, location) in node.memory_parts() {
            let blob = node.blob(location);
            let compressed = if part == CellPart::Value { compressor.compress(&blob.bytes) } else { None };
            let stored = compressed.unwrap_or(&blob.bytes);
            if !open.parts.is_empty() && open.bytes.len() + stored.len() > EXTENT_BYTES {
                finish(open)?;
            }
            let large = open.add(stored, blob);
            open.parts.push((i, part, location, large));
        }
        if !open.parts.is_empty() {
            finish(open)?;
        }
        Ok(())
    }
}

impl OpenExtent {
    /// Appends `stored`, which is the blob's content, compressed or not.
    fn add(&mut self, stored: &[u8], part: &Blob) -> LargeRef {
        let bytes = |len| u32::try_from(len).expect("the store bounds the length of keys and values");
        let (len, crc) = (part.bytes.len(), part.crc());
        let large = LargeRef {
            extent: Extent { page: 0, pages: 0 },
            at: bytes(self.bytes.len()),
            stored: bytes(stored.len()),
            stored_crc: if stored.len() == len { crc } else { crc32c::crc32c(stored) },
            len: bytes(len),
            crc,
        };
        self.bytes.extend_from_slice(stored);
        self.bytes.resize(self.bytes.len().next_multiple_of(ALIGN_BYTES), 0);
        large
    }
}
