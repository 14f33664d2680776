//! Relocates and packs the nodes that a shrink scan has selected. Runs on the writer's thread.
//!
//! Relocating a page just makes it dirty: the next checkpoint writes it to the lowest free page. Packing moves the
//! cells of neighbouring nodes into fewer nodes, in the same order.
//!
//! The content of the tree never changes, even after an error. The scan's result may be stale, so each candidate is
//! checked again.

use std::cmp::Reverse;
use std::sync::Arc;

use super::scan::Group;
use super::select::{PACKED_BYTES, ShrinkTarget, extents_to_rewrite};
use crate::error::StoreError;
use crate::file::access::ReadMode;
use crate::page::extent::Extent;
use crate::page::{KEY_INLINE_MAX, Location, PAGE, SLOT_BYTES, branch_cell_bytes};
use crate::tree::edit::Edit;
use crate::tree::node::{Child, Node, NodeRef};
use crate::tree::search::{KEY_ORDER, TreeRoot};

/// How the cells of neighbours will be laid out.
struct Packing {
    /// The start of each new node but the first: the index of a neighbour, and of a cell in it.
    starts: Vec<(usize, usize)>,
    /// The separators between the new nodes.
    separators: Vec<Vec<u8>>,
    /// For branches, the key of each cell in order. The first one is empty.
    keys: Vec<Vec<u8>>,
}

/// One call of [`Edit::relocate`]. A leaf may own more values than fit into memory, so a group can take several.
pub(crate) struct Step {
    /// The step ends with the extent that uses these up.
    pub(crate) bytes_left: u64,
    /// See [`Group::before_page`].
    pub(crate) before_page: u64,
    /// The part of the group that is left for the next step.
    pub(crate) rest: Option<Group>,
}

impl Step {
    /// Keeps the extents whose turn it is: those nearest to the end of the file.
    fn select(&mut self, extents: &mut Vec<Extent>) {
        extents.retain(|extent| extent.page < self.before_page);
        let mut in_turn = extents.clone();
        in_turn.sort_unstable_by_key(|extent| Reverse(extent.page));

        let last = in_turn.iter().find(|extent| {
            self.bytes_left = self.bytes_left.saturating_sub(extent.bytes());
            self.bytes_left == 0
        });
        if let Some(last) = last {
            extents.retain(|extent| extent.page >= last.page);
            self.before_page = last.page;
        }
    }

    /// Leaves `count` nodes to the next step, beginning with the current one, which covers `key`.
    fn pause(&mut self, work: &Group, key: Vec<u8>, count: usize) {
        self.rest = Some(Group { key, count, before_page: self.before_page, are_sparse: false, ..*work });
    }
}

impl Edit<'_> {
    /// Packs a group of neighbours, and loads those at or after the target end. Returns the work done, in pages.
    /// Errors: Io, Corrupt.
    pub(crate) fn relocate(
        &mut self,
        root: &mut TreeRoot,
        work: &Group,
        target: ShrinkTarget,
        step: &mut Step,
    ) -> Result<usize, StoreError> {
        let Some(top) = self.load_root(root)? else { return Ok(1) };

        let before = *self.dirty_bytes;
        let mut loaded = 1;
        if top.page().level() <= work.level {
            let top = self.own(top);
            self.load_extents(top, target, step)?;
            if step.bytes_left == 0 {
                step.pause(work, work.key.clone(), 1);
            }
        } else {
            loaded = self.relocate_below(top, work, target, step)?;
            self.collapse_root(root);
        }
        Ok(loaded.max(self.dirty_bytes.saturating_sub(before) / PAGE))
    }

    fn relocate_below(
        &mut self,
        node: &mut Arc<Node>,
        work: &Group,
        target: ShrinkTarget,
        step: &mut Step,
    ) -> Result<usize, StoreError> {
        let i = self.tree().covering(&NodeRef::Dirty(node), &work.key)?;
        let branch = self.own(node);
        if branch.page().level() > work.level + 1 {
            let child = self.child_mut(branch, i)?;
            return self.relocate_below(child, work, target, step);
        }

        let count = work.count.min(branch.page().count() - i);
        let mut left = count;
        if self.may_pack(branch, i, count)? {
            left = self.pack(branch, i, count)?;
        }
        if work.are_sparse {
            for at in i..i + left {
                self.child_mut(branch, at)?;
            }
        }

        for at in i..i + left {
            self.load_if_misplaced(branch, at, target, step)?;
            if step.bytes_left == 0 {
                let key = if at == i {
                    work.key.clone()
                } else {
                    self.tree().key(&NodeRef::Dirty(branch), at)?.to_vec()
                };
                step.pause(work, key, i + left - at);
                break;
            }
            step.before_page = u64::MAX;
        }
        Ok(count)
    }

    fn load_extents(
        &mut self,
        node: &mut Node,
        target: ShrinkTarget,
        step: &mut Step,
    ) -> Result<(), StoreError> {
        let mut extents = extents_to_rewrite(node.page(), target);
        step.select(&mut extents);
        let mut dirty_bytes = *self.dirty_bytes;
        extents.retain(|extent| {
            dirty_bytes += extent.bytes() as usize;
            dirty_bytes <= target.dirty_bytes_max
        });
        self.load_large(node, |_, extent| extents.contains(&extent))
    }

    /// Loads a child if it is at or after the target end, or has overflow extents that should be rewritten.
    fn load_if_misplaced(
        &mut self,
        branch: &mut Node,
        i: usize,
        target: ShrinkTarget,
        step: &mut Step,
    ) -> Result<(), StoreError> {
        let child = self.tree().child(&NodeRef::Dirty(branch), i)?;
        let has_extents = !extents_to_rewrite(child.page(), target).is_empty();
        let is_past_end = matches!(branch.child(i), Location::Disk(link) if target.is_past_end(&link));
        drop(child);

        if is_past_end || has_extents {
            let child = self.child_mut(branch, i)?;
            if has_extents {
                let child = self.own(child);
                self.load_extents(child, target, step)?;
            }
        }
        Ok(())
    }

    /// Estimates whether the neighbours fit into fewer pages.
    fn may_pack(&self, branch: &Node, i: usize, count: usize) -> Result<bool, StoreError> {
        // If the scan's pages have been evicted since, the writer waits for all of them at once.
        let (tree, parent) = (self.tree().with_mode(ReadMode::Scan), NodeRef::Dirty(branch));
        tree.read_children_ahead(&parent, i..i + count);
        let mut used = 0;
        for i in i..i + count {
            used += tree.child(&parent, i)?.page().used_bytes();
        }
        Ok(used.div_ceil(PACKED_BYTES) < count)
    }

    /// Packs `count` children from `i` on. Returns their new number.
    fn pack(&mut self, branch: &mut Node, i: usize, count: usize) -> Result<usize, StoreError> {
        let Some(packing) = self.packing(branch, i, count)? else { return Ok(count) };
        let is_leaf = branch.page().level() == 1;

        for at in 0..count {
            let child = self.child_mut(branch, i + at)?;
            let child = self.own(child);
            // Keys of branches are moved one by one.
            if !is_leaf {
                self.load_large(child, |_, _| true)?;
            }
            // No extent or page may be needed on both sides of a split.
            for (_, cell) in packing.starts.iter().filter(|start| start.0 == at && start.1 > 0) {
                self.separate_extents(child, |i| i < *cell, None)?;
                self.separate_leaves(child, |i| i < *cell)?;
            }
        }

        // Nothing fails from here on. A placeholder keeps the first neighbour's cell in the parent.
        let mut neighbours = Vec::with_capacity(count);
        for _ in 1..count {
            neighbours.push(self.drop_child(branch, i + 1));
        }
        let placeholder = Arc::new(self.bare_node(branch.page().level() - 1));
        let location = branch.child_in_memory(i).expect("the child was loaded into memory");
        neighbours.insert(0, Child::Memory(std::mem::replace(branch.child_at_mut(location), placeholder)));
        let neighbours = neighbours.into_iter().map(own_child).collect();
        let packed = match is_leaf {
            true => self.pack_leaves(neighbours, &packing.starts),
            false => self.pack_branches(neighbours, &packing.starts, packing.keys),
        };

        let left = packed.len();
        assert!(left < count, "packing frees at least one page");
        assert_eq!(left, packing.separators.len() + 1, "a separator lies between each two packed nodes");
        *self.dirty_bytes -= (count - left) * PAGE;
        for (at, node) in packed.into_iter().enumerate() {
            match at {
                0 => *branch.child_at_mut(location) = Arc::new(node),
                _ => {
                    let separator = &packing.separators[at - 1];
                    self.count_large(separator, KEY_INLINE_MAX);
                    branch.insert_child(i + at, separator, Child::Memory(Arc::new(node)));
                }
            }
        }
        Ok(left)
    }

    /// Lays out the cells of neighbours; None if that frees no page, or their parent has no room for the new keys.
    fn packing(&self, branch: &Node, i: usize, count: usize) -> Result<Option<Packing>, StoreError> {
        let (tree, parent) = (self.tree(), NodeRef::Dirty(branch));
        let is_leaf = branch.page().level() == 1;
        let mut packing = Packing { starts: Vec::new(), separators: Vec::new(), keys: Vec::new() };
        let (mut filled, mut free_bytes) = (0, branch.page().free_bytes());
        let mut before: Option<(NodeRef<'_>, usize)> = None;

        for at in 0..count {
            let node = tree.child(&parent, i + at)?;
            if let Some((before, _)) = &before {
                free_bytes += branch.page().cell_bytes(i + at) + SLOT_BYTES;
                tree.check_separator(before, &node, &tree.key(&parent, i + at)?)?;
            }

            for cell in 0..node.page().count() {
                let key = match (is_leaf, cell, at) {
                    (true, ..) | (_, 0, 0) => Vec::new(),
                    (false, 0, _) => tree.key(&parent, i + at)?.to_vec(),
                    (false, ..) => tree.key(&node, cell)?.to_vec(),
                };
                let bytes = match is_leaf {
                    true => node.page().cell_bytes(cell) + SLOT_BYTES,
                    false => branch_cell_bytes(key.len(), self.id),
                };

                filled += bytes;
                if let Some((before, last)) = &before
                    && filled > PACKED_BYTES
                {
                    let separator = match is_leaf {
                        true => tree.order().separator(&tree.key(before, *last)?, &tree.key(&node, cell)?),
                        false => Some(key.clone()),
                    };
                    let separator = separator.ok_or_else(|| tree.malformed(&node, KEY_ORDER, cell))?;
                    let needed = branch_cell_bytes(separator.len(), self.id);
                    if needed > free_bytes {
                        return Ok(None);
                    }
                    free_bytes -= needed;
                    packing.starts.push((at, cell));
                    packing.separators.push(separator);
                    filled = bytes;
                }

                packing.keys.push(key);
                before = Some((node.clone(), cell));
            }
        }

        Ok(Some(packing).filter(|packing| packing.starts.len() + 1 < count))
    }

    fn pack_leaves(&mut self, leaves: Vec<Node>, starts: &[(usize, usize)]) -> Vec<Node> {
        let mut starts = starts.iter().peekable();
        let mut new = || self.bare_node(0);
        let (mut packed, mut target) = (Vec::new(), new());
        for (at, mut leaf) in leaves.into_iter().enumerate() {
            let mut moved = 0;
            while let Some((_, cell)) = starts.next_if(|start| start.0 == at) {
                if *cell > moved {
                    let mut rest = new();
                    leaf.move_tail(cell - moved, &mut rest);
                    leaf.move_tail(0, &mut target);
                    (leaf, moved) = (rest, *cell);
                }
                packed.push(std::mem::replace(&mut target, new()));
            }
            leaf.move_tail(0, &mut target);
        }
        packed.push(target);
        packed
    }

    fn pack_branches(
        &mut self,
        branches: Vec<Node>,
        starts: &[(usize, usize)],
        keys: Vec<Vec<u8>>,
    ) -> Vec<Node> {
        let level = branches[0].page().level();
        let mut starts = starts.iter().peekable();
        let mut keys = keys.into_iter();
        let (mut packed, mut target) = (Vec::new(), self.bare_node(level));
        for (at, mut branch) in branches.into_iter().enumerate() {
            for cell in 0..branch.page().count() {
                let (child, released) = branch.remove_child(0);
                *self.dirty_bytes -= released.blob_bytes;
                if starts.next_if(|start| **start == (at, cell)).is_some() {
                    packed.push(std::mem::replace(&mut target, self.bare_node(level)));
                }
                let key = keys.next().expect("the packing has a key for each cell");
                let (i, key) = match target.page().count() {
                    0 => (0, &b""[..]),
                    count => (count, &key[..]),
                };
                self.count_large(key, KEY_INLINE_MAX);
                target.insert_child(i, key, child);
            }
        }
        packed.push(target);
        packed
    }
}

/// Unwraps a child of the current batch that was removed from its parent.
fn own_child(child: Child) -> Node {
    match child {
        Child::Memory(node) => Arc::into_inner(node).expect("a node of the current batch is not shared"),
        Child::Disk(_) => unreachable!("the child was loaded into memory"),
    }
}
