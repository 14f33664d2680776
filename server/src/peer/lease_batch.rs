//! `POST /leases/batch`, a Trilith extension: the leader renews many leases with one confirmation of its leadership.
//!
//! The request is a sequence of lease ids, as big-endian 64-bit integers. The response has one such integer for each:
//! the TTL, 0 if the lease does not exist, [`UNFINISHED`] or [`FAILED`]. etcd and older builds respond with 404.
//!
//! An etcd follower forwards one renewal at a time. Each takes two round trips here, and one with an etcd leader.

use std::future::pending;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::task::coop::unconstrained;
use tokio::time::{Instant, timeout_at};

use super::Sink;

pub(super) const PATH: &str = "/leases/batch";
pub(super) const LEASES_MAX: usize = 1024;
/// The renewal waits for an entry. The follower repeats it in a request of its own, where it delays no other.
pub(super) const UNFINISHED: i64 = -1;
/// The renewal has failed, for example because this member no longer leads.
const FAILED: i64 = -2;
/// Allows for jitter between two rounds.
const ROUND_MARGIN: Duration = Duration::from_millis(10);

pub(super) fn encode(numbers: &[i64]) -> Bytes {
    assert!(numbers.len() <= LEASES_MAX, "the other side accepts every batch");
    numbers.iter().flat_map(|number| number.to_be_bytes()).collect()
}

pub(super) fn decode(body: &[u8]) -> Option<Vec<i64>> {
    let (numbers, rest) = body.as_chunks::<8>();
    let is_valid = rest.is_empty() && numbers.len() <= LEASES_MAX;
    is_valid.then(|| numbers.iter().copied().map(i64::from_be_bytes).collect())
}

/// Renews the leases concurrently. Waits for about two rounds, which a lease that does not exist needs.
pub(super) async fn renew(sink: &dyn Sink, ids: &[i64]) -> Vec<i64> {
    let (began, mut results) = (Instant::now(), vec![UNFINISHED; ids.len()]);
    let start = |(at, id): (usize, &i64)| sink.renew(*id).map(move |ttl| (at, ttl.unwrap_or(FAILED)));
    let mut renewals: FuturesUnordered<_> = ids.iter().enumerate().map(start).collect();

    // This measures a round even if every renewal of the batch waits for a long entry.
    let confirmed = async {
        match sink.local_member() {
            Some(member) => drop(member.read_point_of_core().await),
            None => pending().await,
        }
    };
    tokio::select! {
        biased;
        Some((at, ttl)) = unconstrained(renewals.next()) => results[at] = ttl,
        () = confirmed => {}
    }

    let deadline = Instant::now() + began.elapsed() + ROUND_MARGIN;
    while let Ok(Some((at, ttl))) = timeout_at(deadline, unconstrained(renewals.next())).await {
        results[at] = ttl;
    }
    results
}
