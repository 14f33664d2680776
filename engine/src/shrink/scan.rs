//! The shrink scan: reads a published root to find pages to relocate or pack.
//!
//! It looks for nodes past the target end of the file, and for neighbours that would fit into fewer pages. The first
//! round reads only branches, which have their children's page numbers and sizes. The second round also reads leaves
//! that may own overflow extents, since only a leaf knows where these are.
//!
//! A scan changes nothing, reads a bounded number of pages, and can be resumed. It also reads the pages that it
//! selects, so that the writer does not wait for the disk.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use crate::error::StoreError;
use crate::file::access::ReadMode;
use crate::page::dictionary::DICTIONARY_VALUE_BYTES_MAX;
use crate::page::extent::{Extent, LargeRef, Usage};
use crate::page::order::Order;
use crate::page::{HEADER, KEY_INLINE_MAX, Link, Location, PAGE, PageView, SLOT_BYTES, VALUE_INLINE_MAX};
use crate::root::State;
use crate::tree::node::NodeRef;
use crate::tree::search::{Tree, TreeRoot};
use crate::tree_id::{TREES, TreeId};

/// The fill target of a packed page. It leaves room, so that the next insert does not split the page.
pub(crate) const PACKED_BYTES: usize = (PAGE - HEADER) * 19 / 20;
/// The most neighbours in one group.
const GROUP_NODES_MAX: usize = 16;
/// The most pages in one group, including overflow extents.
const GROUP_PAGES_MAX: usize = 64;
/// A group is packed if that frees at least one of this many pages.
const PACKED_PAGES_PER_FREED: usize = 5;
/// The sparse extents of a page are rewritten if that frees at least one of this many pages.
const EXTENT_PAGES_PER_FREED: usize = 10;
/// The most pages that one scan reads.
const PAGE_READS_MAX: usize = 16_384;

/// The position where the next scan resumes: a tree, and its first key that was not visited.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ScanPosition {
    pub(super) tree: usize,
    pub(super) key: Vec<u8>,
    /// The last key of the tree when the first scan stopped in it.
    last: Option<Vec<u8>>,
}

impl ScanPosition {
    /// The start of the tree that follows this one.
    pub(super) fn after(id: TreeId) -> ScanPosition {
        ScanPosition { tree: id as usize + 1, ..ScanPosition::default() }
    }

    /// The position after a scan from here that has stopped at `key`. It skips the keys that were appended since the
    /// first stop: a fast writer would otherwise keep the scans from ever ending. Errors: Io, Corrupt.
    pub(super) fn resume_at(
        &self,
        state: &State,
        id: TreeId,
        key: Vec<u8>,
    ) -> Result<ScanPosition, StoreError> {
        let last = match self.last.clone().filter(|_| self.tree == id as usize) {
            Some(last) => last,
            None => state.view().last(id)?.key().unwrap_or_default().to_vec(),
        };
        Ok(match Order::of(id).compare(&key, &last).is_gt() {
            true => ScanPosition::after(id),
            false => ScanPosition { tree: id as usize, key, last: Some(last) },
        })
    }
}

/// A group of neighbours under one parent, for the writer to relocate or pack.
#[derive(Debug, Clone)]
pub(crate) struct Group {
    pub(crate) tree: TreeId,
    /// Level of the nodes.
    pub(crate) level: u8,
    /// A key that the first of them covers.
    pub(crate) key: Vec<u8>,
    pub(crate) count: usize,
}

/// What a pass aims at.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ShrinkTarget {
    /// The page at which the file could end.
    pub(crate) end: u64,
    /// If set, compressed values that could use the dictionary with this number, but do not, are rewritten.
    pub(crate) dictionary: Option<u8>,
}

/// A scan of a published root.
#[derive(Debug)]
pub(crate) struct PageScan {
    pub(crate) state: Arc<State>,
    pub(crate) target: ShrinkTarget,
    /// The most pages that the plan may make dirty.
    pub(crate) pages_max: usize,
    /// Whether to read leaves that may own overflow extents.
    pub(crate) leaves: bool,
    pub(crate) from: ScanPosition,
}

/// The result of a shrink scan.
#[derive(Debug)]
pub(crate) struct PagePlan {
    pub(crate) work: VecDeque<Group>,
    /// None if the scan has reached the end of the last tree.
    pub(crate) rest: Option<ScanPosition>,
}

impl PageScan {
    /// Scans until its budget is used up. Blocks. Errors: Io, Corrupt.
    pub(crate) fn run(self) -> Result<PagePlan, StoreError> {
        let mut plan = PagePlan { work: VecDeque::new(), rest: None };
        let mut budget = Budget {
            pages: self.pages_max,
            reads: PAGE_READS_MAX,
            loads: self.state.source.preload_bytes() / PAGE,
        };

        for number in self.from.tree..TREES {
            let (tree, root) = self.state.view().with_mode(ReadMode::SinglePass).tree(TreeId::ALL[number]);
            let Some(top) = tree.top(root)? else { continue };
            let from = if number == self.from.tree { &self.from.key[..] } else { b"" };
            let mut scanner = Scanner { scan: &self, tree, budget, work: &mut plan.work, stopped: None };
            scanner.tree(root, &top, from)?;
            budget = scanner.budget;
            if let Some(key) = scanner.stopped {
                plan.rest = Some(self.from.resume_at(&self.state, tree.id, key)?);
                break;
            }
        }
        Ok(plan)
    }
}

/// The remaining budget of a scan: pages to make dirty, to read, and to load into the cache for the writer.
#[derive(Debug, Clone, Copy)]
struct Budget {
    pages: usize,
    reads: usize,
    loads: usize,
}

/// What the scan knows about one child of a branch.
#[derive(Debug, Clone, Copy, Default)]
struct Candidate {
    /// The size of its cells. None if it is unknown, or if the node is dirty and so not worth packing.
    used: Option<usize>,
    /// Whether it is past the target end, or owns extents that should be rewritten.
    must_move: bool,
    /// The number of pages in those extents.
    pages: usize,
}

struct Scanner<'w, 'a> {
    scan: &'a PageScan,
    tree: Tree<'a>,
    budget: Budget,
    work: &'w mut VecDeque<Group>,
    /// The first key that was not visited, once the budget is used up.
    stopped: Option<Vec<u8>>,
}

impl<'a> Scanner<'_, 'a> {
    fn tree(&mut self, root: &TreeRoot, top: &NodeRef<'a>, from: &[u8]) -> Result<(), StoreError> {
        let level = top.page().level();
        let mut pages = self.pages_to_rewrite(top.page());
        if let TreeRoot::Disk(link) = root {
            pages += usize::from(link.page >= self.scan.target.end);
        }
        if level > 0 {
            self.branch(top, b"", from)?;
        }
        if pages > 0 {
            self.add(level, Vec::new(), 1, pages);
        }
        Ok(())
    }

    fn add(&mut self, level: u8, key: Vec<u8>, count: usize, pages: usize) {
        self.budget.pages = self.budget.pages.saturating_sub(pages);
        self.work.push_back(Group { tree: self.tree.id, level, key, count });
    }

    fn pages_to_rewrite(&self, page: PageView<'_>) -> usize {
        extents_to_rewrite(page, self.scan.target).iter().map(|extent| extent.pages as usize).sum()
    }

    /// Scans a branch whose keys begin at `low`, starting at the child that covers `from`. Returns the estimated size
    /// of its cells after the planned packing.
    fn branch(&mut self, node: &NodeRef<'a>, low: &[u8], from: &[u8]) -> Result<usize, StoreError> {
        let page = node.page();
        self.budget.reads = self.budget.reads.saturating_sub(1);
        let first = if from.is_empty() { 0 } else { self.tree.covering(node, from)? };

        let mut children = Vec::new();
        for i in first..page.count() {
            if self.stopped.is_some() {
                break;
            }
            if self.budget.pages == 0 || self.budget.reads == 0 || self.budget.loads == 0 {
                self.stopped = Some(self.low_key(node, i, low)?);
                break;
            }

            if page.level() > 1 || self.scan.leaves {
                self.tree.before_child(node, i);
            }
            let child = if page.level() == 1 {
                self.leaf(node, i)?
            } else {
                let child = self.tree.child(node, i)?;
                let key = self.low_key(node, i, low)?;
                let used = self.branch(&child, &key, if i == first { from } else { b"" })?;
                let pages = self.pages_to_rewrite(child.page());
                match self.link(node, i) {
                    None => Candidate { used: None, must_move: pages > 0, pages },
                    Some(link) => {
                        let must_move = pages > 0 || link.page >= self.scan.target.end;
                        Candidate { used: Some(used), must_move, pages }
                    }
                }
            };
            children.push(child);
        }

        let saved = self.plan_children(node, low, first, &children)?;
        let cell = page.used_bytes() / page.count();
        // Saturates, since damaged links can inflate the estimate.
        Ok(page.used_bytes().saturating_sub(saved * cell))
    }

    /// Loads children of a branch into the cache, with the extents that the writer will rewrite.
    fn preload(&mut self, branch: &NodeRef<'a>, children: Range<usize>) -> Result<(), StoreError> {
        let tree = self.tree.with_mode(ReadMode::Scan);
        tree.read_children_ahead(branch, children.clone());
        let children = children.map(|i| tree.child(branch, i)).collect::<Result<Vec<_>, _>>()?;
        let used: usize = children.iter().map(|child| child.page().used_bytes()).sum();
        let (packs, mut filled) = (used.div_ceil(PACKED_BYTES) < children.len(), 0);

        for node in &children {
            let page = node.page();
            let mut extents = extents_to_rewrite(page, self.scan.target);
            if packs {
                extents.extend(extents_split_by_packing(page, &mut filled));
            }
            extents.sort_unstable();
            extents.dedup();
            for extent in extents {
                let parts = page.large_refs().map(|(.., large)| large);
                tree.load_extent(node, parts.filter(|large| large.extent == extent))?;
                self.budget.loads = self.budget.loads.saturating_sub(extent.pages as usize);
            }
        }

        self.budget.loads = self.budget.loads.saturating_sub(children.len());
        Ok(())
    }

    fn low_key(&self, node: &NodeRef<'a>, i: usize, low: &[u8]) -> Result<Vec<u8>, StoreError> {
        Ok(if i == 0 { low.to_vec() } else { self.tree.key(node, i)?.to_vec() })
    }

    /// The link to a child; None if the child is dirty.
    fn link(&self, node: &NodeRef<'a>, i: usize) -> Option<Link> {
        match node.page().child(i) {
            Location::Disk(link) => Some(link),
            Location::Memory(_) => None,
        }
    }

    fn leaf(&mut self, node: &NodeRef<'a>, i: usize) -> Result<Candidate, StoreError> {
        let Some(link) = self.link(node, i) else {
            // The next checkpoint writes a dirty leaf and its blobs anyway, but leaves its extents where they are.
            let pages =
                if self.scan.leaves { self.pages_to_rewrite(self.tree.child(node, i)?.page()) } else { 0 };
            return Ok(Candidate { used: None, must_move: pages > 0, pages });
        };
        let mut child = Candidate { used: None, must_move: link.page >= self.scan.target.end, pages: 0 };
        if link.sums.bytes > KEY_INLINE_MAX.min(VALUE_INLINE_MAX) as u64 && self.scan.leaves {
            self.budget.reads = self.budget.reads.saturating_sub(1);
            let leaf = self.tree.child(node, i)?;
            child.used = Some(leaf.page().used_bytes());
            child.pages = self.pages_to_rewrite(leaf.page());
            child.must_move |= child.pages > 0;
        } else {
            // Too high for a leaf with large keys or values.
            child.used = Some(link.sums.leaf_bytes() as usize).filter(|used| *used <= PAGE - HEADER);
        }
        Ok(child)
    }

    /// Plans the work for the children of a branch from index `first` on. Returns the number of pages saved.
    fn plan_children(
        &mut self,
        node: &NodeRef<'a>,
        low: &[u8],
        first: usize,
        children: &[Candidate],
    ) -> Result<usize, StoreError> {
        let level = node.page().level() - 1;
        let (mut at, mut saved) = (0, 0);
        while at < children.len() {
            let rest = &children[at..children.len().min(at + GROUP_NODES_MAX)];
            let (count, freed) = worth_packing(rest)
                .unwrap_or_else(|| (rest.iter().take_while(|child| child.must_move).count(), 0));
            saved += freed;
            if count == 0 {
                at += 1;
                continue;
            }

            let mut pages = 0;
            let fits = |child: &&Candidate| {
                pages += 1 + child.pages;
                pages <= GROUP_PAGES_MAX || pages == 1 + child.pages
            };
            let count = rest[..count].iter().take_while(fits).count();
            let extent_pages = rest[..count].iter().map(|child| child.pages).sum::<usize>();

            self.preload(node, first + at..first + at + count)?;
            self.add(
                level,
                self.low_key(node, first + at, low)?,
                count,
                extent_pages + count - freed.min(count - 1),
            );
            at += count;
            // With their extents, the leaves of a single branch can exceed the cache.
            if level == 0 && self.budget.loads == 0 && at < children.len() {
                self.stopped = Some(self.low_key(node, first + at, low)?);
                break;
            }
        }
        Ok(saved)
    }
}

/// The extents of a page that should be rewritten: those past the target end, those with values to recompress, and
/// partly dead ones if that saves enough pages.
pub(crate) fn extents_to_rewrite(page: PageView<'_>, target: ShrinkTarget) -> Vec<Extent> {
    let mut stale = Vec::new();
    if let Some(number) = target.dictionary.filter(|_| page.tree() == TreeId::Key as u8) {
        let compressed = page.large_refs().map(|(.., large)| large).filter(LargeRef::is_compressed);
        let is_stale =
            |large: &LargeRef| large.dictionary != number && large.len as usize <= DICTIONARY_VALUE_BYTES_MAX;
        stale.extend(compressed.filter(is_stale).map(|large| large.extent));
    }

    let mut usages = page.usages();
    let sparse = |usage: &Usage| usage.live * 16 < usage.extent.bytes() * 15;
    let (mut pages, mut live) = (0, 0);
    for usage in usages.iter().filter(|usage| sparse(usage)) {
        (pages, live) = (pages + usage.extent.pages as usize, live + usage.live);
    }

    let freed = pages - (live as usize).div_ceil(PAGE);
    let worth = freed > 0 && freed * EXTENT_PAGES_PER_FREED >= pages;
    usages.retain(|usage| {
        usage.extent.page >= target.end || stale.contains(&usage.extent) || worth && sparse(usage)
    });
    usages.into_iter().map(|usage| usage.extent).collect()
}

/// The extents that two pages would need after packing this one. `filled` tracks the bytes in the last packed page.
fn extents_split_by_packing(page: PageView<'_>, filled: &mut usize) -> Vec<Extent> {
    let mut extents = Vec::new();
    for cell in 0..page.count() {
        let bytes = page.cell_bytes(cell) + SLOT_BYTES;
        *filled += bytes;
        if *filled > PACKED_BYTES {
            *filled = bytes;
            let (left, right): (Vec<_>, Vec<_>) = page.large_refs().partition(|(i, ..)| *i < cell);
            let is_left = |extent: &Extent| left.iter().any(|(.., large)| large.extent == *extent);
            extents.extend(right.iter().map(|(.., large)| large.extent).filter(is_left));
        }
    }
    extents
}

/// Returns how many of the leading nodes are worth packing, and how many pages that saves.
fn worth_packing(children: &[Candidate]) -> Option<(usize, usize)> {
    let (mut used, mut best) = (0, None);
    for (i, child) in children.iter().enumerate() {
        let Some(bytes) = child.used else { break };
        if i == 0 && bytes * 10 > PACKED_BYTES * 9 {
            break;
        }
        used += bytes.min(PACKED_BYTES);
        let count = i + 1;
        let freed = count - used.div_ceil(PACKED_BYTES).clamp(1, count);
        if bytes < PACKED_BYTES && freed * PACKED_PAGES_PER_FREED >= count {
            best = Some((count, freed));
        }
    }
    best
}
