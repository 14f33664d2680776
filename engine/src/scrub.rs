//! The scrub: rereads every tree page, overflow extent and dictionary from the disk to find latent damage.
//!
//! Readers verify a page only as they load it, and never verify pages that they do not need. The scrub bypasses all
//! caches and checks checksums, structure and key bounds. It continues past damage. It changes nothing and uses no
//! clock. A cached copy of a damaged page stays in use, since it was verified.
//!
//! It works in pieces. Each piece holds a root, whose pages cannot be overwritten, so every failed check is damage.
//! The next piece resumes by key in a newer root.
//!
//! Meta pages and bitmaps are skipped. Checkpoints overwrite them during a pass, they have their own checksums, and
//! opening can recover without the newest ones.

use trilith_disk::AlignedBuf;

use crate::error::{PageHint, StoreError};
use crate::file::damage::Damage;
use crate::file::dictionaries::read_copy;
use crate::page::extent::Extent;
use crate::page::order::Order;
use crate::page::{Link, Location, PAGE};
use crate::root::{Root, State};
use crate::tree::node::NodeRef;
use crate::tree::search::{Bounds, Tree, TreeRoot};
use crate::tree::versions::ListKey;
use crate::tree_id::{TREES, TreeId};

/// The cost of visiting a node, in bytes of the budget. It bounds a piece that meets only dirty nodes.
const NODE_COST_BYTES: u64 = 64;
/// The most pages in one read of leaves: as many as a usual overflow extent has.
const RUN_PAGES_MAX: usize = 16;

/// The position of the scrub. After a pass over all trees it starts again.
#[derive(Debug, Clone, Default)]
pub struct Scrub {
    tree: usize,
    /// The key at which the next piece resumes.
    from: Vec<u8>,
}

/// The result of one piece.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScrubPiece {
    /// Bytes read from the file.
    pub bytes: u64,
    /// Whether this piece completed a pass over all trees.
    pub ended_pass: bool,
}

/// A range of a tree's keys. None is unbounded. A bound may be a prefix of a key.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeySpan {
    /// The inclusive start.
    pub from: Option<Vec<u8>>,
    /// The exclusive end.
    pub to: Option<Vec<u8>>,
}

impl KeySpan {
    /// The span of one key of a tree in byte order.
    pub(crate) fn single(key: &[u8]) -> KeySpan {
        KeySpan { from: Some(key.to_vec()), to: Some([key, &[0]].concat()) }
    }

    /// The user keys that a span of the index can have, including the last.
    pub(crate) fn user_keys(&self) -> KeySpan {
        let from = self.from.as_deref().and_then(ListKey::parse);
        let to = self.to.as_deref().and_then(ListKey::parse);
        // After the closed lists, the keys begin again.
        if from.is_some_and(|from| from.closed_by.is_none()) != to.is_none_or(|to| to.closed_by.is_none()) {
            return KeySpan::default();
        }
        KeySpan { from: from.map(|from| from.key.to_vec()), to: to.map(|to| to.key.to_vec()) }
    }

    /// The least key that it can contain.
    pub(crate) fn start(&self) -> &[u8] {
        self.from.as_deref().unwrap_or_default()
    }

    pub(crate) fn contains(&self, order: Order, key: &[u8]) -> bool {
        order.compare(self.start(), key).is_le()
            && self.to.as_deref().is_none_or(|to| order.compare(key, to).is_lt())
    }
}

/// Receives a page that cannot be verified, and the keys that depend on it.
type Report<'a> = &'a mut dyn FnMut(u64, KeySpan, &StoreError, PageHint);

/// Scrubs a whole tree at once. Returns the bytes read.
pub(crate) fn scrub_tree<'a>(tree: Tree<'a>, root: &'a TreeRoot, report: Report<'a>) -> u64 {
    let mut scrubber = Scrubber::new(tree, u64::MAX, report);
    scrubber.tree(root, b"");
    scrubber.read
}

/// Has the next checkpoint replace each dictionary with a damaged copy. Returns the bytes read.
fn scrub_dictionaries(state: &State) -> u64 {
    let mut read = 0;
    for stored in state.dictionaries.0.iter().filter(|stored| !stored.must_move()) {
        for extent in stored.reference.extents() {
            read += extent.bytes();
            let Err(error) = read_copy(&state.source, &stored.reference, extent.page) else { continue };
            match Damage::of(TreeId::Dictionaries, &error, PageHint::ROOT) {
                Some(damage) => {
                    stored.request_move();
                    state.source.damage_log().add(damage, true);
                }
                None => log::warn!("the scrub skips a dictionary until its next pass: {error}"),
            }
        }
    }
    read
}

struct Scrubber<'a> {
    report: Report<'a>,
    tree: Tree<'a>,
    read: u64,
    cost: u64,
    cost_max: u64,
    /// The ancestors of the current node, each with the index of the child taken.
    path: Vec<(NodeRef<'a>, usize)>,
    /// Set when the piece ends in the middle of a tree.
    next: Option<Vec<u8>>,
    /// The pages that were read last for encoded leaves, and the number of the first.
    run: Option<(u64, AlignedBuf)>,
}

impl Scrub {
    /// The position as bytes: the tree, the key, and their CRC-32C.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = [&[self.tree as u8][..], &self.from].concat();
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
        bytes
    }

    /// Reads the result of [`Scrub::encode`]. None if it is damaged.
    pub fn decode(bytes: &[u8]) -> Option<Scrub> {
        let (position, crc) = bytes.split_last_chunk()?;
        let (&tree, from) = position.split_first()?;
        let is_valid = crc32c::crc32c(position) == u32::from_le_bytes(*crc) && usize::from(tree) < TREES;
        is_valid.then(|| Scrub { tree: tree.into(), from: from.to_vec() })
    }

    /// Scrubs about `bytes` bytes of the root's pages. Blocks, so it must not run on the writer's thread.
    /// `Store::take_damage` returns the damage that it finds.
    pub fn run(&mut self, root: &Root, bytes: u64) -> ScrubPiece {
        let state = &root.0;
        let (mut read, mut cost) = (0, 0);
        // A new pass reports the damage that remains again.
        if self.tree == 0 && self.from.is_empty() {
            state.source.damage_log().forget();
            read += scrub_dictionaries(state);
        }

        while cost < bytes {
            let id = TreeId::ALL[self.tree];
            let tree = Tree::new(&state.source, id);
            let mut report = |page, _, error: &StoreError, hint| match Damage::of(id, error, hint) {
                Some(damage) => state.source.damage_log().add(damage, true),
                None => log::warn!("the scrub skips page {page} until its next pass: {error}"),
            };
            let mut scrubber = Scrubber::new(tree, bytes - cost, &mut report);
            scrubber.tree(&state.trees[self.tree], &self.from);
            (read, cost) = (read + scrubber.read, cost + scrubber.cost);

            if let Some(next) = scrubber.next {
                self.from = next;
                break;
            }

            self.from.clear();
            self.tree = (self.tree + 1) % TREES;
            if self.tree == 0 {
                return ScrubPiece { bytes: read, ended_pass: true };
            }
        }
        ScrubPiece { bytes: read, ended_pass: false }
    }
}

impl<'a> Scrubber<'a> {
    fn new(tree: Tree<'a>, cost_max: u64, report: Report<'a>) -> Scrubber<'a> {
        Scrubber { report, tree, read: 0, cost: 0, cost_max, path: Vec::new(), next: None, run: None }
    }

    fn tree(&mut self, root: &'a TreeRoot, from: &[u8]) {
        match root {
            TreeRoot::Empty => {}
            TreeRoot::Memory(node) => self.node(&NodeRef::Dirty(node), from),
            TreeRoot::Disk(link) => self.page(link, from),
        }
    }

    /// Scrubs the page at the end of the path and its subtree, from the key `from` on.
    fn page(&mut self, link: &Link, from: &[u8]) {
        self.count(link.bytes().len() as u64);
        let level = self.path.last().map(|(parent, _)| parent.page().level() - 1);

        let source = self.tree.source;
        let read = match self.stored_in_run(link) {
            Some(stored) => source.verify_node(link, stored, self.tree.id as u8, level),
            None => source.page_on_disk(link, self.tree.id as u8, level),
        };
        match read.map(NodeRef::Cached) {
            Ok(node) => {
                if let Some(((parent, i), above)) = self.path.split_last()
                    && let Err(error) = self.tree.fits(&node, parent, *i, || Some(Bounds::of(above)))
                {
                    self.damaged(link.page, self.span(), &error, PageHint::Contradiction);
                }
                self.node(&node, from);
            }
            Err(error) => {
                let hint = self.path.last().map_or(PageHint::ROOT, |(parent, i)| parent.page_hint(*i));
                self.damaged(link.page, self.span(), &error, hint);
            }
        }
    }

    /// Reads a leaf together with the adjacent pages of its siblings. None if it has to be read alone.
    fn stored_in_run(&mut self, link: &Link) -> Option<Vec<u8>> {
        let (parent, _) = self.path.last().filter(|_| link.is_encoded())?;
        let from_run = |(first, blocks): &(u64, AlignedBuf)| {
            let start = usize::try_from(link.page.checked_sub(*first)?).ok()?.checked_mul(PAGE)?;
            Some(blocks.get(start..)?.get(link.bytes())?.to_vec())
        };
        if let Some(stored) = self.run.as_ref().and_then(from_run) {
            return Some(stored);
        }

        let pages =
            (link.page..).take(RUN_PAGES_MAX).take_while(|page| parent.page().links_to(*page)).count();
        from_run(self.run.insert((link.page, self.tree.source.read_medium(link.page, pages * PAGE).ok()?)))
    }

    fn node(&mut self, node: &NodeRef<'a>, from: &[u8]) {
        self.cost += NODE_COST_BYTES;
        let page = node.page();
        for usage in page.usages() {
            self.extent(node, usage.extent);
        }
        if page.is_leaf() {
            return;
        }

        let order = self.tree.order();
        // Skips unreadable separators. Their damage is already recorded.
        let first = self.tree.covering(node, from).unwrap_or_else(|_| {
            let leads =
                |i: &usize| self.tree.key(node, *i).is_ok_and(|key| order.compare(&key, from).is_le());
            (1..page.count()).rev().find(leads).unwrap_or(0)
        });

        // A piece ends only at a key after its start, so that the scrub always makes progress.
        for i in first..page.count() {
            if i > first
                && self.cost >= self.cost_max
                && let Ok(key) = self.tree.key(node, i)
                && order.compare(&key, from).is_gt()
            {
                self.next = Some(key.to_vec());
                return;
            }

            self.path.push((node.clone(), i));
            match (page.child(i), node) {
                (Location::Disk(link), _) => self.page(&link, from),
                (Location::Memory(at), NodeRef::Dirty(node)) => {
                    self.node(&NodeRef::Dirty(node.child_at(at)), from)
                }
                (Location::Memory(_), _) => unreachable!("a validated page never refers to memory"),
            }
            self.path.pop();
            if self.next.is_some() {
                return;
            }
        }
    }

    fn extent(&mut self, node: &NodeRef<'a>, extent: Extent) {
        self.count(extent.bytes());
        let source = self.tree.source;
        let read = source.extent_on_medium(extent);
        for (i, _, large) in node.page().large_refs().filter(|(_, _, large)| large.extent == extent) {
            let checked = read.as_ref().map(|bytes| source.verify_large(&large, &bytes[large.part()]));
            if let Err(&error) | Ok(Err(error)) = checked.as_ref() {
                self.damaged(extent.page, self.span_of_cell(node, i), error, node.page_hint(i));
            }
        }
    }

    /// The keys of the current node. An unreadable bound counts as none.
    fn span(&self) -> KeySpan {
        let bounds = Bounds::of(&self.path);
        let key = |(node, i)| self.tree.key(&node, i).ok().map(|key| key.to_vec());
        KeySpan { from: bounds.from.and_then(key), to: bounds.to.and_then(key) }
    }

    /// The keys that depend on a cell of the current node. Any search in the node may need an unreadable key.
    fn span_of_cell(&self, node: &NodeRef<'a>, i: usize) -> KeySpan {
        match self.tree.key(node, i) {
            Ok(key) if node.page().is_leaf() => KeySpan::single(&key),
            _ => self.span(),
        }
    }

    fn count(&mut self, bytes: u64) {
        self.read += bytes;
        self.cost += bytes;
    }

    fn damaged(&mut self, page: u64, span: KeySpan, error: &StoreError, hint: PageHint) {
        (self.report)(page, span, error, hint);
    }
}
