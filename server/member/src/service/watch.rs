//! Permissions of watchers. `rpc` implements the streams of the Watch service, and `watch::Hub` the watchers.

use trilith_proto::etcdserverpb::WatchCreateRequest;
use trilith_rpc::lasting::LastingHolder;
use trilith_rpc::status::{self, Code, Status};
use trilith_state::apply::range::key_range;
use trilith_watch::Stream;

use crate::core::Handle;

/// Checks that the caller may watch the requested keys. If not, returns the cancel reason for the client. As in etcd,
/// permissions are checked only when the watcher is created.
pub fn refusal(handle: &Handle, request: &WatchCreateRequest) -> Option<&'static str> {
    // For an invalid start revision, the hub's error takes precedence.
    if !handle.auth_enabled() || request.start_revision < 0 {
        return None;
    }

    // An empty key stands for the smallest one.
    let key = if request.key.is_empty() { &[0][..] } else { &request.key };
    let permitted =
        handle.guard(&handle.root()).and_then(|guard| guard.read(key_range(key, &request.range_end)));
    let refused = permitted.err()?;
    Some(if refused == status::INVALID_AUTH_TOKEN {
        "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token"
    } else if refused == status::AUTH_OLD_REVISION {
        "rpc error: code = InvalidArgument desc = etcdserver: revision of auth store is old"
    } else if refused == status::USER_EMPTY {
        "rpc error: code = InvalidArgument desc = etcdserver: user name is empty"
    } else {
        "rpc error: code = PermissionDenied desc = etcdserver: permission denied"
    })
}

/// Opens a watcher on behalf of the caller, for use by another handler. A `holder` pays for it.
pub(super) fn open(
    handle: &Handle,
    request: &WatchCreateRequest,
    holder: Option<&LastingHolder>,
) -> Result<Stream, Status> {
    let mut stream = match holder {
        Some(holder) => handle.hub().open_for(holder.clone()),
        None => handle.hub().open(),
    };
    let outcome = match refusal(handle, request) {
        None => stream.create(request).map(drop).map_err(|refused| refused.reason),
        Some(reason) => Err(reason),
    };
    outcome.map(|()| stream).map_err(|reason| Status::new(Code::Unknown, reason))
}
