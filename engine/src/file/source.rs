//! The store's file with its caches: the checks that every read must pass, and the writes of checkpoints.
//!
//! No byte of a page or extent is used before it matches the checksum in the reference to it. An error names file,
//! page and field. `access.rs` has the read path.
//!
//! The checkpoint decides where to write, and must only choose free pages.

mod allocation;
mod scattered;

use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};

use arc_swap::ArcSwap;
use bytes::Bytes;
use rustix::io::Errno;
use trilith_disk::{AlignedBuf, Disk, File};

use self::allocation::Allocation;
use super::cache::{Cache, Key, Origin};
use super::damage::DamageLog;
use super::memory::Memory;
use super::os_cache::OsCache;
use crate::error::StoreError;
use crate::file::writers::Stamp;
use crate::options::Options;
use crate::page::dictionary::{DICTIONARIES_MAX, Dictionary};
use crate::page::extent::{Extent, LargeRef, stored_checksum};
use crate::page::order::Order;
use crate::page::value::Value;
use crate::page::{Link, ORDER_AT, PAGE, PageView, encoded};

/// A job may load this much for the writer however small the cache is, so that it makes progress.
const PRELOAD_BYTES_MIN: usize = 256 << 10;

/// One read may use the cache's budget divided by this, in addition to that budget.
const SCRATCH_DIVISOR: usize = 32;

/// Whether a read failed for a reason that says nothing about the medium.
pub(crate) fn is_transient(error: &io::Error) -> bool {
    use io::ErrorKind::{Interrupted, InvalidInput, OutOfMemory, PermissionDenied, Unsupported, WouldBlock};
    matches!(
        error.kind(),
        Interrupted | InvalidInput | OutOfMemory | PermissionDenied | Unsupported | WouldBlock
    ) || matches!(Errno::from_io_error(error), Some(Errno::CANCELED | Errno::NOBUFS))
}

/// The file: readers get verified pages from it, the checkpoint writes to it.
#[derive(Debug)]
pub(crate) struct Source {
    path: PathBuf,
    pub(crate) disk: Arc<dyn Disk>,
    pub(super) file: Arc<dyn File>,
    /// The file's length.
    file_pages: AtomicU64,
    pub(crate) allocation: Allocation,
    /// The id with which this opening of the file stamps its leaves.
    writer: u32,
    pub(super) cache: Cache,
    pub(super) os_cache: OsCache,
    /// The first fatal error. The store refuses changes after it.
    stopped: OnceLock<String>,
    /// Whether the current batch holds half a change. The store refuses changes until it is rolled back.
    torn: AtomicBool,
    /// Whether large values are compressed when they are written.
    compress: bool,
    /// The dictionaries by number. Roots keep theirs alive, so a number keeps its meaning while any root can use it.
    dictionaries: ArcSwap<[Weak<Dictionary>; DICTIONARIES_MAX as usize + 1]>,
    memory: Memory,
    /// The files that this one has replaced. Each keeps its disk space and its memory until its last root ends.
    replaced: ArcSwap<Vec<Weak<Source>>>,
    damage_log: DamageLog,
    /// See [`Source::replace_meta_before_writing`].
    pending_meta: Mutex<Option<(u64, Vec<u8>)>>,
    /// The number of page reads.
    #[cfg(test)]
    pub(crate) pages_read: AtomicU64,
    /// The number of puts on each fast path: append and update.
    #[cfg(test)]
    pub(crate) fast_puts: [AtomicU64; 2],
}

impl Source {
    /// Starts with an empty cache. Errors: Io.
    pub(crate) fn new(options: &Options, file: Arc<dyn File>) -> Result<Source, StoreError> {
        let memory = Memory::default();
        // A simulation must be repeatable.
        let writer = match file.fd() {
            Some(_) => RandomState::new().hash_one(()) as u32,
            None => crc32c::crc32c(options.path.as_os_str().as_encoded_bytes()),
        };

        let source = Source {
            path: options.path.clone(),
            disk: options.disk.clone(),
            cache: Cache::new(options.cache_bytes, memory.clone()),
            os_cache: OsCache::new(file.clone(), options.os_cache_bytes),
            file,
            file_pages: AtomicU64::new(0),
            allocation: Allocation::default(),
            writer: writer.max(1),
            stopped: OnceLock::new(),
            torn: AtomicBool::new(false),
            compress: options.compress,
            dictionaries: ArcSwap::default(),
            memory,
            replaced: ArcSwap::default(),
            damage_log: DamageLog::default(),
            pending_meta: Mutex::default(),
            #[cfg(test)]
            pages_read: AtomicU64::new(0),
            #[cfg(test)]
            fast_puts: Default::default(),
        };

        let bytes = source.file.len().map_err(source.io("read the length"))?;
        source.set_file_pages(bytes / PAGE as u64);
        Ok(source)
    }

    fn set_file_pages(&self, pages: u64) {
        self.os_cache.resize(pages * PAGE as u64);
        self.file_pages.store(pages, Ordering::Release);
    }

    /// Keeps the file in memory.
    pub(crate) fn lock_in_memory(&self) -> io::Result<()> {
        self.os_cache.lock()
    }

    pub(crate) fn stamp(&self, checkpoint: u64) -> Stamp {
        Stamp::new(self.writer, checkpoint)
    }

    /// The stamp for an image of this revision. A store that is restored from it may get other changes at the later
    /// revisions, so the images of those must not have the same writer.
    pub(crate) fn image_stamp(&self, revision: i64) -> Stamp {
        Stamp::new(crc32c::crc32c_append(self.writer, &revision.to_le_bytes()).max(1), 0)
    }

    pub(crate) fn compresses(&self) -> bool {
        self.compress
    }

    /// Lets readers find a dictionary for as long as it lives. One thread at a time may call this.
    pub(crate) fn register_dictionary(&self, dictionary: &Arc<Dictionary>) {
        let mut all = (**self.dictionaries.load()).clone();
        all[usize::from(dictionary.number)] = Arc::downgrade(dictionary);
        self.dictionaries.store(Arc::new(all));
    }

    /// The dictionary with this number, if it is in memory. None has the number 0.
    pub(crate) fn dictionary(&self, number: u8) -> Option<Arc<Dictionary>> {
        self.dictionaries.load().get(usize::from(number)).and_then(Weak::upgrade)
    }

    /// A number that no dictionary in memory has.
    pub(crate) fn unused_dictionary_number(&self) -> Option<u8> {
        let all = self.dictionaries.load();
        (1..=DICTIONARIES_MAX).find(|number| all[usize::from(*number)].strong_count() == 0)
    }

    /// The memory counter for nodes and blobs.
    pub(crate) fn memory(&self) -> &Memory {
        &self.memory
    }

    pub(crate) fn set_cache_budget(&self, bytes: usize) {
        self.cache.set_budget(bytes);
    }

    pub(crate) fn shrink_cache(&self, bytes: usize) {
        if bytes < self.cache.budget() {
            self.cache.set_budget(bytes);
        }
    }

    pub(crate) fn cached_bytes(&self) -> usize {
        self.cache.bytes()
    }

    /// Records that this file takes the place of `old`.
    pub(crate) fn replace(&self, old: &Arc<Source>) {
        let mut replaced = Vec::clone(&old.replaced.load());
        replaced.retain(|file| file.strong_count() > 0);
        replaced.push(Arc::downgrade(old));
        self.replaced.store(Arc::new(replaced));
    }

    pub(crate) fn is_replaced_file_pinned(&self) -> bool {
        self.replaced.load().iter().any(|file| file.strong_count() > 0)
    }

    /// The memory of the caches and nodes of this file, and of the replaced files that old roots still hold.
    pub(crate) fn held_bytes(&self) -> usize {
        let bytes = |file: &Source| file.cached_bytes() + file.memory.bytes();
        let replaced = self.replaced.load();
        bytes(self) + replaced.iter().filter_map(Weak::upgrade).map(|file| bytes(&file)).sum::<usize>()
    }

    pub(crate) fn scratch_bytes(&self) -> usize {
        self.cache.budget() / SCRATCH_DIVISOR
    }

    /// How much a job may load for the writer, so that all of it is still cached when the writer needs it.
    pub(crate) fn preload_bytes(&self) -> usize {
        (self.cache.room_for_scans() / 2).max(PRELOAD_BYTES_MIN)
    }

    /// Whether reads are likely to go to the disk.
    #[inline]
    pub(crate) fn is_cold(&self) -> bool {
        self.os_cache.is_cold()
    }

    /// Whether written pages stay in the operating system's cache.
    pub(crate) fn fits_os_cache(&self) -> bool {
        self.file.fd().is_some() && !self.os_cache.is_bypassed()
    }

    /// Lets the cache yield to the dirty nodes of a batch.
    pub(crate) fn end_batch(&self, changes: usize) {
        self.cache.trim();
        self.os_cache.count_batch(changes);
    }

    /// Drops the written pages from the operating system's cache, if the file does not fit there.
    pub(crate) fn end_checkpoint(&self) {
        self.os_cache.release();
    }

    pub(crate) fn damage_log(&self) -> &DamageLog {
        &self.damage_log
    }

    pub(crate) fn file_pages(&self) -> u64 {
        self.file_pages.load(Ordering::Acquire)
    }

    /// Writes from the beginning of a page on. Errors: Io.
    pub(crate) fn write(&self, bytes: &[u8], page: u64) -> Result<(), StoreError> {
        self.write_pending_meta()?;
        self.os_cache.count_transit(bytes.len());
        self.file.write_all_at(bytes, page * PAGE as u64).map_err(self.io("write"))
    }

    /// Replaces the meta page of a rejected checkpoint before the next write. Its pages count as free, and a later
    /// opening might accept it after some were reused. Until that write, a salvage can still use it.
    pub(crate) fn replace_meta_before_writing(&self, slot: u64, bytes: Vec<u8>) {
        *self.pending_meta.lock().unwrap_or_else(PoisonError::into_inner) = Some((slot, bytes));
    }

    fn write_pending_meta(&self) -> Result<(), StoreError> {
        // The lock makes the writes of other threads wait for the sync.
        let mut pending = self.pending_meta.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((slot, bytes)) = &*pending {
            self.file.write_all_at(bytes, slot * PAGE as u64).map_err(self.io("write"))?;
            self.sync()?;
            *pending = None;
        }
        Ok(())
    }

    /// Writes bytes again that the file shows already, see [`File::rewrite`]. Errors: Io.
    pub(crate) fn rewrite(&self, bytes: &[u8], page: u64) -> Result<(), StoreError> {
        self.file.rewrite(bytes, page * PAGE as u64).map_err(self.io("write"))
    }

    /// Caches a page that a checkpoint writes. It counts as verified.
    pub(crate) fn cache_page(&self, link: &Link, bytes: &[u8]) {
        let key = Key::node(link);
        self.cache.insert(key, link.check, Bytes::copy_from_slice(bytes), Origin::Demand);
        self.cache.set_in_bounds(key);
    }

    /// Caches a large key or value out of an extent that a checkpoint writes.
    pub(crate) fn cache_large(&self, large: &LargeRef, extent: &[u8]) {
        // A damaged reference of the same page may name the extent, too.
        let stored = extent.get(large.part());
        if let Some(stored) = stored.filter(|stored| self.verify_large(large, stored).is_ok()) {
            self.cache.insert(
                Key::value(large),
                large.stored_crc,
                Bytes::copy_from_slice(stored),
                Origin::Demand,
            );
        }
    }

    /// Removes the content of an extent from the cache.
    pub(crate) fn invalidate(&self, extent: Extent) {
        self.cache.invalidate(extent);
    }

    /// Tells the cache that a dirty node has replaced a page.
    pub(crate) fn discard(&self, link: &Link) {
        self.cache.discard(Key::node(link));
    }

    /// Makes the writes durable. Errors: Io; what is on the disk is unknown then, so the store is stopped.
    pub(crate) fn sync(&self) -> Result<(), StoreError> {
        self.file.sync_data().map_err(self.io("sync")).inspect_err(|error| self.stop(error))
    }

    /// Takes the owner and the mode of another file, as far as this process may.
    pub(crate) fn copy_permissions_of(&self, other: &Source) {
        let real = |source: &Source| source.file.fd()?.try_clone_to_owned().ok().map(std::fs::File::from);
        if let Some(file) = real(self)
            && let Some(Ok(model)) = real(other).map(|other| other.metadata())
        {
            let _ = fchown(&file, Some(model.uid()), Some(model.gid()));
            let _ = file.set_permissions(model.permissions());
        }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn io(&self, action: &'static str) -> impl FnOnce(io::Error) -> StoreError {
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

    /// Keeps a half-written change from being published. If damage interrupted it, a rollback lifts the stop.
    pub(crate) fn stop_batch(&self, error: &StoreError) {
        match error.damaged_page() {
            Some(_) => self.torn.store(true, Ordering::Relaxed),
            None => self.stop(error),
        }
    }

    /// Accepts changes again after a rollback.
    pub(crate) fn resume_batch(&self) {
        self.torn.store(false, Ordering::Relaxed);
    }

    /// An error if the store or the current batch has stopped.
    pub(crate) fn check_running(&self) -> Result<(), StoreError> {
        if self.torn.load(Ordering::Relaxed) {
            let reason = "a change is incomplete, because the file is corrupt".to_owned();
            return Err(StoreError::Stopped { path: self.path.clone(), reason });
        }
        self.check_not_stopped()
    }

    /// An error if the store has stopped until it is opened again.
    pub(crate) fn check_not_stopped(&self) -> Result<(), StoreError> {
        match self.stopped.get() {
            None => Ok(()),
            Some(reason) => Err(StoreError::Stopped { path: self.path.clone(), reason: reason.clone() }),
        }
    }

    /// The error for a failed read: Unreadable, or Io if the cause is transient.
    pub(super) fn read_error(&self, page: u64, source: io::Error) -> StoreError {
        match is_transient(&source) {
            true => self.io("read")(source),
            false => StoreError::Unreadable { path: self.path.clone(), page, source },
        }
    }

    /// Reads and verifies a page from the medium, bypassing all caches.
    pub(crate) fn page_on_disk(&self, link: &Link, tree: u8, level: Option<u8>) -> Result<Bytes, StoreError> {
        let blocks = self.read_medium(link.page, link.extent().bytes() as usize)?;
        self.verify_node(link, blocks[link.bytes()].to_vec(), tree, level)
    }

    /// Like [`Source::verify_page`], and also checks the tree and the level.
    pub(crate) fn verify_node(
        &self,
        link: &Link,
        stored: Vec<u8>,
        tree: u8,
        level: Option<u8>,
    ) -> Result<Bytes, StoreError> {
        let bytes = self.verify_page(link, stored)?;
        self.verify_kind(link.page, PageView(&bytes), tree, level)?;
        Ok(bytes.into())
    }

    /// The bytes behind a link as the file stores them, not verified. Errors: those of [`Source::read`].
    pub(crate) fn read_stored(&self, link: &Link) -> Result<Vec<u8>, StoreError> {
        Ok(self.read(link.page, link.bytes().end)?.split_off(link.bytes().start))
    }

    /// Prefetches a part of a cached page into the CPU cache.
    #[inline]
    pub(crate) fn prefetch(&self, link: &Link, part: std::ops::Range<usize>) {
        self.cache.prefetch(Key::node(link), part);
    }

    /// Checks the stored bytes of a large key or value.
    pub(crate) fn verify_large(&self, large: &LargeRef, stored: &[u8]) -> Result<(), StoreError> {
        let check = |expected: u32, found: u32| match found == expected {
            true => Ok(()),
            false => Err(self.corrupt(large.extent.page, "extent checksum", expected.into(), found.into())),
        };

        let crc = crc32c::crc32c(stored);
        if !large.is_compressed() {
            check(large.crc, crc)?;
        }
        // Older formats have only the CRC-32C.
        if large.stored_crc == crc {
            return Ok(());
        }
        check(large.stored_crc, stored_checksum(stored, crc))
    }

    /// Decompresses stored bytes that are verified. So is the dictionary, and a reader needs no second checksum.
    pub(crate) fn decompress(&self, large: &LargeRef, stored: &[u8]) -> Result<Value<'static>, StoreError> {
        let dictionary = self.dictionary_of(large)?;
        let value = crate::page::compress::decompress(stored, large.len as usize, dictionary.as_deref());
        value
            .map(Value::Owned)
            .ok_or_else(|| self.corrupt(large.extent.page, "compressed value", large.len.into(), 0))
    }

    /// The dictionary of a value, if it has one. Errors: Corrupt if that is lost.
    pub(crate) fn dictionary_of(&self, large: &LargeRef) -> Result<Option<Arc<Dictionary>>, StoreError> {
        let lost = || self.corrupt(large.extent.page, "dictionary of a value", large.dictionary.into(), 0);
        (large.dictionary != 0).then(|| self.dictionary(large.dictionary).ok_or_else(lost)).transpose()
    }

    /// Checks the result of a decompression, if there was one. `crc` computes its checksum.
    pub(crate) fn verify_decompressed(
        &self,
        large: &LargeRef,
        crc: impl FnOnce() -> u32,
    ) -> Result<(), StoreError> {
        let found = if large.is_compressed() { crc() } else { large.crc };
        if found != large.crc {
            let field = "checksum of a compressed value";
            return Err(self.corrupt(large.extent.page, field, large.crc.into(), found.into()));
        }
        Ok(())
    }

    /// Bytes from the beginning of a page on, not verified. Errors: Io, Unreadable; Corrupt when the file is shorter.
    pub(crate) fn read(&self, page: u64, len: usize) -> Result<Vec<u8>, StoreError> {
        self.check_in_file(page, len)?;
        let mut bytes = vec![0; len];
        self.file
            .read_exact_at(&mut bytes, page * PAGE as u64)
            .map_err(|error| self.read_error(page, error))?;
        Ok(bytes)
    }

    /// Reads whole pages from the medium, bypassing the page cache. Does not verify them.
    pub(crate) fn read_medium(&self, page: u64, len: usize) -> Result<AlignedBuf, StoreError> {
        self.check_in_file(page, len)?;
        self.file.read_direct_at(page * PAGE as u64, len).map_err(|error| self.read_error(page, error))
    }

    pub(super) fn check_in_file(&self, page: u64, len: usize) -> Result<(), StoreError> {
        let end = page.saturating_add(len.div_ceil(PAGE) as u64);
        if end > self.file_pages() {
            return Err(self.corrupt(page, "position in the file", self.file_pages(), end));
        }
        Ok(())
    }

    /// Checks the stored bytes of a child, and returns its page.
    pub(crate) fn verify_page(&self, link: &Link, stored: Vec<u8>) -> Result<Vec<u8>, StoreError> {
        let found = crc32c::crc32c(&stored);
        if found != link.check {
            return Err(self.corrupt(link.page, "checksum", u64::from(link.check), u64::from(found)));
        }

        let decoded = if link.is_encoded() { encoded::decode(&stored, link.page) } else { Some(stored) };
        let bytes = decoded.ok_or_else(|| self.corrupt(link.page, "validity of an encoded leaf", 1, 0))?;
        self.verify_structure(link, PageView(&bytes))?;
        Ok(bytes)
    }

    fn verify_structure(&self, link: &Link, page: PageView<'_>) -> Result<(), StoreError> {
        let by_revision = Order::of_number(page.tree()) == Order::KeyThenRevision;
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

    #[inline]
    pub(super) fn verify_kind(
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
