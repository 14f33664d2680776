//! Aggregates over a key range without scanning it: entries, bytes, content checksum, live keys and sizes.
//!
//! A link stores the sums of its subtree, and a dirty node caches its own on first use. The sums of a range are
//! combined from the links between two descents, so the number of page reads grows with the height of the tree.
//!
//! The result equals that of a full scan. Pages that are entirely inside the range are not read, nor are large keys
//! and values. Readers that sum the same node never wait for each other.

use std::ops::{Deref, Range};

use super::lengths::{self, Lengths};
use super::node::{Node, NodeRef};
use super::search::{Tree, TreeRoot};
use crate::error::StoreError;
use crate::file::map::prefetch;
use crate::page::extent::LargeRef;
use crate::page::order::REVISION_BYTES;
use crate::page::sizes::Sizes;
use crate::page::{CellValue, Location, PAGE, PageView, Sums, VALUE_INLINE_MAX};
use crate::tree_id::TreeId;

/// The first byte of a value in tree `Index` gives its *weight*: how it changes the number of live keys. A put of a
/// live key has weight 0.
pub(crate) const PUT_AGAIN: u8 = 0;
/// A put of a key that was not live, or whose older entries are compacted: weight 1.
pub(crate) const PUT_FIRST: u8 = 1;
/// A tombstone after a put: weight -1.
pub(crate) const TOMBSTONE: u8 = 2;
/// A tombstone whose older entries are compacted: weight 0.
pub(crate) const TOMBSTONE_FIRST: u8 = 3;

/// The value of a leaf's cell. Empty for a large one, which a well-formed index does not have.
#[inline]
pub(crate) fn inline_value(page: PageView<'_>, i: usize) -> &[u8] {
    if let CellValue::Inline(range) = page.value(i) { &page.0[range] } else { &[] }
}

/// What an entry of tree `Index` adds to the number of live keys.
pub(crate) fn weight(value: &[u8]) -> i64 {
    match value.first() {
        Some(&PUT_FIRST) if value.len() <= VALUE_INLINE_MAX => 1,
        Some(&TOMBSTONE) if value.len() <= VALUE_INLINE_MAX => -1,
        _ => 0,
    }
}

/// Whether the entry before this one in tree `Index` is a put of the same key.
pub(crate) fn follows_put(value: &[u8]) -> bool {
    matches!(value.first(), Some(&(PUT_AGAIN | TOMBSTONE)))
}

/// The part of a value that sums cover and repairs exchange, and the lengths after it.
#[inline]
pub(crate) fn content(tree: TreeId, value: &[u8]) -> (&[u8], Option<Lengths>) {
    if tree == TreeId::Index && value.len() <= VALUE_INLINE_MAX {
        lengths::split(value)
    } else {
        (value, None)
    }
}

/// What an entry of tree `Index` adds to the sizes. A put adds its key and value to the live ones, and any entry
/// subtracts those of the put before it.
#[inline]
fn sizes(entry_len: usize, content: &[u8], lengths: Option<Lengths>) -> Sizes {
    let Some(Lengths { value, previous }) = lengths else { return Sizes::UNKNOWN };
    let key = entry_len.saturating_sub(REVISION_BYTES) as i64;
    let replaced = match (follows_put(content), previous) {
        (false, _) => 0,
        (true, Some(previous)) => key + i64::from(previous),
        (true, None) => return Sizes::UNKNOWN,
    };
    let total = key + i64::from(value);
    let added = if matches!(content.first(), Some(&(PUT_AGAIN | PUT_FIRST))) { total } else { 0 };
    Sizes { total: total as u64, live: added - replaced }
}

/// The sums of one entry.
pub(crate) fn of_entry(tree: TreeId, key: &[u8], value: &[u8]) -> Sums {
    let (content, lengths) = content(tree, value);
    let mut sums = append(append(Sums { count: 1, ..Sums::default() }, key), content);
    if tree == TreeId::Index {
        (sums.live, sums.sizes) = (weight(content), sizes(key.len(), content, lengths));
    }
    sums
}

/// The sizes of a page's subtree.
pub(crate) fn sizes_of(node: &NodeRef<'_>) -> Sizes {
    let page = node.page();
    match node {
        NodeRef::Dirty(node) => of_node(node).sizes,
        _ if page.is_leaf() => cells(page, None, 0..page.count()).sizes,
        _ => (0..page.count()).fold(Sizes::default(), |sizes, i| match page.child(i) {
            Location::Disk(link) => sizes.plus(link.sums.sizes),
            Location::Memory(_) => unreachable!("a validated page never refers to memory"),
        }),
    }
}

/// The sums of a node's subtree.
pub(crate) fn of_node(node: &Node) -> Sums {
    // Without a bound the walk cannot stop early.
    let mut steps = usize::MAX;
    of_node_within(node, &mut steps).unwrap_or_default()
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
            if !node.page().has_sizes(i) {
                sums.sizes = Sizes::absent(node.page().tree());
            }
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
        let mut value = page.value(i);
        sums.count += 1;
        match &mut value {
            _ if !is_index => {}
            CellValue::Inline(range) => {
                let (content, lengths) = lengths::split(&page.0[range.clone()]);
                let key_len = if large_key { page.large_key(i).1 as usize } else { key.len() };
                sums.live += weight(content);
                sums.sizes = sums.sizes.plus(sizes(key_len, content, lengths));
                range.end = range.start + content.len();
            }
            CellValue::Large(..) => sums.sizes = Sizes::UNKNOWN,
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
