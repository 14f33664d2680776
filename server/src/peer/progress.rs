//! Both sides of `POST /raft/progress`, with which a stalled member asks whether a peer can take its clients.

use std::sync::atomic::Ordering;
use std::time::Duration;

use http::{Method, Response, StatusCode};
use trilith_member::core::Handle;
use trilith_member::service::overview::failures_tolerated;
use trilith_state::apply::members;

use super::PeerError;
use super::link::Link;
use super::registry::Registry;
use super::response::{ErrorResponse, with_type};
use super::stream::ResponseBody;

pub(super) const PATH: &str = "/raft/progress";
/// etcd and older builds lack that path, but they respond here only after a linearizable read.
const FALLBACK_PATH: &str = "/downgrade/enabled";
/// The body that stands for [`PeerHealth::Electable`].
const ELECTABLE: &str = "electable";
/// The body that stands for [`PeerHealth::Serving`].
const NEEDS_LEADER: &str = "needs-leader";
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether a peer, or a quorum of them, can serve clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PeerHealth {
    Serving,
    /// It serves, and is connected to a quorum even without the leader.
    Electable,
    /// It serves, but does not report its connections: it runs etcd or an older release.
    MaybeElectable,
    /// It can vote and lead, but takes no clients yet. Under a stalled leader, it never will.
    Starting,
    Stalled,
    /// Unreachable, slow or without a leader.
    Unknown,
}

/// Responds with 200 after a linearizable read, or 425 while this member starts. 503 says that it is stalled itself.
pub(super) async fn respond(
    registry: &Registry,
    handle: &Handle,
) -> Result<Response<ResponseBody>, ErrorResponse> {
    if registry.is_stalled.load(Ordering::Relaxed) || handle.is_disk_full() {
        return Err(ErrorResponse::new(StatusCode::SERVICE_UNAVAILABLE, "this member cannot make progress"));
    }
    match handle.read_point_of_core().await {
        Ok(()) if !handle.is_ready() => {
            Err(ErrorResponse::new(StatusCode::TOO_EARLY, "this member is starting"))
        }
        Ok(()) => {
            Ok(with_type("text/plain", if can_spare_a_voter(handle) { ELECTABLE } else { NEEDS_LEADER }))
        }
        Err(status) => Err(ErrorResponse::new(StatusCode::INTERNAL_SERVER_ERROR, status.message)),
    }
}

fn can_spare_a_voter(handle: &Handle) -> bool {
    members::list(handle.root().view()).is_ok_and(|members| failures_tolerated(handle, &members) > 0)
}

/// Asks a peer over new connections, because the thread that drives the pooled ones may be blocked.
pub(super) async fn fetch(link: &Link, urls: &[String]) -> PeerHealth {
    for url in urls {
        let ask = |method, path| link.ask(url, method, path, RESPONSE_TIMEOUT);
        let response = match ask(Method::POST, PATH).await {
            Err(PeerError::Refused { code: 404, .. }) => ask(Method::GET, FALLBACK_PATH).await,
            response => response,
        };

        match response {
            Ok(body) if body == ELECTABLE => return PeerHealth::Electable,
            Ok(body) if body == NEEDS_LEADER => return PeerHealth::Serving,
            // etcd 3.4 may have neither path. It would have exited if its disk were full.
            Ok(_) | Err(PeerError::Refused { code: 404, .. }) => return PeerHealth::MaybeElectable,
            Err(PeerError::Refused { code: 425, .. }) => return PeerHealth::Starting,
            Err(PeerError::Refused { code: 503, .. }) => return PeerHealth::Stalled,
            Err(error) => log::debug!(error:%; "a peer has not confirmed that it makes progress"),
        }
    }
    PeerHealth::Unknown
}
