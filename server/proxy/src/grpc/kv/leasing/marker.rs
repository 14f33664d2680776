//! Builds the comparisons and transactions on markers, and waits for a marker to change. Owners and writers use both.

use bytes::Bytes;
use http::HeaderMap;
use trilith_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use trilith_proto::etcdserverpb::request_op::Request;
use trilith_proto::etcdserverpb::watch_request::RequestUnion;
use trilith_proto::etcdserverpb::{self as pb, Compare};
use trilith_rpc::status::Status;

use crate::grpc::kv::cluster::{Cluster, revision_of};

/// A comparison that holds if the key was created at `revision`, or does not exist for revision 0.
pub(super) fn created_at(key: Bytes, revision: i64) -> Compare {
    let target_union = Some(TargetUnion::CreateRevision(revision));
    Compare { key, target: CompareTarget::Create.into(), target_union, ..Compare::default() }
}

pub(super) fn attached_to(key: Bytes, lease: i64) -> Compare {
    let target_union = Some(TargetUnion::Lease(lease));
    Compare { key, target: CompareTarget::Lease.into(), target_union, ..Compare::default() }
}

pub(super) fn txn(compare: Vec<Compare>, success: Vec<Request>, failure: Vec<Request>) -> pb::TxnRequest {
    let ops = |ops: Vec<Request>| ops.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect();
    pb::TxnRequest { compare, success: ops(success), failure: ops(failure) }
}

/// Waits until a marker changes after `revision`, or until the member cannot tell: its history is compacted, or ends
/// before `revision`.
pub(super) async fn changed(
    cluster: &Cluster,
    metadata: &HeaderMap,
    marker: &[u8],
    revision: i64,
) -> Result<(), Status> {
    let (key, start_revision) = (cluster.namespace.key(marker), revision.saturating_add(1));
    let create = pb::WatchCreateRequest { key, start_revision, ..Default::default() };
    let (mut sender, mut receiver) = cluster.upstream.open("/etcdserverpb.Watch/Watch", metadata).await?;
    sender.send(&pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }).await?;
    while let Some(response) = receiver.next::<pb::WatchResponse>().await? {
        if response.canceled || !response.events.is_empty() || revision_of(response.header) < revision {
            break;
        }
    }
    Ok(())
}
