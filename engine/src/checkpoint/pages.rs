//! Writes dirty nodes to free pages, bottom up, for a checkpoint or the spill of a fork.
//!
//! It syncs every few MiB. One large sync would fill the disk's queue and delay the syncs of the log, which clients
//! wait for.

use std::mem::take;
use std::sync::Arc;

use super::parallel::Workers;
use crate::error::StoreError;
use crate::file::source::Source;
use crate::file::space::{REGION_PAGES, REGIONS_MAX, RESERVED_PAGES, Space};
use crate::page::compress::{Compressed, Compressor};
use crate::page::dictionary::Dictionary;
use crate::page::encoded::EncodedLeaf;
use crate::page::extent::{Extent, runs};
use crate::page::{Link, Location, PAGE, PageMut, page_list};
use crate::tree::edit::overflow::SMALL_EXTENT_PAGES;
use crate::tree::leaf_run::{PageSink, write_leaves};
use crate::tree::node::Node;
use crate::tree::pack::Packer;
use crate::tree::search::TreeRoot;
use crate::tree::sums;
use crate::tree_id::TreeId;

/// Writes to adjacent pages are combined up to this size.
pub(crate) const WRITE_BYTES: usize = 1 << 20;
/// From this length on, a write of its own costs less than the copy that would combine it with others.
const UNBUFFERED_BYTES_MIN: usize = 128 << 10;
/// A checkpoint syncs after at most this many bytes, which take a disk a few milliseconds.
pub(crate) const SYNC_BYTES_MAX: usize = if cfg!(test) { 16 * PAGE } else { 4 << 20 };
/// It begins with shorter steps, which delay the log less. They grow to what it has written divided by
/// [`SYNC_STEP_DIVISOR`], so that a disk with slow syncs keeps up.
const SYNC_BYTES_MIN: usize = SYNC_BYTES_MAX / 4;
const SYNC_STEP_DIVISOR: usize = 8;

/// Clears the locations that an abandoned checkpoint has recorded in these trees.
pub(crate) fn clear_locations(trees: &[TreeRoot], abandoned: u64) {
    for root in trees {
        if let TreeRoot::Memory(node) = root {
            clear_subtree(node, abandoned);
        }
    }
}

fn clear_subtree(node: &Node, abandoned: u64) {
    node.written_at.clear(abandoned);
    for blob in node.blobs() {
        blob.written_at.clear(abandoned);
    }
    for location in (0..node.page().count()).filter_map(|i| node.child_in_memory(i)) {
        clear_subtree(node.child_at(location), abandoned);
    }
}

/// Allocates pages, and buffers the writes to them.
pub(crate) struct PageWriter<'o> {
    source: &'o Source,
    space: &'o mut Space,
    checkpoint: u64,
    /// Bytes not written yet, for the pages from `buffer_page` on.
    buffer: Vec<u8>,
    buffer_page: u64,
    /// Bytes written before and since the last sync.
    synced: usize,
    unsynced: usize,
    /// The extents allocated since the caller last cleared the list.
    pub(super) allocated: Vec<Extent>,
    packer: Packer,
    pub(super) compressor: Compressor,
    /// The dictionary for the values of the history.
    pub(crate) dictionary: Option<Arc<Dictionary>>,
    /// The page at which shrinking wants the file to end.
    pub(super) target_end: u64,
    /// The most threads that compress for this one.
    pub(super) threads: usize,
    /// The values of the history that a dictionary may make smaller.
    pub(super) compressed: Compressed,
    /// Whether leaves of the index go to the cache.
    caches_index: bool,
}

impl<'o> PageWriter<'o> {
    pub(crate) fn new(source: &'o Source, space: &'o mut Space, checkpoint: u64, caches_index: bool) -> Self {
        PageWriter {
            source,
            space,
            checkpoint,
            buffer: Vec::new(),
            buffer_page: 0,
            synced: 0,
            unsynced: 0,
            allocated: Vec::new(),
            packer: Packer::default(),
            compressor: Compressor::new(source.compresses()),
            dictionary: None,
            target_end: u64::MAX,
            threads: 0,
            compressed: Compressed::default(),
            caches_index,
        }
    }

    /// Writes the dirty nodes of a tree. Returns the link to its root.
    pub(crate) fn root(&mut self, root: &TreeRoot) -> Result<Option<Link>, StoreError> {
        Ok(match root {
            TreeRoot::Empty => None,
            TreeRoot::Disk(link) => Some(*link),
            TreeRoot::Memory(node) => {
                let is_history = node.page().tree() == TreeId::Key as u8;
                self.compressor.set_dictionary(self.dictionary.clone().filter(|_| is_history));
                self.compressor.begin_tree();
                Some(std::thread::scope(|scope| {
                    let threads = if is_history { self.threads } else { 0 };
                    let mut workers = Workers::start(scope, node, &self.compressor, threads);
                    match node.page().is_leaf() {
                        true => self.leaves(&[(node, true)], &mut workers).map(|links| links[0]),
                        false => self.branch(node, true, &mut workers),
                    }
                })?)
            }
        })
    }

    /// Writes an overflow extent. Contiguous pages take one read, so it is scattered only if the file would otherwise
    /// have to be longer than shrinking or the disk allows.
    fn overflow_extent(&mut self, bytes: &[u8]) -> Result<Extent, StoreError> {
        let pages = bytes.len().div_ceil(PAGE) as u32;
        let mut end = self.target_end;
        if self.source.allocation.is_tight() {
            end = end.min(self.source.allocated_pages());
        }

        let lacks_run = end < u64::MAX && self.space.lowest_run(pages.into()).is_none_or(|run| run.end > end);
        if lacks_run && self.space.has_free_pages(page_list::pages_for(bytes.len()).into(), end) {
            return self.scattered_extent(bytes);
        }

        match self.allocate(pages.into()) {
            Ok(page) => self.append(page, bytes).map(|()| Extent::run(page, pages)),
            Err(error) if error.is_no_space() => self.scattered_extent(bytes),
            Err(error) => Err(error),
        }
    }

    /// Writes bytes and their page list to the lowest free pages.
    fn scattered_extent(&mut self, bytes: &[u8]) -> Result<Extent, StoreError> {
        let count = page_list::pages_for(bytes.len());
        let pages = (0..count).map(|_| self.take_pages(1)).collect::<Result<Vec<u64>, _>>()?;
        let (list, tag) = page_list::encode(&pages);
        let extent = Extent { page: pages[pages.len() - 1], pages: count, list_tag: Some(tag) };
        self.allocated.push(extent);

        let mut whole = Vec::with_capacity(extent.bytes() as usize);
        whole.extend_from_slice(bytes);
        whole.resize(extent.content_bytes(), 0);
        whole.extend_from_slice(&list);

        let mut rest = &whole[..];
        for run in runs(&pages) {
            let part = rest.split_off(..run.bytes() as usize).expect("the runs have the extent's length");
            self.append(run.page, part)?;
        }
        Ok(extent)
    }

    /// Writes bytes to the lowest run of free pages that `fits` accepts.
    pub(super) fn run_where(
        &mut self,
        bytes: &[u8],
        fits: impl Fn(Extent) -> bool,
    ) -> Result<Extent, StoreError> {
        let pages = bytes.len().div_ceil(PAGE) as u32;
        let mut skipped = Vec::new();
        while let Some(run) = self.space.lowest_run(pages.into()).map(|run| Extent::run(run.start, pages))
            && !fits(run)
        {
            self.space.allocate(pages.into());
            skipped.push(run);
        }

        let allocated = self.allocate(pages.into());
        for run in skipped {
            self.space.free(run).expect("the run was just allocated");
        }

        let page = allocated?;
        self.append(page, bytes).map(|()| Extent::run(page, pages))
    }

    /// Writes a branch after its children. Returns the link for its parent. `is_last`: no node follows on its level.
    fn branch(&mut self, node: &Node, is_last: bool, workers: &mut Workers) -> Result<Link, StoreError> {
        let mut bytes = *node.bytes();
        let mut page = PageMut(&mut bytes);
        self.write_large(node, &mut page, is_last, workers)?;

        let count = node.page().count();
        let dirty = || (0..count).filter_map(|i| Some((i, &**node.child_at(node.child_in_memory(i)?))));
        let children = dirty().map(|(i, child)| (child, is_last && i + 1 == count));
        let links = match node.page().level() {
            1 => self.leaves(&children.collect::<Vec<_>>(), workers)?,
            _ => children
                .map(|(child, is_last)| self.branch(child, is_last, workers))
                .collect::<Result<_, _>>()?,
        };
        for ((i, _), link) in dirty().zip(links) {
            page.set_child(i, Location::Disk(link));
        }

        let sums = sums::for_link(self.source, node.page(), sums::of_node(node))?;
        let link = page.seal_branch(self.allocate(1)?, self.checkpoint, sums);
        self.append(link.page, &bytes)?;
        self.source.cache_page(&link, &bytes);
        node.written_at.set(self.checkpoint, link);
        Ok(link)
    }

    /// Writes the dirty leaves of one parent, after all their overflow extents. Each comes with whether it is the last
    /// of its tree.
    fn leaves(&mut self, nodes: &[(&Node, bool)], workers: &mut Workers) -> Result<Vec<Link>, StoreError> {
        let mut encoded = Vec::with_capacity(nodes.len());
        let mut to_cache = Vec::with_capacity(nodes.len());
        for &(node, is_last) in nodes {
            let mut bytes = *node.bytes();
            let mut page = PageMut(&mut bytes);
            self.write_large(node, &mut page, is_last, workers)?;
            encoded.push((EncodedLeaf::new(page.view(), &mut self.compressor), sums::of_node(node)));
            to_cache.push((is_last || self.caches_leaves_of(node.page().tree())).then(|| Box::new(bytes)));
        }

        let stamp = self.source.stamp(self.checkpoint);
        let links = write_leaves(encoded, stamp, self)?;
        for (((node, _), link), bytes) in nodes.iter().zip(&links).zip(to_cache) {
            if let Some(mut bytes) = bytes {
                PageMut(&mut bytes).stamp(link.page, stamp.to_bits());
                self.source.cache_page(link, &bytes[..]);
            }
            node.written_at.set(self.checkpoint, *link);
        }
        Ok(links)
    }

    /// The writer needs most leaves again soon. But of a tree that it only appends to, it needs just the last.
    fn caches_leaves_of(&self, tree: u8) -> bool {
        let is_appended = [TreeId::Key as u8, TreeId::IndexDelta as u8].contains(&tree);
        !is_appended && (tree != TreeId::Index as u8 || self.caches_index)
    }

    /// Writes the large keys and values of a node. Caches the small extents of a last node: the next append gathers
    /// them.
    fn write_large(
        &mut self,
        node: &Node,
        page: &mut PageMut<'_>,
        is_last: bool,
        workers: &mut Workers,
    ) -> Result<(), StoreError> {
        if node.blobs().next().is_none() {
            return Ok(());
        }

        let (mut packer, mut compressor) = (take(&mut self.packer), take(&mut self.compressor));
        let mut small = Vec::new();
        let put = &mut |bytes: &[u8], pages| {
            let extent = self.overflow_extent(bytes)?;
            if is_last && pages <= SMALL_EXTENT_PAGES {
                small.push((extent.page, bytes.to_vec()));
            }
            Ok(extent)
        };

        for (i, part, location) in node.memory_parts() {
            let blob = node.blob(location);
            let (stored, large) = workers.next().unwrap_or_else(|| blob.stored_form(part, &mut compressor));
            assert_eq!(large.crc, blob.crc(), "the threads return the values in order");
            packer.add(page, (i, part), (&stored, large), put)?;
        }
        packer.finish(page, put)?;
        (self.packer, self.compressor) = (packer, compressor);

        for ((.., before), (.., large)) in node.page().large_parts().zip(page.view().large_refs()) {
            if let Location::Memory(location) = before {
                node.blob(location).written_at.set(self.checkpoint, large);
                if node.page().tree() == TreeId::Key as u8 && large.suits_dictionary() {
                    self.compressed.len += u64::from(large.len);
                    self.compressed.stored += u64::from(large.stored);
                }
            }
            if let Some((_, bytes)) = small.iter().find(|(first, _)| *first == large.extent.page) {
                self.source.cache_large(&large, bytes);
            }
        }
        Ok(())
    }

    /// Like [`PageWriter::take_pages`], and lists them as an extent.
    fn allocate(&mut self, pages: u64) -> Result<u64, StoreError> {
        let first = self.take_pages(pages)?;
        self.allocated.push(Extent::run(first, pages as u32));
        Ok(first)
    }

    /// Takes the lowest run of free pages, and makes room for it in the file. After an error, it is still free.
    fn take_pages(&mut self, pages: u64) -> Result<u64, StoreError> {
        let max = REGIONS_MAX as u64 * REGION_PAGES * PAGE as u64;
        let full = || StoreError::Full { path: self.source.path().to_owned(), max };
        let first = self.space.allocate(pages).ok_or_else(full)?;
        assert!(first % REGION_PAGES >= RESERVED_PAGES, "data never overwrites a meta page or a bitmap");

        if let Err(error) = self.source.prepare(first, pages) {
            self.space.free(Extent::run(first, pages as u32)).expect("the run was just allocated");
            return Err(error);
        }
        Ok(first)
    }

    /// Appends whole pages, the last filled with zeros.
    fn append(&mut self, page: u64, bytes: &[u8]) -> Result<(), StoreError> {
        if bytes.len() >= UNBUFFERED_BYTES_MIN {
            let (whole, rest) = bytes.split_at(bytes.len() / PAGE * PAGE);
            self.flush()?;
            self.write(page, whole)?;
            self.unsynced += whole.len();
            return self.append(page + (whole.len() / PAGE) as u64, rest);
        }

        let follows = page == self.buffer_page + (self.buffer.len() / PAGE) as u64;
        if !follows || self.buffer.len() + bytes.len() > WRITE_BYTES {
            self.flush()?;
            self.buffer_page = page;
        }
        self.buffer.extend_from_slice(bytes);
        self.buffer.resize(self.buffer.len().next_multiple_of(PAGE), 0);
        Ok(())
    }

    fn write(&self, page: u64, bytes: &[u8]) -> Result<(), StoreError> {
        let end = page + (bytes.len() / PAGE) as u64;
        assert!(end <= self.source.file_pages(), "pages are allocated in the file before they are written");
        self.source.write(bytes, page)
    }

    pub(crate) fn flush(&mut self) -> Result<(), StoreError> {
        if !self.buffer.is_empty() {
            self.write(self.buffer_page, &self.buffer)?;
            self.unsynced += self.buffer.len();
            self.buffer.clear();
        }

        if self.unsynced >= (self.synced / SYNC_STEP_DIVISOR).clamp(SYNC_BYTES_MIN, SYNC_BYTES_MAX) {
            self.synced += take(&mut self.unsynced);
            self.source.sync()?;
        }
        Ok(())
    }
}

impl PageSink for PageWriter<'_> {
    fn next_page(&mut self) -> Result<u64, StoreError> {
        self.allocate(1)
    }

    fn put(&mut self, page: u64, bytes: &[u8]) -> Result<(), StoreError> {
        self.append(page, bytes)
    }
}
