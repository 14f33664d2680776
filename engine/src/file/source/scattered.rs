//! Reads overflow extents whose pages need not be contiguous.
//!
//! Every error names the page that the extent's references name, since a repair looks for that page.

use std::ops::{Deref, Range};

use super::Source;
use crate::error::StoreError;
use crate::page::extent::{Extent, runs};
use crate::page::{PAGE, page_list};

/// Where a read gets its bytes.
#[derive(Debug, Clone, Copy)]
enum Via {
    OsCache,
    Medium,
}

impl Source {
    /// The runs of contiguous pages that an extent consists of. Errors: Io, Unreadable, Corrupt.
    pub(crate) fn runs_of(&self, extent: Extent) -> Result<Vec<Extent>, StoreError> {
        if !extent.is_scattered() {
            return Ok(vec![extent]);
        }
        Ok(runs(&self.page_list(extent, Via::OsCache)?).collect())
    }

    /// Replaces each scattered extent by its runs. Errors: Io, Unreadable, Corrupt.
    pub(crate) fn runs_of_all(&self, extents: &[Extent]) -> Result<Vec<Extent>, StoreError> {
        let mut all = Vec::with_capacity(extents.len());
        for extent in extents {
            match extent.is_scattered() {
                true => all.extend(self.runs_of(*extent)?),
                false => all.push(*extent),
            }
        }
        Ok(all)
    }

    /// Some bytes of an extent's content, not verified. Errors: Io, Unreadable, Corrupt.
    pub(crate) fn read_part(&self, extent: Extent, part: Range<usize>) -> Result<Vec<u8>, StoreError> {
        assert!(part.end <= extent.content_bytes(), "a validated reference stays within its extent");
        let skipped_pages = part.start / PAGE;
        let skipped_bytes = skipped_pages * PAGE;

        let mut bytes = if extent.is_scattered() {
            let pages = self.page_list(extent, Via::OsCache)?;
            let wanted = &pages[skipped_pages..part.end.div_ceil(PAGE)];
            // The disk then works on all runs at once.
            runs(wanted).skip(1).for_each(|run| self.os_cache.read_ahead(run.range()));
            self.read_pages(extent, wanted, Via::OsCache)?
        } else {
            self.read(extent.page + skipped_pages as u64, part.end - skipped_bytes)?
        };

        bytes.truncate(part.end - skipped_bytes);
        bytes.drain(..part.start - skipped_bytes);
        Ok(bytes)
    }

    /// A whole extent from the medium, bypassing the page cache. Only a page list is verified.
    pub(crate) fn extent_on_medium(
        &self,
        extent: Extent,
    ) -> Result<Box<dyn Deref<Target = [u8]>>, StoreError> {
        if !extent.is_scattered() {
            return Ok(Box::new(self.read_medium(extent.page, extent.bytes() as usize)?));
        }
        let pages = self.page_list(extent, Via::Medium)?;
        Ok(Box::new(self.read_pages(extent, &pages, Via::Medium)?))
    }

    /// Reads and verifies the page list of a scattered extent.
    fn page_list(&self, extent: Extent, via: Via) -> Result<Vec<u64>, StoreError> {
        let tag = extent.list_tag.expect("only a scattered extent has a page list");
        let list_bytes = page_list::bytes(extent.pages);
        let mut tail = self.read_pages(extent, &[extent.page], via)?;

        // The last page names the other pages of a long list.
        if list_bytes > PAGE {
            let numbers = page_list::numbers(&tail);
            tail = self.read_pages(extent, &numbers[numbers.len() - list_bytes.div_ceil(PAGE)..], via)?;
        }

        page_list::decode(&tail[tail.len() - list_bytes..], tag)
            .filter(|pages| pages.last() == Some(&extent.page))
            .ok_or_else(|| self.corrupt(extent.page, "validity of a page list", 1, 0))
    }

    fn read_pages(&self, extent: Extent, pages: &[u64], via: Via) -> Result<Vec<u8>, StoreError> {
        if let Some(page) = pages.iter().find(|page| **page >= self.file_pages()) {
            return Err(self.corrupt(extent.page, "position in the file", self.file_pages(), *page));
        }

        let mut bytes = vec![0; pages.len() * PAGE];
        let mut filled = 0;
        for run in runs(pages) {
            let offset = run.page * PAGE as u64;
            let buffer = &mut bytes[filled..][..run.bytes() as usize];
            filled += buffer.len();

            let read = trilith_disk::timed_read(|| match via {
                Via::OsCache => self.file.read_exact_at(buffer, offset),
                Via::Medium => {
                    self.file.read_direct_at(offset, buffer.len()).map(|read| buffer.copy_from_slice(&read))
                }
            });
            read.map_err(|error| self.read_error(extent.page, error))?;
        }
        Ok(bytes)
    }
}
