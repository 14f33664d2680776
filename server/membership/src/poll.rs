//! Asks what is at a peer URL. The peer port answers without a quorum and without a login.
//!
//! Only a response counts. An accepted connection proves nothing, since a proxy may accept it in the member's place.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join_all, select_ok};
use http::{HeaderMap, Request};
use tokio::time::timeout;
use trilith_member::config::Peer;
use trilith_member::decision::{Answer, PeerView};
use trilith_member::incarnation::Greeting;
use trilith_net::http::client::{Connection, Payload, RequestError, read_response};
use trilith_net::tls::Connector;

/// The header that carries a [`Greeting`].
pub const GREETING_HEADER: &str = "x-trilith-history";
/// The header that marks each response of a member without data.
pub const EMPTY_HEADER: &str = "x-trilith-empty";
/// The body of such a response. Release 0.2 sends and understands only this, so it must not change.
pub const EMPTY_BODY: &str = "this member has no data yet, and waits to join its cluster";

const RESPONSE_BYTES_MAX: usize = 4 << 20;
/// A host that is down delays a poll for at most this long. It is etcd's dial timeout.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The greeting in a request or a response. etcd sends none.
pub fn greeting_in(headers: &HeaderMap) -> Option<Greeting> {
    Greeting::decode(headers.get(GREETING_HEADER)?.as_bytes())
}

/// Asks these peers at once.
pub async fn ask_all(dialer: &Connector, peers: Vec<Peer>, limit: Duration) -> Vec<(Peer, Answer)> {
    let answers = join_all(peers.iter().map(|peer| ask(dialer, &peer.peer_urls, limit))).await;
    peers.into_iter().zip(answers).collect()
}

/// Asks one member at all its URLs at once, and returns the first answer.
pub async fn ask(dialer: &Connector, peer_urls: &[String], limit: Duration) -> Answer {
    try_ask(dialer, peer_urls, limit).await.unwrap_or_else(|error| Answer::Unreachable(error.to_string()))
}

/// Like [`ask`], but returns the error in place of [`Answer::Unreachable`].
pub async fn try_ask(
    dialer: &Connector,
    peer_urls: &[String],
    limit: Duration,
) -> Result<Answer, RequestError> {
    if peer_urls.is_empty() {
        return Err(RequestError::NoUrls);
    }
    let mut requests = Vec::new();
    for url in peer_urls {
        requests.push(Box::pin(async move {
            timeout(limit, ask_at(dialer, url, limit))
                .await
                .map_err(|_| RequestError::Timeout { url: url.clone() })?
        }));
    }
    Ok(select_ok(requests).await?.0)
}

async fn ask_at(dialer: &Connector, url: &str, limit: Duration) -> Result<Answer, RequestError> {
    let mut connection = Connection::open(dialer, url, dialer.timeout(CONNECT_TIMEOUT), limit).await?;
    let response = connection.send(Request::get("/members"), Payload::of(Bytes::new())).await?;
    if response.headers().contains_key(EMPTY_HEADER) {
        return Ok(Answer::Empty);
    }
    let (head, body) = match read_response(url, response, RESPONSE_BYTES_MAX).await {
        Err(RequestError::Refused { text, .. }) if text == EMPTY_BODY => return Ok(Answer::Empty),
        response => response?,
    };

    let invalid = |what: String| RequestError::Answer { url: url.to_owned(), what };
    let cluster_id = cluster_id_in(&head.headers).ok_or_else(|| invalid("no cluster id".to_owned()))?;
    let members = serde_json::from_slice(&body).map_err(|error| invalid(error.to_string()))?;
    Ok(Answer::of_open_member(PeerView { cluster_id, members }, greeting_in(&head.headers)))
}

fn cluster_id_in(headers: &HeaderMap) -> Option<u64> {
    u64::from_str_radix(headers.get("x-etcd-cluster-id")?.to_str().ok()?, 16).ok()
}
