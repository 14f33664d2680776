//! Encoding of revisions, stored pairs and lease attachments.
//!
//! Revision keys and pairs equal etcd's byte for byte: proto3 omits fields that are zero and writes the others in the
//! order of their numbers.
//!
//! Decoders treat the file as untrusted. They return None for bytes that no encoder here writes, never panic, and
//! never read past the end.

use bytes::{Bytes, BytesMut};
use prost::encoding::{decode_varint, encode_varint, encoded_len_varint};

use super::Change;
use crate::error::StoreError;
use crate::mvcc_state::{Chunks, Revision};
use crate::tree::versions::Live;
use crate::tree_id::TreeId;

/// A revision key is main, `_` and sub. That of a tombstone has one more byte, `t`.
const REVISION_LEN: usize = 8 + 1 + 8;
const TOMBSTONE_LEN: usize = REVISION_LEN + 1;

/// Tags of the fields of mvccpb.KeyValue: field number and wire type.
const TAG_KEY: u64 = 0x0a;
const TAG_CREATE_REVISION: u64 = 0x10;
const TAG_MOD_REVISION: u64 = 0x18;
const TAG_VERSION: u64 = 0x20;
const TAG_VALUE: u64 = 0x2a;
const TAG_LEASE: u64 = 0x30;

/// Size of the buffers that stored pairs share, so that a change needs no allocation of its own.
const CHUNK_BYTES: usize = 64 * 1024;

/// The key of a revision in tree `Key`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RevisionKey {
    bytes: [u8; TOMBSTONE_LEN],
    len: usize,
}

impl RevisionKey {
    pub(crate) fn new(revision: Revision, tombstone: bool) -> RevisionKey {
        let mut bytes = [0; TOMBSTONE_LEN];
        bytes[..8].copy_from_slice(&revision.main.to_be_bytes());
        bytes[8] = b'_';
        bytes[9..REVISION_LEN].copy_from_slice(&revision.sub.to_be_bytes());
        bytes[REVISION_LEN] = b't';
        RevisionKey { bytes, len: if tombstone { TOMBSTONE_LEN } else { REVISION_LEN } }
    }

    /// Returns the revision, and whether the entry is a tombstone.
    pub(super) fn parse(key: &[u8]) -> Option<(Revision, bool)> {
        let (revision, suffix) = key.split_at_checked(REVISION_LEN)?;
        if revision[8] != b'_' || !(suffix.is_empty() || suffix == b"t") {
            return None;
        }
        let main = i64::from_be_bytes(revision[..8].try_into().ok()?);
        let sub = i64::from_be_bytes(revision[9..].try_into().ok()?);
        Some((Revision { main, sub }, !suffix.is_empty()))
    }
}

/// Decodes a key of bucket `key`: the revision, and whether the entry is a tombstone.
pub fn parse_revision_key(key: &[u8]) -> Option<(Revision, bool)> {
    RevisionKey::parse(key)
}

impl std::ops::Deref for RevisionKey {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

/// The error for an entry that is malformed, or contradicts another tree.
pub(crate) fn inconsistent(tree: TreeId, what: &str, key: &[u8]) -> StoreError {
    StoreError::Inconsistent(format!("tree {tree:?}: {what} at {}", key.escape_ascii()))
}

/// Writes the key that attaches a user key to a lease in tree `LeaseKey`.
pub(crate) fn lease_key(buffer: &mut Vec<u8>, lease: i64, key: &[u8]) {
    buffer.clear();
    buffer.extend_from_slice(&lease.to_be_bytes());
    buffer.extend_from_slice(key);
}

/// A key-value pair to be stored as mvccpb.KeyValue.
#[derive(Debug)]
pub(crate) struct Pair<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) value: &'a [u8],
    /// Main revision of this put.
    pub(crate) modified: i64,
    pub(crate) live: Live,
}

impl Pair<'_> {
    fn numbers(&self) -> [(u8, i64); 3] {
        [(0x10, self.live.create_revision), (0x18, self.modified), (0x20, self.live.version)]
    }

    /// Encodes the pair as etcd does. Returns it, and the key as a slice of it.
    pub(crate) fn encode(&self, chunks: &mut Chunks) -> (Bytes, Bytes) {
        let len = pair_len(self.key.len(), self.value.len(), self.live.numbers(self.modified));
        let buffer = chunks.begin(len);
        put_bytes_field(buffer, 0x0a, self.key);
        for (tag, number) in self.numbers() {
            put_number_field(buffer, tag, number);
        }
        put_bytes_field(buffer, 0x2a, self.value);
        put_number_field(buffer, 0x30, self.live.lease);
        chunks.end(len, self.key.len())
    }
}

/// The length of a stored pair, from those of its key and value, and its numbers.
#[inline]
pub(super) fn pair_len(key: usize, value: usize, numbers: [i64; 4]) -> usize {
    let numbers = numbers.map(|number| if number == 0 { 0 } else { 1 + encoded_len_varint(number as u64) });
    bytes_field_len(key) + bytes_field_len(value) + numbers.iter().sum::<usize>()
}

/// The length of the value in a stored pair of `len` bytes: the inverse of [`pair_len`].
pub(crate) fn value_len_in(len: usize, key: usize, modified: i64, live: &Live) -> u32 {
    let field = len.saturating_sub(pair_len(key, 0, live.numbers(modified)));
    // The field has a tag and a length of at most 5 bytes.
    (field.saturating_sub(6)..field).find(|value| bytes_field_len(*value) == field).unwrap_or(0) as u32
}

/// Encodes the pair of a tombstone, which has only the key. Returns it, and the key as a slice of it.
pub(crate) fn encode_tombstone(chunks: &mut Chunks, key: &[u8]) -> (Bytes, Bytes) {
    let len = bytes_field_len(key.len());
    put_bytes_field(chunks.begin(len), 0x0a, key);
    chunks.end(len, key.len())
}

/// The position of the user key in a stored pair. An empty pair has the empty key: when etcd's restore raises the
/// revision, it can add an entry with an empty value.
pub(super) fn key_of_pair(pair: &[u8]) -> Option<std::ops::Range<usize>> {
    let Some((0x0a, mut rest)) = pair.split_first() else { return Some(0..0) };
    let len = decode_varint(&mut rest).ok()?;
    let start = pair.len() - rest.len();
    let end = start.checked_add(usize::try_from(len).ok()?)?;
    (end <= pair.len()).then_some(start..end)
}

/// Decodes a stored pair: the user key, the data for the index, and the mod revision.
pub(super) fn parse_pair(pair: &[u8]) -> Option<(&[u8], Live, i64)> {
    let mut key: &[u8] = b"";
    let mut live = Live::default();
    let (mut modified, mut last, mut rest) = (0, 0, pair);
    while !rest.is_empty() {
        let tag = decode_varint(&mut rest).ok()?;
        let number = decode_varint(&mut rest).ok()?;
        // Every encoder writes the fields in ascending order. This also refuses duplicate fields.
        if tag <= last {
            return None;
        }
        last = tag;
        match tag {
            TAG_KEY | TAG_VALUE => {
                let (bytes, after) = rest.split_at_checked(usize::try_from(number).ok()?)?;
                if tag == TAG_KEY {
                    key = bytes;
                } else {
                    live.value_len = u32::try_from(number).ok()?;
                }
                rest = after;
            }
            TAG_CREATE_REVISION => live.create_revision = number as i64,
            TAG_MOD_REVISION => modified = number as i64,
            TAG_VERSION => live.version = number as i64,
            TAG_LEASE => live.lease = number as i64,
            _ => return None,
        }
    }
    Some((key, live, modified))
}

impl Chunks {
    fn begin(&mut self, len: usize) -> &mut BytesMut {
        let (buffer, capacity) = match len < Change::OWN_BUFFER_BYTES_MIN {
            true => (&mut self.shared, CHUNK_BYTES),
            false => (&mut self.own, len),
        };
        assert!(buffer.is_empty(), "the last piece was taken");
        // Once a batch's pairs are dropped, the next ones reuse their memory, which is still in the CPU cache.
        if !buffer.try_reclaim(capacity) && buffer.capacity() < len {
            *buffer = BytesMut::with_capacity(capacity);
        }
        buffer
    }

    fn take(&mut self, len: usize) -> Bytes {
        let pair = if len < Change::OWN_BUFFER_BYTES_MIN {
            self.shared.split()
        } else {
            std::mem::take(&mut self.own)
        };
        assert_eq!(pair.len(), len, "a pair is as long as it was counted");
        pair.freeze()
    }

    /// Returns the pair just written, and the key as a slice of it.
    fn end(&mut self, len: usize, key_len: usize) -> (Bytes, Bytes) {
        let pair = self.take(len);
        let key_start = if key_len == 0 { 0 } else { 1 + encoded_len_varint(key_len as u64) };
        let key = pair.slice(key_start..key_start + key_len);
        (pair, key)
    }

    /// Copies a stored pair. Returns the copy, and the key as a slice of it; None if the pair is malformed.
    pub(super) fn copy_pair(&mut self, pair: &[u8]) -> Option<(Bytes, Bytes)> {
        let key = key_of_pair(pair)?;
        self.begin(pair.len()).extend_from_slice(pair);
        let pair = self.take(pair.len());
        let key = pair.slice(key);
        Some((pair, key))
    }
}

fn bytes_field_len(len: usize) -> usize {
    if len == 0 { 0 } else { 1 + encoded_len_varint(len as u64) + len }
}

fn put_bytes_field(buffer: &mut BytesMut, tag: u8, bytes: &[u8]) {
    if !bytes.is_empty() {
        buffer.extend_from_slice(&[tag]);
        encode_varint(bytes.len() as u64, buffer);
        buffer.extend_from_slice(bytes);
    }
}

fn put_number_field(buffer: &mut BytesMut, tag: u8, number: i64) {
    if number != 0 {
        buffer.extend_from_slice(&[tag]);
        encode_varint(number as u64, buffer);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost::Message;
    use trilith_proto::mvccpb::KeyValue;

    #[test]
    fn revision_keys_are_etcds() {
        // Main and sub have 8 bytes each, big endian, with `_` between them. A tombstone has a `t` at its end.
        let revision = Revision { main: 0x0102030405060708, sub: 0x1112 };
        let key = RevisionKey::new(revision, false);
        assert_eq!(key[..], *b"\x01\x02\x03\x04\x05\x06\x07\x08_\0\0\0\0\0\0\x11\x12");
        let tombstone = RevisionKey::new(revision, true);
        assert_eq!(tombstone[..], *b"\x01\x02\x03\x04\x05\x06\x07\x08_\0\0\0\0\0\0\x11\x12t");
        assert_eq!(RevisionKey::parse(&key), Some((revision, false)));
        assert_eq!(RevisionKey::parse(&tombstone), Some((revision, true)));
        for bad in [&key[..16], b"", b"01234567-01234567", b"01234567_01234567x", b"01234567_01234567tt"] {
            assert_eq!(RevisionKey::parse(bad), None);
        }
    }

    #[test]
    fn pairs_equal_a_protobuf_encoder() {
        // A value is a mvccpb.KeyValue; that of a tombstone has only the key.
        let mut chunks = Chunks::default();
        let large = vec![7u8; 300];
        for key in [&b"k"[..], b"", &large] {
            for value in [&b"v"[..], b"", &large] {
                for (create_revision, modified, version, lease) in
                    [(2, 2, 1, 0), (127, 128, 16384, 1), (1, i64::MAX, 1 << 35, -1), (0, 0, 0, i64::MIN)]
                {
                    let live = Live { create_revision, version, lease, value_len: 0 };
                    let (pair, found) = Pair { key, value, modified, live }.encode(&mut chunks);
                    let expected = KeyValue {
                        key: key.to_vec().into(),
                        value: value.to_vec().into(),
                        create_revision,
                        mod_revision: modified,
                        version,
                        lease,
                    };
                    assert_eq!(pair, expected.encode_to_vec());
                    assert_eq!(found, key);
                    assert_eq!(value_len_in(pair.len(), key.len(), modified, &live) as usize, value.len());
                    assert_eq!(&pair[key_of_pair(&pair).unwrap()], key);
                    assert_eq!(chunks.copy_pair(&pair), Some((pair, found)));
                }
            }
            let (tombstone, found) = encode_tombstone(&mut chunks, key);
            let expected = KeyValue { key: key.to_vec().into(), ..Default::default() };
            assert_eq!(tombstone, expected.encode_to_vec());
            assert_eq!(found, key);
        }
    }

    #[test]
    fn pairs_larger_than_a_chunk_and_across_chunks() {
        let mut chunks = Chunks::default();
        let mut pairs = Vec::new();
        for i in 0..40usize {
            let value = vec![i as u8; i * 5000];
            let live = Live { create_revision: 1, version: 1, lease: 0, value_len: 0 };
            pairs.push(Pair { key: b"key", value: &value, modified: 1, live }.encode(&mut chunks));
        }
        for (i, (pair, key)) in pairs.iter().enumerate() {
            assert_eq!(key, "key");
            assert_eq!(KeyValue::decode(pair.clone()).unwrap().value, vec![i as u8; i * 5000]);
        }
    }

    #[test]
    fn damaged_pairs_are_refused() {
        assert_eq!(key_of_pair(b""), Some(0..0));
        assert_eq!(key_of_pair(b"\x0a\x05abc"), None);
        assert_eq!(key_of_pair(b"\x0a"), None);
        assert_eq!(key_of_pair(b"\x0a\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01a"), None);
    }
}
