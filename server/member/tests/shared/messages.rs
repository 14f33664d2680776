//! Builds requests and decodes responses, for the tests of the member and of the simulator.
#![allow(dead_code, reason = "each test binary uses a part")]

use bytes::Bytes;
use prost::Message;
use trilith_proto::etcdserverpb as pb;
use trilith_proto::etcdserverpb::request_op::Request as Op;
use trilith_proto::etcdserverpb::response_op::Response as OpResponse;
use trilith_rpc::response::{Body, Response};

/// Reads all of a response.
pub(crate) fn whole(body: Body) -> Response {
    body.into_whole().unwrap()
}

pub(crate) fn decode<M: Message + Default>(response: impl Into<Body>) -> M {
    let frame = whole(response.into()).0;
    assert_eq!(frame[0], 0, "not compressed");
    assert_eq!(u32::from_be_bytes(frame[1..5].try_into().unwrap()) as usize, frame.len() - 5);
    let message = M::decode(frame.slice(5..)).unwrap();
    assert_eq!(message.encode_to_vec(), frame[5..], "fields stand in the order of their numbers");
    message
}

pub(crate) fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

pub(crate) fn text(bytes: &Bytes) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

pub(crate) fn put(key: &str, value: &str) -> pb::PutRequest {
    pb::PutRequest { key: bytes(key), value: bytes(value), ..Default::default() }
}

pub(crate) fn get(key: &str) -> pb::RangeRequest {
    pb::RangeRequest { key: bytes(key), ..Default::default() }
}

pub(crate) fn get_range(key: &str, end: &str) -> pb::RangeRequest {
    pb::RangeRequest { range_end: bytes(end), ..get(key) }
}

pub(crate) fn delete(key: &str, end: &str) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key: bytes(key), range_end: bytes(end), ..Default::default() }
}

pub(crate) fn op(request: Op) -> pb::RequestOp {
    pb::RequestOp { request: Some(request) }
}

pub(crate) fn op_put(key: &str, value: &str) -> pb::RequestOp {
    op(Op::RequestPut(put(key, value)))
}

pub(crate) fn op_get(key: &str) -> pb::RequestOp {
    op(Op::RequestRange(get(key)))
}

pub(crate) fn op_delete(key: &str, end: &str) -> pb::RequestOp {
    op(Op::RequestDeleteRange(delete(key, end)))
}

pub(crate) fn op_txn(success: Vec<pb::RequestOp>, failure: Vec<pb::RequestOp>) -> pb::RequestOp {
    op(Op::RequestTxn(txn(success, failure)))
}

pub(crate) fn txn(success: Vec<pb::RequestOp>, failure: Vec<pb::RequestOp>) -> pb::TxnRequest {
    pb::TxnRequest { compare: vec![], success, failure }
}

pub(crate) fn keys(response: &pb::RangeResponse) -> String {
    response.kvs.iter().map(|kv| text(&kv.key)).collect::<Vec<_>>().join(" ")
}

pub(crate) fn revision_of(header: &Option<pb::ResponseHeader>) -> i64 {
    header.as_ref().unwrap().revision
}

pub(crate) fn inner(response: &pb::TxnResponse, at: usize) -> &OpResponse {
    response.responses[at].response.as_ref().unwrap()
}

pub(crate) fn inner_range(response: &pb::TxnResponse, at: usize) -> &pb::RangeResponse {
    match inner(response, at) {
        OpResponse::ResponseRange(range) => range,
        other => panic!("a range, not {other:?}"),
    }
}
