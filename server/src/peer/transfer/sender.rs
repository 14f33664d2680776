//! Feeds a store into the responses with which a peer pulls it.
//!
//! One thread owns the export and its root. After each response it waits for a request to resume, since it cannot know
//! how much of the response has arrived. It ends after [`RETENTION`], when writes need the space of its root, or when
//! the last [`StoreSender`] is dropped.

use std::sync::mpsc::{self as blocking, RecvTimeoutError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use trilith_engine::StoreError;
use trilith_process::worker;
use trilith_proto::raftpb::SnapshotMetadata;

use super::ResumePoint;
use super::eviction::Eviction;
use super::export::ResumableExport;

/// How long the root stays pinned after a response. The peer may need a minute to notice a stalled connection.
const RETENTION: Duration = Duration::from_secs(90);
const SPACE_POLL_INTERVAL: Duration = Duration::from_millis(100);
const QUEUED_CHUNKS_MAX: usize = 8;
/// A full queue lasts this long at 10 Gbit/s.
const QUEUE_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The bytes of a store from an offset to its end.
pub(in crate::peer) struct StoreBody {
    pub(in crate::peer) offset: u64,
    /// The number of bytes in this body, if it is known in advance.
    pub(in crate::peer) len: Option<u64>,
    /// After an error it ends early. It then lacks its announced length or its last record, which the peer notices.
    pub(in crate::peer) chunks: mpsc::Receiver<Bytes>,
}

/// A handle to the thread that exports one root.
#[derive(Debug, Clone)]
pub(in crate::peer) struct StoreSender {
    /// The index, term and membership of that root.
    pub(in crate::peer) position: SnapshotMetadata,
    requests: blocking::Sender<(ResumePoint, oneshot::Sender<StoreBody>)>,
}

impl StoreSender {
    /// Starts the thread, which holds `permit` until it ends. Also returns the body of the first response.
    pub(in crate::peer) fn start(
        mut export: ResumableExport,
        position: SnapshotMetadata,
        permit: OwnedSemaphorePermit,
        eviction: Eviction,
    ) -> (StoreSender, StoreBody) {
        let (requests, incoming) = blocking::channel::<(ResumePoint, oneshot::Sender<StoreBody>)>();
        let sender = StoreSender { position, requests };
        let (mut chunks, first) = open_body(&export);

        drop(worker::spawn(eviction.clone().canceling(move || {
            let _permit = permit;
            while feed(&mut export, chunks, &eviction).is_ok()
                && !eviction.has_happened()
                && let Some((point, respond)) = next_request(&incoming, &eviction)
                && export.seek(point.bytes, point.crc).unwrap_or(false)
            {
                let (next, body) = open_body(&export);
                // If the request is gone, this drops the body, and the next `feed` returns at once.
                drop(respond.send(body));
                chunks = next;
            }
            if eviction.has_happened() {
                log::warn!(
                    "ended the transfer of a store, because committed changes need the space that it pins"
                );
            }
        })));
        (sender, first)
    }

    /// Returns the rest of the store, once the previous response has ended. `None` if the root has been released, or
    /// its export does not begin with the peer's bytes.
    pub(in crate::peer) async fn resume(&self, point: ResumePoint) -> Option<StoreBody> {
        let (respond, body) = oneshot::channel();
        self.requests.send((point, respond)).ok()?;
        body.await.ok()
    }
}

/// Waits for a request to resume, for as long as the root may stay pinned.
fn next_request<T>(incoming: &blocking::Receiver<T>, eviction: &Eviction) -> Option<T> {
    let deadline = Instant::now() + RETENTION;
    loop {
        match incoming.recv_timeout(SPACE_POLL_INTERVAL) {
            Err(RecvTimeoutError::Timeout) if Instant::now() < deadline && !eviction.ends_retention() => {}
            outcome => return outcome.ok(),
        }
    }
}

fn open_body(export: &ResumableExport) -> (mpsc::Sender<Bytes>, StoreBody) {
    let (to_send, chunks) = mpsc::channel(QUEUED_CHUNKS_MAX);
    let offset = export.position();
    (to_send, StoreBody { offset, len: export.len().map(|len| len.saturating_sub(offset)), chunks })
}

/// Sends chunks until the store ends, the body is dropped, or the root is evicted. Dropping `chunks` ends the body.
fn feed(
    export: &mut ResumableExport,
    chunks: mpsc::Sender<Bytes>,
    eviction: &Eviction,
) -> Result<(), StoreError> {
    while !chunks.is_closed() && !eviction.has_happened() {
        // A blocking send would not notice an eviction while the peer hangs.
        let Ok(slot) = chunks.try_reserve() else {
            std::thread::sleep(QUEUE_POLL_INTERVAL);
            continue;
        };
        let Some(chunk) = export.next()? else { break };
        slot.send(chunk);
    }
    drop(chunks);
    Ok(())
}
