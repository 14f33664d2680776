//! `POST /leases/batch`, a Trilith extension: the leader renews many leases with one confirmation of its leadership.
//!
//! The request is a sequence of lease ids, as big-endian 64-bit integers. The response has one such integer for each:
//! the TTL, 0 if the lease does not exist, [`UNFINISHED`] or [`FAILED`]. etcd and older builds respond with 404.
//!
//! With three voters, the follower's id and term in the headers are that confirmation, and a batch takes one round
//! trip.
//!
//! An etcd follower forwards one renewal at a time. Each takes two round trips here, and one with an etcd leader.

use std::future::pending;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use http::HeaderMap;
use http::request::Builder;
use tokio::task::coop::unconstrained;
use tokio::time::{Instant, timeout_at};
use trilith_member::core::Witness;

use super::Sink;
use super::headers::{SERVER_FROM, id_in};

pub(super) const PATH: &str = "/leases/batch";
/// The term of the sender after all renewals of the batch began, in hexadecimal.
const TERM_HEADER: &str = "x-trilith-term";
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

/// Adds the witness to a request that names its sender.
pub(super) fn with_witness(head: Builder, witness: Option<Witness>) -> Builder {
    match witness {
        Some(witness) => head.header(TERM_HEADER, format!("{:x}", witness.term)),
        None => head,
    }
}

pub(super) fn witness_in(headers: &HeaderMap) -> Option<Witness> {
    Some(Witness { member: id_in(headers, SERVER_FROM)?, term: id_in(headers, TERM_HEADER)? })
}

/// Renews the leases concurrently. Waits for about two rounds, which a lease that does not exist needs, or
/// hardly at all once the witness has confirmed a renewal.
pub(super) async fn renew(sink: &dyn Sink, ids: &[i64], witness: Option<Witness>) -> Vec<i64> {
    let (began, mut results) = (Instant::now(), vec![UNFINISHED; ids.len()]);
    let start = |(at, id): (usize, i64)| async move {
        let ttl = match sink.local_member() {
            Some(member) => member.keep_alive_witnessed(id, witness).await,
            None => sink.renew(id).await,
        };
        (at, ttl.unwrap_or(FAILED))
    };
    let mut renewals: FuturesUnordered<_> = ids.iter().copied().enumerate().map(start).collect();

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
