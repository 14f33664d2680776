//! The comparisons and operations of v3 transactions, in terms of nodes.

use bytes::Bytes;
use trilith_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use trilith_proto::etcdserverpb::request_op::Request as Op;
use trilith_proto::etcdserverpb::response_op::Response as Outcome;
use trilith_proto::etcdserverpb::{self as pb, Compare, RequestOp};
use trilith_proto::mvccpb::KeyValue;

use crate::path::Path;

/// A key and the end of its range, which is empty for a single key.
#[derive(Debug, Clone)]
pub(crate) struct Keys(pub(crate) Bytes, pub(crate) Bytes);

impl Keys {
    pub(crate) fn single(key: Bytes) -> Keys {
        Keys(key, Bytes::new())
    }

    pub(crate) fn record(path: &Path) -> Keys {
        Keys::single(path.record_key())
    }

    /// The keys of a node without those of its children.
    pub(crate) fn own(path: &Path) -> Keys {
        Keys(path.record_key(), path.children_start())
    }

    /// The keys of all nodes below a node.
    pub(crate) fn below(path: &Path) -> Keys {
        Keys(path.children_start(), path.subtree_end())
    }

    /// The keys that only a directory has: its directory key, and those of all nodes below it.
    pub(crate) fn of_directory(path: &Path) -> Keys {
        Keys(path.directory_key(), path.subtree_end())
    }

    pub(crate) fn subtree(path: &Path) -> Keys {
        Keys(path.record_key(), path.subtree_end())
    }

    /// A serializable read at a revision; 0 is the current one.
    pub(crate) fn read(self, revision: i64) -> pb::RangeRequest {
        pb::RangeRequest {
            key: self.0,
            range_end: self.1,
            revision,
            serializable: true,
            ..Default::default()
        }
    }

    /// Deletes the keys. With `prev_kv`, the response has their values.
    pub(crate) fn delete(self, prev_kv: bool) -> RequestOp {
        let delete = pb::DeleteRangeRequest { key: self.0, range_end: self.1, prev_kv };
        RequestOp { request: Some(Op::RequestDeleteRange(delete)) }
    }

    /// Holds if the key was created at this revision, or does not exist if that is 0.
    pub(crate) fn created_at(self, revision: i64) -> Compare {
        self.compare(CompareTarget::Create, CompareResult::Equal, TargetUnion::CreateRevision(revision))
    }

    pub(crate) fn are_absent(self) -> Compare {
        self.created_at(0)
    }

    /// Holds if the key was last written at this revision, or does not exist if that is 0.
    pub(crate) fn modified_at(self, revision: i64) -> Compare {
        self.compare(CompareTarget::Mod, CompareResult::Equal, TargetUnion::ModRevision(revision))
    }

    /// Holds if none of the keys was written after this revision. Some may have been deleted.
    pub(crate) fn unwritten_since(self, revision: i64) -> Compare {
        self.compare(CompareTarget::Mod, CompareResult::Less, TargetUnion::ModRevision(revision + 1))
    }

    pub(crate) fn have_no_lease(self) -> Compare {
        self.compare(CompareTarget::Lease, CompareResult::Equal, TargetUnion::Lease(0))
    }

    /// Holds if the key exists, and its value sorts before this one.
    pub(crate) fn value_below(self, value: Bytes) -> Compare {
        self.compare(CompareTarget::Value, CompareResult::Less, TargetUnion::Value(value))
    }

    fn compare(self, target: CompareTarget, result: CompareResult, operand: TargetUnion) -> Compare {
        let (target, result) = (target.into(), result.into());
        Compare { key: self.0, range_end: self.1, target, result, target_union: Some(operand) }
    }
}

pub(crate) fn read(range: pb::RangeRequest) -> RequestOp {
    RequestOp { request: Some(Op::RequestRange(range)) }
}

pub(crate) fn put(key: Bytes, value: Bytes, lease: i64, prev_kv: bool) -> RequestOp {
    let put = pb::PutRequest { key, value, lease, prev_kv, ..Default::default() };
    RequestOp { request: Some(Op::RequestPut(put)) }
}

/// A transaction without comparisons.
pub(crate) fn of(success: impl IntoIterator<Item = RequestOp>) -> pb::TxnRequest {
    pb::TxnRequest { success: success.into_iter().collect(), ..Default::default() }
}

/// Deletes what is left of a directory whose record has expired. It does nothing to any other node.
pub(crate) fn purge(path: &Path) -> pb::TxnRequest {
    let directory_key = Keys::single(path.directory_key());
    let exists =
        directory_key.compare(CompareTarget::Create, CompareResult::Greater, TargetUnion::CreateRevision(0));
    pb::TxnRequest {
        compare: vec![Keys::record(path).are_absent(), exists],
        ..of([Keys::of_directory(path).delete(false)])
    }
}

/// The pairs that each operation has read, replaced or deleted.
pub(crate) fn results(response: pb::TxnResponse) -> impl Iterator<Item = Vec<KeyValue>> {
    response.responses.into_iter().map(|op| match op.response {
        Some(Outcome::ResponseRange(range)) => range.kvs,
        Some(Outcome::ResponsePut(put)) => put.prev_kv.into_iter().collect(),
        Some(Outcome::ResponseDeleteRange(delete)) => delete.prev_kvs,
        Some(Outcome::ResponseTxn(_)) | None => Vec::new(),
    })
}
