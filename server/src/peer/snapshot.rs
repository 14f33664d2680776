//! POST /raft/snapshot: the store to a member that is too far behind for entries.
//!
//! The file is made of a published root part by part, a little ahead of what the connection has taken, on a thread that gives
//! way to all others. A receiver that stalls holds that thread, a root and a few parts, and nobody up. On a machine that is
//! always busy such a thread may stand still for longer than the five seconds that a receiver waits for the next bytes (T3):
//! after a failure the thread has the usual priority, until a snapshot has arrived.
//!
//! When the connection breaks, a receiver of ours has kept what came. It is asked how much that is (GET on the same path), and
//! gets the rest; raft hears of nothing meanwhile. The root is held for as long as bytes come through, and [`RESUME_MAX`]
//! longer. etcd refuses the question: then raft is told, and begins anew with a newer state.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use http::{Method, header};
use prost::Message as _;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until};
use trilith_engine::{Root, StoreError};
use trilith_member::core::PeerEvent;
use trilith_proto::raftpb::Message;

use super::PeerError;
use super::client::{Connection, Payload, call, read_answer};
use super::database::Database;
use super::link::{Link, Peer};
use crate::background;

/// Ours on a POST: how many bytes of the database the receiver has. Its sender can go on, so what came is worth keeping.
pub(super) const OFFSET: &str = "x-trilith-snapshot-offset";
/// How long the receiver may take nothing: it may be waiting for its disk.
const STALL: Duration = Duration::from_secs(30);
/// How long it may take to make a store of what it has. The log is kept meanwhile, and must not fill the disk for a receiver
/// that hangs; the connection to one that is gone breaks earlier.
const ANSWER_MAX: Duration = Duration::from_secs(1800);
/// How long a receiver is asked what it has before its transfer is given up.
const RESUME_MAX: Duration = Duration::from_secs(60);
/// How long it may take to answer that: after a restart it reads what it has.
const HELD_MAX: Duration = Duration::from_secs(20);
/// Until the core is told again what it had no room for, and a receiver asked again.
const PAUSE: Duration = Duration::from_millis(100);

/// What a receiver holds of a database.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Held {
    /// So many bytes from its beginning.
    pub(super) bytes: u64,
    /// Their CRC-32C.
    pub(super) crc: u32,
}

/// Sends a snapshot and tells the core what became of it: raft waits for that.
pub(super) async fn send(link: Arc<Link>, peer: Arc<Peer>, message: Message, root: Root) {
    let (id, index) = (format!("{:x}", peer.id), metadata_index(&message));
    log::info!("remote-peer-id" = id.as_str(), "snapshot-index" = index; "sending database snapshot");
    let transfer = link.options.metrics.sends_snapshot(peer.id);
    let outcome = deliver(&link, &peer, &message, root.clone()).await;
    // It may be the last to hold much memory.
    drop(background::spawn(move || drop(root)));
    let delivered = match outcome {
        Ok(bytes) => {
            log::info!("remote-peer-id" = id.as_str(), "snapshot-index" = index, bytes; "sent database snapshot");
            transfer.arrived();
            peer.snapshot_failed.store(false, Ordering::Relaxed);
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

/// Tells the core until it has room for it.
pub(super) async fn report(link: &Link, to: u64, delivered: bool) {
    while link.sink.event(PeerEvent::SnapshotSent { to, delivered }).is_err() {
        sleep_until(Instant::now() + PAUSE).await;
    }
}

/// The index that a MsgSnap stands for; 0 when it has none.
pub(super) fn metadata_index(message: &Message) -> u64 {
    let metadata = message.snapshot.as_ref().and_then(|snapshot| snapshot.metadata.as_ref());
    metadata.map_or(0, |metadata| metadata.index())
}

#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error(transparent)]
    Peer(#[from] PeerError),
    #[error("reading the store: {0}")]
    Store(#[from] StoreError),
    #[error("reading the store: {0}")]
    Thread(#[from] oneshot::error::RecvError),
    #[error("no answer within {} s after the last byte", ANSWER_MAX.as_secs())]
    NoAnswer,
}

impl Failure {
    /// Whether a receiver that had so many bytes may have kept them.
    fn is_break(&self, offset: u64) -> bool {
        match self {
            Failure::Peer(PeerError::Http { .. }) => true,
            Failure::Peer(PeerError::Connect { .. }) => offset > 0,
            _ => false,
        }
    }
}

/// N1. The bytes of the database.
async fn deliver(link: &Link, peer: &Peer, message: &Message, root: Root) -> Result<u64, Failure> {
    let mut database = background::spawn(move || Database::new(root)).await??;
    let (bytes, mut offset) = (database.len(), 0);
    let mut until = Instant::now() + RESUME_MAX;
    loop {
        let url = peer.url();
        let gives_way = !peer.snapshot_failed.load(Ordering::Relaxed);
        let (outcome, back) = post(link, &url, message, (database, offset), gives_way).await;
        let error = match outcome {
            Ok(()) => return Ok(bytes),
            Err(error) => error,
        };
        peer.snapshot_failed.store(true, Ordering::Relaxed);
        if matches!(error, Failure::Peer(_)) {
            peer.failed(&url);
        }
        let Some(rest) = back.filter(|_| error.is_break(offset)) else { return Err(error) };
        let Some(held) = ask_held(link, peer, metadata_index(message), until).await else {
            return Err(error);
        };
        let (rest, same) = background::spawn(move || {
            let mut rest = rest;
            let same = rest.go_to(held.bytes, held.crc);
            (rest, same)
        })
        .await?;
        if !same? {
            return Err(error);
        }
        let (id, text) = (format!("{:x}", peer.id), error.to_string());
        log::info!("remote-peer-id" = id.as_str(), bytes = held.bytes, error = text.as_str();
            "resuming an interrupted database snapshot");
        if held.bytes > offset {
            until = Instant::now() + RESUME_MAX;
        }
        (database, offset) = (rest, held.bytes);
    }
}

/// Sends the database from where it is, `offset`. What becomes of that, and the database, unless its thread was lost.
async fn post(
    link: &Link,
    url: &str,
    message: &Message,
    (database, offset): (Database, u64),
    gives_way: bool,
) -> (Result<(), Failure>, Option<Database>) {
    let mut head = BytesMut::with_capacity(8 + message.encoded_len());
    head.put_u64(message.encoded_len() as u64);
    head.extend_from_slice(&message.encode_to_vec());
    let left = head.len() as u64 + database.len() - offset;
    let opened = Connection::open(&link.options.dialer, url, link.connect_max(), STALL).await;
    let mut connection = match opened {
        Ok(connection) => connection,
        Err(error) => return (Err(error.into()), Some(database)),
    };
    let (to_send, parts) = mpsc::channel(1);
    let mut feeding = background::spawn_if(gives_way, move || feed(database, head.freeze(), &to_send));
    let request = link
        .request(Method::POST, "/raft/snapshot")
        .header(header::CONTENT_TYPE, "application/octet-stream")
        .header(OFFSET, offset);
    let outcome = {
        let exchange = async {
            let answer = connection.send(request, Payload::Parts { parts, left }).await?;
            read_answer(url, answer, 0).await
        };
        let mut exchange = std::pin::pin!(exchange);
        tokio::select! {
            outcome = &mut exchange => (outcome.map(|_| ()).map_err(Failure::from), None),
            fed = &mut feeding => {
                // Why it ended, the body has said.
                let late = sleep_until(Instant::now() + ANSWER_MAX);
                let outcome = tokio::select! {
                    outcome = &mut exchange => outcome.map(|_| ()).map_err(Failure::from),
                    () = late => Err(Failure::NoAnswer),
                };
                (outcome, Some(fed.ok()))
            }
        }
    };
    // Nobody takes parts any more, and the thread ends.
    drop(connection);
    match outcome {
        (outcome, Some(fed)) => (outcome, fed),
        (outcome, None) => (outcome, feeding.await.ok()),
    }
}

/// Reads ahead of the body until its end, or until nobody takes more.
fn feed(mut database: Database, head: Bytes, to_send: &mpsc::Sender<io::Result<Bytes>>) -> Database {
    let mut next = Ok(Some(head));
    while let Some(part) = next.map_err(io::Error::other).transpose() {
        let failed = part.is_err();
        // Whoever has gone needs no more.
        if to_send.blocking_send(part).is_err() || failed {
            break;
        }
        next = database.next();
    }
    database
}

/// Asks the receiver of a snapshot what it holds of it, until it answers. None: nothing, or it is etcd's.
async fn ask_held(link: &Link, peer: &Peer, index: u64, until: Instant) -> Option<Held> {
    let path = format!("/raft/snapshot?index={index:x}");
    while Instant::now() < until {
        let url = peer.url();
        let request = link.request(Method::GET, &path);
        match call(&link.options.dialer, &url, request, Bytes::new(), HELD_MAX, 1 << 10).await {
            Ok((_, answer)) => return serde_json::from_slice(&answer).ok(),
            // It has not noticed yet that the connection broke.
            Err(PeerError::Refused { code: 503, .. }) => {}
            Err(PeerError::Refused { .. }) => return None,
            Err(_) => peer.failed(&url),
        }
        sleep_until(Instant::now() + PAUSE).await;
    }
    None
}
