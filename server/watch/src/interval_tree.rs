//! Finds the intervals that contain a key, in logarithmic time for each.
//!
//! This is an AVL tree, ordered by the start of the interval and then by its id. Each node also has the latest end in
//! its subtree, so a search skips the subtrees that end before the key.

use std::cmp::Ordering;

use bytes::Bytes;

const LEFT: usize = 0;
const RIGHT: usize = 1;

/// The exclusive end of an interval. The order of the variants makes `Unbounded` the latest.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum End {
    Before(Bytes),
    Unbounded,
}

impl End {
    fn is_after(&self, key: &[u8]) -> bool {
        match self {
            End::Before(end) => key < end,
            End::Unbounded => true,
        }
    }
}

/// Intervals of keys, each with an id of type `K`.
#[derive(Debug)]
pub(super) struct IntervalTree<K>(Option<Box<Node<K>>>);

#[derive(Debug)]
struct Node<K> {
    id: K,
    start: Bytes,
    end: End,
    /// The latest end in this subtree.
    end_max: End,
    height: u8,
    children: [IntervalTree<K>; 2],
}

impl<K: Copy + Ord> IntervalTree<K> {
    pub(super) fn new() -> IntervalTree<K> {
        IntervalTree(None)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    pub(super) fn height(&self) -> u8 {
        self.0.as_ref().map_or(0, |node| node.height)
    }

    /// Adds an interval, unless the tree has one with the same id and start.
    pub(super) fn insert(&mut self, id: K, start: Bytes, end: End) {
        let Some(node) = &mut self.0 else {
            let children = [IntervalTree::new(), IntervalTree::new()];
            self.0 = Some(Box::new(Node { id, start, end_max: end.clone(), end, height: 1, children }));
            return;
        };

        let Some(side) = node.side_of(id, &start) else { return };
        node.children[side].insert(id, start, end);
        self.rebalance();
    }

    /// Removes an interval, if the tree has it.
    pub(super) fn remove(&mut self, id: K, start: &[u8]) {
        let Some(node) = &mut self.0 else { return };
        if let Some(side) = node.side_of(id, start) {
            node.children[side].remove(id, start);
        } else if let Some(next) = node.children[RIGHT].take_first() {
            node.id = next.id;
            node.start = next.start;
            node.end = next.end;
        } else {
            self.0 = node.children[LEFT].0.take();
        }
        self.rebalance();
    }

    /// Calls `hit` with the id of each interval that contains the key.
    pub(super) fn search(&self, key: &[u8], hit: &mut impl FnMut(K)) {
        let Some(node) = self.0.as_ref().filter(|node| node.end_max.is_after(key)) else { return };
        node.children[LEFT].search(key, hit);
        if *node.start <= *key {
            if node.end.is_after(key) {
                hit(node.id);
            }
            node.children[RIGHT].search(key, hit);
        }
    }

    fn take_first(&mut self) -> Option<Box<Node<K>>> {
        if let Some(first) = self.0.as_mut()?.children[LEFT].take_first() {
            self.rebalance();
            return Some(first);
        }

        let mut first = self.0.take()?;
        self.0 = first.children[RIGHT].0.take();
        Some(first)
    }

    /// Restores the root's invariants after a change in one of its subtrees.
    fn rebalance(&mut self) {
        let Some(node) = &mut self.0 else { return };
        let side = node.taller_side();
        if node.children[side].height() <= node.children[1 - side].height() + 1 {
            return node.summarize();
        }

        // A single rotation would only move a taller inner subtree to the other side.
        let child = node.children[side].0.as_ref().expect("the taller subtree has a root");
        if child.children[1 - side].height() > child.children[side].height() {
            node.children[side].rotate(1 - side);
        }
        self.rotate(side);
    }

    /// Makes the child on this side the root.
    fn rotate(&mut self, side: usize) {
        let mut parent = self.0.take().expect("only a tree with a root is rotated");
        let mut child = parent.children[side].0.take().expect("only a child is promoted");

        parent.children[side].0 = child.children[1 - side].0.take();
        parent.summarize();
        child.children[1 - side].0 = Some(parent);
        child.summarize();
        self.0 = Some(child);
    }
}

impl<K: Copy + Ord> Node<K> {
    /// The subtree that an interval belongs to. None for the interval of this node.
    fn side_of(&self, id: K, start: &[u8]) -> Option<usize> {
        match (start, id).cmp(&(&*self.start, self.id)) {
            Ordering::Less => Some(LEFT),
            Ordering::Equal => None,
            Ordering::Greater => Some(RIGHT),
        }
    }

    fn taller_side(&self) -> usize {
        if self.children[LEFT].height() > self.children[RIGHT].height() { LEFT } else { RIGHT }
    }

    /// Computes `height` and `end_max` from the children.
    fn summarize(&mut self) {
        self.height = 1 + self.children[self.taller_side()].height();

        let children = self.children.iter().filter_map(|child| child.0.as_ref());
        self.end_max = children.map(|child| &child.end_max).fold(&self.end, Ord::max).clone();
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use trilith_testkit::Rng;

    use super::*;

    fn key(number: usize) -> Bytes {
        Bytes::copy_from_slice(&number.to_be_bytes())
    }

    /// Asserts the invariants of every node, and returns the latest end.
    fn check(tree: &IntervalTree<usize>) -> Option<End> {
        let node = tree.0.as_ref()?;
        let [left, right] = node.children.each_ref().map(IntervalTree::height);
        assert!(left.abs_diff(right) <= 1);
        assert_eq!(node.height, 1 + left.max(right));

        let end_max = node.children.iter().filter_map(check).fold(node.end.clone(), Ord::max);
        assert_eq!(node.end_max, end_max);
        Some(end_max)
    }

    #[test]
    fn agrees_with_a_scan_and_stays_balanced() {
        let mut rng = Rng::new(1);
        let mut tree = IntervalTree::new();
        let mut model: BTreeMap<usize, (Bytes, End)> = BTreeMap::new();
        for _ in 0..5000 {
            let id = rng.below(200);
            if let Some((start, _)) = model.remove(&id) {
                tree.remove(id, &start);
            } else {
                let start = key(rng.below(50));
                let end = if rng.below(50) == 0 { End::Unbounded } else { End::Before(key(rng.below(60))) };
                tree.insert(id, start.clone(), end.clone());
                model.insert(id, (start, end));
            }
            check(&tree);

            let sought = key(rng.below(60));
            let mut found = Vec::new();
            tree.search(&sought, &mut |id| found.push(id));
            found.sort_unstable();
            let containing =
                model.iter().filter(|(_, (start, end))| *start <= sought && end.is_after(&sought));
            assert_eq!(found, Vec::from_iter(containing.map(|(id, _)| *id)));
        }
    }
}
