//! Measures a transaction before it is decoded. An operation of two bytes takes over a hundred in memory.

use trilith_proto::etcdserverpb::{Compare, RequestOp};
use trilith_rpc::fields::delimited;

/// The field numbers of TxnRequest, and of the nested transaction in RequestOp.
const COMPARE: u32 = 1;
const SUCCESS: u32 = 2;
const FAILURE: u32 = 3;
const REQUEST_TXN: u32 = 4;
/// Decoding fails before this depth.
const DEPTH_MAX: usize = 100;

/// The memory of the comparisons and operations of an encoded TxnRequest, without their keys and values. None as soon
/// as it exceeds `limit`. Malformed input ends the count, as it ends the decoding.
pub(super) fn decoded_bytes(txn: &[u8], limit: usize) -> Option<usize> {
    Some(limit - room_after(txn, limit, DEPTH_MAX)?)
}

fn room_after(txn: &[u8], mut room: usize, depth: usize) -> Option<usize> {
    let Some(depth) = depth.checked_sub(1) else { return Some(room) };
    for (field, message) in delimited(txn) {
        if field == COMPARE {
            room = room.checked_sub(size_of::<Compare>())?;
        } else if field == SUCCESS || field == FAILURE {
            room = room.checked_sub(size_of::<RequestOp>())?;
            for (_, inner) in delimited(message).filter(|(field, _)| *field == REQUEST_TXN) {
                room = room_after(inner, room, depth)?;
            }
        }
    }
    Some(room)
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use trilith_proto::etcdserverpb::TxnRequest;
    use trilith_proto::etcdserverpb::request_op::Request;

    use super::*;

    #[test]
    fn nested_operations_count_and_unknown_fields_hide_none() {
        let inner = TxnRequest { failure: vec![RequestOp::default(); 5], ..TxnRequest::default() };
        let success = vec![RequestOp { request: Some(Request::RequestTxn(inner)) }; 2];
        let txn = TxnRequest { compare: vec![Compare::default(); 3], success, failure: Vec::new() };
        let encoded = [&[0x48, 7][..], &txn.encode_to_vec()].concat();
        let bytes = 3 * size_of::<Compare>() + 12 * size_of::<RequestOp>();
        assert_eq!([bytes, bytes - 1].map(|limit| decoded_bytes(&encoded, limit)), [Some(bytes), None]);
        assert_eq!(decoded_bytes(&[0x12, 0xff, 0xff, 0x7f], bytes), Some(0));
    }
}
