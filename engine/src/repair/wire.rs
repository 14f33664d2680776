//! The messages of a repair, as `docs/format.md` specifies them. Parsing allocates nothing.

use crate::page::value::{KEY_MAX, VALUE_MAX};
use crate::tree_id::TreeId;

/// A message ends with the record that takes it beyond this size.
pub(super) const PIECE_BYTES: usize = if cfg!(test) { 32 << 10 } else { 1 << 20 };
/// No request or response is longer.
pub const REPAIR_MESSAGE_BYTES_MAX: usize = 2 * PIECE_BYTES + 2 * KEY_MAX + VALUE_MAX;

const VERSION: u8 = 1;
const SPAN: u8 = 0;
const ENTRY: u8 = 1;
const END: u8 = 2;
const RESUME: u8 = 3;
const UNREADABLE: u8 = 4;

/// A request or response that cannot be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("malformed repair message: {0}")]
pub struct MalformedMessage(pub(super) &'static str);

const TRUNCATED: MalformedMessage = MalformedMessage("it is truncated");

/// A request consists of spans. The response has entries for each, and then one of the other records.
#[derive(Debug, Clone, Copy)]
pub(super) enum Record<'m> {
    /// A tree, the first key, and the exclusive end, which is empty if there is none.
    Span(TreeId, &'m [u8], &'m [u8]),
    Entry(&'m [u8], &'m [u8]),
    End,
    /// The response is full. The span continues at this key.
    Resume(&'m [u8]),
    Unreadable,
}

/// A message that is being written.
pub(super) struct Encoder(Vec<u8>);

impl Encoder {
    pub(super) fn new(revision: i64) -> Encoder {
        Encoder([&[VERSION][..], &revision.to_le_bytes()].concat())
    }

    pub(super) fn is_full(&self) -> bool {
        self.0.len() >= PIECE_BYTES
    }

    pub(super) fn push(&mut self, record: Record<'_>) {
        match record {
            Record::Span(tree, from, to) => self.put(&[SPAN, tree as u8], &[from, to]),
            Record::Entry(key, value) => self.put(&[ENTRY], &[key, value]),
            Record::End => self.put(&[END], &[]),
            Record::Resume(key) => self.put(&[RESUME], &[key]),
            Record::Unreadable => self.put(&[UNREADABLE], &[]),
        }
    }

    fn put(&mut self, head: &[u8], strings: &[&[u8]]) {
        self.0.extend_from_slice(head);
        for string in strings {
            self.0.extend_from_slice(&(string.len() as u32).to_le_bytes());
            self.0.extend_from_slice(string);
        }
    }

    /// Appends the checksum. `request` is the message that this one responds to, or empty.
    pub(super) fn finish(mut self, request: &[u8]) -> Vec<u8> {
        self.0.extend_from_slice(&checksum(request, &self.0));
        self.0
    }
}

/// Continues the checksum of the request, so that a response is valid for no other.
fn checksum(request: &[u8], body: &[u8]) -> [u8; 4] {
    let start = request.last_chunk().map_or(0, |check| u32::from_le_bytes(*check));
    crc32c::crc32c_append(start, body).to_le_bytes()
}

/// The unread records of a message.
pub(super) struct Decoder<'m>(&'m [u8]);

impl<'m> Decoder<'m> {
    /// Verifies a message, and returns its sender's revision. `request` is the message that it responds to, or empty.
    pub(super) fn new(message: &'m [u8], request: &[u8]) -> Result<(i64, Decoder<'m>), MalformedMessage> {
        let (body, check) = message.split_last_chunk().ok_or(TRUNCATED)?;
        let mut decoder = Decoder(body);
        if decoder.array()? != [VERSION] {
            return Err(MalformedMessage("its version is unknown"));
        }
        if *check != checksum(request, body) {
            return Err(MalformedMessage("its checksum is wrong"));
        }
        Ok((i64::from_le_bytes(decoder.array()?), decoder))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn record(&mut self) -> Result<Record<'m>, MalformedMessage> {
        Ok(match self.array()? {
            [SPAN] => {
                let [tree] = self.array()?;
                let tree = TreeId::ALL.get(usize::from(tree)).ok_or(MalformedMessage("a tree is unknown"))?;
                Record::Span(*tree, self.string()?, self.string()?)
            }
            [ENTRY] => Record::Entry(self.string()?, self.string()?),
            [END] => Record::End,
            [RESUME] => Record::Resume(self.string()?),
            [UNREADABLE] => Record::Unreadable,
            _ => return Err(MalformedMessage("a record is unknown")),
        })
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], MalformedMessage> {
        let (array, rest) = self.0.split_first_chunk().ok_or(TRUNCATED)?;
        self.0 = rest;
        Ok(*array)
    }

    fn string(&mut self) -> Result<&'m [u8], MalformedMessage> {
        let len = u32::from_le_bytes(self.array()?) as usize;
        if len > KEY_MAX.max(VALUE_MAX) {
            return Err(MalformedMessage("a key or value is too long"));
        }
        self.0.split_off(..len).ok_or(TRUNCATED)
    }
}
