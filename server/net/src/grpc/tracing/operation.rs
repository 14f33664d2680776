//! Describes the operation of a call as a child span, with etcd's names and attributes.

use bytes::Bytes;
use prost::Message;
use trilith_proto::etcdserverpb::request_op::Request as Op;
use trilith_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest,
    RequestOp, TxnRequest,
};
use trilith_proto::otlp::KeyValue;
use trilith_rpc::txn::is_read_only;

use super::attribute;

/// The span's name and attributes for a request. None for methods whose operations etcd does not trace.
pub(super) fn describe(method: &str, request: Bytes) -> Option<(&'static str, Vec<KeyValue>)> {
    Some(match method {
        "/etcdserverpb.KV/Range" => {
            let request: RangeRequest = decode(request);
            let attributes = vec![
                attribute("range_begin", &request.key),
                attribute("range_end", &request.range_end),
                attribute("rev", request.revision),
                attribute("limit", request.limit),
                attribute("count_only", request.count_only),
                attribute("keys_only", request.keys_only),
            ];
            ("range", attributes)
        }
        "/etcdserverpb.KV/Put" => ("put", vec![attribute("key", &decode::<PutRequest>(request).key)]),
        "/etcdserverpb.KV/DeleteRange" => {
            let DeleteRangeRequest { key, range_end, .. } = decode(request);
            ("delete_range", vec![attribute("range_begin", &key), attribute("range_end", &range_end)])
        }
        "/etcdserverpb.KV/Txn" => ("txn", txn_attributes(&decode(request))),
        "/etcdserverpb.KV/Compact" => {
            let CompactionRequest { revision, physical } = decode(request);
            ("compact", vec![attribute("is_physical", physical), attribute("rev", revision)])
        }
        "/etcdserverpb.Lease/LeaseGrant" => {
            let LeaseGrantRequest { id, ttl } = decode(request);
            ("lease_grant", vec![attribute("id", id), attribute("ttl", ttl)])
        }
        "/etcdserverpb.Lease/LeaseRevoke" => {
            ("lease_revoke", vec![attribute("id", decode::<LeaseRevokeRequest>(request).id)])
        }
        _ => return None,
    })
}

/// Decodes a request. The handler has decoded it before, so this does not fail.
fn decode<M: Message + Default>(request: Bytes) -> M {
    M::decode(request).unwrap_or_default()
}

fn txn_attributes(request: &TxnRequest) -> Vec<KeyValue> {
    let compared = request.compare.iter().map(|compare| &compare.key).find(|key| !key.is_empty());
    let first = |find: fn(&RequestOp) -> Option<&Bytes>| request.success.iter().find_map(find);
    let key = first(|op| {
        let key = match op.request.as_ref()? {
            Op::RequestPut(put) => &put.key,
            Op::RequestRange(range) => &range.key,
            Op::RequestDeleteRange(delete) => &delete.key,
            Op::RequestTxn(_) => return None,
        };
        Some(key).filter(|key| !key.is_empty())
    });

    let kind = request.success.iter().find_map(|op| op.request.as_ref()).map_or("", |op| match op {
        Op::RequestPut(_) => "put",
        Op::RequestRange(_) => "range",
        Op::RequestDeleteRange(_) => "delete_range",
        Op::RequestTxn(_) => "txn",
    });
    let lease = request.success.iter().find_map(|op| match &op.request {
        Some(Op::RequestPut(put)) => Some(put.lease),
        _ => None,
    });

    vec![
        attribute("compare_first_key", compared.unwrap_or(&Bytes::new())),
        attribute("success_first_key", key.unwrap_or(&Bytes::new())),
        attribute("success_first_type", kind),
        attribute("success_first_lease", lease.unwrap_or(-1)),
        attribute("compare_len", request.compare.len() as i64),
        attribute("success_len", request.success.len() as i64),
        attribute("failure_len", request.failure.len() as i64),
        attribute("read_only", is_read_only(request)),
    ]
}
