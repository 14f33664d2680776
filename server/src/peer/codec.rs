//! Encodes and decodes the two rafthttp stream formats, without I/O.
//!
//! In a message stream, each frame is an 8-byte big-endian length and a raft message. A msgapp stream carries only
//! appends, in etcd's v2 format. Both ends track the term and index of the last append, so an append that continues it
//! needs only its entries and the commit index.
//!
//! No input makes the decoder panic. Its memory is bounded by the received bytes and by the message size limit. A
//! malformed frame ends the stream with an error; earlier frames stay valid.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::Message as _;
use prost::encoding::{DecodeContext, decode_key, skip_field};
use trilith_proto::raftpb::{Entry, Message, MessageType};

/// etcd's message size limit.
pub const MESSAGE_BYTES_MAX: u64 = 512 << 20;
/// Charged per entry, so that the limit also bounds the number of empty entries.
const ENTRY_OVERHEAD_BYTES: u64 = 96;
/// The decoder allocates all of a field once it has this fraction of it.
const ALLOCATE_AT_DIVISOR: usize = 64;

const LINK_HEARTBEAT: u8 = 0;
const APP_ENTRIES: u8 = 1;
const MSG_APP: u8 = 2;

/// The kinds of streams.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Appends.
    MsgApp,
    /// All other messages, and appends while there is no msgapp stream.
    Message,
}

impl Kind {
    /// Both kinds, in discriminant order.
    pub const ALL: [Kind; 2] = [Kind::MsgApp, Kind::Message];

    /// The part of the URL path that selects this stream.
    pub fn name(self) -> &'static str {
        match self {
            Kind::MsgApp => "msgapp",
            Kind::Message => "message",
        }
    }

    /// What etcd's log lines call this stream.
    pub fn title(self) -> &'static str {
        match self {
            Kind::MsgApp => "stream MsgApp v2",
            Kind::Message => "stream Message",
        }
    }
}

/// Why a stream cannot be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CodecError {
    /// A length beyond the limit.
    #[error("a message of {0} bytes is longer than {MESSAGE_BYTES_MAX}")]
    TooLong(u64),
    /// An unknown msgapp frame type.
    #[error("unknown frame type {0} in a msgapp stream")]
    Kind(u8),
    /// Invalid protobuf.
    #[error("invalid message: {0}")]
    Message(#[from] prost::DecodeError),
}

/// Writes the frames of one stream.
#[derive(Debug)]
pub struct Encoder {
    kind: Kind,
    /// The term and last index of the previous append.
    position: (u64, u64),
}

impl Encoder {
    /// Creates the encoder for a new stream.
    pub fn new(kind: Kind) -> Encoder {
        Encoder { kind, position: (0, 0) }
    }

    /// Appends the frame of a message. On a msgapp stream it is a MsgApp.
    pub fn encode(&mut self, message: &Message, out: &mut BytesMut) {
        match self.kind {
            Kind::Message => put_message(message, out),
            Kind::MsgApp => self.encode_append(message, out),
        }
    }

    /// Appends a link heartbeat, which keeps an idle stream alive.
    pub fn heartbeat(&self, out: &mut BytesMut) {
        match self.kind {
            Kind::MsgApp => out.put_u8(LINK_HEARTBEAT),
            Kind::Message => put_message(
                &Message { r#type: Some(MessageType::MsgHeartbeat.into()), ..Message::default() },
                out,
            ),
        }
    }

    /// Uses the short form if the append continues the previous one in the same term.
    fn encode_append(&mut self, message: &Message, out: &mut BytesMut) {
        let (term, index) = (message.term(), message.index());
        if (message.log_term(), index) == self.position && message.log_term() == term {
            // Otherwise the commit index would outgrow the buffer, and move all entries.
            out.reserve(1 + 8 * (2 + message.entries.len()) + message.encoded_len());
            out.put_u8(APP_ENTRIES);
            out.put_u64(message.entries.len() as u64);
            for entry in &message.entries {
                out.put_u64(entry.encoded_len() as u64);
                put(entry, out);
            }
            out.put_u64(message.commit());
            self.position.1 = index.wrapping_add(message.entries.len() as u64);
        } else {
            out.put_u8(MSG_APP);
            put_message(message, out);
            self.position = position_after(message);
        }
    }
}

fn put(message: &impl prost::Message, out: &mut BytesMut) {
    message.encode(out).expect("a growing buffer has room");
}

fn put_message(message: &Message, out: &mut BytesMut) {
    let len = message.encoded_len();
    out.reserve(8 + len);
    out.put_u64(len as u64);
    put(message, out);
}

/// The term and index that the next append must match to use the short form.
fn position_after(message: &Message) -> (u64, u64) {
    (message.term(), message.entries.last().map_or(message.index(), Entry::index))
}

/// A decoded frame.
#[derive(Debug, Clone, PartialEq)]
#[allow(clippy::large_enum_variant, reason = "nearly all are messages")]
pub enum Frame {
    /// A link heartbeat, which only keeps the stream alive.
    Heartbeat,
    /// A message for raft. A short append has been expanded.
    Message(Message),
}

/// The field of a msgapp frame that the decoder expects next.
#[derive(Debug, Default)]
enum State {
    #[default]
    Kind,
    Count,
    /// The number of entries left, the entries so far, and their charged size in bytes.
    Entries(u64, Vec<Entry>, u64),
    Commit(Vec<Entry>),
    FullMessage,
}

/// Reads the frames of one stream from pieces of any size.
#[derive(Debug)]
pub struct Decoder {
    kind: Kind,
    buffer: BytesMut,
    state: State,
    position: (u64, u64),
    /// The receiver and the sender, which the short form omits.
    to: u64,
    from: u64,
}

impl Decoder {
    /// Creates the decoder for a stream that member `to` reads from member `from`.
    pub fn new(kind: Kind, to: u64, from: u64) -> Decoder {
        Decoder { kind, buffer: BytesMut::new(), state: State::Kind, position: (0, 0), to, from }
    }

    /// Takes the next bytes of the stream.
    pub fn push(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// Splits input where the buffer is full. Taking the frames after each part keeps a long field from being moved.
    pub(super) fn parts<'b>(&self, bytes: &'b [u8]) -> [&'b [u8]; 2] {
        bytes.split_at(bytes.len().min(self.buffer.capacity() - self.buffer.len())).into()
    }

    /// Returns the next frame, or `None` if more input is needed. An error is fatal for the stream.
    pub fn next_frame(&mut self) -> Result<Option<Frame>, CodecError> {
        match self.kind {
            Kind::Message => {
                let Some(bytes) = self.framed(0)? else { return Ok(None) };
                let message = decode_message(bytes)?;
                Ok(Some(if is_link_heartbeat(&message) { Frame::Heartbeat } else { Frame::Message(message) }))
            }
            Kind::MsgApp => self.next_append(),
        }
    }

    fn next_append(&mut self) -> Result<Option<Frame>, CodecError> {
        loop {
            match std::mem::take(&mut self.state) {
                State::Kind => {
                    if !self.buffer.has_remaining() {
                        return Ok(None);
                    }
                    match self.buffer.get_u8() {
                        LINK_HEARTBEAT => return Ok(Some(Frame::Heartbeat)),
                        APP_ENTRIES => self.state = State::Count,
                        MSG_APP => self.state = State::FullMessage,
                        other => return Err(CodecError::Kind(other)),
                    }
                }
                State::Count => {
                    let Some(count) = self.number() else { return self.wait(State::Count) };
                    self.state = State::Entries(count, Vec::new(), 0);
                }
                State::Entries(0, entries, _) => self.state = State::Commit(entries),
                State::Entries(left, mut entries, cost) => {
                    let Some(bytes) = self.framed(cost)? else {
                        return self.wait(State::Entries(left, entries, cost));
                    };
                    let cost = cost + ENTRY_OVERHEAD_BYTES + bytes.len() as u64;
                    entries.push(Entry::decode(bytes)?);
                    self.state = State::Entries(left - 1, entries, cost);
                }
                State::Commit(entries) => {
                    let Some(commit) = self.number() else { return self.wait(State::Commit(entries)) };
                    return Ok(Some(Frame::Message(self.expand_short_append(entries, commit))));
                }
                State::FullMessage => {
                    let Some(bytes) = self.framed(0)? else { return self.wait(State::FullMessage) };
                    let message = decode_message(bytes)?;
                    self.position = position_after(&message);
                    return Ok(Some(Frame::Message(message)));
                }
            }
        }
    }

    /// Rebuilds a full MsgApp from the short form.
    fn expand_short_append(&mut self, entries: Vec<Entry>, commit: u64) -> Message {
        let (term, index) = self.position;
        self.position.1 = index.wrapping_add(entries.len() as u64);
        Message {
            r#type: Some(MessageType::MsgApp.into()),
            to: Some(self.to),
            from: Some(self.from),
            term: Some(term),
            log_term: Some(term),
            index: Some(index),
            entries,
            commit: Some(commit),
            ..Message::default()
        }
    }

    fn wait(&mut self, state: State) -> Result<Option<Frame>, CodecError> {
        self.state = state;
        Ok(None)
    }

    fn number(&mut self) -> Option<u64> {
        (self.buffer.len() >= 8).then(|| self.buffer.get_u64())
    }

    /// Takes a length-prefixed field once it is complete. `used_bytes` counts towards the size limit.
    fn framed(&mut self, used_bytes: u64) -> Result<Option<Bytes>, CodecError> {
        let Some(head) = self.buffer.first_chunk::<8>() else { return Ok(None) };
        let len = u64::from_be_bytes(*head);
        if len > MESSAGE_BYTES_MAX || len + used_bytes > MESSAGE_BYTES_MAX {
            return Err(CodecError::TooLong(len.saturating_add(used_bytes)));
        }
        if ((self.buffer.len() - 8) as u64) < len {
            if self.buffer.len() >= len as usize / ALLOCATE_AT_DIVISOR {
                self.buffer.reserve(8 + len as usize - self.buffer.len());
            }
            return Ok(None);
        }
        self.buffer.advance(8);
        Ok(Some(self.buffer.split_to(len as usize).freeze()))
    }
}

/// Decodes a message if its size in memory is within the limit. The encoded size is not enough to check: an empty
/// entry takes only two bytes.
pub fn decode_message(bytes: Bytes) -> Result<Message, CodecError> {
    const ENTRIES: u32 = 7;
    const RESPONSES: u32 = 14;
    let mut cost = bytes.len() as u64;
    let mut rest = bytes.clone();
    while rest.has_remaining() {
        let (tag, wire) = decode_key(&mut rest)?;
        skip_field(wire, tag, &mut rest, DecodeContext::default())?;
        cost += match tag {
            ENTRIES => ENTRY_OVERHEAD_BYTES,
            RESPONSES => size_of::<Message>() as u64,
            _ => 0,
        };
    }
    if cost > MESSAGE_BYTES_MAX {
        return Err(CodecError::TooLong(cost));
    }
    Ok(Message::decode(bytes)?)
}

/// Raft's own heartbeats have a sender and a receiver; link heartbeats have neither.
fn is_link_heartbeat(message: &Message) -> bool {
    message.r#type() == MessageType::MsgHeartbeat && message.from() == 0 && message.to() == 0
}

#[cfg(test)]
mod tests;
