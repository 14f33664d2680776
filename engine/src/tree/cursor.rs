//! A cursor that iterates over a tree in both directions.

use std::cell::RefCell;

use super::node::NodeRef;
use super::search::{Bounds, KEY_ORDER, Tree, TreeRoot};
use crate::error::StoreError;
use crate::file::window::Window;
use crate::page::CellValue;
use crate::page::value::Value;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Position {
    Before,
    At,
    After,
}

/// A position in a tree: at an entry, or past one end. A step back from past an end returns to the entry there.
///
/// Keys that are out of order cause an error. After an error the position is unchanged.
#[derive(Debug)]
pub struct Cursor<'a> {
    tree: Tree<'a>,
    /// The nodes from the root to the leaf; empty for an empty tree. Past an end it points to the entry at that end.
    path: Vec<(NodeRef<'a>, usize)>,
    position: Position,
    /// The current key, if it is large and so not complete in the leaf.
    large_key: Option<Value<'a>>,
    window: RefCell<Window>,
}

impl<'a> Cursor<'a> {
    fn new(tree: Tree<'a>) -> Cursor<'a> {
        Cursor {
            tree,
            path: Vec::new(),
            position: Position::After,
            large_key: None,
            window: RefCell::default(),
        }
    }

    /// At the first entry with a key >= `key`, or past the end.
    pub(crate) fn at_or_after(
        tree: Tree<'a>,
        root: &'a TreeRoot,
        key: &[u8],
    ) -> Result<Cursor<'a>, StoreError> {
        let mut cursor = Cursor::descend(tree, root, key)?;
        let Some((leaf, i)) = cursor.path.last_mut() else { return Ok(cursor) };
        let count = leaf.page().count();
        cursor.position = Position::At;
        if *i == count {
            *i = count - 1;
            cursor.next()?;
        } else {
            cursor.load_key()?;
        }
        Ok(cursor)
    }

    /// At the last entry with a key < `key`, or past the beginning.
    pub(crate) fn before(tree: Tree<'a>, root: &'a TreeRoot, key: &[u8]) -> Result<Cursor<'a>, StoreError> {
        let mut cursor = Cursor::descend(tree, root, key)?;
        cursor.step_before_bound()?;
        Ok(cursor)
    }

    /// Moves to the last entry with a key < `key`, or past the beginning. It climbs only as far as needed (a finger
    /// search), so a near key costs less than a seek. An error leaves the cursor unusable.
    pub(crate) fn move_before(&mut self, key: &[u8]) -> Result<(), StoreError> {
        let Some(bottom) = self.path.len().checked_sub(1) else { return Ok(()) };
        let (tree, mut top) = (self.tree, bottom);
        while top > 0 && !self.encloses(&self.path[top].0, key)? {
            top -= 1;
        }

        let mut has_turned = false;
        for depth in top..bottom {
            let (branch, old) = &self.path[depth];
            let i = tree.covering(branch, key)?;
            if i > *old {
                tree.before_jump(branch, i);
            }
            has_turned |= i != *old;
            if has_turned {
                let child = tree.child_within(branch, i, || Some(Bounds::of(&self.path[..depth])))?;
                (self.path[depth].1, self.path[depth + 1]) = (i, (child, 0));
            }
        }
        self.path[bottom].1 = tree.lower_bound(&self.path[bottom].0, key)?.0;
        self.step_before_bound()
    }

    /// Whether a node has keys on both sides of `key`.
    fn encloses(&self, node: &NodeRef<'a>, key: &[u8]) -> Result<bool, StoreError> {
        let (first, last) = (node.page().first_keyed(), node.page().count() - 1);
        Ok(first < last
            && self.tree.compare(node, last, key)?.is_ge()
            && self.tree.compare(node, first, key)?.is_lt())
    }

    /// Moves from the lower bound of a key in its leaf to the entry before.
    fn step_before_bound(&mut self) -> Result<(), StoreError> {
        let Some((_, i)) = self.path.last_mut() else { return Ok(()) };
        self.position = Position::At;
        if *i == 0 {
            return self.prev();
        }
        *i -= 1;
        self.load_key()
    }

    /// At the last entry of the tree.
    pub(crate) fn last(tree: Tree<'a>, root: &'a TreeRoot) -> Result<Cursor<'a>, StoreError> {
        let mut cursor = Cursor::new(tree);
        if let Some(top) = tree.top(root)? {
            cursor.push_edge(top, false)?;
            cursor.position = Position::At;
            cursor.load_key()?;
        }
        Ok(cursor)
    }

    fn descend(tree: Tree<'a>, root: &'a TreeRoot, key: &[u8]) -> Result<Cursor<'a>, StoreError> {
        let mut cursor = Cursor::new(tree);
        let Some(mut node) = tree.top(root)? else { return Ok(cursor) };
        cursor.path.reserve_exact(usize::from(node.page().level()) + 1);
        while !node.page().is_leaf() {
            let i = tree.covering(&node, key)?;
            let child = tree.child_within(&node, i, || tree.bounds(root, key, node.page().level()))?;
            cursor.path.push((node, i));
            node = child;
        }

        let (i, _) = tree.lower_bound(&node, key)?;
        cursor.path.push((node, i));
        Ok(cursor)
    }

    /// Goes down from `node` along its first or its last children.
    fn push_edge(&mut self, mut node: NodeRef<'a>, first: bool) -> Result<(), StoreError> {
        loop {
            let i = if first { 0 } else { node.page().count() - 1 };
            let child = match node.page().is_leaf() {
                true => None,
                false => Some(self.tree.child_within(&node, i, || Some(Bounds::of(&self.path)))?),
            };
            self.path.push((node, i));
            match child {
                None => return Ok(()),
                Some(child) => node = child,
            }
        }
    }

    fn load_key(&mut self) -> Result<(), StoreError> {
        let Some((leaf, i)) = self.path.last() else { return Ok(()) };
        self.large_key = if leaf.page().key(*i).1 { Some(self.tree.key(leaf, *i)?) } else { None };
        Ok(())
    }

    /// The leaf and the index of the entry; None past an end.
    #[inline]
    fn cell(&self) -> Option<&(NodeRef<'a>, usize)> {
        self.path().last()
    }

    /// The nodes from the root to the entry; empty past an end.
    #[inline]
    pub(crate) fn path(&self) -> &[(NodeRef<'a>, usize)] {
        if self.position == Position::At { &self.path } else { &[] }
    }

    /// Key of the entry; None past an end.
    pub fn key(&self) -> Option<&[u8]> {
        let (leaf, i) = self.cell()?;
        Some(self.large_key.as_deref().unwrap_or_else(|| leaf.page().key(*i).0))
    }

    /// Key of the entry, which stays valid when the cursor moves.
    pub fn key_value(&self) -> Result<Option<Value<'a>>, StoreError> {
        self.cell().map(|(leaf, i)| self.tree.key(leaf, *i)).transpose()
    }

    /// Value of the entry; None past an end.
    pub fn value(&self) -> Result<Option<Value<'_>>, StoreError> {
        let Some((leaf, i)) = self.cell() else { return Ok(None) };
        if let CellValue::Inline(range) = leaf.page().value(*i) {
            return Ok(Some(Value::Page(&leaf.page().0[range])));
        }
        self.tree.before_value(leaf, *i);
        self.tree.value_in_run(leaf, *i, &mut self.window.borrow_mut()).map(Some)
    }

    /// The length of the entry's value, without reading it; None past an end.
    pub(crate) fn value_len(&self) -> Option<usize> {
        self.cell().map(|(leaf, i)| leaf.page().value_len(*i))
    }

    /// Moves to the next entry, or past the end.
    #[allow(clippy::should_implement_trait)] // `Iterator` cannot lend from itself.
    pub fn next(&mut self) -> Result<(), StoreError> {
        self.step(Position::Before, Position::After)
    }

    /// Moves from an entry to the nearest one of a neighbouring leaf, or past an end. An error leaves it unusable.
    pub(crate) fn leave_leaf(&mut self, descending: bool) -> Result<(), StoreError> {
        if let Some((leaf, i)) = self.path.last_mut() {
            *i = if descending { 0 } else { leaf.page().count() - 1 };
        }
        if descending { self.prev() } else { self.next() }
    }

    /// Moves to the entry before, or past the beginning.
    pub fn prev(&mut self) -> Result<(), StoreError> {
        self.step(Position::After, Position::Before)
    }

    /// One step away from the end `from` towards the end `to`.
    #[inline]
    fn step(&mut self, from: Position, to: Position) -> Result<(), StoreError> {
        if self.path.is_empty() || self.position == to {
            return Ok(());
        }
        if self.position == from {
            self.load_key()?;
            self.position = Position::At;
            return Ok(());
        }

        let forward = to == Position::After;
        let (leaf, i) = self.path.last_mut().expect("a path that is not empty");
        let inside = if forward { *i + 1 < leaf.page().count() } else { *i > 0 };
        if !inside {
            return self.step_leaf(forward, to);
        }

        let before = *i;
        *i = if forward { *i + 1 } else { *i - 1 };
        if self.large_key.is_none() && !leaf.page().key(*i).1 {
            return Ok(());
        }
        // Page validation cannot check the order of large keys, so it is checked here.
        let large_key = self.large_key.take();
        let leaf = leaf.clone();
        let key = large_key.as_deref().unwrap_or_else(|| leaf.page().key(before).0);
        let moved = self.load_and_check_key(key, forward);
        if moved.is_err() {
            self.large_key = large_key;
            self.path.last_mut().expect("the path is not empty").1 = before;
        }
        moved
    }

    /// Loads the key at the new position, and checks that it follows `before` in the direction of the step.
    fn load_and_check_key(&mut self, before: &[u8], forward: bool) -> Result<(), StoreError> {
        self.load_key()?;
        let Some((leaf, i)) = self.path.last() else { return Ok(()) };
        let key = self.large_key.as_deref().unwrap_or_else(|| leaf.page().key(*i).0);
        let order = self.tree.order().compare(before, key);
        if if forward { order.is_lt() } else { order.is_gt() } {
            return Ok(());
        }
        Err(self.tree.malformed(leaf, KEY_ORDER, *i))
    }

    /// Moves to the neighbouring leaf.
    fn step_leaf(&mut self, forward: bool, end: Position) -> Result<(), StoreError> {
        let turn = self.path.iter().rposition(|(node, i)| match forward {
            true => *i + 1 < node.page().count(),
            false => *i > 0,
        });
        let Some(depth) = turn else {
            self.position = end;
            return Ok(());
        };

        let (node, i) = &self.path[depth];
        let i = if forward { i + 1 } else { i - 1 };
        if forward {
            self.tree.before_child(node, i);
        }
        let child = self.tree.child_within(node, i, || Some(Bounds::of(&self.path[..depth])))?;

        let old = self.path.split_off(depth + 1);
        let before = std::mem::replace(&mut self.path[depth].1, i);
        let large_key = self.large_key.take();
        let (leaf, last) = old.last().expect("a branch is not the end of a path");
        // A seek that ended between two leaves has not loaded this key.
        let moved = self.tree.key(leaf, *last).and_then(|key| {
            self.push_edge(child, forward)?;
            self.load_and_check_key(&key, forward)
        });

        if moved.is_err() {
            self.large_key = large_key;
            self.path.truncate(depth + 1);
            self.path[depth].1 = before;
            self.path.extend(old);
        }
        moved
    }
}
