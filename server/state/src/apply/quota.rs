//! The storage quota: the size up to which the store accepts writes, and the estimated cost of a write.

use std::time::Duration;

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
/// etcd's quota sees a write only after the next commit, up to this much later. So a burst may exceed it.
const ETCD_COMMIT_INTERVAL: Duration = Duration::from_millis(100);
/// Here such a burst ends at the quota divided by this, or at once if that is less than the minimum.
const BURST_DIVISOR: u64 = 3;
const BURST_BYTES_MIN: u64 = 1 << 20;

/// The quota of this member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Quota {
    bytes: i64,
    /// See [`SizeSamples::earlier`].
    earlier_size: u64,
}

impl Quota {
    /// Takes the value of --quota-backend-bytes: 0 means 2 GiB, a negative value no quota.
    pub fn new(backend_bytes: i64) -> Quota {
        Quota {
            bytes: if backend_bytes == 0 { DEFAULT_BYTES } else { backend_bytes },
            earlier_size: u64::MAX,
        }
    }

    /// The same quota, but it tolerates a burst since the store had this size.
    pub fn with_earlier_size(self, earlier_size: u64) -> Quota {
        Quota { earlier_size, ..self }
    }

    /// The quota in bytes, as Status shows it. Negative for none.
    pub fn bytes(self) -> i64 {
        self.bytes
    }

    /// Whether a store of `db_size` bytes may grow by `cost` bytes. A request that costs nothing is always allowed.
    pub fn has_room(self, db_size: u64, cost: u64) -> bool {
        u64::try_from(self.bytes)
            .map_or(true, |limit| cost == 0 || self.counted(db_size).saturating_add(cost) < limit)
    }

    /// Whether a checkpoint should count the unwritten changes now: as many again might exceed the quota.
    pub fn awaits_checkpoint(self, store: &Store) -> bool {
        let content = db_size_in_use(store);
        !self.has_room(content, content - counted_size(store))
    }

    /// The store's size without the tolerated burst.
    fn counted(self, db_size: u64) -> u64 {
        let burst = self.bytes.max(0) as u64 / BURST_DIVISOR;
        if burst < BURST_BYTES_MIN {
            db_size
        } else {
            self.earlier_size.clamp(db_size.saturating_sub(burst), db_size)
        }
    }
}

/// The store's size at two recent times.
#[derive(Debug, Default)]
pub struct SizeSamples {
    sizes: [Option<u64>; 2],
    next_at: Duration,
}

impl SizeSamples {
    /// Records the store's size at this time.
    pub fn record(&mut self, now: Duration, size: u64) {
        if now >= self.next_at {
            *self = SizeSamples { sizes: [self.sizes[1], Some(size)], next_at: now + ETCD_COMMIT_INTERVAL };
        }
    }

    /// A size that is at least as old as the one that etcd's quota would see.
    pub fn earlier(&self) -> u64 {
        self.sizes.into_iter().flatten().min().unwrap_or(u64::MAX)
    }
}

/// The store's size in bytes, as Status reports it: [`db_size_in_use`], and the space that removed data has left.
pub fn db_size(store: &Store) -> u64 {
    store.reported_bytes()
}

/// The size of the store's content in bytes, as Status reports it.
pub fn db_size_in_use(store: &Store) -> u64 {
    store.content_bytes()
}

/// The store's size in bytes, as the quota counts it. A load that fits into a quota in etcd fits here too.
pub fn counted_size(store: &Store) -> u64 {
    store.quota_bytes()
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
