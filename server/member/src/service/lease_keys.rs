//! Appends the keys of a lease to a LeaseTimeToLiveResponse. There may be millions, so they are streamed from a root.

use bytes::Bytes;
use prost::Message;
use trilith_engine::Root;
use trilith_proto::etcdserverpb::LeaseTimeToLiveResponse;
use trilith_rpc::blocking;
use trilith_rpc::response::{Body, RangeSize, Response, embedded_len, put_embedded};
use trilith_rpc::runtime::Runtime;
use trilith_rpc::status::Status;
use trilith_state::apply::chunked::{Chunk, Extent, Outline, Source};
use trilith_state::apply::range::ReadError;
use trilith_state::cold;

const FIELD_KEYS: u32 = 5;
/// A response below these limits is built in one piece.
const WHOLE_KEYS_MAX: usize = 2048;
const WHOLE_BYTES_MAX: usize = 128 << 10;
/// Keys are copied out of the store in batches of this size. A full chunk discards the rest of a batch.
const BATCH_BYTES: usize = 4 << 10;

/// Completes a response that has everything but the keys.
pub(super) async fn respond(
    runtime: &'static dyn Runtime,
    root: Root,
    response: LeaseTimeToLiveResponse,
) -> Result<Body, Status> {
    let lease = response.id;
    let keys = cold::read(runtime, root.clone(), move |view| {
        view.lease_keys_from(lease, b"", WHOLE_KEYS_MAX, WHOLE_BYTES_MAX)
    })
    .await?;
    if keys.len() < WHOLE_KEYS_MAX && keys.iter().map(Bytes::len).sum::<usize>() < WHOLE_BYTES_MAX {
        return Ok(Response::of(&LeaseTimeToLiveResponse { keys, ..response }).into());
    }
    // Thousands of calls may wait for their turn below.
    drop(keys);

    blocking::read(runtime, move || {
        let (keys, mut extent) = (LeaseKeys { root, lease, next: Vec::new() }, Extent::default());
        keys.clone().advance(|key| {
            extent.count(embedded_len(FIELD_KEYS, key.len()));
            Ok(true)
        })?;

        let mut outline = Outline::new(|buf| response.encode_raw(buf));
        outline.put_stored(keys, extent);
        outline.into_body(RangeSize::default())
    })
    .await
}

/// The keys of a lease from `next` on.
#[derive(Debug, Clone)]
struct LeaseKeys {
    root: Root,
    lease: i64,
    next: Vec<u8>,
}

impl LeaseKeys {
    /// Hands keys to `each` until it declines one by returning false. Returns whether any is left.
    fn advance(&mut self, mut each: impl FnMut(&[u8]) -> Result<bool, ReadError>) -> Result<bool, ReadError> {
        let view = self.root.view().scanning();
        loop {
            let keys = view.lease_keys_from(self.lease, &self.next, usize::MAX, BATCH_BYTES)?;
            for key in &keys {
                if !each(key)? {
                    self.next = key.to_vec();
                    return Ok(true);
                }
            }
            let Some(last) = keys.last() else { return Ok(false) };
            self.next = [last, &b"\0"[..]].concat();
        }
    }
}

impl Source for LeaseKeys {
    fn fill(&mut self, chunk: &mut Chunk<'_>) -> Result<bool, ReadError> {
        self.advance(|key| {
            chunk.put(embedded_len(FIELD_KEYS, key.len()), |buf| {
                put_embedded(buf, FIELD_KEYS, key);
                Ok(())
            })
        })
    }
}
