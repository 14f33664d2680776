//! The Lease service: grant, revoke, keep alive, time to live and list.

use std::time::Duration;

use trilith_engine::{TreeId, View};
use trilith_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest,
    LeaseLeasesResponse, LeaseRevokeRequest, LeaseStatus, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
    ResponseHeader,
};
use trilith_rpc::lasting::LastingHolder;
use trilith_rpc::pool::Reservation;
use trilith_rpc::response::{Body, Response};
use trilith_rpc::runtime::timeout;
use trilith_rpc::status::{self, Status};
use trilith_state::apply::command::Command;
use trilith_state::apply::quota;
use trilith_state::apply::range::ReadError;
use trilith_state::cold;

use super::lease_keys;
use crate::core::Handle;

/// The memory that listing takes for each lease: the sorted ids, and the response.
const LISTED_LEASE_BYTES: usize = 40;
/// A list of fewer leases is a small response, which does not wait for memory.
const LONG_LIST_LEASES_MIN: usize = 2000;
/// A very long list looks for memory at this interval, and for as long as other large reads wait.
const MEMORY_POLL_INTERVAL: Duration = Duration::from_millis(20);
const MEMORY_POLLS_MAX: usize = 500;
/// After this many polls, a list overdraws a budget that is not short.
const PATIENT_POLLS_MAX: usize = 100;

fn header(handle: &Handle) -> Option<ResponseHeader> {
    let root = handle.root();
    Some(handle.header(root.view().revision(), root.applied().1))
}

/// Grants a lease. For id 0 the server chooses an id.
pub async fn grant(handle: &Handle, request: LeaseGrantRequest) -> Result<Response, Status> {
    grant_to(handle, &anonymous_holder(handle), request).await
}

/// The holder of a call that belongs to no connection.
pub(super) fn anonymous_holder(handle: &Handle) -> LastingHolder {
    LastingHolder::new(&handle.pools().connections, None)
}

/// Like [`grant`], and counts the lease as this client's.
pub async fn grant_to(
    handle: &Handle,
    holder: &LastingHolder,
    mut request: LeaseGrantRequest,
) -> Result<Response, Status> {
    if let Some(refused) = handle.over_quota(quota::LEASE_BYTES) {
        return Err(refused.await);
    }
    handle.require_user()?;
    if !handle.has_room_for_lease() {
        return Err(status::TOO_MANY_REQUESTS);
    }
    let owner = holder.admit_lease(handle.lease_count()).ok_or(status::TOO_MANY_REQUESTS)?;

    if request.id == 0 {
        request.id = handle.new_lease_id();
    }
    let response = handle.propose(&Command::LeaseGrant(request)).await?;
    handle.set_lease_owner(request.id, owner);
    Ok(response)
}

/// Revokes a lease and deletes its keys, for which the caller needs write permission.
pub async fn revoke(handle: &Handle, request: LeaseRevokeRequest) -> Result<Response, Status> {
    handle.require_user()?;
    handle.propose(&Command::LeaseRevoke(request)).await
}

/// Handles one message of a keep-alive stream. As in etcd, the response's header has the revision from before the
/// renewal.
pub async fn keep_alive(handle: &Handle, request: LeaseKeepAliveRequest) -> Result<Response, Status> {
    let header = header(handle);
    handle.require_user()?;
    if handle.auth_enabled() {
        let guard = handle.guard(&handle.root())?;
        let check = move |view: View<'_>| guard.write_attached(view, request.id);
        cold::read_latest(handle.runtime(), handle.reader(), check).await?;
    }

    let ttl = handle.keep_alive(request.id).await?;
    Ok(Response::of(&LeaseKeepAliveResponse { header, id: request.id, ttl }))
}

/// Returns the remaining TTL of a lease, -1 if it does not exist. A caller who asks for its keys must be permitted to
/// read all of them.
pub async fn time_to_live(handle: &Handle, request: LeaseTimeToLiveRequest) -> Result<Body, Status> {
    let id = request.id;
    handle.require_user()?;
    let missing = || LeaseTimeToLiveResponse { header: header(handle), id, ttl: -1, ..Default::default() };
    let Some(left) = handle.time_to_live(id, false).await? else {
        return Ok(Response::of(&missing()).into());
    };
    if !request.keys {
        return Ok(Response::of(&LeaseTimeToLiveResponse { header: header(handle), ..left }).into());
    }

    // Only the leader knows the TTL, but every member has the keys.
    handle.read_point().await?;
    let root = handle.root();
    let guard = handle.guard(&root)?;
    let exists = cold::read(handle.runtime(), root.clone(), move |view| {
        guard.read_attached(view, id)?;
        Ok::<_, ReadError>(view.get(TreeId::Lease, &id.to_be_bytes())?.is_some())
    });
    if !exists.await? {
        return Ok(Response::of(&missing()).into());
    }
    let header = Some(handle.header(root.view().revision(), root.applied().1));
    lease_keys::respond(handle.runtime(), root, LeaseTimeToLiveResponse { header, ..left }).await
}

/// Lists all leases. The caller must be permitted to read all keys attached to any of them.
pub async fn leases(handle: &Handle, _: LeaseLeasesRequest) -> Result<Response, Status> {
    // The response is built in one piece. Its sender accounts for it from then on.
    let count = handle.lease_count();
    let _memory = match count {
        ..LONG_LIST_LEASES_MIN => None,
        _ => Some(reserve_list(handle, count * LISTED_LEASE_BYTES).await?),
    };

    let leases = handle.leases();
    if handle.auth_enabled() {
        handle.require_user()?;
        let root = handle.root();
        let guard = handle.guard(&root)?;
        let ids = leases.clone();
        cold::read(handle.runtime(), root, move |view| {
            ids.iter().try_for_each(|id| guard.read_attached(view, *id))
        })
        .await?;
    }
    let leases = leases.into_iter().map(|id| LeaseStatus { id }).collect();
    Ok(Response::of(&LeaseLeasesResponse { header: header(handle), leases }))
}

/// Waits for the memory of a list. A very long one must not queue for it, since all other waiters would be held up.
async fn reserve_list(handle: &Handle, bytes: usize) -> Result<Reservation, Status> {
    let budget = handle.pools().budget();
    if bytes <= budget.turn_bytes_max() {
        // The waiting calls may themselves fill the budget, so only their end can make room.
        let limit = MEMORY_POLL_INTERVAL * MEMORY_POLLS_MAX as u32;
        return timeout(handle.runtime(), limit, budget.reserve(bytes))
            .await
            .ok_or(status::TOO_MANY_REQUESTS);
    }

    for polls in 0..MEMORY_POLLS_MAX {
        // A list that exceeds the budget is built when little else is.
        let has_room = budget.used() <= budget.limit().saturating_sub(bytes).max(budget.turn_bytes_max());
        // Stalled readers are evicted only while the budget is short, so more room than that may never come.
        if has_room || (polls >= PATIENT_POLLS_MAX && !budget.is_short()) {
            return Ok(budget.charge(bytes));
        }
        handle.runtime().timer(MEMORY_POLL_INTERVAL).await;
    }
    Err(status::TOO_MANY_REQUESTS)
}
