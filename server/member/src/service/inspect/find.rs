//! Find: one step of a search for keys that contain a string, or whose values do.
//!
//! The member keeps nothing between two steps. Each reads the current state, and moves past at least one key.

use bytes::Bytes;
use memchr::memmem::Finder;
use trilith_engine::{KeyMeta, Pairs, StoreError, View};
use trilith_proto::trilithpb::{FindRequest, FindResponse, Match};
use trilith_rpc::response::Response;
use trilith_rpc::status::{Code, Status};
use trilith_state::apply::auth::Interval;
use trilith_state::apply::range::stored_value;

use super::{ITEM_BYTES, RESPONSE_BYTES, State, limit_or, serve};
use crate::core::Handle;

const DEFAULT_MATCHES: usize = 1000;
/// The most keys that a step searches.
const STEP_KEYS: u64 = 50_000;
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
    matches_max: usize,
    searched_bytes: usize,
    response_bytes: usize,
    response: FindResponse,
}

impl<'a> Step<'a> {
    /// Searches an interval. Returns the start of the next step, if this one ends within the interval.
    fn search(&mut self, view: View<'a>, interval: &Interval) -> Result<Option<Bytes>, StoreError> {
        for meta in view.keys(interval.range(), 0)? {
            let meta = meta?;
            if self.is_full() {
                return Ok(Some(Bytes::copy_from_slice(&meta.key)));
            }
            self.check(&meta)?;
        }
        Ok(None)
    }

    fn is_full(&self) -> bool {
        self.response.matches.len() >= self.matches_max
            || self.response.keys_searched >= STEP_KEYS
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
