//! The scrub: rereads every tree page and overflow extent from the disk to find latent damage.
//!
//! Readers verify a page only as they load it, and never verify pages that they do not need. The scrub bypasses all
//! caches and checks checksums, structure and key bounds. It continues past damage. It changes nothing and uses no
//! clock. A cached copy of a damaged page stays in use, since it was verified.
//!
//! It works in pieces. Each piece holds a root, whose pages cannot be overwritten, so every finding is real damage.
//! The next piece resumes by key in a newer root.
//!
//! Meta pages and bitmaps are skipped. Checkpoints overwrite them during a pass, they have their own checksums, and
//! opening can recover without the newest ones.

use crate::error::StoreError;
use crate::page::extent::Extent;
use crate::page::{Link, Location, PAGE};
use crate::root::Root;
use crate::tree::node::NodeRef;
use crate::tree::search::{Bounds, Tree, TreeRoot};
use crate::tree_id::{TREES, TreeId};

/// The cost of visiting a node, in bytes of the budget. It bounds a piece that meets only dirty nodes.
const NODE_COST_BYTES: u64 = 64;

/// The position of the scrub. After a pass over all trees it starts again.
#[derive(Debug, Clone, Default)]
pub struct Scrub {
    tree: usize,
    /// The key at which the next piece resumes.
    from: Vec<u8>,
}

/// The result of one piece.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScrubPiece {
    /// Bytes read from the file.
    pub bytes: u64,
    /// Whether this piece completed a pass over all trees.
    pub ended_pass: bool,
}

struct Scrubber<'a> {
    tree: Tree<'a>,
    read: u64,
    cost: u64,
    cost_max: u64,
    /// The ancestors of the current node, each with the index of the child taken.
    path: Vec<(NodeRef<'a>, usize)>,
    /// Set when the piece ends in the middle of a tree.
    next: Option<Vec<u8>>,
}

impl Scrub {
    /// Scrubs about `bytes` bytes of the root's pages. Blocks, so it must not run on the writer's thread.
    /// `Store::take_damage` returns the findings.
    pub fn run(&mut self, root: &Root, bytes: u64) -> ScrubPiece {
        let state = &root.0;
        if self.tree == 0 && self.from.is_empty() {
            state.source.damage_log().forget();
        }
        let (mut read, mut cost) = (0, 0);
        while cost < bytes {
            let id = TreeId::ALL[self.tree];
            let tree = Tree::new(&state.source, id);
            let mut scrubber =
                Scrubber { tree, read: 0, cost: 0, cost_max: bytes - cost, path: Vec::new(), next: None };
            scrubber.tree(&state.trees[self.tree], &self.from);
            (read, cost) = (read + scrubber.read, cost + scrubber.cost);
            if let Some(next) = scrubber.next {
                self.from = next;
                break;
            }
            self.from.clear();
            self.tree = (self.tree + 1) % TREES;
            if self.tree == 0 {
                return ScrubPiece { bytes: read, ended_pass: true };
            }
        }
        ScrubPiece { bytes: read, ended_pass: false }
    }
}

impl<'a> Scrubber<'a> {
    fn tree(&mut self, root: &'a TreeRoot, from: &[u8]) {
        match root {
            TreeRoot::Empty => {}
            TreeRoot::Memory(node) => self.node(&NodeRef::Dirty(node), from),
            TreeRoot::Disk(link) => self.subtree(Location::Disk(*link), None, from),
        }
    }

    /// Scrubs a subtree from the key `from` on. `parent` has the parent node and the subtree's index in it.
    fn subtree(&mut self, location: Location<Link>, parent: Option<(&NodeRef<'a>, usize)>, from: &[u8]) {
        match (location, parent) {
            (Location::Disk(link), _) => {
                let (source, tree) = (self.tree.source, self.tree.id as u8);
                self.count(PAGE as u64);
                let level = parent.map(|(parent, _)| parent.page().level() - 1);
                match source.page_on_disk(&link, tree, level).map(NodeRef::Cached) {
                    Ok(node) => {
                        if let Some((parent, i)) = parent
                            && let Err(error) =
                                self.tree.fits(&node, parent, i, || Some(Bounds::of(&self.path)))
                        {
                            self.damaged(Extent::single(link.page), &error);
                        }
                        self.below(&node, parent, from);
                    }
                    Err(error) => self.damaged(Extent::single(link.page), &error),
                }
            }
            (Location::Memory(location), Some((NodeRef::Dirty(node), _))) => {
                self.below(&NodeRef::Dirty(node.child_at(location)), parent, from);
            }
            (Location::Memory(_), _) => unreachable!("a validated page never refers to memory"),
        }
    }

    fn below(&mut self, node: &NodeRef<'a>, parent: Option<(&NodeRef<'a>, usize)>, from: &[u8]) {
        self.path.extend(parent.map(|(parent, i)| (parent.clone(), i)));
        self.node(node, from);
        self.path.truncate(self.path.len() - usize::from(parent.is_some()));
    }

    fn node(&mut self, node: &NodeRef<'a>, from: &[u8]) {
        self.cost += NODE_COST_BYTES;
        let page = node.page();
        for usage in page.usages() {
            self.extent(node, usage.extent);
        }
        if page.is_leaf() {
            return;
        }
        let order = self.tree.order();
        // Skips unreadable separators. Their damage is already recorded.
        let first = self.tree.covering(node, from).unwrap_or_else(|_| {
            let leads =
                |i: &usize| self.tree.key(node, *i).is_ok_and(|key| order.compare(&key, from).is_le());
            (1..page.count()).rev().find(leads).unwrap_or(0)
        });
        for i in first..page.count() {
            if i > first
                && self.cost >= self.cost_max
                && let Ok(key) = self.tree.key(node, i)
                && order.compare(&key, from).is_gt()
            {
                self.next = Some(key.to_vec());
                return;
            }
            self.subtree(page.child(i), Some((node, i)), from);
            if self.next.is_some() {
                return;
            }
        }
    }

    fn extent(&mut self, node: &NodeRef<'a>, extent: Extent) {
        self.count(extent.bytes());
        let source = self.tree.source;
        let checked = source.read_medium(extent.page, extent.bytes() as usize).and_then(|bytes| {
            for (_, _, large) in node.page().large_refs().filter(|(_, _, large)| large.extent == extent) {
                source.verify_large(&large, &bytes[large.at as usize..][..large.stored as usize])?;
            }
            Ok(())
        });
        if let Err(error) = checked {
            self.damaged(extent, &error);
        }
    }

    fn count(&mut self, bytes: u64) {
        self.read += bytes;
        self.cost += bytes;
    }

    fn damaged(&mut self, extent: Extent, error: &StoreError) {
        match error.damaged_page() {
            Some(_) => self.tree.source.damage_log().add(self.tree.id, extent.page, error),
            None => log::warn!("the scrub skips page {} until its next pass: {error}", extent.page),
        }
    }
}
