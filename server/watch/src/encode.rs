//! Encodes deliveries as WatchResponse frames in memory. Large pairs become pieces of a response, without a copy.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use prost::Message;
use trilith_engine::{Change, Root, StoreError, Value, View};
use trilith_proto::etcdserverpb::{ResponseHeader, WatchResponse};
use trilith_rpc::response::{FRAME_HEADER_BYTES, PIECE_BYTES_MIN, Pieces, Response, put_frame_header};

use super::delivery::{Delivery, NO_WATCHER, Payload, Span};
use super::event::{Event, previous_pair};
use super::pins::HistoryPin;
use super::shared::SharedPairs;
use super::state::{Created, Refused};
use super::transfer::Transfer;

/// A delivery is sized without its previous pairs. So that they cannot take a response beyond a client's receive
/// limit, it ends before a revision with which it would have more of them than this.
const PREVIOUS_BYTES_MAX: usize = 256 << 10;

/// Encodes the responses of a watch stream.
#[derive(Debug, Clone)]
pub struct Encoder {
    /// The header for all responses: cluster, member and term. The revision is set in each response.
    pub(super) header: ResponseHeader,
    /// Responses of at least this many bytes are split for clients that accept fragments.
    pub(super) fragment_bytes: usize,
    pub(super) previous: Arc<SharedPairs>,
}

/// An event on its way into a response.
struct Prepared<'a> {
    change: &'a Change,
    previous: Option<Bytes>,
}

const _: () =
    assert!(PIECE_BYTES_MIN >= Change::OWN_BUFFER_BYTES_MIN, "a piece keeps no larger buffer alive");

impl Prepared<'_> {
    fn len(&self) -> usize {
        Event::field_len(self.change.as_ref(), self.previous.as_ref().map(Bytes::len))
    }

    /// The pairs that become pieces, in the order of their fields.
    fn large_pairs(&self) -> impl Iterator<Item = &Bytes> {
        [&self.change.kv].into_iter().chain(&self.previous).filter(|pair| pair.len() >= PIECE_BYTES_MIN)
    }
}

impl Encoder {
    /// Encodes the response to a create request.
    pub fn created(&self, outcome: Result<Created, Refused>) -> Response {
        let response = match outcome {
            Ok(Created { watch_id, revision }) => {
                WatchResponse { created: true, ..self.response(watch_id, revision) }
            }
            Err(Refused { reason, revision }) => WatchResponse {
                created: true,
                canceled: true,
                cancel_reason: reason.into(),
                ..self.response(NO_WATCHER, revision)
            },
        };
        Response::of(&response)
    }

    /// Encodes the response to a cancel request.
    pub fn canceled(&self, watch_id: i64, revision: i64) -> Response {
        Response::of(&WatchResponse { canceled: true, ..self.response(watch_id, revision) })
    }

    /// Encodes a delivery of any size as whole responses. Blocks while it reads the store.
    pub fn delivery(&self, delivery: &Delivery, root: &Root) -> Result<Vec<Response>, StoreError> {
        let Payload::Stored { revision, span } = &delivery.payload else {
            let responses = self.delivery_within(delivery, root.view(), usize::MAX)?;
            return Ok(responses.into_iter().flatten().map(Response::from).collect());
        };

        let mut transfer = self.transfer(delivery, *revision, (**span).clone());
        let root = span.pin.as_ref().and_then(HistoryPin::root).unwrap_or_else(|| root.clone());
        let mut frames: Vec<Vec<u8>> = Vec::new();
        while transfer.has_more().map_err(|status| StoreError::Inconsistent(status.to_string()))? {
            let (after, chunk) = transfer.step(&root.view(), usize::MAX)?;
            match frames.last_mut() {
                _ if chunk.begins.is_some() => frames.push(chunk.bytes.into()),
                Some(frame) => frame.extend_from_slice(&chunk.bytes),
                None => {}
            }
            transfer = after;
        }
        Ok(frames.into_iter().map(|frame| Response(frame.into())).collect())
    }

    /// Encodes a delivery as responses or fragments. None if its events are in the store or exceed
    /// `bytes_max`: then it needs a [`Transfer`].
    pub fn delivery_within(
        &self,
        delivery: &Delivery,
        view: View<'_>,
        bytes_max: usize,
    ) -> Result<Option<Vec<Pieces>>, StoreError> {
        let id = delivery.watch_id;
        let response = match &delivery.payload {
            Payload::Progress { revision } => self.response(id, *revision),
            Payload::Compacted { compact_revision } => {
                WatchResponse { canceled: true, compact_revision: *compact_revision, ..self.response(id, 0) }
            }
            Payload::Stored { .. } => return Ok(None),
            Payload::Changes { revision, changes } => {
                let (mut events, mut bytes) = (Vec::with_capacity(changes.len()), 0);
                for change in changes {
                    let previous = if delivery.prev_kv { self.previous_pair(&view, change)? } else { None };
                    let event = Prepared { change, previous };
                    bytes += event.len();
                    if bytes > bytes_max {
                        return Ok(None);
                    }
                    events.push(event);
                }

                let (head, mut responses, mut rest) = (self.response(id, *revision), Vec::new(), &events[..]);
                while !rest.is_empty() {
                    let (part, after) = rest.split_at(events_in_response(rest));
                    match delivery.fragment {
                        true => responses.extend(self.fragments(head.clone(), part)),
                        false => responses.push(encode_response(&head, part)),
                    }
                    rest = after;
                }
                return Ok(Some(responses));
            }
        };
        Ok(Some(vec![Response::of(&response).into()]))
    }

    /// Reads the previous pair of a change, unless it is large and another stream has it.
    fn previous_pair(&self, view: &View<'_>, change: &Change) -> Result<Option<Bytes>, StoreError> {
        // After a compaction at its revision, an event has no previous pair.
        if change.revision.main <= view.compact_revision() {
            return Ok(None);
        }
        if let Some(shared) = self.previous.get(change.revision) {
            return Ok(Some(shared));
        }

        Ok(match previous_pair(view, change.as_ref())?.map(Value::into_bytes) {
            Some(pair) if pair.len() >= PIECE_BYTES_MIN => Some(self.previous.add(change.revision, pair)),
            small => small,
        })
    }

    pub(super) fn transfer(&self, delivery: &Delivery, revision: i64, span: Span) -> Transfer {
        let fragment_bytes = delivery.fragment.then_some(self.fragment_bytes);
        Transfer::new(self.response(delivery.watch_id, revision), delivery.prev_kv, fragment_bytes, span)
    }

    fn response(&self, watch_id: i64, revision: i64) -> WatchResponse {
        WatchResponse {
            header: Some(ResponseHeader { revision, ..self.header }),
            watch_id,
            ..WatchResponse::default()
        }
    }

    /// Splits a response into fragments below the limit. A fragment exceeds it only if a single event does. All but
    /// the last are marked as fragments.
    fn fragments(&self, mut head: WatchResponse, events: &[Prepared<'_>]) -> Vec<Pieces> {
        let head_bytes = head.encoded_len();
        let total: usize = head_bytes + events.iter().map(Prepared::len).sum::<usize>();
        if total < self.fragment_bytes || events.len() < 2 {
            return vec![encode_response(&head, events)];
        }

        head.fragment = true;
        let head_bytes = head.encoded_len();
        let mut parts = Vec::new();
        let mut rest = events;
        while !rest.is_empty() {
            let mut bytes = head_bytes;
            let mut count = 0;
            while count < rest.len() && (count == 0 || bytes + rest[count].len() < self.fragment_bytes) {
                bytes += rest[count].len();
                count += 1;
            }
            let (part, after) = rest.split_at(count);
            head.fragment = !after.is_empty();
            parts.push(encode_response(&head, part));
            rest = after;
        }
        parts
    }
}

/// The number of events in the next response: whole revisions, and at least one.
fn events_in_response(events: &[Prepared<'_>]) -> usize {
    let (mut count, mut previous_bytes) = (0, 0);
    for revision in events.chunk_by(|a, b| a.change.revision.main == b.change.revision.main) {
        previous_bytes += revision.iter().flat_map(|event| &event.previous).map(Bytes::len).sum::<usize>();
        if count > 0 && previous_bytes > PREVIOUS_BYTES_MAX {
            break;
        }
        count += revision.len();
    }
    count
}

fn encode_response(head: &WatchResponse, events: &[Prepared<'_>]) -> Pieces {
    let len = head.encoded_len() + events.iter().map(Prepared::len).sum::<usize>();
    let shared = events.iter().flat_map(Prepared::large_pairs).map(Bytes::len);
    let mut buf = BytesMut::with_capacity(FRAME_HEADER_BYTES + len - shared.sum::<usize>());
    put_frame_header(&mut buf, len as u64).expect("a delivery in memory is below the maximum length");
    head.encode_raw(&mut buf);

    let mut pieces = Vec::new();
    for event in events {
        let (mut large_pairs, prev_kv) = (event.large_pairs(), event.previous.as_deref().map(Value::Page));
        Event { change: event.change.as_ref(), prev_kv }.encode(&mut |bytes| {
            if bytes.len() < PIECE_BYTES_MIN {
                return buf.extend_from_slice(bytes);
            }
            let pair = large_pairs.next().expect("only pairs are this long");
            pieces.extend([buf.split().freeze(), pair.slice_ref(bytes)]);
        });
    }
    pieces.extend((!buf.is_empty()).then(|| buf.freeze()));

    let response = Pieces(pieces);
    assert_eq!(response.message_len(), len, "an event is as long as it was measured");
    response
}

#[cfg(test)]
mod tests {
    use trilith_engine::Revision;
    use trilith_proto::mvccpb::{Event as PbEvent, KeyValue, event::EventType};

    use super::*;

    fn change(main: i64, deleted: bool, value_bytes: usize) -> Change {
        let key = Bytes::from_static(b"key");
        let kv = KeyValue { key: key.clone(), ..KeyValue::default() };
        let kv = if deleted {
            kv
        } else {
            KeyValue { mod_revision: main, create_revision: 2, value: vec![7; value_bytes].into(), ..kv }
        };
        Change { revision: Revision { main, sub: 0 }, deleted, key, kv: kv.encode_to_vec().into() }
    }

    fn encoder(fragment_bytes: usize) -> Encoder {
        let header = ResponseHeader { cluster_id: 1, member_id: 2, revision: 0, raft_term: 3 };
        Encoder { header, fragment_bytes, previous: Arc::default() }
    }

    fn decode(response: &Pieces) -> WatchResponse {
        WatchResponse::decode(Response::from(response.clone()).message()).unwrap()
    }

    #[test]
    fn encoding_matches_prost() {
        let (put, delete) = (change(300, false, 200), change(301, true, 0));
        let prev_kv = KeyValue { key: put.key.clone(), mod_revision: 299, ..KeyValue::default() };
        let events = [
            Prepared { change: &put, previous: None },
            Prepared { change: &delete, previous: Some(prev_kv.encode_to_vec().into()) },
        ];
        let head = encoder(0).response(-1, 301);
        let expected = WatchResponse {
            events: vec![
                PbEvent {
                    r#type: EventType::Put as i32,
                    kv: Some(KeyValue::decode(&put.kv[..]).unwrap()),
                    prev_kv: None,
                },
                PbEvent {
                    r#type: EventType::Delete as i32,
                    kv: Some(KeyValue { key: put.key.clone(), mod_revision: 301, ..KeyValue::default() }),
                    prev_kv: Some(prev_kv),
                },
            ],
            ..head.clone()
        };
        let encoded = encode_response(&head, &events);
        assert_eq!(decode(&encoded), expected);
        assert_eq!(Response::from(encoded).message(), expected.encode_to_vec());
    }

    /// W16: a response is split into fragments below the limit.
    #[test]
    fn fragments_stay_below_the_limit_and_keep_all_events() {
        let changes: Vec<Change> =
            (0..20).map(|n| change(10 + n, false, 100 + (n as usize * 37) % 300)).collect();
        let events: Vec<_> = changes.iter().map(|change| Prepared { change, previous: None }).collect();
        let encoder = encoder(700);
        let parts = encoder.fragments(encoder.response(4, 30), &events);
        assert!(parts.len() > 3);
        let decoded: Vec<_> = parts.iter().map(decode).collect();
        for (n, part) in decoded.iter().enumerate() {
            assert_eq!(part.fragment, n + 1 < decoded.len());
            assert!(part.encoded_len() < 700 || part.events.len() == 1);
            assert_eq!((part.watch_id, part.header.as_ref().unwrap().revision), (4, 30));
        }
        let kvs: Vec<_> =
            decoded.into_iter().flat_map(|part| part.events).map(|event| event.kv.unwrap()).collect();
        let expected: Vec<_> =
            changes.iter().map(|change| KeyValue::decode(&change.kv[..]).unwrap()).collect();
        assert_eq!(kvs, expected);
        // A single event is never cut, however large.
        assert_eq!(encoder.fragments(encoder.response(4, 30), &events[..1]).len(), 1);
        // Below the limit there is one part, unmarked.
        let whole = encoder.fragments(encoder.response(4, 30), &events[..2]);
        assert!(whole.len() == 1 && !decode(&whole[0]).fragment);
    }
}
