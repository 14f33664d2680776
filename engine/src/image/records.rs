//! Reads an image, and derives the reserved pages of its store.
//!
//! The checksums of the records show that the pages are those that the sender verified. Their structure is checked
//! when the new store reads them, like that of any page.

use std::io;
use std::path::Path;

use trilith_disk::{Disk, File, Open};

use super::{HEAD_BYTES, IMAGE_VERSION, MAGIC, META_RECORD, Placement, RECORD_HEAD_BYTES};
use crate::checkpoint::pages::WRITE_BYTES;
use crate::error::StoreError;
use crate::file::meta::{FORMAT_MIN, Meta};
use crate::file::space::{EXTENT_PAGES_MAX, REGIONS_MAX, Space};
use crate::page::extent::Extent;
use crate::page::{get_u32, get_u64};

/// Whether these are the first bytes of an image.
pub fn begins_image(start: &[u8]) -> bool {
    start.starts_with(&MAGIC)
}

/// Whether a file begins like an image. Errors: those of the disk.
pub fn is_image(disk: &dyn Disk, path: &Path) -> io::Result<bool> {
    let (file, mut magic) = (disk.open(path, Open::ReadOnly)?, [0; MAGIC.len()]);
    if file.len()? >= HEAD_BYTES as u64 {
        file.read_exact_at(&mut magic, 0)?;
    }
    Ok(begins_image(&magic))
}

/// A verified record with data pages.
pub(super) struct Record<'r> {
    pub(super) extent: Extent,
    pub(super) bytes: &'r [u8],
    /// The offset of `bytes` in the image.
    pub(super) offset: u64,
}

/// What follows from all records of an image.
pub(super) struct ImageEnd {
    pub(super) meta: Meta,
    space: Space,
    /// The offset after the last record.
    offset: u64,
}

impl ImageEnd {
    /// The bitmaps and both meta pages, each with its first page.
    pub(super) fn reserved_pages(&self) -> Vec<(u64, Vec<u8>)> {
        let bitmaps = self.space.touched_bitmaps(0).map(|(page, bytes)| (page, bytes.to_vec()));
        let meta = |slot| Meta { checkpoint: slot, ..self.meta.clone() }.with_space(&self.space);
        bitmaps.chain([0, 1].map(|slot| (slot, meta(slot).encode().to_vec()))).collect()
    }
}

/// Passes the records to `each`, in the order of their pages. Ignores the bytes after the last one.
///
/// Errors: Io; Unsupported for another version; Corrupt for a damaged or truncated image; those of `each`.
pub(super) fn read_records(
    file: &dyn File,
    path: &Path,
    mut each: impl FnMut(Record<'_>) -> Result<(), StoreError>,
) -> Result<ImageEnd, StoreError> {
    let len = file.len().map_err(failed(path, "read the length"))?;
    let mut input = Input { file, path, len, buffer: Vec::new(), offset: 0, taken: 0 };
    let version = get_u32(input.take(HEAD_BYTES)?, MAGIC.len());
    // The image of an older format becomes a store of that format, which opening converts.
    if !(FORMAT_MIN..=IMAGE_VERSION).contains(&version) {
        let (expected, found) = (u64::from(IMAGE_VERSION), u64::from(version));
        return Err(StoreError::Unsupported {
            path: path.to_owned(),
            field: "image version",
            expected,
            found,
        });
    }

    let (mut placement, mut space) = (Placement::new(), Space::empty());
    let meta = loop {
        let offset = input.position() + RECORD_HEAD_BYTES as u64;
        let (extent, bytes) = input.record()?;
        if extent == Extent::single(META_RECORD) {
            break Meta::decode(bytes.try_into().expect("the record has one page")).ok();
        }

        let expected = placement.place(extent.pages);
        if extent != expected || placement.regions() > REGIONS_MAX {
            return Err(corrupt(path, extent.page, "position in the image", expected.page, extent.page));
        }
        if space.region_count() < placement.regions() {
            space.push_lost(0);
        }
        space.mark(extent).expect("the extent is in the last region");
        each(Record { extent, bytes, offset })?;
    };

    let high_water = meta.as_ref().map_or(0, |meta| meta.high_water);
    let Some(meta) = meta.filter(|_| high_water == placement.end) else {
        return Err(corrupt(path, META_RECORD, "high water", placement.end, high_water));
    };
    Ok(ImageEnd { meta, space, offset: input.position() })
}

/// Verifies all records, and returns the offset after the last one. Errors: those of [`read_records`].
pub(crate) fn check_records(file: &dyn File, path: &Path) -> Result<u64, StoreError> {
    Ok(read_records(file, path, |_| Ok(()))?.offset)
}

pub(super) fn failed(path: &Path, action: &'static str) -> impl FnOnce(io::Error) -> StoreError {
    move |source| StoreError::Io { path: path.to_owned(), action, source }
}

fn corrupt(path: &Path, page: u64, field: &'static str, expected: u64, found: u64) -> StoreError {
    StoreError::Corrupt { path: path.to_owned(), page, field, expected, found }
}

/// Reads an image in large pieces.
struct Input<'i> {
    file: &'i dyn File,
    path: &'i Path,
    len: u64,
    /// The bytes from `offset` on, of which the first `taken` have been consumed.
    buffer: Vec<u8>,
    offset: u64,
    taken: usize,
}

impl Input<'_> {
    fn take(&mut self, len: usize) -> Result<&[u8], StoreError> {
        if self.taken + len > self.buffer.len() {
            self.offset += std::mem::take(&mut self.taken) as u64;
            let left = self.len - self.offset;
            if len as u64 > left {
                return Err(corrupt(self.path, 0, "length of the image", self.offset + len as u64, self.len));
            }
            self.buffer.resize(left.min(len.max(WRITE_BYTES) as u64) as usize, 0);
            self.file.read_exact_at(&mut self.buffer, self.offset).map_err(failed(self.path, "read"))?;
        }
        self.taken += len;
        Ok(&self.buffer[self.taken - len..self.taken])
    }

    /// The offset of the next byte.
    fn position(&self) -> u64 {
        self.offset + self.taken as u64
    }

    /// Reads and verifies the next record.
    fn record(&mut self) -> Result<(Extent, &[u8]), StoreError> {
        let (path, head) = (self.path, self.take(RECORD_HEAD_BYTES)?);
        let (extent, check) = (Extent::run(get_u64(head, 0), get_u32(head, 8)), get_u32(head, 12));
        if !(1..=EXTENT_PAGES_MAX).contains(&u64::from(extent.pages)) {
            return Err(corrupt(
                path,
                extent.page,
                "pages of a record",
                EXTENT_PAGES_MAX,
                extent.pages.into(),
            ));
        }

        let bytes = self.take(extent.bytes() as usize)?;
        match crc32c::crc32c(bytes) {
            found if found == check => Ok((extent, bytes)),
            found => Err(corrupt(path, extent.page, "checksum of a record", check.into(), found.into())),
        }
    }
}
