//! Rejects transactions that put a key twice, or put and delete it.

use std::collections::HashSet;

use trilith_proto::etcdserverpb::request_op::Request as Op;
use trilith_proto::etcdserverpb::{DeleteRangeRequest, RequestOp};
use trilith_rpc::status::{self, Status};
use trilith_state::apply::key_set::KeySet;

/// As in etcd, the end of the interval is taken literally. So a delete whose end is a single zero byte, which means
/// all keys from `key` on, conflicts with no put, like any interval that ends before it starts.
fn add<'r>(deletes: &mut KeySet<'r>, delete: &'r DeleteRangeRequest) {
    if delete.range_end.is_empty() {
        deletes.add_key(&delete.key);
    } else {
        deletes.add_interval(&delete.key, &delete.range_end);
    }
}

/// Checks one branch of a transaction.
pub(super) fn check(ops: &[RequestOp]) -> Result<(), Status> {
    collect(ops).map(|_| ())
}

type Puts<'r> = HashSet<&'r [u8]>;

/// Collects the keys that operations put and delete. The order determines what is compared, and is etcd's: deletes of
/// this level first, then nested transactions one by one, then puts of this level.
fn collect(ops: &[RequestOp]) -> Result<(Puts<'_>, KeySet<'_>), Status> {
    let mut deletes = KeySet::default();
    let mut puts = Puts::new();

    for op in ops {
        if let Some(Op::RequestDeleteRange(delete)) = &op.request {
            add(&mut deletes, delete);
        }
    }

    for op in ops {
        let Some(Op::RequestTxn(nested)) = &op.request else { continue };
        let (then_puts, then_deletes) = collect(&nested.success)?;
        let (else_puts, else_deletes) = collect(&nested.failure)?;
        // Only one of the two branches is executed, so both may put the same key.
        let taken_before = |key: &[u8]| puts.contains(key) || deletes.covers(key);
        if then_puts.iter().chain(&else_puts).any(|key| taken_before(key)) {
            return Err(status::DUPLICATE_KEY);
        }
        puts.extend(then_puts);
        puts.extend(else_puts);
        deletes.merge(then_deletes);
        deletes.merge(else_deletes);
    }

    for op in ops {
        let Some(Op::RequestPut(put)) = &op.request else { continue };
        if deletes.covers(&put.key) || !puts.insert(&put.key) {
            return Err(status::DUPLICATE_KEY);
        }
    }
    Ok((puts, deletes))
}
