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
/// The smallest capacity to which a vector grows.
const CAPACITY_MIN: usize = 4;

/// The size of a decoded transaction, without its keys and values.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct TxnSize {
    pub(super) operations: usize,
    /// The memory of the comparisons and operations.
    used_bytes: usize,
    /// The same with the spare capacity of their lists.
    pub(super) allocated_bytes: usize,
}

impl TxnSize {
    /// Measures an encoded TxnRequest. None as soon as its comparisons and operations exceed `bytes_max`. Malformed
    /// input ends the count, as it ends the decoding.
    pub(super) fn of(txn: &[u8], bytes_max: usize) -> Option<TxnSize> {
        let mut size = TxnSize::default();
        size.add(txn, bytes_max, DEPTH_MAX)?;
        Some(size)
    }

    fn add(&mut self, txn: &[u8], bytes_max: usize, depth: usize) -> Option<()> {
        let Some(depth) = depth.checked_sub(1) else { return Some(()) };
        let mut lengths = [0; 3];
        for (field, message) in
            delimited(txn).filter(|(field, _)| matches!(*field, COMPARE | SUCCESS | FAILURE))
        {
            let entry_bytes = if field == COMPARE { size_of::<Compare>() } else { size_of::<RequestOp>() };
            let length = &mut lengths[(field - COMPARE) as usize];
            self.allocated_bytes += (capacity(*length + 1) - capacity(*length)) * entry_bytes;
            *length += 1;

            self.used_bytes += entry_bytes;
            if self.used_bytes > bytes_max {
                return None;
            }

            if field != COMPARE {
                self.operations += 1;
                for (_, inner) in delimited(message).filter(|(field, _)| *field == REQUEST_TXN) {
                    self.add(inner, bytes_max, depth)?;
                }
            }
        }
        Some(())
    }
}

/// The capacity of a vector after this many pushes.
fn capacity(length: usize) -> usize {
    if length == 0 { 0 } else { length.next_power_of_two().max(CAPACITY_MIN) }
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
        let allocated_bytes = 4 * size_of::<Compare>() + 20 * size_of::<RequestOp>();
        let size = TxnSize { operations: 12, used_bytes: bytes, allocated_bytes };
        assert_eq!([bytes, bytes - 1].map(|limit| TxnSize::of(&encoded, limit)), [Some(size), None]);
        assert_eq!(TxnSize::of(&[0x12, 0xff, 0xff, 0x7f], bytes), Some(TxnSize::default()));
    }
}
