//! The Lock service: each client has a key under the lock's name, and the one with the oldest key owns the lock.

use trilith_proto::etcdserverpb::{DeleteRangeRequest, DeleteRangeResponse};
use trilith_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use trilith_rpc::lasting::LastingHolder;
use trilith_rpc::response::Response;
use trilith_rpc::status::{self, Status};

use super::claim::{self, Claim, as_client_error, decode};
use super::{kv, lease};
use crate::core::Handle;

/// Acquires a lock. Responds once the caller owns it.
pub async fn lock(handle: &Handle, request: LockRequest) -> Result<Response, Status> {
    lock_for(handle, &lease::anonymous_holder(handle), request).await
}

/// Like [`lock`]. If the request names no lease, the new one counts as this client's.
pub async fn lock_for(
    handle: &Handle,
    holder: &LastingHolder,
    request: LockRequest,
) -> Result<Response, Status> {
    let locked = async {
        let lease = claim::lease_or_new(handle, holder, request.lease).await?;
        let mut claim = Claim::new(handle, holder, &request.name, lease, Default::default()).await?;
        let header = claim.wait_until_first(holder, status::SESSION_EXPIRED).await?;
        Ok(Response::of(&LockResponse { header, key: claim.key.clone() }))
    };
    locked.await.map_err(as_client_error)
}

/// Releases a lock by deleting its key. As in etcd, any client can do so.
pub async fn unlock(handle: &Handle, request: UnlockRequest) -> Result<Response, Status> {
    let delete = DeleteRangeRequest { key: request.key, ..DeleteRangeRequest::default() };
    let deleted = kv::delete_range(handle, delete).await.map_err(as_client_error)?;
    let DeleteRangeResponse { header, .. } = decode(&deleted.into_whole()?)?;
    Ok(Response::of(&UnlockResponse { header }))
}
