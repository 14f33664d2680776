//! The requests of a damaged member to its peers. The transport carries them as opaque bytes.

use std::time::Duration;

use bytes::Bytes;
use trilith_engine::REPAIR_MESSAGE_BYTES_MAX;

/// The first byte of each kind of request.
const ENTRIES: u8 = 1;
const STORE: u8 = 2;

/// A request for the transport. The peer passes `body` to `Handle::answer_repair`.
#[derive(Debug)]
pub struct RepairCall {
    /// The member id of the peer to ask.
    pub to: u64,
    /// Identifies the response.
    pub id: u64,
    /// The encoded request.
    pub body: Bytes,
}

impl RepairCall {
    /// How long the core waits for a response at the default election timeout.
    pub const TIMEOUT: Duration = Duration::from_secs(3);
    /// The same for pages whose repair keeps failing: a large response may need that long on a slow link.
    pub const TIMEOUT_MAX: Duration = Duration::from_secs(60);
    /// The maximum size of a request or response.
    pub const MAX_BYTES: usize = REPAIR_MESSAGE_BYTES_MAX + 1;

    /// Whether it asks for the content of pages. A peer responds to that even if it lacks the data.
    pub fn asks_for_entries(&self) -> bool {
        self.body.first() == Some(&ENTRIES)
    }
}

/// The decoded body of a [`RepairCall`].
#[derive(Debug)]
pub(crate) enum Request {
    /// The content of damaged pages, in the engine's encoding.
    Entries(Bytes),
    /// A snapshot at this index or later.
    Store(u64),
}

impl Request {
    fn encode(&self) -> Bytes {
        match self {
            Request::Entries(spans) => [&[ENTRIES], &spans[..]].concat().into(),
            Request::Store(index) => [&[STORE], &index.to_be_bytes()[..]].concat().into(),
        }
    }

    pub(crate) fn decode(body: &Bytes) -> Option<Request> {
        match body.split_first()? {
            (&ENTRIES, _) => Some(Request::Entries(body.slice(1..))),
            (&STORE, index) => Some(Request::Store(u64::from_be_bytes(index.try_into().ok()?))),
            _ => None,
        }
    }
}

/// A call whose response is outstanding.
#[derive(Debug, Clone, Copy)]
pub(super) struct PendingCall {
    pub(super) id: u64,
    pub(super) deadline: Duration,
}

/// Calls that the transport has not taken yet.
#[derive(Debug)]
pub(crate) struct Outbox {
    pub(crate) calls: Vec<RepairCall>,
    last_id: u64,
    timeout: Duration,
}

impl Outbox {
    pub(super) fn new(timeout: Duration) -> Outbox {
        Outbox { calls: Vec::new(), last_id: 0, timeout }
    }

    pub(super) fn send(&mut self, now: Duration, to: u64, request: &Request) -> PendingCall {
        self.last_id += 1;
        self.calls.push(RepairCall { to, id: self.last_id, body: request.encode() });
        PendingCall { id: self.last_id, deadline: now + self.timeout }
    }
}
