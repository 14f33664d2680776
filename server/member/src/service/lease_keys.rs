//! Appends the keys of a lease to a LeaseTimeToLiveResponse. There may be millions, so they are streamed from a root.

use bytes::{Bytes, BytesMut};
use prost::Message;
use trilith_engine::{Root, StoreError, View};
use trilith_proto::etcdserverpb::LeaseTimeToLiveResponse;
use trilith_rpc::blocking;
use trilith_rpc::reply::{self, Body, Parts, Reply, embedded_len, put_embedded};
use trilith_rpc::runtime::Runtime;
use trilith_rpc::status::Status;
use trilith_state::cold;

const FIELD_KEYS: u32 = 5;
/// The limits of a chunk. A response with fewer keys is built in one piece.
const CHUNK_KEYS: usize = 2048;
const CHUNK_BYTES: usize = 128 << 10;

/// Completes a response that has everything but the keys.
pub(super) async fn respond(
    runtime: &'static dyn Runtime,
    root: Root,
    response: LeaseTimeToLiveResponse,
) -> Result<Body, Status> {
    let lease = response.id;
    let (keys, next) = cold::read(runtime, root.clone(), move |view| chunk(view, lease, b"")).await?;
    if next.is_none() {
        return Ok(Reply::of(&LeaseTimeToLiveResponse { keys, ..response }).into());
    }

    blocking::read(runtime, move || {
        // gRPC sends the length before the message, so the keys are read twice.
        let (mut len, mut next) = (response.encoded_len() as u64, Some(Vec::new()));
        while let Some(start) = next {
            let keys;
            (keys, next) = chunk(root.view().scanning(), lease, &start)?;
            len += keys.iter().map(|key| embedded_len(FIELD_KEYS, key.len()) as u64).sum::<u64>();
        }

        let mut head = BytesMut::new();
        reply::put_frame_header(&mut head, len)?;
        response.encode_raw(&mut head);
        Ok(Body::Parts(Box::new(LeaseKeys { root, lease, len, head, next: Some(Vec::new()) })))
    })
    .await
}

/// Returns the keys from `start` on that fit into a chunk, and the start of the next chunk if there may be one.
fn chunk(view: View<'_>, lease: i64, start: &[u8]) -> Result<(Vec<Bytes>, Option<Vec<u8>>), StoreError> {
    let keys = view.lease_keys_from(lease, start, CHUNK_KEYS, CHUNK_BYTES)?;
    let is_full = keys.len() == CHUNK_KEYS || keys.iter().map(Bytes::len).sum::<usize>() >= CHUNK_BYTES;
    let next = keys.last().filter(|_| is_full).map(|last| [last, &b"\0"[..]].concat());
    Ok((keys, next))
}

#[derive(Debug)]
struct LeaseKeys {
    root: Root,
    lease: i64,
    len: u64,
    /// The bytes before the keys, until they are sent.
    head: BytesMut,
    next: Option<Vec<u8>>,
}

impl Parts for LeaseKeys {
    fn message_len(&self) -> u64 {
        self.len
    }

    fn next(&mut self) -> Option<Result<Bytes, Status>> {
        let (keys, next) = match chunk(self.root.view().scanning(), self.lease, &self.next.take()?) {
            Ok(chunk) => chunk,
            Err(error) => return Some(Err(error.into())),
        };
        let mut buf = std::mem::take(&mut self.head);
        keys.iter().for_each(|key| put_embedded(&mut buf, FIELD_KEYS, key));
        self.next = next;
        (!buf.is_empty()).then(|| Ok(buf.freeze()))
    }
}
