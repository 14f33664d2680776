//! The calls of the Inspect service that ask about keys.
//!
//! Each call reads one root on the blocking pool, with bounded work and a response of about [`RESPONSE_BYTES`] at
//! most. It sees only the keys that its caller may read. Without a quorum it reads the member's own state, and says
//! so.

mod find;
mod history;
mod survey;
mod usage;

use std::time::Duration;

use trilith_engine::View;
use trilith_proto::etcdserverpb::ResponseHeader;

pub use self::find::find;
pub use self::history::history;
pub use self::usage::usage;
use trilith_rpc::blocking;
use trilith_rpc::response::Response;
use trilith_rpc::runtime::timeout;
use trilith_rpc::status::Status;
use trilith_state::apply::auth::Guard;

use crate::core::Handle;

/// A response takes no further items once it has this size.
pub(super) const RESPONSE_BYTES: usize = 1 << 20;
/// About what an item of a response takes besides its key and value.
const ITEM_BYTES: usize = 64;
/// How long a call waits for a read point. An operator asks most urgently when the cluster does not answer.
const READ_POINT_TIMEOUT: Duration = Duration::from_secs(1);

/// The state of the store that a call reads, and its caller's permissions in that state.
struct State<'a> {
    view: View<'a>,
    guard: Guard,
    header: Option<ResponseHeader>,
    /// Whether no quorum has confirmed that the state is current.
    local: bool,
}

/// Runs `answer` on the blocking pool, with a linearizable state if one can be had promptly.
async fn serve<Request, Output>(
    handle: &Handle,
    request: Request,
    respond: fn(&State<'_>, &Request) -> Result<Output, Status>,
) -> Result<Response, Status>
where
    Request: Clone + Send + 'static,
    Output: prost::Message + 'static,
{
    let local = handle.status().leader == 0
        || handle.is_learner()
        || timeout(handle.runtime(), READ_POINT_TIMEOUT, handle.read_point()).await != Some(Ok(()));

    let read = || async {
        let (root, request) = (handle.root(), request.clone());
        let guard = handle.guard(&root)?;
        let header = Some(handle.header(root.view().revision(), root.applied().1));
        blocking::inspect(handle.runtime(), move || {
            let state = State { view: root.view().scanning(), guard, header, local };
            Ok(Response::of(&respond(&state, &request)?))
        })
        .await
    };
    handle.with_repair(read).await
}

/// A limit in a request, where 0 stands for the default.
fn limit_or(limit: u32, default: usize) -> usize {
    if limit == 0 { default } else { limit as usize }
}
