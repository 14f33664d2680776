//! Encodes responses that are too large for memory from the store, in steps.
//!
//! gRPC sends the length of a message before its first byte, so each message is read twice: once for its length, once
//! for its bytes. A chunk can end anywhere, even within a value. Between steps, a transfer holds only its position.

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;
use trilith_engine::{Change, Revision, StoreError, View};
use trilith_proto::etcdserverpb::WatchResponse;
use trilith_rpc::reply::FRAME_HEADER_BYTES;
use trilith_rpc::status::{Code, Status};

use super::delivery::Span;
use super::event::{Event, previous};
use super::search::Search;

/// A step ends after this many entries of the store, which takes a few milliseconds, or this many bytes of pairs.
const STEP_ENTRIES_MAX: usize = 4096;
const STEP_BYTES_MAX: usize = 4 << 20;
/// The steps of a transfer may run on a thread that drives connections until they have visited this many entries.
const SHORT_ENTRIES_MAX: usize = 64;
/// A message of this length takes no further revision.
const BATCH_BYTES_MAX: u64 = 1 << 20;
/// The maximum length of a message, as in etcd.
const MESSAGE_BYTES_MAX: u64 = i32::MAX as u64;

/// The responses for a [`Span`].
#[derive(Debug, Clone)]
pub struct Transfer {
    head: WatchResponse,
    prev_kv: bool,
    /// The length that fragments stay below, if the client accepts them.
    fragment_bytes: Option<u64>,
    pub(super) span: Span,
    phase: Phase,
    /// The number of entries that searching and measuring have visited.
    visited: usize,
}

#[derive(Debug, Clone)]
enum Phase {
    Begin,
    Search(Search),
    Measure(Measured),
    Send(Sending),
    /// The next message has this length, which exceeds the maximum.
    TooLarge(u64),
    Done,
}

/// The part of a message that has been measured.
#[derive(Debug, Clone, Copy)]
struct Measured {
    first: Revision,
    next: Revision,
    events: usize,
    events_len: u64,
    /// The main revision of the last event.
    main: i64,
}

impl Measured {
    fn at(first: Revision) -> Measured {
        Measured { first, next: first, events: 0, events_len: 0, main: first.main }
    }
}

/// The unsent part of a message.
#[derive(Debug, Clone)]
struct Sending {
    /// The length of the message and the number of its events, until the first chunk reports them.
    size: Option<(usize, usize)>,
    /// The frame header and the fields before the events.
    head: Bytes,
    next: Revision,
    /// The bytes of the event at `next` that were sent.
    offset: usize,
    events_len: usize,
    /// The first change of the next message.
    following: Option<Revision>,
}

/// The output of a step.
#[derive(Debug, Default)]
pub struct Chunk {
    /// The next bytes of the stream. May be empty.
    pub bytes: Bytes,
    /// If a message begins with this chunk: its length in bytes, and the number of its events.
    pub begins: Option<(usize, usize)>,
}

/// The entries and bytes that a step may still read.
struct StepBudget {
    entries: usize,
    bytes: usize,
}

impl StepBudget {
    /// Subtracts a change. Returns false if the step must end before it.
    fn spend(&mut self, bytes: usize) -> bool {
        if self.entries == 0 || self.bytes == 0 {
            return false;
        }
        (self.entries, self.bytes) = (self.entries - 1, self.bytes.saturating_sub(bytes));
        true
    }
}

impl Transfer {
    pub(super) fn new(
        head: WatchResponse,
        prev_kv: bool,
        fragment_bytes: Option<usize>,
        span: Span,
    ) -> Transfer {
        let fragment_bytes = fragment_bytes.map(|bytes| bytes as u64);
        Transfer { head, prev_kv, fragment_bytes, span, phase: Phase::Begin, visited: 0 }
    }

    /// Whether another step is needed.
    ///
    /// # Errors
    /// The next message exceeds gRPC's maximum length. The status is the one with which etcd ends the stream.
    pub fn has_more(&self) -> Result<bool, Status> {
        match self.phase {
            Phase::TooLarge(len) => {
                let message =
                    format!("trying to send message larger than max ({len} vs. {MESSAGE_BYTES_MAX})");
                Err(Status { code: Code::ResourceExhausted, message: message.into() })
            }
            Phase::Done => Ok(false),
            _ => Ok(true),
        }
    }

    /// The unsent bytes of the current message. 0 if the next step yields no bytes.
    pub fn unsent(&self) -> usize {
        match &self.phase {
            Phase::Send(sending) => sending.head.len() + sending.events_len,
            _ => 0,
        }
    }

    pub(super) fn is_short(&self) -> bool {
        self.visited < SHORT_ENTRIES_MAX
    }

    /// Returns the transfer after its next step, and up to `chunk_bytes` of output. A failed step can be repeated.
    pub(super) fn step(&self, view: &View<'_>, chunk_bytes: usize) -> Result<(Transfer, Chunk), StoreError> {
        let entries = if self.is_short() { SHORT_ENTRIES_MAX } else { STEP_ENTRIES_MAX };
        let mut budget = StepBudget { entries, bytes: STEP_BYTES_MAX };
        let (mut after, mut chunk) = (self.clone(), Chunk::default());

        after.phase = match self.phase.clone() {
            Phase::Begin => self.begin(view),
            Phase::Search(search) => after.search(view, search, &mut budget)?,
            Phase::Measure(measured) => self.measure(view, measured, &mut budget)?,
            Phase::Send(sending) => {
                (after.phase, chunk) = self.send(view, sending, chunk_bytes, &mut budget)?;
                return Ok((after, chunk));
            }
            end @ (Phase::TooLarge(_) | Phase::Done) => end,
        };
        after.visited += entries - budget.entries;
        Ok((after, chunk))
    }

    fn begin(&self, view: &View<'_>) -> Phase {
        search_for(view, &self.span).map_or(Phase::Measure(Measured::at(self.span.first)), Phase::Search)
    }

    /// Narrows the span to the watcher's changes. Gives up once that has cost as much as reading the whole span.
    fn search(
        &mut self,
        view: &View<'_>,
        mut search: Search,
        budget: &mut StepBudget,
    ) -> Result<Phase, StoreError> {
        let span = &mut self.span;
        if search.advance(view, &span.selector.interval, &mut budget.entries)? {
            let Some(found) = search.found else { return Ok(Phase::Done) };
            (span.first, span.last) = found;
        } else if (self.visited as i64) < span.last.sub - span.first.sub {
            return Ok(Phase::Search(search));
        }
        Ok(Phase::Measure(Measured::at(span.first)))
    }

    /// Adds events to the measured part of a message, until the message is complete or the step ends.
    fn measure(
        &self,
        view: &View<'_>,
        mut message: Measured,
        budget: &mut StepBudget,
    ) -> Result<Phase, StoreError> {
        let fragment_head = WatchResponse { fragment: true, ..self.head.clone() };
        let fragment_head_len = fragment_head.encoded_len() as u64;
        let mut pairs = view.pairs();
        let mut stopped = None;

        view.scan_changes(message.next, self.span.last, &mut |change| {
            message.next = change.revision;
            if !budget.spend(change.kv.len()) {
                stopped = Some(Phase::Measure(message));
                return Ok(false);
            }
            if !self.span.selector.selects(change) {
                return Ok(true);
            }

            let before = if self.prev_kv { previous(view, change)? } else { None };
            let len = Event::field_len(change, before.map(|meta| pairs.len_of(&meta)).transpose()?) as u64;
            let with_event = fragment_head_len + message.events_len + len;

            // A message ends between revisions once it is long enough, and within one only as a fragment.
            if change.revision.main != message.main && message.events_len >= BATCH_BYTES_MAX {
                stopped = Some(begin_message(&self.head, message, Some(change.revision)));
            } else if message.events > 0 && self.fragment_bytes.is_some_and(|limit| with_event >= limit) {
                stopped = Some(begin_message(&fragment_head, message, Some(change.revision)));
            } else {
                message.events += 1;
                message.events_len += len;
                message.main = change.revision.main;
            }
            Ok(stopped.is_none())
        })?;
        Ok(stopped.unwrap_or_else(|| begin_message(&self.head, message, None)))
    }

    /// Encodes the next `chunk_bytes` of a measured message.
    fn send(
        &self,
        view: &View<'_>,
        mut rest: Sending,
        chunk_bytes: usize,
        budget: &mut StepBudget,
    ) -> Result<(Phase, Chunk), StoreError> {
        let chunk_bytes = chunk_bytes.min(self.unsent());
        let mut out = Vec::with_capacity(chunk_bytes);
        out.extend_from_slice(&rest.head.split_to(rest.head.len().min(chunk_bytes)));

        let mut pairs = view.pairs();
        let mut stopped = false;
        view.scan_changes(rest.next, self.span.last, &mut |change| {
            rest.next = change.revision;
            stopped = out.len() == chunk_bytes || !budget.spend(change.kv.len());
            if stopped || !self.span.selector.selects(change) {
                return Ok(!stopped);
            }

            let before = if self.prev_kv { previous(view, change)? } else { None };
            let event = Event { change, prev_kv: before.map(|meta| pairs.get(&meta)).transpose()? };

            let unsent = event.len().checked_sub(rest.offset).filter(|unsent| *unsent <= rest.events_len);
            let unsent = unsent.ok_or_else(length_mismatch)?;
            let taken = unsent.min(chunk_bytes - out.len());
            event.encode_part(rest.offset..rest.offset + taken, &mut out);
            rest.events_len -= taken;
            rest.offset = if taken < unsent { rest.offset + taken } else { 0 };
            stopped = taken < unsent || rest.events_len == 0;
            Ok(!stopped)
        })?;
        if !stopped {
            return Err(length_mismatch());
        }

        assert!(out.len() <= chunk_bytes, "a chunk fits into the memory that was charged for it");
        let chunk = Chunk { bytes: out.into(), begins: rest.size.take() };
        let phase = match rest.following {
            _ if rest.events_len > 0 => Phase::Send(rest),
            Some(next) => Phase::Measure(Measured::at(next)),
            None => Phase::Done,
        };
        Ok((phase, chunk))
    }
}

/// Begins a search if the span is one revision with many changes.
fn search_for(view: &View<'_>, span: &Span) -> Option<Search> {
    let Span { first, last, selector, .. } = span;
    let is_long = first.main == last.main && last.sub - first.sub >= SHORT_ENTRIES_MAX as i64;
    is_long.then(|| Search::new(view, &selector.interval, first.main)).flatten()
}

/// Reads the first `count` changes of a span. Blocks for as long as that takes.
pub(super) fn first_changes(view: &View<'_>, span: &Span, count: usize) -> Result<Vec<Change>, StoreError> {
    let mut bounds = Some((span.first, span.last));
    if let Some(mut search) = search_for(view, span) {
        search.advance(view, &span.selector.interval, &mut { usize::MAX })?;
        bounds = search.found;
    }

    let mut changes = Vec::new();
    if let Some((first, last)) = bounds {
        view.scan_changes(first, last, &mut |change| {
            changes.extend(span.selector.selects(change).then(|| change.to_change()));
            Ok(changes.len() < count)
        })?;
    }
    Ok(changes)
}

/// The phase after a message has been measured.
fn begin_message(head: &WatchResponse, message: Measured, following: Option<Revision>) -> Phase {
    let len = head.encoded_len() as u64 + message.events_len;
    if message.events == 0 {
        return Phase::Done;
    }
    if len > MESSAGE_BYTES_MAX {
        return Phase::TooLarge(len);
    }

    let mut start = BytesMut::with_capacity(FRAME_HEADER_BYTES + head.encoded_len());
    start.put_u8(0);
    start.put_u32(len as u32);
    head.encode_raw(&mut start);
    Phase::Send(Sending {
        size: Some((len as usize, message.events)),
        head: start.freeze(),
        next: message.first,
        offset: 0,
        events_len: message.events_len as usize,
        following,
    })
}

/// History never changes, so both reads should find the same. This is an error and not an assertion, because the bytes
/// come from a file that may be damaged.
fn length_mismatch() -> StoreError {
    StoreError::Inconsistent("two reads of the same changes returned different lengths".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_beyond_two_gibibytes_gets_the_error_of_grpc() {
        let head = WatchResponse { watch_id: 1, ..WatchResponse::default() };
        let phase = |events_len| {
            begin_message(
                &head,
                Measured { events: 1, events_len, ..Measured::at(Revision::default()) },
                None,
            )
        };
        assert!(matches!(phase(MESSAGE_BYTES_MAX - 2), Phase::Send(_)));

        let selector = crate::delivery::Selector::of(&Default::default());
        let span = Span { first: Revision::default(), last: Revision::default(), selector, pin: None };
        let transfer = Transfer {
            phase: phase(MESSAGE_BYTES_MAX - 1),
            ..Transfer::new(head.clone(), false, None, span)
        };
        let text = "trying to send message larger than max (2147483648 vs. 2147483647)";
        assert_eq!(transfer.has_more(), Err(Status::new(Code::ResourceExhausted, text)));
    }
}
