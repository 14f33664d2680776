//! Locates damaged pages in a root, using the page hints of the failed reads.
//!
//! A report of damage may come from an older root. It is stale if this root does not refer to the page, or if the page
//! is intact now. Only a page that fails again here is repaired.

use std::collections::BTreeSet;

use super::lost_subtree::{DamagedItem, LostSubtree, Unresolved};
use super::patch::Patch;
use crate::error::{PageHint, StoreError};
use crate::file::access::ReadMode;
use crate::file::damage::Damage;
use crate::page::extent::{CellPart, Extent};
use crate::page::{Link, Location, PAGE, Sums, crc};
use crate::root::State;
use crate::scrub::KeySpan;
use crate::tree::node::NodeRef;
use crate::tree::search::{Tree, TreeRoot};
use crate::tree::sums;

/// The damage that is not stale, sorted by how it can be repaired.
#[derive(Debug, Default)]
pub(super) struct Located {
    pub(super) subtrees: Vec<LostSubtree>,
    /// Made from verified copies in a cache.
    pub(super) patches: Vec<Patch>,
    pub(super) too_large: Vec<LostSubtree>,
    pub(super) skipped: Vec<(Damage, Unresolved)>,
    /// The pages of all the above.
    pages: BTreeSet<u64>,
    /// The offsets in the file of the damaged nodes among them. A page may have several.
    nodes: BTreeSet<u64>,
    bytes: u64,
}

/// Locates damage in the given order, until lost subtrees and patches need `bytes_max` of memory.
pub(super) fn locate(state: &State, reports: &[Damage], bytes_max: u64) -> Located {
    let mut found = Located::default();
    let wanted = reports.iter().map(|damage| damage.page).collect();
    let mut walked = Vec::new();

    for damage in reports {
        let walk = (damage.tree, &damage.hint);
        // The index delta and the dictionaries are not trees of a root. The next full checkpoint replaces them.
        let Some(root) = state.trees.get(damage.tree as usize) else { continue };
        if found.pages.contains(&damage.page) || walked.contains(&walk) {
            continue;
        }
        if damage.hint == PageHint::Contradiction {
            found.skipped.push((damage.clone(), Unresolved::NeedsWholeStore));
            found.pages.insert(damage.page);
            continue;
        }

        let tree = state.tree(damage.tree).0.with_mode(ReadMode::SinglePass);
        let mut search =
            Search { state, tree, hint: &damage.hint, wanted: &wanted, found: &mut found, bytes_max };
        match search.root(root) {
            Ok(()) if matches!(damage.hint, PageHint::Key(_)) => {}
            // A hint without a key makes the search walk the whole tree, which finds all such pages at once.
            Ok(()) => walked.push(walk),
            Err(error) => {
                log::warn!("cannot locate damaged page {}; trying again later: {error}", damage.page);
                found.skipped.push((damage.clone(), Unresolved::Unavailable));
            }
        }
    }

    // The other reports were stale. New damage at their pages must be reported again.
    wanted.difference(&found.pages).for_each(|page| state.source.damage_log().forget_page(*page));
    found
}

/// A walk over the nodes that a page hint names. It returns only errors that do not mean damage.
struct Search<'a> {
    state: &'a State,
    tree: Tree<'a>,
    hint: &'a PageHint,
    wanted: &'a BTreeSet<u64>,
    found: &'a mut Located,
    bytes_max: u64,
}

impl<'a> Search<'a> {
    fn root(&mut self, root: &'a TreeRoot) -> Result<(), StoreError> {
        match root {
            TreeRoot::Empty => Ok(()),
            TreeRoot::Memory(node) => {
                self.node(&NodeRef::Dirty(node), &KeySpan::default(), &|| sums::of_node(node))
            }
            TreeRoot::Disk(link) => self.page(self.tree.root_page(link), *link, None, KeySpan::default()),
        }
    }

    fn is_wanted(&self, page: u64) -> bool {
        self.wanted.contains(&page) && !self.found.pages.contains(&page)
    }

    fn is_wanted_node(&self, link: &Link) -> bool {
        // A report names the first page of a leaf. The damage may be in its second, and in all leaves that share that.
        let pages = link.page.saturating_sub(link.is_encoded().into())..link.extent().range().end;
        self.wanted.range(pages).next().is_some() && !self.found.nodes.contains(&link.offset())
    }

    fn page(
        &mut self,
        read: Result<NodeRef<'a>, StoreError>,
        link: Link,
        level: Option<u8>,
        span: KeySpan,
    ) -> Result<(), StoreError> {
        let item = DamagedItem::Page { link, level };
        let node = match read {
            Ok(node) => node,
            Err(error) => return self.lost_subtree(error, item, span, link.sums),
        };

        // The read may have come from a cache. If the page is damaged on disk, that copy repairs it.
        if self.is_wanted_node(&link)
            && let Err(error) = self.tree.source.page_on_disk(&link, self.tree.id as u8, level)
        {
            let lost =
                LostSubtree { damage: self.damage(error, &span)?, item, span: span.clone(), sums: link.sums };
            self.found.nodes.insert(link.offset());
            if self.reserve(&lost.damage, PAGE as u64) {
                self.found.patches.push(Patch::of_page(self.state, lost, node.page()));
            }
        }

        self.node(&node, &span, &|| link.sums)
    }

    fn node(
        &mut self,
        node: &NodeRef<'a>,
        span: &KeySpan,
        sums: &dyn Fn() -> Sums,
    ) -> Result<(), StoreError> {
        let page = node.page();

        // Any search in the node may need the unreadable key, so the whole node is lost.
        let mut large_keys = page.large_refs().filter(|(_, part, _)| *part == CellPart::Key);
        if let Some(error) = large_keys.find_map(|(i, ..)| self.tree.key(node, i).err()) {
            return self.lost_subtree(error, DamagedItem::Node { level: page.level() }, span.clone(), sums());
        }

        for usage in page.usages() {
            if self.is_wanted(usage.extent.page) {
                self.extent(node, usage.extent)?;
            }
        }
        if page.is_leaf() {
            return Ok(());
        }

        let on_path = match self.hint {
            PageHint::Key(key) => self.tree.covering(node, key).map(|i| i..i + 1)?,
            PageHint::Branch if page.level() == 1 => 0..0,
            _ => 0..page.count(),
        };
        for i in 0..page.count() {
            if on_path.contains(&i)
                || matches!(page.child(i), Location::Disk(link) if self.is_wanted_node(&link))
            {
                self.child(node, i, span)?;
            }
        }
        Ok(())
    }

    fn child(&mut self, branch: &NodeRef<'a>, i: usize, outer: &KeySpan) -> Result<(), StoreError> {
        let (tree, page) = (self.tree, branch.page());
        let bound = |i, outer: &Option<Vec<u8>>| match (1..page.count()).contains(&i) {
            true => tree.key(branch, i).map(|key| Some(key.to_vec())),
            false => Ok(outer.clone()),
        };
        let span = KeySpan { from: bound(i, &outer.from)?, to: bound(i + 1, &outer.to)? };
        match (page.child(i), tree.child(branch, i)) {
            (Location::Disk(link), read) => self.page(read, link, Some(page.level() - 1), span),
            (_, Ok(NodeRef::Dirty(node))) => self.node(&NodeRef::Dirty(node), &span, &|| sums::of_node(node)),
            _ => unreachable!("a child in memory is a dirty node"),
        }
    }

    /// Replaces every key and value of a damaged extent, so that the extent is freed.
    fn extent(&mut self, node: &NodeRef<'a>, extent: Extent) -> Result<(), StoreError> {
        let (tree, source) = (self.tree, self.tree.source);
        let parts = || node.page().large_refs().filter(|(.., large)| large.extent == extent);
        let read = |i, large| {
            let bytes = tree.large(node, i, Location::Disk(large))?;
            source.verify_decompressed(&large, || crc32c::crc32c(&bytes)).map(|()| bytes)
        };
        let checked = source.extent_on_medium(extent).and_then(|bytes| {
            parts().try_for_each(|(i, _, large)| {
                source.verify_large(&large, &bytes[large.part()])?;
                read(i, large).map(drop)
            })
        });
        let Err(error) = checked else { return Ok(()) };
        let damage = Damage::of(tree.id, &error, node.page_hint(0)).ok_or(error)?;

        for (i, _, large) in parts() {
            let (key, len) = (tree.key(node, i)?, u64::from(large.len));
            let crc = crc::combine(crc32c::crc32c(&key), large.crc, len);
            let sums = Sums { count: 1, bytes: key.len() as u64 + len, crc, ..Sums::default() };
            let lost = LostSubtree {
                damage: damage.clone(),
                item: DamagedItem::Large(large),
                span: KeySpan::single(&key),
                sums,
            };
            // A cache may still hold a verified copy. Otherwise a peer must supply the entry.
            match read(i, large) {
                Ok(bytes) if self.reserve(&damage, len) => {
                    self.found.patches.push(Patch::of_large(self.state, lost, &bytes))
                }
                Ok(_) => {}
                Err(_) => self.add(lost),
            }
        }
        Ok(())
    }

    fn damage(&self, error: StoreError, span: &KeySpan) -> Result<Damage, StoreError> {
        Damage::of(self.tree.id, &error, PageHint::Key(span.start().to_vec())).ok_or(error)
    }

    fn lost_subtree(
        &mut self,
        error: StoreError,
        item: DamagedItem,
        span: KeySpan,
        sums: Sums,
    ) -> Result<(), StoreError> {
        let lost = LostSubtree { damage: self.damage(error, &span)?, item, span, sums };
        let is_new_page = self.found.pages.insert(lost.damage.page);
        let is_new = match item {
            DamagedItem::Page { link, .. } => self.found.nodes.insert(link.offset()),
            _ => is_new_page,
        };
        if is_new {
            match lost.memory_bytes() > self.bytes_max {
                true => self.found.too_large.push(lost),
                false => self.add(lost),
            }
        }
        Ok(())
    }

    fn add(&mut self, lost: LostSubtree) {
        if self.reserve(&lost.damage, lost.memory_bytes()) {
            self.found.subtrees.push(lost);
        }
    }

    /// Reserves memory, or defers the damage. The first reservation succeeds, so that every repair makes progress.
    fn reserve(&mut self, damage: &Damage, bytes: u64) -> bool {
        self.found.pages.insert(damage.page);
        let total = self.found.bytes.saturating_add(bytes);
        let fits = self.found.bytes == 0 || total <= self.bytes_max;
        match fits {
            true => self.found.bytes = total,
            false => self.found.skipped.push((damage.clone(), Unresolved::Deferred)),
        }
        fits
    }
}
