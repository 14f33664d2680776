//! Aggregates over a key range without scanning it: entries, bytes, content checksum, live keys and sizes.
//!
//! A link stores the sums of its subtree, and a dirty node caches its own on first use. The sums of a range are
//! combined from the links between two descents, so the number of page reads grows with the height of the tree.
//!
//! The result equals that of a full scan. Pages that are entirely inside the range are not read, nor are large keys
//! and values. Readers that sum the same node never wait for each other.

use std::ops::{Deref, Range};

use super::node::{Node, NodeRef};
use super::search::{Tree, TreeRoot};
use super::versions;
use crate::error::StoreError;
use crate::file::map::prefetch;
use crate::file::source::Source;
use crate::page::extent::LargeRef;
use crate::page::{CellValue, Location, PAGE, PageView, Sums};
use crate::tree_id::TreeId;

/// The value of a leaf's cell. Empty for a large one, which a well-formed index does not have.
#[inline]
pub(crate) fn inline_value(page: PageView<'_>, i: usize) -> &[u8] {
    if let CellValue::Inline(range) = page.value(i) { &page.0[range] } else { &[] }
}

/// The sums of one entry.
pub(crate) fn of_entry(tree: TreeId, key: &[u8], value: &[u8]) -> Sums {
    let sums = append(append(Sums { count: 1, ..Sums::default() }, key), value);
    match (tree == TreeId::Index).then(|| versions::sums(key, key.len(), value)).flatten() {
        Some((live, sizes)) => Sums { live, sizes, ..sums },
        None => sums,
    }
}

/// The sums of a node's subtree.
pub(crate) fn of_node(node: &Node) -> Sums {
    // Without a bound the walk cannot stop early.
    let mut steps = usize::MAX;
    of_node_within(node, &mut steps).unwrap_or_default()
}

/// The sums for the link to a node that is about to be written. Errors: Corrupt if its links cannot be completed.
pub(crate) fn for_link(source: &Source, page: PageView<'_>, sums: Sums) -> Result<Sums, StoreError> {
    // Only damaged links can add up to sums this large.
    if !sums.fit() {
        return Err(source.corrupt(page.id(), "sums below the page", 1 << 48, sums.count));
    }
    if !page.has_complete_links() {
        return Err(source.corrupt(page.id(), "completeness of the links", 1, 0));
    }
    Ok(sums)
}

/// The sums of child `i` of a branch, within a budget as for [`of_node_within`].
pub(super) fn of_child(branch: &NodeRef<'_>, i: usize, steps: &mut usize) -> Option<Sums> {
    match (branch.page().child(i), branch) {
        (Location::Disk(link), _) => Some(link.sums),
        (Location::Memory(location), NodeRef::Dirty(node)) => of_node_within(node.child_at(location), steps),
        (Location::Memory(_), _) => unreachable!("a validated page never refers to memory"),
    }
}

/// Like [`of_node`], but returns None if it needs more than `steps` cells. Subtracts the steps taken. Subtotals stay
/// cached either way.
fn of_node_within(node: &Node, steps: &mut usize) -> Option<Sums> {
    if let Some(sums) = node.sums.get() {
        return Some(*sums);
    }

    let count = node.page().count();
    *steps = steps.checked_sub(count)?;
    let mut sums = Sums::default();
    if node.page().is_leaf() {
        // Cells are in no order, so the CPU cannot predict their addresses.
        prefetch(node.bytes());
        sums = cells(node.page(), Some(node), 0..count);
        // A canceled read goes on, since the next checkpoint needs these sums anyway.
        trilith_disk::slice::spend(sums.bytes as usize);
    } else {
        node.children().for_each(|child| prefetch(&**child));
        for i in 0..count {
            sums = sums.then(match node.child(i) {
                Location::Disk(link) => link.sums,
                Location::Memory(location) => of_node_within(node.child_at(location), steps)?,
            });
        }
    }

    // Another reader may have cached the same sums first.
    let _ = node.sums.set(sums);
    Some(sums)
}

/// The sums of a leaf in the file.
pub(crate) fn of_leaf(page: PageView<'_>) -> Sums {
    cells(page, None, 0..page.count())
}

/// The sums of some cells of a leaf. `node` is given if the leaf is dirty.
fn cells(page: PageView<'_>, node: Option<&Node>, range: Range<usize>) -> Sums {
    let is_index = page.tree() == TreeId::Index as u8;
    let mut sums = Sums::default();
    // Inline cells are gathered first: one checksum of a page is several times as fast as two for each cell.
    let mut gathered = Vec::with_capacity(PAGE);
    for i in range {
        let (key, large_key) = page.key(i);
        let value = page.value(i);
        sums.count += 1;
        if is_index {
            let key_len = if large_key { page.large_key(i).1 as usize } else { key.len() };
            let (live, sizes) = versions::sums(key, key_len, inline_value(page, i)).unwrap_or_default();
            sums.live += live;
            sums.sizes = sums.sizes.plus(sizes);
        }

        if let (false, CellValue::Inline(range)) = (large_key, &value) {
            gathered.extend_from_slice(key);
            gathered.extend_from_slice(&page.0[range.clone()]);
            continue;
        }

        sums = append(sums, &gathered);
        gathered.clear();
        sums = if large_key { sums.then(large(node, page.large_key(i).0)) } else { append(sums, key) };
        sums = match value {
            CellValue::Inline(range) => append(sums, &page.0[range]),
            CellValue::Large(location, _) => sums.then(large(node, location)),
        };
    }
    append(sums, &gathered)
}

fn append(sums: Sums, bytes: &[u8]) -> Sums {
    Sums { bytes: sums.bytes + bytes.len() as u64, crc: crc32c::crc32c_append(sums.crc, bytes), ..sums }
}

fn large(node: Option<&Node>, location: Location<LargeRef>) -> Sums {
    match (location, node) {
        (Location::Disk(large), _) => Sums { bytes: u64::from(large.len), crc: large.crc, ..Sums::default() },
        (Location::Memory(location), Some(node)) => {
            let blob = node.blob(location);
            Sums { bytes: blob.len() as u64, crc: blob.crc(), ..Sums::default() }
        }
        (Location::Memory(_), None) => unreachable!("a validated page never refers to memory"),
    }
}

/// Why a walk ended early.
enum Halt {
    Steps,
    Store(StoreError),
}

impl From<StoreError> for Halt {
    fn from(error: StoreError) -> Halt {
        Halt::Store(error)
    }
}

/// Visits the sums of the subtrees and cells that make up an interval, in key order.
struct SumVisitor<'w, 'a> {
    tree: Tree<'a>,
    /// The remaining budget, in cells.
    steps: &'w mut usize,
    visit: &'w mut dyn FnMut(Sums),
}

/// The keys in [from, to), except for `skipped`, which must ascend.
#[derive(Clone, Copy)]
pub(crate) struct Interval<'p, H> {
    pub(crate) from: Option<&'p [u8]>,
    pub(crate) to: Option<&'p [u8]>,
    pub(crate) skipped: &'p [H],
}

impl<'a> SumVisitor<'_, 'a> {
    fn node<H: Deref<Target = [u8]>>(
        &mut self,
        node: &NodeRef<'a>,
        interval: Interval<'_, H>,
    ) -> Result<(), Halt> {
        let page = node.page();
        if page.is_leaf() {
            return self.leaf(node, interval);
        }

        let first = interval.from.map_or(Ok(0), |from| self.tree.covering(node, from))?;
        let last = interval.to.map_or(Ok(page.count() - 1), |to| self.tree.covering(node, to))?;
        let mut rest = interval.skipped;
        for i in first..=last {
            let mut inside = 0;
            while inside < rest.len() && (i == last || self.tree.covering(node, &rest[inside])? <= i) {
                inside += 1;
            }
            let (skipped, after) = rest.split_at(inside);
            rest = after;

            let from = interval.from.filter(|_| i == first);
            let to = interval.to.filter(|_| i == last);
            // With at least one skipped key per child on average, most children are read.
            if interval.skipped.len() > last - first {
                self.tree.before_child(node, i);
            }
            self.child(node, i, Interval { from, to, skipped })?;
        }
        Ok(())
    }

    fn child<H: Deref<Target = [u8]>>(
        &mut self,
        node: &NodeRef<'a>,
        i: usize,
        interval: Interval<'_, H>,
    ) -> Result<(), Halt> {
        if interval.from.is_some() || interval.to.is_some() || !interval.skipped.is_empty() {
            return self.node(&self.tree.child(node, i)?, interval);
        }
        (self.visit)(of_child(node, i, self.steps).ok_or(Halt::Steps)?);
        Ok(())
    }

    fn leaf<H: Deref<Target = [u8]>>(
        &mut self,
        node: &NodeRef<'a>,
        interval: Interval<'_, H>,
    ) -> Result<(), Halt> {
        let page = node.page();
        let bound = |key| self.tree.lower_bound(node, key);
        let mut at = interval.from.map_or(Ok(0), |from| bound(from).map(|(i, _)| i))?;
        let end = interval.to.map_or(Ok(page.count()), |to| bound(to).map(|(i, _)| i))?;
        *self.steps = self.steps.checked_sub(end.saturating_sub(at)).ok_or(Halt::Steps)?;

        let memory = match node {
            NodeRef::Dirty(node) => Some(*node),
            _ => None,
        };
        for key in interval.skipped {
            if let (i, true) = self.tree.lower_bound(node, key)? {
                (self.visit)(cells(page, memory, at..i));
                at = i + 1;
            }
        }
        (self.visit)(cells(page, memory, at..end));
        Ok(())
    }

    fn tree<H: Deref<Target = [u8]>>(
        &mut self,
        root: &'a TreeRoot,
        interval: Interval<'_, H>,
    ) -> Result<(), Halt> {
        let empty = match (interval.from, interval.to) {
            (Some(from), Some(to)) => self.tree.order().compare(from, to).is_ge(),
            _ => false,
        };
        if empty {
            return Ok(());
        }

        if interval.from.is_none() && interval.to.is_none() && interval.skipped.is_empty() {
            match root {
                TreeRoot::Empty => {}
                TreeRoot::Disk(link) => (self.visit)(link.sums),
                TreeRoot::Memory(node) => (self.visit)(of_node_within(node, self.steps).ok_or(Halt::Steps)?),
            }
            return Ok(());
        }

        match self.tree.top(root)? {
            None => Ok(()),
            Some(top) => self.node(&top, interval),
        }
    }
}

impl<'a> Tree<'a> {
    /// Calls `visit` with sums that together cover the interval. Returns false if `steps` ran out.
    pub(crate) fn visit_sums<H: Deref<Target = [u8]>>(
        &self,
        root: &'a TreeRoot,
        interval: Interval<'_, H>,
        steps: &mut usize,
        visit: &mut dyn FnMut(Sums),
    ) -> Result<bool, StoreError> {
        match (SumVisitor { tree: *self, steps, visit }).tree(root, interval) {
            Ok(()) => Ok(true),
            Err(Halt::Steps) => Ok(false),
            Err(Halt::Store(error)) => Err(error),
        }
    }
}
