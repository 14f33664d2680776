//! Visits the entries that provably belong to one tree of a checkpoint, and lists the gaps between them.
//!
//! Below a lost page, a scan finds the leaves. They count if together they have the sums of the lost link. A single
//! one counts if the checkpoint's bitmap has it, and any link has its checksum.

use std::cmp::Reverse;

use super::pages::{Pages, children, root_of};
use crate::checkpoint::open::read_bitmap;
use crate::error::StoreError;
use crate::file::meta::{Meta, UNSWEPT_REPAIRS};
use crate::file::space::REGION_PAGES;
use crate::mvcc::reconstruct::covering;
use crate::page::order::Order;
use crate::page::{CellValue, Link, Location, PageView, Sums};
use crate::repair::flipped_byte;
use crate::scrub::KeySpan;
use crate::tree::sums;
use crate::tree_id::TreeId;

/// Receives a key and its value, or the checksum of a large value that is unreadable.
type Visit<'a> = &'a mut dyn FnMut(&[u8], Result<&[u8], u32>) -> Result<(), StoreError>;

/// A subtree of which some entries are lost.
pub(super) struct Gap {
    pub(super) span: KeySpan,
    pub(super) sums: Sums,
    /// The parts of the span that can have lost entries.
    pub(super) unread: Vec<KeySpan>,
}

/// A leaf that a scan has found within the span of a lost page.
struct Orphan {
    link: Link,
    generation: u64,
    first: Vec<u8>,
    last: Vec<u8>,
    /// Whether the checkpoint's bitmap has the page.
    is_used: bool,
}

struct Walk<'a> {
    pages: &'a Pages,
    order: Order,
    visit: Visit<'a>,
    /// The unreadable pages, in key order.
    lost: Vec<(KeySpan, Sums, Vec<Orphan>)>,
    gaps: Vec<Gap>,
}

/// Visits the entries in no particular order. Returns only the errors of `visit`.
pub(super) fn walk<'a>(
    pages: &'a Pages,
    meta: &Meta,
    tree: TreeId,
    visit: Visit<'a>,
) -> Result<Vec<Gap>, StoreError> {
    let mut walk = Walk { pages, order: Order::of(tree), visit, lost: Vec::new(), gaps: Vec::new() };
    if let Some(root) = root_of(meta, tree) {
        walk.subtree(root, KeySpan::default(), u8::MAX)?;
    }
    if walk.lost.is_empty() {
        return Ok(walk.gaps);
    }

    walk.find_orphans(meta, tree);
    let checksums = pages.checksums(tree);
    for (span, sums, mut orphans) in std::mem::take(&mut walk.lost) {
        orphans.sort_by_key(|orphan| Reverse(orphan.generation));
        let has_sums = |leaves: &Vec<&Orphan>| {
            leaves.iter().map(|leaf| leaf.link.sums).fold(Sums::default(), Sums::then).of_content()
                == sums.of_content()
        };
        let used = || orphans.iter().filter(|orphan| orphan.is_used);
        let complete = [walk.disjoint(used()), walk.disjoint(orphans.iter())].into_iter().find(has_sums);

        let mut unread = Vec::new();
        let leaves = complete.unwrap_or_else(|| {
            let leaves =
                walk.disjoint(used().filter(|leaf| checksums.contains(&(leaf.link.page, leaf.link.check))));
            let starts =
                [span.from.clone()].into_iter().chain(leaves.iter().map(|leaf| Some(leaf.last.clone())));
            let ends = leaves.iter().map(|leaf| Some(leaf.first.clone())).chain([span.to.clone()]);
            unread = starts.zip(ends).map(|(from, to)| KeySpan { from, to }).collect();
            leaves
        });
        for leaf in leaves {
            match pages.read(&leaf.link) {
                Some(bytes) => unread.extend(walk.leaf(PageView(&bytes), None, &span)?),
                None => unread.push(span.clone()),
            }
        }
        walk.add_gap(Gap { span, sums, unread });
    }
    Ok(walk.gaps)
}

impl Walk<'_> {
    fn add_gap(&mut self, gap: Gap) {
        self.gaps.extend(Some(gap).filter(|gap| !gap.unread.is_empty()));
    }

    fn subtree(&mut self, link: Link, span: KeySpan, parent_level: u8) -> Result<(), StoreError> {
        let read = self.pages.read(&link).map(|bytes| (bytes, None));
        let read = read.or_else(|| flipped_byte::correct(&self.pages.source, &link));
        let Some((bytes, lost_cell)) = read.filter(|(bytes, _)| PageView(bytes).level() < parent_level)
        else {
            self.lost.push((span, link.sums, Vec::new()));
            return Ok(());
        };

        let page = PageView(&bytes);
        if page.is_leaf() {
            let unread = self.leaf(page, lost_cell, &span)?;
            self.add_gap(Gap { span, sums: link.sums, unread });
            return Ok(());
        }

        let Some(separators) = (1..page.count()).map(|i| self.pages.key(page, i)).collect::<Option<Vec<_>>>()
        else {
            self.lost.push((span, link.sums, Vec::new()));
            return Ok(());
        };
        let mut from = span.from;
        for (child, to) in children(page).zip(separators.into_iter().map(Some).chain([span.to])) {
            let from = std::mem::replace(&mut from, to.clone());
            self.subtree(child, KeySpan { from, to }, page.level())?;
        }
        Ok(())
    }

    /// Returns the parts of the leaf's span with unreadable entries.
    fn leaf(
        &mut self,
        page: PageView<'_>,
        lost_cell: Option<usize>,
        span: &KeySpan,
    ) -> Result<Vec<KeySpan>, StoreError> {
        let (mut unread, mut from, mut next) = (Vec::new(), span.from.clone(), 0);
        for i in (0..page.count()).filter(|i| Some(*i) != lost_cell) {
            let Some(key) = self.pages.key(page, i) else { continue };
            if let Some(value) = self.pages.value(page, i) {
                (self.visit)(&key, Ok(&value))?;
                unread.extend((next < i).then(|| KeySpan { from, to: Some(key.clone()) }));
                (from, next) = (Some(key), i + 1);
            } else if let CellValue::Large(Location::Disk(large), _) = page.value(i) {
                (self.visit)(&key, Err(large.crc))?;
            }
        }
        unread.extend((next < page.count()).then(|| KeySpan { from, to: span.to.clone() }));
        Ok(unread)
    }

    fn find_orphans(&mut self, meta: &Meta, tree: TreeId) {
        // After a repair, the bitmaps may have pages that no tree uses.
        let slots = meta.bitmap_slots.iter().enumerate().filter(|_| meta.counters[UNSWEPT_REPAIRS] == 0);
        let bitmaps: Vec<_> = slots
            .map(|(region, slot)| read_bitmap(&self.pages.source, region, *slot, meta.checkpoint))
            .collect();

        for (link, bytes) in self.pages.scan(tree) {
            let page = PageView(&bytes);
            if page.is_leaf()
                && page.generation() <= meta.checkpoint
                && let (Some(first), Some(last)) =
                    (self.pages.key(page, 0), self.pages.key(page, page.count() - 1))
                && let Some((span, _, orphans)) = covering(&mut self.lost, |lost| &lost.0, self.order, &first)
                && span.contains(self.order, &last)
            {
                let bitmap = bitmaps.get((link.page / REGION_PAGES) as usize).and_then(Option::as_ref);
                let is_used = bitmap.is_some_and(|bitmap| bitmap.has(link.page));
                let link = Link { sums: sums::of_leaf(page), ..link };
                orphans.push(Orphan { link, generation: page.generation(), first, last, is_used });
            }
        }
    }

    /// Takes each leaf that overlaps no earlier one. Returns them in key order.
    fn disjoint<'o>(&self, orphans: impl Iterator<Item = &'o Orphan>) -> Vec<&'o Orphan> {
        let mut taken: Vec<&Orphan> = Vec::new();
        for orphan in orphans {
            let at = taken.partition_point(|other| self.order.compare(&other.last, &orphan.first).is_lt());
            if taken.get(at).is_none_or(|next| self.order.compare(&orphan.last, &next.first).is_lt()) {
                taken.insert(at, orphan);
            }
        }
        taken
    }
}
