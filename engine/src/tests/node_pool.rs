//! Reused buffers of nodes: their number is bounded, and no old content reaches the file.

use trilith_disk::sim::SimDisk;
use trilith_testkit::Rng;

use super::durable::checkpoint;
use super::model::*;
use crate::page::{CELLS_AT, PAGE, get_u16, slot_at};
use crate::tree::node::{NODE_BYTES, POOL_NODES_MAX};

use crate::{Store, TreeId};

/// The unused bytes between slots and cells of every page of a tree that is on disk.
fn gaps(store: &Store, tree: TreeId) -> Vec<Vec<u8>> {
    let (tree, root) = store.state.tree(tree);
    let mut nodes: Vec<_> = tree.top(root).unwrap().into_iter().collect();
    let mut gaps = Vec::new();
    while let Some(node) = nodes.pop() {
        let page = node.page();
        gaps.push(page.0[slot_at(page.count())..get_u16(page.0, CELLS_AT)].to_vec());
        if !page.is_leaf() {
            nodes.extend((0..page.count()).map(|i| tree.child(&node, i).unwrap()));
        }
    }
    gaps
}

#[test]
fn the_pool_is_bounded_and_leaks_no_stale_bytes_to_the_file() {
    let mut rng = Rng::new(seed(32));
    let disk = SimDisk::new();
    let mut store = Store::open(sim_options(&disk)).unwrap();
    for round in 0..4 {
        for _ in 0..60 {
            for _ in 0..100 {
                let key = (rng.next() % 20_000).to_be_bytes();
                store.insert(TreeId::Meta, &key, &vec![0xee; 10 + rng.below(60)]).unwrap();
            }
            store.publish();
        }
        // No old root is held, so memory has only the nodes of the tree and the node pool.
        let nodes = store.dirty_bytes() / PAGE;
        let (all, bound) = (store.memory_bytes(), (nodes + POOL_NODES_MAX) * NODE_BYTES);
        assert!(all > nodes * NODE_BYTES && all <= bound, "round {round}: {all} bytes of {bound}");
        checkpoint(&mut store);
        let gaps = gaps(&Store::open(sim_options(&disk.fork())).unwrap(), TreeId::Meta);
        assert!(gaps.len() > 100 && gaps.iter().any(|gap| gap.len() > 500));
        assert!(gaps.iter().flatten().all(|byte| *byte == 0), "round {round}");
    }
}
