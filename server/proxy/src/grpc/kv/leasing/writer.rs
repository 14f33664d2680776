//! The writer's side: guards each write against markers, and revokes those that it finds.
//!
//! All requests carry the caller's credentials.

use std::collections::BTreeSet;

use bytes::Bytes;
use http::HeaderMap;
use prost::Message;
use trilith_net::grpc::server::ResponseSender;
use trilith_proto::etcdserverpb as pb;
use trilith_proto::etcdserverpb::request_op::Request;
use trilith_proto::etcdserverpb::response_op::Response as OpResponse;
use trilith_proto::mvccpb::KeyValue;
use trilith_rpc::response::Response;
use trilith_rpc::status::Status;

use super::marker::{changed, created_at, txn};
use super::owner::Leasing;
use crate::grpc::kv::cluster::TXN;
use crate::grpc::kv::keys::Keyed;
use crate::grpc::messages::{Messages, fits};
use crate::grpc::namespace::NO_END;
use crate::grpc::rewrite::{Rewriter, Shape};

const REVOKE: &[u8] = b"REVOKE";
/// The most guards or revocations in one transaction. They count against the cluster's `--max-txn-ops`.
const TXN_OPS_MAX: usize = 32;

impl Leasing {
    /// Applies a put, delete or transaction once none of the keys that it may write has an owner.
    pub(in crate::grpc::kv) async fn write(
        &self,
        metadata: &HeaderMap,
        op: Request,
        sender: &mut ResponseSender<'_>,
    ) -> Result<(), Status> {
        let guarded = self.guard(op);
        let mut revoking = None;
        loop {
            let (mut messages, start) = self.cluster.start(TXN, metadata, guarded.clone()).await?;
            if messages.has_succeeded() {
                drop(revoking);
                return self.respond(messages, start.len, sender).await;
            }

            let (failed, revision) = (self.decode(&mut messages).await?, start.header.revision);
            let responses = failed.responses.into_iter().filter_map(|op| op.response);
            if revoking.is_none() {
                revoking = Some(self.revoking.read().await);
            }
            for response in responses {
                if let OpResponse::ResponseRange(markers) = response {
                    self.revoke(metadata, &markers.kvs, revision).await?;
                }
            }
        }
    }

    /// Sends the result of the write in a transaction that has succeeded.
    async fn respond(
        &self,
        mut messages: Messages,
        len: usize,
        sender: &mut ResponseSender<'_>,
    ) -> Result<(), Status> {
        if !fits(len, sender) {
            messages
                .relay(sender, Some(&mut Rewriter::new(&self.cluster.namespace, Shape::Guard, len)))
                .await?;
            return messages.start().await.map(drop);
        }

        let pb::TxnResponse { header, responses, .. } = self.decode(&mut messages).await?;
        let reply = with_header(responses.into_iter().find_map(|op| op.response), header)?;
        sender.send(reply).await
    }

    async fn decode(&self, messages: &mut Messages) -> Result<pb::TxnResponse, Status> {
        let reply = messages.whole(&self.cluster.pool).await?;
        messages.start().await?;
        let mut response = pb::TxnResponse::decode(reply.message()).map_err(Status::internal)?;
        pb::TxnRequest::strip(&mut response, &self.cluster.namespace);
        Ok(response)
    }

    /// A transaction that either applies `op` or lists the markers that prevent it.
    fn guard(&self, op: Request) -> pb::TxnRequest {
        let mut intervals = BTreeSet::new();
        self.collect_markers(&op, &mut intervals);
        // Too many guards for one transaction: require that there is no marker at all.
        if intervals.len() > TXN_OPS_MAX {
            intervals = BTreeSet::from([self.markers.interval(b"", NO_END)]);
        }

        let guards = intervals.into_iter().map(|(key, range_end)| {
            let absent = pb::Compare { range_end: range_end.clone(), ..created_at(key.clone(), 0) };
            let list = pb::RangeRequest { key, range_end, limit: TXN_OPS_MAX as i64, ..Default::default() };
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

/// Turns the result of an operation in a transaction into a response of its own.
fn with_header(response: Option<OpResponse>, header: Option<pb::ResponseHeader>) -> Result<Response, Status> {
    match response {
        Some(OpResponse::ResponsePut(put)) => Ok(Response::of(&pb::PutResponse { header, ..put })),
        Some(OpResponse::ResponseDeleteRange(delete)) => {
            Ok(Response::of(&pb::DeleteRangeResponse { header, ..delete }))
        }
        Some(OpResponse::ResponseTxn(txn)) => Ok(Response::of(&pb::TxnResponse { header, ..txn })),
        _ => Err(Status::internal("the cluster's reply lacks the result of the write")),
    }
}
