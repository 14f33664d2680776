//! Combines guarded writes into one transaction.
//!
//! Each write is a nested transaction with its own comparison, so a key that has changed does not hold up the others.
//! `--max-txn-ops` bounds the sum of the operations along a path of nested transactions, not their total. So a tree
//! holds far more writes than a list: 74,088 instead of 127 with the default.

use trilith_proto::etcdserverpb as pb;
use trilith_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use trilith_proto::etcdserverpb::request_op::Request as Op;
use trilith_proto::etcdserverpb::response_op::Response as OpResponse;

/// The most levels above the writes.
const LEVELS_MAX: u32 = 3;
/// What the tree adds to the encoded size of a write, rounded up.
pub(super) const NESTING_BYTES: usize = 9;

/// A put that happens only if the key was last changed at `mod_revision`, or does not exist for 0.
pub(super) fn guarded(put: pb::PutRequest, mod_revision: i64) -> pb::TxnRequest {
    let compare = pb::Compare {
        key: put.key.clone(),
        result: CompareResult::Equal as i32,
        target: CompareTarget::Mod as i32,
        target_union: Some(TargetUnion::ModRevision(mod_revision)),
        ..Default::default()
    };
    let success = vec![pb::RequestOp { request: Some(Op::RequestPut(put)) }];
    pb::TxnRequest { compare: vec![compare], success, failure: Vec::new() }
}

/// For each height of a tree: the children of a node, and the writes that fit. A write counts as one operation.
fn shapes(max_txn_ops: usize) -> impl Iterator<Item = (usize, usize)> {
    (1..=LEVELS_MAX).map(move |levels| {
        let children = (max_txn_ops - 1) / levels as usize;
        (children, children.saturating_pow(levels))
    })
}

/// The most writes in one transaction.
pub(super) fn capacity(max_txn_ops: usize) -> usize {
    shapes(max_txn_ops).map(|(_, writes)| writes).fold(1, usize::max)
}

/// Builds the lowest tree for 1 to [`capacity`] writes.
pub(super) fn combine(mut nodes: Vec<pb::TxnRequest>, max_txn_ops: usize) -> pb::TxnRequest {
    let shape = shapes(max_txn_ops).find(|(_, writes)| *writes >= nodes.len());
    while nodes.len() > 1 {
        let (children, _) = shape.expect("the writes fit into a transaction");
        let mut ops = nodes.into_iter().map(|node| pb::RequestOp { request: Some(Op::RequestTxn(node)) });
        let parent = || Some(ops.by_ref().take(children).collect::<Vec<_>>()).filter(|ops| !ops.is_empty());
        nodes = std::iter::from_fn(parent)
            .map(|success| pb::TxnRequest { success, ..Default::default() })
            .collect();
    }
    nodes.pop().expect("there is at least one write")
}

/// Whether each write of a combined transaction has happened.
pub(super) fn outcomes(response: &pb::TxnResponse) -> Vec<bool> {
    let children = response.responses.iter().filter_map(|op| match &op.response {
        Some(OpResponse::ResponseTxn(child)) => Some(child),
        _ => None,
    });
    let below: Vec<bool> = children.flat_map(outcomes).collect();
    if below.is_empty() { vec![response.succeeded] } else { below }
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;

    /// The operations that count against the limit, and the number of puts.
    fn measure(txn: &pb::TxnRequest) -> (usize, usize) {
        let below = txn.success.iter().map(|op| match &op.request {
            Some(Op::RequestTxn(child)) => measure(child),
            _ => (0, 1),
        });
        let (ops, puts) = below.fold((0, 0), |(ops, puts), child| (child.0.max(ops), puts + child.1));
        (txn.success.len() + ops, puts)
    }

    #[test]
    fn a_tree_has_every_write_and_keeps_the_limits() {
        let write = guarded(pb::PutRequest { key: "key".into(), ..Default::default() }, 0);
        assert_eq!([1, 2, 3, 10, 128].map(capacity), [1, 1, 2, 27, 74_088]);
        for (max_txn_ops, count) in
            [(1, 1), (3, 2), (10, 9), (10, 10), (10, 17), (10, 27), (128, 128), (128, 3970)]
        {
            let txn = combine(vec![write.clone(); count], max_txn_ops);
            let (ops, puts) = measure(&txn);
            assert!(ops <= max_txn_ops && puts == count, "{count} writes: {ops} operations, {puts} puts");
            assert!(txn.encoded_len() <= count * (write.encoded_len() + NESTING_BYTES));
        }
    }
}
