//! The searches that read every leaf. They find the bytes that removed entries have left in used pages, the values of
//! a dictionary, or the dictionaries without values.
//!
//! A search runs in bounded pieces, each on the newest root. A cell never changes its key, so resuming by key misses
//! nothing that existed from the first piece to the last.

use std::collections::VecDeque;

use super::position::ScanPosition;
use super::renewal::Survey;
use crate::error::StoreError;
use crate::file::access::ReadMode;
use crate::page::extent::{ALIGN_BYTES, Extent, LargeRef};
use crate::page::{Link, Location, PAGE, PageView};
use crate::root::State;
use crate::tree::edit::erase::Erasure;
use crate::tree::node::NodeRef;
use crate::tree::search::{Tree, TreeRoot};
use crate::tree_id::{TREES, TreeId};

/// The most nodes that one piece reads.
const NODES_MAX: usize = if cfg!(test) { 50 } else { 8192 };

/// What a search looks for.
#[derive(Debug)]
pub(crate) enum Goal {
    /// A sample for the successor of a dictionary.
    Survey(Box<Survey>),
    /// The extents with values that use the dictionary with this number.
    Values(u8),
    /// A usage scan: the numbers of the retired dictionaries for which no value has been found yet. They get no new
    /// values, so a reference that still exists at the end existed when its key was visited.
    Unused(Vec<u8>),
    /// Separators that are parts of removed keys. Those of the history are only revisions.
    Separators,
    /// Pages and extents with bytes that no cell refers to.
    Slack,
}

#[derive(Debug)]
pub(crate) struct Search {
    pub(crate) goal: Goal,
    from: ScanPosition,
    /// What the last piece has found, for the writer.
    pub(crate) work: VecDeque<(TreeId, Erasure)>,
    /// What the running piece may still make dirty, and read.
    pages_left: usize,
    nodes_left: usize,
}

impl Search {
    pub(crate) fn new(goal: Goal) -> Search {
        Search { goal, from: ScanPosition::default(), work: VecDeque::new(), pages_left: 0, nodes_left: 0 }
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.from.tree == TREES && self.work.is_empty()
    }

    /// Runs one piece, whose work makes about `pages_max` pages dirty. A usage scan reads that many instead. Blocks.
    /// Errors: Io, Corrupt.
    pub(super) fn advance(mut self, state: &State, pages_max: usize) -> Result<Search, StoreError> {
        (self.pages_left, self.nodes_left) = (pages_max, NODES_MAX);
        while let Some(&id) = TreeId::ALL.get(self.from.tree) {
            let (tree, root) = state.view().with_mode(ReadMode::SinglePass).tree(id);
            let is_wanted = match self.goal {
                Goal::Survey(_) | Goal::Values(_) | Goal::Unused(_) => id == TreeId::Key,
                Goal::Separators => id != TreeId::Key,
                Goal::Slack => true,
            };

            if is_wanted && let Some(top) = tree.top(root)? {
                let from = std::mem::take(&mut self.from.key);
                let link = if let TreeRoot::Disk(link) = root { vec![(0, *link)] } else { Vec::new() };
                let has_slack = !self.leaves_with_slack(tree, link)?.is_empty();
                if let Some(key) = self.visit(state, tree, (&top, has_slack), b"", &from)? {
                    self.from = self.from.resume_at(state, id, key)?;
                    break;
                }
            }
            self.from = ScanPosition::after(id);
        }
        Ok(self)
    }

    /// Visits the subtree after the separator `low`, from the key `from` on. Returns where it stopped, if it did.
    /// `has_slack` says that the node is a leaf in pages with slack.
    fn visit<'a>(
        &mut self,
        state: &State,
        tree: Tree<'a>,
        (node, has_slack): (&NodeRef<'a>, bool),
        low: &[u8],
        from: &[u8],
    ) -> Result<Option<Vec<u8>>, StoreError> {
        self.nodes_left = self.nodes_left.saturating_sub(1);
        if let Some(erasure) = self.inspect(state, tree, (node, has_slack), low)? {
            self.pages_left = self.pages_left.saturating_sub(1);
            self.work.push_back((tree.id, erasure));
        }
        if node.page().is_leaf() {
            return Ok(None);
        }

        let first = if from.is_empty() { 0 } else { tree.covering(node, from)? };
        let with_slack = self.leaves_with_slack(tree, node.page().links().collect())?;
        for i in first..node.page().count() {
            let has_slack = with_slack.contains(&i);
            if !has_slack && self.skips(node.page().child(i)) {
                continue;
            }

            let low = if i == 0 { low.to_vec() } else { tree.key(node, i)?.to_vec() };
            if i > first && (self.pages_left == 0 || self.nodes_left == 0) {
                return Ok(Some(low));
            }

            tree.before_child(node, i);
            let found = self.work.len();
            let rest = self.visit(
                state,
                tree,
                (&tree.child(node, i)?, has_slack),
                &low,
                if i == first { from } else { b"" },
            )?;
            if rest.is_some() {
                return Ok(rest);
            }
            if self.work.len() > found {
                // Caches the page, so that the writer does not wait for the disk.
                tree.with_mode(ReadMode::Scan).child(node, i)?;
            }
        }
        Ok(None)
    }

    /// Whether the link to a child shows that there is nothing to find in it.
    fn skips(&self, child: Location<Link>) -> bool {
        !matches!(self.goal, Goal::Separators)
            && matches!(child, Location::Disk(link) if !link.may_have_extents())
    }

    /// Of the children of one parent, the leaves that must move so that the bytes of former ones are freed.
    fn leaves_with_slack(
        &self,
        tree: Tree<'_>,
        mut links: Vec<(usize, Link)>,
    ) -> Result<Vec<usize>, StoreError> {
        links.retain(|(_, link)| link.is_encoded() && matches!(self.goal, Goal::Slack));
        links.sort_unstable_by_key(|(_, link)| link.offset());

        // A leaf that moves leaves slack in both its pages, so all that are connected by pages move together.
        let mut found = Vec::new();
        for run in links.chunk_by(|(_, a), (_, b)| a.extent().range().contains(&b.page)) {
            let (_, last) = run[run.len() - 1];
            let is_dense = run[0].1.bytes().start == 0
                && run.is_sorted_by(|(_, a), (_, b)| b.offset() - a.offset() == a.bytes().len() as u64);
            if !is_dense || has_dead_end(tree, last.extent(), last.bytes().end)? {
                found.extend(run.iter().map(|(i, _)| i));
            }
        }
        Ok(found)
    }

    fn inspect<'a>(
        &mut self,
        state: &State,
        tree: Tree<'a>,
        (node, has_slack): (&NodeRef<'a>, bool),
        low: &[u8],
    ) -> Result<Option<Erasure>, StoreError> {
        let (page, order) = (node.page(), tree.order());
        let extents = match &mut self.goal {
            Goal::Survey(survey) => return survey.add(tree, node).map(|()| None),
            Goal::Unused(numbers) => {
                numbers.retain(|number| !uses_dictionary(state, node, *number));
                self.pages_left = if numbers.is_empty() { 0 } else { self.pages_left.saturating_sub(1) };
                return Ok(None);
            }
            // Each separator is the lower bound of exactly one leaf.
            Goal::Separators => {
                let is_stale =
                    page.is_leaf() && !order.stem(&tree.key(node, 0)?).starts_with(order.stem(low));
                return Ok(is_stale.then(|| Erasure::Separator(low.to_vec())));
            }
            Goal::Values(number) => {
                extents_where(page, |parts| Ok(parts.iter().any(|part| part.dictionary == *number)))?
            }
            Goal::Slack => extents_where(page, |parts| {
                tree.record_damage(has_dead_part(tree, parts), || node.page_hint(0))
            })?,
        };
        if extents.is_empty() && !has_slack {
            return Ok(None);
        }

        for extent in &extents {
            let parts = page.large_refs().map(|(.., large)| large).filter(|large| large.extent == *extent);
            tree.with_mode(ReadMode::Scan).load_extent(node, parts)?;
            self.pages_left = self.pages_left.saturating_sub(extent.pages as usize);
        }
        let keys = match page.first_keyed() < page.count() {
            true => tree.key(node, page.first_keyed())?.to_vec()..=tree.key(node, page.count() - 1)?.to_vec(),
            false => low.to_vec()..=low.to_vec(),
        };
        Ok(Some(Erasure::Nodes { level: page.level(), keys, extents }))
    }
}

/// Whether a value of the node uses a dictionary. A value that is being moved keeps its own, unless that is withdrawn.
fn uses_dictionary(state: &State, node: &NodeRef<'_>, number: u8) -> bool {
    let is_moving =
        matches!(node, NodeRef::Dirty(node) if node.blobs().any(|blob| blob.dictionary() == number));
    (is_moving && !state.dictionaries.is_withdrawn(number))
        || node.page().large_refs().any(|(.., large)| large.dictionary == number)
}

/// Selects extents of a page. `is_wanted` gets the references to one, in the order of their offsets.
fn extents_where(
    page: PageView<'_>,
    is_wanted: impl Fn(&[LargeRef]) -> Result<bool, StoreError>,
) -> Result<Vec<Extent>, StoreError> {
    let mut all: Vec<LargeRef> = page.large_refs().map(|(.., large)| large).collect();
    all.sort_unstable_by_key(|large| (large.extent, large.at));

    let mut extents = Vec::new();
    for parts in all.chunk_by(|a, b| a.extent == b.extent) {
        if is_wanted(parts)? {
            extents.push(parts[0].extent);
        }
    }
    Ok(extents)
}

/// Whether an extent has more than these keys and values. The references show that, except within its last page.
fn has_dead_part(tree: Tree<'_>, parts: &[LargeRef]) -> Result<bool, StoreError> {
    let (extent, mut end) = (parts[0].extent, 0usize);
    for part in parts {
        if part.at as usize != end.next_multiple_of(ALIGN_BYTES) {
            return Ok(true);
        }
        end = part.at as usize + part.stored as usize;
    }

    has_dead_end(tree, extent, end)
}

/// Whether an extent has more than padding from byte `end` on.
fn has_dead_end(tree: Tree<'_>, extent: Extent, end: usize) -> Result<bool, StoreError> {
    let rest = end..extent.content_bytes();
    if rest.len() >= PAGE + ALIGN_BYTES {
        return Ok(true);
    }
    Ok(!rest.is_empty() && tree.source.read_part(extent, rest)?.iter().any(|byte| *byte != 0))
}
