//! The public part of an encrypted piece: its name, and what a member needs to recognise its own history.
//!
//! It has no hash of keys or values. The difference between two such hashes would let a reader test guesses.

use bytes::Bytes;
use prost::Message;
use trilith_engine::{KeyRange, View};
use trilith_state::apply::command;

/// The stanza that each encrypted piece has in its age header.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Summary {
    /// The piece's path in the archive.
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    /// The term of its last entry.
    #[prost(uint64, tag = "2")]
    pub(crate) term: u64,
    /// Its last entry with data. A base has none.
    #[prost(message, optional, tag = "3")]
    pub(crate) request: Option<RequestId>,
    /// The state after its last entry, if the writer has observed it.
    #[prost(message, optional, tag = "4")]
    pub(crate) state: Option<KeyCount>,
}

/// Identifies a log entry without revealing its content.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct RequestId {
    #[prost(uint64, tag = "1")]
    pub(crate) index: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) term: u64,
    /// Made from the proposer's id, the time of its start and a counter. 0 if the entry has none.
    #[prost(uint64, tag = "3")]
    pub(crate) id: u64,
}

impl RequestId {
    pub(crate) fn of(index: u64, term: u64, data: &[u8]) -> RequestId {
        let id = command::decode(Bytes::copy_from_slice(data)).map_or(0, |request| request.id);
        RequestId { index, term, id }
    }
}

/// The number of live keys at a revision.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct KeyCount {
    #[prost(uint64, tag = "1")]
    pub(crate) keys: u64,
    /// The store's compact revision when they were counted; -1 for none.
    #[prost(sint64, tag = "2")]
    pub(crate) compact_revision: i64,
}

impl KeyCount {
    /// None if the revision is compacted or cannot be read.
    pub(crate) fn of(view: View<'_>, revision: i64) -> Option<KeyCount> {
        let keys = view.keys(KeyRange { start: b"\0", end: Some(b"") }, revision).ok()?.remaining().ok()?;
        Some(KeyCount { keys, compact_revision: view.compact_revision() })
    }
}
