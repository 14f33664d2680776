//! Visits the entries that provably belong to one tree of a checkpoint, and lists the gaps between them.
//!
//! Below a lost page, a scan finds the leaves. They count only if together they have the sums of the lost link.
//! Nothing proves a single one: after a lost write, a page that is in use has an older leaf that is intact.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::pages::{Pages, root_of};
use crate::checkpoint::open::read_bitmaps;
use crate::error::StoreError;
use crate::file::meta::Meta;
use crate::file::space::REGION_PAGES;
use crate::file::writers::Writers;
use crate::legacy::index::summed_part;
use crate::mvcc::reconstruct::covering;
use crate::page::order::Order;
use crate::page::{CellValue, Link, Location, PageView, Sums};
use crate::repair::flipped_byte;
use crate::scrub::KeySpan;
use crate::tree::sums;
use crate::tree_id::TreeId;

/// The number of a checkpoint whose roots come from a scan.
pub(super) const GUESSED_CHECKPOINT: u64 = u64::MAX;
/// The most generations that are tried as the oldest of the live leaves.
const GENERATIONS_MAX: usize = 256;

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
    /// The last generation in which the leaf is known to have been in the tree.
    last_seen: u64,
    first: Vec<u8>,
    last: Vec<u8>,
    /// Whether the checkpoint's bitmap has the page.
    is_used: bool,
}

struct Walk<'a> {
    pages: &'a Pages,
    order: Order,
    /// Set for a guessed root of the history, whose links may be those of a deleted store.
    writers: Option<Writers>,
    visit: Visit<'a>,
    /// The unreadable pages, in key order.
    lost: Vec<(KeySpan, Link, Vec<Orphan>)>,
    gaps: Vec<Gap>,
}

/// Visits the entries in no particular order. Returns only the errors of `visit`.
pub(super) fn walk<'a>(
    pages: &'a Pages,
    meta: &Meta,
    tree: TreeId,
    visit: Visit<'a>,
) -> Result<Vec<Gap>, StoreError> {
    let writers =
        (tree == TreeId::Key && meta.checkpoint == GUESSED_CHECKPOINT).then(|| meta.writers.clone());
    let mut walk = Walk { pages, writers, order: Order::of(tree), visit, lost: Vec::new(), gaps: Vec::new() };
    if let Some(root) = root_of(meta, tree) {
        walk.subtree(root, KeySpan::default(), u8::MAX)?;
    }
    if walk.lost.is_empty() {
        return Ok(walk.gaps);
    }

    walk.find_orphans(meta, tree);
    for (span, link, mut orphans) in std::mem::take(&mut walk.lost) {
        let sums = link.sums;
        orphans.sort_by_key(|orphan| Reverse(orphan.generation));
        let used = walk.disjoint(orphans.iter().filter(|orphan| orphan.is_used));
        let complete = live_leaves(&used, sums).or_else(|| live_leaves(&walk.disjoint(orphans.iter()), sums));

        let mut unread = if complete.is_some() { Vec::new() } else { vec![span.clone()] };
        for leaf in complete.unwrap_or_default() {
            match pages.read(&leaf.link) {
                Some(bytes) => unread.extend(walk.leaf(PageView(&bytes), None, &span)?),
                None => unread.push(span.clone()),
            }
        }
        walk.add_gap(Gap { span, sums, unread });
    }
    Ok(walk.gaps)
}

/// The count, bytes and checksum of a leaf of an older index. None if an entry is unreadable.
fn legacy_sums(pages: &Pages, leaf: PageView<'_>) -> Option<Sums> {
    (0..leaf.count()).try_fold(Sums::default(), |sums, i| {
        let value = pages.value(leaf, i)?;
        Some(sums.then(sums::of_entry(TreeId::Index, &pages.key(leaf, i)?, summed_part(&value)?)))
    })
}

/// Searches disjoint leaves for those that have the sums. A leaf whose keys were all removed overlaps no newer one,
/// and may share a page that is in use.
fn live_leaves<'o>(leaves: &[&'o Orphan], sums: Sums) -> Option<Vec<&'o Orphan>> {
    let generations: BTreeSet<u64> = leaves.iter().map(|leaf| leaf.last_seen).collect();
    generations.into_iter().rev().take(GENERATIONS_MAX).chain([0]).find_map(|oldest| {
        let recent: Vec<&Orphan> = leaves.iter().copied().filter(|leaf| leaf.last_seen >= oldest).collect();
        without_a_run(&recent, sums)
    })
}

/// Drops adjacent leaves, or none, so that the others have the sums.
fn without_a_run<'o>(leaves: &[&'o Orphan], sums: Sums) -> Option<Vec<&'o Orphan>> {
    let mut tails = vec![Sums::default()];
    for (i, leaf) in leaves.iter().rev().enumerate() {
        tails.push(leaf.link.sums.then(tails[i]));
    }

    let mut head = Sums::default();
    for start in 0..=leaves.len() {
        let count = sums.count.checked_sub(head.count)?;
        if let Ok(kept) = tails[..=leaves.len() - start].binary_search_by_key(&count, |tail| tail.count)
            && head.then(tails[kept]).has_entries_of(sums)
        {
            return Some([&leaves[..start], &leaves[leaves.len() - kept..]].concat());
        }
        head = head.then(leaves.get(start)?.link.sums);
    }
    None
}

impl Walk<'_> {
    fn add_gap(&mut self, gap: Gap) {
        self.gaps.extend(Some(gap).filter(|gap| !gap.unread.is_empty()));
    }

    fn subtree(&mut self, link: Link, span: KeySpan, parent_level: u8) -> Result<(), StoreError> {
        let read = self.pages.read(&link).map(|bytes| (bytes, None));
        let read = read.or_else(|| flipped_byte::correct(&self.pages.source, &link));
        let is_foreign = |page: PageView<'_>| {
            page.is_leaf() && self.writers.as_ref().is_some_and(|writers| writers.rule_out(page))
        };
        let read = read.filter(|(bytes, _)| !is_foreign(PageView(bytes)));
        let Some((bytes, lost_cell)) = read.filter(|(bytes, _)| PageView(bytes).level() < parent_level)
        else {
            self.lost.push((span, link, Vec::new()));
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
            self.lost.push((span, link, Vec::new()));
            return Ok(());
        };
        let mut from = span.from;
        for ((_, child), to) in page.links().zip(separators.into_iter().map(Some).chain([span.to])) {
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
        let bitmaps = read_bitmaps(&self.pages.source, meta).unwrap_or_default();
        let is_used =
            |page| bitmaps.get((page / REGION_PAGES) as usize).is_some_and(|bitmap| bitmap.has(page));
        let mut last_seen = BTreeMap::new();

        for (link, bytes) in self.pages.scan(tree) {
            let page = PageView(&bytes);
            if page.level() == 1 {
                let generation = if is_used(link.page) { meta.checkpoint } else { page.generation() };
                for (_, child) in page.links() {
                    let seen = last_seen.entry((child.page, child.check)).or_default();
                    *seen = generation.max(*seen);
                }
            }
            if page.is_leaf()
                && page.generation() <= meta.checkpoint
                && !(tree == TreeId::Key && meta.writers.rule_out(page))
                && let (Some(first), Some(last)) =
                    (self.pages.key(page, 0), self.pages.key(page, page.count() - 1))
                && let Some((span, _, orphans)) = covering(&mut self.lost, |lost| &lost.0, self.order, &first)
                && span.contains(self.order, &last)
            {
                let sums = match meta.is_legacy() && tree == TreeId::Index {
                    true => legacy_sums(self.pages, page).unwrap_or_default(),
                    false => sums::of_leaf(page),
                };
                let link = Link { sums, ..link };
                let generation = page.generation();
                orphans.push(Orphan {
                    link,
                    generation,
                    last_seen: 0,
                    first,
                    last,
                    is_used: is_used(link.page),
                });
            }
        }

        for orphan in self.lost.iter_mut().flat_map(|lost| &mut lost.2) {
            orphan.last_seen =
                *last_seen.get(&(orphan.link.page, orphan.link.check)).unwrap_or(&orphan.generation);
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
