//! Sends requests in a closed loop, and measures their latencies.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use indicatif::ProgressBar;
use tokio::task::JoinSet;
use tokio::time::Instant;
use trilith_proto::etcdserverpb as pb;

use super::report::Recorder;
use crate::client::{Client, status_text};

/// One request.
#[derive(Clone, Debug)]
pub(super) enum Op {
    Put(pb::PutRequest),
    Range(pb::RangeRequest),
    Txn(pb::TxnRequest),
}

/// Creates the request with a number. Numbers begin at 0.
pub(super) type OpGenerator = Arc<dyn Fn(u64) -> Op + Send + Sync>;

/// The amount of requests to send.
#[derive(Clone, Copy, Debug)]
pub(super) struct Load {
    /// The number of clients. Each has one request in flight.
    pub(super) clients: usize,
    pub(super) total: u64,
    /// The maximum number of requests per second; 0 for no limit.
    pub(super) rate: u64,
}

/// The state that all clients share.
struct Shared {
    load: Load,
    generator: OpGenerator,
    next: AtomicU64,
    started: Instant,
    recorder: Mutex<Recorder>,
    bar: ProgressBar,
}

/// Sends all requests over `connections`, and returns the measurements.
pub(super) async fn drive(
    load: &Load,
    connections: &[Client],
    generator: OpGenerator,
    bar: &ProgressBar,
) -> Recorder {
    let shared = Arc::new(Shared {
        load: *load,
        generator,
        next: AtomicU64::new(0),
        started: Instant::now(),
        recorder: Mutex::new(Recorder::new()),
        bar: bar.clone(),
    });
    let mut clients = JoinSet::new();
    for at in 0..load.clients {
        clients.spawn(send_all(connections[at % connections.len()].clone(), shared.clone()));
    }
    clients.join_all().await;
    let mut recorder = shared.recorder.lock().unwrap_or_else(PoisonError::into_inner);
    recorder.finish(shared.started.elapsed());
    std::mem::take(&mut *recorder)
}

/// Runs one client: sends the request with the next number until all are sent.
async fn send_all(connection: Client, shared: Arc<Shared>) {
    let mut kv = connection.kv();
    loop {
        let at = shared.next.fetch_add(1, Ordering::Relaxed);
        if at >= shared.load.total {
            return;
        }
        if let Some(after) = (at * 1_000_000_000).checked_div(shared.load.rate) {
            tokio::time::sleep_until(shared.started + Duration::from_nanos(after)).await;
        }
        let request = (shared.generator)(at);
        let second = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |now| now.as_secs());
        let sent = Instant::now();
        let outcome = match request {
            Op::Put(request) => kv.put(request).await.map(drop),
            Op::Range(request) => kv.range(request).await.map(drop),
            Op::Txn(request) => kv.txn(request).await.map(drop),
        };
        let took = sent.elapsed();
        let mut recorder = shared.recorder.lock().unwrap_or_else(PoisonError::into_inner);
        match outcome {
            Ok(()) => recorder.success(second, took),
            Err(status) => recorder.error(status_text(&status)),
        }
        drop(recorder);
        shared.bar.inc(1);
    }
}

/// A key of `size` bytes for a number, as in etcd's tool: a zigzag varint, padded with zeros. None if the varint is
/// longer.
pub(super) fn key_of(number: u64, size: usize) -> Option<Vec<u8>> {
    let mut key = Vec::with_capacity(size.max(10));
    let mut rest = number.wrapping_shl(1);
    while rest >= 0x80 {
        key.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    key.push(rest as u8);
    if key.len() > size {
        return None;
    }
    key.resize(size, 0);
    Some(key)
}

/// A pseudorandom number that depends only on `at`, so that runs can be repeated (SplitMix64).
pub(super) fn random(at: u64) -> u64 {
    let mut z = at.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_varints_and_zeros() {
        assert_eq!(key_of(0, 3), Some(vec![0, 0, 0]));
        assert_eq!(key_of(1, 3), Some(vec![2, 0, 0]));
        assert_eq!(key_of(63, 1), Some(vec![126]));
        assert_eq!(key_of(64, 1), None);
        assert_eq!(key_of(64, 4), Some(vec![0x80, 1, 0, 0]));
        assert_eq!(key_of(0, 0), None);
    }

    #[test]
    fn random_numbers_fill_their_range() {
        let mut seen = [0; 10];
        (0..10_000).for_each(|at| seen[(random(at) % 10) as usize] += 1);
        assert!(seen.iter().all(|count| (800..1200).contains(count)), "{seen:?}");
    }
}
