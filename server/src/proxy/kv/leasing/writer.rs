//! The writer's side: guards each write against markers, and revokes those that it finds.
//!
//! All requests carry the caller's credentials.

use std::collections::BTreeSet;

use bytes::Bytes;
use http::HeaderMap;
use trilith_member::reply::Reply;
use trilith_member::status::Status;
use trilith_proto::etcdserverpb as pb;
use trilith_proto::etcdserverpb::request_op::Request;
use trilith_proto::etcdserverpb::response_op::Response;
use trilith_proto::mvccpb::KeyValue;

use super::marker::{changed, created_at, txn};
use super::owner::Leasing;
use crate::proxy::kv::cluster::TXN;
use crate::proxy::namespace::NO_END;

const REVOKE: &[u8] = b"REVOKE";
/// The most guards or revocations in one transaction. They count against the cluster's `--max-txn-ops`.
const MAX_OPS: usize = 32;

impl Leasing {
    /// Applies a put, delete or transaction once none of the keys that it may write has an owner.
    pub(in crate::proxy::kv) async fn write(
        &self,
        metadata: &HeaderMap,
        op: Request,
    ) -> Result<Reply, Status> {
        let guarded = self.guard(op);
        let mut revoking = None;
        loop {
            let (reply, revision) = self.cluster.call(TXN, metadata, guarded.clone()).await?;
            let mut responses = reply.responses.into_iter().filter_map(|op| op.response);
            if reply.succeeded {
                return with_header(responses.next(), reply.header);
            }
            if revoking.is_none() {
                revoking = Some(self.revoking.read().await);
            }
            for response in responses {
                if let Response::ResponseRange(markers) = response {
                    self.revoke(metadata, &markers.kvs, revision).await?;
                }
            }
        }
    }

    /// A transaction that either applies `op` or lists markers in its way.
    fn guard(&self, op: Request) -> pb::TxnRequest {
        let mut intervals = BTreeSet::new();
        self.collect_markers(&op, &mut intervals);
        if intervals.len() > MAX_OPS {
            intervals = BTreeSet::from([self.markers.interval(b"", NO_END)]);
        }
        let guards = intervals.into_iter().map(|(key, range_end)| {
            let absent = pb::Compare { range_end: range_end.clone(), ..created_at(key.clone(), 0) };
            let list = pb::RangeRequest { key, range_end, limit: MAX_OPS as i64, ..Default::default() };
            (absent, Request::RequestRange(list))
        });
        let (absent, lists) = guards.unzip();
        txn(absent, vec![op], lists)
    }

    fn collect_markers(&self, op: &Request, intervals: &mut BTreeSet<(Bytes, Bytes)>) {
        match op {
            Request::RequestRange(_) => {}
            Request::RequestPut(put) => intervals.extend([self.markers.interval(&put.key, b"")]),
            Request::RequestDeleteRange(delete) => {
                intervals.insert(self.markers.interval(&delete.key, &delete.range_end));
            }
            Request::RequestTxn(txn) => {
                for op in txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref()) {
                    self.collect_markers(op, intervals);
                }
            }
        }
    }

    /// Takes one step towards the removal of markers that existed at `revision`: asks their owners, or waits for an
    /// owner if all have been asked.
    async fn revoke(&self, metadata: &HeaderMap, markers: &[KeyValue], revision: i64) -> Result<(), Status> {
        let ask = |marker: &KeyValue| {
            let (key, value) = (marker.key.clone(), Bytes::from_static(REVOKE));
            let same = created_at(key.clone(), marker.create_revision);
            let put = pb::PutRequest { key, value, ignore_lease: true, ..Default::default() };
            Request::RequestTxn(txn(vec![same], vec![Request::RequestPut(put)], vec![]))
        };
        let asks: Vec<_> = markers.iter().filter(|marker| marker.value != REVOKE).map(ask).collect();
        if !asks.is_empty() {
            self.cluster.call(TXN, metadata, txn(vec![], asks, vec![])).await?;
        } else if let Some(marker) = markers.last() {
            changed(&self.cluster, metadata, &marker.key, revision).await?;
        }
        Ok(())
    }
}

/// Turns the result of an operation in a transaction into a reply of its own.
fn with_header(response: Option<Response>, header: Option<pb::ResponseHeader>) -> Result<Reply, Status> {
    match response {
        Some(Response::ResponsePut(put)) => Ok(Reply::of(&pb::PutResponse { header, ..put })),
        Some(Response::ResponseDeleteRange(delete)) => {
            Ok(Reply::of(&pb::DeleteRangeResponse { header, ..delete }))
        }
        Some(Response::ResponseTxn(txn)) => Ok(Reply::of(&pb::TxnResponse { header, ..txn })),
        _ => Err(Status::internal("the cluster's reply lacks the result of the write")),
    }
}
