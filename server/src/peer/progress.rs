//! Both sides of `POST /raft/progress`, with which a member asks whether a peer can take its clients, or lead.

use std::time::Duration;

use bytes::Bytes;
use http::{Method, Response, StatusCode};
use serde_json::json;
use trilith_member::core::Handle;

use trilith_state::apply::members;

use super::PeerError;
use super::link::Link;
use super::registry::Registry;
use super::response::{ErrorResponse, with_type};
use super::stream::ResponseBody;

pub(super) const PATH: &str = "/raft/progress";
/// etcd and older builds lack that path, but they respond here only after a linearizable read. That read also waits
/// for a long entry.
const FALLBACK_PATH: &str = "/downgrade/enabled";
/// The body of release 0.2.0, which responds with 200 during a long entry too.
const OLDER_BODY: &str = "true";
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether a peer can serve clients.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PeerHealth {
    Serving {
        /// The peer itself and the members that it is connected to, except for those that it knows to be halted.
        /// etcd and older releases do not report them.
        connected: Option<Vec<u64>>,
    },
    /// It takes clients. As the leader, it could neither write nor renew a lease until its long entry has ended.
    InLongEntry,
    /// It can vote and lead, but takes no clients yet. Under a stalled leader, it never will.
    Starting,
    Stalled,
    /// Unreachable, slow or without a leader.
    Unknown,
}

/// Responds with 200 after a linearizable read, with 425 while this member starts, or with 423 while it applies a long
/// entry. 503 says that it is stalled itself.
pub(super) async fn respond(
    registry: &Registry,
    handle: &Handle,
) -> Result<Response<ResponseBody>, ErrorResponse> {
    if registry.is_stalled() || handle.is_disk_full() {
        return Err(ErrorResponse::new(StatusCode::SERVICE_UNAVAILABLE, "this member cannot make progress"));
    }
    match handle.read_point_of_core().await {
        // This comes first, because the asker takes a member that is starting to have caught up.
        Ok(()) if handle.is_in_long_entry() => {
            Err(ErrorResponse::new(StatusCode::LOCKED, "this member is applying a long entry"))
        }
        Ok(()) if !handle.is_ready() => {
            Err(ErrorResponse::new(StatusCode::TOO_EARLY, "this member is starting"))
        }
        Ok(()) => Ok(with_type("application/json", json!(connected_members(registry, handle)).to_string())),
        Err(status) => Err(ErrorResponse::new(StatusCode::INTERNAL_SERVER_ERROR, status.message)),
    }
}

/// None if the member list is damaged.
fn connected_members(registry: &Registry, handle: &Handle) -> Option<Vec<u64>> {
    let own_id = handle.status().member_id;
    let is_connected =
        |id| id == own_id || registry.peer(id).is_some_and(|peer| peer.active_since().is_some());
    let ids = members::list(handle.root().view()).ok()?.into_iter().map(|member| member.id);
    Some(ids.filter(|id| is_connected(*id) && !registry.link.policy().is_halted(*id)).collect())
}

/// Asks a peer over new connections, because the thread that drives the pooled ones may be blocked.
pub(super) async fn fetch(link: &Link, urls: &[String]) -> PeerHealth {
    for url in urls {
        match health_by(|method, path| link.ask(url, method, path, RESPONSE_TIMEOUT)).await {
            Ok(health) => return health,
            Err(error) => log::debug!(error:%; "a peer has not confirmed that it makes progress"),
        }
    }
    PeerHealth::Unknown
}

/// Finds out a peer's health with the requests that its release understands.
async fn health_by<F>(ask: impl Fn(Method, &'static str) -> F) -> Result<PeerHealth, PeerError>
where
    F: Future<Output = Result<Bytes, PeerError>>,
{
    let response = match ask(Method::POST, PATH).await {
        Err(PeerError::Refused { code: 404, .. }) => ask(Method::GET, FALLBACK_PATH).await,
        Ok(body) if body == OLDER_BODY => match ask(Method::GET, FALLBACK_PATH).await {
            Err(PeerError::Timeout { .. }) => return Ok(PeerHealth::InLongEntry),
            _ => Ok(body),
        },
        response => response,
    };

    match response {
        Ok(body) => Ok(PeerHealth::Serving { connected: serde_json::from_slice(&body).ok() }),
        // etcd 3.4 may have neither path. It would have exited if its disk were full.
        Err(PeerError::Refused { code: 404, .. }) => Ok(PeerHealth::Serving { connected: None }),
        Err(PeerError::Refused { code: 423, .. }) => Ok(PeerHealth::InLongEntry),
        Err(PeerError::Refused { code: 425, .. }) => Ok(PeerHealth::Starting),
        Err(PeerError::Refused { code: 503, .. }) => Ok(PeerHealth::Stalled),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The status and the body of a response. None is a timeout.
    type Reaction = Option<(u16, &'static str)>;

    async fn health(to_path: Reaction, to_fallback: Reaction) -> Option<PeerHealth> {
        let ask = |_, path| async move {
            match if path == PATH { to_path } else { to_fallback } {
                Some((200, body)) => Ok(Bytes::from(body)),
                Some((code, text)) => Err(PeerError::Refused { url: String::new(), code, text: text.into() }),
                None => Err(PeerError::Timeout { url: String::new() }),
            }
        };
        health_by(ask).await.ok()
    }

    #[tokio::test]
    async fn a_peer_of_any_release_serves_only_after_its_long_entry() {
        let unreported = Some(PeerHealth::Serving { connected: None });
        let read = Some((200, "false"));

        let current = Some((200, "[1,2]"));
        assert_eq!(health(current, None).await, Some(PeerHealth::Serving { connected: Some(vec![1, 2]) }));
        assert_eq!(health(Some((423, "")), None).await, Some(PeerHealth::InLongEntry));

        let older = Some((200, "true"));
        assert_eq!(health(older, read).await, unreported);
        assert_eq!(health(older, None).await, Some(PeerHealth::InLongEntry));

        let etcd = Some((404, ""));
        assert_eq!(health(etcd, read).await, unreported);
        assert_eq!(health(etcd, None).await, None);
    }
}
