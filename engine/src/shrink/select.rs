//! The rules that select pages and extents for shrinking. They read nothing.
//!
//! The scan applies them to a published root. The writer checks the extents again, since its own tree is newer.

use crate::page::extent::{Extent, LargeRef, Usage};
use crate::page::{HEADER, Link, PAGE, PageView, SLOT_BYTES};
use crate::tree::pack::packed_pages;
use crate::tree_id::TreeId;

/// The fill target of a packed page. It leaves room, so that the next insert does not split the page.
pub(super) const PACKED_BYTES: usize = (PAGE - HEADER) * 19 / 20;
/// Packing does not begin at a fuller node, which could take few cells from its neighbour.
const FIRST_NODE_BYTES_MAX: usize = PACKED_BYTES * 9 / 10;
/// The most neighbours in one group, and the most pages including their extents. These bound a step of the writer.
const GROUP_NODES_MAX: usize = 16;
const GROUP_PAGES_MAX: usize = 64;
/// A group is packed if that frees at least one of this many nodes. The file does not store the free space of a leaf,
/// so packing mostly saves memory.
const PACKED_PAGES_PER_FREED: usize = 2;
/// The leaves of a branch are written again if that frees at least one of this many of their pages.
const SHARED_PAGES_PER_FREED: usize = 8;
/// An extent is sparse if more than its size divided by this is unused.
const SPARSE_DIVISOR: u64 = 16;
/// The sparse extents of a page are rewritten if that frees at least one of this many pages.
const EXTENT_PAGES_PER_FREED: usize = 10;

/// The state of the file that a pass aims at.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ShrinkTarget {
    /// The page at which the file could end.
    pub(crate) end: u64,
    /// If set, values that could use the dictionary with this number, but do not, are rewritten.
    pub(crate) dictionary: Option<u8>,
    /// The writer leaves an extent where it is if the tree's dirty bytes would exceed this.
    pub(crate) dirty_bytes_max: usize,
}

impl ShrinkTarget {
    pub(super) fn is_past_end(&self, link: &Link) -> bool {
        link.extent().range().end > self.end
    }
}

/// A node that may be relocated, or packed with its neighbours.
#[derive(Debug, Clone, Copy)]
pub(super) struct Candidate {
    /// The size of its cells. None if it is unknown, or if the node is dirty and so not worth packing.
    pub(super) used_bytes: Option<usize>,
    /// Whether it is past the target end, or among [sparse leaves](has_sparse_leaves).
    pub(super) is_misplaced: bool,
    /// The size of its [`extents_to_rewrite`].
    pub(super) extent_pages: usize,
}

impl Candidate {
    fn must_move(&self) -> bool {
        self.is_misplaced || self.extent_pages > 0
    }
}

/// The size of a group of neighbours, and the estimated effect of rewriting it.
pub(super) struct GroupSize {
    pub(super) nodes: usize,
    pub(super) dirty_pages: usize,
    pub(super) freed_pages: usize,
}

/// Selects the group that begins with the first of these neighbours. None if that node can stay as it is.
pub(super) fn leading_group(neighbours: &[Candidate]) -> Option<GroupSize> {
    let neighbours = &neighbours[..neighbours.len().min(GROUP_NODES_MAX)];
    let moving = neighbours.iter().take_while(|node| node.must_move()).count();
    let (wanted, freed_pages) = worth_packing(neighbours).unwrap_or((moving, 0));

    // The first node is exempt from the limit. Otherwise one with large extents could never move.
    let (mut nodes, mut pages) = (0, 0);
    for node in &neighbours[..wanted] {
        let with_node = pages + 1 + node.extent_pages;
        if nodes > 0 && with_node > GROUP_PAGES_MAX {
            break;
        }
        (nodes, pages) = (nodes + 1, with_node);
    }

    (nodes > 0).then(|| GroupSize { nodes, dirty_pages: pages - freed_pages.min(nodes - 1), freed_pages })
}

/// Returns the most leading nodes that are worth packing, and how many pages that frees.
fn worth_packing(neighbours: &[Candidate]) -> Option<(usize, usize)> {
    if neighbours.first()?.used_bytes? > FIRST_NODE_BYTES_MAX {
        return None;
    }

    let (mut total_bytes, mut longest) = (0, None);
    for (nodes, bytes) in (1..).zip(neighbours.iter().map_while(|node| node.used_bytes)) {
        total_bytes += bytes.min(PACKED_BYTES);
        let freed_pages = nodes - total_bytes.div_ceil(PACKED_BYTES).clamp(1, nodes);
        // A full node at the end would be rewritten for no gain.
        if bytes < PACKED_BYTES && freed_pages * PACKED_PAGES_PER_FREED >= nodes {
            longest = Some((nodes, freed_pages));
        }
    }
    longest
}

/// Whether the pages that the leaves of a branch share have too many unused bytes.
pub(super) fn has_sparse_leaves(branch: PageView<'_>) -> bool {
    branch.level() == 1 && branch.spare_pages() as usize * SHARED_PAGES_PER_FREED > branch.child_pages().len()
}

/// The extents of a page that should be rewritten: those past the target end, those with values to recompress, and
/// sparse ones if that frees enough pages.
pub(super) fn extents_to_rewrite(page: PageView<'_>, target: ShrinkTarget) -> Vec<Extent> {
    let usages = page.usages();
    let to_recompress = extents_to_recompress(page, target);
    let merges_sparse = is_worth_merging(page, &usages);

    let is_selected = |usage: &&Usage| {
        usage.extent.page >= target.end
            || to_recompress.contains(&usage.extent)
            || (merges_sparse && is_sparse(usage))
    };
    usages.iter().filter(is_selected).map(|usage| usage.extent).collect()
}

fn extents_to_recompress(page: PageView<'_>, target: ShrinkTarget) -> Vec<Extent> {
    // Only the history uses dictionaries.
    let Some(number) = target.dictionary.filter(|_| page.tree() == TreeId::Key as u8) else {
        return Vec::new();
    };
    let is_stale = |large: &LargeRef| large.suits_dictionary() && large.dictionary != number;
    page.large_refs().map(|(.., large)| large).filter(is_stale).map(|large| large.extent).collect()
}

fn is_sparse(usage: &Usage) -> bool {
    usage.live < usage.extent.bytes() - usage.extent.bytes() / SPARSE_DIVISOR
}

/// Whether merging the sparse ones of these extents frees enough pages.
fn is_worth_merging(page: PageView<'_>, usages: &[Usage]) -> bool {
    let sparse: Vec<Extent> =
        usages.iter().filter(|usage| is_sparse(usage)).map(|usage| usage.extent).collect();
    let pages: usize = sparse.iter().map(|extent| extent.pages as usize).sum();
    let values = page.large_refs().filter(|(.., large)| sparse.contains(&large.extent));
    let merged_pages = packed_pages(values.map(|(.., large)| large.stored));

    let freed_pages = pages.saturating_sub(merged_pages);
    freed_pages > 0 && freed_pages * EXTENT_PAGES_PER_FREED >= pages
}

/// The extents that two pages would need after packing this one. An extent has one owner, so these are rewritten.
/// `filled_bytes` tracks the last packed page from one neighbour to the next.
pub(super) fn extents_split_by_packing(page: PageView<'_>, filled_bytes: &mut usize) -> Vec<Extent> {
    let mut extents = Vec::new();
    for cell in 0..page.count() {
        let bytes = page.cell_bytes(cell) + SLOT_BYTES;
        *filled_bytes += bytes;

        if *filled_bytes > PACKED_BYTES {
            // This cell begins the next page.
            *filled_bytes = bytes;
            let (left, right): (Vec<_>, Vec<_>) = page.large_refs().partition(|(i, ..)| *i < cell);
            let is_left = |extent: &Extent| left.iter().any(|(.., large)| large.extent == *extent);
            extents.extend(right.iter().map(|(.., large)| large.extent).filter(is_left));
        }
    }
    extents
}
