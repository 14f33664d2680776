//! Key lookup: the descent through one tree, for readers and for the writer.
//!
//! A descent changes nothing. It allocates only for pages that are not cached. The first read of a page also
//! checks its keys against the separators above it.

use std::cmp::Ordering;
use std::io::ErrorKind;
use std::ops::Range;
use std::sync::Arc;

use super::node::{Node, NodeRef};
use crate::error::{PageHint, StoreError};
use crate::file::access::{Access, Generation, ReadMode};
use crate::file::source::Source;
use crate::file::window::Window;
use crate::page::extent::LargeRef;
use crate::page::order::Order;
use crate::page::value::Value;
use crate::page::{CellValue, LEAF_CELL_HEAD, Link, Location, PAGE, VALUE_INLINE_MAX};
use crate::tree_id::TreeId;

/// The field in the error for keys that are out of order.
pub(crate) const KEY_ORDER: &str = "key order";
/// The field in the error for keys outside the range that their ancestors give them.
pub(crate) const KEY_BOUNDS: &str = "key bounds";

/// The root of one tree.
#[derive(Debug, Clone, Default)]
pub(crate) enum TreeRoot {
    #[default]
    Empty,
    Disk(Link),
    Memory(Arc<Node>),
}

impl From<Option<Link>> for TreeRoot {
    fn from(link: Option<Link>) -> TreeRoot {
        link.map_or(TreeRoot::Empty, TreeRoot::Disk)
    }
}

/// The key range of a subtree, as two separator cells: `from` is inclusive, `to` exclusive. None is unbounded.
#[derive(Debug, Default)]
pub(crate) struct Bounds<'a> {
    pub(crate) from: Option<(NodeRef<'a>, usize)>,
    pub(crate) to: Option<(NodeRef<'a>, usize)>,
}

impl<'a> Bounds<'a> {
    /// The bounds of the node at the end of a path from the root.
    pub(crate) fn of(path: &[(NodeRef<'a>, usize)]) -> Bounds<'a> {
        path.iter().fold(Bounds::default(), |bounds, (branch, i)| bounds.of_child(branch, *i))
    }

    /// Narrows the bounds of a branch to those of child `i`.
    pub(crate) fn of_child(mut self, branch: &NodeRef<'a>, i: usize) -> Bounds<'a> {
        if i > 0 {
            self.from = Some((branch.clone(), i));
        }
        if i + 1 < branch.page().count() {
            self.to = Some((branch.clone(), i + 1));
        }
        self
    }
}

/// Read access to one tree.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Tree<'a> {
    pub(crate) source: &'a Source,
    pub(crate) id: TreeId,
    pub(crate) mode: ReadMode,
    /// The generation of the root, if the tree is read through one.
    pub(crate) generation: Option<&'a Arc<Generation>>,
}

impl<'a> Tree<'a> {
    /// Blocking access without a root.
    pub(crate) fn new(source: &'a Source, id: TreeId) -> Tree<'a> {
        Tree { source, id, mode: ReadMode::Blocking, generation: None }
    }

    pub(crate) fn with_mode(self, mode: ReadMode) -> Tree<'a> {
        Tree { mode, ..self }
    }

    #[inline]
    pub(crate) fn access(&self) -> Access<'a> {
        Access { source: self.source, tree: self.id, mode: self.mode, generation: self.generation }
    }

    pub(crate) fn order(&self) -> Order {
        Order::of(self.id)
    }

    /// Records corruption in the damage log, even if the caller ignores the error.
    #[inline]
    pub(crate) fn record_damage<T>(
        &self,
        read: Result<T, StoreError>,
        hint: impl FnOnce() -> PageHint,
    ) -> Result<T, StoreError> {
        read.map_err(|error| self.failed(error, hint))
    }

    #[cold]
    fn failed(&self, mut error: StoreError, hint: impl FnOnce() -> PageHint) -> StoreError {
        match &mut error {
            // The read that completes the miss may find damage.
            StoreError::NotCached(miss) => miss.hint = hint(),
            error => self.source.damage_log().record(self.id, error, hint()),
        }
        error
    }

    /// Counts work towards the slice of a long read, which may pause here. Errors: Io, if the read is canceled.
    #[inline]
    fn spend(&self, bytes: usize) -> Result<(), StoreError> {
        match trilith_disk::slice::spend(bytes) {
            true => Ok(()),
            false => Err(self.source.io("read")(ErrorKind::Interrupted.into())),
        }
    }

    /// The root's node; None for an empty tree.
    pub(crate) fn top(&self, root: &'a TreeRoot) -> Result<Option<NodeRef<'a>>, StoreError> {
        Ok(match root {
            TreeRoot::Empty => None,
            TreeRoot::Memory(node) => Some(NodeRef::Dirty(node)),
            TreeRoot::Disk(link) => Some(self.root_page(link)?),
        })
    }

    /// Reads a clean page. `fits` checks its key bounds on the first read.
    #[inline]
    fn page(
        &self,
        link: &Link,
        level: Option<u8>,
        fits: impl FnOnce(&NodeRef<'a>) -> Result<bool, StoreError>,
    ) -> Result<NodeRef<'a>, StoreError> {
        self.access().page(link, level, |page| fits(&page.into())).map(NodeRef::from)
    }

    /// A root on disk.
    pub(crate) fn root_page(&self, link: &Link) -> Result<NodeRef<'a>, StoreError> {
        self.record_damage(self.page(link, None, |_| Ok(true)), || PageHint::ROOT)
    }

    /// Reads a child of a branch. Checks only the key bounds that the branch itself knows.
    #[inline]
    pub(crate) fn child(&self, node: &NodeRef<'a>, i: usize) -> Result<NodeRef<'a>, StoreError> {
        self.child_within(node, i, || None)
    }

    /// Reads a child of a branch. On the first read, `bounds` supplies the bounds of the branch, if they are known.
    #[inline]
    pub(crate) fn child_within(
        &self,
        node: &NodeRef<'a>,
        i: usize,
        bounds: impl FnOnce() -> Option<Bounds<'a>>,
    ) -> Result<NodeRef<'a>, StoreError> {
        self.spend(PAGE)?;
        match (node.page().child(i), node) {
            (Location::Memory(location), NodeRef::Dirty(node)) => Ok(NodeRef::Dirty(node.child_at(location))),
            (Location::Disk(link), _) => {
                let fits = |page: &NodeRef<'a>| self.fits(page, node, i, bounds);
                self.record_damage(self.page(&link, Some(node.page().level() - 1), fits), || {
                    node.page_hint(i)
                })
            }
            (Location::Memory(_), _) => unreachable!("a validated page never refers to memory"),
        }
    }

    /// Checks a child's keys against the separators above it. Returns false if some bounds are unknown. Errors:
    /// Corrupt if a key is out of bounds.
    #[cold]
    pub(crate) fn fits(
        &self,
        child: &NodeRef<'a>,
        node: &NodeRef<'a>,
        i: usize,
        above: impl FnOnce() -> Option<Bounds<'a>>,
    ) -> Result<bool, StoreError> {
        let inside = i > 0 && i + 1 < node.page().count();
        let above = if inside { None } else { above() };
        let mut known = inside || above.is_some();
        let bounds = above.unwrap_or_default().of_child(node, i);

        let (first, count) = (child.page().first_keyed(), child.page().count());
        if first == count {
            return Ok(known);
        }
        for (bound, cell, is_below) in [(bounds.from, first, false), (bounds.to, count - 1, true)] {
            let Some((branch, at)) = bound else { continue };
            // An unreadable key is reported separately. It must not make the rest of the page unreadable.
            let compared = self.key(&branch, at).and_then(|key| self.compare(child, cell, &key));
            match compared {
                Ok(order) if order.is_lt() == is_below => {}
                Ok(_) => return Err(self.malformed(child, KEY_BOUNDS, cell)),
                Err(_) => known = false,
            }
        }
        Ok(known)
    }

    /// Reads the large key or value of cell `i`.
    pub(crate) fn large(
        &self,
        node: &NodeRef<'a>,
        i: usize,
        location: Location<LargeRef>,
    ) -> Result<Value<'a>, StoreError> {
        match (location, node) {
            (Location::Memory(location), NodeRef::Dirty(dirty)) => {
                self.spend(dirty.blob(location).len())?;
                self.record_damage(dirty.blob(location).content(self.source), || node.page_hint(i))
            }
            (Location::Disk(large), _) => {
                self.spend(large.len as usize)?;
                self.record_damage(self.access().large(&large), || node.page_hint(i))
            }
            (Location::Memory(_), _) => unreachable!("a validated page never refers to memory"),
        }
    }

    /// The whole key of a cell.
    pub(crate) fn key(&self, node: &NodeRef<'a>, i: usize) -> Result<Value<'a>, StoreError> {
        match node.page().key_range(i) {
            (range, false) => Ok(node.slice(range)),
            (range, true) => {
                let key = self.large(node, i, node.page().large_key(i).0)?;
                let begins = key.starts_with(&node.page().0[range]);
                if begins { Ok(key) } else { Err(self.malformed(node, "prefix of a large key", i)) }
            }
        }
    }

    /// Records and returns the error for cell `found`, which contradicts other cells.
    #[cold]
    pub(crate) fn malformed(&self, node: &NodeRef<'_>, field: &'static str, found: usize) -> StoreError {
        let error = self.source.corrupt(node.page().id(), field, 0, found as u64);
        self.source.damage_log().record(self.id, &error, PageHint::Contradiction);
        error
    }

    /// Checks that the key of a cell is less than `key`. Errors: Corrupt, Io.
    pub(crate) fn check_precedes(&self, node: &NodeRef<'a>, i: usize, key: &[u8]) -> Result<(), StoreError> {
        let less = self.compare(node, i, key)?.is_lt();
        if less { Ok(()) } else { Err(self.malformed(node, KEY_ORDER, i)) }
    }

    /// Checks that the key of a cell is greater than `key`. In a leaf it may be equal. Errors: Corrupt, Io.
    pub(crate) fn check_follows(&self, node: &NodeRef<'a>, i: usize, key: &[u8]) -> Result<(), StoreError> {
        let order = self.compare(node, i, key)?;
        let follows = order.is_gt() || order.is_eq() && node.page().is_leaf();
        if follows { Ok(()) } else { Err(self.malformed(node, KEY_ORDER, i)) }
    }

    /// Checks that `key` separates two neighbouring nodes. Errors: Corrupt, Io.
    pub(crate) fn check_separator(
        &self,
        left: &NodeRef<'a>,
        right: &NodeRef<'a>,
        key: &[u8],
    ) -> Result<(), StoreError> {
        let (last, first) = (left.page().count() - 1, right.page().first_keyed());
        if last >= left.page().first_keyed() {
            self.check_precedes(left, last, key)?;
        }
        if first < right.page().count() { self.check_follows(right, first, key) } else { Ok(()) }
    }

    /// The value of a leaf's cell.
    pub(crate) fn value(&self, node: &NodeRef<'a>, i: usize) -> Result<Value<'a>, StoreError> {
        match node.page().value(i) {
            CellValue::Inline(range) => Ok(node.slice(range)),
            CellValue::Large(location, _) => self.large(node, i, location),
        }
    }

    /// Like [`Tree::value`], for a reader that may go on to the neighbouring values.
    #[inline]
    pub(crate) fn value_in_run(
        &self,
        node: &NodeRef<'a>,
        i: usize,
        window: &mut Window,
    ) -> Result<Value<'a>, StoreError> {
        match node.page().value(i) {
            CellValue::Inline(range) => Ok(node.slice(range)),
            CellValue::Large(Location::Disk(large), _) => {
                self.spend(large.len as usize)?;
                self.record_damage(self.access().large_in_run(&large, window), || node.page_hint(i))
            }
            CellValue::Large(location, _) => self.large(node, i, location),
        }
    }

    /// Like [`Tree::value_in_run`], for a list that may be repeated.
    #[inline]
    pub(crate) fn value_in_list(
        &self,
        node: &NodeRef<'a>,
        i: usize,
        window: &mut Window,
    ) -> Result<Value<'a>, StoreError> {
        match node.page().value(i) {
            CellValue::Large(Location::Disk(large), _) => {
                self.spend(large.len as usize)?;
                self.record_damage(self.access().large_in_list(&large, window), || node.page_hint(i))
            }
            _ => self.value(node, i),
        }
    }

    /// How a cell's key compares with `key`.
    #[inline]
    pub(crate) fn compare(&self, node: &NodeRef<'a>, i: usize, key: &[u8]) -> Result<Ordering, StoreError> {
        let (found, large) = node.page().key(i);
        if !large {
            return Ok(self.order().compare(found, key));
        }
        match self.order().compare_prefix(found, key) {
            Some(order) => Ok(order),
            None => Ok(self.order().compare(&self.key(node, i)?, key)),
        }
    }

    /// In a leaf: the first entry with a key >= `key`, and whether it is equal.
    #[inline]
    pub(crate) fn lower_bound(&self, node: &NodeRef<'a>, key: &[u8]) -> Result<(usize, bool), StoreError> {
        self.bisect(node, node.page().narrow(key), key)
    }

    #[inline]
    fn bisect(
        &self,
        node: &NodeRef<'a>,
        cells: Range<usize>,
        key: &[u8],
    ) -> Result<(usize, bool), StoreError> {
        let Range { start: mut low, end: mut high } = cells;
        while low < high {
            let middle = (low + high) / 2;
            match self.compare(node, middle, key)? {
                Ordering::Less => low = middle + 1,
                Ordering::Equal => return Ok((middle, true)),
                Ordering::Greater => high = middle,
            }
        }
        Ok((low, false))
    }

    /// In a branch: the child that covers `key`.
    #[inline]
    pub(crate) fn covering(&self, node: &NodeRef<'a>, key: &[u8]) -> Result<usize, StoreError> {
        // The first cell has no key: it covers everything before the second.
        let Range { start: mut low, end: mut high } = node.page().narrow(key);
        while low < high {
            let middle = (low + high) / 2;
            if self.compare(node, middle, key)?.is_le() {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        Ok(low - 1)
    }

    /// The value of a key.
    pub(crate) fn get(&self, root: &'a TreeRoot, key: &[u8]) -> Result<Option<Value<'a>>, StoreError> {
        let Some((leaf, i)) = self.find(root, key)? else { return Ok(None) };
        Ok(Some(match (leaf.page().value(i), leaf) {
            // Hands over the reference to the page, which saves counting another.
            (CellValue::Inline(range), NodeRef::Cached(page)) => Value::Shared(page).narrow(range),
            (_, leaf) => self.value(&leaf, i)?,
        }))
    }

    /// Reads the value of a leaf's cell as the file stores it, so that the cache has it.
    pub(crate) fn load_cell(&self, leaf: &NodeRef<'a>, i: usize) -> Result<(), StoreError> {
        if let CellValue::Large(Location::Disk(large), _) = leaf.page().value(i) {
            self.record_damage(self.access().stored(&large), || leaf.page_hint(i))?;
        }
        Ok(())
    }

    /// The leaf and the cell that hold a key.
    #[inline]
    pub(crate) fn find(
        &self,
        root: &'a TreeRoot,
        key: &[u8],
    ) -> Result<Option<(NodeRef<'a>, usize)>, StoreError> {
        let Some(leaf) = self.leaf(root, key)? else { return Ok(None) };
        let (i, found) = self.lower_bound(&leaf, key)?;
        Ok(found.then_some((leaf, i)))
    }

    /// The leaf and the cell that hold a key. Saves the descent if that is the leaf of an `earlier` result.
    #[inline]
    pub(crate) fn find_near(
        &self,
        root: &'a TreeRoot,
        key: &[u8],
        earlier: Option<(NodeRef<'a>, usize)>,
    ) -> Result<Option<(NodeRef<'a>, usize)>, StoreError> {
        if let Some((leaf, i)) = earlier {
            if i + 1 < leaf.page().count() && leaf.page().key(i + 1) == (key, false) {
                return Ok(Some((leaf, i + 1)));
            }
            if let (i, true) = self.lower_bound(&leaf, key)? {
                return Ok(Some((leaf, i)));
            }
        }
        self.find(root, key)
    }

    /// The leaf that covers a key.
    #[inline]
    fn leaf(&self, root: &'a TreeRoot, key: &[u8]) -> Result<Option<NodeRef<'a>>, StoreError> {
        let Some(mut node) = self.top(root)? else { return Ok(None) };
        while !node.page().is_leaf() {
            let i = self.covering(&node, key)?;
            if self.id == TreeId::Key && node.page().level() == 1 {
                self.prefetch_pair(&node, i, key);
            }
            node = self.child_within(&node, i, || self.bounds(root, key, node.page().level()))?;
        }
        Ok(Some(node))
    }

    /// Prefetches the likely cell of a revision in leaf `i` of the branch. Otherwise loading the cell would wait for
    /// the leaf's slots. The guess works because revisions are usually dense, and pairs have similar lengths.
    #[inline]
    fn prefetch_pair(&self, branch: &NodeRef<'a>, i: usize, key: &[u8]) {
        let main = |key: &[u8]| {
            let mut main = [0; 8];
            let len = key.len().min(8);
            main[..len].copy_from_slice(&key[..len]);
            u64::from_be_bytes(main)
        };

        let Location::Disk(link @ Link { sums, .. }) = branch.page().child(i) else { return };
        let before = main(key).saturating_sub(main(branch.page().key(i).0));
        let cell = sums.bytes / sums.count.max(1) + LEAF_CELL_HEAD as u64;
        let end = PAGE as u64 - before.saturating_mul(cell).min(PAGE as u64);
        let start = end.saturating_sub(cell.min(VALUE_INLINE_MAX as u64)) & !63;
        self.source.prefetch(&link, start as usize..end as usize);
    }

    /// The bounds of the node at `level` that covers a key. None if the path to it cannot be read.
    #[cold]
    pub(crate) fn bounds(&self, root: &'a TreeRoot, key: &[u8], level: u8) -> Option<Bounds<'a>> {
        let mut node = self.top(root).ok()??;
        let mut bounds = Bounds::default();
        while node.page().level() > level {
            let i = self.covering(&node, key).ok()?;
            bounds = bounds.of_child(&node, i);
            node = self.child(&node, i).ok()?;
        }
        Some(bounds)
    }
}
