//! Tells transactions that only read from those that may write.

use trilith_proto::etcdserverpb::TxnRequest;
use trilith_proto::etcdserverpb::request_op::Request as Op;

/// Whether every operation of both branches is a range. Such a transaction does not go through the log.
pub fn is_read_only(request: &TxnRequest) -> bool {
    request.success.iter().chain(&request.failure).all(|op| matches!(op.request, Some(Op::RequestRange(_))))
}

/// Whether every operation of both branches is a serializable range. Such a transaction needs no read index.
pub fn is_serializable(request: &TxnRequest) -> bool {
    request
        .success
        .iter()
        .chain(&request.failure)
        .all(|op| matches!(&op.request, Some(Op::RequestRange(range)) if range.serializable))
}
