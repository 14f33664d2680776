//! The read path of clean pages and large values: from the cache, or else from the file as the reader's mode allows.

use std::io;
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use super::cache::{Key, Origin};
use super::os_cache::Attempt;
use super::source::Source;
use super::space::InUse;
use super::window::Window;
use crate::error::{Miss, PageHint, PendingRead, StoreError};
use crate::page::extent::{Extent, LargeRef};
use crate::page::value::Value;
use crate::page::{Link, PAGE, PageView};
use crate::tree_id::TreeId;

/// A generation keeps up to this many pages: roots, and branches from [`TOP_LEVEL_MIN`] up.
const TOP_PAGES: usize = 251;
const TOP_LEVEL_MIN: u8 = 2;

/// What a reader does about bytes that are not cached.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum ReadMode {
    /// Waits for the disk.
    #[default]
    Blocking,
    /// Fails with NotCached instead of waiting.
    NonBlocking,
    /// Waits, reads ahead, and caches at the lowest priority.
    Scan,
    /// Like `Scan`, but instead of waiting it starts the read and fails with NotCached.
    Lookahead,
    /// Like `Scan`, but caches only branches: for a pass that needs each leaf once.
    SinglePass,
}

impl ReadMode {
    #[inline]
    fn is_scan(self) -> bool {
        !matches!(self, ReadMode::Blocking | ReadMode::NonBlocking)
    }
}

/// The pages of one checkpoint, pinned by every root published before the next. Such a root refers to no other pages
/// in the file.
#[derive(Debug)]
pub(crate) struct Generation {
    pub(crate) in_use: InUse,
    source: Arc<Source>,
    /// The tops of the trees, with page number and checksum. Every descent passes them, so readers borrow them from
    /// here, and do not contend for their locks and reference counts. The first page to claim a slot keeps it.
    top: Box<[OnceLock<(u64, u32, Bytes)>]>,
}

impl Generation {
    pub(crate) fn new(source: &Arc<Source>, in_use: InUse) -> Arc<Generation> {
        let top = (0..TOP_PAGES).map(|_| OnceLock::new()).collect();
        Arc::new(Generation { in_use, source: source.clone(), top })
    }
}

/// A tree page read from the file.
#[derive(Debug, Clone)]
pub(crate) enum CleanPage<'a> {
    Borrowed(&'a [u8]),
    Cached(Bytes),
}

/// The unit of reading, verifying and caching.
#[derive(Debug, Clone, Copy)]
enum Item {
    Page(Link),
    Large(LargeRef),
}

impl Item {
    /// The page that errors name.
    fn page(&self) -> u64 {
        match self {
            Item::Page(link) => link.page,
            Item::Large(large) => large.extent.page,
        }
    }

    /// The key or value, if its extent is scattered.
    fn scattered(&self) -> Option<&LargeRef> {
        match self {
            Item::Large(large) if large.extent.is_scattered() => Some(large),
            _ => None,
        }
    }

    /// Its offset in the file and its length, in bytes. A scattered extent counts as a run that ends where it does.
    fn span(&self) -> (u64, usize) {
        match self {
            Item::Page(link) => (link.offset(), link.bytes().len()),
            Item::Large(large) => {
                let Extent { page, pages, .. } = large.extent;
                let first =
                    if large.extent.is_scattered() { (page + 1).saturating_sub(pages.into()) } else { page };
                (first * PAGE as u64 + u64::from(large.at), large.stored as usize)
            }
        }
    }

    /// The pages that hold it.
    fn pages(&self) -> Range<u64> {
        let (offset, len) = self.span();
        offset / PAGE as u64..(offset + len as u64).div_ceil(PAGE as u64)
    }

    /// The offset and the length of those pages, in bytes.
    fn blocks(&self) -> (u64, usize) {
        let pages = self.pages();
        (pages.start * PAGE as u64, (pages.end - pages.start) as usize * PAGE)
    }

    /// Copies it out of its blocks.
    fn extract(&self, blocks: &[u8]) -> io::Result<Vec<u8>> {
        let (offset, len) = self.span();
        let start = (offset % PAGE as u64) as usize;
        Ok(blocks.get(start..start + len).ok_or(io::ErrorKind::UnexpectedEof)?.to_vec())
    }

    fn read(&self, source: &Source, direct: bool) -> io::Result<Vec<u8>> {
        if direct {
            let (offset, len) = self.blocks();
            return self.extract(&trilith_disk::timed_read(|| source.file.read_direct_at(offset, len))?);
        }
        let (offset, len) = self.span();
        let mut bytes = vec![0; len];
        trilith_disk::timed_read(|| source.file.read_exact_at(&mut bytes, offset))?;
        Ok(bytes)
    }

    /// Verifies the result of a read.
    fn verify(&self, source: &Source, read: io::Result<Vec<u8>>) -> Result<Bytes, StoreError> {
        let bytes = read.map_err(|error| source.read_error(self.page(), error))?;
        match self {
            Item::Page(link) => source.verify_page(link, bytes).map(Bytes::from),
            Item::Large(large) => source.verify_large(large, &bytes).map(|()| bytes.into()),
        }
    }

    /// Reads and verifies a key or value in a scattered extent, which takes several reads.
    fn read_scattered(large: &LargeRef, source: &Source) -> Result<Bytes, StoreError> {
        let stored = source.read_part(large.extent, large.part())?;
        source.os_cache.count_transit(stored.len() + PAGE);
        source.verify_large(large, &stored).map(|()| stored.into())
    }

    fn cache(&self, source: &Source, bytes: Bytes, origin: Origin) {
        match self {
            Item::Page(link) => source.cache.insert(Key::node(link), link.check, bytes, origin),
            Item::Large(large) => source.cache.insert(Key::value(large), large.stored_crc, bytes, origin),
        }
    }
}

/// One reader's access to the clean pages of one tree.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Access<'a> {
    pub(crate) source: &'a Source,
    pub(crate) tree: TreeId,
    pub(crate) mode: ReadMode,
    /// The generation of the reader's root. A reader without one always waits for the disk.
    pub(crate) generation: Option<&'a Arc<Generation>>,
}

impl<'a> Access<'a> {
    /// Reads a page, and checks it against its link, tree and level. `level` is None for a root.
    ///
    /// `fits` checks the page's key bounds. It is called on each read until it has returned true once.
    #[inline]
    pub(crate) fn page(
        &self,
        link: &Link,
        level: Option<u8>,
        fits: impl FnOnce(CleanPage<'a>) -> Result<bool, StoreError>,
    ) -> Result<CleanPage<'a>, StoreError> {
        let source = self.source;
        let key = Key::node(link);
        #[cfg(test)]
        source.pages_read.fetch_add(1, std::sync::atomic::Ordering::Relaxed);

        let generation = self.generation.filter(|_| level.is_none_or(|level| level >= TOP_LEVEL_MIN));
        let slot = generation.map(|generation| &generation.top[link.page as usize % TOP_PAGES]);
        if let Some((page, check, bytes)) = slot.and_then(OnceLock::get)
            && (*page, *check) == (link.page, link.check)
        {
            source.verify_kind(link.page, PageView(bytes), self.tree as u8, level)?;
            return Ok(CleanPage::Borrowed(bytes));
        }

        // Branches are few, and scans return to them, too.
        let is_branch = level != Some(0);
        let (bytes, in_bounds) = match source.cache.get(key, link.check, is_branch || !self.mode.is_scan()) {
            Some(hit) => hit,
            None => (self.load(Item::Page(*link), is_branch)?, false),
        };
        source.verify_kind(link.page, PageView(&bytes), self.tree as u8, level)?;

        if !in_bounds {
            if !fits(CleanPage::Cached(bytes.clone()))? {
                return Ok(CleanPage::Cached(bytes));
            }
            source.cache.set_in_bounds(key);
        }

        if let Some(slot) = slot {
            slot.get_or_init(|| (link.page, link.check, bytes.clone()));
        }
        Ok(CleanPage::Cached(bytes))
    }

    /// Reads a large key or value.
    pub(crate) fn large(&self, large: &LargeRef) -> Result<Value<'a>, StoreError> {
        self.decode(large, self.stored(large)?)
    }

    /// Like [`Access::large`], but a scan also reads the following values into `window`.
    pub(crate) fn large_in_run(
        &self,
        large: &LargeRef,
        window: &mut Window,
    ) -> Result<Value<'a>, StoreError> {
        self.decode(large, self.stored_in_run(large, window)?)
    }

    /// Like [`Access::large_in_run`], for a list. A scan keeps the value decompressed, if there is room.
    pub(crate) fn large_in_list(
        &self,
        large: &LargeRef,
        window: &mut Window,
    ) -> Result<Value<'a>, StoreError> {
        let (cache, key, len) = (&self.source.cache, Key::decompressed(large), large.len as usize);
        if !large.is_compressed() || !self.mode.is_scan() {
            return self.large_in_run(large, window);
        }
        if let Some((bytes, _)) =
            cache.get(key, large.stored_crc, false).filter(|(bytes, _)| bytes.len() == len)
        {
            return Ok(Value::Shared(bytes));
        }

        match self.large_in_run(large, window)? {
            Value::Owned(bytes) if cache.has_room_for_decompressed(len) => {
                let bytes = Bytes::from(bytes);
                cache.insert(key, large.stored_crc, bytes.clone(), Origin::Decompressed);
                Ok(Value::Shared(bytes))
            }
            value => Ok(value),
        }
    }

    /// Like [`Access::large_in_run`], without decompressing.
    pub(crate) fn stored_in_run(&self, large: &LargeRef, window: &mut Window) -> Result<Bytes, StoreError> {
        if self.prefers_window(large)
            && let Some(stored) = window.read(&self.source.os_cache, large)
        {
            self.source.verify_large(large, &stored)?;
            return Ok(stored);
        }
        self.stored(large)
    }

    /// Whether this reader takes a value from the operating system's cache, together with its neighbours.
    fn prefers_window(&self, large: &LargeRef) -> bool {
        if !self.mode.is_scan() || large.extent.is_scattered() {
            return false;
        }
        // The pages of a file that does not fit are soon dropped. That suffices only for a reader that has just
        // requested them, and will not return to them.
        self.source.fits_os_cache()
            || self.mode == ReadMode::SinglePass && !self.source.cache.contains(Key::value(large))
    }

    /// Decompresses the stored bytes of a large key or value, if they are compressed.
    pub(crate) fn decode(&self, large: &LargeRef, stored: Bytes) -> Result<Value<'a>, StoreError> {
        if large.is_compressed() { self.source.decompress(large, &stored) } else { Ok(Value::Shared(stored)) }
    }

    /// Reads a large key or value as the file and the cache hold it: compressed or not.
    pub(crate) fn stored(&self, large: &LargeRef) -> Result<Bytes, StoreError> {
        match self.source.cache.get(Key::value(large), large.stored_crc, !self.mode.is_scan()) {
            Some((bytes, _)) if bytes.len() == large.stored as usize => Ok(bytes),
            _ => self.load(Item::Large(*large), false),
        }
    }

    #[cold]
    fn load(&self, item: Item, is_branch: bool) -> Result<Bytes, StoreError> {
        let source = self.source;
        let bytes = match item.scattered() {
            Some(large) => self.load_scattered(large)?,
            None => self.load_contiguous(item)?,
        };
        if !self.mode.is_scan() {
            item.cache(source, bytes.clone(), Origin::Demand);
            return Ok(bytes);
        }

        source.os_cache.count_transit(item.blocks().1);
        // Reading a value from the operating system's cache again costs less than a second copy of a whole list.
        // With a dictionary, that copy is so small that the system call costs more. The index's large keys are
        // kept like its leaves, since counts and sorts pass many that they do not return.
        let is_cheap = matches!(item, Item::Large(large) if large.dictionary == 0)
            && self.tree != TreeId::Index
            && source.fits_os_cache();
        if is_branch || !(is_cheap || self.mode == ReadMode::SinglePass) {
            item.cache(source, bytes.clone(), Origin::Scan);
        }
        Ok(bytes)
    }

    fn load_contiguous(&self, item: Item) -> Result<Bytes, StoreError> {
        let source = self.source;
        match &item {
            Item::Page(link) => source.check_in_file(link.page, link.bytes().end)?,
            Item::Large(large) => source.check_in_file(item.page(), large.part().end)?,
        }

        let read = self.read_without_waiting(item)?.map_or_else(|| self.read(item), Ok);
        item.verify(source, read)
    }

    fn load_scattered(&self, large: &LargeRef) -> Result<Bytes, StoreError> {
        let may_miss = self.mode == ReadMode::NonBlocking && self.source.file.fd().is_some();
        let Some(generation) = self.generation.filter(|_| may_miss) else {
            return Item::read_scattered(large, self.source);
        };

        let item = Item::Large(*large);
        let generation = generation.clone();
        Err(Pending { generation, tree: self.tree, item, direct: false, origin: Origin::Miss }.into_error())
    }

    fn read(&self, item: Item) -> io::Result<Vec<u8>> {
        let os_cache = &self.source.os_cache;
        if self.mode.is_scan() {
            return item.read(self.source, false);
        }
        // The writer skips `prepare_write` on a warm store, so its own reads must notice when that ends.
        if !os_cache.is_cold()
            && self.source.file.fd().is_some()
            && os_cache.try_read(&mut [0], item.span().0) != Attempt::Done
        {
            os_cache.mark_cold();
        }
        item.read(self.source, os_cache.is_bypassed())
    }

    /// Reads from the operating system's cache. None if this reader waits for the disk. Errors: NotCached.
    fn read_without_waiting(&self, item: Item) -> Result<Option<Vec<u8>>, StoreError> {
        let (os_cache, is_lookahead) = (&self.source.os_cache, self.mode == ReadMode::Lookahead);
        let may_miss =
            (is_lookahead || self.mode == ReadMode::NonBlocking) && self.source.file.fd().is_some();
        let Some(generation) = self.generation.filter(|_| may_miss) else { return Ok(None) };

        let direct = !is_lookahead && os_cache.wants_direct();
        if !direct {
            let (offset, len) = item.span();
            let mut bytes = vec![0; len];
            match os_cache.try_read(&mut bytes, offset) {
                Attempt::Done => return Ok(Some(bytes)),
                Attempt::Unknown if is_lookahead => return Ok(None),
                Attempt::WouldBlock if is_lookahead => os_cache.read_ahead(item.pages()),
                Attempt::Unknown | Attempt::WouldBlock => os_cache.mark_cold(),
            }
        }

        let origin = if is_lookahead { Origin::Scan } else { Origin::Miss };
        Err(Pending { generation: generation.clone(), tree: self.tree, item, direct, origin }.into_error())
    }

    /// Whether this reader gains from reading ahead, which fills the operating system's cache.
    #[inline]
    pub(crate) fn reads_ahead(&self) -> bool {
        let os_cache = &self.source.os_cache;
        self.mode.is_scan()
            || self.mode == ReadMode::Blocking && os_cache.is_cold() && !os_cache.is_bypassed()
    }

    pub(crate) fn is_cached(&self, link: &Link) -> bool {
        self.source.cache.contains(Key::node(link))
    }

    /// Starts reading the tree pages that are not cached. Adjacent pages become one read.
    pub(crate) fn read_pages_ahead(&self, links: impl Iterator<Item = Link>) {
        let mut run = 0..0;
        for link in links.filter(|link| !self.is_cached(link)) {
            let pages = link.extent().range();
            if (run.start..=run.end).contains(&pages.start) {
                run.end = run.end.max(pages.end);
            } else {
                self.source.os_cache.read_ahead(std::mem::replace(&mut run, pages));
            }
        }
        self.source.os_cache.read_ahead(run);
    }

    /// Unless the value is cached, starts reading its extent from the value on, and `more_pages` after the extent.
    pub(crate) fn read_extent_ahead(&self, large: &LargeRef, more_pages: u64) {
        if !large.extent.is_scattered() && !self.source.cache.contains(Key::value(large)) {
            let first = Item::Large(*large).pages().start;
            self.source.os_cache.read_ahead(first..large.extent.range().end + more_pages);
        }
    }
}

/// The read behind a [`Miss`].
struct Pending {
    /// Keeps checkpoints from overwriting or truncating the item.
    generation: Arc<Generation>,
    tree: TreeId,
    item: Item,
    direct: bool,
    origin: Origin,
}

impl Pending {
    fn into_error(self) -> StoreError {
        let (offset, len) = self.item.blocks();
        let is_scattered = self.item.scattered().is_some();
        let miss = Miss { offset, len, is_scattered, hint: PageHint::Leaf, pending: Box::new(self) };
        StoreError::NotCached(Box::new(miss))
    }

    fn finish(&self, read: io::Result<Vec<u8>>, hint: PageHint) -> Result<(), StoreError> {
        let source = &self.generation.source;
        if self.direct && read.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::InvalidInput) {
            // The retry reads without O_DIRECT.
            source.os_cache.reject_direct();
            return Ok(());
        }

        self.accept(self.item.verify(source, read), hint)
    }

    /// Caches the item, or records its damage.
    fn accept(&self, verified: Result<Bytes, StoreError>, hint: PageHint) -> Result<(), StoreError> {
        let source = &self.generation.source;
        let bytes = verified.inspect_err(|error| source.damage_log().record(self.tree, error, hint))?;
        self.item.cache(source, bytes, self.origin);
        if self.origin == Origin::Scan {
            source.os_cache.count_transit(self.item.blocks().1);
        }
        Ok(())
    }
}

impl PendingRead for Pending {
    fn fd(&self) -> BorrowedFd<'_> {
        self.generation.source.os_cache.fd(self.direct).expect("only a file with a descriptor has misses")
    }

    fn complete(&self, read: io::Result<&[u8]>, hint: PageHint) -> Result<(), StoreError> {
        self.finish(read.and_then(|blocks| self.item.extract(blocks)), hint)
    }

    fn read(&self, hint: PageHint) -> Result<(), StoreError> {
        let source = &self.generation.source;
        match self.item.scattered() {
            Some(large) => self.accept(Item::read_scattered(large, source), hint),
            None => self.finish(self.item.read(source, self.direct), hint),
        }
    }
}
