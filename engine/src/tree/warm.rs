//! Brings the dirty nodes that the next writes will copy into the CPU cache.
//!
//! One descent is a chain of dependent loads, and in a large tree each of them waits for memory. Descents for several
//! keys are independent. So they advance in lockstep here, and their waits overlap.

use super::node::{Node, NodeRef};
use super::search::{Tree, TreeRoot};
use crate::file::map::prefetch;

/// The part of a page that holds its header and, for short keys, its slots.
const SLOTS_BYTES: usize = 512;

impl<'a> Tree<'a> {
    /// Prefetches the dirty nodes on the paths to some keys.
    pub(crate) fn warm<'k>(&self, root: &'a TreeRoot, keys: impl Iterator<Item = &'k [u8]>) {
        let TreeRoot::Memory(top) = root else { return };
        let mut paths: Vec<(&Node, &[u8], usize)> = keys.map(|key| (&**top, key, 0)).collect();
        for _ in 0..top.page().level() {
            paths.retain_mut(|(node, key, location)| {
                let child = self.covering(&NodeRef::Dirty(node), key).ok();
                child.and_then(|i| node.child_in_memory(i)).map(|found| *location = found).is_some()
            });
            paths.iter().for_each(|(node, ..)| node.prefetch_chunks());
            for (node, _, location) in &mut paths {
                node.prefetch_child(*location);
                *node = node.child_at(*location);
            }
            paths.iter().for_each(|(node, ..)| prefetch(&node.bytes()[..SLOTS_BYTES]));
        }
        paths.iter().for_each(|(leaf, ..)| prefetch(&leaf.bytes()[SLOTS_BYTES..]));
    }
}
