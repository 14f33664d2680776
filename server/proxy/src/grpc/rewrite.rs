//! Removes the namespace from the keys of a response while it passes through, without holding it.
//!
//! The length of a message precedes its bytes, and the number of its keys is unknown then. So every length stays as it
//! is: an unknown field, which protobuf decoders skip, takes the place of the removed bytes.

use bytes::Bytes;
use prost::encoding::decode_varint;
use trilith_net::grpc::frame::HEADER_BYTES;
use trilith_rpc::status::{Code, Status};

use super::namespace::Namespace;

/// The padding is field 15, which no message with keys has. This is that field as a varint with the value 0.
const PADDING: [u8; 2] = [15 << 3, 0];
/// The tag of the same field with a length, for padding of any size.
const PADDING_BYTES_TAG: u8 = 15 << 3 | 2;
const VARINT_BYTES_MAX: usize = 10;
const MALFORMED: Status = Status::new(Code::Internal, "grpc-proxy: the cluster's response is malformed");

/// The type of a message that may be large.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Shape {
    /// A response to Range, Put or Leader: each has its pairs in field 2.
    Pairs,
    Delete,
    Txn,
    TxnResult,
    /// A transaction that succeeded with one write. The output is the result of that write, with the transaction's
    /// header.
    Guard,
    GuardResult,
    RangeStream,
    TimeToLive,
    Watch,
    Event,
    Pair,
}

/// What happens to a field.
enum Field {
    Message(Shape),
    /// A message whose fields, except its header, become those of the enclosing one.
    Unwrapped(Shape),
    Removed,
    Key,
    /// A key that is removed if it lies outside the namespace.
    ListedKey,
    Other,
}

impl Shape {
    fn field(self, number: u64) -> Field {
        match (self, number) {
            (Shape::Pairs, 2) | (Shape::Delete, 3) | (Shape::Event, 2 | 3) => Field::Message(Shape::Pair),
            (Shape::TxnResult, 1 | 2) | (Shape::RangeStream, 1) => Field::Message(Shape::Pairs),
            (Shape::TxnResult, 3) => Field::Message(Shape::Delete),
            (Shape::TxnResult, 4) => Field::Message(Shape::Txn),
            (Shape::Txn, 3) => Field::Message(Shape::TxnResult),
            (Shape::Guard, 2) => Field::Removed,
            (Shape::Guard, 3) => Field::Unwrapped(Shape::GuardResult),
            (Shape::GuardResult, 2) => Field::Unwrapped(Shape::Pairs),
            (Shape::GuardResult, 3) => Field::Unwrapped(Shape::Delete),
            (Shape::GuardResult, 4) => Field::Unwrapped(Shape::Txn),
            (Shape::Watch, 11) => Field::Message(Shape::Event),
            (Shape::Pair, 1) => Field::Key,
            (Shape::TimeToLive, 5) => Field::ListedKey,
            _ => Field::Other,
        }
    }
}

/// Rewrites one frame.
#[derive(Debug)]
pub(super) struct Rewriter {
    namespace: Namespace,
    /// The enclosing messages, each with the position of its end in the frame.
    open: Vec<(Shape, usize)>,
    position: usize,
    /// The start of a field, which the next part completes.
    pending: Vec<u8>,
    /// The number of bytes up to the next field.
    content: usize,
    /// Whether the bytes up to the next field are replaced with zeros.
    erases: bool,
    /// For a watch response: its watcher.
    pub(super) watch_id: i64,
    /// For a watch response: whether it is marked as a fragment.
    pub(super) is_fragment: bool,
    /// The mod revision of the first pair. In a watch response, that is the revision of the first event.
    pub(super) first_revision: Option<i64>,
    /// The highest mod revision of a pair. In a watch response, that is the revision of the last event.
    pub(super) last_revision: i64,
}

impl Rewriter {
    /// Begins a frame whose message has this type and length.
    pub(super) fn new(namespace: &Namespace, shape: Shape, len: usize) -> Rewriter {
        Rewriter {
            namespace: namespace.clone(),
            open: vec![(shape, HEADER_BYTES + len)],
            position: 0,
            pending: Vec::new(),
            content: HEADER_BYTES,
            erases: false,
            watch_id: 0,
            is_fragment: false,
            first_revision: None,
            last_revision: 0,
        }
    }

    /// Takes the next bytes of the frame, and returns the output as far as it is known.
    pub(super) fn rewrite(&mut self, part: &[u8]) -> Result<Bytes, Status> {
        let joined = (!self.pending.is_empty()).then(|| [&self.pending, part].concat());
        let mut input = joined.as_deref().unwrap_or(part);
        let mut out = Vec::with_capacity(input.len());

        while !input.is_empty() {
            let mut taken = self.content.min(input.len());
            self.content -= taken;
            if taken == 0 {
                let Some(start_len) = self.begin_field(input, &mut out)? else { break };
                taken = start_len;
            } else if self.erases {
                out.resize(out.len() + taken, 0);
            } else {
                out.extend_from_slice(&input[..taken]);
            }

            self.position += taken;
            input = &input[taken..];
        }

        self.pending = input.to_vec();
        Ok(out.into())
    }

    /// Handles the start of a field. Returns its length, or None if `input` does not have all of it.
    fn begin_field(&mut self, input: &[u8], out: &mut Vec<u8>) -> Result<Option<usize>, Status> {
        // Close the messages that end here.
        while self.open.pop_if(|(_, end)| *end == self.position).is_some() {}
        let &(shape, end) = self.open.last().ok_or(MALFORMED)?;
        let room = end - self.position;

        // Read the tag, and the length or value after it.
        let mut rest = &input[..input.len().min(room)];
        let available = rest.len();
        let (Ok(tag), Ok(number)) = (decode_varint(&mut rest), decode_varint(&mut rest)) else {
            return if available < room.min(2 * VARINT_BYTES_MAX) { Ok(None) } else { Err(MALFORMED) };
        };
        let start = &input[..available - rest.len()];

        // etcd's responses have only numbers and fields with a length.
        let len = match (tag & 7, usize::try_from(number)) {
            (0, _) => 0,
            (2, Ok(len)) if len <= room - start.len() => len,
            _ => return Err(MALFORMED),
        };

        let is_unwrapped = matches!(self.open[..], [_, (Shape::GuardResult, _), _]);
        let field = if is_unwrapped && tag >> 3 == 1 { Field::Removed } else { shape.field(tag >> 3) };
        match (shape, tag >> 3) {
            (Shape::Watch, 2) => self.watch_id = number as i64,
            (Shape::Watch, 7) => self.is_fragment = number != 0,
            (Shape::Pair, 3) => {
                self.first_revision.get_or_insert(number as i64);
                self.last_revision = self.last_revision.max(number as i64);
            }
            _ => {}
        }

        // A key can be rewritten only once its prefix has arrived.
        let prefix_len = self.namespace.len();
        let is_key = matches!(field, Field::Key | Field::ListedKey) && prefix_len > 0;
        let Some(key_start) = rest.get(..if is_key { len.min(prefix_len) } else { 0 }) else {
            return Ok(None);
        };

        (self.content, self.erases) = (len, false);
        if is_key && self.namespace.contains(key_start) {
            // Padding takes the place of the prefix, two bytes at a time. An odd byte widens the key's length instead.
            self.content -= prefix_len;
            out.extend(PADDING.iter().cycle().take(prefix_len / 2 * 2));
            out.push(tag as u8);
            put_varint(self.content, start.len() - 1 + prefix_len % 2, out);
            return Ok(Some(start.len() + prefix_len));
        }

        // A field that disappears becomes padding of the same width.
        let padding = match field {
            Field::Unwrapped(_) => Some((PADDING[0], 0)),
            Field::Removed => Some((PADDING_BYTES_TAG, len)),
            Field::ListedKey if is_key => Some((PADDING_BYTES_TAG, len)),
            _ => None,
        };
        if let Some((tag, number)) = padding {
            out.push(tag);
            put_varint(number, start.len() - 1, out);
            self.erases = true;
        } else {
            out.extend_from_slice(start);
        }

        if let Field::Message(inner) | Field::Unwrapped(inner) = field {
            self.open.push((inner, self.position + start.len() + len));
            self.content = 0;
        }
        Ok(Some(start.len()))
    }
}

/// Appends a number in exactly `width` bytes, which may be more than it needs.
fn put_varint(mut number: usize, width: usize, out: &mut Vec<u8>) {
    for left in (0..width).rev() {
        out.push((number & 0x7f) as u8 | if left > 0 { 0x80 } else { 0 });
        number >>= 7;
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use trilith_proto::etcdserverpb::{self as pb, response_op::Response as OpResponse};
    use trilith_proto::mvccpb::{Event, KeyValue};
    use trilith_rpc::response::Response;

    use super::*;

    /// Checks that a message built with a prefix becomes the one built without, however it is cut into parts.
    fn check<M: Message + Default + PartialEq + std::fmt::Debug>(
        shape: Shape,
        build: impl Fn(&str) -> M,
    ) -> Rewriter {
        let mut last = None;
        for prefix in ["", "n", "ns", "ns/", &"n".repeat(131)] {
            let frame = Response::of(&build(prefix)).0;
            for part_len in [1, 2, 7, frame.len()] {
                let mut rewriter = Rewriter::new(&Namespace::new(prefix), shape, frame.len() - HEADER_BYTES);
                let parts: Vec<_> =
                    frame.chunks(part_len).map(|part| rewriter.rewrite(part).unwrap()).collect();
                let output = Response(parts.concat().into());
                assert_eq!(output.0.len(), frame.len());
                assert_eq!(M::decode(output.message()).unwrap(), build(""), "{prefix:?} {part_len}");
                assert!(!output.0.windows(7).any(|bytes| bytes == b"foreign"));
                last = Some(rewriter);
            }
        }
        last.unwrap()
    }

    fn pair(prefix: &str, key: &str, mod_revision: i64) -> KeyValue {
        let (key, value) = (format!("{prefix}{key}").into(), "ns/value".into());
        KeyValue { key, value, mod_revision, lease: -1, ..KeyValue::default() }
    }

    #[test]
    fn keys_lose_their_prefix_at_any_depth() {
        let range = |prefix: &str| pb::RangeResponse {
            kvs: vec![pair(prefix, "", 1), pair(prefix, &"k".repeat(127), 2)],
            count: 2,
            ..Default::default()
        };
        let txn = |results: Vec<OpResponse>| pb::TxnResponse {
            responses: results.into_iter().map(|result| pb::ResponseOp { response: Some(result) }).collect(),
            ..Default::default()
        };
        check(Shape::RangeStream, |prefix| pb::RangeStreamResponse { range_response: Some(range(prefix)) });
        check(Shape::Txn, |prefix| {
            let put = pb::PutResponse { header: None, prev_kv: Some(pair(prefix, "p", 3)) };
            let delete = pb::DeleteRangeResponse { header: None, deleted: 2, prev_kvs: range(prefix).kvs };
            let inner = txn(vec![OpResponse::ResponsePut(put), OpResponse::ResponseDeleteRange(delete)]);
            txn(vec![OpResponse::ResponseTxn(inner), OpResponse::ResponseRange(range(prefix))])
        });
    }

    #[test]
    fn a_guarded_write_becomes_a_reply_of_its_own() {
        let header = |revision| Some(pb::ResponseHeader { revision, member_id: 1, ..Default::default() });
        let delete = |prefix, header| pb::DeleteRangeResponse {
            header,
            deleted: 1,
            prev_kvs: vec![pair(prefix, "k", 1)],
        };
        let responses =
            vec![pb::ResponseOp { response: Some(OpResponse::ResponseDeleteRange(delete("n", header(8)))) }];
        let frame = Response::of(&pb::TxnResponse { header: header(9), succeeded: true, responses }).0;
        let mut rewriter = Rewriter::new(&Namespace::new("n"), Shape::Guard, frame.len() - HEADER_BYTES);
        let output = Response(rewriter.rewrite(&frame).unwrap());
        assert_eq!(output.0.len(), frame.len());
        assert_eq!(pb::DeleteRangeResponse::decode(output.message()).unwrap(), delete("", header(9)));
    }

    #[test]
    fn foreign_keys_of_a_lease_are_erased() {
        check(Shape::TimeToLive, |prefix| {
            let foreign = if prefix.is_empty() { vec![] } else { vec!["foreign".into(), "f".into()] };
            let keys = [foreign, vec![format!("{prefix}own").into()]].concat();
            pb::LeaseTimeToLiveResponse { ttl: 5, keys, ..Default::default() }
        });
    }

    #[test]
    fn a_watch_response_reveals_its_position() {
        let rewriter = check(Shape::Watch, |prefix| {
            let event = |at| Event {
                r#type: 0,
                kv: Some(pair(prefix, "k", at)),
                prev_kv: Some(pair(prefix, "k", 2)),
            };
            pb::WatchResponse { fragment: true, events: vec![event(8), event(300)], ..Default::default() }
        });
        assert!(rewriter.is_fragment);
        assert_eq!((rewriter.first_revision, rewriter.last_revision), (Some(8), 300));
    }

    #[test]
    fn a_field_that_exceeds_its_message_is_refused() {
        for message in [&[0x12, 0x05, 0x00][..], &[0x12, 0x01, 0x80], &[0x0d, 0, 0]] {
            let mut rewriter = Rewriter::new(&Namespace::new("n"), Shape::Pairs, message.len());
            assert_eq!(rewriter.rewrite(&[&[0; HEADER_BYTES], message].concat()), Err(MALFORMED));
        }
    }
}
