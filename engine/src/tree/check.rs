//! The integrity check: walks whole trees and verifies key order, bounds, levels, sums and page ownership.
//!
//! Tests and tools use it. Opening a store only lists the pages, if it has to rebuild the free-space bitmaps.

use super::node::NodeRef;
use super::search::{Tree, TreeRoot};
use super::sums;
use crate::error::StoreError;
use crate::file::access::ReadMode;
use crate::file::source::Source;
use crate::file::space::{RESERVED_PAGES, Space};
use crate::page::extent::Extent;
use crate::page::{CellValue, Link, Location, PAGE, Sums, VALUE_INLINE_MAX};
use crate::tree_id::{TREES, TreeId};

struct Checker<'w, 'a> {
    tree: Tree<'a>,
    extents: &'w mut Vec<Extent>,
}

/// Checks every tree, and adds its pages to `extents`. Errors: Corrupt for the first violation; Io.
pub(crate) fn walk(
    source: &Source,
    trees: &[TreeRoot; TREES],
    extents: &mut Vec<Extent>,
) -> Result<(), StoreError> {
    TreeId::ALL.into_iter().try_for_each(|id| walk_tree(source, id, &trees[id as usize], extents))
}

/// Checks one tree, and adds its pages to `extents`.
pub(crate) fn walk_tree(
    source: &Source,
    id: TreeId,
    root: &TreeRoot,
    extents: &mut Vec<Extent>,
) -> Result<(), StoreError> {
    let tree = Tree::new(source, id).with_mode(ReadMode::SinglePass);
    let Some(top) = tree.top(root)? else { return Ok(()) };
    let mut walk = Checker { tree, extents };
    let found = walk.node(&top, None, None)?;
    if let TreeRoot::Disk(link) = root {
        walk.extents.extend(link.pages());
        walk.check_form(link, &top)?;
        walk.same_sums(link.page, link.sums, found)?;
    }
    Ok(())
}

/// Adds the pages of a tree in the file to `extents`. It reads only the nodes that can name further pages, so damage
/// to any other does not matter. Errors: Corrupt, Io.
pub(crate) fn list_pages(
    source: &Source,
    id: TreeId,
    root: &Link,
    extents: &mut Vec<Extent>,
) -> Result<(), StoreError> {
    let tree = Tree::new(source, id).with_mode(ReadMode::SinglePass);
    extents.extend(root.pages());
    list_pages_below(tree, &tree.root_page(root)?, extents)
}

fn list_pages_below<'a>(
    tree: Tree<'a>,
    node: &NodeRef<'a>,
    extents: &mut Vec<Extent>,
) -> Result<(), StoreError> {
    extents.extend(node.page().usages().iter().map(|usage| usage.extent));
    extents.extend(node.page().child_pages());
    for (i, _) in node.page().links().filter(|(_, link)| link.may_have_extents()) {
        tree.before_child(node, i);
        list_pages_below(tree, &tree.child(node, i)?, extents)?;
    }
    Ok(())
}

/// Verifies that the extents cover every used page exactly once, except for the reserved pages.
pub(crate) fn check_pages(source: &Source, space: &Space, extents: &[Extent]) -> Result<(), StoreError> {
    let mut reached = std::collections::HashSet::new();
    for extent in source.runs_of_all(extents)? {
        for page in extent.range() {
            if !space.is_used(page) {
                return Err(source.corrupt(page, "bit of a page in use", 1, 0));
            }
            if !reached.insert(page) {
                return Err(source.corrupt(page, "references to the page", 1, 2));
            }
        }
    }

    let expected = reached.len() as u64 + space.region_count() as u64 * RESERVED_PAGES;
    if space.used_pages() != expected {
        return Err(source.corrupt(0, "pages in use", expected, space.used_pages()));
    }
    Ok(())
}

impl<'a> Checker<'_, 'a> {
    fn bad(&self, node: &NodeRef<'a>, field: &'static str, expected: usize, found: usize) -> StoreError {
        self.tree.source.corrupt(node.page().id(), field, expected as u64, found as u64)
    }

    /// Checks what a link says about the space of its child.
    fn check_form(&self, link: &Link, child: &NodeRef<'a>) -> Result<(), StoreError> {
        if !link.may_have_extents() && child.page().large_refs().next().is_some() {
            return Err(self.bad(child, "flag for overflow extents", 1, 0));
        }
        match child.page().spare_pages() {
            spare if spare == link.spare_pages() => Ok(()),
            spare => Err(self.bad(child, "spare pages", spare as usize, link.spare_pages() as usize)),
        }
    }

    fn same_sums(&self, page: u64, expected: Sums, found: Sums) -> Result<(), StoreError> {
        for (field, expected, found) in [
            ("entry count", expected.count, found.count),
            ("byte count", expected.bytes, found.bytes),
            ("content checksum", u64::from(expected.crc), u64::from(found.crc)),
            ("live keys", expected.live as u64, found.live as u64),
            ("total size", expected.sizes.total, found.sizes.total),
            ("live size", expected.sizes.live, found.sizes.live),
        ] {
            if expected != found {
                return Err(self.tree.source.corrupt(page, field, expected, found));
            }
        }
        Ok(())
    }

    /// Checks a subtree whose keys must be in [from, to). Returns its sums.
    fn node(
        &mut self,
        node: &NodeRef<'a>,
        from: Option<&[u8]>,
        to: Option<&[u8]>,
    ) -> Result<Sums, StoreError> {
        let page = node.page();
        page.validate().map_err(|bad| self.bad(node, bad.field, 0, bad.found as usize))?;
        if page.tree() != self.tree.id as u8 {
            return Err(self.bad(node, "tree", self.tree.id as usize, usize::from(page.tree())));
        }

        let first = page.first_keyed();
        let order = self.tree.order();
        let mut before = from.map(<[u8]>::to_vec);
        let mut sums = Sums::default();
        for i in first..page.count() {
            let key = self.tree.key(node, i)?;
            let ordered = match &before {
                None => true,
                // A key may equal the separator before it, but not the key before it.
                Some(before) if i == first => order.compare(before, &key).is_le(),
                Some(before) => order.compare(before, &key).is_lt(),
            };
            if !ordered || to.is_some_and(|to| order.compare(&key, to).is_ge()) {
                return Err(self.bad(node, "key order", i, i));
            }
            if page.is_leaf() {
                sums = sums.then(self.entry(node, i, &key)?);
            }
            before = Some(key.to_vec());
        }

        self.extents_of(node)?;
        let sums = if page.is_leaf() { sums } else { self.children(node, from, to)? };
        if let NodeRef::Dirty(node) = node
            && let Some(cached) = node.sums.get()
        {
            self.same_sums(page.id(), *cached, sums)?;
        }
        Ok(sums)
    }

    /// Collects the overflow extents of a node, and checks that no two references into them overlap.
    fn extents_of(&mut self, node: &NodeRef<'a>) -> Result<(), StoreError> {
        let mut large_refs: Vec<_> = node.page().large_refs().map(|(_, _, large)| large).collect();
        large_refs.sort_unstable_by_key(|large| (large.extent, large.at));
        for pair in large_refs.windows(2) {
            let end = pair[0].at + pair[0].stored;
            if pair[0].extent == pair[1].extent && end > pair[1].at {
                return Err(self.bad(
                    node,
                    "offset of an overlapping large value",
                    end as usize,
                    pair[1].at as usize,
                ));
            }
        }

        large_refs.dedup_by_key(|large| large.extent);
        self.extents.extend(large_refs.iter().map(|large| large.extent));
        Ok(())
    }

    fn entry(&mut self, node: &NodeRef<'a>, i: usize, key: &[u8]) -> Result<Sums, StoreError> {
        self.tree.before_value(node, i);
        let value = self.tree.value(node, i)?;
        if let CellValue::Large(Location::Disk(large), _) = node.page().value(i) {
            self.tree.source.verify_decompressed(&large, || crc32c::crc32c(&value))?;
        }
        if let CellValue::Large(_, len) = node.page().value(i)
            && (value.len() != len as usize || value.len() <= VALUE_INLINE_MAX)
        {
            return Err(self.bad(node, "value length", len as usize, value.len()));
        }
        Ok(sums::of_entry(self.tree.id, key, &value))
    }

    fn children(
        &mut self,
        node: &NodeRef<'a>,
        from: Option<&[u8]>,
        to: Option<&[u8]>,
    ) -> Result<Sums, StoreError> {
        let page = node.page();
        let mut sums = Sums::default();
        for i in 0..page.count() {
            self.tree.before_child(node, i);
            let child = self.tree.child(node, i)?;
            if child.page().level() + 1 != page.level() {
                return Err(self.bad(
                    &child,
                    "level",
                    usize::from(page.level()),
                    usize::from(child.page().level()),
                ));
            }

            let low = if i == 0 { None } else { Some(self.tree.key(node, i)?) };
            let high = if i + 1 == page.count() { None } else { Some(self.tree.key(node, i + 1)?) };
            let found = self.node(&child, low.as_deref().or(from), high.as_deref().or(to))?;
            if let Location::Disk(link) = page.child(i) {
                self.check_form(&link, &child)?;
                self.same_sums(link.page, link.sums, found)?;
            }
            sums = sums.then(found);
        }
        self.extents.extend(page.child_pages());
        assert!(page.used_bytes() <= PAGE, "the cells of a validated page fit into it");
        Ok(sums)
    }
}
