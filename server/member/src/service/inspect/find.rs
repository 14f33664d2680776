//! Find: one step of a search for keys that contain a string, or whose values do.
//!
//! The member keeps nothing between two steps. Each reads the current state, and moves past at least one key.

use bytes::Bytes;
use memchr::memmem::Finder;
use trilith_engine::{KeyMeta, Pairs, Revision, StoreError, View};
use trilith_proto::trilithpb::{FindRequest, FindResponse, Match};
use trilith_rpc::response::Response;
use trilith_rpc::status::{Code, Status};
use trilith_state::apply::auth::Interval;
use trilith_state::apply::range::stored_value;

use super::{ITEM_BYTES, RESPONSE_BYTES, State, limit_or, serve};
use crate::core::Handle;

const DEFAULT_MATCHES: usize = 1000;
/// The most keys that a step visits, deleted ones included.
const STEP_KEYS: usize = 50_000;
/// A step ends once it has searched this many bytes.
const STEP_BYTES: usize = 16 << 20;
/// A value counts as at least this many bytes, since it may need a page of its own from the disk.
const VALUE_BYTES_MIN: usize = 4096;

const EMPTY_TEXT: Status = Status::new(Code::InvalidArgument, "trilith: the text to find is empty");

/// Searches from `start` on, until the step's work or response reaches its limit.
pub async fn find(handle: &Handle, request: FindRequest) -> Result<Response, Status> {
    if request.text.is_empty() {
        return Err(EMPTY_TEXT);
    }
    serve(handle, request, answer).await
}

fn answer(state: &State<'_>, request: &FindRequest) -> Result<FindResponse, Status> {
    let readable = state.guard.readable(&Interval::of_prefix(&request.prefix))?;
    let unsearched = Interval { start: request.start.clone(), end: None };
    let mut step = Step {
        finder: Finder::new(&request.text),
        searches_values: request.values,
        pairs: state.view.pairs(),
        keys_left: STEP_KEYS,
        matches_max: limit_or(request.limit, DEFAULT_MATCHES),
        searched_bytes: 0,
        response_bytes: 0,
        response: FindResponse { header: state.header, local: state.local, ..FindResponse::default() },
    };

    for interval in readable.iter().filter_map(|interval| interval.intersection(&unsearched)) {
        if let Some(next) = step.search(state.view, &interval)? {
            step.response.next = next;
            break;
        }
    }
    Ok(step.response)
}

/// A step in progress.
struct Step<'a> {
    finder: Finder<'a>,
    searches_values: bool,
    pairs: Pairs<'a>,
    keys_left: usize,
    matches_max: usize,
    searched_bytes: usize,
    response_bytes: usize,
    response: FindResponse,
}

impl<'a> Step<'a> {
    /// Searches an interval. Returns the start of the next step, if this one ends within the interval.
    fn search(&mut self, view: View<'a>, interval: &Interval) -> Result<Option<Bytes>, StoreError> {
        let mut keys = view.keys(interval.range(), 0)?;
        let mut last = None;
        loop {
            let keys_left = self.keys_left;
            let Some(meta) = keys.next_within(&mut self.keys_left)? else {
                if self.keys_left > 0 {
                    return Ok(None);
                }
                let from = last.as_deref().map_or_else(|| interval.start.clone(), key_after);
                return after_deleted(view, from, keys_left).map(Some);
            };

            if self.is_full() {
                return Ok(Some(Bytes::copy_from_slice(&meta.key)));
            }
            self.check(&meta)?;
            last = Some(meta.key);
        }
    }

    fn is_full(&self) -> bool {
        self.response.matches.len() >= self.matches_max
            || self.searched_bytes >= STEP_BYTES
            || self.response_bytes >= RESPONSE_BYTES
    }

    /// Adds a key to the response if it matches.
    fn check(&mut self, meta: &KeyMeta<'a>) -> Result<(), StoreError> {
        self.response.keys_searched += 1;
        self.searched_bytes += meta.key.len();
        let in_key = self.finder.find(&meta.key).is_some();
        if !in_key && !self.searches_values {
            return Ok(());
        }

        let (value_len, is_match) = match meta.value_len {
            Some(len) if in_key => (len as usize, true),
            _ => {
                let value = stored_value(Bytes::copy_from_slice(&self.pairs.get(meta)?))?;
                self.searched_bytes += value.len().max(VALUE_BYTES_MIN);
                (value.len(), in_key || self.finder.find(&value).is_some())
            }
        };
        if is_match {
            self.response_bytes += ITEM_BYTES + meta.key.len();
            self.response.matches.push(Match {
                key: Bytes::copy_from_slice(&meta.key),
                mod_revision: meta.modified.main,
                value_bytes: value_len as u64,
                in_value: !in_key,
            });
        }
        Ok(())
    }
}

fn key_after(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

/// A position that skips some of the `deleted` keys that follow `from`, at least one if there is any.
fn after_deleted(view: View<'_>, mut from: Bytes, mut deleted: usize) -> Result<Bytes, StoreError> {
    // Each key has at least one entry in the index, so this many entries cannot reach a live key.
    view.scan_index(&from.clone(), Revision::default(), &mut |key, _| {
        if deleted == 1 {
            from = key_after(key);
        }
        deleted = deleted.saturating_sub(1);
        deleted > 0
    })?;
    Ok(from)
}
