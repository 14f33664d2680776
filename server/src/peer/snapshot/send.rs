//! Sends a snapshot (`POST /raft/snapshot`) to a member that is too far behind to catch up from the log.
//!
//! A thread exports a published root, slightly ahead of the connection. A stalled receiver pins only that thread, the
//! root and a few chunks. The transfer fails if committed changes need the space of that root.
//!
//! If the connection breaks, the sender asks for the resume point (GET on the same path) and sends the rest, without
//! involving raft. etcd refuses the GET; raft then sees a failure and starts again with a newer snapshot.
//!
//! After an interruption or the last byte, the root stays pinned only in case the transfer resumes. That ends after
//! [`RESUME_TIMEOUT`], or when writes need its space.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::future::maybe_done;
use http::{Method, header};
use prost::Message as _;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until, timeout, timeout_at};
use trilith_engine::{Root, StoreError};
use trilith_member::core::PeerEvent;
use trilith_net::http::client::{Connection, IO_TIMEOUT, Payload, read_response};
use trilith_net::overload;
use trilith_process::worker;
use trilith_proto::raftpb::Message;

use super::metadata_index;
use crate::peer::PeerError;
use crate::peer::link::{Link, Peer};
use crate::peer::transfer::{
    Eviction, Format, IMAGE_VERSION_PATH, OFFSET_HEADER, ResumableExport, ResumePoint,
};

/// Generous, because the receiver may be waiting for its disk.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the receiver may take to build its store. The log is retained meanwhile, so a hung receiver must not fill
/// the disk. TCP keepalive detects a dead one sooner.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(1800);
/// How long a transfer that makes no progress can be resumed.
const RESUME_TIMEOUT: Duration = Duration::from_secs(60);
/// Time limit for one such request. After a restart the receiver must checksum its partial file.
const RESUME_POINT_TIMEOUT: Duration = Duration::from_secs(20);
/// Delay before repeating a report to the core or a request for the resume point.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Sends a snapshot and reports the outcome, which raft waits for.
pub(in crate::peer) async fn send(link: Arc<Link>, peer: Arc<Peer>, message: Message, root: Root) {
    let (id, index) = (format!("{:x}", peer.id), metadata_index(&message));
    log::info!("remote-peer-id" = id.as_str(), "snapshot-index" = index; "sending database snapshot");
    let transfer = link.options.metrics.sends_snapshot(peer.id);
    let outcome = deliver(&link, &peer, &message, root).await;

    let delivered = match outcome {
        Ok(bytes) => {
            log::info!("remote-peer-id" = id.as_str(), "snapshot-index" = index, bytes; "sent database snapshot");
            transfer.arrived();
            peer.activate();
            true
        }
        Err(error) => {
            let text = error.to_string();
            log::warn!("remote-peer-id" = id.as_str(), "snapshot-index" = index, error = text.as_str();
                "failed to send database snapshot");
            peer.deactivate("post", "sendMsgSnap", &error);
            link.unreachable(peer.id);
            false
        }
    };
    report(&link, peer.id, delivered).await;
}

/// Reports the outcome to the core, retrying while its inbox is full.
pub(in crate::peer) async fn report(link: &Link, to: u64, delivered: bool) {
    while link.sink.event(PeerEvent::SnapshotSent { to, delivered }).is_err() {
        sleep_until(Instant::now() + RETRY_DELAY).await;
    }
}

#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error(transparent)]
    Peer(#[from] PeerError),
    #[error("reading the store: {0}")]
    Store(#[from] StoreError),
    #[error("reading the store: {0}")]
    Thread(#[from] oneshot::error::RecvError),
    #[error("no response within {} s after the last byte", INSTALL_TIMEOUT.as_secs())]
    InstallTimeout,
    #[error("the disk is full, and committed changes need the space that this snapshot pins")]
    Evicted,
}

impl Failure {
    /// Whether the receiver may have a partial file after an attempt that began at `offset`.
    fn is_resumable(&self, offset: u64) -> bool {
        match self {
            Failure::Peer(PeerError::Http { .. }) => true,
            Failure::Peer(PeerError::Connect { .. }) => offset > 0,
            _ => false,
        }
    }
}

/// Transfers the snapshot, resuming after interruptions. Returns the length of the database.
async fn deliver(link: &Link, peer: &Peer, message: &Message, root: Root) -> Result<u64, Failure> {
    let eviction = Eviction::next_of(&link.sink);
    let format = eviction.interrupting(fetch_format(link, peer)).await.ok_or(Failure::Evicted)?;
    if let (Format::Bolt, Some(bytes)) = (format, link.options.metrics.snapshot_size.beyond_quota()) {
        let id = format!("{:x}", peer.id);
        log::warn!("remote-peer-id" = id.as_str(), "etcd-size-bytes" = bytes;
            "sending a snapshot that exceeds the quota; if the receiver is etcd with the same quota, it will raise \
             NOSPACE for the whole cluster: restart it with a higher --quota-backend-bytes, or remove it");
    }
    let mut database =
        worker::spawn(eviction.canceling(move || ResumableExport::new(root, format))).await??;

    let mut offset = 0;
    let mut deadline = Instant::now() + link.timeout(RESUME_TIMEOUT);
    loop {
        let url = peer.url();
        let (outcome, returned) = post(link, &url, message, (database, offset), &eviction).await;
        let error = match outcome {
            Ok(bytes) => return Ok(bytes),
            Err(error) => error,
        };
        if matches!(error, Failure::Peer(_)) {
            peer.failed(&url);
        }

        let Some(rest) = returned.filter(|_| error.is_resumable(offset)) else { return Err(error) };
        let resume_point = tokio::select! {
            point = fetch_resume_point(link, peer, metadata_index(message), deadline) => point,
            () = overload::until(|| eviction.ends_retention()) => None,
        };
        let Some(resume_point) = resume_point else { return Err(error) };

        // The receiver's bytes must be a prefix of this export, or its file would mix two states.
        let (rest, same) = worker::spawn(eviction.canceling(move || {
            let mut rest = rest;
            let same = rest.seek(resume_point.bytes, resume_point.crc);
            (rest, same)
        }))
        .await?;
        if !same? {
            return Err(error);
        }

        let (id, text) = (format!("{:x}", peer.id), error.to_string());
        log::info!("remote-peer-id" = id.as_str(), bytes = resume_point.bytes, error = text.as_str();
            "resuming an interrupted database snapshot");
        // Only progress extends the time for which the root stays pinned.
        if resume_point.bytes > offset {
            deadline = Instant::now() + link.timeout(RESUME_TIMEOUT);
        }
        (database, offset) = (rest, resume_point.bytes);
    }
}

/// Makes one attempt, starting at `offset`. Returns the length of the database, and its export if that can resume.
async fn post(
    link: &Link,
    url: &str,
    message: &Message,
    (database, offset): (ResumableExport, u64),
    eviction: &Eviction,
) -> (Result<u64, Failure>, Option<ResumableExport>) {
    assert_eq!(database.position(), offset, "the body continues where the receiver's file ends");

    let mut head = BytesMut::with_capacity(8 + message.encoded_len());
    head.put_u64(message.encoded_len() as u64);
    head.extend_from_slice(&message.encode_to_vec());
    let left = database.len().map(|len| head.len() as u64 + len - offset);

    let opening =
        Connection::open(&link.options.dialer, url, link.dial_timeout(), link.timeout(WRITE_TIMEOUT));
    let mut connection = match eviction.interrupting(opening).await {
        Some(Ok(connection)) => connection,
        Some(Err(error)) => return (Err(error.into()), Some(database)),
        None => return (Err(Failure::Evicted), None),
    };

    let (to_send, parts) = mpsc::channel(1);
    let feeding = worker::spawn(move || feed(database, head.freeze(), &to_send));
    let request = link
        .request(Method::POST, "/raft/snapshot")
        .header(header::CONTENT_TYPE, "application/octet-stream")
        .header(OFFSET_HEADER, offset);
    // Its end drops the connection and so closes the channel, which ends the export thread.
    let mut exchange = pin!(maybe_done(async move {
        let response = connection.send(request, Payload::Parts { parts, left }).await?;
        read_response(url, response, 0).await
    }));

    let mut feeding = pin!(feeding);
    let fed = tokio::select! {
        fed = &mut feeding => fed,
        () = &mut exchange => feeding.await,
        () = overload::until(|| eviction.has_happened()) => return (Err(Failure::Evicted), None),
    };
    let database = match fed {
        Ok(Ok(database)) => database,
        // Resuming would meet the error again. Only a later root has the repair.
        Ok(Err(error)) => return (Err(error.into()), None),
        Err(error) => return (Err(error.into()), None),
    };

    let bytes = database.position();
    let install_deadline = Instant::now() + INSTALL_TIMEOUT;
    let is_resumable = tokio::select! {
        () = &mut exchange => true,
        _ = timeout(link.timeout(RESUME_TIMEOUT), overload::until(|| eviction.ends_retention())) => false,
    };
    let database = is_resumable.then_some(database);

    let _ = timeout_at(install_deadline, &mut exchange).await;
    match exchange.take_output() {
        Some(outcome) => (outcome.map(|_| bytes).map_err(Failure::from), database),
        None => (Err(Failure::InstallTimeout), None),
    }
}

/// Feeds the request body until the database ends or the body is dropped.
fn feed(
    mut database: ResumableExport,
    head: Bytes,
    to_send: &mpsc::Sender<io::Result<Bytes>>,
) -> Result<ResumableExport, StoreError> {
    let mut next = Some(head);
    while let Some(part) = next
        && to_send.blocking_send(Ok(part)).is_ok()
    {
        // The receiver must not take the end of the body for that of the database.
        let abort =
            |error: &StoreError| drop(to_send.blocking_send(Err(io::Error::other(error.to_string()))));
        next = database.next().inspect_err(abort)?;
    }
    Ok(database)
}

/// Asks whether the receiver accepts our images.
async fn fetch_format(link: &Link, peer: &Peer) -> Format {
    let response = link.ask(&peer.url(), Method::GET, IMAGE_VERSION_PATH, IO_TIMEOUT).await;
    response.map_or(Format::Bolt, |version| Format::for_image_version(&version))
}

/// Asks for the resume point, retrying until the deadline. Returns `None` if the receiver has none or is etcd.
async fn fetch_resume_point(link: &Link, peer: &Peer, index: u64, deadline: Instant) -> Option<ResumePoint> {
    let path = format!("/raft/snapshot?index={index:x}");
    while Instant::now() < deadline {
        let url = peer.url();
        match link.ask(&url, Method::GET, &path, RESUME_POINT_TIMEOUT).await {
            Ok(response) => return serde_json::from_slice(&response).ok(),
            // The receiver has not noticed the broken connection yet.
            Err(PeerError::Refused { code: 503, .. }) => {}
            Err(PeerError::Refused { .. }) => return None,
            Err(_) => peer.failed(&url),
        }
        sleep_until(Instant::now() + RETRY_DELAY).await;
    }
    None
}
