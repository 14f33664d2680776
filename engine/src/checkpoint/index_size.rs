//! Measures what the index takes in the file. Its sums cannot tell: compression may leave all or a tenth of it.

use super::Durable;
use crate::error::StoreError;
use crate::file::access::ReadMode;
use crate::file::source::Source;
use crate::page::{Link, PAGE};
use crate::tree::node::NodeRef;
use crate::tree::search::Tree;
use crate::tree_id::TreeId;

/// About this many branches of each level stand for all.
const SAMPLES: usize = 32;

/// The size of an index in the file, without spare pages.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct IndexSize {
    /// Its branches and leaves. A change copies only these.
    pub(crate) node_bytes: u64,
    /// The same with the extents of its large keys.
    pub(crate) total_bytes: u64,
    /// The tree that lists the keys of each lease. It can be much larger than the index, since its keys are not in
    /// their own order.
    pub(crate) lease_key_bytes: u64,
}

/// Measures the index of a checkpoint. Errors: Io, Corrupt.
pub(crate) fn measure(source: &Source, durable: &Durable) -> Result<IndexSize, StoreError> {
    let [node_bytes, total_bytes] = tree_bytes(source, durable, TreeId::Index)?;
    let [_, lease_key_bytes] = tree_bytes(source, durable, TreeId::LeaseKey)?;
    Ok(IndexSize { node_bytes, total_bytes, lease_key_bytes })
}

/// Like [`leaf_bytes`], for a whole tree.
fn tree_bytes(source: &Source, durable: &Durable, id: TreeId) -> Result<[u64; 2], StoreError> {
    let tree = Tree::new(source, id).with_mode(ReadMode::SinglePass);
    let bytes = match durable.roots[id as usize] {
        None => [0.0; 2],
        Some(leaf) if leaf.is_encoded() => leaf_bytes(&leaf),
        Some(root) => subtree_bytes(tree, &tree.root_page(&root)?, SAMPLES)?,
    };
    Ok(bytes.map(|bytes| bytes as u64))
}

/// The bytes of a leaf without and with its large keys, which are not compressed.
fn leaf_bytes(leaf: &Link) -> [f64; 2] {
    let node = leaf.bytes().len() as f64;
    [node, if leaf.may_have_extents() { node.max(leaf.sums.bytes as f64) } else { node }]
}

/// Like [`leaf_bytes`], for a branch and its subtree.
fn subtree_bytes<'a>(tree: Tree<'a>, branch: &NodeRef<'a>, samples: usize) -> Result<[f64; 2], StoreError> {
    let page = branch.page();
    let has_leaves = page.level() == 1;
    let step = if has_leaves { 1 } else { page.count().div_ceil(samples) };

    let links: Vec<_> = page.links().collect();
    let mut stored = [PAGE as f64; 2];
    for group in links.chunks(step.max(1)) {
        let group_bytes = group.iter().map(|(_, link)| link.sums.bytes as f64).sum();
        let (i, link) = middle_of(group, group_bytes);
        let [nodes, total] = if has_leaves {
            leaf_bytes(link)
        } else {
            subtree_bytes(tree, &tree.child(branch, *i)?, samples.div_ceil(page.count()))?
        };

        let scale = group_bytes / link.sums.bytes.max(1) as f64;
        stored[0] += nodes * scale;
        stored[1] += total * scale;
    }
    Ok(stored)
}

/// The child with the middle byte of a group. The first one may be nearly empty, and its branches would then count
/// many times over.
fn middle_of(group: &[(usize, Link)], group_bytes: f64) -> &(usize, Link) {
    let mut passed_bytes = 0.0;
    let middle = group.iter().find(|(_, link)| {
        passed_bytes += link.sums.bytes as f64;
        passed_bytes >= group_bytes / 2.0
    });
    middle.expect("the last child completes the sum")
}
