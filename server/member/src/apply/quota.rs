//! The storage quota: the size up to which the store accepts writes, and the estimated cost of a write.

use trilith_engine::Store;
use trilith_proto::etcdserverpb::request_op::Request as Op;
use trilith_proto::etcdserverpb::{PutRequest, RequestOp, TxnRequest};

use super::command::Command;

/// The quota if --quota-backend-bytes is 0.
const DEFAULT_BYTES: i64 = 2 << 30;
/// etcd's estimate of a pair's size besides its key and value.
const PAIR_OVERHEAD_BYTES: u64 = 256;
/// The estimated size of a lease, in bytes.
pub const LEASE_BYTES: u64 = 64;
/// Free space that does not count towards the quota, in bytes. A checkpoint writes to free pages, so even a small
/// store that was just defragmented has some.
const CHECKPOINT_SLACK_BYTES: u64 = 256 << 10;

/// The quota of this member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Quota(i64);

impl Quota {
    /// Takes the value of --quota-backend-bytes: 0 means 2 GiB, a negative value no quota.
    pub fn new(backend_bytes: i64) -> Quota {
        Quota(if backend_bytes == 0 { DEFAULT_BYTES } else { backend_bytes })
    }

    /// The quota in bytes, as Status shows it. Negative for none.
    pub fn bytes(self) -> i64 {
        self.0
    }

    /// Whether a store of `db_size` bytes may grow by `cost` bytes. A request that costs nothing is always allowed.
    pub fn has_room(self, db_size: u64, cost: u64) -> bool {
        match u64::try_from(self.0) {
            Ok(limit) => cost == 0 || db_size.saturating_add(cost) < limit,
            Err(_) => true,
        }
    }
}

/// The store's size in bytes, as the quota and Status count it: the size of the file after the next checkpoint.
///
/// It never exceeds the size of an etcd file with the same content and as many free pages, so a store that fits into a
/// quota in etcd fits here too. The actual file may be larger, above all that of a small store, because each tree has
/// its own pages.
pub fn db_size(store: &Store) -> u64 {
    let in_use = file_bytes_in_use(store);
    let file = store.size_bytes().max(in_use);
    file.min(store.bolt_size_bytes() + (file - in_use).saturating_sub(CHECKPOINT_SLACK_BYTES))
}

/// The store's size in bytes without free pages.
pub fn db_size_in_use(store: &Store) -> u64 {
    file_bytes_in_use(store).min(store.bolt_size_bytes())
}

fn file_bytes_in_use(store: &Store) -> u64 {
    store.size_in_use_bytes() + store.dirty_bytes() as u64
}

/// Estimates how many bytes a command adds to the store. 0 for commands that the quota never rejects.
pub fn cost(command: &Command) -> u64 {
    match command {
        Command::Put(put) => cost_of_put(put),
        Command::Txn(txn) => cost_of_txn(txn),
        Command::LeaseGrant(_) => LEASE_BYTES,
        _ => 0,
    }
}

fn cost_of_put(put: &PutRequest) -> u64 {
    PAIR_OVERHEAD_BYTES + put.key.len() as u64 + put.value.len() as u64
}

/// The cost of a transaction: that of its more expensive branch.
pub fn cost_of_txn(txn: &TxnRequest) -> u64 {
    let sum = |ops: &[RequestOp]| ops.iter().map(cost_of_op).sum::<u64>();
    sum(&txn.success).max(sum(&txn.failure))
}

fn cost_of_op(op: &RequestOp) -> u64 {
    match &op.request {
        Some(Op::RequestPut(put)) => cost_of_put(put),
        Some(Op::RequestTxn(txn)) => cost_of_txn(txn),
        Some(Op::RequestRange(_) | Op::RequestDeleteRange(_)) | None => 0,
    }
}

#[cfg(test)]
mod tests {
    use trilith_proto::etcdserverpb::{LeaseGrantRequest, RangeRequest};

    use super::*;

    fn put(len: usize) -> RequestOp {
        let put = PutRequest { key: "k".into(), value: vec![0; len].into(), ..Default::default() };
        RequestOp { request: Some(Op::RequestPut(put)) }
    }

    #[test]
    fn x4_costs() {
        let nested = TxnRequest { success: vec![put(9), put(9)], ..Default::default() };
        let nested = RequestOp { request: Some(Op::RequestTxn(nested)) };
        let read = RequestOp { request: Some(Op::RequestRange(RangeRequest::default())) };
        let txn = |success: Vec<RequestOp>, failure: Vec<RequestOp>| {
            cost(&Command::Txn(TxnRequest { success, failure, ..Default::default() }))
        };
        assert_eq!(txn(vec![read.clone()], vec![]), 0);
        assert_eq!(txn(vec![put(9)], vec![put(99), read]), 356);
        assert_eq!(txn(vec![nested, put(0)], vec![put(99)]), 2 * 266 + 257);
        assert_eq!(cost(&Command::LeaseGrant(LeaseGrantRequest::default())), 64);
    }

    #[test]
    fn x4_writes_must_stay_below_the_quota() {
        assert_eq!(Quota::new(0).bytes(), 2_147_483_648);
        assert!(Quota::new(1000).has_room(899, 100));
        assert!(!Quota::new(1000).has_room(900, 100));
        assert!(Quota::new(1000).has_room(5000, 0));
        assert!(Quota::new(-1).has_room(u64::MAX, u64::MAX));
    }
}
