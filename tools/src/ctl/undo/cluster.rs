//! The requests of `undo`. Each has its own `--command-timeout`.
//!
//! A member does not tell its limits. They begin at the flags' values, and shrink when it refuses a request.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use tonic::{Response, Status};
use trilith_proto::etcdserverpb as pb;
use trilith_proto::etcdserverpb::request_op::Request as Op;
use trilith_proto::etcdserverpb::response_op::Response as OpResponse;
use trilith_proto::mvccpb::KeyValue;

use crate::client::{Client, Config, DEADLINE_EXCEEDED};

/// The default of the members' `--max-request-bytes`.
const DEFAULT_REQUEST_BYTES_MAX: usize = 3 << 19;
/// Room for what a member adds to a request, such as the name of the user.
const REQUEST_HEADER_BYTES: usize = 1 << 10;

pub(super) struct Cluster {
    client: Client,
    timeout: Duration,
    pub(super) max_txn_ops: Cell<usize>,
    pub(super) max_txn_bytes: Cell<usize>,
}

impl Cluster {
    pub(super) fn new(client: Client, config: &Config, max_txn_ops: usize) -> Cluster {
        let max_bytes =
            Some(config.max_request_bytes).filter(|max| *max > 0).unwrap_or(DEFAULT_REQUEST_BYTES_MAX);
        Cluster {
            client,
            timeout: config.command_timeout,
            max_txn_ops: Cell::new(max_txn_ops.max(1)),
            max_txn_bytes: Cell::new(max_bytes.saturating_sub(REQUEST_HEADER_BYTES)),
        }
    }

    async fn call<T>(&self, request: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, Status> {
        let response = tokio::time::timeout(self.timeout, request).await;
        response.map_err(|_| Status::deadline_exceeded(DEADLINE_EXCEEDED))?.map(Response::into_inner)
    }

    pub(super) async fn range(&self, request: pb::RangeRequest) -> Result<pb::RangeResponse, Status> {
        self.call(self.client.kv().range(request)).await
    }

    pub(super) async fn txn(&self, request: pb::TxnRequest) -> Result<pb::TxnResponse, Status> {
        self.call(self.client.kv().txn(request)).await
    }

    pub(super) async fn members(&self) -> Result<Vec<pb::Member>, Status> {
        let request = pb::MemberListRequest { linearizable: false };
        Ok(self.call(self.client.cluster().member_list(request)).await?.members)
    }

    pub(super) async fn has_lease(&self, id: i64) -> Result<bool, Status> {
        let request = pb::LeaseTimeToLiveRequest { id, keys: false };
        Ok(self.call(self.client.lease().lease_time_to_live(request)).await?.ttl >= 0)
    }

    /// Reads keys at a revision, or at the current one for 0. The result has an item for each key.
    pub(super) async fn get(&self, keys: &[Bytes], revision: i64) -> Result<Vec<Option<KeyValue>>, Status> {
        let read = |key: &Bytes| {
            let request = pb::RangeRequest { key: key.clone(), revision, ..Default::default() };
            pb::RequestOp { request: Some(Op::RequestRange(request)) }
        };
        let pair = |op: pb::ResponseOp| match op.response {
            Some(OpResponse::ResponseRange(mut range)) => range.kvs.pop(),
            _ => None,
        };

        let (mut pairs, mut keys_max) = (Vec::with_capacity(keys.len()), usize::MAX);
        while pairs.len() < keys.len() {
            let rest = keys[pairs.len()..].iter().take(keys_max.min(self.max_txn_ops.get()));
            let request = pb::TxnRequest { success: rest.map(read).collect(), ..Default::default() };
            let count = request.success.len();
            match self.txn(request).await {
                Ok(response) if response.responses.len() == count => {
                    pairs.extend(response.responses.into_iter().map(pair));
                }
                Ok(_) => return Err(malformed()),
                Err(status) if self.lower_max_txn_ops(&status) => {}
                Err(status) if is_too_large(&status) && count > 1 => keys_max = count / 2,
                Err(status) => return Err(status),
            }
        }
        Ok(pairs)
    }

    /// Halves the limit if a request was refused for its number of operations. Returns whether to try again.
    pub(super) fn lower_max_txn_ops(&self, status: &Status) -> bool {
        let max = self.max_txn_ops.get();
        let is_lowered = max > 1 && status.message() == "etcdserver: too many operations in txn request";
        if is_lowered {
            self.max_txn_ops.set(max / 2);
        }
        is_lowered
    }
}

/// Whether a member or gRPC has refused a request for its size.
pub(super) fn is_too_large(status: &Status) -> bool {
    status.message() == "etcdserver: request is too large"
        || status.message().contains("message larger than max")
}

pub(super) fn malformed() -> Status {
    Status::internal("the member's response does not match the transaction")
}
