//! Inspect's methods about this member's clients: Activity, SlowRequests and Watchers. They need root, and no quorum.
//!
//! A handler copies its data on the caller's thread, because a thread of low priority must not hold a lock that
//! requests need. It leaves the rest of the work to such a thread.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use trilith_proto::trilithpb::{
    ActivityRequest, ActivityResponse, SlowRequestsRequest, SlowRequestsResponse, Watcher, WatchersRequest,
    WatchersResponse,
};
use trilith_rpc::blocking;
use trilith_rpc::response::Response;
use trilith_rpc::status::Status;
use trilith_state::apply::range;
use trilith_telemetry::metrics::Stopwatch;

use super::inspect::RESPONSE_BYTES;
use super::overview::header;
use crate::core::Handle;

const WATCHERS_DEFAULT: usize = 1000;
/// The writer waits while watchers are copied, about a millisecond for this many.
const WATCHERS_MAX: usize = 10_000;
/// The list of watchers cuts off longer keys.
const KEY_BYTES_MAX: usize = 256;

/// Returns the busiest callers, prefixes and keys.
pub async fn activity(handle: &Handle, _: ActivityRequest) -> Result<Response, Status> {
    handle.require_root()?;
    let header = header(handle);
    let copy = || handle.activity().top.recent(Stopwatch::start());
    blocking::inspect_copy(handle.runtime(), copy, move |recent| {
        Ok(Response::of(&ActivityResponse { header, ..recent.into_response() }))
    })
    .await
}

/// Returns the recent slow requests, newest first.
pub async fn slow_requests(handle: &Handle, _: SlowRequestsRequest) -> Result<Response, Status> {
    handle.require_root()?;
    let slow = &handle.activity().slow;
    let threshold_micros = slow.threshold.as_micros() as u64;
    Ok(Response::of(&SlowRequestsResponse {
        header: header(handle),
        requests: slow.list(),
        threshold_micros,
    }))
}

/// Returns the watchers, the furthest behind first. While memory is short, the list ends after about 1 MiB.
pub async fn watchers(handle: &Handle, request: WatchersRequest) -> Result<Response, Status> {
    handle.require_root()?;
    let limit = if request.limit == 0 { WATCHERS_DEFAULT } else { WATCHERS_MAX.min(request.limit as usize) };
    let header = header(handle);
    let budget = Arc::clone(handle.pools().budget());

    let copy = || list_watchers(handle, limit);
    blocking::inspect_copy(handle.runtime(), copy, move |(watchers, count)| {
        let watchers = first_within(watchers, range::spare_bytes(&budget).max(RESPONSE_BYTES));
        Ok(Response::of(&WatchersResponse { header, watchers, count: count as u64 }))
    })
    .await
}

/// The first watchers that fit in a response of this size.
fn first_within(watchers: impl Iterator<Item = Watcher>, bytes_max: usize) -> Vec<Watcher> {
    let mut bytes = 0;
    let fits = |watcher: &Watcher| {
        bytes += watcher.encoded_len();
        bytes <= bytes_max
    };
    watchers.take_while(fits).collect()
}

/// The watchers that are furthest behind, and the number of all. The iterator holds no lock.
pub(super) fn list_watchers(handle: &Handle, limit: usize) -> (impl Iterator<Item = Watcher> + use<>, usize) {
    let (listed, count) = handle.hub().list(limit);
    let clipped = |key: Bytes| key.slice(..key.len().min(KEY_BYTES_MAX));
    let watchers = listed.into_iter().map(move |watcher| Watcher {
        caller: watcher.caller.map(|caller| caller.to_proto()),
        watch_id: watcher.watch_id,
        key: clipped(watcher.key),
        range_end: clipped(watcher.range_end),
        prev_kv: watcher.prev_kv,
        revisions_behind: watcher.revisions_behind,
    });
    (watchers, count)
}
