//! Produces the image of a root: every tree bottom up, with new page numbers.
//!
//! Each page and value is verified when it is read, so damage never spreads. Memory is bounded by a chunk, one value,
//! one page per level, and the leaves of one branch.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};

use super::{IMAGE_VERSION, MAGIC, META_RECORD, Placement, RECORD_HEAD_BYTES};
use crate::error::StoreError;
use crate::file::access::ReadMode;
use crate::file::meta::{DictionaryRef, HISTORY_ID, Meta, UNSWEPT_REPAIRS};
use crate::file::window::Window;
use crate::file::writers::Stamp;
use crate::page::compress::Compressor;
use crate::page::encoded::EncodedLeaf;
use crate::page::extent::{CellPart, Extent};
use crate::page::{Link, Location, PAGE, PageBytes, PageMut, PageView, Sums};
use crate::root::Root;
use crate::tree::leaf_run::{PageSink, write_leaves};
use crate::tree::node::{Node, NodeRef};
use crate::tree::pack::Packer;
use crate::tree::search::{Tree, TreeRoot};
use crate::tree::sums;
use crate::tree_id::{TREES, TreeId};

/// A chunk ends with the record that makes it at least this long.
const CHUNK_BYTES: usize = 128 << 10;

/// The image of a root. A clone continues from the same position with the same bytes.
#[derive(Debug, Clone)]
pub struct Image {
    root: Root,
    /// The roots of the finished trees.
    roots: Vec<Option<Link>>,
    /// The dictionaries, with the places of the copies that have been sent.
    dictionaries: Vec<DictionaryRef>,
    /// The traversal stack of the current tree.
    path: Vec<Visit>,
    packer: Packer,
    records: Records,
    has_ended: bool,
}

/// The records that have not been returned yet.
#[derive(Debug, Clone)]
struct Records {
    bytes: BytesMut,
    placement: Placement,
    stamp: Stamp,
}

#[derive(Debug, Clone)]
enum Original {
    Dirty(Arc<Node>),
    Clean(Bytes),
}

/// A page whose copy is being completed: first its large keys and values, then its children.
#[derive(Debug, Clone)]
struct Visit {
    original: Original,
    copy: Box<PageBytes>,
    sums: Sums,
    packed_parts: usize,
    is_packed: bool,
    copied_children: usize,
    /// The copied children, if they are leaves. They get their places together.
    leaves: Vec<(EncodedLeaf, Sums)>,
}

impl Records {
    fn push(&mut self, page: u64, bytes: &[u8]) {
        let (start, padded) = (self.bytes.len() + RECORD_HEAD_BYTES, bytes.len().next_multiple_of(PAGE));
        self.bytes.put_u64_le(page);
        self.bytes.put_u32_le((padded / PAGE) as u32);
        self.bytes.put_u32_le(0);
        self.bytes.put_slice(bytes);
        self.bytes.resize(start + padded, 0);
        let check = crc32c::crc32c(&self.bytes[start..]);
        self.bytes[start - 4..start].copy_from_slice(&check.to_le_bytes());
    }

    fn push_extent(&mut self, bytes: &[u8], pages: u32) -> Extent {
        let extent = self.placement.place(pages);
        self.push(extent.page, bytes);
        extent
    }

    fn is_full(&self) -> bool {
        self.bytes.len() >= CHUNK_BYTES
    }
}

impl PageSink for Records {
    fn next_page(&mut self) -> Result<u64, StoreError> {
        Ok(self.placement.place(1).page)
    }

    fn put(&mut self, page: u64, bytes: &[u8]) -> Result<(), StoreError> {
        self.push(page, bytes);
        Ok(())
    }
}

impl Original {
    fn node(&self) -> NodeRef<'_> {
        match self {
            Original::Dirty(node) => NodeRef::Dirty(node),
            Original::Clean(bytes) => NodeRef::Cached(bytes.clone()),
        }
    }

    fn dirty(&self) -> &Node {
        match self {
            Original::Dirty(node) => node,
            Original::Clean(_) => unreachable!("a validated page never refers to memory"),
        }
    }
}

impl Visit {
    fn new(original: Original, sums: Sums) -> Visit {
        let mut copy = Box::new([0; PAGE]);
        copy.copy_from_slice(original.node().page().0);
        Visit {
            original,
            copy,
            sums,
            packed_parts: 0,
            is_packed: false,
            copied_children: 0,
            leaves: Vec::new(),
        }
    }

    fn dirty(node: &Arc<Node>) -> Visit {
        Visit::new(Original::Dirty(node.clone()), sums::of_node(node))
    }

    fn clean(node: &NodeRef<'_>, link: &Link) -> Visit {
        Visit::new(Original::Clean(Bytes::copy_from_slice(node.page().0)), link.sums)
    }

    /// Packs large keys and values until the chunk is full. One leaf can refer to gigabytes.
    fn pack(
        &mut self,
        tree: Tree<'_>,
        packer: &mut Packer,
        compressor: &mut Compressor,
        records: &mut Records,
    ) -> Result<(), StoreError> {
        let (node, mut copy, mut window) = (self.original.node(), PageMut(&mut self.copy), Window::default());
        for (i, part, location) in node.page().large_parts().skip(self.packed_parts) {
            if records.is_full() {
                return Ok(());
            }
            let put = &mut |bytes: &[u8], pages| Ok(records.push_extent(bytes, pages));

            match location {
                Location::Memory(location) => {
                    let (stored, large) = self.original.dirty().blob(location).stored_form(part, compressor);
                    packer.add(&mut copy, (i, part), (&stored, large), put)?;
                }
                Location::Disk(large) => {
                    if part == CellPart::Value {
                        tree.before_value(&node, i);
                    }
                    let read = tree.access().stored_in_run(&large, &mut window);
                    let stored = tree.record_damage(read, || node.page_hint(i))?;
                    packer.add(&mut copy, (i, part), (&stored, large), put)?;
                }
            }
            self.packed_parts += 1;
        }

        self.is_packed = true;
        packer.finish(&mut copy, &mut |bytes, pages| Ok(records.push_extent(bytes, pages)))
    }

    /// Reads the first child that has not been copied.
    fn next_child(&self, tree: Tree<'_>) -> Result<Option<Visit>, StoreError> {
        let (node, i) = (self.original.node(), self.copied_children);
        if node.page().is_leaf() || i == node.page().count() {
            return Ok(None);
        }
        tree.before_child(&node, i);
        Ok(Some(match node.page().child(i) {
            Location::Memory(location) => Visit::dirty(self.original.dirty().child_at(location)),
            Location::Disk(link) => Visit::clean(&tree.child(&node, i)?, &link),
        }))
    }

    /// Emits the completed copy. Returns the link for its parent.
    fn add_leaf(&mut self, leaf: EncodedLeaf, sums: Sums) {
        self.leaves.push((leaf, sums));
        self.copied_children += 1;
    }

    /// Copies the next child as it is stored, if it is an intact leaf that names no other pages.
    fn copy_stored_leaf(&mut self, tree: Tree<'_>) -> Option<()> {
        let node = self.original.node();
        let i =
            Some(self.copied_children).filter(|i| node.page().level() == 1 && *i < node.page().count())?;
        let Location::Disk(link) = node.page().child(i) else { return None };
        if link.may_have_extents() {
            return None;
        }

        tree.before_child(&node, i);
        let stored =
            tree.source.read_stored(&link).ok().filter(|stored| crc32c::crc32c(stored) == link.check)?;
        self.add_leaf(EncodedLeaf::moved(stored)?, link.sums);
        Some(())
    }

    /// Emits the completed copy of a branch, after its leaves. Returns the link for its parent.
    fn finish_branch(mut self, records: &mut Records) -> Result<Link, StoreError> {
        let mut copy = PageMut(&mut self.copy);
        for (i, link) in write_leaves(self.leaves, records.stamp, records)?.into_iter().enumerate() {
            copy.set_child(i, Location::Disk(link));
        }
        let link = copy.seal_branch(records.next_page()?, 0, self.sums);
        records.push(link.page, &self.copy[..]);
        Ok(link)
    }
}

impl Image {
    /// Begins an image. It pins the root until it is dropped.
    pub fn new(root: Root) -> Image {
        let mut bytes = BytesMut::from(&MAGIC[..]);
        bytes.put_u32_le(IMAGE_VERSION);
        let stamp = root.0.source.image_stamp(root.view().revision());
        let records = Records { bytes, placement: Placement::new(), stamp };
        let mut image = Image {
            dictionaries: root.0.dictionaries.references(),
            root,
            roots: Vec::new(),
            path: Vec::new(),
            packer: Packer::default(),
            records,
            has_ended: false,
        };
        image.push_dictionaries(0);
        image
    }

    /// An estimate of the length in bytes: the pages that the root's checkpoint uses.
    pub fn estimated_bytes(&self) -> u64 {
        self.root.0.generation.in_use.count() * PAGE as u64
    }

    /// Sends copy 0 or 1 of every dictionary.
    fn push_dictionaries(&mut self, copy: usize) {
        for (stored, sent) in self.root.0.dictionaries.0.iter().zip(&mut self.dictionaries) {
            let pages = stored.reference.extents()[copy].pages;
            sent.pages[copy] = self.records.push_extent(&stored.dictionary.bytes, pages).page;
        }
    }

    /// Returns the next bytes, or None after the last ones. Errors: Io, Corrupt. The image ends after an error.
    pub fn next_chunk(&mut self) -> Result<Option<Bytes>, StoreError> {
        if self.has_ended {
            return Ok(None);
        }
        // A new compressor for each chunk, so that a clone needs no copy of its state.
        let mut compressor = Compressor::new(self.root.0.source.compresses());
        self.records.bytes.reserve(2 * CHUNK_BYTES);
        while !self.records.is_full() && !self.has_ended {
            self.advance(&mut compressor).inspect_err(|_| self.has_ended = true)?;
        }
        Ok(Some(std::mem::take(&mut self.records.bytes).freeze()))
    }

    fn advance(&mut self, compressor: &mut Compressor) -> Result<(), StoreError> {
        let Some(&id) = TreeId::ALL.get(self.roots.len()) else {
            self.push_dictionaries(1);
            self.records.push(META_RECORD, &self.meta().encode());
            self.has_ended = true;
            return Ok(());
        };

        let (tree, root) = self.root.view().with_mode(ReadMode::SinglePass).tree(id);
        let Some(visit) = self.path.last_mut() else {
            match root {
                TreeRoot::Empty => self.roots.push(None),
                TreeRoot::Memory(node) => self.path.push(Visit::dirty(node)),
                TreeRoot::Disk(link) => self.path.push(Visit::clean(&tree.root_page(link)?, link)),
            }
            return Ok(());
        };

        if !visit.is_packed {
            let dictionary = self.root.0.dictionaries.current(tree.source);
            compressor.set_dictionary(dictionary.filter(|_| id == TreeId::Key).cloned());
            return visit.pack(tree, &mut self.packer, compressor, &mut self.records);
        }
        while visit.copy_stored_leaf(tree).is_some() {}
        if let Some(child) = visit.next_child(tree)? {
            self.path.push(child);
            return Ok(());
        }
        self.finish_visit(compressor)
    }

    /// Hands the completed copy at the end of the path to its parent.
    fn finish_visit(&mut self, compressor: &mut Compressor) -> Result<(), StoreError> {
        let visit = self.path.pop().expect("the path ends at a completed copy");
        let page = PageView(&visit.copy[..]);
        let sums = sums::for_link(&self.root.0.source, page, visit.sums)?;

        match (self.path.last_mut(), page.is_leaf().then(|| EncodedLeaf::new(page, compressor))) {
            (None, Some(leaf)) => self
                .roots
                .push(write_leaves(vec![(leaf, sums)], self.records.stamp, &mut self.records)?.pop()),
            (None, None) => self.roots.push(Some(visit.finish_branch(&mut self.records)?)),
            (Some(parent), Some(leaf)) => parent.add_leaf(leaf, sums),
            (Some(parent), None) => {
                let link = visit.finish_branch(&mut self.records)?;
                PageMut(&mut parent.copy).set_child(parent.copied_children, Location::Disk(link));
                parent.copied_children += 1;
            }
        }
        Ok(())
    }

    fn meta(&self) -> Meta {
        let placement = &self.records.placement;
        let mut meta =
            Meta { high_water: placement.end, bitmap_slots: vec![0; placement.regions()], ..Meta::empty(0) };
        meta.roots.copy_from_slice(&self.roots[..TREES]);
        meta.dictionaries.clone_from(&self.dictionaries);
        meta.applied = self.root.applied();
        meta.writers.record(self.records.stamp);
        meta.counters = self.root.0.counters;
        // Members on equal disks must refuse puts at the same size. One that went on would use up the others'
        // reserves.
        meta.had_large_reserve = self.root.0.source.allocation.records_large_reserve();
        // These describe the sender's files.
        meta.counters[UNSWEPT_REPAIRS] = 0;
        meta.counters[HISTORY_ID] = 0;
        meta
    }
}
