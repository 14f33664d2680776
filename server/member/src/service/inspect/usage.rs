//! Usage: the keys and bytes below a prefix, as a tree of its children.
//!
//! The tree grows one level at a time, so the limits of work and size cut off its leaves instead of its branches.

use bytes::Bytes;
use trilith_engine::{self as engine, StoreError};
use trilith_proto::trilithpb::{Usage, UsageRequest, UsageResponse};
use trilith_rpc::response::Response;
use trilith_rpc::status::{Code, Status};
use trilith_state::apply::auth::Interval;

use super::survey::{Grouping, Ranking, Survey};
use super::{ITEM_BYTES, RESPONSE_BYTES, State, limit_or, serve};
use crate::core::Handle;

const DEFAULT_CHILDREN: usize = 100;
const DEPTH_MAX: u32 = 16;
/// The steps for one level of the tree, and for the largest keys.
const SEARCH_STEPS: usize = 400_000;
/// The part of a response that the largest keys may take.
const LARGEST_BYTES: usize = RESPONSE_BYTES / 4;

const TOO_DEEP: Status = Status::new(Code::InvalidArgument, "trilith: the depth must be at most 16");

/// Sums the keys below a prefix, and lists its children and its largest keys.
pub async fn usage(handle: &Handle, request: UsageRequest) -> Result<Response, Status> {
    if request.depth > DEPTH_MAX {
        return Err(TOO_DEEP);
    }
    serve(handle, request, answer).await
}

fn answer(state: &State<'_>, request: &UsageRequest) -> Result<UsageResponse, Status> {
    let whole = Interval::of_prefix(&request.prefix);
    let readable = state.guard.readable(&whole)?;
    let mut survey = Survey::new(state.view, &readable);
    let mut total = node(request.prefix.clone(), false, survey.usage(&whole)?);
    let mut response = UsageResponse { header: state.header, local: state.local, ..UsageResponse::default() };

    if request.largest > 0 {
        let mut ranking = Ranking::new(request.largest as usize, LARGEST_BYTES);
        let until = survey.steps + SEARCH_STEPS;
        response.largest_approximate = !survey.rank(&whole, Grouping::SingleKeys, until, &mut ranking)?;
        response.largest = ranking.into_children().map(|(key, sum)| node(key, true, sum)).collect();
    }

    response.next = add_levels(&mut survey, request, &mut total)?;
    Ok(UsageResponse { total: Some(total), ..response })
}

/// Adds the descendants of the root. Returns the start of the next page of its children.
fn add_levels(
    survey: &mut Survey<'_>,
    request: &UsageRequest,
    root: &mut Usage,
) -> Result<Bytes, StoreError> {
    let (depth, count) = (limit_or(request.depth, 1), limit_or(request.limit, DEFAULT_CHILDREN));
    let (mut level, mut bytes, mut next_page) = (vec![root], 0, Bytes::new());

    for done in 0..depth {
        let steps_end = survey.steps + SEARCH_STEPS;
        let bytes_end = bytes + RESPONSE_BYTES.saturating_sub(bytes) / (depth - done);
        // Each prefix gets an equal share of what is left. The small ones go first, and leave more to the others.
        level.sort_by_key(|parent| parent.keys);
        let mut below = Vec::new();
        for (waiting, parent) in (1..=level.len()).rev().zip(level) {
            let until = survey.steps + steps_end.saturating_sub(survey.steps) / waiting;
            let share = Share { count, until, bytes: bytes_end.saturating_sub(bytes) / waiting };
            if share.bytes == 0 {
                parent.more = true;
            } else if !request.key_order {
                add_largest(survey, parent, share)?;
            } else if done == 0 {
                next_page = add_page(survey, parent, &request.start, share)?;
            } else {
                add_page(survey, parent, b"", share)?;
            }

            bytes += parent.children.iter().map(|child| ITEM_BYTES + child.name.len()).sum::<usize>();
            below.extend(parent.children.iter_mut().filter(|child| !child.is_key));
        }
        level = below;
    }
    Ok(next_page)
}

/// The limits for the children of one prefix.
#[derive(Clone, Copy)]
struct Share {
    count: usize,
    bytes: usize,
    /// The survey's steps at which the work ends.
    until: usize,
}

fn add_largest(survey: &mut Survey<'_>, parent: &mut Usage, share: Share) -> Result<(), StoreError> {
    let (whole, grouping) = (Interval::of_prefix(&parent.name), Grouping::Below(parent.name.len()));
    let mut ranking = Ranking::new(share.count, share.bytes);
    parent.approximate = !survey.rank(&whole, grouping, share.until, &mut ranking)?;
    parent.children = ranking.into_children().map(|(name, sum)| child(name, grouping, sum)).collect();

    let size = |usage: &Usage| usage.live_bytes + usage.history_bytes;
    parent.more = parent.children.iter().map(size).sum::<u64>() < size(parent);
    Ok(())
}

/// Adds children in key order, from the one that contains `start` on. Returns the name of the next, or nothing.
fn add_page(
    survey: &mut Survey<'_>,
    parent: &mut Usage,
    start: &[u8],
    share: Share,
) -> Result<Bytes, StoreError> {
    let grouping = Grouping::Below(parent.name.len());
    let start = if start.starts_with(&parent.name) { grouping.child_of(start).0 } else { start };
    let from_start = Interval { start: Bytes::copy_from_slice(start), end: None };
    let Some(rest) = Interval::of_prefix(&parent.name).intersection(&from_start) else {
        return Ok(Bytes::new());
    };

    let mut bytes = 0;
    let next = survey.scan(&rest, grouping, share.until, &mut |name, sum| {
        parent.children.push(child(Bytes::copy_from_slice(name), grouping, sum));
        bytes += ITEM_BYTES + name.len();
        parent.children.len() < share.count && bytes < share.bytes
    })?;
    parent.more = next.is_some();
    Ok(next.unwrap_or_default())
}

fn child(name: Bytes, grouping: Grouping, sum: engine::Usage) -> Usage {
    let is_prefix = grouping.child_of(&name).1;
    node(name, !is_prefix, sum)
}

fn node(name: Bytes, is_key: bool, sum: engine::Usage) -> Usage {
    let engine::Usage { keys, live_bytes, history_bytes } = sum;
    Usage { name, is_key, keys, live_bytes, history_bytes, ..Usage::default() }
}
