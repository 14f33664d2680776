//! The shrink scan: reads a published root to find pages to relocate or pack.
//!
//! It walks each tree depth first. At a branch it measures the children, and `select` forms groups of those that are
//! past the target end of the file or would fit into fewer pages. A plan has children before their parents, since
//! packing them makes the parents smaller.
//!
//! A scan changes nothing, reads a bounded number of pages, and can be resumed. It also loads the pages that it
//! selects into the cache, so that the writer does not wait for the disk.

use std::collections::VecDeque;
use std::num::Saturating;
use std::ops::Range;
use std::sync::Arc;

use super::position::ScanPosition;
use super::select::{self, Candidate, PACKED_BYTES, ShrinkTarget};
use crate::error::StoreError;
use crate::file::access::ReadMode;
use crate::page::{HEADER, Link, Location, PAGE};
use crate::root::State;
use crate::tree::node::NodeRef;
use crate::tree::search::{Tree, TreeRoot};
use crate::tree_id::TreeId;

/// The most pages that one scan reads.
const PAGE_READS_MAX: usize = 16_384;

/// The two rounds of a pass, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Round {
    /// Reads only branches, which have their children's page numbers and sizes.
    Branches,
    /// Also reads the leaves that may own overflow extents, since only a leaf knows where these are.
    Leaves,
}

/// A group of neighbours under one parent, for the writer to relocate or pack.
#[derive(Debug, Clone)]
pub(crate) struct Group {
    pub(crate) tree: TreeId,
    /// The level of the nodes; 0 for leaves.
    pub(crate) level: u8,
    /// A key that the first of them covers.
    pub(crate) key: Vec<u8>,
    pub(crate) count: usize,
    /// Whether they are written again wherever they are.
    pub(crate) are_sparse: bool,
    /// The first node's extents from this page on have had their turn.
    pub(crate) before_page: u64,
}

/// A scan of a published root.
#[derive(Debug)]
pub(crate) struct PageScan {
    pub(crate) state: Arc<State>,
    pub(crate) target: ShrinkTarget,
    /// The most pages that the plan may make dirty.
    pub(crate) pages_max: usize,
    pub(crate) round: Round,
    pub(crate) from: ScanPosition,
}

/// The result of a shrink scan.
#[derive(Debug)]
pub(crate) struct PagePlan {
    pub(crate) work: VecDeque<Group>,
    /// Where the next scan begins. None at the end of the last round.
    pub(crate) next: Option<(Round, ScanPosition)>,
}

/// The pages that a scan may still make dirty, read, and load into the cache. The last group may overdraw them.
struct Budget {
    dirty: Saturating<usize>,
    reads: Saturating<usize>,
    preloads: Saturating<usize>,
}

impl Budget {
    fn is_used_up(&self) -> bool {
        [self.dirty, self.reads, self.preloads].contains(&Saturating(0))
    }
}

impl PageScan {
    /// Scans until the round ends or a budget is used up. Blocks. Errors: Io, Corrupt.
    pub(crate) fn run(self) -> Result<PagePlan, StoreError> {
        let (mut work, mut from) = (VecDeque::new(), &self.from.key[..]);
        let mut budget = Budget {
            dirty: Saturating(self.pages_max),
            reads: Saturating(PAGE_READS_MAX),
            preloads: Saturating(self.state.source.preload_bytes() / PAGE),
        };

        for &id in &TreeId::ALL[self.from.tree..] {
            let (tree, root) = self.state.view().with_mode(ReadMode::SinglePass).tree(id);
            let mut walk = Walk { scan: &self, tree, budget: &mut budget, work: &mut work, stopped_at: None };
            walk.visit_root(root, from)?;

            if let Some(key) = walk.stopped_at {
                let position = self.from.resume_at(&self.state, id, key)?;
                return Ok(PagePlan { work, next: Some((self.round, position)) });
            }
            from = b"";
        }

        let next = (self.round == Round::Branches).then(|| (Round::Leaves, ScanPosition::default()));
        Ok(PagePlan { work, next })
    }
}

/// A branch, and the separator at which its keys begin.
struct Branch<'a> {
    node: NodeRef<'a>,
    lower_bound: Vec<u8>,
    has_sparse_leaves: bool,
}

impl Branch<'_> {
    /// The link to a child; None if the child is dirty.
    fn link(&self, i: usize) -> Option<Link> {
        if let Location::Disk(link) = self.node.page().child(i) { Some(link) } else { None }
    }
}

/// The part of a scan that covers one tree.
struct Walk<'w, 'a> {
    scan: &'a PageScan,
    tree: Tree<'a>,
    budget: &'w mut Budget,
    work: &'w mut VecDeque<Group>,
    /// The first key that was not visited, once a budget is used up.
    stopped_at: Option<Vec<u8>>,
}

impl<'a> Walk<'_, 'a> {
    fn visit_root(&mut self, root: &'a TreeRoot, from: &[u8]) -> Result<(), StoreError> {
        let Some(node) = self.tree.top(root)? else { return Ok(()) };
        let is_past_end = matches!(root, TreeRoot::Disk(link) if self.scan.target.is_past_end(link));
        let dirty_pages = usize::from(is_past_end) + self.extent_pages(&node);

        let level = node.page().level();
        if level > 0 {
            self.visit_branch(&self.branch(node, Vec::new()), from)?;
        }

        // A root has no neighbours, so it can only move.
        if dirty_pages > 0 {
            self.budget.dirty -= dirty_pages;
            self.work.push_back(Group {
                before_page: u64::MAX,
                tree: self.tree.id,
                level,
                key: Vec::new(),
                count: 1,
                are_sparse: false,
            });
        }
        Ok(())
    }

    /// Plans the work below a branch, from the key `from` on. Returns the estimated size of its cells after that work.
    fn visit_branch(&mut self, branch: &Branch<'a>, mut from: &[u8]) -> Result<usize, StoreError> {
        let page = branch.node.page();
        let first = if from.is_empty() { 0 } else { self.tree.covering(&branch.node, from)? };
        self.budget.reads -= 1;

        let mut children = Vec::new();
        for i in first..page.count() {
            if self.stopped_at.is_none() && self.budget.is_used_up() {
                self.stopped_at = Some(self.lower_bound(branch, i)?);
            }
            if self.stopped_at.is_some() {
                break;
            }

            children.push(match page.level() {
                1 => self.measure_leaf(branch, i)?,
                _ => self.measure_branch(branch, i, from)?,
            });
            from = b"";
        }

        // Each freed child takes its cell along. This saturates, since damaged links can inflate the estimate.
        let freed_pages = self.plan_groups(branch, first, &children)?;
        let cell_bytes = page.used_bytes() / page.count();
        Ok(page.used_bytes().saturating_sub(freed_pages * cell_bytes))
    }

    /// Visits a child that is a branch, and measures it as it will be after the work below it.
    fn measure_branch(
        &mut self,
        parent: &Branch<'a>,
        i: usize,
        from: &[u8],
    ) -> Result<Candidate, StoreError> {
        self.tree.before_child(&parent.node, i);
        let node = self.tree.child(&parent.node, i)?;
        let child = self.branch(node, self.lower_bound(parent, i)?);

        let used_bytes = self.visit_branch(&child, from)?;
        Ok(self.candidate(parent, i, Some(used_bytes), self.extent_pages(&child.node)))
    }

    /// Measures a leaf by its link, or reads it if the round needs its extents.
    fn measure_leaf(&mut self, parent: &Branch<'a>, i: usize) -> Result<Candidate, StoreError> {
        let link = parent.link(i);
        if self.scan.round == Round::Leaves {
            // The next checkpoint writes a dirty leaf anyway, but leaves its extents where they are.
            if link.is_none_or(|link| link.may_have_extents()) {
                self.tree.before_child(&parent.node, i);
                let leaf = self.tree.child(&parent.node, i)?;
                self.budget.reads -= usize::from(link.is_some());
                return Ok(self.candidate(
                    parent,
                    i,
                    Some(leaf.page().used_bytes()),
                    self.extent_pages(&leaf),
                ));
            }
        }

        // The sums include large keys and values, so a size above one page says nothing about the cells.
        let used_bytes = link.map(|link| link.sums.leaf_bytes() as usize);
        Ok(self.candidate(parent, i, used_bytes.filter(|bytes| *bytes <= PAGE - HEADER), 0))
    }

    fn branch(&self, node: NodeRef<'a>, lower_bound: Vec<u8>) -> Branch<'a> {
        let has_sparse_leaves = self.scan.round == Round::Branches && select::has_sparse_leaves(node.page());
        Branch { node, lower_bound, has_sparse_leaves }
    }

    fn candidate(
        &self,
        parent: &Branch<'a>,
        i: usize,
        used_bytes: Option<usize>,
        extent_pages: usize,
    ) -> Candidate {
        let link = parent.link(i);
        let is_misplaced =
            link.is_some_and(|link| parent.has_sparse_leaves || self.scan.target.is_past_end(&link));
        Candidate { used_bytes: link.and(used_bytes), is_misplaced, extent_pages }
    }

    /// Adds the groups among these children, which begin at index `first`, to the plan. Returns the pages they free.
    fn plan_groups(
        &mut self,
        parent: &Branch<'a>,
        first: usize,
        children: &[Candidate],
    ) -> Result<usize, StoreError> {
        let (level, end) = (parent.node.page().level() - 1, first + children.len());
        let (mut i, mut freed_pages) = (first, 0);

        while i < end {
            let Some(size) = select::leading_group(&children[i - first..]) else {
                i += 1;
                continue;
            };
            assert!((1..=end - i).contains(&size.nodes), "a group consists of measured children");

            self.preload(&parent.node, i..i + size.nodes)?;
            let key = self.lower_bound(parent, i)?;
            self.work.push_back(Group {
                before_page: u64::MAX,
                tree: self.tree.id,
                level,
                key,
                count: size.nodes,
                are_sparse: parent.has_sparse_leaves,
            });
            self.budget.dirty -= size.dirty_pages;
            freed_pages += size.freed_pages;
            i += size.nodes;

            // With their extents, the leaves of a single branch can exceed the cache.
            if level == 0 && i < end && self.budget.preloads.0 == 0 {
                self.stopped_at = Some(self.lower_bound(parent, i)?);
                break;
            }
        }
        Ok(freed_pages)
    }

    /// Loads a group into the cache, with the extents that the writer will rewrite.
    fn preload(&mut self, parent: &NodeRef<'a>, group: Range<usize>) -> Result<(), StoreError> {
        let tree = self.tree.with_mode(ReadMode::Scan);
        tree.read_children_ahead(parent, group.clone());
        let nodes = group.map(|i| tree.child(parent, i)).collect::<Result<Vec<_>, _>>()?;
        self.budget.preloads -= nodes.len();

        let used_bytes: usize = nodes.iter().map(|node| node.page().used_bytes()).sum();
        let will_pack = used_bytes.div_ceil(PACKED_BYTES) < nodes.len();
        let mut filled_bytes = 0;

        for node in &nodes {
            let mut extents = select::extents_to_rewrite(node.page(), self.scan.target);
            if will_pack {
                extents.extend(select::extents_split_by_packing(node.page(), &mut filled_bytes));
            }
            extents.sort_unstable();
            extents.dedup();

            for extent in extents {
                let parts = node.page().large_refs().map(|(.., large)| large);
                tree.load_extent(node, parts.filter(|large| large.extent == extent))?;
                self.budget.preloads -= extent.pages as usize;
            }
        }
        Ok(())
    }

    /// The size of those extents of a node that should be rewritten.
    fn extent_pages(&self, node: &NodeRef<'a>) -> usize {
        let extents = select::extents_to_rewrite(node.page(), self.scan.target);
        extents.iter().map(|extent| extent.pages as usize).sum()
    }

    /// The separator at which the keys of a child begin. The first cell of a branch has none of its own.
    fn lower_bound(&self, parent: &Branch<'a>, i: usize) -> Result<Vec<u8>, StoreError> {
        Ok(if i == 0 { parent.lower_bound.clone() } else { self.tree.key(&parent.node, i)?.to_vec() })
    }
}
