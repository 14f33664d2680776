//! Encodes one event of a WatchResponse from the stored bytes of its pairs.
//!
//! Stored pairs are copied as they are, without decoding them. For a delete, the revision is appended, because a
//! tombstone stores only the key.

use prost::encoding::{encode_varint, encoded_len_varint};
use trilith_engine::{ChangeRef, KeyMeta, KeyRange, StoreError, Value, View};

/// Field keys (number and wire type) of the messages below.
const RESPONSE_EVENTS: u8 = 11 << 3 | 2;
const EVENT_TYPE: u8 = 1 << 3;
const EVENT_KV: u8 = 2 << 3 | 2;
const EVENT_PREV_KV: u8 = 3 << 3 | 2;
const KV_MOD_REVISION: u8 = 3 << 3;

/// A change, with the key's previous pair if the client wants it and it still exists.
pub(super) struct Event<'a> {
    pub(super) change: ChangeRef<'a>,
    pub(super) prev_kv: Option<Value<'a>>,
}

impl Event<'_> {
    /// The length of an event as a field of the response, given the length of its previous pair.
    pub(super) fn field_len(change: ChangeRef<'_>, prev_len: Option<usize>) -> usize {
        bytes_field_len(body_len(change, prev_len))
    }

    /// Passes the bytes of the field to `put`, in pieces.
    pub(super) fn encode(&self, put: &mut impl FnMut(&[u8])) {
        let change = self.change;
        put_varint(RESPONSE_EVENTS, body_len(change, self.prev_kv.as_deref().map(<[u8]>::len)) as u64, put);
        if change.deleted {
            put(&[EVENT_TYPE, 1]);
        }
        put_varint(EVENT_KV, kv_len(change) as u64, put);
        put(change.kv);
        if change.deleted {
            put_varint(KV_MOD_REVISION, change.revision.main as u64, put);
        }
        if let Some(prev) = &self.prev_kv {
            put_varint(EVENT_PREV_KV, prev.len() as u64, put);
            put(prev);
        }
    }
}

fn put_varint(field_key: u8, number: u64, put: &mut impl FnMut(&[u8])) {
    let mut bytes = [field_key; 11];
    encode_varint(number, &mut &mut bytes[1..]);
    put(&bytes[..1 + encoded_len_varint(number)]);
}

fn kv_len(change: ChangeRef<'_>) -> usize {
    change.kv.len() + if change.deleted { 1 + encoded_len_varint(change.revision.main as u64) } else { 0 }
}

fn body_len(change: ChangeRef<'_>, prev_len: Option<usize>) -> usize {
    let kind = if change.deleted { 2 } else { 0 };
    kind + bytes_field_len(kv_len(change)) + prev_len.map_or(0, bytes_field_len)
}

/// The length of a field: one byte for its key, the length of the content, the content.
fn bytes_field_len(len: usize) -> usize {
    1 + encoded_len_varint(len as u64) + len
}

/// Finds the previous pair of a changed key. None if the change created the key, or if the previous revision was
/// compacted.
pub(super) fn previous<'v>(
    view: &View<'v>,
    change: ChangeRef<'_>,
) -> Result<Option<KeyMeta<'v>>, StoreError> {
    if change.creates_key() {
        return Ok(None);
    }
    match view.keys(KeyRange { start: change.key, end: None }, change.revision.main - 1) {
        Ok(mut keys) => keys.next().transpose(),
        Err(StoreError::Compacted | StoreError::Future) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Reads the previous pair of a changed key.
pub(super) fn previous_pair<'v>(
    view: &View<'v>,
    change: ChangeRef<'_>,
) -> Result<Option<Value<'v>>, StoreError> {
    previous(view, change)?.map(|meta| view.pair(&meta)).transpose()
}
