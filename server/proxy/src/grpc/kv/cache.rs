//! The cache of serializable ranges.
//!
//! A response is served only while no client has seen a later revision than the response's. The check happens at
//! lookup, so neither a write that races with a fill nor a lagging member needs special handling. Changes that bypass
//! the proxy show after [`AGE_MAX`] at the latest.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::HeaderMap;
use prost::Message;
use trilith_proto::etcdserverpb::RangeRequest;
use trilith_rpc::pool::{Pool, Reservation};
use trilith_rpc::response::Response;

use crate::grpc::upstream::credentials;
use crate::grpc::watermark::Watermark;

/// How long a response is served, counted from its request.
const AGE_MAX: Duration = Duration::from_secs(1);
const BYTES_MAX: usize = 32 << 20;
const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// What an entry costs besides its key and response.
const ENTRY_OVERHEAD_BYTES: usize = 256;

#[derive(Debug)]
pub(super) struct Cache {
    watermark: Watermark,
    budget: Arc<Pool>,
    entries: Mutex<Entries>,
}

#[derive(Debug)]
struct Entries {
    by_request: HashMap<Vec<u8>, Entry>,
    /// Bytes added since the cache was last emptied.
    memory: Reservation,
}

#[derive(Debug)]
struct Entry {
    reply: Response,
    revision: i64,
    requested: Instant,
    epoch: u64,
}

/// A failed lookup. The entry that fills it gets the time and the epoch of the lookup, because permissions may change
/// while the request is in flight.
#[derive(Debug)]
pub(super) struct Miss {
    key: Vec<u8>,
    requested: Instant,
    epoch: u64,
}

impl Cache {
    pub(super) fn new(watermark: Watermark, budget: &Arc<Pool>) -> Cache {
        let entries = Mutex::new(Entries { by_request: HashMap::new(), memory: budget.charge(0) });
        Cache { watermark, budget: Arc::clone(budget), entries }
    }

    fn entries(&self) -> MutexGuard<'_, Entries> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn get(
        &self,
        metadata: &HeaderMap,
        request: &RangeRequest,
        now: Instant,
    ) -> Result<Response, Miss> {
        // The key consists of the request, the leader requirement and the credentials.
        let mut key = request.encode_length_delimited_to_vec();
        let needs_leader = metadata.get("hasleader").is_some();
        key.push(needs_leader.into());
        for (name, value) in &credentials(metadata) {
            key.extend([name.as_str().as_bytes(), b":", value.as_bytes(), b"\n"].concat());
        }

        let epoch = self.watermark.epoch();
        let entries = self.entries();
        let current = entries.by_request.get(&key).filter(|entry| {
            entry.revision >= self.watermark.revision()
                && entry.epoch == epoch
                && now < entry.requested + AGE_MAX
        });
        current.map(|entry| entry.reply.clone()).ok_or(Miss { key, requested: now, epoch })
    }

    /// Stores a response that the cluster gave at `revision`. Returns the number of entries.
    pub(super) fn fill(&self, miss: Miss, reply: &Response, revision: i64) -> usize {
        let Miss { key, requested, epoch } = miss;
        let mut entries = self.entries();
        if reply.0.len() + key.len() <= RESPONSE_BYTES_MAX && revision >= self.watermark.revision() {
            let bytes = key.capacity() + reply.0.len() + ENTRY_OVERHEAD_BYTES;
            // Entries are too short-lived for an eviction order to pay.
            let mut total = entries.memory.bytes() + bytes;
            if total > BYTES_MAX.min(self.budget.headroom() / 8) {
                (entries.by_request, total) = (HashMap::new(), bytes);
            }

            entries.memory.resize(total);
            // The response may share a larger buffer.
            let reply = Response(Bytes::copy_from_slice(&reply.0));
            entries.by_request.insert(key, Entry { reply, revision, requested, epoch });
        }
        entries.by_request.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_ends_with_a_later_revision_an_auth_change_or_its_age() {
        let (watermark, start) = (Watermark::default(), Instant::now());
        let cache = Cache::new(watermark.clone(), &Pool::new(1 << 30));
        let get = |now| cache.get(&HeaderMap::new(), &RangeRequest::default(), now);
        let reply = Response::of(&());
        cache.fill(get(start).unwrap_err(), &reply, 5);
        watermark.observe(5);
        assert!(get(start).is_ok());

        let overtaken = get(start + AGE_MAX).unwrap_err();
        watermark.observe(6);
        cache.fill(overtaken, &reply, 5);
        let overtaken = get(start).unwrap_err();
        watermark.auth_changed();
        cache.fill(overtaken, &reply, 6);
        assert!(get(start).is_err());
    }

    #[test]
    fn the_size_is_bounded() {
        let budget = Pool::new(1 << 30);
        let cache = Cache::new(Watermark::default(), &budget);
        let fill = |limit, bytes| {
            let request = RangeRequest { limit, ..RangeRequest::default() };
            let miss = cache.get(&HeaderMap::new(), &request, Instant::now()).unwrap_err();
            cache.fill(miss, &Response(vec![0; bytes].into()), 1)
        };
        assert_eq!(fill(0, RESPONSE_BYTES_MAX + 1), 0);
        assert_eq!((0..200).map(|limit| fill(limit, BYTES_MAX / 64)).max(), Some(63));

        assert!(budget.used() > 10 * BYTES_MAX / 64);
        budget.set_limit(1 << 20);
        assert_eq!((fill(200, 10), budget.used() < 1000), (1, true));
    }
}
