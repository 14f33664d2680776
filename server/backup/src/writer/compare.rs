//! Compares the end of a chain with the member's own log and store.
//!
//! An unencrypted piece is compared by its entries and hashes. A member cannot read an encrypted piece, so the request
//! id and the number of keys in its summary take their place.

use super::context::Context;
use crate::catalog::Chain;
use crate::encryption::{KeyCount, RequestId, read_summary};
use crate::error::PieceError;
use crate::name::{BaseName, Point, SegmentName};
use crate::piece::{Base, Entry, Hash, Segment};

/// How many of a chain's last segments are searched for a request.
const MAX_COMPARED_SEGMENTS: usize = 16;

/// What can be compared at the end of a piece.
struct Ending {
    /// The term of its last entry.
    term: u64,
    /// Its last entry with data.
    request: Option<Request>,
    /// The state after its last entry, if that was recorded.
    state: Option<State>,
}

enum Request {
    Whole(Entry),
    Id(RequestId),
}

enum State {
    Hashed(Point, Hash),
    Counted(Point, KeyCount),
}

impl Ending {
    fn of_base(context: &Context, name: &BaseName) -> Result<Ending, PieceError> {
        if name.chain.is_encrypted {
            return Ending::of_encrypted(context, &name.to_string(), name.point);
        }
        let Base { term, hash, .. } = Base::open(&*context.target, name)?;
        Ok(Ending { term, request: None, state: Some(State::Hashed(name.point, hash)) })
    }

    fn of_segment(context: &Context, name: &SegmentName) -> Result<Ending, PieceError> {
        if name.chain.is_encrypted {
            return Ending::of_encrypted(context, &name.to_string(), name.point);
        }
        let segment = Segment::read(&*context.target, name)?;
        let sample = segment.marks.last().filter(|sample| sample.point.index == name.last);
        Ok(Ending {
            term: segment.entries().last().expect("a segment has an entry").term,
            request: segment.entries().filter(|entry| !entry.data.is_empty()).last().map(Request::Whole),
            state: sample.and_then(|sample| Some(State::Hashed(sample.point, sample.hash?))),
        })
    }

    fn of_encrypted(context: &Context, name: &str, point: Point) -> Result<Ending, PieceError> {
        let summary =
            read_summary(&*context.target, name).map_err(|error| PieceError::from_target(name, error))?;
        let state = summary.state.map(|count| State::Counted(point, count));
        Ok(Ending { term: summary.term, request: summary.request.map(Request::Id), state })
    }
}

impl Request {
    /// None if the log no longer has the entry.
    fn matches(&self, context: &Context) -> Option<bool> {
        let (Request::Whole(Entry { index, .. }) | Request::Id(RequestId { index, .. })) = self;
        let entries = context.feed.read(*index).ok()??;
        entries.iter().next().map(|(term, data)| match self {
            Request::Whole(entry) => entry.matches(term, data),
            Request::Id(id) => *id == RequestId::of(*index, term, data),
        })
    }
}

impl State {
    /// None if the store no longer has that state, as after a later compaction.
    fn matches(&self, context: &Context) -> Option<bool> {
        let (State::Hashed(point, _) | State::Counted(point, _)) = self;
        let root = context.root()?;
        let view = root.view();
        if point.revision > view.revision() {
            return Some(false);
        }
        // Every history has the empty state. It must not draw an old member into the chain of an empty cluster.
        if point.revision == 1 && view.revision() > 1 && context.feed.read(point.index + 1).is_err() {
            return None;
        }

        match self {
            State::Hashed(_, archived) => {
                let (hash, compact_revision, _) = view.hash_kv(point.revision).ok()?;
                let is_comparable =
                    [compact_revision, view.compact_revision()] == [archived.compact_revision; 2];
                is_comparable.then_some(hash == archived.hash)
            }
            State::Counted(_, archived) if archived.compact_revision != view.compact_revision() => None,
            State::Counted(_, archived) => Some(KeyCount::of(view, point.revision)? == *archived),
        }
    }
}

/// Whether the chain's last request contradicts the log, or its last two overlapping segments each other.
pub(super) fn has_two_histories(context: &Context, chain: &Chain) -> bool {
    let contradicts_log = |name: &SegmentName| {
        let request = Ending::of_segment(context, name).ok().and_then(|ending| ending.request);
        request.is_some_and(|request| request.matches(context) == Some(false))
    };
    if chain.last_segment().is_some_and(contradicts_log) {
        return true;
    }

    let Some(pair) = chain.segments.windows(2).rfind(|pair| pair[1].first <= pair[0].last) else {
        return false;
    };
    if chain.id.is_encrypted {
        return pair.iter().any(contradicts_log);
    }
    let read = |name: &SegmentName| Segment::read(&*context.target, name).ok();
    read(&pair[0]).zip(read(&pair[1])).is_some_and(|(one, other)| {
        let shared = one.entries().skip_while(|entry| entry.index < other.name.first);
        shared.zip(other.entries()).any(|(one, other)| one != other)
    })
}

/// Compares the chain's last request with the log. If the log no longer has it, the state at the chain's end decides.
pub(super) fn is_own_history(context: &Context, chain: &Chain) -> Result<bool, PieceError> {
    let mut names = chain.segments.clone();
    names.sort_by_key(|name| name.last);
    let final_base =
        chain.bases.last().filter(|base| names.last().is_none_or(|name| name.last <= base.point.index));

    let mut base_matches = None;
    if let Some(name) = final_base {
        let ending = Ending::of_base(context, name)?;
        base_matches = ending.state.and_then(|state| state.matches(context));
        if base_matches == Some(false) || ending.term != context.feed.term_of(name.point.index) {
            return Ok(false);
        }
    }

    let mut final_state = None;
    for (age, name) in names.iter().rev().take(MAX_COMPARED_SEGMENTS).enumerate() {
        let ending = Ending::of_segment(context, name)?;
        if age == 0 && final_base.is_none() {
            if ending.term != context.feed.term_of(name.last) {
                return Ok(false);
            }
            final_state = ending.state;
        }
        if let Some(request) = ending.request {
            match request.matches(context) {
                Some(matches) => return Ok(matches),
                None => break,
            }
        }
    }

    Ok(final_state.map_or(base_matches, |state| state.matches(context)) == Some(true))
}
