//! Access to the store's file: verified reads of clean pages, and the writes of checkpoints.
//!
//! Pages are read through a memory map, or with pread into a bounded cache. No byte of a page or extent is returned
//! before it matches the checksum in the reference to it. An error names file, page and field.
//!
//! The checkpoint decides where to write, and must only choose free pages.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use trilith_disk::File;

use super::cache::Cache;
use super::damage::DamageLog;
use super::map::{Map, prefetch};
use super::memory::Memory;
use crate::error::StoreError;
use crate::options::Options;
use crate::page::extent::{Extent, LargeRef};
use crate::page::value::Value;
use crate::page::{Link, ORDER_AT, PAGE, PageView};
use crate::tree_id::TreeId;

/// The file grows by a sixteenth, but at least by 256 KiB and at most by 64 MiB.
const GROW_PAGES_MIN: u64 = 64;
const GROW_PAGES_MAX: u64 = 16_384;

/// The file is truncated in steps of 16 MiB. On a file system mounted with `discard`, the next sync of any file waits
/// for the disk to discard the freed blocks.
const TRUNCATE_STEP_PAGES: u64 = 4096;

/// The growth step for a file of this size, in pages.
fn growth(pages: u64) -> u64 {
    (pages / 16).clamp(GROW_PAGES_MIN, GROW_PAGES_MAX)
}

/// A tree page read from the file.
#[derive(Debug, Clone)]
pub(crate) enum CleanPage<'a> {
    Mapped(&'a [u8]),
    Cached(Arc<[u8]>),
}

impl CleanPage<'_> {
    #[inline]
    fn page(&self) -> PageView<'_> {
        match self {
            CleanPage::Mapped(bytes) => PageView(bytes),
            CleanPage::Cached(bytes) => PageView(bytes),
        }
    }
}

/// How clean pages are read.
#[derive(Debug)]
enum Pages {
    Map(Map),
    Cache(Cache),
}

/// The file: readers get verified pages from it, the checkpoint writes to it.
#[derive(Debug)]
pub(crate) struct Source {
    path: PathBuf,
    file: Arc<dyn File>,
    /// The file's length. Only the checkpoint changes it.
    file_pages: AtomicU64,
    pages: Pages,
    /// The first fatal error. The store refuses changes after it.
    stopped: OnceLock<String>,
    memory: Memory,
    damage_log: DamageLog,
    /// The number of page reads.
    #[cfg(test)]
    pub(crate) pages_read: AtomicU64,
    /// The number of puts on each fast path: append, and insert after a predecessor.
    #[cfg(test)]
    pub(crate) fast_puts: [AtomicU64; 2],
}

impl Source {
    /// Maps the file if the options ask for it and the file has a descriptor. Errors: Io.
    pub(crate) fn new(options: &Options, file: Arc<dyn File>) -> Result<Source, StoreError> {
        let pages = match options.map && file.fd().is_some() {
            true => Pages::Map(Map::new()),
            false => Pages::Cache(Cache::new(options.dirty_bytes_max)),
        };
        let source = Source {
            path: options.path.clone(),
            file,
            file_pages: AtomicU64::new(0),
            pages,
            stopped: OnceLock::new(),
            memory: Memory::default(),
            damage_log: DamageLog::default(),
            #[cfg(test)]
            pages_read: AtomicU64::new(0),
            #[cfg(test)]
            fast_puts: Default::default(),
        };
        let bytes = source.file.len().map_err(source.io("read the length"))?;
        source.set_file_pages(bytes / PAGE as u64)?;
        Ok(source)
    }

    fn set_file_pages(&self, pages: u64) -> Result<(), StoreError> {
        if let (Pages::Map(map), Some(fd)) = (&self.pages, self.file.fd()) {
            map.resize(fd, pages).map_err(self.io("map"))?;
        }
        self.file_pages.store(pages, Ordering::Release);
        Ok(())
    }

    /// Keeps a mapped file in memory.
    pub(crate) fn lock_in_memory(&self) -> std::io::Result<()> {
        if let Pages::Map(map) = &self.pages { map.lock() } else { Ok(()) }
    }

    /// The memory counter for nodes and blobs.
    pub(crate) fn memory(&self) -> &Memory {
        &self.memory
    }

    #[cfg(test)]
    pub(crate) fn cached_bytes(&self) -> usize {
        if let Pages::Cache(cache) = &self.pages { cache.bytes() } else { 0 }
    }

    pub(crate) fn damage_log(&self) -> &DamageLog {
        &self.damage_log
    }

    pub(crate) fn file_pages(&self) -> u64 {
        self.file_pages.load(Ordering::Acquire)
    }

    /// Prepares free pages for writing: grows the file if necessary, and invalidates their cached state. Errors: Io,
    /// which may be a lack of space.
    pub(crate) fn prepare(&self, first: u64, pages: u64) -> Result<(), StoreError> {
        let (now, end) = (self.file_pages(), first + pages);
        if end > now {
            let grown = end.max(now + growth(now)).next_multiple_of(GROW_PAGES_MIN);
            match self.grow(now, grown) {
                Err(error) if error.is_no_space() && end < grown => self.grow(now, end)?,
                result => result?,
            }
        }
        for page in first..end {
            match &self.pages {
                Pages::Map(map) => map.invalidate(page),
                Pages::Cache(cache) => cache.invalidate(page),
            }
        }
        Ok(())
    }

    /// Allocates the space now, so that a full disk fails here, where the checkpoint can be abandoned, and not in a
    /// sync.
    fn grow(&self, from: u64, to: u64) -> Result<(), StoreError> {
        let bytes = |pages| pages * PAGE as u64;
        if let Err(error) = self.file.allocate(bytes(from), bytes(to - from)) {
            // Returns a partial allocation to the file system.
            let _ = self.file.set_len(bytes(from));
            return Err(self.io("grow")(error));
        }
        self.set_file_pages(to)
    }

    /// Truncates the file to about `pages` pages, if that saves more than one growth step.
    ///
    /// No root and neither checkpoint may refer to a later page: reading it through the map would kill the process. A
    /// failed truncation is harmless and only logged. Errors: Io from a sync.
    pub(crate) fn truncate(&self, pages: u64) -> Result<(), StoreError> {
        let (mut now, end) = (self.file_pages(), pages.next_multiple_of(GROW_PAGES_MIN));
        if now <= end + growth(end) {
            return Ok(());
        }
        while now > end {
            let next = end.max(now.saturating_sub(TRUNCATE_STEP_PAGES));
            // Lowers the bound first, so that following a damaged reference gives an error instead of a fault.
            let result = self
                .set_file_pages(next)
                .and_then(|()| self.file.set_len(next * PAGE as u64).map_err(self.io("truncate")));
            if let Err(error) = result {
                log::warn!("cannot shrink the store's file: {error}");
                // Maps no new chunk, so it cannot fail.
                let _ = self.set_file_pages(now);
                break;
            }
            now = next;
            if now > end {
                self.sync()?;
            }
        }
        Ok(())
    }

    /// Writes from the beginning of a page on. Errors: Io.
    pub(crate) fn write(&self, bytes: &[u8], page: u64) -> Result<(), StoreError> {
        self.file.write_all_at(bytes, page * PAGE as u64).map_err(self.io("write"))
    }

    /// Writes bytes again that the file shows already, see [`File::rewrite`]. Errors: Io.
    pub(crate) fn rewrite(&self, bytes: &[u8], page: u64) -> Result<(), StoreError> {
        self.file.rewrite(bytes, page * PAGE as u64).map_err(self.io("write"))
    }

    /// Marks pages that this process has just written as verified.
    pub(crate) fn mark_verified(&self, first: u64, pages: u64) {
        if let Pages::Map(map) = &self.pages {
            (first..first + pages).for_each(|page| map.set_verified(page));
        }
    }

    /// Makes the writes durable. Errors: Io; what is on the disk is unknown then, so the store is stopped.
    pub(crate) fn sync(&self) -> Result<(), StoreError> {
        self.file.sync_data().map_err(self.io("sync")).inspect_err(|error| self.stop(error))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn io(&self, action: &'static str) -> impl FnOnce(std::io::Error) -> StoreError {
        let path = self.path.clone();
        move |source| StoreError::Io { path, action, source }
    }

    pub(crate) fn corrupt(&self, page: u64, field: &'static str, expected: u64, found: u64) -> StoreError {
        StoreError::Corrupt { path: self.path.clone(), page, field, expected, found }
    }

    /// Latches the first error.
    pub(crate) fn stop(&self, error: &StoreError) {
        let _ = self.stopped.set(error.to_string());
    }

    /// An error if a checkpoint has failed.
    pub(crate) fn check_running(&self) -> Result<(), StoreError> {
        match self.stopped.get() {
            None => Ok(()),
            Some(reason) => Err(StoreError::Stopped { path: self.path.clone(), reason: reason.clone() }),
        }
    }

    /// Reads a page, and checks it against its link, tree and level.
    ///
    /// On the first read, `fits` also checks its key bounds. The page counts as verified only after `fits` returns
    /// true.
    #[inline]
    pub(crate) fn page<'a>(
        &'a self,
        link: &Link,
        tree: u8,
        level: Option<u8>,
        fits: impl FnOnce(&CleanPage<'a>) -> Result<bool, StoreError>,
    ) -> Result<CleanPage<'a>, StoreError> {
        #[cfg(test)]
        self.pages_read.fetch_add(1, Ordering::Relaxed);
        let clean = match &self.pages {
            Pages::Map(map) => {
                let clean = CleanPage::Mapped(self.mapped(map, link.page, PAGE)?);
                if !map.is_verified(link.page) && self.verify_first(link, &clean, tree, level, fits)? {
                    map.set_verified(link.page);
                }
                clean
            }
            Pages::Cache(cache) => match cache.get(link.page) {
                Some(bytes) => CleanPage::Cached(bytes),
                None => {
                    let bytes = self.read(link.page, PAGE)?;
                    let clean = CleanPage::Cached(bytes.clone());
                    if self.verify_first(link, &clean, tree, level, fits)? {
                        cache.put(link.page, bytes);
                    }
                    clean
                }
            },
        };
        self.verify_kind(link.page, clean.page(), tree, level)?;
        Ok(clean)
    }

    #[cold]
    fn verify_first<'a>(
        &self,
        link: &Link,
        clean: &CleanPage<'a>,
        tree: u8,
        level: Option<u8>,
        fits: impl FnOnce(&CleanPage<'a>) -> Result<bool, StoreError>,
    ) -> Result<bool, StoreError> {
        self.verify_page(link, clean.page().0)?;
        self.verify_kind(link.page, clean.page(), tree, level)?;
        fits(clean)
    }

    /// Reads and verifies a page from the medium, bypassing all caches.
    pub(crate) fn page_on_disk<'a>(
        &self,
        link: &Link,
        tree: u8,
        level: Option<u8>,
    ) -> Result<CleanPage<'a>, StoreError> {
        let bytes = self.read_medium(link.page, PAGE)?;
        self.verify_page(link, &bytes)?;
        self.verify_kind(link.page, PageView(&bytes), tree, level)?;
        Ok(CleanPage::Cached(bytes))
    }

    /// Makes the next reader verify damaged pages again. Copies in the cache stay valid, since they were verified.
    pub(crate) fn mark_unverified(&self, extent: Extent) {
        if let Pages::Map(map) = &self.pages {
            extent.range().for_each(|page| map.invalidate(page));
        }
    }

    /// Prefetches a part of a mapped page into the CPU cache.
    #[inline]
    pub(crate) fn prefetch(&self, page: u64, part: std::ops::Range<usize>) {
        if let Pages::Map(map) = &self.pages
            && let Some(bytes) = map.slice(page, PAGE)
        {
            prefetch(&bytes[part]);
        }
    }

    fn mapped<'a>(&self, map: &'a Map, page: u64, len: usize) -> Result<&'a [u8], StoreError> {
        map.slice(page, len)
            .ok_or_else(|| self.corrupt(page, "position in the file", self.file_pages(), page))
    }

    /// Reads a large key or value. It is verified on every read, since the map's bits cover only tree pages. Caching
    /// is left to the operating system.
    pub(crate) fn large<'a>(&'a self, large: &LargeRef) -> Result<Value<'a>, StoreError> {
        let bytes = self.stored(large)?;
        let found = crc32c::crc32c(&bytes);
        if found != large.stored_crc {
            let expected = u64::from(large.stored_crc);
            return Err(self.corrupt(large.extent.page, "extent checksum", expected, u64::from(found)));
        }
        if large.is_compressed() { self.decompress(large, &bytes) } else { Ok(bytes) }
    }

    fn decompress<'a>(&'a self, large: &LargeRef, stored: &[u8]) -> Result<Value<'a>, StoreError> {
        let corrupt = |field, expected, found| {
            Err(self.corrupt(large.extent.page, field, u64::from(expected), u64::from(found)))
        };
        let Some(value) = crate::page::compress::decompress(stored, large.len as usize) else {
            return corrupt("compressed value", large.len, 0);
        };
        match crc32c::crc32c(&value) {
            found if found != large.crc => corrupt("checksum of a compressed value", large.crc, found),
            _ => Ok(Value::Shared(value, 0..large.len as usize)),
        }
    }

    fn stored<'a>(&'a self, large: &LargeRef) -> Result<Value<'a>, StoreError> {
        let (first, len) = (large.extent.page, large.stored as usize);
        let end = large.at as usize + len;
        if let Pages::Map(map) = &self.pages {
            return Ok(Value::Page(&self.mapped(map, first, end)?[large.at as usize..]));
        }
        self.check_in_file(first, end)?;
        let bytes = self.read_at(first * PAGE as u64 + u64::from(large.at), len)?;
        Ok(Value::Shared(bytes, 0..len))
    }

    /// Bytes from the beginning of a page on, not verified. Errors: Io; Corrupt when the file is shorter.
    pub(crate) fn read(&self, page: u64, len: usize) -> Result<Arc<[u8]>, StoreError> {
        self.check_in_file(page, len)?;
        self.read_at(page * PAGE as u64, len)
    }

    /// Reads straight into a shared buffer, which saves an allocation and a copy.
    fn read_at(&self, offset: u64, len: usize) -> Result<Arc<[u8]>, StoreError> {
        let mut bytes: Arc<[u8]> = std::iter::repeat_n(0, len).collect();
        let buffer = Arc::get_mut(&mut bytes).expect("a new buffer is not shared");
        self.file.read_exact_at(buffer, offset).map_err(self.io("read"))?;
        Ok(bytes)
    }

    /// Reads whole pages from the medium, bypassing the page cache. Does not verify them.
    pub(crate) fn read_medium(&self, page: u64, len: usize) -> Result<Arc<[u8]>, StoreError> {
        self.check_in_file(page, len)?;
        let bytes = self.file.read_direct_at(page * PAGE as u64, len).map_err(self.io("read"))?;
        Ok(bytes[..].into())
    }

    fn check_in_file(&self, page: u64, len: usize) -> Result<(), StoreError> {
        let end = page.saturating_add(len.div_ceil(PAGE) as u64);
        if end > self.file_pages() {
            return Err(self.corrupt(page, "position in the file", self.file_pages(), end));
        }
        Ok(())
    }

    fn verify_page(&self, link: &Link, bytes: &[u8]) -> Result<(), StoreError> {
        let found = crc32c::crc32c(bytes);
        if found != link.check {
            return Err(self.corrupt(link.page, "checksum", u64::from(link.check), u64::from(found)));
        }
        let page = PageView(bytes);
        let by_revision = [TreeId::Index as u8, TreeId::IndexDelta as u8].contains(&page.tree());
        if page.0[ORDER_AT] != u8::from(by_revision) {
            return Err(self.corrupt(
                link.page,
                "order",
                u64::from(by_revision),
                u64::from(page.0[ORDER_AT]),
            ));
        }
        page.validate().map_err(|bad| self.corrupt(link.page, bad.field, 0, bad.found))?;
        if page.refers_to_memory() {
            return Err(self.corrupt(link.page, "in-memory flag of a cell", 0, 1));
        }
        if page.id() != link.page {
            return Err(self.corrupt(link.page, "page number", link.page, page.id()));
        }
        Ok(())
    }

    fn verify_kind(
        &self,
        id: u64,
        page: PageView<'_>,
        tree: u8,
        level: Option<u8>,
    ) -> Result<(), StoreError> {
        if page.tree() != tree {
            return Err(self.corrupt(id, "tree", u64::from(tree), u64::from(page.tree())));
        }
        match level {
            Some(level) if page.level() != level => {
                Err(self.corrupt(id, "level", u64::from(level), u64::from(page.level())))
            }
            _ => Ok(()),
        }
    }
}
