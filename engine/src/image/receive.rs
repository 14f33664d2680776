//! Creates a store file from an image.
//!
//! The checksums of the records show that the pages are those that the sender verified. Their structure is checked
//! when the new store reads them, like that of any page.

use std::io;
use std::path::Path;

use trilith_disk::{Disk, File, Open};

use super::{HEAD_BYTES, IMAGE_VERSION, MAGIC, META_RECORD, Placement, RECORD_HEAD_BYTES};
use crate::checkpoint::pages::{SYNC_BYTES_MAX, WRITE_BYTES};
use crate::error::StoreError;
use crate::file::meta::{FORMAT_MIN, Meta};
use crate::file::space::{EXTENT_PAGES_MAX, REGIONS_MAX, Space};
use crate::page::extent::Extent;
use crate::page::{PAGE, get_u32, get_u64};

/// The step in which a consumed image returns its space: a multiple of the usual block sizes.
const DISCARD_BYTES: u64 = 1 << 20;

/// Whether a file begins like an image. Errors: those of the disk.
pub fn is_image(disk: &dyn Disk, path: &Path) -> io::Result<bool> {
    let (file, mut magic) = (disk.open(path, Open::ReadOnly)?, [0; MAGIC.len()]);
    if file.len()? >= HEAD_BYTES as u64 {
        file.read_exact_at(&mut magic, 0)?;
    }
    Ok(magic == MAGIC)
}

/// Creates a durable store file from the image in `from`. After an error, `to` may hold a part of it.
///
/// Errors: Io; Unsupported for another version; Corrupt for a damaged or truncated image.
pub fn install_image(disk: &dyn Disk, from: &Path, to: &Path) -> Result<(), StoreError> {
    install(disk, from, to, false)
}

/// Like [`install_image`], but frees the image's blocks as it goes, so the disk needs room for only one copy. The
/// caller must delete `from`, also after an error.
pub fn consume_image(disk: &dyn Disk, from: &Path, to: &Path) -> Result<(), StoreError> {
    install(disk, from, to, true)
}

fn install(disk: &dyn Disk, from: &Path, to: &Path, discards: bool) -> Result<(), StoreError> {
    let access = if discards { Open::Existing } else { Open::ReadOnly };
    let source = disk.open(from, access).map_err(failed(from, "open"))?;
    let len = source.len().map_err(failed(from, "read the length"))?;
    let mut input = Input { file: source.as_ref(), path: from, len, buffer: Vec::new(), offset: 0, taken: 0 };
    let version = get_u32(input.take(HEAD_BYTES)?, MAGIC.len());
    // The image of an older format becomes a store of that format, which opening converts.
    if !(FORMAT_MIN..=IMAGE_VERSION).contains(&version) {
        let (expected, found) = (u64::from(IMAGE_VERSION), u64::from(version));
        return Err(StoreError::Unsupported {
            path: from.to_owned(),
            field: "image version",
            expected,
            found,
        });
    }

    let file = disk.open(to, Open::OpenOrCreate).map_err(failed(to, "open"))?;
    file.set_len(0).map_err(failed(to, "truncate"))?;
    let mut output = Output { file: file.as_ref(), buffer: Vec::new(), offset: 0, unsynced: 0 };
    let (mut placement, mut space) = (Placement::new(), Space::empty());
    let mut discarded = 0;
    let meta = loop {
        while discards && discarded + DISCARD_BYTES <= input.offset {
            source.discard(discarded, DISCARD_BYTES);
            discarded += DISCARD_BYTES;
        }

        let (extent, bytes) = input.record()?;
        if extent == Extent::single(META_RECORD) {
            break Meta::decode(bytes.try_into().expect("the record has one page")).ok();
        }

        let expected = placement.place(extent.pages);
        if extent != expected || placement.regions() > REGIONS_MAX {
            return Err(corrupt(from, extent.page, "position in the image", expected.page, extent.page));
        }
        if space.region_count() < placement.regions() {
            space.push_lost(0);
        }
        space.mark(extent).expect("the extent is in the last region");
        output.write(extent.page, bytes).map_err(failed(to, "write"))?;
    };

    let high_water = meta.as_ref().map_or(0, |meta| meta.high_water);
    let Some(meta) = meta.filter(|_| high_water == placement.end) else {
        return Err(corrupt(from, META_RECORD, "high water", placement.end, high_water));
    };
    output.commit(&space, meta).map_err(failed(to, "write"))
}

fn failed(path: &Path, action: &'static str) -> impl FnOnce(io::Error) -> StoreError {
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

/// Writes the new file. Like a checkpoint, it combines writes and syncs in short steps.
struct Output<'o> {
    file: &'o dyn File,
    /// Bytes not written yet, for the file from `offset` on.
    buffer: Vec<u8>,
    offset: u64,
    unsynced: usize,
}

impl Output<'_> {
    fn write(&mut self, page: u64, bytes: &[u8]) -> io::Result<()> {
        let offset = page * PAGE as u64;
        if offset != self.offset + self.buffer.len() as u64 || self.buffer.len() >= WRITE_BYTES {
            self.flush()?;
            self.offset = offset;
        }
        self.buffer.extend_from_slice(bytes);
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.write_all_at(&self.buffer, self.offset)?;
        self.unsynced += self.buffer.len();
        self.buffer.clear();
        if self.unsynced >= SYNC_BYTES_MAX {
            self.unsynced = 0;
            self.file.sync_data()?;
        }
        Ok(())
    }

    /// Adds the bitmaps and both meta pages, and syncs.
    fn commit(mut self, space: &Space, meta: Meta) -> io::Result<()> {
        for (page, bytes) in space.touched_bitmaps(0) {
            self.write(page, &bytes)?;
        }
        for slot in [0, 1] {
            let meta = Meta { checkpoint: slot, ..meta.clone() }.with_space(space);
            self.write(slot, &meta.encode())?;
        }
        self.flush()?;
        self.file.sync_data()
    }
}
