//! Encodes responses that are too large for memory from the store, in steps.
//!
//! Each message is measured, which also decides where it ends, and then [`chunked`]. A chunk can end anywhere, even
//! within a value, so it never exceeds the client's window. Between steps, a transfer holds only its position.

use bytes::Bytes;
use prost::Message;
use trilith_engine::{Change, ChangeRef, KeyMeta, Revision, StoreError, View};
use trilith_proto::etcdserverpb::WatchResponse;
use trilith_rpc::status::{Code, Status};
use trilith_state::apply::chunked::{self, Extent, Outline};

use super::delivery::Span;
use super::event::{Event, previous};
use super::search::Search;

/// A step ends after this many entries of the store, which takes a few milliseconds, or this many bytes of pairs.
const STEP_ENTRIES_MAX: usize = 4096;
const STEP_BYTES_MAX: usize = 4 << 20;
/// The steps of a transfer may run on a thread that drives connections until they have visited this many entries.
const SHORT_ENTRIES_MAX: usize = 64;
/// A message exceeds this length only if a single revision does.
const BATCH_BYTES_MAX: u64 = 1 << 20;
/// Clients resume their watchers after this code.
pub(super) const EVICTED: Status = Status::new(
    Code::Unavailable,
    "trilith: memory or disk space is short, and this response has outlasted a compaction",
);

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
    /// The next message exceeds the maximum length.
    TooLarge(Status),
    Done,
}

/// The part of a message that has been measured.
#[derive(Debug, Clone, Copy)]
struct Measured {
    first: Revision,
    next: Revision,
    events: Extent,
    /// The main revision of the last event.
    main: i64,
    /// If the message has earlier revisions than that: their events, and the first change after them.
    earlier: Option<(Extent, Revision)>,
    /// The previous message was a fragment. The client joins the two, so this one must add no further revision.
    follows_fragment: bool,
}

impl Measured {
    fn at(first: Revision) -> Measured {
        Measured {
            first,
            next: first,
            events: Extent::default(),
            main: first.main,
            earlier: None,
            follows_fragment: false,
        }
    }
}

/// The unsent part of a message.
#[derive(Debug, Clone)]
struct Sending {
    /// The length of the message and the number of its events, until the first chunk reports them.
    size: Option<(usize, usize)>,
    frame: Outline<Revision>,
    /// The first change of the next message.
    following: Option<Revision>,
    is_fragment: bool,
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
    /// The first key of the watcher's range.
    pub fn key(&self) -> &[u8] {
        &self.span.selector.interval.start
    }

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
    /// Or the history was evicted, so that the transfer cannot go on.
    pub fn has_more(&self) -> Result<bool, Status> {
        match &self.phase {
            // For a stream, gRPC's message has no prefix.
            Phase::TooLarge(Status { code, message }) => {
                Err(Status { code: *code, message: message.trim_start_matches("grpc: ").to_owned().into() })
            }
            Phase::Done => Ok(false),
            _ if self.span.is_evicted() => Err(EVICTED),
            _ => Ok(true),
        }
    }

    /// The unsent bytes of the current message. 0 if the next step yields no bytes.
    pub fn unsent(&self) -> usize {
        match &self.phase {
            Phase::Send(sending) => sending.frame.unsent() as usize,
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

    /// Hands the watcher's changes from `next` on to `each`, with their previous pairs, until it returns false or the
    /// step ends. Returns whether a change is left: `next` is then the one at which it stopped.
    fn advance<'v>(
        &self,
        view: &View<'v>,
        next: &mut Revision,
        budget: &mut StepBudget,
        mut each: impl FnMut(ChangeRef<'_>, Option<KeyMeta<'v>>) -> Result<bool, StoreError>,
    ) -> Result<bool, StoreError> {
        let mut goes_on = true;
        self.span.scan(view, *next, &mut |change| {
            *next = change.revision;
            goes_on = budget.spend(change.kv.len());
            if goes_on && self.span.selector.selects(change) {
                goes_on = each(change, if self.prev_kv { previous(view, change)? } else { None })?;
            }
            Ok(goes_on)
        })?;
        Ok(!goes_on)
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
        let mut end = None;

        let has_more = self.advance(view, &mut message.next, budget, |change, before| {
            let len = Event::field_len(change, before.map(|meta| pairs.len_of(&meta)).transpose()?);
            let with_event = fragment_head_len + message.events.bytes + len as u64;

            if change.revision.main != message.main && message.events.items > 0 {
                message.earlier = Some((message.events, change.revision));
            }

            // A message ends before the revision that makes it too long, and within a revision only as a fragment.
            let is_full = with_event > BATCH_BYTES_MAX || message.follows_fragment;
            if let Some((events, following)) = message.earlier.filter(|_| is_full) {
                message.events = events;
                end = Some((&self.head, following));
            } else if message.events.items > 0 && self.fragment_bytes.is_some_and(|max| with_event >= max) {
                end = Some((&fragment_head, change.revision));
            } else {
                message.events.count(len);
                message.main = change.revision.main;
            }
            Ok(end.is_none())
        })?;

        Ok(match end {
            Some((head, following)) => begin_message(head, message, Some(following)),
            None if has_more => Phase::Measure(message),
            None => begin_message(&self.head, message, None),
        })
    }

    /// Encodes the next `chunk_bytes` of a measured message.
    fn send(
        &self,
        view: &View<'_>,
        mut rest: Sending,
        chunk_bytes: usize,
        budget: &mut StepBudget,
    ) -> Result<(Phase, Chunk), StoreError> {
        let mut pairs = view.pairs();
        let bytes = rest.frame.next_chunk(chunk_bytes, |next, chunk: &mut chunked::Chunk<'_>| {
            self.advance(view, next, budget, |change, before| {
                let event = Event { change, prev_kv: before.map(|meta| pairs.get(&meta)).transpose()? };
                chunk.put_part(|mut put| event.encode(&mut put))
            })
        })?;

        assert!(bytes.len() <= chunk_bytes, "a chunk fits into the memory that was charged for it");
        let chunk = Chunk { bytes, begins: rest.size.take() };
        let phase = match rest.following {
            _ if rest.frame.unsent() > 0 => Phase::Send(rest),
            Some(next) => {
                Phase::Measure(Measured { follows_fragment: rest.is_fragment, ..Measured::at(next) })
            }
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
    if message.events.items == 0 {
        return Phase::Done;
    }

    let mut outline = Outline::new(|buf| head.encode_raw(buf));
    outline.put_stored(message.first, message.events);
    let size = Some((outline.unsent() as usize, message.events.items));
    match outline.framed() {
        Ok(frame) => Phase::Send(Sending { size, frame, following, is_fragment: head.fragment }),
        Err(status) => Phase::TooLarge(status),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MESSAGE_BYTES_MAX: u64 = i32::MAX as u64;

    #[test]
    fn a_message_beyond_two_gibibytes_gets_the_error_of_grpc() {
        let head = WatchResponse { watch_id: 1, ..WatchResponse::default() };
        let phase = |bytes| {
            begin_message(
                &head,
                Measured { events: Extent { items: 1, bytes }, ..Measured::at(Revision::default()) },
                None,
            )
        };
        assert!(matches!(phase(MESSAGE_BYTES_MAX - 2), Phase::Send(_)));

        let selector = crate::delivery::Selector::of(&Default::default());
        let span = Span {
            first: Revision::default(),
            last: Revision::default(),
            selector,
            revisions: None,
            pin: None,
        };
        let transfer = Transfer {
            phase: phase(MESSAGE_BYTES_MAX - 1),
            ..Transfer::new(head.clone(), false, None, span)
        };
        let message = "trying to send message larger than max (2147483648 vs. 2147483647)";
        assert_eq!(transfer.has_more(), Err(Status::new(Code::ResourceExhausted, message)));
    }
}
