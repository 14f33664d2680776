//! Measures what the index takes in the file. Its sums cannot tell: compression may leave all or a tenth of it.

use crate::error::StoreError;
use crate::file::access::ReadMode;
use crate::file::source::Source;
use crate::page::{Link, PAGE};
use crate::tree::node::NodeRef;
use crate::tree::search::Tree;
use crate::tree_id::TreeId;

/// About this many branches of each level stand for all.
const SAMPLES: usize = 32;

/// The bytes of the index with this root, without spare pages. Errors: Io, Corrupt.
pub(super) fn measure(source: &Source, root: Option<Link>) -> Result<u64, StoreError> {
    let tree = Tree::new(source, TreeId::Index).with_mode(ReadMode::SinglePass);
    match root {
        None => Ok(0),
        Some(leaf) if leaf.is_encoded() => Ok(leaf_bytes(&leaf) as u64),
        Some(root) => subtree_bytes(tree, &tree.root_page(&root)?, SAMPLES).map(|bytes| bytes as u64),
    }
}

/// Large keys are not compressed.
fn leaf_bytes(leaf: &Link) -> f64 {
    if leaf.may_have_extents() { leaf.sums.bytes as f64 } else { leaf.bytes().len() as f64 }
}

fn subtree_bytes<'a>(tree: Tree<'a>, branch: &NodeRef<'a>, samples: usize) -> Result<f64, StoreError> {
    let page = branch.page();
    if page.level() == 1 {
        return Ok(PAGE as f64 + page.links().map(|(_, leaf)| leaf_bytes(&leaf)).sum::<f64>());
    }

    let mut stored = 0.0;
    let mut sampled = 0.0;
    for (i, link) in page.links().step_by(page.count().div_ceil(samples)) {
        stored += subtree_bytes(tree, &tree.child(branch, i)?, samples.div_ceil(page.count()))?;
        sampled += link.sums.bytes as f64;
    }
    let all: f64 = page.links().map(|(_, link)| link.sums.bytes as f64).sum();
    Ok(PAGE as f64 + stored * all / sampled)
}
