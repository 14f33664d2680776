//! The reading side of a stream: dials a member, reads until the stream ends, and dials again.
//!
//! If the port refuses after a stream has ended, the core learns that the member is down. It is told once for each
//! stream, because a member whose URL is wrong can still lead through the pipeline.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Response, StatusCode};
use hyper::body::Incoming;
use tokio::time::{Instant, sleep_until, timeout};
use trilith_member::core::PeerEvent;
use trilith_member::incarnation::{Conflict, WAY_OUT};
use trilith_net::http::client::{Connection, Payload, next_data, read_response};

use super::PeerError;
use super::codec::{CodecError, Decoder, Frame, Kind};
use super::headers::{CLUSTER_ID, RAFT_TO, SERVER_VERSION_HEADER, has_id, version_of};
use super::link::{Link, Peer};

/// Minimum time between two dials, as in etcd.
const DIAL_INTERVAL: Duration = Duration::from_millis(100);
/// The pause after the first failed dial after a stream. It doubles up to [`DIAL_INTERVAL`]. A process that ends
/// may close its port a moment after its connections.
const FIRST_REDIAL_PAUSE: Duration = Duration::from_millis(2);
/// The oldest etcd version that supports both streams.
const STREAMS_SINCE: (u32, u32) = (2, 1);
/// The peer does not know this member, for example because it has not caught up yet.
const UNKNOWN_MEMBER: u16 = 404;
/// The cluster id, the target member id or the version does not match.
const PRECONDITION_FAILED: u16 = 412;

/// Reads one kind of stream from the peer, reconnecting until the task is dropped.
pub(super) async fn run(link: Arc<Link>, peer: Arc<Peer>, kind: Kind) {
    let (local_id, id) = (format!("{:x}", link.options.member_id), format!("{:x}", peer.id));
    let mut last_logged = String::new();
    // Set from the end of a stream until the peer is reported as down.
    let mut redial_pause = None;
    loop {
        let mut next_dial = Instant::now() + DIAL_INTERVAL;
        let url = peer.url();
        match dial(&link, &peer, kind, &url).await {
            Ok((connection, response)) => {
                peer.activate();
                log::info!(
                    "stream-reader-type" = kind.title(), "local-member-id" = local_id.as_str(),
                    "remote-peer-id" = id.as_str();
                    "established TCP streaming connection with remote peer"
                );

                let ended = read(&link, &peer, kind, connection.url(), response).await;
                redial_pause = Some(FIRST_REDIAL_PAUSE);
                peer.metrics.received_failures.inc();
                let error = ended.as_ref().map_or_else(ToString::to_string, |()| "EOF".to_owned());
                log::warn!(
                    "stream-reader-type" = kind.title(), "local-member-id" = local_id.as_str(),
                    "remote-peer-id" = id.as_str(),
                    error = error.as_str();
                    "lost TCP streaming connection with remote peer"
                );
                // A clean close does not mean that the peer is down. The next dial finds out.
                if let Err(error) = ended {
                    peer.deactivate("read", kind.title(), &error);
                }
            }
            Err(error) => {
                match redial_pause.take() {
                    Some(_) if is_port_closed(&error) => link.notify(PeerEvent::Down(peer.id)),
                    Some(pause) if pause < DIAL_INTERVAL => {
                        next_dial = next_dial.min(Instant::now() + pause);
                        redial_pause = Some(2 * pause);
                    }
                    unchanged => redial_pause = unchanged,
                }

                peer.failed(&url);
                let code = log_refusal(&id, &error, &mut last_logged);
                // A peer that does not know this member yet still accepts pipeline messages.
                if code != Some(UNKNOWN_MEMBER) {
                    peer.deactivate("dial", kind.title(), &error);
                }
            }
        }
        sleep_until(next_dial).await;
    }
}

/// Whether no process listens at the URL. A unix socket may also have been removed.
fn is_port_closed(error: &PeerError) -> bool {
    let PeerError::Connect { error, .. } = error else { return false };
    matches!(error.kind(), ErrorKind::ConnectionRefused | ErrorKind::NotFound)
}

/// Logs a refusal that may need an operator, unless it repeats the last one. Returns the HTTP status, if the peer
/// responded.
fn log_refusal(id: &str, error: &PeerError, last_logged: &mut String) -> Option<u16> {
    let PeerError::Refused { url, code, text } = error else { return None };
    let description = error.to_string();
    if matches!(*code, PRECONDITION_FAILED | UNKNOWN_MEMBER) && description != *last_logged {
        let what = match text.as_str() {
            "cluster ID mismatch" => "request sent was ignored by remote peer due to cluster ID mismatch",
            "incompatible version" => {
                "request sent was ignored by remote peer due to server version incompatibility"
            }
            "to field mismatch" => {
                "a member's peer URL points to a different member; check the URLs with 'etcdctl member list'"
            }
            _ => "request sent was ignored by remote peer",
        };
        // Scripts look for etcd's error, which is the bare response.
        log::warn!("remote-peer-id" = id, "remote-peer-url" = url.as_str(), error = text.as_str(); "{what}");
        if text.ends_with(" mismatch") {
            log::warn!("remote-peer-id" = id;
                "if this lasts although the peer URLs are right, the peer belongs to another cluster. {WAY_OUT}");
        }
        *last_logged = description;
    }
    Some(*code)
}

/// Connects and requests a stream.
async fn dial(
    link: &Link,
    peer: &Peer,
    kind: Kind,
    url: &str,
) -> Result<(Connection, Response<Incoming>), PeerError> {
    let mut connection =
        Connection::open(&link.options.dialer, url, link.dial_timeout(), link.options.write_timeout).await?;

    let path = format!("/raft/stream/{}/{:x}", kind.name(), link.options.member_id);
    let request = link.request(Method::GET, &path).header(RAFT_TO, format!("{:x}", peer.id));
    let exchange = async {
        let response = connection.send(request, Payload::of(Bytes::new())).await?;
        // An unrelated server may have taken over the peer's address.
        if has_id(response.headers(), CLUSTER_ID, link.options.cluster_id) {
            read_headers(link, &response).map_err(|conflict| other_incarnation(url, conflict))?;
        }
        if response.status().is_success() { Ok(response) } else { refused(url, response).await }
    };
    let timed_out = || PeerError::Timeout { url: url.to_owned() };
    let response = timeout(link.options.read_timeout, exchange).await.map_err(|_| timed_out())??;

    let theirs = version_of(response.headers(), SERVER_VERSION_HEADER);
    if !has_streams(theirs) {
        let what = format!("version {theirs:?} does not support streams");
        return Err(PeerError::Answer { url: url.to_owned(), what });
    }
    Ok((connection, response))
}

/// Compares incarnations, and tells the core if the peer says that this member was removed.
fn read_headers(link: &Link, response: &Response<Incoming>) -> Result<(), Conflict> {
    if response.status().is_success() {
        return link.accept_incarnation(response.headers());
    }

    // A restore gives out ids again that the old cluster has removed.
    link.check_incarnation(response.headers())?;
    if response.status() == StatusCode::GONE {
        link.notify(PeerEvent::Removed);
    }
    Ok(())
}

fn other_incarnation(url: &str, conflict: Conflict) -> PeerError {
    PeerError::Answer { url: url.to_owned(), what: format!("another incarnation: {conflict}") }
}

async fn refused(url: &str, response: Response<Incoming>) -> Result<Response<Incoming>, PeerError> {
    let code = response.status();
    // Fails for every error status.
    read_response(url, response, 0).await?;
    Err(PeerError::Answer { url: url.to_owned(), what: code.to_string() })
}

/// Reads a stream to its end.
async fn read(
    link: &Link,
    peer: &Peer,
    kind: Kind,
    url: &str,
    response: Response<Incoming>,
) -> Result<(), PeerError> {
    let (head, mut body) = response.into_parts();
    let mut checked_version = None;
    let mut decoder = Decoder::new(kind, link.options.member_id, peer.id);
    loop {
        let next = timeout(link.options.read_timeout, next_data(&mut body))
            .await
            .map_err(|_| PeerError::Timeout { url: url.to_owned() })?
            .map_err(|error| PeerError::Http { url: url.to_owned(), error })?;
        let Some(data) = next else { return Ok(()) };

        // Since this stream opened, another peer may have shown which incarnation this member belongs to.
        let version = link.incarnation.as_ref().map(|own| own.version());
        if version != checked_version {
            link.check_incarnation(&head.headers).map_err(|conflict| other_incarnation(url, conflict))?;
            checked_version = version;
        }

        // A late pipeline failure may have marked the peer inactive.
        peer.activate();
        peer.metrics.received_bytes.inc_by(data.len() as u64);

        let broken = |error: CodecError| PeerError::Answer { url: url.to_owned(), what: error.to_string() };
        for part in decoder.parts(&data) {
            decoder.push(part);
            while let Some(frame) = decoder.next_frame().map_err(broken)? {
                if let Frame::Message(message) = frame {
                    link.deliver(message);
                }
            }
        }
    }
}

/// An unparsable version (`None`) counts as too old.
fn has_streams(theirs: Option<(u32, u32)>) -> bool {
    theirs.is_some_and(|theirs| theirs >= STREAMS_SINCE)
}

#[cfg(test)]
mod tests {
    use super::has_streams;

    #[test]
    fn peer_h4_versions_with_streams() {
        for version in [(2, 1), (3, 4), (3, 7), (3, 8), (4, 0)] {
            assert!(has_streams(Some(version)), "{version:?}");
        }
        assert!(!has_streams(Some((2, 0))) && !has_streams(None));
    }
}
