//! Presents an image as the store's file that it would become, so that a tool can read it without a copy.
//!
//! Memory holds 24 bytes for each record, and the bitmaps.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::os::fd::BorrowedFd;
use std::path::Path;
use std::sync::Arc;

use trilith_disk::{Disk, File, Open};

use super::records::{failed, read_records};
use crate::error::StoreError;
use crate::page::PAGE;

/// The place of a record's pages.
#[derive(Debug, Clone, Copy)]
struct Mapping {
    /// Their offsets in the store's file.
    start: u64,
    end: u64,
    /// Their offset in the image.
    source: u64,
}

#[derive(Debug)]
struct ImageView {
    image: Arc<dyn File>,
    /// In ascending order.
    mappings: Vec<Mapping>,
    /// The reserved pages, by their numbers.
    reserved: BTreeMap<u64, Vec<u8>>,
    len: u64,
}

/// Verifies the records of an image, and returns its store as a file that cannot be written. `progress` is called
/// with the bytes that have been read.
///
/// Errors: Io; Unsupported for another version; Corrupt for a damaged or truncated image.
pub fn view_image(
    disk: &dyn Disk,
    path: &Path,
    progress: &mut dyn FnMut(u64),
) -> Result<Arc<dyn File>, StoreError> {
    let image = disk.open(path, Open::ReadOnly).map_err(failed(path, "open"))?;
    let mut mappings = Vec::new();
    let end = read_records(&*image, path, |record| {
        progress(record.offset);
        let start = record.extent.page * PAGE as u64;
        mappings.push(Mapping { start, end: start + record.extent.bytes(), source: record.offset });
        Ok(())
    })?;

    let mut reserved = BTreeMap::new();
    for (first, bytes) in end.reserved_pages() {
        reserved.extend((first..).zip(bytes.chunks(PAGE).map(<[u8]>::to_vec)));
    }
    Ok(Arc::new(ImageView { image, mappings, reserved, len: end.meta.high_water * PAGE as u64 }))
}

impl ImageView {
    /// Fills the start of `buf` from one record or one other page. Returns the number of bytes.
    fn read_part(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let following = &self.mappings[self.mappings.partition_point(|mapping| mapping.end <= offset)..];
        if let Some(mapping) = following.first().filter(|mapping| mapping.start <= offset) {
            let len = buf.len().min((mapping.end - offset) as usize);
            return self
                .image
                .read_exact_at(&mut buf[..len], mapping.source + offset - mapping.start)
                .map(|()| len);
        }

        let start = offset as usize % PAGE;
        let len = buf.len().min(PAGE - start);
        let page = self.reserved.get(&(offset / PAGE as u64)).map_or(&[0; PAGE][..], Vec::as_slice);
        buf[..len].copy_from_slice(&page[start..start + len]);
        Ok(len)
    }
}

fn read_only() -> io::Result<()> {
    Err(ErrorKind::ReadOnlyFilesystem.into())
}

impl File for ImageView {
    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        if offset.saturating_add(buf.len() as u64) > self.len {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        let mut done = 0;
        while done < buf.len() {
            done += self.read_part(&mut buf[done..], offset + done as u64)?;
        }
        Ok(())
    }

    fn write_all_at(&self, _: &[u8], _: u64) -> io::Result<()> {
        read_only()
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.len)
    }

    fn set_len(&self, _: u64) -> io::Result<()> {
        read_only()
    }

    fn allocate(&self, _: u64, _: u64) -> io::Result<()> {
        read_only()
    }

    fn zero_range(&self, _: u64, _: u64) -> io::Result<()> {
        read_only()
    }

    /// No process changes an image, so any number may read it.
    fn lock(&self) -> io::Result<()> {
        Ok(())
    }

    /// The image's descriptor has other offsets.
    fn fd(&self) -> Option<BorrowedFd<'_>> {
        None
    }
}
