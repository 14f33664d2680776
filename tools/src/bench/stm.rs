//! `stm`: optimistic transactions that read keys one by one, write some of them, and start again after a conflict.

use std::collections::HashSet;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use tonic::Status;
use trilith_gocompat::pflag::FlagSet;
use trilith_proto::etcdserverpb as pb;
use trilith_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use trilith_proto::etcdserverpb::request_op::Request;

use super::kv::txn;
use super::lease;
use super::lock::{Locker, first_key};
use super::output::Section;
use super::setup::{Bench, MAX_CONCURRENCY, number, periodically, value};
use crate::client::{Client, status_failure};
use crate::exit::Failure;
use crate::load::{alongside, key_of, random};

const KEY_BYTES: usize = 16;
const RENEWAL_INTERVAL: Duration = Duration::from_secs(20);

/// From the weakest to the strongest.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
enum Isolation {
    Committed,
    Repeatable,
    Serializable,
    Snapshot,
}

pub(super) async fn stm(flags: &FlagSet) -> Result<(), Failure> {
    let transactions = Transactions::from_flags(flags)?;
    let locker = match flags.string("stm-locker") {
        "stm" => None,
        "lock-client" => Some(Locker::Client),
        "lock-rpc" => Some(Locker::Server),
        other => {
            return Err(Failure::error(format_args!(
                "unexpected stm locker {other:?}; use stm, lock-client or lock-rpc"
            )));
        }
    };

    let bench = Bench::open(flags).await?;
    let leases = if locker.is_some() { lease::grant_all(&bench).await? } else { Vec::new() };

    let load = bench.measure(async |client, turn| {
        let work = transactions.run(&client, turn.number);
        match locker {
            Some(locker) => Box::pin(locker.hold(&client, leases[turn.client], work)).await,
            None => work.await,
        }
    });
    let renew = async || {
        try_join_all(leases.iter().map(|id| lease::renew(bench.pool.get(0), *id)))
            .await
            .map(drop)
            .map_err(status_failure)
    };
    let measured = alongside(load, periodically(RENEWAL_INTERVAL, "renewing a lease", renew)).await;

    for id in leases {
        // The lease expires if this fails.
        let _ = bench.pool.get(0).lease().lease_revoke(pb::LeaseRevokeRequest { id }).await;
    }
    bench.output.write(&[Section::new("stm", "", measured)], "")
}

struct Transactions {
    isolation: Isolation,
    key_space: u64,
    reads: usize,
    writes: usize,
    value: Bytes,
}

impl Transactions {
    fn from_flags(flags: &FlagSet) -> Result<Transactions, Failure> {
        let key_space = number(flags, "keys", 1..=u64::MAX)?;
        let reads = number(flags, "keys-per-txn", 0..=key_space.min(MAX_CONCURRENCY))? as usize;
        let writes = reads * number(flags, "txn-wr-percent", 0..=100)? as usize / 100;
        let isolation = match flags.string("isolation") {
            "c" => Isolation::Committed,
            "r" => Isolation::Repeatable,
            "s" => Isolation::Serializable,
            "ss" => Isolation::Snapshot,
            other => {
                return Err(Failure::error(format_args!(
                    "expected --isolation c, r, s or ss, got {other:?}"
                )));
            }
        };
        Ok(Transactions { isolation, key_space, reads, writes, value: value(flags)? })
    }

    async fn run(&self, client: &Client, number: u64) -> Result<(), Status> {
        let mut seen = HashSet::new();
        let draws = (0..).map(|nth| random(random(number).wrapping_add(nth)) % self.key_space);
        let distinct = draws.filter(|key| seen.insert(*key)).take(self.reads);
        let keys: Vec<_> = distinct.map(|key| key_of(key, KEY_BYTES)).collect();
        let mut seen = self.read(client, &keys).await?;
        loop {
            let answer = client.kv().txn(self.commit(&keys, &seen)).await?.into_inner();
            if answer.succeeded {
                return Ok(());
            }
            seen = if answer.responses.is_empty() { self.read(client, &keys).await? } else { answer };
        }
    }

    /// Reads each key with a request of its own. Returns all answers under the header of the first.
    async fn read(&self, client: &Client, keys: &[Bytes]) -> Result<pb::TxnResponse, Status> {
        let mut seen = pb::TxnResponse::default();
        for key in keys {
            let mut read = pb::RangeRequest { key: key.clone(), serializable: true, ..Default::default() };
            if self.isolation >= Isolation::Serializable {
                // The first read is linearizable, and fixes the revision of the others.
                read.serializable = seen.header.is_some();
                read.revision = seen.header.unwrap_or_default().revision;
            }
            let answer = client.kv().txn(txn([Request::RequestRange(read)])).await?.into_inner();
            seen.header = seen.header.or(answer.header);
            seen.responses.extend(answer.responses);
        }
        Ok(seen)
    }

    fn commit(&self, keys: &[Bytes], seen: &pb::TxnResponse) -> pb::TxnRequest {
        let written = &keys[..self.writes];
        let put = |key| pb::PutRequest { key, value: self.value.clone(), ..Default::default() };
        let mut commit = txn(written.iter().cloned().map(put).map(Request::RequestPut));

        if self.isolation >= Isolation::Repeatable {
            for (key, answer) in keys.iter().zip(&seen.responses) {
                let revision = first_key(answer).map_or(0, |found| found.mod_revision);
                commit.compare.push(modified(key, CompareResult::Equal, revision));
            }
        }

        if self.isolation >= Isolation::Serializable {
            // A conflict returns the reads for the next attempt.
            let read = |key| Request::RequestRange(pb::RangeRequest { key, ..Default::default() });
            commit.failure = txn(keys.iter().cloned().map(read)).success;
        }

        if self.isolation == Isolation::Snapshot {
            let next = seen.header.unwrap_or_default().revision + 1;
            commit.compare.extend(written.iter().map(|key| modified(key, CompareResult::Less, next)));
        }
        commit
    }
}

fn modified(key: &Bytes, result: CompareResult, revision: i64) -> pb::Compare {
    pb::Compare {
        key: key.clone(),
        target: CompareTarget::Mod.into(),
        result: result.into(),
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..Default::default()
    }
}
